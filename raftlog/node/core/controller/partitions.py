"""Changes of the ISR at the request of a partition's leader.

Invariant: a request takes effect only if it comes from the current leader, names the current leader
epoch and partition epoch, and lists only replicas that could lead. So a delayed request can't undo
a later change, or add a broker that was fenced in the meantime.

Source: KIP-497, KIP-841, KIP-903; Kafka's alterPartition.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import BrokerEpoch, NodeId
from raftlog.node.core.controller.brokers import check_broker_epoch
from raftlog.node.core.controller.elections import change_partition, isr_min_of, may_lead
from raftlog.node.core.decision import ITEMS_PER_STEP, Deciding, Decision, gathered
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage, Partition, Topic, changed_partition

ANY_EPOCH = -1  # The leader does not know the broker epoch of the member, so it is not checked.


def decide_alter_partition(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide AlterPartition.

    Raises StaleBrokerEpoch. Errors per partition: UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_OR_PARTITION,
    FENCED_LEADER_EPOCH, INVALID_REQUEST, INELIGIBLE_REPLICA, NOT_CONTROLLER if the leader has newer
    metadata than this controller, INVALID_UPDATE_VERSION for an old partition epoch, and
    NEW_LEADER_ELECTED if the change has moved the leadership.
    """
    check_broker_epoch(image, request.broker_id, request.broker_epoch)
    records: list[r.MetadataRecord] = []
    topics = []
    for asked in request.topics:
        topic = image.topic_by_id(asked.topic_id)
        results = yield from gathered(
            {"partition_index": item.partition_index, "error_code": ErrorCode.unknown_topic_id}
            if topic is None
            else _alter(image, topic, item, request.broker_id, settings, records)
            for item in asked.partitions
        )
        topics.append({"topic_id": asked.topic_id, "partitions": results})
        if len(topics) % ITEMS_PER_STEP == 0:
            yield
    return Decision(records, {"error_code": ErrorCode.none, "topics": topics})


def _alter(
    image: MetadataImage,
    topic: Topic,
    item: Any,
    node_id: NodeId,
    settings: Settings,
    records: list[r.MetadataRecord],
) -> dict[str, Any]:
    """Add the ISR change of one partition to `records`, and return its part of the reply."""
    partition = topic.partitions.get(item.partition_index)
    members = _members(item)
    code = _refusal(image, partition, item, node_id, members)
    if partition is None or code is not ErrorCode.none:
        return {"partition_index": item.partition_index, "error_code": code}
    present = partition
    change = change_partition(
        partition,
        topic_id=topic.topic_id,
        partition_id=item.partition_index,
        acceptable=lambda node: may_lead(image, present, node),
        isr_min=isr_min_of(image, settings, topic.name),
        brokers=image.brokers,
        isr=[member for member, _ in members],
        recovery_state=item.leader_recovery_state,
        is_flushed={member for member, _ in members} == set(partition.isr),
    )
    if change is not None:
        records.append(change)
        partition = changed_partition(partition, change)
        assert partition.leader_epoch >= present.leader_epoch
        assert partition.partition_epoch > present.partition_epoch
        # The change can complete a reassignment that removes the leader.
        if partition.leader != node_id:
            return {
                "partition_index": item.partition_index,
                "error_code": ErrorCode.new_leader_elected,
            }
    return {
        "partition_index": item.partition_index,
        "error_code": ErrorCode.none,
        "leader_id": partition.leader,
        "leader_epoch": partition.leader_epoch,
        "isr": partition.isr,
        "leader_recovery_state": partition.recovery_state,
        "partition_epoch": partition.partition_epoch,
    }


def _members(item: Any) -> list[tuple[NodeId, BrokerEpoch]]:
    """Return the requested ISR with the broker epochs that the leader knows. v2 has no epochs."""
    if item.new_isr_with_epochs:
        return [(member.broker_id, member.broker_epoch) for member in item.new_isr_with_epochs]
    return [(member, ANY_EPOCH) for member in item.new_isr or ()]


def _refusal(
    image: MetadataImage,
    partition: Partition | None,
    item: Any,
    node_id: NodeId,
    members: Sequence[tuple[NodeId, BrokerEpoch]],
) -> ErrorCode:
    """Return the error for which the change must be refused, or NONE."""
    if partition is None:
        return ErrorCode.unknown_topic_or_partition
    # If the leader knows newer epochs than this controller, another controller has written them.
    if (
        item.leader_epoch > partition.leader_epoch
        or item.partition_epoch > partition.partition_epoch
    ):
        return ErrorCode.not_controller
    if item.leader_epoch < partition.leader_epoch:
        return ErrorCode.fenced_leader_epoch
    if node_id != partition.leader:
        return ErrorCode.invalid_request
    if item.partition_epoch < partition.partition_epoch:
        return ErrorCode.invalid_update_version

    isr = [member for member, _ in members]
    if (
        len(set(isr)) != len(isr)
        or not set(isr) <= set(partition.replicas)
        or partition.leader not in isr
    ):
        return ErrorCode.invalid_request
    # A recovering leader is alone in the ISR, and only an election starts a recovery.
    if item.leader_recovery_state == r.RECOVERING and (
        len(isr) > 1 or partition.recovery_state == r.RECOVERED
    ):
        return ErrorCode.invalid_request
    if not all(_eligible(image, partition, member, epoch) for member, epoch in members):
        return ErrorCode.ineligible_replica
    return ErrorCode.none


def _eligible(
    image: MetadataImage, partition: Partition, member: NodeId, epoch: BrokerEpoch
) -> bool:
    """True if the replica may be in the ISR.

    A replica may look in sync to the leader although its broker has just restarted, or its log
    directory has just failed.
    """
    return may_lead(image, partition, member) and epoch in (ANY_EPOCH, image.brokers[member].epoch)
