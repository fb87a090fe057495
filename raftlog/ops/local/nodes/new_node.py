"""Prepares one node of a cluster on several machines, for `raftlog quorum init`.

`joining.py` uses it for a cluster that is running. The node may have further brokers on its
machine: see `files/machine_files.py`.

A node counts as prepared as soon as its .properties file exists. So that file is written after the
certificate, the log directories and the files for clients, and the command can be repeated if it
was interrupted before.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.config.flushing import FLUSH, is_durable
from raftlog.base.ids import (
    MACHINE_SETTING,
    new_kafka_id,
)
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.files import replace_file
from raftlog.ops.local.files.archive_options import (
    NEW_CLUSTER,
    URL,
    begin_archive,
    store_settings,
    why_unusable,
)
from raftlog.ops.local.files.machine_files import (
    BROKERS_MAX,
    addresses_from,
    check_machine_options,
    further_ids,
    machine_name,
    own_disks,
    settings_of_brokers,
    start_command,
)
from raftlog.ops.local.files.node_files import (
    CERTIFICATE_FILE,
    CONFIG_FILE,
    DATA_DIRECTORY,
    FOLDER,
    LOCAL_HOSTS,
    OF_ONE_NODE,
    check_cluster_id,
    check_data_directory,
    check_path,
    found_cluster_id,
    log_directories,
    metrics_address,
    node_settings,
    prepare_data_directory,
    prepared_nodes,
    read_properties,
    voters_of,
    write_properties,
)
from raftlog.ops.local.monitoring.prometheus import write_prometheus_files
from raftlog.ops.local.security.protection import CLUSTER_ID_FILE, LISTENER, Protection

from .neighbours import find_neighbours

if TYPE_CHECKING:
    from raftlog.base.config.node import Settings

CLIENT_PORT: Final = 9092
# Where Kafka's metrics usually are: the port of Prometheus' JMX exporter.
METRICS_PORT: Final = 9404
OF_DISKS: Final = ("log.dirs", "metadata.log.dir")
# Matches the name of a setting.
SECRET: Final = re.compile(r"password|secret|jaas\.config|\.key(\.id)?$")


class Running(NamedTuple):
    """The addresses of the other brokers of a running cluster, for clients and for Prometheus."""

    clients: Sequence[str]
    metrics: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class _Request:
    """The arguments of `prepare_node`."""

    directory: Path
    node_id: int
    voters: str
    is_joining: bool
    listener: str | None
    controller: str | None
    secure: bool
    overrides: Mapping[str, str]
    running: Running | None
    authority_key: Path | None
    brokers: int
    archive: str | None


class _Addresses(NamedTuple):
    """The addresses of this node and of the voters."""

    host: str  # The host of this node.
    clients: Mapping[int, str]  # By node id.
    metrics: Mapping[int, str]  # By node id. This node's settings may override its own.
    taken: set[str]  # The addresses of the controllers.


class _Configuration(NamedTuple):
    """The settings of this node and of the further brokers of its machine."""

    pairs: dict[str, str]  # The content of the node's file.
    settings: Settings  # The same, parsed.
    further: dict[Path, dict[str, str]]  # The files that the further brokers still lack.
    overrides: Mapping[str, str]  # The user's, and the settings of the archive's store.
    protection: Protection | None
    archive_notes: Sequence[str]


class _Advice(NamedTuple):
    """The instructions for preparing the other nodes, or this one again."""

    commands: Mapping[int, str]  # The command that prepares each node, by its id.
    unshared: tuple[str, ...]  # The settings that these commands lack.
    lines: Sequence[str]  # The comment for the top of the node's file.


@dataclass(frozen=True, kw_only=True)
class PreparedNode:
    """A node whose files are written, and what is needed for the next steps."""

    cluster_id: str
    node_id: int
    config: Path
    data_directory: str
    is_first: bool  # The node bootstraps a new cluster.
    other_commands: Mapping[int, str]  # The command that prepares each other node, by its id.
    # The settings that these commands lack: secrets, and values of this node alone.
    unshared: tuple[str, ...]
    # Other machines can reach the node without a login, so it starts only with --insecure.
    is_exposed: bool
    awaits_vote: bool  # The node is a controller, but not yet a voter.
    new_target: str | None  # The address that the Prometheus of a running cluster lacks.
    lacks_targets: bool  # True if the metrics addresses of the other nodes are not known.
    prometheus_config: Path
    protection: Protection | None
    is_durable: bool = False
    further_ids: tuple[int, ...] = ()  # The other brokers of its machine that are in its directory.
    warning: str | None = None
    replication_note: str | None = None  # How the replication of new topics changes.
    archive_notes: tuple[str, ...] = ()
    # Why this machine can't use the archive of its cluster at present.
    archive_problem: str | None = None


def prepare_node(
    directory: Path,
    *,
    node_id: int,
    voters: str,
    cluster_id: str | None = None,
    is_first: bool = False,
    listener: str | None = None,
    controller: str | None = None,
    secure: bool = False,
    overrides: Mapping[str, str] = {},
    running: Running | None = None,
    authority_key: Path | None = None,
    brokers: int = 1,
    archive: str | None = None,
) -> PreparedNode:
    """Write the files of a node.

    Args:
        directory: The directory of the node.
        node_id: The id of the node.
        voters: The value of `controller.quorum.voters`.
        cluster_id: The cluster to join. None for the first node of a new cluster.
        is_first: Begin a new cluster, although `cluster_id` is given.
        listener: The address for clients.
        controller: The controller address of a node that will become a voter later.
        secure: Require TLS and a login.
        overrides: Settings that replace the defaults.
        running: The addresses of the other brokers, if the cluster is running.
        authority_key: The key that signs the node's certificate. The default is the key in the
            node's folder `security`.
        brokers: The number of brokers on the machine, including this node.
        archive: A directory, or s3://BUCKET/PREFIX.

    Raises:
        ClientError: The options contradict each other or existing files, or a write has failed.
        ConfigError: A setting is invalid.
    """
    request = _Request(
        directory=directory.absolute(),
        node_id=node_id,
        voters=voters,
        is_joining=cluster_id is not None and not is_first,
        listener=listener,
        controller=controller,
        secure=secure,
        overrides=overrides,
        running=running,
        authority_key=authority_key,
        brokers=brokers,
        archive=archive,
    )
    _check_request(request)
    addresses = _choose_addresses(request)
    if cluster_id is not None:
        check_cluster_id(cluster_id)
    if cluster_id is None or is_first:
        # An interrupted attempt may have written an id already.
        found_id = found_cluster_id(request.directory / DATA_DIRECTORY)
        if found_id is None:
            _refuse_existing_cluster(request.directory)
        cluster_id = cluster_id or found_id or new_kafka_id()
    elif secure and running is None:
        _refuse_other_cluster(request.directory, cluster_id)
    configuration = _configure(request, addresses, cluster_id)
    advice = _advice(request, addresses, configuration, cluster_id)

    _issue_certificate(request, addresses, configuration)
    _prepare_disks(configuration, cluster_id)
    prometheus_config = _write_for_tools(request, addresses, configuration, cluster_id)
    _write_node_files(request, configuration, cluster_id, advice)
    return _prepared(request, addresses, configuration, cluster_id, advice, prometheus_config)


def _check_request(request: _Request) -> None:
    """Raise ClientError if the node exists already, or if the options contradict each other."""
    check_path(request.directory)
    check_is_new(request.directory / CONFIG_FILE, request.node_id)
    check_options(
        request.overrides,
        node_id=request.node_id,
        voters=request.voters,
        listener=request.listener,
        controller=request.controller,
        is_host_checked=request.running is None,
    )
    if not 1 <= request.brokers <= BROKERS_MAX:
        raise InvalidArgument(f"--brokers must be from 1 to {BROKERS_MAX}, not {request.brokers}")


def _choose_addresses(request: _Request) -> _Addresses:
    """Raises InvalidArgument if the first node of a cluster is not one of its voters."""
    node_id = request.node_id
    clients = _client_addresses(request.voters, node_id, request.listener, request.brokers)
    if not request.is_joining and clients and node_id not in clients:
        raise InvalidArgument(
            f"node {node_id} is not one of the voters, so it joins their cluster: "
            "add its --cluster-id, without --first"
        )

    controller = request.controller or ""
    default_listener = f"{host_of(controller) or '127.0.0.1'}:{CLIENT_PORT}"
    clients[node_id] = request.listener or clients.get(node_id, default_listener)
    host = host_of(clients[node_id])
    metrics = addresses_of_voters(request.voters, METRICS_PORT, request.brokers)
    metrics.setdefault(node_id, f"{host}:{METRICS_PORT}")
    taken = {*voters_of({"controller.quorum.voters": request.voters}).values(), controller}
    return _Addresses(host, clients, metrics, taken)


def _configure(request: _Request, addresses: _Addresses, cluster_id: str) -> _Configuration:
    """Collect and check the settings.

    For a new cluster, this also begins its archive and creates its secrets.
    """
    from raftlog.base.config.loading import load

    directory = request.directory
    data = directory / DATA_DIRECTORY
    notes: list[str] = []
    overrides = dict(request.overrides)
    if request.archive is not None:
        overrides |= store_settings(request.archive, request.overrides, tell=notes.append)
    chosen = _like_neighbours(request, cluster_id) | _with_defaults(request, addresses, overrides)
    if request.archive is not None and not request.is_joining:
        begin_archive(chosen, home=directory, cluster_id=found_cluster_id(data))

    protection = None
    if request.secure:
        protection = _open_protection(
            directory, is_joining=request.is_joining, authority_key=request.authority_key
        )
        chosen = protection.node_settings(directory / CERTIFICATE_FILE) | chosen
    pairs = node_settings(
        node_id=request.node_id,
        voters=request.voters,
        listener=addresses.clients[request.node_id],
        data=data,
        more=chosen,
        listener_name="PLAINTEXT" if protection is None else LISTENER,
    )
    if request.controller is not None:
        pairs = _joining_controller(pairs, request.voters, request.controller)
    settings = load("", overrides=pairs)

    further: dict[Path, dict[str, str]] = {}
    if request.brokers > 1:
        further = settings_of_brokers(
            pairs, directory, brokers=request.brokers, overrides=overrides, taken=addresses.taken
        )
    further = _unprepared(further, cluster_id)
    return _Configuration(pairs, settings, further, overrides, protection, notes)


def _like_neighbours(request: _Request, cluster_id: str) -> dict[str, str]:
    """Return what the cluster's other nodes on this machine have chosen for flushes and offsets."""
    if request.running is not None:  # The node copies the settings of a running broker.
        return {}
    neighbours = find_neighbours(request.directory, cluster_id)
    settings = read_properties(neighbours[0].directory / CONFIG_FILE) if neighbours else {}
    names = (FLUSH, "offsets.retention.minutes")
    return {name: settings[name] for name in names if name in settings}


