"""The addresses of a cluster, as people type them for `bootstrap.servers`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftlog.base.text.passwords import without_passwords

PORT_DEFAULT: Final = 9092
PORT_MAX: Final = 65535
PROTOCOLS: Final = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")

_PREFIX: Final = re.compile(r"([A-Za-z0-9_.+-]*)://(.*)", re.DOTALL)
_ADDRESS: Final = re.compile(r"(\[[^\[\]]+\]|[^\s:/@\"'\[\]{}()<>=;,]+)(?::([0-9]{1,5}))?")
_BEFORE_IPV6: Final = re.compile(r"[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(?:%\w+)?")


class Server(NamedTuple):
    """One server. `protocol` is the security protocol that its address names, if it names one."""

    host: str
    port: int
    protocol: str | None = None

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_servers(text: str) -> list[Server]:
    """Parse `host:port,host:port`.

    Each may begin with the name of a listener or protocol, such as `PLAINTEXT://`, as in Java.

    IPv6 hosts are in brackets. The default port is Kafka's. Raises ValueError.
    """
    # Check this first, because a comma in the password would split it.
    if re.search(r":(?!//|\d+,).*@", text, re.DOTALL):
        raise ValueError(
            f"bootstrap server {without_passwords(text, text)!r} is not HOST:PORT: "
            "a user and a password belong in the client properties"
        )
    parts = (part.strip() for part in text.split(","))
    servers = [_parse_server(part) for part in parts if part]
    if not servers:
        raise ValueError("no bootstrap server is given")
    return servers


def servers_text(servers: Iterable[Server]) -> str:
    """Return the value of `bootstrap.servers` for any client."""
    return ",".join(map(str, servers))


def _parse_server(text: str) -> Server:
    name = ""
    address = text
    if prefix := _PREFIX.fullmatch(text):
        name, address = prefix.groups()
        name = name.upper()
    if name in ("HTTP", "HTTPS"):
        raise ValueError(
            f"bootstrap server {text!r} is the address of a web page: write HOST:PORT of a broker"
        )
    protocol = name if name in PROTOCOLS else None
    if _BEFORE_IPV6.fullmatch(address):
        return Server(*_parse_ipv6(text, address), protocol)
    found = _ADDRESS.fullmatch(address)
    if found is not None:
        host, digits = found.groups()
        port = int(digits or PORT_DEFAULT)
        if 0 < port <= PORT_MAX:
            return Server(host.strip("[]"), port, protocol)
    raise ValueError(f"bootstrap server {text!r} is not HOST:PORT{_hint(address)}")


def _parse_ipv6(text: str, address: str) -> tuple[str, int]:
    """Parse an IPv6 address without brackets, such as `::1` or `::1:9092`.

    The last part is the port if it is a number from 1000 to 65535, and the rest is an address.
    """
    from ipaddress import IPv6Address  # Its import takes time.

    host, _, port = address.rpartition(":")
    for candidate, number in ((host, port), (address, str(PORT_DEFAULT))):
        try:
            if number.isdigit() and 1000 <= int(number) <= PORT_MAX:
                return str(IPv6Address(candidate)), int(number)
        except ValueError:
            continue
    raise ValueError(
        f"bootstrap server {text!r} is not HOST:PORT: write an IPv6 address in brackets, "
        f"such as [::1]:{PORT_DEFAULT}"
    )


def _hint(address: str) -> str:
    if address.endswith(":"):
        return f": the port is missing, such as {address}{PORT_DEFAULT}"
    if re.search(r"[\"']", address):
        return ": write it without quotes"
    if re.search(r"\s[#!]", address):
        return ": a comment needs a line of its own"
    if re.search(r"[\s;]", address):
        return ": separate several servers with commas"
    _, _, port = address.rpartition(":")
    if port.isdigit() and not 0 < int(port[:9]) <= PORT_MAX:
        return f": {port} is no port, which is 1 to 65535"
    return ""


def is_loopback(host: str) -> bool:
    from ipaddress import ip_address  # Its import takes time.

    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower().rstrip(".") in ("localhost", "localhost.localdomain")


def is_one_machine(hosts: Iterable[str]) -> bool:
    """Return whether the hosts are all the same, or all loopback addresses."""
    return len({"localhost" if is_loopback(host) else host.lower() for host in hosts}) == 1
