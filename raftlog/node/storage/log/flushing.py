"""Flushes one log, and tracks how much of it is on disk.

Invariant: everything below the recovery point is on disk. That includes the records, their indexes,
their leader epochs, the topic id and the names of the files. After a crash, recovery relies on this
and checks only the rest.

A flush has these steps:

1. Write the checkpoints of the log directory, if they lack a truncation or a new log start.
2. Write the pending producer snapshot.
3. Sync the segments and their indexes.
4. Sync the topic id, the leader epochs and the directory.
5. Move the recovery point, unless segments were truncated, removed or replaced meanwhile.

`sync` and `sync_later` are cheaper. They leave out indexes and epochs, and move only
`synced_offset`. So does a commit of the journal. Each kind of sync first revokes an expired ticket:
see journal/tickets.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing

from raftlog.base.environment import Clock, File
from raftlog.base.ids import NO_UUID, Offset, TopicId
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.disk.room import Room
from raftlog.node.storage.journal.layout import ticket_number
from raftlog.node.storage.journal.tickets import Ticket
from raftlog.node.storage.journal.writer import WriteAheadJournal
from raftlog.node.storage.log.producer_snapshots import ProducerSnapshots
from raftlog.node.storage.segments.log_segments import LogSegments
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.file_damage import read_content, repaired


class LogFlusher:
    """Syncs the records, indexes, leader epochs, topic id and file names of one log.

    Every method that writes raises StorageError.
    """

    def __init__(
        self,
        directory: PartitionDirectory,
        segments: LogSegments,
        epochs: EpochCache,
        snapshots: ProducerSnapshots,
        *,
        clock: Clock,
        topic_id: TopicId,
        written_epochs: EpochCache | None,
        recovery_point: Offset,
        end_offset: Offset,
    ) -> None:
        """Assume that everything below `end_offset` is on disk. If not, call `assume_unsynced`."""
        self.topic_id = topic_id
        # Everything below this offset is on disk. Recovery after a crash checks only the rest.
        self.recovery_point = recovery_point
        # The records below this offset are on disk, perhaps only in the journal.
        self.synced_offset = end_offset
        self.flushed_ms = clock.monotonic_ms()
        # True if partition.metadata, which has the log's topic id, is on disk.
        self.is_identity_synced = True
        # Writes the log directory's checkpoints after a log was cut at either end.
        self.write_checkpoints: Callable[[], Awaitable[None]] | None = None
        self.journal: WriteAheadJournal | None = None  # The log directory's journal.
        self.room = Room(clock)  # The log directory sets its own.
        self.ticket: Ticket | None = None
        self.announced_ends: list[Offset] = []  # The log is about to be cut at these offsets.
        # The number of truncations, and how many of them are on disk.
        self._cuts = self._cuts_synced = 0
        self._directory = directory
        self._segments = segments
        self._epochs = epochs
        self._snapshots = snapshots
        self._clock = clock
        # The leader epochs that their file has, or None if that is unknown.
        self._written_epochs: object = None if written_epochs is None else written_epochs.entries()
        # The temporary file with new leader epochs, between `write_all` and `replace_epochs`.
        self._new_epochs: str | None = None

    def attach(
        self,
        journal: WriteAheadJournal | None,
        room: Room,
        *,
        write_checkpoints: Callable[[], Awaitable[None]],
    ) -> None:
        """Use the journal, the free space and the checkpoints of the log's directory."""
        self.journal = journal
        self.room = room
        self.write_checkpoints = write_checkpoints

    def note_identity_synced(self) -> None:
        """Note that the log directory has synced the name and the topic id of this log."""
        self.is_identity_synced = True

    @property
    def promised_offset(self) -> Offset:
        """The recovery point to write to the checkpoint.

        A log that ends below it at startup is untrusted. So it is lowered before a truncation.
        """
        if self.announced_ends:
            return min(self.recovery_point, *self.announced_ends)
        return self.recovery_point

    def assume_unsynced(self) -> None:
        """Make the next flush sync everything above the recovery point.

        This is for new files, and for files that were read after a crash. Their content may be only
        in the page cache.
        """
        if self.synced_offset > 0:
            self._written_epochs = None
        self.synced_offset = self.recovery_point
        self.is_identity_synced = False
        self._segments.are_names_synced = False

    def note_all_synced(self, end_offset: Offset) -> None:
        """Note that a sync of the file system has covered the records, names and topic id.

        The recovery point stays, because the indexes and the leader epochs were not written.
        """
        self.is_identity_synced = self._segments.are_names_synced = True
        self._saved(end_offset)

    @property
    def are_epochs_unknown(self) -> bool:
        """True if the file of the leader epochs may be wrong. The next flush writes it."""
        return self._written_epochs is None

    def forget_epochs(self) -> None:
        """Make the next flush write the leader epochs, because their file may be outdated."""
        self._written_epochs = None

    async def flush(self, end_offset: Offset, *, on_missing: Callable[[Segment], object]) -> None:
        """Sync everything below `end_offset`, then move the recovery point there.

        `on_missing` gets each segment whose file is missing. That is damage to this log, not a
        failure of the disk.
        """
        # The log can change at every `await`. This flush covers only the state as it is here.
        segments = self._segments
        changes = segments.changes
        active = segments.active
        cuts = self._cuts
        epochs = self._epochs.entries()

        # The checkpoints come first. After a truncation, the old recovery point would cover the
        # records that replace the removed ones. And an old log start may be below the first epoch.
        if self.write_checkpoints is not None:
            await self.write_checkpoints()
        await self.revoke_expired_ticket()
        await self._snapshots.write()
        for segment in self._unflushed(end_offset):
            if segment.is_missing():
                on_missing(segment)
            else:
                await segment.sync_all()
        if changes != segments.changes:
            return  # The log may have been deleted.

        was_identity_synced = self.is_identity_synced
        if not was_identity_synced:
            await self._sync_identity_file()
        if epochs != self._written_epochs:
            path = self._directory.file(checkpoints.LEADER_EPOCHS)
            # This also syncs the directory.
            await self._directory.files.replace_later(
                path, checkpoints.format_epochs(epochs, self.topic_id)
            )
            self._written_epochs = epochs
        elif not (segments.are_names_synced and was_identity_synced):
            await self._directory.sync_later()
        if not was_identity_synced:
            await self._directory.files.sync_directory_later(self._directory.parent)
            self.is_identity_synced = True

        if changes == segments.changes:
            # A roll during the flush has created a file whose name may not be on disk.
            if active is segments.active:
                segments.are_names_synced = True
            self._cuts_synced = cuts
            self.recovery_point = max(self.recovery_point, end_offset)
            self._saved(end_offset)

    async def write_all(self) -> None:
        """Write everything that `flush` would sync, but do not sync it.

        The caller then syncs the file system, calls `replace_epochs`, and syncs it again.
        """
        await self._snapshots.write()
        for segment in self._segments.ending_at(self.recovery_point):
            segment.write_indexes()
        if not self.is_identity_synced:
            self.write_identity()
        if self._epochs.entries() != self._written_epochs:
            content = checkpoints.format_epochs(self._epochs.entries(), self.topic_id)
            self._new_epochs = checkpoints.write_temporary(
                self._directory.files, self._directory.file(checkpoints.LEADER_EPOCHS), content
            )

    def replace_epochs(self) -> None:
        """Put the file with the leader epochs in its place, if `write_all` has written one."""
        if self._new_epochs is not None:
            self._directory.files.rename(
                self._new_epochs, self._directory.file(checkpoints.LEADER_EPOCHS)
            )
            self._new_epochs = None

    def _unflushed(self, end_offset: Offset) -> Sequence[Segment]:
        """Return the segments that a flush has to sync.

        They include the segment that ends at the recovery point, because its time index got one
        more entry, and it got its seal, when it was closed.
        """
        segments = self._segments.ending_at(self.recovery_point)
        if self.recovery_point >= end_offset and not self.has_unsynced_cut:
            return [segment for segment in segments if segment.has_unsynced_indexes]
        return segments

    def write_identity(self) -> None:
        """Write partition.metadata again, and leave it to the caller to sync the file system."""
        self._rewritten_identity().close()

    async def sync_identity(self) -> None:
        """Bring partition.metadata and its name to disk.

        The name of the log's directory is left to the caller.
        """
        await self._sync_identity_file()
        await self._directory.sync_later()

    async def _sync_identity_file(self) -> None:
        with closing(self._rewritten_identity()) as file:
            await file.sync_later()

    def _rewritten_identity(self) -> File:
        """Open partition.metadata and write its content again, so that the next sync covers it.

        The last sync of the file may have failed. See `Segment.recover`.
        """
        path = self._directory.file(checkpoints.PARTITION_METADATA)
        self._restore_identity(path)
        file = self._directory.files.open(path)
        file.write_at(0, (file.read_at(0, file.size()),))
        return file

    def _restore_identity(self, path: str) -> None:
        """Write partition.metadata from memory if it is missing or has a bad block."""
        if self.topic_id == NO_UUID or self._segments.is_abandoned:
            return
        files = self._directory.files
        problem = read_content(files, path).problem
        if problem is not None:
            content = checkpoints.format_partition_metadata(self.topic_id)
            checkpoints.replace_unsynced(files, path, content)
            repaired(path, problem)

    async def sync_later(
        self, end_offset: Offset, *, on_missing: Callable[[Segment], object]
    ) -> None:
        """Sync the records off the event loop.

        `synced_offset` does not move if the log was truncated meanwhile.
        """
        segments = self._segments
        cuts = self._cuts
        active = self._segments.active
        size_bytes = active.size_bytes
        is_demanded = end_offset - self.synced_offset >= segments.config.flush_messages
        await self.revoke_expired_ticket()
        for segment in segments.from_offset(self.synced_offset):
            if segment.is_missing():
                on_missing(segment)
            else:
                await segment.sync_later()
        if not segments.are_names_synced:
            if not self.is_identity_synced:
                await self.sync_identity()
                await self._directory.files.sync_directory_later(self._directory.parent)
                self.is_identity_synced = True
            await self._directory.sync_later()
            if active is segments.active:
                segments.are_names_synced = True
        if is_demanded and active is segments.active:
            await self._issue_ticket()
        if cuts == self._cuts:
            ticket = self.ticket
            if ticket is not None and ticket.is_issued and ticket.segment is active:
                ticket.saved_bytes = max(ticket.saved_bytes, size_bytes)
            self._saved(end_offset)

    async def _issue_ticket(self) -> None:
        """Let the journal take the next records, if there is one."""
        journal = self.journal
        if self.ticket is None and journal and journal.is_open and not self._segments.is_abandoned:
            number = ticket_number(next(journal.ticket_numbers), self.topic_id)
            self.ticket = Ticket(number, self._directory, self._segments, self._saved)
            await self.ticket.issue()

    async def revoke_expired_ticket(self) -> None:
        """Make sure that the journal is never replayed into a closed or truncated segment."""
        ticket = self.ticket
        if ticket is not None and ticket.is_expired:
            await ticket.revoke_later()
            if ticket is self.ticket:
                self.ticket = None

    def sync(self, end_offset: Offset) -> None:
        """Sync the records after a truncation. This blocks the event loop.

        The recovery point does not move until the next `flush`.
        """
        if self.ticket is not None and self.ticket.is_expired:
            self.ticket.revoke()
            self.ticket = None
        for segment in self._segments.from_offset(self.synced_offset):
            segment.sync()
        if not self._segments.are_names_synced:  # After a roll or a creation only.
            self._sync_names()
        self._cuts_synced = self._cuts
        self._synced(end_offset)

    def _sync_names(self) -> None:
        files = self._directory.files
        if not self.is_identity_synced:
            with closing(self._rewritten_identity()) as file:
                file.sync()
            files.sync_directory(self._directory.parent)
            self.is_identity_synced = True
        self._directory.sync()
        self._segments.are_names_synced = True

    def _saved(self, end_offset: Offset) -> None:
        self._synced(max(self.synced_offset, end_offset))

    def _synced(self, offset: Offset) -> None:
        self.synced_offset = offset
        self.flushed_ms = self._clock.monotonic_ms()

    def truncated(self, end_offset: Offset) -> None:
        """Note that the log was truncated. The next flush makes the truncation durable."""
        self.recovery_point = min(self.recovery_point, end_offset)
        self.synced_offset = min(self.synced_offset, self.recovery_point)
        self._cuts += 1
        if self.ticket is not None:
            self.ticket.is_void = True

    @property
    def has_unsynced_cut(self) -> bool:
        """True if a truncation is not on disk, so a power loss may bring back removed records."""
        return self._cuts != self._cuts_synced