def _with_defaults(
    request: _Request, addresses: _Addresses, overrides: Mapping[str, str]
) -> dict[str, str]:
    """Add the defaults for this cluster and machine to the overrides, which take precedence."""
    node_id = request.node_id
    chosen = {"metrics.listener": addresses.metrics[node_id]}
    if request.archive is not None:
        chosen |= NEW_CLUSTER
    chosen |= overrides
    if request.brokers == 1:
        return chosen
    check_machine_options(
        overrides,
        brokers=request.brokers,
        node_id=node_id,
        voters=request.voters,
        host=addresses.host,
        is_controller=request.controller is not None,
    )
    machine = {MACHINE_SETTING: machine_name(addresses.host, node_id)}
    return machine | chosen | own_disks(overrides, node_id)


def _issue_certificate(
    request: _Request, addresses: _Addresses, configuration: _Configuration
) -> None:
    from raftlog.node.server.own_certificate import hosts_of

    if configuration.protection is not None:
        hosts = [addresses.host.strip("[]"), *hosts_of(configuration.settings)]
        configuration.protection.issue(request.directory / CERTIFICATE_FILE, hosts)


def _prepare_disks(configuration: _Configuration, cluster_id: str) -> None:
    """Prepare the log directories of the node and of the further brokers."""
    from raftlog.base.config.loading import load

    further = [load("", overrides=pairs) for pairs in configuration.further.values()]
    for settings in (configuration.settings, *further):
        for directory in settings.log_dirs:
            prepare_data_directory(Path(directory), cluster_id=cluster_id, node_id=settings.node_id)


