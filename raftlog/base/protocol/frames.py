"""Splits a byte stream into frames. A frame is a length of 4 bytes, followed by one message.

Frames are parsed in the receive buffer, without a copy.

The owner of the socket receives into `space()`, reports the size to `received`, and calls
`next_frame()` until it returns None.
Source: https://kafka.apache.org/protocol#protocol_common
"""

from __future__ import annotations

from collections.abc import Sequence
from mmap import ACCESS_COPY, mmap
from struct import Struct
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import RaftlogError

FRAME_LENGTH: Final = Struct(">i")
# The first bytes of a TLS connection. Read as a length, they are far too large.
TLS_HANDSHAKE: Final = 0x1603
RECEIVE_BUFFER_BYTES: Final = 64 * 1024  # Enough for many small requests, or one batch.
FIRST_BUFFER_BYTES: Final = 4096  # Enough for the header of a request, or a heartbeat.
# A larger buffer is released after its frame was handled.
RECEIVE_BUFFER_KEPT_BYTES_MAX: Final = 1024 * 1024
RECEIVE_SPACE_BYTES_MIN: Final = 16 * 1024  # Less space is not worth a system call.


class MalformedFrame(RaftlogError):
    """The bytes that a peer sent are not a message of the protocol. Its connection is closed."""


def malformed(what: str, error: Exception) -> MalformedFrame:
    """Turn a reader's `error`, one of `primitives.UNREADABLE`, into a MalformedFrame."""
    reason = str(error) if isinstance(error, ValueError) else "it ends before it is complete"
    return MalformedFrame(f"{what} can't be decoded: {reason}")


def frame_prefix(buffers: Sequence[Buffer]) -> bytes:
    """Return the length of a frame with this content, encoded."""
    return FRAME_LENGTH.pack(sum(map(len, buffers)))


class FrameBuffer:
    """The receive buffer of a connection.

    It grows with the bytes that arrive for a large frame, up to `size_bytes_max`. A frame is a view
    of the buffer, and is valid until the next call of `space()`.
    """

    __slots__ = (
        "_buffer",
        "_expected_bytes_max",
        "_view",
        "end",
        "size_bytes_max",
        "start",
        "usual_bytes",
    )

    def __init__(self, size_bytes_max: int, *, expected_bytes_max: int = 0) -> None:
        """A frame of at most `expected_bytes_max` gets all its space once its length arrives."""
        self.size_bytes_max = size_bytes_max
        # The size of the buffer, unless a frame needs more. It is at least FIRST_BUFFER_BYTES.
        self.usual_bytes = RECEIVE_BUFFER_BYTES
        self._expected_bytes_max = expected_bytes_max
        self._buffer: bytearray | mmap = bytearray()
        self._view = memoryview(self._buffer)
        self.start = 0
        self.end = 0

    @property
    def pending_bytes(self) -> int:
        """The number of received bytes that `next_frame` has not returned yet."""
        return self.end - self.start

    def unfinished_bytes(self) -> int:
        """Return the whole size of the next frame if a part of it is missing, and otherwise 0.

        Raises MalformedFrame for an invalid length.
        """
        frame_end = self._frame_end()
        return frame_end - self.start if self.start < self.end < frame_end else 0

    def unfinished_content(self) -> memoryview:
        """Return what has arrived of the next frame, without its length."""
        return self._view[self.start + 4 : self.end]

    def space(self) -> memoryview:
        """Return the space to receive into, at least one byte.

        Frames returned before become invalid.
        """
        start = self.start
        end = self.end
        if start == end:
            if not self.usual_bytes <= len(self._buffer) <= RECEIVE_BUFFER_KEPT_BYTES_MAX:
                self._replace(self.usual_bytes)
            self.start = self.end = 0
            return self._view

        pending = end - start
        missing = self._frame_end() - end
        if missing <= 0:  # Windows delivers what it has received also after a pause.
            missing = FIRST_BUFFER_BYTES
        if len(self._buffer) - end < min(missing, RECEIVE_SPACE_BYTES_MIN):
            size = pending + missing
            # Grow in proportion to the bytes that have arrived, so that a peer can't use up memory
            # by only announcing a large frame.
            if size > self._expected_bytes_max:
                has_begun = pending >= FIRST_BUFFER_BYTES
                size = min(size, max(4 * pending, RECEIVE_BUFFER_BYTES) if has_begun else 0)
            self._replace(max(self.usual_bytes, size))
        return self._view[self.end :]

    def received(self, size_bytes: int) -> None:
        """Note that `size_bytes` bytes were received into the last `space()`."""
        self.end += size_bytes
        assert self.end <= len(self._buffer)

    def next_frame(self) -> memoryview | None:
        """Return the next complete frame without its length, or None.

        Raises MalformedFrame for an invalid length.
        """
        start = self.start
        end = self.end
        if end - start < 4:
            return None
        size: int = FRAME_LENGTH.unpack_from(self._buffer, start)[0]
        if not 0 <= size <= self.size_bytes_max:
            raise self._refusal(size)
        frame_end = start + 4 + size
        if frame_end > end:
            return None
        self.start = frame_end
        return self._view[start + 4 : frame_end]

    def kept(self, frame: memoryview) -> memoryview:
        """Return the last frame in a form that stays valid after the next `space()`.

        A small frame is copied. A large frame keeps the buffer, and this object gets a new one.
        """
        if 2 * len(frame) < len(self._buffer):
            return memoryview(bytes(frame))
        self._replace(self.pending_bytes)
        return frame.toreadonly()

    def release(self) -> None:
        """Release the memory, unless there are pending bytes."""
        if self.start == self.end and self._buffer:
            self._replace(0)

    def discard(self) -> None:
        """Drop the pending bytes, and release the memory."""
        self.start = self.end
        self.release()

    def shrink(self) -> bool:
        """Go back to a buffer of the usual size. Return False if the pending bytes do not fit."""
        if self.pending_bytes > self.usual_bytes:
            return False
        if len(self._buffer) > self.usual_bytes:
            self._replace(self.usual_bytes)
        return True

    def _frame_end(self) -> int:
        """Return the end of the next frame, or of its length field if that is incomplete."""
        if self.end - self.start < 4:
            return self.start + 4
        size: int = FRAME_LENGTH.unpack_from(self._buffer, self.start)[0]
        if not 0 <= size <= self.size_bytes_max:
            raise self._refusal(size)
        return self.start + 4 + size

    def _refusal(self, size_bytes: int) -> MalformedFrame:
        if size_bytes >> 16 == TLS_HANDSHAKE:
            return MalformedFrame("it uses TLS, but this listener does not")
        return MalformedFrame(
            f"a frame of {size_bytes} bytes; at most {self.size_bytes_max} are allowed"
        )

    def _replace(self, size_bytes: int) -> None:
        """Move the pending bytes to a new buffer.

        Views of the old one may be in use, so it must not change.
        """
        pending = self._view[self.start : self.end]
        # With mmap, only the pages that were used take memory, and the system gets them back at
        # once. With 1,000 connections, that saves up to 64 MB.
        self._buffer = (
            mmap(-1, size_bytes, access=ACCESS_COPY)
            if size_bytes == RECEIVE_BUFFER_BYTES
            else bytearray(size_bytes)
        )
        self._view = memoryview(self._buffer)
        self._view[: len(pending)] = pending
        self.start = 0
        self.end = len(pending)
