"""How many connections one address may have: `max.connections.per.ip` and its overrides."""

from __future__ import annotations

import logging
import socket
from typing import Final

from raftlog.base.config.node import Settings, connection_overrides
from raftlog.node.network.addresses import host_of

logger: Final = logging.getLogger(__name__)


class AddressLimits:
    """The limits of one listener.

    Overrides for host names count once `resolve` has found their addresses.
    """

    def __init__(self, settings: Settings) -> None:
        self.default = settings.max_connections_per_ip
        self._by_address: dict[str, int] = {}
        self.names: dict[str, int] = {}  # Host names that are not resolved yet.
        for host, limit in connection_overrides(settings.max_connections_per_ip_overrides).items():
            if _is_address(host):
                self._by_address[_normalized(host)] = limit
            else:
                self.names[host] = limit

    def of(self, host: str) -> int:
        """Return the limit for an address in the form that `host_of` gives."""
        return self._by_address.get(host, self.default)

    def resolve(self) -> None:
        """Look up the host names. This may wait for the network, so it runs in a thread."""
        found = {}
        for name, limit in self.names.items():
            try:
                for *_, (address, *_) in socket.getaddrinfo(name, None):
                    found[_normalized(str(address))] = limit
            except OSError as error:
                logger.warning(
                    "max.connections.per.ip.overrides: can't find the address of %s: %s",
                    name,
                    error,
                )
        # An override for an address takes precedence over one for a host name.
        self._by_address = {**found, **self._by_address}


def _is_address(host: str) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except OSError:
            continue
        return True
    return False


def _normalized(address: str) -> str:
    """Return an IP address in the form that `host_of` gives for a client."""
    return host_of(f"{address}:0")
