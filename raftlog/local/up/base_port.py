"""The ports of a cluster of `raftlog up`.

They follow its base port; those that a person chose stay where they are.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftlog.client.errors import InvalidArgument
from raftlog.local.files.node_files import (
    CONTROLLER,
    config_of,
    edit_properties,
    listeners_of,
    read_properties,
)
from raftlog.text.addresses import PORT_MAX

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
    """The ports in some settings of a node. Default: all on which it listens."""
    return [port for name in names for port in _PORT.findall(settings.get(name, ""))]


def base_port_of(directory: Path, numbers: Sequence[int], *, expected: int | None = None) -> int:
    """The base port of an existing cluster.

    If it was not noted, it is `expected` if one of the nodes fits that. Raises ClientError.
    """
    last = read_last_start(directory)
    if last is not None:
        return last.base_port
    first = config_of(directory, numbers[0])
    bases = [
        listeners_of(config_of(directory, number))[0].port - (number - 1) for number in numbers
    ]
    voters = [int(port) for port in ports_of(read_properties(first), ["controller.quorum.voters"])]
    return (
        expected
        if expected is not None
        and expected in (*bases, *(port - len(voters) for port in voters[:1]))
        else bases[0]
    )


def move_ports(directory: Path, numbers: Sequence[int], base_port: int) -> None:
    """Give an existing cluster another base port.

    Nothing but port numbers changes in its files. Raises ClientError.
    """
    old = base_port_of(directory, numbers, expected=base_port)
    if old == base_port:
        return
    paths = [config_of(directory, number) for number in numbers]
    further = {
        listener.port
        for path in paths
        for listener in listeners_of(path)[1:]
        if listener.name != CONTROLLER
    }
    own = set(range(old, old + PORTS_PER_NODE * max(numbers) + len(further))) - further
    found = {path: read_properties(path) for path in paths}
    used = {int(port) for settings in found.values() for port in ports_of(settings)}
    moved = {port: port - old + base_port for port in own}
    wanted = {moved[port] for port in used & own}
    if max(wanted, default=0) > PORT_MAX:
        raise InvalidArgument(f"--base-port {base_port} is too high for {len(wanted)} ports")
    if clashes := wanted & (used - own):
        raise InvalidArgument(
            f"--base-port {base_port} needs port {min(clashes)}, "
            f"which another listener in {directory} has; choose another one"
        )
    for path, settings in found.items():
        texts = {name: settings[name] for name in WITH_PORTS if name in settings}
        edit_properties(
            path,
            {
                name: _PORT.sub(lambda port: str(moved.get(int(port[0]), port[0])), text)
                for name, text in texts.items()
            },
        )
    if (last := read_last_start(directory)) is not None:
        write_last_start(directory, replace(last, base_port=base_port))
