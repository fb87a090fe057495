"""The files of a machine with several brokers.

The directory of the machine is the directory of its first node, whose settings have
`broker.machine`. Each other broker is called a further broker. It is an ordinary node in a
subfolder `node-ID`. All of them must name the same machine; otherwise two of them could get
replicas of the same partition.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from raftlog.base.ids import MACHINE_SETTING
from raftlog.base.text.addresses import PORT_MAX
from raftlog.base.text.lists import join_list
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from .node_files import (
    CONFIG_FILE,
    DATA_DIRECTORY,
    LOCAL_HOSTS,
    OF_ONE_NODE,
    addresses_of,
    config_of,
    log_directories,
    node_numbers,
    prepared_nodes,
    read_properties,
    voters_of,
    why_unreadable,
)

BROKERS_MAX: Final = 256  # The ports for clients, from 9092 on, stay below those of the metrics.
IDS_PER_MACHINE: Final = 1000  # The further brokers of node 2 are 2001, 2002 and so on.
# These settings of one node can be given for a machine: the value of each broker follows from them.
DERIVED: Final = frozenset({MACHINE_SETTING, "metrics.listener", "log.dirs", "metadata.log.dir"})


def machine_in(directory: Path) -> str | None:
    """Return the name of the machine whose directory this is, or None. Raises ClientError."""
    return read_properties(directory / CONFIG_FILE).get(MACHINE_SETTING, "").strip() or None


def further_settings(directory: Path) -> dict[Path, dict[str, str]]:
    """Return the settings of the further brokers, by file. Unreadable files are skipped."""
    configs = (config_of(directory, number) for number in prepared_nodes(directory))
    return {config: read_properties(config) for config in configs if why_unreadable(config) is None}


def further_machine_in(directory: Path) -> str | None:
    """Return the machine that the further brokers in a directory name, or None."""
    for settings in further_settings(directory).values():
        if name := settings.get(MACHINE_SETTING, "").strip():
            return name
    return None


def machine_of_neighbours(directory: Path) -> str | None:
    """Return the machine that a new node in this directory would belong to, or None.

    The name comes from the files of the machine's other brokers. Raises ClientError.
    """
    if directory.name.startswith("node-") and (name := machine_in(directory.parent)):
        return name
    return further_machine_in(directory)


def machine_to_run(directory: Path) -> str | None:
    """Return the name of the machine that `raftlog start` would run in this directory, or None.

    Raises InvalidArgument if only the further brokers name the machine, because they would not be
    started.
    """
    name = machine_in(directory)
    if name is None and (other := further_machine_in(directory)) is not None:
        raise InvalidArgument(
            f"{directory / CONFIG_FILE} needs {MACHINE_SETTING}={other}, "
            "as the further brokers in its directory have"
        )
    return name


def machine_directory(config: Path) -> Path | None:
    """Return the directory of a node's machine, or None if the machine has no other broker."""
    if config.name != CONFIG_FILE or not os.path.isfile(config):
        return None
    folder = config.absolute().parent
    # The file belongs to the first node, or to a further broker one level below it.
    candidates = [config.parent]
    if folder.name.startswith("node-"):
        candidates.append(folder.parent)
    for home in candidates:
        is_node = os.path.isfile(home / CONFIG_FILE) and why_unreadable(home / CONFIG_FILE) is None
        if is_node and prepared_nodes(home) and (machine_in(home) or further_machine_in(home)):
            return home
    return None


def start_command(config: Path, *, insecure: bool = False) -> str:
    """Return the command that starts a node.

    For a broker of a machine it starts them all: with some left out, their replicas would seem
    lost.
    """
    return shell_command(
        "raftlog",
        "start",
        "-c",
        machine_directory(config) or config,
        *(["--insecure"] if insecure else []),
    )


def left_out_warning(config: Path, command: str) -> str | None:
    """Return a warning if a command, given this file, leaves out the other brokers of its machine.

    Otherwise None.
    """
    if (home := machine_directory(config)) is None:
        return None
    return (
        "this is only one of the brokers of a machine, and the others are left out; "
        f"for all of them, use `{command} {shell_command(home)}`"
    )


