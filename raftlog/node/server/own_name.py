"""Where a node listens if its machine resolves its own name to a loopback address.

Debian and Ubuntu write `127.0.1.1 NAME` into /etc/hosts. A listener on that name would be out of
reach for the other machines, although they resolve the name correctly.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from raftlog.base.config.node import METRICS_LISTENER, Settings
from raftlog.base.system.sockets import own_address_towards
from raftlog.base.text.addresses import is_loopback
from raftlog.node.network.names import is_name, look_up

DEBIAN_ADDRESS: Final = "127.0.1.1"
ALL_ADDRESSES: Final = ("",)


class LoopbackListener(NamedTuple):
    """A listener for other machines, whose host is a loopback address on this one."""

    name: str
    host: str
    port: int
    loopback: str  # What the host resolves to.
    is_for_nodes: bool  # Nodes on other machines can't work without it.
    addresses: tuple[str, ...]  # Where it listens instead. Empty if it stays on loopback.

    def __str__(self) -> str:
        cause = f"listener {self.name}: {self.host} is {self.loopback} on this machine"
        if self.addresses:
            places = " and ".join(self.addresses) or "all addresses"
            return f"{cause}, so port {self.port} is opened on {places}"
        return (
            f"{cause}, so no other machine can reach port {self.port}. "
            f"If they should, give {self.host} this machine's network address in /etc/hosts"
        )


def loopback_listeners(settings: Settings) -> list[LoopbackListener]:
    """Return the listeners that the machine's own name would hide. This blocks for lookups.

    A listener with a login binds all addresses instead. A listener without a login needs
    allow.insecure.listeners. It binds only the address that leads to the controllers, because the
    machine may also have a public one.
    """
    addresses_of = functools.cache(_addresses_of)
    of_nodes = {settings.inter_broker_listener_name, *settings.controller_listener_names}
    own_names = _own_names(settings)
    hidden = []
    for name, host, port in _listeners(settings):
        if host not in own_names or not port or not _are_loopback(addresses_of(host)):
            continue
        loopback = addresses_of(host)
        others = _controller_hosts(settings) - own_names
        remote = sorted(other for other in others if not _are_loopback(addresses_of(other)))
        has_local_controllers = len(remote) < len(others)
        if has_local_controllers and not any(map(addresses_of, remote)):
            continue  # These are aliases for a cluster on one machine.
        if not others and DEBIAN_ADDRESS not in loopback:
            continue  # The user has chosen loopback for a single machine.

        addresses: tuple[str, ...] = ()
        if settings.for_listener(name).needs_login(name):
            addresses = ALL_ADDRESSES
        elif settings.allow_insecure_listeners and (own := _own_address(remote, addresses_of)):
            addresses = (*loopback, own)
        is_for_nodes = bool(remote) and name in of_nodes
        hidden.append(LoopbackListener(name, host, port, loopback[0], is_for_nodes, addresses))
    return hidden


def _listeners(settings: Settings) -> Iterator[tuple[str, str, int]]:
    for end in settings.endpoints:
        yield end.listener, end.host, end.port
    host, _, port = (settings.metrics_listener or "").rpartition(":")
    if port.isdecimal():
        yield METRICS_LISTENER, host, int(port)


def _own_names(settings: Settings) -> set[str]:
    """Return the names under which other nodes look for this one."""
    hosts = [voter.host for voter in settings.voters if voter.node_id == settings.node_id]
    if not hosts:
        of_controller = settings.controller_listener_names
        hosts = [end.host for end in settings.endpoints if end.listener in of_controller]
    of_broker = settings.inter_broker_listener_name
    hosts += [end.host for end in settings.advertised_endpoints if end.listener == of_broker]
    return set(filter(is_name, hosts))


def _controller_hosts(settings: Settings) -> set[str]:
    hosts = {voter.host for voter in settings.voters}
    return hosts | {host for host, _ in settings.controller_bootstrap_addresses}


def _addresses_of(host: str) -> list[str]:
    try:
        return look_up(host.strip("[]"))
    except OSError:
        return []


def _are_loopback(addresses: list[str]) -> bool:
    return bool(addresses) and all(map(is_loopback, addresses))


def _own_address(hosts: list[str], addresses_of: Callable[[str], list[str]]) -> str | None:
    """Return the address of this machine on the way to these hosts, or None without a route."""
    for host in hosts:
        for address in addresses_of(host):
            with contextlib.suppress(OSError):
                return own_address_towards(address)
    return None
