"""More nodes for a cluster of `raftlog up`: their files, and then their partitions."""

from __future__ import annotations

import queue
import re
import threading
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from raftlog.client.errors import ClientError, InvalidArgument
from raftlog.client.session import Session
from raftlog.local.files.node_files import (
    CERTIFICATE_FILE,
    CONTROLLER,
    DATA_DIRECTORY,
    OF_ONE_NODE,
    cluster_settings,
    config_of,
    edit_properties,
    found_cluster_id,
    listeners_of,
    log_directories,
    prepare_data_directory,
    read_properties,
    voters_of,
    write_properties,
)
from raftlog.local.security.protection import Protection
from raftlog.text.addresses import PORT_MAX
from raftlog.text.display import counted
from raftlog.text.lists import join_list
from raftlog.text.properties import read_text

from .base_port import WITH_PORTS, base_port_of, ports_of

REQUEST_TIMEOUT_S: Final = 30.0


def add_nodes(
    directory: Path, before: Sequence[int], count: int, protection: Protection | None
) -> list[int]:
    """Write the files of `count` more nodes, which are only brokers.

    They copy the settings of the others. Returns all nodes. Raises ClientError.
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
) -> None:
    """Prepare nodes that are like the first of the `others`, on the lowest free ports.

    Raises ClientError.

    `controllers` has the addresses of those that have or await a vote. The settings may not name
    all of them.
    """
    found = [read_properties(config_of(directory, number)) for number in others]
    first = config_of(directory, others[0])
    like = found[0]
    cluster_id = next(
        filter(
            None,
            (found_cluster_id(place) for settings in found for place in log_directories(settings)),
        ),
        None,
    )
    if cluster_id is None:
        raise ClientError(
            f"none of the nodes in {directory} has the id of the cluster in its log.dirs"
        )
    listeners = [listener for listener in listeners_of(first) if listener.name != CONTROLLER]
    advertised = (
        listeners_of(first, "advertised.listeners") if "advertised.listeners" in like else []
    )
    used = {int(port) for settings in found for port in ports_of(settings, WITH_PORTS)}
    used |= {int(address.rpartition(":")[2]) for address in controllers.values()}
    free = [
        port for port in range(base_port_of(directory, others), PORT_MAX + 1) if port not in used
    ]
    if len(free) < len(numbers) * (len(listeners) + 1):
        raise InvalidArgument(
            f"there are no ports for {counted(len(numbers), 'more node')}; "
            "move all with --base-port"
        )
    for number in numbers:
        path = config_of(directory, number)
        data, controller = (
            path.parent / DATA_DIRECTORY,
            voters_of(like).get(number, controllers.get(number)),
        )
        ports = {listener.name: free.pop(0) for listener in listeners}
        own = [str(listener._replace(port=ports[listener.name])) for listener in listeners]
        pairs = {
            "node.id": str(number),
            "process.roles": "broker" if controller is None else "broker,controller",
            "listeners": ",".join(
                own if controller is None else [*own, f"{CONTROLLER}://{controller}"]
            ),
            "log.dirs": join_list([data]),
            **{name: value for name, value in like.items() if name not in OF_ONE_NODE},
        }
        if controller is not None and number not in voters_of(like):
            pairs.pop("controller.quorum.voters", None)
            pairs["controller.quorum.bootstrap.servers"] = ",".join(
                address for other, address in controllers.items() if other != number
            )
        if advertised:
            pairs["advertised.listeners"] = ",".join(
                str(each._replace(port=ports[each.name]))
                for each in advertised
                if each.name in ports
            )
        if "metrics.listener" in like:
            pairs["metrics.listener"] = (
                f"{like['metrics.listener'].rpartition(':')[0]}:{free.pop(0)}"
            )
        prepare_data_directory(data, cluster_id=cluster_id, node_id=number)
        if protection is not None and like.get("ssl.keystore.location") == str(
            first.parent / CERTIFICATE_FILE
        ):
            pairs["ssl.keystore.location"] = str(path.parent / CERTIFICATE_FILE)
            protection.issue(
                path.parent / CERTIFICATE_FILE,
                [listener.host for listener in advertised or listeners],
            )
        write_properties(
            path,
            pairs,
            heading=f"Node {number}, added by `raftlog up`. Stop the cluster before you edit this.",
        )


def grow_replication(paths: Sequence[Path], *, before: int, after: int) -> None:
    """Raise the number of replicas in the settings of the nodes, if all of them still have that of
    the smaller cluster.
    """
    usual = cluster_settings(before)
    if all(
        usual.items() <= read_properties(path).items() and not _repeats(path, usual)
        for path in paths
    ):
        for path in paths:
            edit_properties(path, cluster_settings(after))


def _repeats(path: Path, names: Iterable[str]) -> bool:
    """True if a file has one of these settings twice. Then a person has added it."""
    written = [re.split(r"[=:\s]", line.strip())[0] for line in read_text(path).splitlines()]
    return any(written.count(name) > 1 for name in names)


class Spreading:
    """Gives partitions to brokers that have none, in a thread. `events` are lines about it."""

    def __init__(self, servers: str, *, config: Path | None) -> None:
        self.events: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._session = Session(servers, timeout_s=REQUEST_TIMEOUT_S, config=config)

    def start(self) -> None:
        threading.Thread(target=self._run, name="spreading", daemon=True).start()

    def _run(self) -> None:
        from raftlog.admin.moves.balance import carry_out
        from raftlog.admin.moves.placement import plan_moves
        from raftlog.admin.moves.survey import survey
        from raftlog.client.brokers import Brokers

        try:
            with Brokers(self._session) as brokers:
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
                    self.events.put(
                        f"moving {counted(len(changes), 'partition')}, so that all nodes have some"
                    )
                    carry_out(brokers, found, plan, rate_bytes=0)
                    self.events.put("the partitions are distributed evenly")
        except ClientError as error:
            self.events.put(
                f"could not distribute the partitions: {error}; try `raftlog cluster rebalance`"
            )
