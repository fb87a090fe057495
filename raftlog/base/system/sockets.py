"""Binds and connects sockets, describes their errors, and passes them to child processes."""

from __future__ import annotations

import _socket
import contextlib
import errno
import os
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio
    import subprocess

# A port that is bound, but on which nobody listens, refuses connections at once only on Linux. On
# macOS they time out, and Windows tries for two seconds. Only Linux also lets a second socket
# listen on such a port.
BOUND_PORT_REFUSES: Final = sys.platform == "linux"
# These are options for `loop.create_connection`. Windows tries ::1 first for `localhost`, and needs
# two seconds to find that nobody listens there. So the next address is tried meanwhile (RFC 8305).
CONNECT_OPTIONS: Final[dict[str, Any]] = (
    {"happy_eyeballs_delay": 0.1} if sys.platform == "win32" else {}
)
# Only on Linux can a node both send from a file and find out cheaply whether that would wait for
# the disk.
CAN_SEND_FILES: Final = sys.platform == "linux"
# An idle connection sends a probe this often. The systems' default is two hours, and firewalls
# forget a connection much sooner.
KEEPALIVE_S: Final = 5
KEEPALIVE_PROBES_MAX: Final = 12  # After so many without an answer, the connection is closed.

_WILDCARDS: Final = ("0.0.0.0", "::")
_LOOPBACKS: Final = ("127.0.0.1", "::1")
_NO_LINGERING: Final = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
_FIRST_SOCKET_ERROR: Final = 10_000
# Windows' own texts are long.
_USUAL_TEXTS: Final = {
    errno.EADDRINUSE: "Address already in use",
    errno.ECONNREFUSED: "Connection refused",
}


def allow_restart(listener: socket.socket) -> None:
    """Let a socket bind to a port whose connections are still closing (SO_REUSEADDR).

    Windows allows that by default. There, the option would take over a port that is in use.
    """
    if sys.platform != "win32":
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def check_unshared(host: str, port: int) -> None:
    """Raise OSError if another socket has this port on an address that overlaps with `host`.

    Call this before binding.

    macOS and Windows let 0.0.0.0 and 127.0.0.1 have the same port, and give the connections to the
    latter. They refuse only the very same address, so each one is tried. Both families count,
    because `localhost` has both. Linux refuses an overlap by itself.

    The probes do not listen, so no firewall asks the user. They do not set SO_EXCLUSIVEADDRUSE,
    with which closing connections would count.
    """
    if sys.platform == "linux" or not port:
        return
    includes_loopback = host in ("", "localhost", *_WILDCARDS, *_LOOPBACKS)
    for address in _WILDCARDS + (_LOOPBACKS if includes_loopback else ()):
        try:
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
                allow_restart(probe)
                if ":" in address:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind((address, port))
        except OSError as error:
            # Other errors mean, for example, that the machine has no IPv6.
            if error.errno == errno.EADDRINUSE:
                raise OSError(errno.EADDRINUSE, _USUAL_TEXTS[errno.EADDRINUSE]) from None


def bind_unshared(listener: socket.socket, host: str, port: int) -> None:
    """Bind a socket to a port that no other server uses. Raises OSError.

    Connections of an earlier server that are still closing do not prevent it.
    """
    check_unshared(host, port)
    allow_restart(listener)
    listener.bind((host, port))


def connect(host: str, port: int, *, timeout_s: float) -> socket.socket:
    """Do what `socket.create_connection` does.

    On Windows, IPv4 is tried first: see CONNECT_OPTIONS.
    """
    if sys.platform == "win32":
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        ipv4 = [str(address[0]) for family, *_, address in found if family == socket.AF_INET]
        others = [str(address[0]) for family, *_, address in found if family != socket.AF_INET]
        addresses = ipv4 + others
        if len(addresses) > 1:
            host = addresses[-1]  # Its error is the one that is raised.
        for address in addresses[:-1]:
            with contextlib.suppress(OSError):
                return socket.create_connection((address, port), timeout=timeout_s)
    return socket.create_connection((host, port), timeout=timeout_s)


