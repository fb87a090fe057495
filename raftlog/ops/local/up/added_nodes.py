"""Adds brokers to a cluster of `raftlog up`, and reassigns partitions to them."""

from __future__ import annotations

import queue
import re
import threading
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from raftlog.base.text.addresses import PORT_MAX
from raftlog.base.text.display import counted
from raftlog.base.text.lists import join_list
from raftlog.base.text.properties import read_text
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.ops.local.files.node_files import (
    CERTIFICATE_FILE,
    CONTROLLER,
    DATA_DIRECTORY,
    OF_ONE_NODE,
    Listener,
    cluster_settings,
    config_of,
    edit_properties,
    first_cluster_id,
    listeners_of,
    prepare_data_directory,
    read_properties,
    voters_of,
    write_properties,
)
from raftlog.ops.local.security.protection import Protection

from .base_port import WITH_PORTS, base_port_of, ports_of
from .last_start import LastStart

REQUEST_TIMEOUT_S: Final = 30.0


def add_nodes(
    directory: Path, before: Sequence[int], count: int, protection: Protection | None
) -> list[int]:
    """Write the files of `count` more nodes, which are only brokers.

    They copy the settings of the nodes in `before`. Returns the ids of all nodes. Raises
    ClientError.
    """
    added = list(range(max(before) + 1, max(before) + 1 + count))
    write_nodes(directory, before, added, protection, controllers={})
    numbers = [*before, *added]
    grow_replication(
        [config_of(directory, number) for number in numbers], before=len(before), after=len(numbers)
    )
    return numbers


def write_nodes(
    directory: Path,
    others: Sequence[int],
    numbers: Sequence[int],
    protection: Protection | None,
    *,
    controllers: Mapping[int, str],
    former: LastStart | None = None,
) -> None:
    """Prepare the nodes `numbers`, with `others[0]` as their template.

    A node keeps the ports that it has in `former`, because clients and Prometheus know them. Its
    other ports are the lowest free ones.

    `controllers` has the addresses of the controllers that are voters or wait to become voters.
    The settings may not name all of them. Raises ClientError.
    """
    existing = [read_properties(config_of(directory, number)) for number in others]
    template_path = config_of(directory, others[0])
    template = existing[0]
    cluster_id = first_cluster_id(existing)
    if cluster_id is None:
        raise ClientError(
            f"none of the nodes in {directory} has the id of the cluster in its log.dirs"
        )

    listeners = [each for each in listeners_of(template_path) if each.name != CONTROLLER]
    advertised = []
    if "advertised.listeners" in template:
        advertised = listeners_of(template_path, "advertised.listeners")
    used = _used_ports(existing, controllers)
    client_ports: dict[int, int] = {}
    metrics_ports: dict[int, int] = {}
    if former is not None:
        # `former` has the advertised ports. Behind a proxy, the nodes listen on other ones.
        if not advertised or advertised[0].port == listeners[0].port:
            client_ports = _kept_ports(former.nodes, former.clients, numbers, used)
        metrics_ports = _kept_ports(former.nodes, former.metrics, numbers, used)
    used |= {*client_ports.values(), *metrics_ports.values()}
    base_port = base_port_of(directory, others)
    free = [port for port in range(base_port, PORT_MAX + 1) if port not in used]
    # Each node needs one more port for its metrics.
    if len(free) < len(numbers) * (len(listeners) + 1):
        raise InvalidArgument(
            f"there are no ports for {counted(len(numbers), 'more node')}; "
            "move all with --base-port"
        )

    template_certificate = str(template_path.parent / CERTIFICATE_FILE)
    for number in numbers:
        path = config_of(directory, number)
        data = path.parent / DATA_DIRECTORY
        ports = {listeners[0].name: client_ports.get(number) or free.pop(0)}
        ports |= {listener.name: free.pop(0) for listener in listeners[1:]}
        pairs = _settings_like(template, number, data, _with_ports(listeners, ports), controllers)
        if advertised:
            pairs["advertised.listeners"] = ",".join(_with_ports(advertised, ports))
        if "metrics.listener" in template:
            host, _, _ = template["metrics.listener"].rpartition(":")
            metrics_port = metrics_ports.get(number) or free.pop(0)
            pairs["metrics.listener"] = f"{host}:{metrics_port}"

        prepare_data_directory(data, cluster_id=cluster_id, node_id=number)
        if protection is not None and template.get("ssl.keystore.location") == template_certificate:
            certificate = path.parent / CERTIFICATE_FILE
            pairs["ssl.keystore.location"] = str(certificate)
            protection.issue(certificate, [listener.host for listener in advertised or listeners])
        # The settings come last, because a node counts as prepared as soon as they exist.
        heading = f"Node {number}, added by `raftlog up`. Stop the cluster before you edit this."
        write_properties(path, pairs, heading=heading)


