"""The TLS layer of a connection, between the socket's transport and the connection.

asyncio's own layer drops the alert that tells a client why its handshake failed, and takes all
handshakes at the same time. Here they take turns, because each needs the processor for half a
millisecond.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, cast

from raftlog.environment import Buffer
from raftlog.network.security.login_turns import LoginTurns

# The reasons that OpenSSL gives when the other side does not use TLS.
NOT_TLS: Final = (
    "WRONG_VERSION_NUMBER",
    "HTTP_REQUEST",
    "PACKET_LENGTH_TOO_LONG",
    "RECORD_LAYER_FAILURE",
)

PART_BYTES: Final = 256 * 1024  # Encrypted in one turn of the event loop, in 0.2 ms.


class TlsTransport(asyncio.Protocol):
    """The TLS layer. The connection uses it as its transport, and the socket as its protocol.

    A large response is encrypted in parts, each when the socket has sent the one before. So it
    neither blocks the event loop for long, nor is it in memory twice.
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
        self._unsent: deque[memoryview] = deque()  # What is not encrypted yet.
        self._is_socket_full = False  # The socket's write buffer is over its limit.
        self._is_scheduled = False  # The next part is encrypted in another turn of the event loop.
        self._is_write_paused = False  # The connection was told to stop writing.
        self._is_closing = False  # Closed by the connection, after everything is sent.
        # The connection takes nothing now. What has arrived stays encrypted.
        self._is_read_paused = False
        # With TLS 1.3, a client learns only here that its certificate was refused.
        self._error: ssl.SSLError | None = None
        self._handshake: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        socket.set_protocol(self)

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

    def data_received(self, data: bytes) -> None:
        self._received.write(data)
        if self._handshake.done():
            self._read()
        else:
            # Read no more until its turn, or unauthenticated clients could fill the memory.
            self._socket.pause_reading()
            self._turns.take(self._continue_handshake)

    def eof_received(self) -> bool | None:
        self._received.write_eof()
        self._fail(ConnectionResetError("the other side closed the connection"))
        if not self._connection.eof_received():
            self._turns.take(self.close)  # Many clients may leave at once.
        # Keep the socket open: its transport does not know what this layer still has to send.
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._unsent.clear()
        self._fail(exc or ConnectionResetError("the connection was closed"))
        self._connection.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        self._is_socket_full = True
        self._update_writing()

    def resume_writing(self) -> None:
        self._is_socket_full = False
        if not self._is_scheduled:
            self._encrypt()

    # Called by the connection.

    def write(self, data: Buffer) -> None:
        self.writelines((data,))

    def writelines(self, buffers: Iterable[Buffer]) -> None:
        self._unsent.extend(map(memoryview, buffers))
        if not (self._is_socket_full or self._is_scheduled):
            self._encrypt()

    def _encrypt(self) -> None:
        """Encrypt and send a part of what is unsent.

        The next one follows in another turn of the event loop, or when the socket has space.
        """
        size = 0
        try:
            while self._unsent and size < PART_BYTES:
                buffer = self._unsent.popleft()
                if buffer:
                    count = self._tls.write(buffer[: PART_BYTES - size])
                    size += count
                    if count < len(buffer):
                        self._unsent.appendleft(buffer[count:])
        except ssl.SSLError:
            self.abort()
        self._send()
        if self._unsent and not self._is_socket_full:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._encrypt_next)
        if self._is_closing and not self._unsent:
            self._end()
        self._update_writing()

    def _encrypt_next(self) -> None:
        self._is_scheduled = False
        if not self._is_socket_full:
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
        self._unsent.clear()
        self._socket.abort()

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

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size() + sum(map(len, self._unsent))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)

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
                    # One TLS record. librdkafka sends thousands of small ones.
                    count = self._tls.read(len(rest), rest)
                    rest = rest[count:]
                    is_ended = count == 0
            except ssl.SSLWantReadError:
                is_empty = True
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
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):  # The second in Python 3.11.2.
        return "the other side closed the connection; perhaps it does not use TLS"
    return (error.reason or str(error)).replace("_", " ").lower()
