"""Sends the records of a response straight from their files, with zero-copy (sendfile).

The event loops can't do this: uvloop has no `sendfile`, and asyncio's waits for the disk. So
`FileTransport` writes such a response to the socket itself. To keep the bytes in order, it begins
only when the loop's transport has an empty write buffer.

A range that is no longer in the page cache is *cold*. It is loaded in the background, so that the
event loop does not wait for the disk.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from raftlog.base.environment import Buffer, FileRange, Records
from raftlog.base.errors import StorageError
from raftlog.base.system.sockets import write_parts
from raftlog.node.network import full_sockets

BYTES_PER_TURN_MAX: Final = 2 * 1024 * 1024  # Per connection. Then other connections come first.
JOINED_BYTES_MAX: Final = 16 * 1024
# A full socket is polled at this interval if no file descriptor is left for a selector.
RETRY_S: Final = 0.02

_log = logging.getLogger(__name__)


def has_range(parts: Sequence[Records]) -> bool:
    for part in parts:  # noqa: SIM110 (`any` takes 1 µs longer)
        if isinstance(part, FileRange):
            return True
    return False


class FileTransport:
    """Wraps the transport of a plain TCP socket, so that `writelines` also takes file ranges.

    The connection is paused while a part is unsent. If a range can't be read, the frame stays
    incomplete, so the connection is aborted.
    """

    def __init__(
        self, transport: asyncio.Transport, connection: asyncio.BaseProtocol, peer: str
    ) -> None:
        self._transport = transport
        self._connection = connection
        self._peer = peer
        self._loop = asyncio.get_running_loop()
        self._unsent: deque[Records] = deque()
        # The descriptor is valid only until the loop's transport begins to close.
        self._fd: int = transport.get_extra_info("socket").fileno()
        self._on_writable: Callable[[], None] | None = None  # It is set while the socket is full.
        # The task or timer that continues sending: after a cold range is read, or after RETRY_S.
        self._later: asyncio.Task[None] | asyncio.TimerHandle | None = None
        self._is_paused = False
        self._is_closing = False
        self.pause_reading = transport.pause_reading
        self.resume_reading = transport.resume_reading

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size() + sum(map(len, self._unsent))

    def set_write_buffer_limits(self, high: int) -> None:
        self._transport.set_write_buffer_limits(high)

    def is_closing(self) -> bool:
        return self._is_closing or self._transport.is_closing()

    def write(self, data: Buffer) -> None:
        if self._unsent:
            self.writelines((data,))
        else:
            self._transport.write(data)

    def writelines(self, parts: Sequence[Records]) -> None:
        is_sending = bool(self._unsent)
        if not is_sending and not has_range(parts):
            write_parts(self._transport, cast("Sequence[Buffer]", parts))
            return
        # Adjacent small parts are sent as one, because each costs a system call.
        small: list[Buffer] = []
        for part in parts:
            if not isinstance(part, FileRange) and len(part) <= JOINED_BYTES_MAX:
                small.append(part)
                continue
            if small:
                self._unsent.append(b"".join(small))
                small.clear()
            self._unsent.append(part)
        if small:
            self._unsent.append(b"".join(small))
        if not is_sending:
            self._send()
        if self._unsent:
            self._is_paused = True
            # Pause even if already paused: the loop's transport resumes the connection whenever its
            # own buffer becomes empty.
            self._connection.pause_writing()

    def close(self) -> None:
        """Close the connection after everything is sent."""
        self._is_closing = True
        if not self._unsent:
            self._transport.close()

    def abort(self) -> None:
        self.discard()
        self._transport.abort()

    def discard(self) -> None:
        """Forget what is unsent. Call this when the connection is lost."""
        self._unsent.clear()
        if self._later is not None:
            self._later.cancel()
        self._stop_waiting()

    def _send(self) -> None:
        """Send as much as possible now, and arrange for the rest."""
        self._later = None
        if self._transport.is_closing():  # The connection has failed.
            self.abort()
            return
        try:
            cold = None if self._transport.get_write_buffer_size() else self._send_parts()
        except (OSError, StorageError) as error:
            self._fail(error)
            return
        if cold is not None:
            self._stop_waiting()
            self._later = self._loop.create_task(self._load(cold))
        elif not self._unsent:
            self._finish()
        elif self._on_writable is None:
            self._wait()

    def _send_parts(self) -> FileRange | None:
        """Send until the socket is full or BYTES_PER_TURN_MAX bytes are sent.

        Return the next part if it is a cold range, and otherwise None.
        """
        unsent = self._unsent
        left_bytes = BYTES_PER_TURN_MAX
        while unsent and left_bytes > 0:
            part = unsent[0]
            size_bytes = len(part)
            try:
                if isinstance(part, FileRange):
                    sent_bytes = part.send(self._fd, left_bytes)
                    if sent_bytes is None:
                        return part
                else:
                    chunk = part if size_bytes <= left_bytes else memoryview(part)[:left_bytes]
                    sent_bytes = os.write(self._fd, chunk)
                    if sent_bytes < size_bytes:
                        unsent[0] = memoryview(part)[sent_bytes:]
            except BlockingIOError:
                break
            if sent_bytes < size_bytes:
                break
            unsent.popleft()
            left_bytes -= sent_bytes
        return None

    async def _load(self, cold: FileRange) -> None:
        try:
            part = await cold.take_cold()
        except StorageError as error:
            self._later = None
            self._fail(error)
            return
        if not len(cold):
            self._unsent.popleft()
        self._unsent.appendleft(part)
        self._send()

    def _send_if_waiting(self) -> None:
        if self._on_writable is not None:
            self._send()

    def _wait(self) -> None:
        try:
            self._on_writable = self._send_if_waiting
            full_sockets.watch(self._loop, self._fd, self._on_writable)
        except OSError:
            self._stop_waiting()
            self._later = self._loop.call_later(RETRY_S, self._send)

    def _stop_waiting(self) -> None:
        callback = self._on_writable
        self._on_writable = None
        if callback is not None:
            full_sockets.unwatch(self._loop, self._fd, callback)

    def _finish(self) -> None:
        self._stop_waiting()
        if self._is_closing:
            self._transport.close()
        elif self._is_paused:
            self._is_paused = False
            self._connection.resume_writing()

    def _fail(self, error: OSError | StorageError) -> None:
        if not isinstance(error, ConnectionError):
            _log.warning(
                "closing the connection of %s in the middle of a response: %s", self._peer, error
            )
        self.abort()
