"""The TLS layer of a connection, between the socket's transport and the connection.

asyncio's own layer drops the alert that tells a client why its handshake failed, and takes all
handshakes at the same time. Here they take turns, because each needs the processor for half a
millisecond.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
import threading
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, cast

from raftlog.base.environment import Buffer, FileRange, Records
from raftlog.base.errors import StorageError
from raftlog.base.system.sockets import write_parts
from raftlog.node.network import sending_turns
from raftlog.node.network.security.login_turns import LoginTurns

# The reasons that OpenSSL gives when the other side does not use TLS.
NOT_TLS: Final = (
    "WRONG_VERSION_NUMBER",
    "HTTP_REQUEST",
    "PACKET_LENGTH_TOO_LONG",
    "RECORD_LAYER_FAILURE",
)

# OpenSSL's buffers keep the largest size that they have ever had. So they get small pieces.
RECORD_BYTES: Final = 17 * 1024  # One TLS record, with its overhead.
PIECE_BYTES: Final = 64 * 1024  # Encrypted at once.
WRITE_BYTES: Final = 128 * 1024  # Written at once. A client that does not read holds this much.
PART_BYTES: Final = 256 * 1024  # Encrypted or received at a time, in 0.2 ms.

_log = logging.getLogger(__name__)


class _Received(threading.local):
    """The buffer into which all connections of an event loop receive."""

    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(PART_BYTES))


_shared: Final = _Received()


class TlsTransport(asyncio.BufferedProtocol):
    """The TLS layer. The connection uses it as its transport, and the socket as its protocol.

    A large response is encrypted in parts, each when the socket has sent the one before. So it
    neither blocks the event loop for long, nor is it in memory twice. A range of a file is also
    read in these parts, so a slow client holds only one of them.
    """

    def __init__(
        self, socket: asyncio.Transport, connection: asyncio.BufferedProtocol, turns: LoginTurns
    ) -> None:
        """Take all that the socket receives from now on."""
        self._socket = socket
        self._connection = connection
        self._turns = turns
        self._received = ssl.MemoryBIO()
        self._to_send = ssl.MemoryBIO()
        self._tls: Any = None  # An ssl.SSLObject, from the handshake on.
        self._undecrypted = memoryview(b"")  # It has arrived, and is not in `_received` yet.
        self._unsent: deque[memoryview | FileRange] = deque()  # What is not encrypted yet.
        self._loading: asyncio.Task[None] | None = None  # It reads from a range that is cold.
        self._is_socket_full = False  # The socket has not taken all that was written.
        self._is_scheduled = (
            False  # The next part is encrypted in another turn, or after `_loading`.
        )
        self._is_write_paused = False  # The connection was told to stop writing.
        self._is_closing = False  # Closed by the connection, after everything is sent.
        # The connection takes nothing now. What has arrived stays encrypted.
        self._is_read_paused = False
        # With TLS 1.3, a client learns only here that its certificate was refused.
        self._error: ssl.SSLError | None = None
        self._handshake: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        socket.set_protocol(self)
        socket.set_write_buffer_limits(high=0)

    async def shake_hands(self, context: ssl.SSLContext, server_hostname: str | None) -> None:
        """Encrypt the connection. This is the client's end if `server_hostname` is given.

        Raises OSError if the handshake fails, with the reason if it is an `ssl.SSLError`. The
        connection is closed then.
        """
        self._tls = context.wrap_bio(
            self._received,
            self._to_send,
            server_side=server_hostname is None,
            server_hostname=server_hostname,
        )
        self._turns.take(self._continue_handshake)
        await self._handshake

    def _continue_handshake(self) -> None:
        if self._tls is None or self._handshake.done():
            return
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
            self._socket.resume_reading()
        except ssl.SSLError as error:
            self._send()  # Send the alert, which tells the other side why.
            self._socket.close()
            self._handshake.set_exception(error)
        else:
            self._send()
            self._handshake.set_result(None)
            if not self._is_read_paused:
                self._socket.resume_reading()
            self._read()

    # Called by the socket's transport.

    def get_buffer(self, sizehint: int) -> memoryview:
        # Receive little more than the connection takes now, because the rest has to be kept.
        return _shared.buffer[: max(len(memoryview(self._connection.get_buffer(-1))), RECORD_BYTES)]

    def buffer_updated(self, nbytes: int) -> None:
        data = _shared.buffer[:nbytes]
        if not self._handshake.done():
            self._received.write(data)
            # Read no more until its turn, or unauthenticated clients could fill the memory.
            self._socket.pause_reading()
            self._turns.take(self._continue_handshake)
            return
        self._undecrypted = (
            memoryview(b"".join((self._undecrypted, data))) if self._undecrypted else data
        )
        try:
            self._read()
        finally:
            self._undecrypted = memoryview(bytes(self._undecrypted))

    def eof_received(self) -> bool | None:
        self._received.write(self._undecrypted)
        self._undecrypted = memoryview(b"")
        self._received.write_eof()
        self._fail(ConnectionResetError("the other side closed the connection"))
        if not self._connection.eof_received():
            self._turns.take(self.close)  # Many clients may leave at once.
        # Keep the socket open: its transport does not know what this layer still has to send.
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._discard()
        self._fail(exc or ConnectionResetError("the connection was closed"))
        self._connection.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        self._is_socket_full = True
        self._update_writing()

    def resume_writing(self) -> None:
        self._is_socket_full = False
        if self._unsent:
            self._schedule()
        else:
            self._update_writing()

    # Called by the connection.

    def write(self, data: Buffer) -> None:
        self.writelines((data,))

    def writelines(self, parts: Iterable[Records]) -> None:
        for part in parts:
            self._unsent.append(part if isinstance(part, FileRange) else memoryview(part))
        if not (self._is_socket_full or self._is_scheduled):
            self._encrypt()

    def _encrypt(self) -> None:
        """Encrypt and send a part of what is unsent.

        The next one follows in another turn of the event loop, or when the socket has space.
        """
        size_bytes = 0
        encrypted: list[bytes] = []
        try:
            while self._unsent and size_bytes < PART_BYTES and not self._is_socket_full:
                piece = self._next_piece()
                if piece is None:
                    break
                size_bytes += self._tls.write(piece) if piece else 0
                if self._to_send.pending >= PIECE_BYTES // 2:
                    encrypted.append(self._to_send.read())
                    if len(encrypted) * PIECE_BYTES >= WRITE_BYTES:
                        self._write(encrypted)
                        encrypted = []
        except ssl.SSLError:
            self.abort()
        except StorageError as error:
            self._abort_response(error)
        if encrypted:
            self._write(encrypted)
        self._send()
        if self._unsent and not self._is_socket_full:
            self._schedule()
        if self._is_closing and not self._unsent:
            self._end()
        self._update_writing()

    def _next_piece(self) -> Buffer | None:
        """Remove the next bytes from what is unsent. Return None if they must be loaded first."""
        first = self._unsent[0]
        if isinstance(first, FileRange):
            copy = first.take()
            if copy is None:
                self._is_scheduled = True
                self._loading = asyncio.get_running_loop().create_task(self._load(first))
            elif not len(first):
                self._unsent.popleft()
            return copy
        if len(first) > PIECE_BYTES:
            self._unsent[0] = first[PIECE_BYTES:]
        else:
            self._unsent.popleft()
        return first[:PIECE_BYTES]

    async def _load(self, cold: FileRange) -> None:
        try:
            piece = await cold.take_cold()
        except StorageError as error:
            self._abort_response(error)
            return
        self._loading = None
        if not len(cold):
            self._unsent.popleft()
        self._unsent.appendleft(memoryview(piece))
        self._encrypt_next()

    def _abort_response(self, error: StorageError) -> None:
        _log.warning("closing a connection in the middle of a response: %s", error)
        self.abort()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            sending_turns.take(asyncio.get_running_loop(), self._encrypt_next)

    def _encrypt_next(self) -> None:
        self._is_scheduled = False
        if self._socket.is_closing():
            self._discard()
        elif not self._is_socket_full:
            self._encrypt()

    def _update_writing(self) -> None:
        """Pause the connection while something is unsent, and resume it afterwards."""
        is_blocked = self._is_socket_full or bool(self._unsent)
        if is_blocked != self._is_write_paused:
            self._is_write_paused = is_blocked
            if is_blocked:
                self._connection.pause_writing()
            else:
                self._connection.resume_writing()

    def close(self) -> None:
        self._is_closing = True
        if self._unsent:
            self._socket.pause_reading()
        else:
            self._end()

    def _end(self) -> None:
        if self._tls is not None and not self._socket.is_closing():
            with contextlib.suppress(ssl.SSLError):
                # Tells the other side that this is the end, and does not wait for its answer.
                self._tls.unwrap()
            self._send()
        self._socket.close()

    def abort(self) -> None:
        self._discard()
        self._socket.abort()

    def _discard(self) -> None:
        self._unsent.clear()
        if self._loading is not None:
            self._loading.cancel()

    def is_closing(self) -> bool:
        return self._is_closing or self._socket.is_closing()

    def pause_reading(self) -> None:
        self._is_read_paused = True
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._is_read_paused = False
        if self._handshake.done():
            asyncio.get_running_loop().call_soon(self._read_backlog)
        else:
            self._socket.resume_reading()

    def _read_backlog(self) -> None:
        """Deliver what arrived before a pause, and only then read from the socket again.

        Otherwise the end of the stream could overtake the last requests of a client with acks=0.
        """
        self._read()
        if not (self._is_read_paused or self.is_closing()):
            self._socket.resume_reading()

    def set_write_buffer_limits(self, high: int) -> None:
        """Do nothing: this layer pauses the connection whenever anything is unsent."""

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size() + sum(map(len, self._unsent))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)

    def _write(self, encrypted: list[bytes]) -> None:
        if not self._socket.is_closing():
            write_parts(self._socket, encrypted)

    def _send(self) -> None:
        if self._to_send.pending and not self._socket.is_closing():
            self._socket.write(self._to_send.read())

    def _read(self) -> None:
        """Decrypt what has arrived into the connection's buffer, until the connection pauses."""
        is_empty = is_ended = False
        while not (is_empty or is_ended or self._is_read_paused or self.is_closing()):
            space = rest = cast(memoryview, self._connection.get_buffer(-1))
            try:
                while rest and not is_ended:
                    if self._undecrypted and (room := RECORD_BYTES - self._received.pending) > 0:
                        self._received.write(self._undecrypted[:room])
                        self._undecrypted = self._undecrypted[room:]
                    # One TLS record. librdkafka sends thousands of small ones.
                    count = self._tls.read(len(rest), rest)
                    rest = rest[count:]
                    is_ended = count == 0
            except ssl.SSLWantReadError:
                is_empty = not self._undecrypted
            except ssl.SSLError as error:
                self._error = error
                self._send()  # Send the alert, which tells the other side why.
                self._socket.close()
                return
            if len(rest) < len(space):
                self._connection.buffer_updated(len(space) - len(rest))
            # A paused connection still has requests to handle. The next read finds the end again.
            if is_ended and not self._is_read_paused and not self._connection.eof_received():
                self.close()
        self._send()  # For example an answer to a change of keys.

    def _fail(self, error: Exception) -> None:
        if not self._handshake.done():
            self._handshake.set_exception(error)


def tls_problem(error: ssl.SSLError) -> str:
    """Return why a handshake failed."""
    if error.reason in NOT_TLS:
        return "the other side does not use TLS"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not valid: {error.verify_message}"
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return "the other side closed the connection; perhaps it does not use TLS"
    return (error.reason or str(error)).replace("_", " ").lower()