def check_not_machine(directory: Path) -> None:
    """Raise InvalidArgument if `raftlog up` was given the directory of a machine."""
    if machine_directory(directory / CONFIG_FILE) == directory:
        start = start_command(directory / CONFIG_FILE)
        raise InvalidArgument(
            f"{directory} has the brokers of one machine: `{start}` runs them, "
            "until it is stopped with Ctrl-C or SIGTERM"
        )


def unusable_brokers(directory: Path) -> dict[int, str]:
    """Return the reason for each further broker whose settings are unreadable or missing, by id.

    They are missing, for example, if the broker's disk is not mounted. Raises ClientError.
    """
    first = read_properties(directory / CONFIG_FILE).get("node.id", "").strip()
    found = {}
    for number in node_numbers(directory):
        config = config_of(directory, number)
        if str(number) == first:
            continue
        problem = why_unreadable(config)
        if problem or not config.exists():
            found[number] = problem or f"{config} is missing. Mount its disk, or delete the folder"
    return found


def why_not_all_start(directory: Path) -> list[str]:
    """Return the problems that keep the brokers of a machine from starting together.

    The list is empty if the directory is not that of a machine.
    """
    try:
        if machine_to_run(directory) is None:
            return []
        checked_configs(directory)
    except ClientError as error:
        return [str(error)]
    found = [
        f"node {number} can't start: {problem}"
        for number, problem in unusable_brokers(directory).items()
    ]
    owners: dict[str, Path] = {}  # The first file that has each address.
    for config in (directory / CONFIG_FILE, *further_settings(directory)):
        for address in addresses_of(read_properties(config)):
            is_fixed = address and not address.endswith(":0")
            if is_fixed and owners.setdefault(address, config) != config:
                found.append(f"{owners[address]} and {config} both have the address {address}")
    return found


def configs_in(directory: Path) -> list[Path]:
    """Return the .properties file of the node in a directory.

    If that is a machine's, those of its further brokers follow. Raises ClientError.
    """
    further = prepared_nodes(directory) if machine_in(directory) else []
    return [directory / CONFIG_FILE, *(config_of(directory, number) for number in further)]


def checked_configs(directory: Path) -> list[Path]:
    """Return the files of `configs_in` after checking them.

    Raises InvalidArgument if the nodes name different machines, or if several are controllers.
    """
    configs = configs_in(directory)
    name = machine_in(directory)
    first = configs[0]
    nodes = {first: read_properties(first)}
    if name:
        nodes |= further_settings(directory)
    controllers = []
    for config, settings in nodes.items():
        if config != first and settings.get(MACHINE_SETTING, "").strip() != name:
            raise InvalidArgument(
                f"{config} needs {MACHINE_SETTING}={name}, as in {first}: "
                "otherwise both may get replicas of one partition"
            )
        if is_controller(settings):
            controllers.append(config)
    if len(controllers) > 1:
        raise InvalidArgument(
            "a machine has at most one controller, "
            f"but {controllers[0]} and {controllers[1]} both have that role"
        )
    return configs


def is_controller(settings: Mapping[str, str]) -> bool:
    return "controller" in settings.get("process.roles", "controller")


def machine_name(host: str, node_id: int) -> str:
    """Return the default name of a machine, which is its host.

    On a loopback address each gets its own name, so that one computer can simulate several
    machines.
    """
    return f"machine-{node_id}" if host.strip("[]") in LOCAL_HOSTS else host.strip("[]")


def check_machine_options(
    overrides: Mapping[str, str],
    *,
    brokers: int,
    node_id: int,
    voters: str,
    host: str,
    is_controller: bool,
) -> None:
    """Raise InvalidArgument if these options do not fit a machine with several brokers."""
    if not 0 < node_id < IDS_PER_MACHINE:
        raise InvalidArgument(
            f"with --brokers, --node-id must be from 1 to {IDS_PER_MACHINE - 1}: "
            "the ids of the further brokers follow from it"
        )
    if own := sorted(overrides.keys() & (OF_ONE_NODE - DERIVED)):
        raise InvalidArgument(
            f"--set {own[0]} can't be used with --brokers, "
            "because each broker needs its own value: edit their files afterwards"
        )
    if not overrides.get(MACHINE_SETTING, host).strip():
        raise InvalidArgument(f"with --brokers, {MACHINE_SETTING} must not be empty")
    known = voters_of({"controller.quorum.voters": voters})
    if taken := sorted(known.keys() & set(further_ids(node_id, brokers))):
        raise InvalidArgument(
            f"{taken[0]} is one of the --voters, "
            f"but it would be the id of a further broker of node {node_id}"
        )
    others = [
        number
        for number, address in known.items()
        if number != node_id and address.rpartition(":")[0] == host
    ]
    if others and (is_controller or node_id in known) and host.strip("[]") not in LOCAL_HOSTS:
        raise InvalidArgument(
            "a machine has at most one controller, "
            f"but nodes {node_id} and {others[0]} are both on {host}"
        )


