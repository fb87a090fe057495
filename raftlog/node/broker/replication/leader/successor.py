"""Asks the controller to let another in-sync replica lead a partition."""

from __future__ import annotations

from typing import Final

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import LeaderEpoch, NodeId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition

HAND_OVER_TIMEOUT_MS: Final = 3000


async def ask_for_successor(
    controller: ControllerRequests,
    hosted: HostedPartitions,
    partition: Partition,
    *,
    successor_id: NodeId,
    leader_epoch: LeaderEpoch,
) -> bool:
    """Return whether the controller agrees. This replica stays in the ISR. Raises RaftlogError."""
    request = {
        "broker_id": hosted.node_id,
        "broker_epoch": hosted.own_broker_epoch,
        "topic_id": partition.topic_id,
        "partition_index": partition.name.partition,
        "leader_epoch": leader_epoch,
        "successor_id": successor_id,
    }
    response = await controller.request(
        ApiKey.RAFTLOG_HAND_OVER, request, timeout_ms=HAND_OVER_TIMEOUT_MS
    )
    return bool(response.error_code == ErrorCode.none)
