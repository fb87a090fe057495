"""Prepares a node that joins a running cluster, for `raftlog cluster add` and `replace`.

The node copies the static settings of a running broker, except those that differ between nodes.
The cluster does not return secrets, so they come from `--set` or from the folder `security`.
"""

from __future__ import annotations

import contextlib
import errno
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from raftlog.base.ids import MACHINE_SETTING
from raftlog.base.system.files import copy_file, patiently, sync_directory
from raftlog.base.system.sockets import check_unshared
from raftlog.base.text.addresses import is_loopback
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.cluster import (
    find_voters,
    machines_of,
    registered_brokers,
    static_configs,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_errors
from raftlog.clients.connection.files import keeping_owner
from raftlog.node.network.names import is_name
from raftlog.ops.local.files.archive_options import OF_S3
from raftlog.ops.local.files.machine_files import (
    IDS_PER_MACHINE,
    configs_in,
    disks_in,
    further_machine_in,
    further_settings,
    is_controller,
    machine_in,
    own_disks,
)
from raftlog.ops.local.files.node_files import (
    AUTHORITY_FILE,
    CONFIG_FILE,
    CONTROLLER,
    DATA_DIRECTORY,
    FOLDER,
    OF_ONE_NODE,
    check_data_directory,
    cluster_settings,
    directories_of,
    metrics_address,
    read_properties,
)
from raftlog.ops.local.growth import has_unchosen_replication, let_replication_grow
from raftlog.ops.local.security.authority import Authority
from raftlog.ops.local.security.protection import (
    ADMIN,
    AUTHORITY_KEY_FILE,
    LISTENER,
    PASSWORDS_FILE,
    PROGRAM,
)

from .neighbours import Neighbour, find_neighbours, remember_node
from .new_node import (
    CLIENT_PORT,
    METRICS_PORT,
    PreparedNode,
    Running,
    check_is_new,
    check_options,
    host_of,
    prepare_node,
    with_rack,
)

NOT_COPIED: Final = OF_ONE_NODE | {
    "broker.rack",
    "controller.quorum.voters",
    "controller.quorum.bootstrap.servers",
}
# The new node gets its own, from the folder `security`.
OF_PROTECTION: Final = frozenset({"ssl.keystore.location", "ssl.truststore.location"})
# What a node needs in that folder. It does not need the key of the authority.
NODE_FILES: Final = (AUTHORITY_FILE, PASSWORDS_FILE)
CLIENT_FILES: Final = tuple(
    f"{user}.{suffix}" for user in (ADMIN, PROGRAM) for suffix in ("properties", "conf")
)


def add_node(
    brokers: Brokers,
    directory: Path,
    *,
    node_id: int | None = None,
    listener: str | None = None,
    rack: str | None = None,
    controller: str | None = None,
    overrides: Mapping[str, str] = {},
) -> PreparedNode:
    """Prepare a node with a new id.

    The default is the next id that neither the cluster nor a node on this machine has. Raises
    ClientError.
    """
    directory = directory.absolute()
    known = {
        broker.broker_id: f"{broker.host}:{broker.port}" for broker in registered_brokers(brokers)
    }
    taken = find_voters(brokers) | known
    neighbours = find_neighbours(directory, _cluster_id(brokers))
    if node_id is None:
        node_id = _default_node_id(brokers, directory, taken, neighbours)
    if node_id in taken:
        command = shell_command("raftlog", "cluster", "replace", node_id)
        raise ClientError(
            f"node {node_id} exists ({taken[node_id]}); choose another id. "
            f"If its machine is lost, use `{command}`"
        )
    for other in neighbours:
        if other.node_id == node_id and not other.has_started:
            raise ClientError(
                f"node {node_id} is already prepared in {other.directory}; choose another id, "
                "or delete that directory"
            )

    # Avoid the addresses of prepared nodes that the cluster does not know yet.
    reserved = [
        address
        for other in neighbours
        if other.node_id not in {*taken, node_id}
        for address in other.addresses
    ]
    machines = machines_of(brokers, known, asked=brokers.node_ids())
    machine_count = len({machines.get(number, number) for number in known})
    may_grow = overrides.keys().isdisjoint(cluster_settings(1)) and has_unchosen_replication(
        brokers, machine_count=machine_count
    )
    node = prepare_joining_node(
        brokers,
        directory,
        node_id=node_id,
        listener=listener,
        rack=rack,
        controller=controller,
        overrides=overrides,
        reserved=reserved,
    )
    remember_node(directory)
    note = let_replication_grow(brokers) if may_grow else None
    return replace(node, warning=_beside_plain_node(directory), replication_note=note)


def _default_node_id(
    brokers: Brokers, directory: Path, taken: Mapping[int, str], neighbours: Sequence[Neighbour]
) -> int:
    """Return the id in the folder name of a further broker, or else the next unused id."""
    folder = re.fullmatch(r"node-([0-9]{1,9})", directory.name)
    if folder and machine_in(directory.parent):
        return int(folder.group(1))

    # Further brokers have their own range of ids, so they do not count for the highest id.
    derived = [
        number
        for number in taken
        if number > IDS_PER_MACHINE and number // IDS_PER_MACHINE in taken
    ]
    further = machines_of(brokers, derived, asked=brokers.node_ids())
    node_id = max(taken.keys() - further.keys()) + 1
    while node_id in taken or any(other.node_id == node_id for other in neighbours):
        node_id += 1
    return node_id


def prepare_joining_node(
    brokers: Brokers,
    directory: Path,
    *,
    node_id: int,
    listener: str | None = None,
    rack: str | None = None,
    controller: str | None = None,
    overrides: Mapping[str, str] = {},
    reserved: Sequence[str] = (),
) -> PreparedNode:
    """Write the files of a node whose id is new, or is that of a lost node.

    Default addresses avoid the `reserved` ones. Raises ClientError.
    """
    directory = directory.absolute()
    cluster_id = _cluster_id(brokers)
    registered = registered_brokers(brokers)
    _check_rack(rack, overrides, registered)
    check_is_new(directory / CONFIG_FILE, node_id)
    check_data_directory(directory / DATA_DIRECTORY, cluster_id=cluster_id, node_id=node_id)

    # Read the settings of a running broker, and the addresses of all others.
    voters = find_voters(brokers)
    peers = [broker for broker in registered if broker.broker_id != node_id]
    _check_voters_in_reach(voters, [broker.host for broker in peers])
    template_id = next(broker.broker_id for broker in peers if not broker.is_fenced)
    settings = static_configs(brokers, template_id)
    truststore = Path(settings.get("ssl.truststore.location") or "")
    is_protected = truststore.parts[-2:] == (FOLDER, AUTHORITY_FILE)
    others = {f"{broker.host}:{broker.port}" for broker in peers}
    metrics = _metrics_of(brokers, peers)

    is_voter = controller is not None or node_id in voters
    home, machine, overrides = _join_machine(directory, node_id, overrides, is_voter=is_voter)
    taken = {*others, *voters.values(), *metrics, *reserved, controller or ""}
    if machine:
        # The machine's other brokers may be down, so read their metrics addresses from files.
        taken.update(each.get("metrics.listener", "") for each in further_settings(home).values())
    if listener is None:
        own_host = host_of(controller or "") or _own_host(brokers)
        listener = _free_address(own_host, CLIENT_PORT, taken)
    host = host_of(listener)
    metrics_listener = overrides.get("metrics.listener") or _free_address(host, METRICS_PORT, taken)

    more = {"metrics.listener": metrics_listener, **machine}
    more |= _listeners_like(settings, host, is_protected=is_protected)
    if rack:
        more["broker.rack"] = rack
    if "listeners" in more and node_id in voters:
        more["listeners"] += f",{CONTROLLER}://{voters[node_id]}"
    more |= _copied_settings(settings, overrides, is_protected=is_protected)
    named = ",".join(f"{number}@{address}" for number, address in sorted(voters.items()))
    # `prepare_node` checks them too, but only after the folder `security` is written.
    check_options(
        overrides,
        node_id=node_id,
        voters=named,
        listener=listener,
        controller=controller,
        is_host_checked=False,
    )

    folders = [
        place for place in directories_of({**more, **overrides}) if place.name == f"node-{node_id}"
    ]
    # One service runs all brokers of a machine, as one user.
    with keeping_owner([directory, *folders] if machine else [], owner_of=home):
        authority_key = (
            _provide_security(brokers.session.config, directory) if is_protected else None
        )
        return prepare_node(
            directory,
            node_id=node_id,
            voters=named,
            cluster_id=cluster_id,
            listener=listener,
            controller=controller,
            secure=is_protected,
            overrides={**more, **overrides},
            running=Running(sorted(others), metrics),
            authority_key=authority_key,
        )


def _own_host(brokers: Brokers) -> str:
    """Return the host under which the cluster can reach this machine."""
    client = brokers.client()
    asked = host_of(client.address)
    # A machine may resolve its own name to a loopback address, which is useless to the others.
    return asked if is_loopback(client.own_host) and is_name(asked) else client.own_host


def _check_voters_in_reach(voters: Mapping[int, str], hosts: Sequence[str]) -> None:
    """Raise ClientError if the controllers listen only inside the machine of the other brokers."""
    if any(why_not_free(host, 0) != errno.EADDRNOTAVAIL for host in hosts):
        return
    # The brokers may advertise a proxy. Then a controller's port is in use on this machine.
    places = [address.rpartition(":") for address in voters.values()]
    if places and all(
        is_loopback(host) and why_not_free(host, int(port)) is None for host, _, port in places
    ):
        raise ClientError(
            f"the controllers listen on {', '.join(voters.values())}, which this machine can't "
            "reach: give them their machine's address in listeners and controller.quorum.voters, "
            "and restart them; see `raftlog docs several-machines`"
        )


def _check_rack(rack: str | None, overrides: Mapping[str, str], registered: Sequence[Any]) -> None:
    """Raise InvalidArgument if the node has two racks, or none in a cluster that uses racks."""
    racks = sorted({broker.rack for broker in registered if broker.rack})
    has_rack = "broker.rack" in with_rack(overrides, rack)
    if racks and not has_rack:
        raise InvalidArgument(
            f"the other brokers are in racks ({', '.join(racks)}): "
            "give the one of this node with --rack"
        )


def _join_machine(
    directory: Path, node_id: int, overrides: Mapping[str, str], *, is_voter: bool
) -> tuple[Path, dict[str, str], Mapping[str, str]]:
    """Return the directory of the node's machine, its settings, and the adjusted `overrides`.

    A node that is alone gets its own directory and no settings. Raises ClientError.
    """
    if machine := _machine_around(directory, node_id, is_voter=is_voter):
        overrides = {**overrides, **own_disks(overrides, node_id, is_for_one=True)}
        return directory.parent, machine, overrides
    if name := further_machine_in(directory):
        # This node replaces the machine's first node, so take the disks from a further broker.
        further_config = next(iter(further_settings(directory)))
        if disks := disks_in(further_config.parent):
            overrides = {**overrides, **own_disks({**disks, **overrides}, node_id, is_for_one=True)}
        return directory, {MACHINE_SETTING: name}, overrides
    return directory, {}, overrides


def _beside_plain_node(directory: Path) -> str | None:
    """Return a warning if a new node looks like a further broker of a node that names no machine.

    Raises ClientError.
    """
    home = directory.parent
    if (
        not re.fullmatch(r"node-[0-9]+", directory.name)
        or "node.id" not in read_properties(home / CONFIG_FILE)
        or machine_in(home) is not None
    ):
        return None
    return (
        f"{home} has a node without {MACHINE_SETTING}, "
        "so both nodes can get replicas of one partition. Before you start the new one, "
        f"add {MACHINE_SETTING}=NAME to the {CONFIG_FILE} of both, "
        "with a name that no other machine has, and restart the first"
    )


def _machine_around(directory: Path, node_id: int, *, is_voter: bool) -> dict[str, str]:
    """Return the settings of a further broker if the node is inside a machine's directory.

    Otherwise the result is empty. Raises ClientError.
    """
    home = directory.parent
    if not directory.name.startswith("node-"):
        return {}
    if "node.id" not in read_properties(home / CONFIG_FILE):
        return {}
    if (name := machine_in(home)) is None:
        return {}
    if is_voter and any(is_controller(read_properties(config)) for config in configs_in(home)):
        raise InvalidArgument(f"a machine has at most one controller, and {home} has one already")
    if directory.name != f"node-{node_id}":
        raise InvalidArgument(
            f"in the directory of a machine, node {node_id} needs the folder node-{node_id}: "
            "change --dir or --node-id"
        )
    return {MACHINE_SETTING: name, **own_disks(disks_in(home), node_id)}


def _cluster_id(brokers: Brokers) -> str:
    cluster_id: str = brokers.retry(lambda: brokers.metadata(())).cluster_id
    return cluster_id


def _copied_settings(
    settings: Mapping[str, str | None], overrides: Mapping[str, str], *, is_protected: bool
) -> dict[str, str]:
    """Return the settings that the new node copies from another broker.

    The broker reports a secret as None. Raises ClientError if a secret is needed and not
    overridden.
    """
    copied = {}
    secret = []
    for name, value in settings.items():
        # The folder `security` supplies the certificates, and all secrets except the archive's.
        is_of_protection = name in OF_PROTECTION or (value is None and not name.startswith(OF_S3))
        if name in NOT_COPIED or name in overrides or (is_protected and is_of_protection):
            continue
        if value is None:
            secret.append(name)
        else:
            copied[name] = value
    if secret:
        raise ClientError(
            f"the cluster does not tell its secrets; give {', '.join(sorted(secret))} with --set"
        )
    return copied


def _metrics_of(brokers: Brokers, registered: Sequence[Any]) -> list[str]:
    """Return the metrics addresses of these brokers.

    A broker that does not answer is assumed to use the default port.
    """
    found = []
    for broker in registered:
        address = f"{broker.host}:{METRICS_PORT}"
        if not broker.is_fenced:
            with contextlib.suppress(ClientError):
                settings = static_configs(brokers, broker.broker_id)
                address = metrics_address(
                    {"metrics.listener": settings.get("metrics.listener") or ""}, broker.host
                )
        found.append(address)
    return list(filter(None, found))


def _free_address(host: str, first_port: int, taken: set[str]) -> str:
    """The host with `first_port`, or with the next port that no node uses.

    Ports of another machine can't be tried.
    """
    port = first_port
    while f"{host}:{port}" in taken or why_not_free(host, port) == errno.EADDRINUSE:
        port += 1
    return f"{host}:{port}"


def why_not_free(host: str, port: int) -> int | None:
    """Return the errno if this process can't listen on the address, or None if it can."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host.strip("[]"), port), family=family).close()
        check_unshared(host.strip("[]"), port)
    except OSError as error:
        return error.errno
    return None


def _listeners_like(
    settings: Mapping[str, Any], host: str, *, is_protected: bool
) -> dict[str, str]:
    """Return the listeners of another broker, moved to `host`, unless it has only the default."""
    default_name = LISTENER if is_protected else "PLAINTEXT"
    pairs = {}
    for setting in ("listeners", "advertised.listeners"):
        names = []
        moved = []
        for part in (settings.get(setting) or "").split(","):
            name, _, address = part.strip().partition("://")
            if part.strip() and name != CONTROLLER:
                _, _, port = address.rpartition(":")
                names.append(name)
                moved.append(f"{name}://{host}:{port}")
        if names and names != [default_name]:
            pairs[setting] = ",".join(moved)
    return pairs


def _provide_security(client_config: Path | None, directory: Path) -> Path:
    """Copy the folder `security` from the directory of the client properties to a new node.

    Returns the path of the key that signs the node's certificate. The key is not copied, because
    anybody who has it can act as a node. Raises ClientError.
    """
    target = directory / FOLDER
    source = directory if client_config is None else client_config.absolute().parent
    key = source / AUTHORITY_KEY_FILE
    if target.exists():
        is_usable = (
            not (target / AUTHORITY_KEY_FILE).exists()
            and key.is_file()
            and _is_key_of(key, target / AUTHORITY_FILE)
        )
        return key if is_usable else target / AUTHORITY_KEY_FILE
    required = (AUTHORITY_FILE, AUTHORITY_KEY_FILE, PASSWORDS_FILE)
    if missing := [name for name in required if not (source / name).is_file()]:
        raise ClientError(
            f"{source} lacks {' and '.join(missing)}: "
            f"copy the folder {FOLDER!r} of the first node to this machine, "
            f"and give the {ADMIN}.properties in it with --client-config"
        )

    # Fill a temporary folder and rename it, so that `security` is never incomplete.
    unfinished = target.with_name(f"{FOLDER}.new")
    with file_errors(target):
        unfinished.mkdir(parents=True, exist_ok=True)
        for name in (*NODE_FILES, *CLIENT_FILES):
            if (source / name).is_file():
                copy_file(source / name, unfinished / name)
        sync_directory(unfinished)
        patiently(unfinished.rename, target)
    return key


def _is_key_of(key: Path, trusted: Path) -> bool:
    """True if the key belongs to an authority in the file of trusted certificates.

    Raises ClientError.
    """
    try:
        return bool(Authority.load(key).own_in(trusted.read_text(encoding="latin-1")))
    except OSError:
        return False
