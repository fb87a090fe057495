"""Writes and checks the files of all nodes of a cluster on this machine.

Start with `prepare_cluster`, which has the order of the steps.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.base.config.flushing import FLUSH, is_durable
from raftlog.base.ids import new_kafka_id
from raftlog.base.system.sockets import bind_unshared
from raftlog.base.text.addresses import PORT_MAX
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument, reason_of
from raftlog.clients.registry.embedded import PORT_DEFAULT as REGISTRY_PORT_DEFAULT
from raftlog.ops.local.files.archive_options import choose_archive
from raftlog.ops.local.files.durability import EACH_RECORD, NEVER
from raftlog.ops.local.files.machine_files import check_not_machine
from raftlog.ops.local.files.moved_paths import correct_paths
from raftlog.ops.local.files.node_files import (
    CERTIFICATE_FILE,
    CONFIG_FILE,
    DATA_DIRECTORY,
    FOLDER,
    client_address,
    config_of,
    edit_properties,
    first_cluster_id,
    found_cluster_id,
    listeners_of,
    metrics_address,
    node_settings,
    prepare_data_directory,
    prepared_nodes,
    read_properties,
    write_properties,
)
from raftlog.ops.local.monitoring.prometheus import write_prometheus_files
from raftlog.ops.local.security.protection import LISTENER, Protection

from .added_nodes import add_nodes
from .advertised_host import advertised_host, follow_address
from .base_port import PORTS_PER_NODE, base_port_of, move_ports, ports_of
from .first_start import FirstStart
from .last_start import LastStart, read_last_start, write_last_start
from .lazy_console import PORT_DEFAULT as CONSOLE_PORT_DEFAULT
from .lost_nodes import check_not_all_vanished, recover_nodes
from .up_options import HOST, Place, UpOptions, limits_in

BASE_PORT_DEFAULT: Final = 9092
NODES_DEFAULT: Final = 3


class ClusterFiles(NamedTuple):
    """A cluster that can be started."""

    addresses: dict[int, tuple[str, int]]  # The host and port for clients, by node.
    # The address for Prometheus of each node. It is empty if the node serves no metrics.
    metrics: tuple[str, ...]
    prometheus_config: Path
    protection: Protection | None
    is_new: bool
    is_durable: bool = False  # All nodes flush each record during this run.
    shares_flushes: bool = False  # Among the replicas on one disk, only the leader flushes.
    has_more_replicas: bool = False  # New nodes have raised default.replication.factor.
    notes: tuple[str, ...] = ()  # Messages for the user about the archive.
    console_port: int | None = None  # None: no console runs.
    registry_port: int | None = None  # None: no schema registry runs.


def prepare_cluster(options: UpOptions, *, warn: Callable[[str], object]) -> ClusterFiles:
    """Create the cluster, or check and update the one that is there.

    The caller holds the lock of the directory. Raises ClientError.
    """
    directory = options.directory
    nodes = options.nodes
    base_port = options.base_port
    node_directories = [config_of(directory, number).parent for number in prepared_nodes(directory)]
    for place in (directory, *node_directories):
        check_not_machine(place)
    first_start = FirstStart(directory)
    first_start.clean_up()
    correct_paths(directory, warn=warn)

    # Check the options and the archive before the files of any node are created.
    found = prepared_nodes(directory)
    if found:
        check_existing(
            directory, found, nodes=nodes, host=options.host, advertise=options.advertise
        )
    else:
        check_not_all_vanished(directory)
    configs = [config_of(directory, number) for number in found]
    archive = choose_archive(options.archive, options.settings, home=directory, configs=configs)

    if not found:
        first_start.begin()
    protection = protect(directory, is_new=not found, secure=options.secure)
    # Read the old addresses before the ports move. They are replaced in the clients' files below.
    former = read_last_start(directory)
    if former is None and found:
        former = describe(directory, found, base_port_of(directory, found, expected=base_port))
    detected_host = follow_address(options, configs, former, warn=warn)
    former_factors = _replication_factors(configs)
    numbers = _prepare_nodes(options, found, protection)
    archive.write([config_of(directory, number) for number in numbers])
    if options.durable is not None:
        set_durable(directory, numbers, options.durable)

    former_base_port = BASE_PORT_DEFAULT if former is None else former.base_port
    present = describe(directory, numbers, base_port or former_base_port)
    present = with_service_ports(present, former or present, options)
    # Only a new cluster shares its flushes, and only until its owner chooses how to flush.
    has_chosen = options.durable is not None or FLUSH in options.flush_overrides
    shares_flushes = not has_chosen and (not found or bool(former and former.shares_flushes))
    present = replace(present, overridden=tuple(options.settings), shares_flushes=shares_flushes)
    present = replace(present, detected_host=detected_host, limits=limits_in(options.settings))
    console_port = present.console_port or CONSOLE_PORT_DEFAULT
    registry_port = present.registry_port or REGISTRY_PORT_DEFAULT
    prometheus_config = write_files_of_clients(directory, present, former or present, protection)
    write_last_start(directory, present)

    check_ports(directory, numbers)
    if options.registry:
        check_registry(directory, numbers, registry_port)
    first_start.prepared()
    addresses = {number: client_address(directory, number) for number in numbers}
    return ClusterFiles(
        addresses,
        present.metrics,
        prometheus_config,
        protection,
        is_new=not found,
        is_durable=all(
            is_durable(read_properties(config_of(directory, number)) | options.flush_overrides)
            for number in numbers
        ),
        shares_flushes=shares_flushes,
        has_more_replicas=_replication_factors(configs) != former_factors,
        notes=archive.notes,
        console_port=console_port if options.console else None,
        registry_port=registry_port if options.registry else None,
    )


def _replication_factors(configs: Sequence[Path]) -> set[str | None]:
    return {read_properties(path).get("default.replication.factor") for path in configs}


def _prepare_nodes(
    options: UpOptions, found: Sequence[int], protection: Protection | None
) -> list[int]:
    """Create, replace and add nodes as the options ask, and return the ids of all nodes.

    `found` are the nodes that already have their settings. Raises ClientError.
    """
    directory = options.directory
    nodes = options.nodes
    if found:
        numbers = recover_nodes(
            directory, found, count=nodes or 0, replaced=options.replaced, protection=protection
        )
    else:
        numbers = list(range(1, (nodes or NODES_DEFAULT) + 1))
    prepare(directory, numbers, options.base_port, options.place, protection)
    if nodes is not None and nodes > len(numbers):
        # Do not add nodes to a cluster that could not start.
        check_ports(directory, numbers)
        numbers = add_nodes(directory, numbers, nodes - len(numbers), protection)
    return numbers


def with_service_ports(present: LastStart, former: LastStart, options: UpOptions) -> LastStart:
    """Return `present` with the ports of the console and the schema registry.

    Like the base port, each keeps its former value unless an option changes it.
    """
    return replace(
        present,
        console_port=options.console_port or former.console_port,
        registry_port=options.registry_port or former.registry_port,
    )


def check_existing(
    directory: Path,
    found: Sequence[int],
    *,
    nodes: int | None,
    host: str | None,
    advertise: str | None,
) -> None:
    """Raise InvalidArgument if options do not fit the cluster that is there."""
    if nodes is not None and nodes < len(found):
        command = shell_command("raftlog", "cluster", "decommission", found[-1])
        instead = (
            f"to remove one, run `{command}`, stop the cluster, "
            f"and delete {directory}/node-{found[-1]}"
        )
        raise InvalidArgument(
            f"the cluster in {directory} has {counted(len(found), 'node')}, not {nodes}; {instead}"
        )
    is_other_host = (
        host is not None and host != listeners_of(config_of(directory, found[0]))[0].host
    )
    is_other_name = advertise is not None and advertise != client_address(directory, found[0])[0]
    # Nodes that listen on all addresses can advertise any of them.
    if is_other_host or (is_other_name and not advertised_host(config_of(directory, found[0]))):
        raise InvalidArgument(
            "--host and --advertise are for new clusters; "
            f"change the listeners in {directory}/node-*/{CONFIG_FILE}"
        )


def describe(directory: Path, numbers: Sequence[int], base_port: int) -> LastStart:
    """Read the addresses of the nodes from their files. Raises ClientError."""
    addresses = {number: client_address(directory, number) for number in numbers}
    metrics = [
        metrics_address(read_properties(config_of(directory, number)), host)
        for number, (host, _) in addresses.items()
    ]
    clients = [f"{host}:{port}" for host, port in addresses.values()]
    return LastStart(
        nodes=tuple(numbers), base_port=base_port, clients=tuple(clients), metrics=tuple(metrics)
    )


def write_files_of_clients(
    directory: Path, present: LastStart, former: LastStart, protection: Protection | None
) -> Path:
    """Write the addresses of the nodes into the files for clients and for Prometheus.

    Returns the path of the Prometheus configuration. Raises ClientError.
    """
    scraped = list(filter(None, present.metrics))
    before = list(filter(None, former.metrics))
    settings = (read_properties(config_of(directory, number)) for number in present.nodes)
    cluster_id = first_cluster_id(settings) or ""
    if protection is None:
        return write_prometheus_files(directory, scraped, cluster_id=cluster_id, former=before)
    protection.write_client_files(present.clients, former=former.clients)
    return protection.write_prometheus_files(scraped, cluster_id=cluster_id, former=before)


def protect(directory: Path, *, is_new: bool, secure: bool) -> Protection | None:
    """Return the certificates and users of a cluster, or None if it needs none.

    Raises InvalidArgument if `secure` is set for a cluster that was created without it.
    """
    folder = directory / FOLDER
    if not folder.exists() and not secure:
        return None
    if not folder.exists() and not is_new:
        raise InvalidArgument(
            f"the cluster in {directory} was created without --secure; "
            "create a new one with another --dir"
        )
    return Protection(folder)


def prepare(
    directory: Path,
    numbers: list[int],
    base_port: int | None,
    place: Place,
    protection: Protection | None,
) -> None:
    """Write the files of a new cluster.

    In those of an existing one, only the ports may change. Raises ClientError.
    """
    if prepared_nodes(directory):
        if base_port is not None:
            move_ports(directory, numbers, base_port)
        return

    cluster_id = _choose_cluster_id(directory, numbers)
    # The ports form three consecutive blocks: for clients, for controllers, and for metrics.
    first = base_port if base_port is not None else BASE_PORT_DEFAULT
    if first + PORTS_PER_NODE * len(numbers) - 1 > PORT_MAX:
        raise InvalidArgument(
            f"--base-port {first} is too high for {PORTS_PER_NODE * len(numbers)} ports"
        )
    voters = ",".join(
        f"{number}@{HOST}:{port}" for port, number in enumerate(numbers, first + len(numbers))
    )
    name = "PLAINTEXT" if protection is None else LISTENER

    for port, number in enumerate(numbers, first):
        path = config_of(directory, number)
        data = path.with_name(DATA_DIRECTORY)
        certificate = path.with_name(CERTIFICATE_FILE)
        pairs = node_settings(
            node_id=number,
            voters=voters,
            listener=f"{place.host}:{port}",
            data=data,
            more={},
            listener_name=name,
        )
        pairs["metrics.listener"] = f"{place.host}:{port + 2 * len(numbers)}"
        if place.advertised != place.host:
            pairs["advertised.listeners"] = f"{name}://{place.advertised}:{port}"

        prepare_data_directory(data, cluster_id=cluster_id, node_id=number)
        if protection is not None:
            pairs |= protection.node_settings(certificate)
            protection.issue(certificate, [place.advertised])
            protection.write_first_users(data)
        elif place.host != HOST:
            pairs["allow.insecure.listeners"] = "true"
        heading = (
            f"Node {number} of a cluster of {len(numbers)}, created by `raftlog up`. "
            "Stop the cluster before you edit this."
        )
        write_properties(path, pairs, heading=heading)


def _choose_cluster_id(directory: Path, numbers: Sequence[int]) -> str:
    """Return the id that existing data directories have, or a new one. Raises ClientError."""
    ids = (found_cluster_id(directory / f"node-{number}" / DATA_DIRECTORY) for number in numbers)
    known = set(filter(None, ids))
    if len(known) > 1:
        raise ClientError(
            f"wrong cluster id: the nodes in {directory} belong to different clusters: "
            f"{', '.join(sorted(known))}"
        )
    return known.pop() if known else new_kafka_id()


def set_durable(directory: Path, numbers: Sequence[int], durable: bool) -> None:
    """Store `--durable` or `--no-durable` in the files of the nodes. Raises ClientError.

    A file with a flush interval of the user's own is not changed. With `durable`, such a file is an
    error, and no file is changed.
    """
    paths = []
    for path in (config_of(directory, number) for number in numbers):
        value = read_properties(path).get(FLUSH, NEVER)
        if value in (EACH_RECORD, NEVER):
            paths.append(path)
        elif durable:
            raise InvalidArgument(
                f"--durable means {FLUSH}=1, but {path} has {FLUSH}={value}; remove that line, "
                "or leave out the option"
            )
    for path in paths:
        edit_properties(path, {FLUSH: EACH_RECORD if durable else NEVER})


def check_ports(directory: Path, numbers: list[int]) -> None:
    """Raise ClientError if another process uses a port of one of the nodes.

    Without this check, the user would find the error only in the log of a node.
    """
    for number in numbers:
        path = config_of(directory, number)
        has_metrics = "metrics.listener" in read_properties(path)
        listeners = listeners_of(path)
        if has_metrics:
            listeners += listeners_of(path, "metrics.listener")
        for listener in listeners:
            check_port(listener.host, listener.port, "--base-port")


def check_port(host: str, port: int, option: str) -> None:
    """Raise ClientError if another process uses a port. `option` chooses another one."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        try:
            bind_unshared(probe, host, port)
        except OSError as error:
            advice = f"choose other ports with {option}"
            if error.errno == errno.EADDRNOTAVAIL:
                advice = (
                    "this machine does not have that address. Wait until the network is up, or "
                    f"change it: with --host for a new cluster, or else in node-*/{CONFIG_FILE}"
                )
            # This is no InvalidArgument, so that systemd tries again after a boot.
            raise ClientError(
                f"can't listen on {host}:{port} ({reason_of(error)}); {advice}"
            ) from None


def check_registry(directory: Path, numbers: Sequence[int], port: int) -> None:
    """Raise ClientError if a node or another process uses the port of the schema registry."""
    if any(
        str(port) in ports_of(read_properties(config_of(directory, number))) for number in numbers
    ):
        raise InvalidArgument(
            f"--registry-port {port} is a port of one of the nodes; choose another one"
        )
    check_port(HOST, port, "--registry-port")
