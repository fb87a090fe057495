"""Prepares a new node that takes the id, the replicas and the vote of a lost one."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from raftlog.base.ids import MACHINE_SETTING, TopicPartition
from raftlog.clients.admin.moves.leaving import check_replaceable, find_broker
from raftlog.clients.admin.moves.survey import survey
from raftlog.clients.admin.queries.cluster import find_voters, machines_of
from raftlog.clients.admin.queries.quorum import describe_controllers
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.local.files.machine_files import IDS_PER_MACHINE, machine_of_neighbours

from .joining import prepare_joining_node, why_not_free
from .new_node import PreparedNode


def replace_node(
    brokers: Brokers,
    directory: Path,
    *,
    node_id: int,
    listener: str | None,
    rack: str | None,
    controller: str | None,
    overrides: Mapping[str, str],
) -> tuple[PreparedNode, list[TopicPartition]]:
    """Prepare the replacement of a lost node in `directory`.

    Its addresses, rack and machine default to those of the lost node. Returns the prepared node,
    and the partitions that will stay without a leader because only the lost node may have had all
    their records. Raises ClientError.
    """
    found = survey(brokers)
    lost = check_replaceable(brokers, found, node_id, by_new_node=True)
    if (broker := find_broker(brokers, found, node_id)) is not None:
        rack = rack or broker.rack
        # Keep the lost node's address if this machine can bind to its host.
        if listener is None and why_not_free(broker.host, 0) is None:
            listener = f"{broker.host}:{broker.port}"
    # `controller` is only for a controller that is not a voter yet. A voter gets its address from
    # the quorum.
    if (voter := find_voters(brokers).get(node_id)) is None:
        controller = controller or brokers.retry(
            lambda: describe_controllers(brokers.client(), without_vote=True)
        ).get(node_id)
    elif controller == voter:
        controller = None

    place = directory.absolute()
    # Without other brokers in the directory, only the cluster knows the name of the machine.
    if machine_of_neighbours(place) is None:
        if MACHINE_SETTING not in overrides:
            machines = machines_of(brokers, [node_id], asked=found.racks)
            if machine := machines.get(node_id):
                overrides = {**overrides, MACHINE_SETTING: machine}
        is_further = (
            node_id > IDS_PER_MACHINE
            and place.name == f"node-{node_id}"
            and overrides.get(MACHINE_SETTING)
        )
        if is_further and "log.dirs" not in overrides:
            raise InvalidArgument(
                f"node {node_id} gets its disks from the first node of its machine: "
                f"prepare that one in {place.parent} first, or give --set log.dirs"
            )

    node = prepare_joining_node(
        brokers,
        place,
        node_id=node_id,
        listener=listener,
        rack=rack or None,
        controller=controller,
        overrides=overrides,
    )
    return node, lost
