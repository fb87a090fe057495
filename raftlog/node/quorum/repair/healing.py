"""Repairs the metadata log of a voter before it starts.

A voter must not vote with a log that lacks something it has acknowledged. There are three cases:

1. Damage that the other files can replace is repaired in place: a flipped bit, a derived file,
   entries that a snapshot has, or a snapshot whose entries the log has.
2. A voter that has lost entries or its vote sets its whole log aside. It then continues like one
   with a new disk: see engine/voter_recovery.py. It stores the loss before it moves any file.
3. A single voter has voted for no other node, so its vote file is rebuilt. If it has lost entries,
   it does not start. `raftlog quorum recover` shows the operator what is lost.
"""

from __future__ import annotations

import contextlib
import json
import logging
import random
import uuid
from collections.abc import Callable, Generator
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.base.text.shell import shell_command
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.quorum.membership import identity
from raftlog.node.quorum.membership.identity import StoredIdentity
from raftlog.node.quorum.repair import kept_files
from raftlog.node.quorum.repair.lineage import file_names
from raftlog.node.quorum.repair.survey import Repair, Survey, survey
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.storage.side_files.file_damage import (
    MISSING,
    UNREADABLE,
    DamagedFile,
    read_content,
    repaired,
)
from raftlog.node.storage.side_files.json_checksums import with_checksum

UNFINISHED_LOG: Final = "damaged-log.part"  # The folder of a log that is being set aside.
DRAFT_SUFFIX: Final = ".repair.part"  # A segment that a scrub was writing again.

_log = logging.getLogger(__name__)


