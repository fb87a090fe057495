"""Records which log directory of a broker holds each replica.

Only brokers with several directories report it. Source: KIP-858.
"""

from __future__ import annotations

from typing import Any

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_NODE, RESERVED_UUIDS_MAX
from raftlog.node.core.controller.assignments import without
from raftlog.node.core.controller.brokers import check_broker_epoch
from raftlog.node.core.controller.elections import change_partition, isr_min_of, may_lead
from raftlog.node.core.decision import Deciding, Decision, gathered
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import LOG_REPORTS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage, changed_partition


def decide_assign_replicas_to_dirs(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide AssignReplicasToDirs v0 (key 73).

    A replica in an offline directory loses its leadership and leaves the ISR. A replica in an
    online directory may lead, unless it was in an offline directory before.

    Raises StaleBrokerEpoch. Errors per partition: UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_OR_PARTITION, and
    NOT_LEADER_OR_FOLLOWER if the broker has no replica.
    """
    check_broker_epoch(image, request.broker_id, request.broker_epoch)
    records: list[r.MetadataRecord] = []
    directories = []
    for directory in request.directories:
        topics = []
        for topic in directory.topics:
            results = yield from gathered(
                {
                    "partition_index": item.partition_index,
                    "error_code": _assign(
                        image,
                        topic.topic_id,
                        item.partition_index,
                        request.broker_id,
                        directory.id_,
                        settings,
                        records,
                    ),
                }
                for item in topic.partitions
            )
            topics.append({"topic_id": topic.topic_id, "partitions": results})
            yield
        directories.append({"id_": directory.id_, "topics": topics})
    return Decision(records, {"error_code": ErrorCode.none, "directories": directories})


def _assign(
    image: MetadataImage,
    topic_id: Any,
    partition_id: int,
    node_id: int,
    directory: Any,
    settings: Settings,
    records: list[r.MetadataRecord],
) -> ErrorCode:
    """Add the record that assigns one replica to `directory`, and return the error code."""
    topic = image.topic_by_id(topic_id)
    if topic is None:
        return ErrorCode.unknown_topic_id
    partition = topic.partitions.get(partition_id)
    if partition is None:
        return ErrorCode.unknown_topic_or_partition
    if node_id not in partition.replicas:
        return ErrorCode.not_leader_or_follower
    place = partition.replicas.index(node_id)
    if partition.directories[place] == directory:
        return ErrorCode.none

    assigned = (*partition.directories[:place], directory, *partition.directories[place + 1 :])
    change = r.PartitionChangeRecord(
        partition_id=partition_id, topic_id=topic_id, directories=assigned
    )
    moved = changed_partition(partition, change)
    broker = image.brokers[node_id]
    former = partition.directories[place]
    is_online = directory in broker.directories
    # The replica comes from an offline directory, so its log may be a new, empty one.
    is_replaced = is_online and not broker.has_online(former)

    if (
        is_replaced
        and former.int >= RESERVED_UUIDS_MAX
        and LOG_REPORTS_FEATURE not in broker.features
        and node_id not in partition.isr
    ):
        # This broker can't report that its log is untrusted, so the replica must not count in an
        # unclean recovery.
        if node_id in (*partition.elr, *partition.last_known_elr):
            change = msgspec.structs.replace(
                change,
                eligible_leader_replicas=without(partition.elr, (node_id,)),
                last_known_elr=without(partition.last_known_elr, (node_id,)),
            )
    elif not is_online or partition.leader == NO_NODE or (is_replaced and node_id in partition.elr):
        elected = change_partition(
            moved,
            topic_id=topic_id,
            partition_id=partition_id,
            acceptable=lambda node: may_lead(image, moved, node),
            isr_min=isr_min_of(image, settings, topic.name),
            brokers=image.brokers,
            isr=[member for member in partition.isr if is_online or member != node_id],
            unsafe=None if is_online and not is_replaced else node_id,
        )
        if elected is not None:
            change = msgspec.structs.replace(elected, directories=assigned)
    records.append(change)
    return ErrorCode.none
