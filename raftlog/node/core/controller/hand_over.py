"""Elects another member of the ISR at the request of a leader with a damaged log or a full disk."""

from __future__ import annotations

from typing import Any

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.node.core.controller.brokers import check_broker_epoch
from raftlog.node.core.controller.elections import change_partition, isr_min_of, may_lead
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage


def decide_hand_over(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide RaftlogHandOver. The ISR stays as it is. Raises StaleBrokerEpoch."""
    check_broker_epoch(image, request.broker_id, request.broker_epoch)
    topic = image.topic_by_id(request.topic_id)
    partition = None if topic is None else topic.partitions.get(request.partition_index)
    if topic is None or partition is None:
        return Decision([], {"error_code": ErrorCode.unknown_topic_or_partition})
    if (partition.leader, partition.leader_epoch) != (request.broker_id, request.leader_epoch):
        return Decision([], {"error_code": ErrorCode.fenced_leader_epoch})

    successor_id = request.successor_id
    if successor_id not in partition.isr or not may_lead(image, partition, successor_id):
        return Decision([], {"error_code": ErrorCode.ineligible_replica})
    change = change_partition(
        partition,
        topic_id=topic.topic_id,
        partition_id=request.partition_index,
        acceptable=lambda node_id: node_id == successor_id,
        isr_min=isr_min_of(image, settings, topic.name),
        brokers=image.brokers,
    )
    return Decision([] if change is None else [change], {"error_code": ErrorCode.none})