def _write_node_files(
    request: _Request, configuration: _Configuration, cluster_id: str, advice: _Advice
) -> None:
    # The first node's file comes last, because `check_is_new` refuses a repetition after it.
    own_file = (request.directory / CONFIG_FILE, configuration.pairs)
    for path, pairs in (*configuration.further.items(), own_file):
        title = f"Node {pairs['node.id']} of the raftlog cluster {cluster_id}. "
        write_properties(path, pairs, heading=title + "\n".join(advice.lines))
    if configuration.protection is not None:
        replace_file(configuration.protection.folder / CLUSTER_ID_FILE, f"{cluster_id}\n")


def _prepared(
    request: _Request,
    addresses: _Addresses,
    configuration: _Configuration,
    cluster_id: str,
    advice: _Advice,
    prometheus_config: Path,
) -> PreparedNode:
    """Describe the node whose files are written."""
    from raftlog.node.server.run import exposed_addresses

    node_id = request.node_id
    pairs = configuration.pairs
    settings = configuration.settings
    archive_url = pairs.get(URL)
    must_check_archive = request.is_joining and archive_url and not settings.archive_read_only
    new_target = None if request.running is None else metrics_address(pairs, addresses.host)
    return PreparedNode(
        cluster_id=cluster_id,
        node_id=node_id,
        config=request.directory / CONFIG_FILE,
        data_directory=settings.data_directory,
        is_first=not request.is_joining,
        other_commands={
            number: line for number, line in advice.commands.items() if number != node_id
        },
        unshared=advice.unshared,
        is_exposed=bool(exposed_addresses(settings)),
        awaits_vote=request.controller is not None,
        new_target=new_target or None,
        lacks_targets=request.running is None
        and len(addresses.metrics) > 1
        and _has_own_metrics_port(request, addresses),
        prometheus_config=prometheus_config,
        protection=configuration.protection,
        is_durable=is_durable(pairs),
        further_ids=tuple(
            further_ids(node_id, request.brokers)
            or (prepared_nodes(request.directory) if pairs.get(MACHINE_SETTING) else ())
        ),
        archive_notes=(f"archive: {archive_url}", *configuration.archive_notes)
        if archive_url
        else (),
        archive_problem=why_unusable(pairs, cluster_id=cluster_id) if must_check_archive else None,
    )


