"""Moves partitions to other brokers.

The first record of a reassignment adds the new replicas, which start to follow the leader. The
leader adds them to the ISR one by one. When the last one joins, the old replicas are removed, and
if one of them led, a new replica becomes the leader. No further request is needed for that: every
change of a partition goes through `elections.change_partition`, which completes reassignments.
Source: KIP-455, KIP-860; Kafka's ReplicationControlManager.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    NoReassignmentInProgress,
    UnknownTopicOrPartition,
    error_for,
)
from raftlog.base.ids import NO_NODE, TopicName
from raftlog.node.core.controller.assignments import reassigned, reverted
from raftlog.node.core.controller.elections import (
    Election,
    allows_unclean,
    change_partition,
    isr_min_of,
    may_lead,
)
from raftlog.node.core.controller.topics import (
    PARTITIONS_PER_REQUEST_MAX,
    check_assignment,
    check_machines,
    default_directory,
)
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage, Partition, changed_partition


def decide_alter_partition_reassignments(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide AlterPartitionReassignments.

    New replicas start or change a reassignment, and null cancels it.

    Errors per partition: UNKNOWN_TOPIC_OR_PARTITION, INVALID_REPLICA_ASSIGNMENT,
    NO_REASSIGNMENT_IN_PROGRESS, and INVALID_REPLICATION_FACTOR if the request does not allow
    another number of replicas (v1).
    """
    if sum(len(topic.partitions) for topic in request.topics) > PARTITIONS_PER_REQUEST_MAX:
        raise error_for(
            ErrorCode.policy_violation, "Excessively large number of partitions per request."
        )
    records: list[r.MetadataRecord] = []
    changed: dict[tuple[TopicName, int], Partition] = {}
    responses = []
    for topic in request.topics:
        results = []
        for asked in topic.partitions:
            yield
            key = (topic.name, asked.partition_index)
            try:
                partition = changed.get(key) or _find(image, *key)
                record = _reassign(
                    image,
                    topic.name,
                    asked,
                    partition,
                    settings,
                    fixed_factor=not request.allow_replication_factor_change,
                )
            except ApiError as error:
                results.append(
                    {
                        "partition_index": asked.partition_index,
                        "error_code": error.code,
                        "error_message": str(error),
                    }
                )
                continue
            if record is not None:
                records.append(record)
                changed[key] = changed_partition(partition, record)
            results.append(
                {
                    "partition_index": asked.partition_index,
                    "error_code": ErrorCode.none,
                    "error_message": None,
                }
            )
        responses.append({"name": topic.name, "partitions": results})
    reply = {
        "error_code": ErrorCode.none,
        "error_message": None,
        "allow_replication_factor_change": request.allow_replication_factor_change,
        "responses": responses,
    }
    return Decision(records, reply)


def _find(image: MetadataImage, name: TopicName, index: int) -> Partition:
    topic = image.topics.get(name)
    if topic is None:
        raise UnknownTopicOrPartition(f"Unable to find a topic named {name}.")
    if index not in topic.partitions:
        raise UnknownTopicOrPartition(f"Unable to find partition {name}:{index}.")
    partition: Partition = topic.partitions[index]
    return partition


def _reassign(
    image: MetadataImage,
    name: TopicName,
    asked: Any,
    partition: Partition,
    settings: Settings,
    *,
    fixed_factor: bool,
) -> r.PartitionChangeRecord | None:
    """Return the record that starts, changes or cancels the reassignment of one partition.

    Return None if nothing changes. With `fixed_factor`, the number of replicas must stay the same.
    """
    change = partial(
        change_partition,
        partition,
        topic_id=image.topics[name].topic_id,
        partition_id=asked.partition_index,
        acceptable=partial(may_lead, image, partition),
        directory=partial(default_directory, image),
        isr_min=isr_min_of(image, settings, name),
        brokers=image.brokers,
    )
    if asked.replicas is not None:
        check_assignment(image, asked.replicas, present=partition.replicas)
        check_machines(image, asked.replicas, settled=partition.original_replicas)
        factor = len(partition.target_replicas)
        if fixed_factor and len(asked.replicas) != factor:
            raise InvalidReplicationFactor(
                f"The replication factor is changed from {factor} to {len(asked.replicas)}"
            )
        return change(assignment=reassigned(partition, asked.replicas))

    # A request without replicas cancels the reassignment.
    if not partition.reassigning:
        raise NoReassignmentInProgress("No partition reassignment is in progress.")
    revert = reverted(partition)
    problem = f"Unable to revert partition assignment for {name}:{asked.partition_index} because "
    if revert.unclean and not allows_unclean(image, settings, name):
        raise InvalidReplicaAssignment(problem + "it would require an unclean leader election.")
    record: r.PartitionChangeRecord | None = change(
        election=Election.UNCLEAN if revert.unclean else Election.ONLINE,
        assignment=revert.assignment,
        isr=revert.isr,
    )
    if revert.unclean and record is not None and record.leader == NO_NODE:
        # Only new replicas have the records, and a cancellation would delete them.
        raise InvalidReplicaAssignment(
            problem + "none of the replicas before it is in sync or online."
        )
    return record


def decide_list_partition_reassignments(
    image: MetadataImage, request: Any
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide ListPartitionReassignments. A request without topics lists all reassignments."""
    asked: Iterable[tuple[TopicName, Iterable[int]]]
    if request.topics is None:
        asked = ((name, sorted(indexes)) for name, indexes in sorted(image.reassigning.items()))
    else:
        asked = ((topic.name, topic.partition_indexes) for topic in request.topics)
    topics = []
    for name, indexes in asked:
        ongoing = image.reassigning.get(name, frozenset())
        partitions = [
            _ongoing(index, image.topics[name].partitions[index])
            for index in indexes
            if index in ongoing
        ]
        if partitions:
            topics.append({"name": name, "partitions": partitions})
    return Decision((), {"error_code": ErrorCode.none, "error_message": None, "topics": topics})


def _ongoing(index: int, partition: Partition) -> dict[str, Any]:
    return {
        "partition_index": index,
        "replicas": partition.replicas,
        "adding_replicas": partition.adding,
        "removing_replicas": partition.removing,
    }