def further_ids(node_id: int, brokers: int) -> range:
    return range(node_id * IDS_PER_MACHINE + 1, node_id * IDS_PER_MACHINE + brokers)


def addresses_from(address: str, count: int, taken: Collection[str]) -> list[str]:
    """Return the first `count` addresses from this one on, by port, that are not `taken`.

    Raises InvalidArgument.
    """
    host, _, first = address.rpartition(":")
    if not (first.isdecimal() and len(first) <= len(str(PORT_MAX))):
        raise InvalidArgument(f"{address!r} is not HOST:PORT")
    if int(first) == 0:
        raise InvalidArgument(
            f"with --brokers, {address} needs a port other than 0: "
            "those of the further brokers follow it"
        )
    ports = range(int(first), min(int(first) + count + len(taken), PORT_MAX + 1))
    found = [f"{host}:{port}" for port in ports if f"{host}:{port}" not in taken][:count]
    if len(found) < count:
        raise InvalidArgument(f"the port of {address} is too high for {count} brokers")
    return found


def settings_of_brokers(
    first: Mapping[str, str],
    directory: Path,
    *,
    brokers: int,
    overrides: Mapping[str, str],
    taken: Collection[str],
) -> dict[Path, dict[str, str]]:
    """Derive the settings of the further brokers from those of the first node, by file.

    Their addresses avoid those in `taken`. Raises InvalidArgument.
    """
    ids = further_ids(int(first["node.id"]), brokers)
    client_listener, _, _ = first["listeners"].partition(",")
    name, _, address = client_listener.partition("://")
    taken = {*taken, address, first["metrics.listener"]}
    clients = addresses_from(address, len(ids), taken)
    metrics = (
        addresses_from(first["metrics.listener"], len(ids), {*taken, *clients})
        if first["metrics.listener"]
        else [""] * len(ids)
    )
    found = {}
    for number, client, scraped in zip(ids, clients, metrics, strict=True):
        config = config_of(directory, number)
        own = {
            "node.id": str(number),
            "process.roles": "broker",
            "listeners": f"{name}://{client}",
            "metrics.listener": scraped,
        }
        found[config] = {
            **first,
            **own,
            "log.dirs": join_list([config.with_name(DATA_DIRECTORY)]),
            **own_disks(overrides, number),
        }
    return found


def own_disks(
    overrides: Mapping[str, str], node_id: int, *, is_for_one: bool = False
) -> dict[str, str]:
    """Return the settings that give a broker its own folder on each disk of the machine.

    `overrides` names the disks. With `is_for_one`, they were given for this broker alone, so they
    may be its folders already.
    """
    folder = f"node-{node_id}"
    found = {}

    def own(place: Path) -> Path:
        return place if is_for_one and place.name == folder else place / folder

    if "log.dirs" in overrides:
        found["log.dirs"] = join_list([own(place) for place in log_directories(overrides)])
    if place := overrides.get("metadata.log.dir", "").strip():
        found["metadata.log.dir"] = str(own(Path(place)))
    return found


def disks_in(directory: Path) -> dict[str, str]:
    """Return the disks of a machine, as `log.dirs` and `metadata.log.dir`.

    They are the directories in which the node in `directory` has its own folder. Raises
    ClientError.
    """
    node = read_properties(directory / CONFIG_FILE)
    folder = f"node-{node.get('node.id')}"
    found = {}
    if places := [place.parent for place in log_directories(node) if place.name == folder]:
        found["log.dirs"] = join_list(places)
    metadata_directory = Path(node.get("metadata.log.dir", "").strip())
    if metadata_directory.name == folder:
        found["metadata.log.dir"] = str(metadata_directory.parent)
    return found