def _has_own_metrics_port(request: _Request, addresses: _Addresses) -> bool:
    """True if --set gives this node another port for its metrics than it would have got."""
    usual = addresses.metrics[request.node_id]
    given = request.overrides.get("metrics.listener", usual)
    return given.rpartition(":")[2] != usual.rpartition(":")[2]


def _with_further_brokers(scraped: list[str], brokers: int, taken: set[str]) -> list[str]:
    """Add the metrics addresses of the further brokers, assuming that all machines are alike."""
    if brokers == 1:
        return scraped
    return [
        address
        for first in filter(None, scraped)
        for address in addresses_from(first, brokers, taken)
    ]


def _unprepared(
    further: Mapping[Path, dict[str, str]], cluster_id: str
) -> dict[Path, dict[str, str]]:
    """Return the further brokers that have no file yet.

    The others keep their settings and data. Raises ClientError if that data belongs to another
    cluster or node.
    """
    for config, settings in further.items():
        for place in log_directories(read_properties(config)):
            check_data_directory(place, cluster_id=cluster_id, node_id=int(settings["node.id"]))
    return {config: settings for config, settings in further.items() if not config.exists()}


def _write_for_tools(
    request: _Request, addresses: _Addresses, configuration: _Configuration, cluster_id: str
) -> Path:
    """Write the files for Prometheus, and in a secure cluster the first users and their logins.

    Return the configuration of Prometheus.
    """
    own_metrics = metrics_address(configuration.pairs, addresses.host)
    if request.running is None:
        # A node with its own port shows that the others may have theirs, which are not known here.
        others = {} if _has_own_metrics_port(request, addresses) else addresses.metrics
        scraped = list({**others, request.node_id: own_metrics}.values())
        servers = list(addresses.clients.values())
    else:
        scraped = [*request.running.metrics, own_metrics]
        servers = sorted({*request.running.clients, addresses.clients[request.node_id]})
    scraped = _with_further_brokers(scraped, request.brokers, addresses.taken)

    protection = configuration.protection
    if protection is None:
        return write_prometheus_files(request.directory, scraped, cluster_id=cluster_id)
    protection.write_first_users(Path(configuration.settings.metadata_directory))
    protection.write_client_files(servers)
    return protection.write_prometheus_files(scraped, cluster_id=cluster_id)


