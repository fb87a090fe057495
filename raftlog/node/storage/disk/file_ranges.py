"""Ranges of a file that wait to be sent with zero-copy.

An unsent range holds a pin. If the log closes the file, the pin keeps the descriptor open until
the last range is sent or dropped. `node/storage/reads/zero_copy.py` has the rules for truncation.
"""

from __future__ import annotations

import _thread
import contextlib
import functools
import os
import time
from typing import Final, Protocol

from raftlog.base.environment import Buffer, File, FileRange
from raftlog.base.errors import StorageError
from raftlog.base.system import descriptors, page_cache

# Pages that were in the page cache this recently are assumed to be there still.
CACHED_FOR_S: Final = 0.001
# The limit for the whole process, because each pin may keep a descriptor open. Above the limit,
# the records of further files are copied.
PINS_MAX: Final = 1024
# A connection copies this much of a range at a time, and holds it while its socket is full.
COPIED_BYTES: Final = 64 * 1024
LOADED_BYTES: Final = 2 * 1024 * 1024  # So much of a cold range is loaded at a time.

# All pins, by `id`. The value is the file's status once the pin has taken over the descriptor.
_pins: Final[dict[int, os.stat_result | None]] = {}


class ZeroCopyFile(File, Protocol):
    """The part of OsFile that is used here."""

    def fileno(self) -> int: ...
    def is_cached(self, offset: int, size_bytes: int) -> bool: ...


@functools.cache
def pins_max() -> int:
    return min(PINS_MAX, descriptors.limit() // 8)


def has_room_for_pin() -> bool:
    return len(_pins) < pins_max()


def is_kept(fd: int) -> bool:
    """Return True if a pin keeps this file open, because a range of it is not sent yet.

    Raises OSError.
    """
    status = os.fstat(fd)
    return any(
        kept is not None and os.path.samestat(kept, status) for kept in _pins.copy().values()
    )


class FilePin:
    """Keeps a file open for its unsent ranges. The pin ends with its last reference."""

    __slots__ = ("__weakref__", "file", "path")

    def __init__(self, file: ZeroCopyFile, path: str) -> None:
        self.file: ZeroCopyFile | None = file
        self.path = path
        _pins[id(self)] = None

    def keep(self, file: ZeroCopyFile) -> None:
        """Take over a file that the log is closing, and close it when the pin ends."""
        try:
            _pins[id(self)] = os.fstat(file.fileno())
            self.file = file
        except OSError:
            self.file = None
            file.close()

    def __del__(self) -> None:
        if _pins.pop(id(self), None) is not None and self.file is not None:
            # The last close of a removed file frees its blocks, which is slow, so a thread does it.
            # It is a bare thread, because an executor has locks that a finalizer must not take.
            with contextlib.suppress(OSError, RuntimeError):
                if not os.fstat(self.file.fileno()).st_nlink:
                    _thread.start_new_thread(self.file.close, ())
                    return
            self.file.close()


class OsFileRange(FileRange):
    """A range that was in the page cache at `cached_s` of `time.monotonic`."""

    __slots__ = ("__weakref__", "_cached_s", "_pin", "_position", "_size_bytes")

    def __init__(
        self, pin: FilePin, position: int, size_bytes: int, head: Buffer, cached_s: float
    ) -> None:
        self.head = head
        self._pin: FilePin | None = pin
        self._position = position
        self._size_bytes = size_bytes
        self._cached_s = cached_s

    def __len__(self) -> int:
        return self._size_bytes

    def send(self, socket_fd: int, size_bytes_max: int) -> int | None:
        file = self._file()
        size_bytes = min(size_bytes_max, self._size_bytes)
        is_check_due = time.monotonic() > self._cached_s + CACHED_FOR_S
        if is_check_due and not file.is_cached(self._position, size_bytes):
            return None
        sent_bytes = page_cache.send(file.fileno(), socket_fd, self._position, size_bytes)
        if not sent_bytes:
            raise self._lost()
        self._advance(sent_bytes)
        return sent_bytes

    def take(self) -> Buffer | None:
        copy = self._file().read_at_cached(self._position, min(COPIED_BYTES, self._size_bytes))
        return None if copy is None else self._taken(copy)

    async def take_cold(self) -> Buffer:
        await self._file().load(self._position, min(LOADED_BYTES, self._size_bytes))
        copy = await self._file().read_at_cold(self._position, min(COPIED_BYTES, self._size_bytes))
        # Check the pin again. If it lost the file during the read, the bytes may be newer ones.
        self._file()
        return self._taken(copy)

    def _taken(self, copy: Buffer) -> Buffer:
        if len(copy) < min(COPIED_BYTES, self._size_bytes):
            raise self._lost()
        self._advance(len(copy))
        return copy

    def _advance(self, size_bytes: int) -> None:
        self._position += size_bytes
        self._size_bytes -= size_bytes
        if not self._size_bytes:
            self._pin = None

    def _file(self) -> ZeroCopyFile:
        if self._pin is None or self._pin.file is None:
            raise self._lost()
        return self._pin.file

    def _lost(self) -> StorageError:
        assert self._pin is not None
        return StorageError(f"{self._pin.path} was closed or cut before its records were sent")