def _used_ports(existing: Sequence[Mapping[str, str]], controllers: Mapping[int, str]) -> set[int]:
    """Return the ports of the existing nodes and of all controllers."""
    used = {int(port) for settings in existing for port in ports_of(settings, WITH_PORTS)}
    for address in controllers.values():
        _, _, port = address.rpartition(":")
        used.add(int(port))
    return used


def _kept_ports(
    nodes: Sequence[int], addresses: Sequence[str], numbers: Sequence[int], used: Container[int]
) -> dict[int, int]:
    """Return the former port of each node in `numbers`, unless another node has taken it.

    `addresses` are the former addresses of `nodes`, in the same order.
    """
    kept = {}
    for number, address in zip(nodes, addresses, strict=False):
        _, _, port = address.rpartition(":")
        if number in numbers and port.isdecimal() and int(port) not in used:
            kept[number] = int(port)
    return kept


def _with_ports(listeners: Sequence[Listener], ports: Mapping[str, int]) -> list[str]:
    """Format the listeners that are named in `ports`, each with its new port."""
    return [str(each._replace(port=ports[each.name])) for each in listeners if each.name in ports]


def _settings_like(
    template: Mapping[str, str],
    number: int,
    data: Path,
    listeners: Sequence[str],
    controllers: Mapping[int, str],
) -> dict[str, str]:
    """Return the settings of a new node: its own, and those that it shares with the template."""
    static_voters = voters_of(template)
    controller = static_voters.get(number, controllers.get(number))
    if controller is not None:
        listeners = [*listeners, f"{CONTROLLER}://{controller}"]
    pairs = {
        "node.id": str(number),
        "process.roles": "broker" if controller is None else "broker,controller",
        "listeners": ",".join(listeners),
        "log.dirs": join_list([data]),
        **{name: value for name, value in template.items() if name not in OF_ONE_NODE},
    }
    # A controller that was added later is not a static voter. It finds the quorum through the
    # other controllers.
    if controller is not None and number not in static_voters:
        pairs.pop("controller.quorum.voters", None)
        pairs["controller.quorum.bootstrap.servers"] = ",".join(
            address for other, address in controllers.items() if other != number
        )
    return pairs


def grow_replication(paths: Sequence[Path], *, before: int, after: int) -> None:
    """Adjust the replication settings to a cluster that grows from `before` to `after` nodes.

    Nothing changes unless all nodes still have the defaults of the smaller cluster.
    """
    usual = cluster_settings(before)
    if all(
        usual.items() <= read_properties(path).items() and not _repeats(path, usual)
        for path in paths
    ):
        for path in paths:
            edit_properties(path, cluster_settings(after))


def _repeats(path: Path, names: Iterable[str]) -> bool:
    """True if a file has one of these settings twice, which means that the user has added it."""
    written = [re.split(r"[=:\s]", line.strip())[0] for line in read_text(path).splitlines()]
    return any(written.count(name) > 1 for name in names)


class Spreading:
    """Rebalances the partitions in a background thread if a broker has no replicas.

    `events` receives the kind and the text of each message for the user.
    """

    def __init__(self, servers: str, *, config: Path | None, grows_replication: bool) -> None:
        self._grows_replication = grows_replication
        self.events: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        self._session = Session(servers, timeout_s=REQUEST_TIMEOUT_S, config=config)

    def start(self) -> None:
        threading.Thread(target=self._run, name="spreading", daemon=True).start()

    def _tell(self, text: str, *, kind: str = "rebalance") -> None:
        self.events.put((kind, text))

    def _run(self) -> None:
        from raftlog.clients.admin.moves.balance import carry_out
        from raftlog.clients.admin.moves.placement import plan_moves
        from raftlog.clients.admin.moves.survey import survey
        from raftlog.clients.connection.brokers import Brokers
        from raftlog.ops.local.growth import let_replication_grow

        try:
            with Brokers(self._session) as brokers:
                if self._grows_replication:
                    # The metadata overrides the min.insync.replicas in the files.
                    self._tell(let_replication_grow(brokers), kind="replication")
                found = survey(brokers)
                if all(found.hosted(node) for node in found.racks.keys() - found.cordoned):
                    return
                plan = plan_moves(
                    found.assignment,
                    found.racks,
                    sizes=found.sizes,
                    cordoned=found.cordoned,
                    machines=found.machines,
                )
                if changes := found.changes(plan):
                    self._tell(
                        f"moving {counted(len(changes), 'partition')}, so that all nodes have some"
                    )
                    carry_out(brokers, found, plan, rate_bytes=0)
                    self._tell("the partitions are distributed evenly")
        except ClientError as error:
            self._tell(
                f"could not distribute the partitions: {error}; try `raftlog cluster rebalance`"
            )