def _advice(
    request: _Request, addresses: _Addresses, configuration: _Configuration, cluster_id: str
) -> _Advice:
    """Build the commands that prepare the other nodes, and this one after a loss of its disk."""
    node_id = request.node_id
    directory = request.directory
    overrides = dict(configuration.overrides)
    common = ["--cluster-id", cluster_id, "--voters", request.voters]  # All nodes need these.
    if request.secure:
        common.append("--secure")
    if request.archive is not None:
        common += ["--archive", configuration.pairs[URL]]
        overrides.pop(URL, None)
    shared, own = _sort_overrides(overrides)
    unshared = tuple(sorted(overrides.keys() - shared.keys()))
    common += _set_options(shared)
    if request.brokers > 1:
        common += ["--brokers", str(request.brokers)]

    as_controller = [] if request.controller is None else ["--controller", request.controller]
    commands = _init_commands(
        node_id,
        addresses.clients,
        directory,
        common,
        own_options=[*as_controller, *_set_options(own)],
    )
    lines = [
        "These commands prepare its nodes, also after one has lost its disk:",
        *commands.values(),
    ]
    if request.running is not None:
        kept = _set_options(
            {name: own[name] for name in own if name in (*OF_DISKS, MACHINE_SETTING)}
        )
        replace = shell_command(
            "raftlog", "cluster", "replace", node_id, "--dir", directory, *as_controller, *kept
        )
        lines = ["If it loses its disk, this prepares it again:", replace]
    elif unshared:
        lines.append(
            "They lack secrets, and the own values of other nodes. Add with --set: "
            f"{', '.join(unshared)}"
        )
    return _Advice(commands, unshared, lines)


def host_of(address: str) -> str:
    return address.rpartition(":")[0]


def with_rack(overrides: Mapping[str, str], rack: str | None) -> dict[str, str]:
    """Add the value of --rack to the settings. Raises InvalidArgument if they have another one."""
    if rack is None:
        return dict(overrides)
    if overrides.get("broker.rack", rack) != rack:
        raise InvalidArgument(
            f"--set broker.rack={overrides['broker.rack']} contradicts the rack {rack}; "
            "give it with --rack only"
        )
    return {**overrides, "broker.rack": rack}


def check_options(
    overrides: Mapping[str, str],
    *,
    node_id: int,
    voters: str,
    listener: str | None,
    controller: str | None,
    is_host_checked: bool,
) -> None:
    """Raise InvalidArgument if options contradict each other.

    If `is_host_checked`, a voter must not listen on the machine of another one.
    """
    known = voters_of({"controller.quorum.voters": voters})
    for name, option, value in (
        ("node.id", "--node-id", str(node_id)),
        ("controller.quorum.voters", "--voters", voters),
    ):
        if overrides.get(name, value) != value:
            raise InvalidArgument(f"--set {name}={overrides[name]} contradicts {option} {value}")
    if controller is not None and node_id in known:
        raise InvalidArgument(
            f"node {node_id} is one of the --voters already, so it needs no --controller"
        )
    if listener is not None and listener == controller:
        raise InvalidArgument(
            f"--listener and --controller need different ports, but both are {listener}"
        )
    for option, address in (("--listener", listener), ("--controller", controller)):
        if owner := [number for number in known if known[number] == address]:
            raise InvalidArgument(
                f"{option} {address} is the address of controller {owner[0]}; choose another port"
            )
    if len(set(known.values())) < len(known):
        raise InvalidArgument(f"--voters {voters} has the same address for two controllers")
    host = host_of(listener or "")
    owner = [number for number in known if host_of(known[number]) == host]
    if is_host_checked and owner and node_id in known.keys() - owner and host not in LOCAL_HOSTS:
        raise InvalidArgument(
            f"--listener {listener} is on the machine of node {owner[0]}, "
            f"but --voters has {node_id}@{known[node_id]}"
        )


def _cluster_of_security(directory: Path) -> str | None:
    """Return the id of the cluster to which the folder `security` belongs, if it names one."""
    path = directory / FOLDER / CLUSTER_ID_FILE
    return path.read_text(encoding="ascii", errors="replace").strip() if path.exists() else None


def _refuse_other_cluster(directory: Path, cluster_id: str) -> None:
    """Raise InvalidArgument if the folder `security` is from a cluster with another id."""
    found = _cluster_of_security(directory)
    if found and found != cluster_id:
        raise InvalidArgument(
            f"{directory / FOLDER} belongs to the cluster {found}, not to {cluster_id}: "
            f"give --cluster-id {found}, or copy the folder from a node of {cluster_id}"
        )


