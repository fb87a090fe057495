"""Notices when a voter has lost its log directory.

Each directory has a random id. Voters exchange these ids when they connect. A voter whose id has
changed learns it from the others before it takes part. voter_recovery.py says what it must do
before it votes again.

Once an id has been replaced, it is refused: the log with that id lacks the votes and entries of its
successor. Voters tell each other the replaced ids, so a voter with a new directory knows them
before it votes again.

Each change is written to disk before it takes effect in memory. So a voter never tells the others
something that it would forget in a restart.
"""

from __future__ import annotations

import json
import logging
import random
import uuid
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_UUID, NodeId
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.storage.side_files.json_checksums import verified, with_checksum

FILE: Final = "raftlog-voters.json"
REPLACED_MAX: Final = 64  # The newest ones are kept.

_log = logging.getLogger(__name__)


class StoredIdentity(NamedTuple):
    """The content of FILE. See VoterIdentity for the fields."""

    own: uuid.UUID
    has_lost_log: bool = False
    has_returned: bool = False
    known: Mapping[NodeId, uuid.UUID] = {}
    replaced: tuple[uuid.UUID, ...] = ()

    def encode(self) -> bytes:
        content = {
            "version": 1,
            "log_id": str(self.own),
            "has_lost_log": self.has_lost_log,
            "has_returned": self.has_returned,
            "voters": {str(node_id): str(log_id) for node_id, log_id in self.known.items()},
            "replaced": list(map(str, self.replaced)),
        }
        return with_checksum(json.dumps(content).encode())

    @staticmethod
    def parse(content: bytes) -> StoredIdentity:
        """Parse the file. Raises ValueError, whose message never quotes the file."""
        content = verified(content)
        try:
            fields = json.loads(content)
            return StoredIdentity(
                own=uuid.UUID(fields["log_id"]),
                has_lost_log=bool(fields.get("has_lost_log")),
                has_returned=bool(fields.get("has_returned")),
                known={int(node_id): uuid.UUID(text) for node_id, text in fields["voters"].items()},
                replaced=tuple(map(uuid.UUID, fields.get("replaced", ()))),
            )
        except ValueError, KeyError, TypeError, AttributeError:
            raise ValueError("a field is missing or is no id") from None


class VoterIdentity:
    """The directory ids of this voter and of the others. They are stored in FILE."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._path = f"{directory}/{FILE}"
        self._known: dict[NodeId, uuid.UUID] = {}
        self.replaced: tuple[uuid.UUID, ...] = ()  # Earlier ids of other voters.
        self.content: bytes | None = None  # The file, as last read or written.
        self.own = NO_UUID
        self.has_lost_log = False
        # True if this voter had lost its log and votes again. Others may know only its earlier id.
        self.has_returned = False

    def open(self, rng: random.Random) -> None:
        """Read the file, or create it. Raises StorageError if it is damaged."""
        if not self._files.exists(self._path):
            self.own = uuid.UUID(int=rng.getrandbits(128))
            self._save()
            return
        self.content = self._files.read(self._path)
        try:
            stored = StoredIdentity.parse(self.content)
        except ValueError as error:
            raise StorageError(f"{self._path} is damaged: {error}") from None
        self.own = stored.own
        self.has_lost_log = stored.has_lost_log
        self.has_returned = stored.has_returned
        self._known = dict(stored.known)
        self.replaced = stored.replaced
        # Earlier releases wrote the file without a checksum. Write it again with one.
        if self.content != stored.encode():
            self._save()

    def known(self, node_id: NodeId) -> uuid.UUID:
        """Return the directory id of another voter, the zero UUID if it has not connected yet."""
        return self._known.get(node_id, NO_UUID)

    def has_met(self, voters: VoterSet, node_id: NodeId) -> bool:
        """True if this node, `node_id`, is a voter and has met all other voters.

        Only connections since the creation of its directory count.
        """
        others = voters.ids - {node_id}
        return node_id in voters.ids and all(voter in self._known for voter in others)

    def joins(self) -> None:
        """Store that the log is lost, because the other nodes have a log that this one lacks.

        The node may be new, but it may also have been a voter before.
        """
        if not self.has_lost_log:
            self._save(has_lost_log=True)

    def lost(self) -> None:
        """Store that the log is lost, because another voter knows this one by another id."""
        self._save(has_lost_log=True)
        directory = self._path.rpartition("/")[0]
        _log.warning(
            "this node has lost its metadata log: %s is new. It copies the log, "
            "and votes again when all voters have confirmed it",
            directory,
        )

    def returned(self) -> None:
        """Store that this voter has replicated its lost log, and votes again."""
        self._save(has_lost_log=False, has_returned=True)
        _log.info("this node has copied the metadata log, and votes again")

    def recovered(self) -> None:
        """Store that the quorum was recovered on this node.

        Its log is the cluster's log, even if it had lost entries. Others may know its earlier id.
        """
        self._save(has_lost_log=False, has_returned=True, known={}, replaced=())

    def admit(self, node_id: NodeId, log_id: uuid.UUID, *, has_lost_log: bool) -> bool:
        """Store another voter's id.

        Return False if the id has changed, but that voter does not know yet that it lost its log.
        """
        known = self._known.get(node_id)
        if known == log_id:
            return True
        if known is not None and not has_lost_log:
            return False
        replaced = None
        if known is not None and known not in self.replaced:
            replaced = (*self.replaced, known)[-REPLACED_MAX:]
        self._save(known={**self._known, node_id: log_id}, replaced=replaced)
        if known is not None:
            _log.warning(
                "node %d has another metadata log than before: it has lost its disk, "
                "or the quorum was recovered on it",
                node_id,
            )
        return True

    def learn_replaced(self, log_ids: Iterable[uuid.UUID]) -> None:
        """Store the ids that another voter knows as replaced. Raises StorageError."""
        excluded = (*self.replaced, self.own, NO_UUID)
        new_ids = dict.fromkeys(log_id for log_id in log_ids if log_id not in excluded)
        replaced = (*new_ids, *self.replaced)[-REPLACED_MAX:]
        if replaced != self.replaced:
            self._save(replaced=replaced)

    def _save(
        self,
        *,
        has_lost_log: bool | None = None,
        has_returned: bool | None = None,
        known: dict[NodeId, uuid.UUID] | None = None,
        replaced: tuple[uuid.UUID, ...] | None = None,
    ) -> None:
        """Write the file with new values.

        They are valid only once they are on disk: after a StorageError nothing has changed.
        """
        has_lost_log = self.has_lost_log if has_lost_log is None else has_lost_log
        has_returned = self.has_returned if has_returned is None else has_returned
        known = self._known if known is None else known
        replaced = self.replaced if replaced is None else replaced
        content = StoredIdentity(self.own, has_lost_log, has_returned, known, replaced).encode()
        self._files.replace(self._path, content)

        self.content = content
        self.has_lost_log = has_lost_log
        self.has_returned = has_returned
        self._known = known
        self.replaced = replaced