def keep_alive(connection: socket.socket) -> None:
    """Switch on TCP keepalives, so that no firewall or NAT takes the connection for idle."""
    options = {
        "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE": KEEPALIVE_S,
        "TCP_KEEPINTVL": KEEPALIVE_S,
        "TCP_KEEPCNT": KEEPALIVE_PROBES_MAX,
    }
    # macOS refuses options if the other end has closed the connection.
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):  # Older versions of Windows lack some.
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def own_address_towards(address: str) -> str:
    """Return the IP address from which this machine would connect to `address`. Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 1))  # With UDP, this chooses the route and sends nothing.
        return str(probe.getsockname()[0])


def unacknowledged_bytes(descriptor: int) -> int:
    """Return how many written bytes the peer has not received yet, or 0 if that is unknown."""
    if sys.platform == "linux":
        import fcntl
        import termios

        with contextlib.suppress(OSError, ValueError):
            size_bytes: int = struct.unpack(
                "i", fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4))
            )[0]
            return size_bytes
    return 0


def forget_unsent(connection: socket.socket) -> None:
    """Make `close` reset the connection, and discard the data that the peer has not received."""
    # macOS refuses it if the other end has closed the connection.
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGERING)


def abort(connection: socket.socket) -> None:
    """End the waits of a connection's owner, whose `close` then discards the unsent data."""
    forget_unsent(connection)
    connection.shutdown(socket.SHUT_RDWR)


def with_descriptor(
    descriptor: int, act: Callable[[socket.socket], None], *, peer: tuple[str, int] | None = None
) -> None:
    """Act on the socket of another thread or library.

    This does nothing if the socket is closed, or is not connected to the given `peer`.
    """
    with contextlib.suppress(OSError, ValueError):
        # The base class leaves the state of TLS and of gevent alone.
        connection: Any = _socket.socket(fileno=descriptor)
        try:
            if peer is None or connection.getpeername()[:2] == peer:
                act(connection)
        finally:
            connection.detach()


def duplicate(
    descriptor: int, *, port: int, is_peer: Callable[[Any], bool]
) -> socket.socket | None:
    """Return a new descriptor for a socket that another thread may close at any moment.

    The number may belong to something else by now. So the socket must have this local `port`, and
    `is_peer` must accept its peer's address, which is None for a listening socket. Return None if
    it is another one, or if no descriptor is left. The caller closes the result.
    """

    def is_expected(candidate: socket.socket) -> bool:
        if candidate.family not in (socket.AF_INET, socket.AF_INET6):
            return False
        address = None
        with contextlib.suppress(OSError):
            address = candidate.getpeername()
        return candidate.getsockname()[1] == port and is_peer(address)

    copies: list[socket.socket] = []

    def copy_if_expected(original: socket.socket) -> None:
        # Check before copying: closing the copy of a file would release this process's lock on it.
        if not is_expected(original):
            return
        number = socket.dup(descriptor)
        try:
            copy = socket.socket(fileno=number)
        except OSError:
            socket.close(number)
            raise
        # Only this check is certain, because no other thread can close the copy.
        if is_expected(copy):
            copies.append(copy)
        else:
            copy.close()

    with_descriptor(descriptor, copy_if_expected)
    return copies[0] if copies else None


def error_text(number: int) -> str:
    """Return the text for the errno of a socket. On Windows, `os.strerror` does not know these."""
    if sys.platform == "win32" and number >= _FIRST_SOCKET_ERROR:
        import ctypes

        return _USUAL_TEXTS.get(number) or ctypes.FormatError(number).rstrip(". ")
    return os.strerror(number)


def start_with(
    listener: socket.socket, start: Callable[..., subprocess.Popen[bytes]]
) -> subprocess.Popen[bytes]:
    """Call `start` with the options of `Popen` that pass a socket.

    The child calls `passed(listener.fileno())`.
    """
    import subprocess  # Imported here, because nodes load this module but never need it.

    if sys.platform == "win32":
        process = start(stdin=subprocess.PIPE)
        assert process.stdin is not None
        with contextlib.suppress(OSError), process.stdin:  # The child may have ended.
            process.stdin.write(listener.share(process.pid))
        return process
    return start(stdin=subprocess.DEVNULL, pass_fds=[listener.fileno()])


def passed(number: int) -> socket.socket:
    """Return the socket that the parent has passed with `start_with`."""
    if sys.platform == "win32":
        return socket.fromshare(sys.stdin.buffer.read())
    return socket.socket(fileno=number)


def write_parts(
    transport: asyncio.WriteTransport, parts: Sequence[bytes | bytearray | memoryview]
) -> None:
    """Like `transport.writelines`, which would try to send an empty last part for ever."""
    while parts and not len(parts[-1]):
        parts = parts[:-1]
    transport.writelines(parts)