def _refuse_existing_cluster(directory: Path) -> None:
    """Raise InvalidArgument if the directory has the folder `security` of an existing cluster."""
    path = directory / FOLDER / CLUSTER_ID_FILE
    if (found := _cluster_of_security(directory)) is not None:
        raise InvalidArgument(
            f"{path.parent} belongs to an existing cluster: add --cluster-id {found}, "
            f"without --first. For a new cluster, delete {path}"
        )


def _joining_controller(pairs: Mapping[str, str], voters: str, address: str) -> dict[str, str]:
    """The settings of a controller that finds the voters in the metadata log."""
    known = voters_of({"controller.quorum.voters": voters})
    return {
        **{name: value for name, value in pairs.items() if name != "controller.quorum.voters"},
        "process.roles": "broker,controller",
        # The default, which Kafka's `kafka-metadata-quorum add-controller` wants to read here.
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.bootstrap.servers": ",".join(known.values()),
        "listeners": f"{pairs['listeners']},CONTROLLER://{address}",
    }


def _open_protection(
    directory: Path, *, is_joining: bool, authority_key: Path | None
) -> Protection:
    """Open the folder `security`, or create it for the first node. Raises ClientError."""
    if is_joining and not (directory / FOLDER).exists():
        raise ClientError(
            f"copy the folder {FOLDER!r} from the directory of another node to {directory} first. "
            "If this is the first node of a new cluster, add --first"
        )
    return Protection(directory / FOLDER, authority_key=authority_key)


def _sort_overrides(overrides: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the settings that all nodes need, and those of this node alone.

    Secrets are in neither, because they must never be printed.
    """
    public = {name: value for name, value in overrides.items() if not SECRET.search(name)}
    own = {
        name: value
        for name, value in public.items()
        if name in OF_ONE_NODE or name == "broker.rack"
    }
    return {name: value for name, value in public.items() if name not in own}, own


def _set_options(settings: Mapping[str, str]) -> list[str]:
    return [word for name, value in settings.items() for word in ("--set", f"{name}={value}")]


def _init_commands(
    node_id: int,
    clients: Mapping[int, str],
    directory: Path,
    common: list[str],
    *,
    own_options: list[str],
) -> dict[int, str]:
    """The command that prepares each node.

    `clients` has their addresses for clients. The directory and `own_options` are for `node_id`.
    """
    commands = {}
    for number, address in clients.items():
        place = directory.with_name(re.sub(rf"(?<!\d){node_id}(?!\d)", str(number), directory.name))
        options = [*common, "--node-id", str(number), "--dir", str(place), "--listener", address]
        options += own_options if number == node_id else []
        commands[number] = shell_command("raftlog", "quorum", "init", *options)
    return commands


def check_is_new(path: Path, node_id: int) -> None:
    """Raise ClientError if a node is already prepared there."""
    if not path.exists():
        return
    found = read_properties(path).get("node.id")
    if found != str(node_id):
        raise ClientError(
            f"{path} belongs to node {found}; choose another --dir for node {node_id}"
        )
    raise ClientError(f"{path} already exists; start this node with: {start_command(path)}")


def _client_addresses(
    voters: str, node_id: int, listener: str | None, brokers: int
) -> dict[int, str]:
    """Return the address for clients of each voter.

    Voters that share a host get ascending ports. If possible, the first port is chosen so that this
    node gets its `listener`.
    """
    _, _, port_text = (listener or "").rpartition(":")
    if not port_text.isdecimal():
        return addresses_of_voters(voters, CLIENT_PORT, brokers)
    port = int(port_text)
    found = addresses_of_voters(voters, port, brokers)
    if node_id in found:
        lower_bound = max(port - len(found) * (brokers + 1), 0)
        for first_port in range(port, lower_bound, -1):
            candidate = addresses_of_voters(voters, first_port, brokers)
            if candidate[node_id] == listener:
                return candidate
    return found


def addresses_of_voters(voters: str, first_port: int, brokers: int) -> dict[int, str]:
    """Return an address for each voter: its host with `first_port`.

    Voters that share a host get the next free ports. Each voter takes `brokers` ports.
    """
    hosts = voters_of({"controller.quorum.voters": voters})
    taken = set(hosts.values())
    found = {}
    for number, address in hosts.items():
        host = host_of(address)
        port = first_port
        while f"{host}:{port}" in taken:
            port += 1
        found[number] = f"{host}:{port}"
        taken.update(
            addresses_from(found[number], brokers, taken) if brokers > 1 else [found[number]]
        )
    return found
