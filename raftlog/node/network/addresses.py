"""Formats the addresses of clients and listeners, and the errors of sockets."""

from __future__ import annotations

import errno
import functools
import socket
from typing import Any, Final

from raftlog.base.system.sockets import error_text

HOSTS_MAX: Final = 10_000  # The size of the cache of `host_of`.


@functools.lru_cache(HOSTS_MAX)
def host_of(peer: str) -> str:
    """Return the IP address in `ip:port`.

    An IPv6 address is written with all eight groups. An IPv4-mapped one is written as IPv4.
    """
    host = peer.rpartition(":")[0].strip("[]").partition("%")[0]
    return kafka_address(host) if ":" in host else host


def kafka_address(address: str | bytes) -> str:
    """Return an IP address as Kafka writes it: `0:0:0:0:0:0:0:1`."""
    import ipaddress  # Its import costs 3 ms, and few nodes need it.

    parsed = ipaddress.ip_address(address)
    if isinstance(parsed, ipaddress.IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return ":".join(f"{int(part, 16):x}" for part in parsed.exploded.split(":"))


def format_address(address: Any) -> str:
    """Return a socket address as `ip:port`."""
    if isinstance(address, tuple) and len(address) >= 2:
        host, port = address[:2]
        return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"
    return str(address) if address else "unknown"


def socket_problem(error: OSError) -> str:
    """Return why a socket can't listen or connect.

    The messages of asyncio and uvloop are longer, and repeat the address.
    """
    if isinstance(error, socket.gaierror):
        return "this name can't be resolved"
    if error.errno == errno.EADDRNOTAVAIL:
        return "this machine does not have this address"
    return error_text(error.errno) if error.errno else str(error)
