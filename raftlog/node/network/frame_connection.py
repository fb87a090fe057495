"""The base class of both ends of a connection.

It receives frames, applies back-pressure, calls close callbacks, and can upgrade the connection to
raw frames, which have no Kafka header.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Final, cast

from raftlog.base.compiled import mypyc_attr
from raftlog.base.environment import Buffer, Records
from raftlog.base.protocol.frames import (
    FIRST_BUFFER_BYTES,
    FrameBuffer,
    MalformedFrame,
    frame_prefix,
)
from raftlog.base.system.sockets import forget_unsent, write_parts
from raftlog.node.network.addresses import format_address
from raftlog.node.network.request_memory import RequestMemory
from raftlog.node.network.security.login_turns import LoginTurns
from raftlog.node.network.security.tls import TlsTransport

# Per connection. Then other connections come first: a receive buffer can have thousands of small
# requests.
REQUESTS_PER_TURN_MAX: Final = 64
# A connection with more unsent bytes takes no further requests.
WRITE_BUFFER_BYTES_MAX: Final = 256 * 1024
# An upgraded connection with more unsent bytes is closed.
RAW_SEND_BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024

type OnFrame = Callable[[bytes], None]
type OnClose = Callable[[], None]
type Send = Callable[[Sequence[Buffer]], None]

_log = logging.getLogger(__name__)


@mypyc_attr(allow_interpreted_subclasses=True)
class FrameConnection(asyncio.BufferedProtocol):
    """A connection that receives frames. Subclasses handle them in `_handle_frame`."""

    def __init__(self, *, size_bytes_max: int, expected_bytes_max: int = 0) -> None:
        self._frames = FrameBuffer(size_bytes_max, expected_bytes_max=expected_bytes_max)
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._on_close: list[OnClose] | None = []
        self._on_frame: OnFrame | None = None
        self._is_write_paused = False
        self._is_read_paused = False
        self._is_draining = False
        self._is_waiting = False  # True while this connection yields to the others.
        self._received_bytes = 0
        # Limits the receive buffer by the broker's budget. None for a connection without a budget.
        self._request_memory: RequestMemory | None = None
        self._outgoing: list[Records] = []  # `_handle_frame` collects these for `_flush`.
        self._is_half_closed = False  # The peer has ended its side, but still gets its responses.
        # When something was received last, in seconds of the loop's clock.
        self.active_at = self._loop.time()
        self.peer = "unknown"
        # Set until the client has logged in. Until then, its frames wait for a turn in this queue.
        self.turns: LoginTurns | None = None

    @property
    def is_closed(self) -> bool:
        return self._transport is None or self._transport.is_closing()

    @property
    def has_unread_bytes(self) -> bool:
        return self._frames.start != self._frames.end

    @property
    def is_upgraded(self) -> bool:
        return self._on_frame is not None

    def descriptor(self) -> int | None:
        """Return the socket's descriptor, or None if the transport has no socket."""
        sock = self._transport.get_extra_info("socket") if self._transport is not None else None
        return None if sock is None else int(sock.fileno())

    def set_buffer_sizes(self, *, send_bytes: int, receive_bytes: int) -> None:
        """Set SO_SNDBUF and SO_RCVBUF, except those that are -1.

        Does nothing if the transport has no socket.
        """
        sock = self._transport.get_extra_info("socket") if self._transport is not None else None
        if sock is not None and send_bytes > 0:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send_bytes)
        if sock is not None and receive_bytes > 0:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)

    def release_memory(self) -> None:
        """Free the receive buffer until something arrives."""
        self._frames.release()

    def limit_requests(self, size_bytes_max: int) -> None:
        """Change the size of the largest frame that is accepted."""
        self._frames.size_bytes_max = size_bytes_max

    def on_close(self, callback: OnClose) -> None:
        """Call `callback` once, when either side closes the connection or it is lost."""
        if self._on_close is None:
            self._loop.call_soon(callback)
        else:
            self._on_close.append(callback)

    def remove_on_close(self, callback: OnClose) -> None:
        """Remove a callback. Does nothing if it is unknown or was called already."""
        if self._on_close is not None and callback in self._on_close:
            self._on_close.remove(callback)

    def upgrade(self, on_frame: OnFrame, on_close: OnClose) -> Send:
        """Use the connection for raw frames from now on.

        `on_frame` gets each frame, and the returned function sends one.

        All earlier requests must be answered, except the one that is being handled. Sending on a
        closed connection does nothing. More than RAW_SEND_BUFFER_BYTES_MAX unsent bytes close it.
        """
        self._on_frame = on_frame
        self.on_close(on_close)
        self._loop.call_soon(self._drain)
        return self._send_raw

    def close(self, reason: str | None = None) -> None:
        """Close the connection after everything written is sent. A `reason` is logged."""
        if self._transport is not None and not self._transport.is_closing():
            if reason is not None:
                _log.warning("closing the connection of %s: %s", self.peer, reason)
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately, and discard unsent data.

        The kernel discards its part too, so that it can't arrive late after a network failure.
        """
        if self._transport is not None:
            sock = self._transport.get_extra_info("socket")
            if sock is not None:
                forget_unsent(sock)
            self._transport.abort()

    def start_tls(self, turns: LoginTurns) -> TlsTransport:
        """Encrypt the connection, before anything was received.

        The caller makes the handshake, and then calls `proceed`.
        """
        assert self._transport is not None
        # This keeps `_drain` from handling frames until `proceed` is called.
        self._is_draining = True
        tls = TlsTransport(self._transport, self, turns)
        self._transport = cast(asyncio.Transport, tls)
        return tls

    def proceed(self) -> None:
        """Handle the frames that arrived since `start_tls`, and all later ones."""
        self._is_draining = False
        self._drain()

    def peer_certificate(self) -> bytes | None:
        """Return the other end's certificate in DER, or None."""
        if self._transport is None:
            return None
        tls: ssl.SSLObject | None = self._transport.get_extra_info("ssl_object")
        return None if tls is None else tls.getpeercert(binary_form=True)

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_MAX)
        self.peer = format_address(transport.get_extra_info("peername"))

    def get_buffer(self, sizehint: int) -> memoryview:
        try:
            memory = self._request_memory
            if memory is not None and memory.budget.is_short:
                return memory.scarce_space()
            return self._frames.space()
        except MalformedFrame as error:
            # The length was checked when it arrived, so the connection is already closing here.
            self.close(str(error))
            self._frames = FrameBuffer(0)
            self._end_request_memory()
            return self._frames.space()

    def buffer_updated(self, nbytes: int) -> None:
        self._frames.received(nbytes)
        self._received_bytes += nbytes
        self.active_at = self._loop.time()
        if self.turns is None:
            self._drain()
        else:
            self._drain_later(self.turns.take)

    def eof_received(self) -> bool | None:
        self._call_on_close()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._call_on_close()

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._update_reading()
        self._drain()

    # For subclasses.

    def _handle_frame(self, frame: memoryview) -> None:
        """Handle one frame, which is only valid during the call.

        Raises MalformedFrame to close the connection.
        """
        raise NotImplementedError

    def _may_take_frames(self) -> bool:
        """Return False to leave frames in the receive buffer.

        They stay there until `_update_reading` and `_drain` are called.
        """
        return self._on_frame is not None or not self._is_write_paused

    def _flush(self) -> None:
        """Send the buffers in `_outgoing`."""

    def _drain(self) -> None:
        """Handle up to REQUESTS_PER_TURN_MAX received frames, then send their responses.

        A call from within a handler does nothing, so the frames are handled in order.
        """
        transport = self._transport
        frames = self._frames
        if self._is_draining or transport is None:
            return
        self._is_draining = True
        may_take = True
        has_taken = False
        try:
            for _ in range(REQUESTS_PER_TURN_MAX):
                may_take = self._may_take_frames()
                if not may_take or transport.is_closing():
                    break
                frame = frames.next_frame()
                if frame is None:
                    break
                has_taken = True
                if self._on_frame is not None:
                    self._on_frame(bytes(frame))
                else:
                    self._handle_frame(frame)
                if self._transport is None:
                    return
                if frames.start == frames.end:
                    break
            else:
                # The limit for this turn is reached, and more frames may be waiting.
                self._drain_later(self._loop.call_soon)
            if self._outgoing:
                self._flush()
            memory = self._request_memory
            if memory is not None and (
                memory.is_held or frames.start != frames.end or frames.end == FIRST_BUFFER_BYTES
            ):
                may_take = memory.adjust(has_taken=has_taken, may_take=may_take)
        except MalformedFrame as error:
            if self._outgoing:
                self._flush()
            self.close(str(error))
        finally:
            self._is_draining = False
        # In the usual case, reading just continues. It is paused only when a frame has to wait.
        if self._is_read_paused or not may_take:
            self._update_reading()

    def _drain_later(self, schedule: Callable[[Callable[[], None]], object]) -> None:
        """Let other connections come first. Until then, nothing more is received."""
        if not self._is_waiting:
            self._is_waiting = True
            self._update_reading()
            schedule(self._end_wait)

    def _end_wait(self) -> None:
        self._is_waiting = False
        self._drain()

    def _update_reading(self) -> None:
        """Pause or resume reading from the socket, depending on whether frames can be handled."""
        transport = self._transport
        if transport is None or transport.is_closing() or self._is_half_closed:
            return
        memory = self._request_memory
        is_waiting = self._is_waiting or (memory is not None and memory.is_waiting)
        may_read = not is_waiting and self._may_take_frames()
        if may_read and self._is_read_paused:
            self._is_read_paused = False
            transport.resume_reading()
        elif not may_read and not self._is_read_paused:
            self._is_read_paused = True
            transport.pause_reading()

    def _write(self, buffers: list[Buffer]) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        if len(buffers) == 1:
            self._transport.write(buffers[0])
        else:
            write_parts(self._transport, buffers)

    def _send_raw(self, buffers: Sequence[Buffer]) -> None:
        self._write([frame_prefix(buffers), *buffers])
        if (
            self._transport is not None
            and self._transport.get_write_buffer_size() > RAW_SEND_BUFFER_BYTES_MAX
        ):
            _log.warning(
                "closing the connection of %s: it is not reading what it is sent", self.peer
            )
            self._transport.abort()

    def _end_request_memory(self) -> None:
        if self._request_memory is not None:
            self._request_memory.close()
            self._request_memory = None

    def _call_on_close(self) -> None:
        callbacks = self._on_close
        self._on_close = None
        for callback in callbacks or ():
            try:
                callback()
            except Exception:
                _log.exception("a close callback of the connection of %s failed", self.peer)
