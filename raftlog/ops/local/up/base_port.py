"""Moves a cluster of `raftlog up` to other ports.

The default ports follow the base port. Ports that the user has chosen stay where they are.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftlog.base.text.addresses import PORT_MAX
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.local.files.node_files import (
    CONTROLLER,
    config_of,
    edit_properties,
    listeners_of,
    read_properties,
)

from .last_start import read_last_start, write_last_start

PORTS_PER_NODE: Final = 3  # For clients, controllers and metrics.
WITH_PORTS: Final = (
    "listeners",
    "advertised.listeners",
    "metrics.listener",
    "controller.quorum.voters",
    "controller.quorum.bootstrap.servers",
)

_PORT: Final = re.compile(r"(?<=:)\d+(?=\s*(?:,|$))")


def ports_of(
    settings: Mapping[str, str], names: Sequence[str] = ("listeners", "metrics.listener")
) -> list[str]:
    """Return the ports in these settings of a node. By default, return all that it listens on."""
    return [port for name in names for port in _PORT.findall(settings.get(name, ""))]


def base_port_of(directory: Path, numbers: Sequence[int], *, expected: int | None = None) -> int:
    """Return the base port of an existing cluster.

    If `up.json` is missing, the result is `expected` if the port of a node fits it. Otherwise it
    is derived from the port of the first node. Raises ClientError.
    """
    last = read_last_start(directory)
    if last is not None:
        return last.base_port

    # By default, node N listens on the base port + N - 1. The controllers' ports follow.
    first = config_of(directory, numbers[0])
    candidates = [
        listeners_of(config_of(directory, number))[0].port - (number - 1) for number in numbers
    ]
    voter_ports = ports_of(read_properties(first), ["controller.quorum.voters"])
    if voter_ports:
        candidates.append(int(voter_ports[0]) - len(voter_ports))
    if expected is not None and expected in candidates:
        return expected
    return candidates[0]


def move_ports(directory: Path, numbers: Sequence[int], base_port: int) -> None:
    """Give an existing cluster another base port.

    Nothing but port numbers changes in its files. Raises ClientError.
    """
    old = base_port_of(directory, numbers, expected=base_port)
    if old == base_port:
        return

    # The ports in the default range move, except those of listeners that the user has added.
    paths = [config_of(directory, number) for number in numbers]
    added_ports = {
        listener.port
        for path in paths
        for listener in listeners_of(path)[1:]
        if listener.name != CONTROLLER
    }
    movable = set(range(old, old + PORTS_PER_NODE * max(numbers) + len(added_ports))) - added_ports
    found = {path: read_properties(path) for path in paths}
    used = {int(port) for settings in found.values() for port in ports_of(settings)}
    moved = {port: port - old + base_port for port in movable}
    wanted = {moved[port] for port in used & movable}
    if max(wanted, default=0) > PORT_MAX:
        raise InvalidArgument(f"--base-port {base_port} is too high for {len(wanted)} ports")
    if clashes := wanted & (used - movable):
        raise InvalidArgument(
            f"--base-port {base_port} needs port {min(clashes)}, "
            f"which another listener in {directory} has; choose another one"
        )

    def new_port(match: re.Match[str]) -> str:
        port = match.group()
        return str(moved.get(int(port), port))

    for path, settings in found.items():
        names = [name for name in WITH_PORTS if name in settings]
        edit_properties(path, {name: _PORT.sub(new_port, settings[name]) for name in names})
    if (last := read_last_start(directory)) is not None:
        write_last_start(directory, replace(last, base_port=base_port))
