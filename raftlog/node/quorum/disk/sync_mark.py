"""The file `raftlog-sync-mark`, which says how far the metadata log was on disk.

A start uses it to tell a torn write from damage. An entry before the mark may have been
acknowledged, so the log is damaged if that entry can't be read. Unreadable bytes after the mark are
cut off.

The mark is overwritten after each sync of the log, and is not synced with it: a commit still takes
one fsync. So it is exact after the process has died, and may be a little behind after a power
loss. It is never ahead, because it is lowered on disk before the log is truncated.

Source: Protocol-Aware Recovery for Consensus-Based Storage (FAST 2018), section 3.3.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

from raftlog.base.environment import File, Files
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.node.storage.side_files.json_checksums import has_checksum, verified, with_checksum

MARK_FILE: Final = "raftlog-sync-mark"
VERSION: Final = 1
SIZE_BYTES: Final = 256  # It is filled with spaces, so that one write in one sector replaces it.


class SyncMark(Struct, frozen=True, kw_only=True):
    """What was on disk after the last sync."""

    version: int = VERSION
    end_offset: Offset
    term: int  # This and `has_voted` show if `quorum-state` is an older version.
    has_voted: bool
    start_offset: Offset
    # The epoch of the batch at `start_offset`, whose LeaderChange record may have been deleted.
    start_epoch: LeaderEpoch

    def encode(self) -> bytes:
        body = msgspec.json.encode(self).removesuffix(b"}")
        room_bytes = SIZE_BYTES - len(with_checksum(body))
        return with_checksum(body + b" " * room_bytes)

    @staticmethod
    def parse(content: bytes) -> SyncMark:
        """Parse the file. Raises ValueError if it is damaged or has another version."""
        content = verified(content)
        if not has_checksum(content):
            raise ValueError("it has no checksum")
        try:
            mark = msgspec.json.decode(content, type=SyncMark)
        except msgspec.DecodeError:
            raise ValueError("it lacks a field") from None
        if mark.version != VERSION:
            raise ValueError(f"it has version {mark.version}")
        return mark


def may_be_torn(content: bytes) -> bool:
    """True if an invalid file can be a mix of two marks, as a power loss may leave it."""
    is_text = content.isascii() and content.decode().isprintable()
    return is_text and len(content) == SIZE_BYTES and has_checksum(content)


class MarkFile:
    """Writes the mark of a running voter. All methods raise StorageError."""

    def __init__(self, files: Files, directory: str) -> None:
        self.path = f"{directory}/{MARK_FILE}"
        self.content: bytes | None = None  # The file, as last written.
        self._files = files
        self._file: File | None = None
        self._mark: SyncMark | None = None
        self._is_synced = True

    def write(self, mark: SyncMark) -> None:
        if mark != self._mark:
            self._overwrite(mark)

    def write_durably(self, mark: SyncMark) -> None:
        """Write and sync, even if the mark seems unchanged: an earlier sync may have failed."""
        self._overwrite(mark).sync()
        self._is_synced = True

    async def sync_later(self) -> None:
        """Sync the mark, off the event loop."""
        if self._file is not None and not self._is_synced:
            # Set the flag first, so that a write during the await clears it again.
            self._is_synced = True
            await self._file.sync_later()

    def replace(self, mark: SyncMark) -> None:
        """Replace the file by a new one, whatever the old one contains."""
        self.close()
        self._files.replace(self.path, mark.encode())
        self._mark = mark
        self.content = mark.encode()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _overwrite(self, mark: SyncMark) -> File:
        if self._file is None:
            self._file = self._files.open(self.path, create=True)
        content = mark.encode()
        self._file.write_at(0, (content,))
        self._mark = mark
        self.content = content
        self._is_synced = False
        return self._file
