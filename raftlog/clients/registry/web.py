"""What the registry, the console and HTTP inputs share: sockets, settings and origin checks.

A page of another site can make a browser send requests to 127.0.0.1. The Origin header reveals such
a request. With DNS rebinding the page can even read the responses. The Host header reveals that.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from raftlog.base.errors import ConfigError
from raftlog.base.system.sockets import bind_unshared
from raftlog.clients.connection.errors import reason_of

if TYPE_CHECKING:
    import uvicorn

BACKLOG: Final = 512


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that accepts connections. Raises ConfigError."""
    listening = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        bind_unshared(listening, host, port)
        listening.listen(BACKLOG)
    except OSError as error:
        listening.close()
        raise ConfigError(f"can't listen on {host}:{port} ({reason_of(error)})") from None
    return listening


def server_config(app: Any, *, closing_s: int, **options: Any) -> uvicorn.Config:
    """Return the settings of a server that leaves logging to the program.

    At shutdown, open requests have `closing_s` to finish. The parser is named, because uvicorn
    would otherwise take httptools wherever that is installed, which has no limit for headers.
    """
    import uvicorn

    return uvicorn.Config(
        app,
        log_config=None,
        access_log=False,
        server_header=False,
        http="h11",
        ws="none",
        timeout_graceful_shutdown=closing_s,
        **options,
    )


def foreign_origin(headers: Mapping[str, str]) -> str | None:
    """Return the site whose page has sent a request, if that is not this server."""
    origin = headers.get("origin")
    host = headers.get("host", "").lower()
    if origin is None:
        return None
    scheme, _, site = origin.lower().partition("://")
    default_port = 443 if scheme == "https" else 80
    is_own = host and host in (site, f"{site}:{default_port}")
    return None if is_own else origin


def host_name(headers: Mapping[str, str]) -> str:
    """Return the Host header in lower case, without the port and without IPv6 brackets."""
    try:
        return urlsplit(f"//{headers.get('host', '')}").hostname or ""
    except ValueError:
        return ""


def is_address(name: str) -> bool:
    """True for an IP address. Unlike a name, an address is safe from DNS rebinding."""
    return _address_of(name) is not None


def is_loopback(host: str) -> bool:
    """True if only this machine reaches the address."""
    address = _address_of(host)
    return host == "localhost" or (address is not None and address.is_loopback)


def _address_of(name: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(name)
    except ValueError:
        return None
