"""The start of the node on which the quorum was recovered.

Before it leads for the first time, the node checks that no other quorum works, because two quorums
would split the cluster. It also remembers the former voters until the leader has added them back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.environment import Files
from raftlog.base.errors import ApiError, RaftlogError, StorageError
from raftlog.base.ids import NO_NODE, Offset
from raftlog.base.text.shell import shell_command
from raftlog.node.quorum.disk.journal import Journal, segment_name
from raftlog.node.quorum.disk.snapshots import latest_snapshot_file
from raftlog.node.quorum.membership.members import Members
from raftlog.node.quorum.repair.lineage import generation_of, lineage_of
from raftlog.node.quorum.states import MetadataLogStatus
from raftlog.node.quorum.voter_set import Address, Member, addresses_of_settings
from raftlog.node.storage.side_files.json_checksums import verified, with_checksum

FILE: Final = "raftlog-recovery.json"


class RecoveryRefused(RaftlogError):
    """A recovery would do harm, or is not possible.

    Nothing was changed. The text says what to do.
    """


class Recovery(Struct, frozen=True, kw_only=True):
    """The content of FILE.

    The file is written before the recovery's snapshot. So it is valid only if the log has the
    lineage of `start_offset`.
    """

    version: int = 1
    former_end_offset: Offset
    start_offset: Offset
    awaited: tuple[Member, ...]  # The former voters that have not been added back yet.

    @staticmethod
    def read(files: Files, directory: str) -> Recovery | None:
        """Return the content of the file, or None if it is missing. Raises StorageError."""
        path = f"{directory}/{FILE}"
        try:
            return Recovery.parse(files.read(path)) if files.exists(path) else None
        except ValueError as error:
            raise StorageError(
                f"{path} is damaged: {error}. The node writes it again at its next start"
            ) from None

    @staticmethod
    def parse(content: bytes) -> Recovery:
        """Parse the file. Raises ValueError, whose message never quotes the file."""
        content = verified(content)
        try:
            return msgspec.json.decode(content, type=Recovery)
        except msgspec.DecodeError:
            raise ValueError("a field is missing or has the wrong type") from None

    def encode(self) -> bytes:
        return with_checksum(msgspec.json.encode(self))

    def write(self, files: Files, directory: str) -> None:
        files.replace(f"{directory}/{FILE}", self.encode())

    def is_unused(self, files: Files, directory: str) -> bool:
        """True if the recovery is complete, and the node has not led since."""
        snapshot = latest_snapshot_file(files, directory)
        is_complete = snapshot is not None and snapshot.id.end_offset == self.start_offset
        return is_complete and not files.exists(f"{directory}/{segment_name(self.start_offset)}")


async def ask_all(
    ask: Callable[[Address], Awaitable[MetadataLogStatus]], addresses: Iterable[Address]
) -> dict[Address, MetadataLogStatus | str]:
    """Return what the controller at each address says, or why it does not answer."""

    async def answer(address: Address) -> MetadataLogStatus | str:
        try:
            return await ask(address)
        except (RaftlogError, ApiError) as error:
            return str(error)

    places = list(dict.fromkeys(addresses))
    return dict(zip(places, await asyncio.gather(*map(answer, places)), strict=True))


class RecoveredNode:
    """The state of the recovery in one directory, if there was a recovery."""

    def __init__(self, files: Files, directory: str, members: Members) -> None:
        self._files = files
        self._directory = directory
        self._members = members
        self._recovery: Recovery | None = None
        self.content: bytes | None = None  # The file, as last read or written.

    async def open(
        self,
        settings: Settings,
        ask: Callable[[Address], Awaitable[MetadataLogStatus]],
        *,
        end_offset: Offset,
    ) -> bool:
        """Return True if this node was recovered and has not led yet.

        Raises RecoveryRefused if another controller then has a leader, or was recovered as well.
        The cluster would be split.
        """
        recovery = Recovery.read(self._files, self._directory)
        if recovery is not None:
            self.content = self._files.read(f"{self._directory}/{FILE}")
        if recovery is None or lineage_of(recovery.start_offset) != lineage_of(end_offset):
            return False
        self._recovery = recovery
        self._members.awaited = recovery.awaited
        if end_offset > recovery.start_offset:
            return False  # The log has grown, so this node has led since the recovery.

        former_addresses = [member.addresses[0] for member in recovery.awaited]
        answers = await ask_all(ask, [*former_addresses, *addresses_of_settings(settings)])
        for other in answers.values():
            if isinstance(other, str) or other.node_id == settings.node_id:
                continue
            has_leader = other.leader_id != NO_NODE
            if has_leader or generation_of(other.end_offset) >= generation_of(end_offset):
                found = "belongs to a quorum that works" if has_leader else "was recovered as well"
                undo = shell_command(
                    "raftlog", "quorum", "recover", "--undo", settings.data_directory
                )
                raise RecoveryRefused(
                    f"this node was recovered, but node {other.node_id} {found}. "
                    f"Before you start it again, run: {undo}"
                )
        return True

    def follow(self, journal: Journal) -> None:
        """Forget the former voters that have been added back. Raises StorageError.

        Otherwise the leader would add such a voter again after the operator has removed it.
        """
        recovery = self._recovery
        if recovery is None or not journal.has_committed_voters:
            return
        is_current = lineage_of(journal.end_offset) == lineage_of(recovery.start_offset)
        awaited = tuple(
            member
            for member in recovery.awaited
            if is_current and member.node_id not in journal.voters.in_force.ids
        )
        if awaited != recovery.awaited:
            replace(recovery, awaited=awaited).write(self._files, self._directory)
            self._recovery = replace(recovery, awaited=awaited)
            self._members.awaited = awaited
            self.content = self._recovery.encode()