class Healing:
    """The repairs in one directory. `found` lists the damage, and whether it is repaired."""

    def __init__(
        self,
        files: Files,
        directory: str,
        *,
        node_id: NodeId,
        listed: VoterSet,
        rng: random.Random,
        wall_ms: Callable[[], int],
    ) -> None:
        """`listed` are the voters of the settings."""
        self._files = files
        self._directory = directory
        self._node_id = node_id
        self._listed = listed
        self._rng = rng
        self._wall_ms = wall_ms
        self._written_ms = 0  # When the node last wrote to the log, before this start.
        self.found: list[DamagedFile] = []
        self.is_kafkas = False  # True if Apache Kafka has written to the log.

    def run(self, *, data_directory: str) -> Generator[None]:
        """Check and repair in slices. It can be repeated after a failure at any point.

        Raises StorageError if the only voter has lost entries, or the disk has failed.
        """
        names = self._files.list(self._directory)
        for name in names:
            if name.endswith(DRAFT_SUFFIX):
                self._files.remove(f"{self._directory}/{name}")
        for name in file_names(self._files, self._directory):
            with contextlib.suppress(StorageError):
                modified_ms = self._files.modified_ms(f"{self._directory}/{name}")
                self._written_ms = max(self._written_ms, modified_ms)

        state = yield from survey(self._files, self._directory)
        self.is_kafkas = state.is_kafkas
        if UNFINISHED_LOG in names:  # An earlier start has ended in the middle of `_set_aside`.
            self._set_aside(state)
        elif not state.losses:
            self._repair(state.repairs)
        elif _has_failed_disk(state):
            raise StorageError(f"the disk can't read the files in {self._directory}")
        elif not state.is_only_voter(self._node_id, self._listed):
            self._set_aside(state)
        elif state.lost_entries is None:
            self._repair([*state.repairs, *self._rebuilt_votes(state)])
        else:
            recover = shell_command("raftlog", "quorum", "recover", data_directory)
            raise StorageError(
                f"{state.lost_entries}. This is the only controller, so do not delete anything. "
                f"This command keeps the topics, and first shows what is lost: {recover}"
            )

    def _repair(self, repairs: list[Repair]) -> None:
        """Keep each damaged file, write its replacement, and only then remove an old name."""
        for repair in repairs:
            path = repair.damage.path
            self._keep(path, self._folder_for_files)
            new_path = repair.new_path or path
            if repair.content is not None:
                self._files.replace(new_path, repair.content)
            if repair.content is None or new_path != path:
                self._files.remove(path)
                self._files.sync_directory(self._directory)
            self.found.append(repaired(path, repair.damage.reason))

    def _now_ms(self) -> int:
        """Return the time for the names of kept files. It is never before the log's last write.

        No other machine has checked the clock yet. If it is behind, those files would expire early.
        """
        return max(self._wall_ms(), self._written_ms)

    def _folder_for_files(self) -> str:
        return kept_files.folder_for_files(self._files, self._directory, now_ms=self._now_ms())

    def _keep(self, path: str, folder: Callable[[], str]) -> None:
        """Copy what can be read of a file. The folder is only created if there is such a file."""
        found = read_content(self._files, path)
        if found.problem != MISSING:
            _, _, name = path.rpartition("/")
            self._files.replace(f"{folder()}/{name}", found.data)

    def _rebuilt_votes(self, state: Survey) -> list[Repair]:
        """Return new vote and identity files for the only voter."""
        vote = {
            "clusterId": "",
            "leaderId": NO_NODE,
            "leaderEpoch": max(state.last_epoch, 0 if state.mark is None else state.mark.term),
            "votedId": NO_NODE,
            "appliedOffset": state.end_offset,
            "currentVoters": [{"voterId": self._node_id}],
            "data_version": 0,
        }
        # `has_returned` lets nodes that know the earlier id accept the new one.
        own = StoredIdentity(self._new_log_id(), has_returned=True)
        contents = {
            f"{self._directory}/{STATE_FILE}": with_checksum(json.dumps(vote).encode()),
            f"{self._directory}/{identity.FILE}": own.encode(),
        }
        return [Repair(damage, contents[damage.path]) for damage in state.lost_votes]

    def _set_aside(self, state: Survey) -> None:
        """Move all files into a folder, and leave only an identity that says the log is lost."""
        files = self._files
        directory = self._directory
        folder = f"{directory}/{UNFINISHED_LOG}"
        files.make_directory(folder)
        # After an interrupted attempt the original is already kept, and must not be overwritten.
        if not files.exists(f"{folder}/{identity.FILE}"):
            self._keep(f"{directory}/{identity.FILE}", lambda: folder)

        # Store the loss before any file is moved. Otherwise the files that remain after a crash
        # could look like a complete log.
        self._note_loss(state.identity)
        for name in file_names(files, directory):
            if name != identity.FILE:
                files.rename(f"{directory}/{name}", f"{folder}/{name}")
        files.sync_directory(folder)
        files.sync_directory(directory)

        # The final name of the folder shows that the move is complete.
        kept = kept_files.new_log_path(files, directory, now_ms=self._now_ms())
        files.rename(folder, kept)
        files.sync_directory(directory)

        self.is_kafkas = False
        self.found += state.losses
        for damage in state.losses:
            _log.error("%s", damage)
        _log.warning(
            "this node copies the metadata log from the other controllers, "
            "and does not vote until it has caught up. Its damaged log is kept in %s",
            kept,
        )

    def _note_loss(self, former: StoredIdentity | None) -> None:
        """Take a new id, so that the others refuse the former files if they are ever put back."""
        own = StoredIdentity(self._new_log_id(), has_lost_log=True)
        if former is not None:
            own = own._replace(known=former.known, replaced=former.replaced)
        self._files.replace(f"{self._directory}/{identity.FILE}", own.encode())

    def _new_log_id(self) -> uuid.UUID:
        return uuid.UUID(int=self._rng.getrandbits(128))


def _has_failed_disk(state: Survey) -> bool:
    """True if the disk can read neither the vote nor the identity. The files may be intact."""
    return sum(damage.reason == UNREADABLE for damage in state.lost_votes) > 1
