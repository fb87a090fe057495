"""Tickets: the permission to replay the journal into one segment.

A journal does not name logs. Each entry has the number of a ticket, which is an empty file beside
the segment. An entry is replayed only where that file is. So it follows a log that is renamed, and
never reaches another log of the same name.

A log has at most one ticket. It expires with a roll or a truncation, and the log's next sync of any
kind revokes it. A truncation counts only after such a sync, and nothing is appended before.
`Log.replace_segments` revokes it too. So the bytes under a ticket are never replaced by others.
A copy of the files can bring a revoked ticket back: see ownership.py.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.journal.layout import ticket_name
from raftlog.node.storage.segments.log_segments import LogSegments


class Ticket:
    """The ticket for a log's active segment. Methods that touch files raise StorageError."""

    def __init__(
        self,
        number: int,
        directory: PartitionDirectory,
        segments: LogSegments,
        on_saved: Callable[[Offset], None],
    ) -> None:
        """`on_saved` gets the end of the records that a commit has made durable."""
        self.number = number
        self.segments = segments
        self.segment = segments.active
        self.on_saved = on_saved
        # The segment is durable up to this byte. While it is 0, only a sync can settle the log.
        self.saved_bytes = 0
        self.is_issued = False  # The ticket's file is on disk.
        self.is_void = False  # The log was truncated, or the ticket could not be issued.
        self.is_revoked = False
        # The log's disk error. A later sync could succeed without saving anything.
        self.error: StorageError | None = None
        self._directory = directory

    @property
    def path(self) -> str:
        return self._directory.file(ticket_name(self.number))

    @property
    def is_expired(self) -> bool:
        return self.is_void or self.segment is not self.segments.active or self.segment.is_removed

    def tail_bytes(self) -> int:
        """Return how many bytes a commit must have to settle the log, or 0 if none can."""
        if self.is_expired or not self.saved_bytes or not self.segments.are_names_synced:
            return 0
        return self.segment.size_bytes - self.saved_bytes

    async def issue(self) -> None:
        """Bring the ticket's file to disk. If there is no room for it, the ticket expires."""
        try:
            try:
                with closing(self._directory.files.open(self.path, create=True)) as file:
                    await file.sync_later()
            except StorageError:
                return
            await self._directory.sync_later()
            self.is_issued = True
        finally:
            self.is_void |= not self.is_issued  # Also if the caller was cancelled.

    async def sync_segment(self) -> None:
        """Make the journal's entries needless: sync the segment, or else its removal."""
        try:
            if self.segments.is_abandoned:
                await self._sync_abandoned()
            elif self.segment.is_removed or self.segment.is_missing():
                await self._directory.sync_later()
            else:
                await self.segment.sync_later()
        except StorageError:
            # The files of a deleted log may go at any time.
            if not self.segments.is_abandoned or self._directory.files.exists(self.segment.path()):
                raise
        if self.error is not None:
            raise self.error

    async def _sync_abandoned(self) -> None:
        """A log that is out of use may be set aside, or come back after a crash."""
        files = self._directory.files
        if files.exists(self.segment.path()):
            with closing(files.open(self.segment.path())) as file:
                await file.sync_later()
        else:
            await self._directory.sync_later()

    async def revoke_later(self) -> None:
        """Remove the ticket for good, once its segment is on disk."""
        if not self.segments.is_abandoned:
            await self.sync_segment()
        if not self.segments.is_abandoned:  # Nothing is written after a directory has failed.
            await self._directory.files.remove_later(self.path)
            await self._directory.sync_later()
            self.is_revoked = True

    def revoke(self) -> None:
        """As `revoke_later`, blocking."""
        if self.segment.is_removed:
            self._directory.sync()
        else:
            self.segment.sync()
        self._directory.files.remove(self.path)
        self._directory.sync()
        self.is_revoked = True
