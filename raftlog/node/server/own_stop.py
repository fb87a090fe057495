"""Logs what the stop of this node costs the cluster, by the rule of `raftlog cluster can-stop`."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftlog.base.ids import TopicPartition
from raftlog.base.slices import paced
from raftlog.node.core.controller.elections import min_insync_replicas_of
from raftlog.node.core.stop_rule import PartitionFacts, StopCost, StopCosts

if TYPE_CHECKING:
    from raftlog.node.server.node import Node

logger = logging.getLogger(__name__)


async def log_costs(node: Node, *, is_local: bool) -> None:
    """Log each cost. It is no warning in a cluster of `raftlog up`, which stops as a whole."""
    for cost in await costs_of(node):
        logger.log(
            logging.INFO if is_local else logging.WARNING,
            "node %d stops, although %s%s",
            node.node_id,
            cost.text,
            "" if cost.is_lasting else "; `raftlog cluster can-stop` says so before a stop",
        )


async def costs_of(node: Node) -> tuple[StopCost, ...]:
    """Return the costs by this node's metadata and connections. It asks no other node."""
    image = node.image
    costs = StopCosts([node.node_id])
    working = {
        broker.node_id
        for broker in image.brokers.values()
        if not (broker.fenced or broker.in_controlled_shutdown)
    }
    if node.controller is not None:
        quorum = node.controller.quorum
        costs.add_quorum(quorum.voters.ids, working=quorum.connected)
        # Without a quorum, the metadata still lists the brokers that have died.
        working -= quorum.voters.ids - quorum.connected

    partitions = (
        (topic.name, index, partition)
        for topic in image.topics.values()
        for index, partition in topic.partitions.items()
    )
    async for name, index, partition in paced(partitions):
        facts = PartitionFacts(
            TopicPartition(name, index),
            leader=partition.leader,
            replicas=partition.replicas,
            isr=partition.isr,
            min_insync_replicas=min_insync_replicas_of(image, node.settings, name),
            is_moving=bool(partition.adding),
        )
        costs.add_partition(facts, working=working)
    return costs.total()
