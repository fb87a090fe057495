"""The sweep's requests about topics, their records and their configs."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Final

from benchmarks.sweep_node import TIMEOUT_MS, SweptNode, Topic
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.metadata.records import RESOURCE_TOPIC

MEBIBYTE: Final = 1024 * 1024
PIPELINED_COUNT: Final = 200
# Above the ids that the node gives out.
FIRST_PRODUCER_ID: Final = 1_000_000
LITERAL: Final = 3  # The pattern type of an ACL.
ALLOW: Final = 3
ANY: Final = 1  # In a filter of ACLs.


def create_topics(node: SweptNode) -> None:
    counts = node.size.partition_counts("topic")
    topics = [
        {"name": name, "num_partitions": count, "replication_factor": 1}
        for name, count in counts.items()
    ]
    with node.measuring(ApiKey.CREATE_TOPICS, "all topics, in two requests"):
        for request in creation_requests(topics):
            for topic in node.ask(ApiKey.CREATE_TOPICS, request).topics:
                node.topics.append(Topic(topic.name, topic.topic_id, range(counts[topic.name])))
    node.insist(ApiKey.LIST_OFFSETS, _offsets_at(node, -1))


def creation_requests(topics: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Split the topics in two, because one request may write only 10,000 metadata records."""
    middle = len(topics) // 2
    return [{"topics": half, "timeout": TIMEOUT_MS} for half in (topics[:middle], topics[middle:])]


def write_records(node: SweptNode) -> None:
    """Write to each partition, and then with all other producers to the first one."""
    producer_ids = iter(range(FIRST_PRODUCER_ID, FIRST_PRODUCER_ID + node.size.producers))
    to_each = node.each_partition(
        lambda index: {"index": index, "records": _batch(next(producer_ids))},
        array="partition_data",
        key="topic_id",
    )
    node.measure(ApiKey.PRODUCE, "a batch for each partition", _produce(to_each))

    topic_id = node.topics[0].topic_id
    requests = [
        _produce([{"topic_id": topic_id, "partition_data": [{"index": 0, "records": batch}]}])
        for batch in map(_batch, producer_ids)
    ]
    for start in range(0, len(requests), PIPELINED_COUNT):
        node.broker.pipeline(ApiKey.PRODUCE, requests[start : start + PIPELINED_COUNT])


def _batch(producer_id: int) -> bytes:
    record = Record(0, round(time.time() * 1000), None, b"record")
    return encode_batch([record], producer_id=producer_id, producer_epoch=0, base_sequence=0)


def _produce(topics: list[dict[str, Any]]) -> Mapping[str, Any]:
    return {"acks": -1, "timeout": TIMEOUT_MS, "topic_data": topics}


def read_records(node: SweptNode) -> None:
    def fetch(offset: int, **session: int) -> Mapping[str, Any]:
        partitions = node.each_partition(
            lambda index: {
                "partition": index,
                "fetch_offset": offset,
                "partition_max_bytes": MEBIBYTE // 16,
            },
            key="topic_id",
        )
        limits = {"max_wait": 10, "min_bytes": 1, "max_bytes": 50 * MEBIBYTE}
        return {"topics": partitions, **limits, **session}

    node.measure(ApiKey.FETCH, "all partitions", fetch(0, session_epoch=-1))
    opened = node.measure(ApiKey.FETCH, "a new session", fetch(1, session_epoch=0))
    if opened.session_id:
        again = fetch(0, session_id=opened.session_id, session_epoch=1)
        node.measure(ApiKey.FETCH, "all partitions of a session", again)

    node.measure(ApiKey.LIST_OFFSETS, "the ends", _offsets_at(node, -1))
    node.measure(ApiKey.LIST_OFFSETS, "by time", _offsets_at(node, 1))
    epochs = node.each_partition(lambda index: {"partition": index, "leader_epoch": 0}, key="topic")
    node.measure(ApiKey.OFFSET_FOR_LEADER_EPOCH, "all partitions", {"topics": epochs})
    indexes = node.each_partition(array="partition_indexes")
    node.measure(ApiKey.DESCRIBE_PRODUCERS, "all producers", {"topics": indexes})
    node.measure(ApiKey.DESCRIBE_LOG_DIRS, "all logs", {"topics": None})


def _offsets_at(node: SweptNode, timestamp_ms: int) -> Mapping[str, Any]:
    topics = node.each_partition(
        lambda index: {"partition_index": index, "timestamp": timestamp_ms}
    )
    return {"replica_id": -1, "topics": topics}


def describe_topics(node: SweptNode) -> None:
    named = [{"name": name} for name in node.names]
    node.measure(ApiKey.METADATA, "all topics", {"topics": None})
    node.measure(
        ApiKey.METADATA,
        "by name, with rights",
        {"topics": named, "include_topic_authorized_operations": True},
    )
    page = {"response_partition_limit": node.size.partitions // 5}
    node.measure(ApiKey.DESCRIBE_TOPIC_PARTITIONS, "a page of all", {"topics": [], **page})
    node.measure(ApiKey.DESCRIBE_TOPIC_PARTITIONS, "a page by name", {"topics": named[1:], **page})
    node.measure(ApiKey.LIST_CONFIG_RESOURCES, "all", {})


def change_configs(node: SweptNode) -> None:
    def resources(**fields: Any) -> list[dict[str, Any]]:
        return [
            {"resource_type": RESOURCE_TOPIC, "resource_name": name, **fields}
            for name in node.names
        ]

    week = resources(configs=[{"name": "retention.ms", "value": "604800001"}])
    node.measure(ApiKey.ALTER_CONFIGS, "all topics", {"resources": week})
    size = resources(configs=[{"name": "max.message.bytes", "value": "2000000"}])
    node.measure(ApiKey.INCREMENTAL_ALTER_CONFIGS, "all topics", {"resources": size})
    described = {"resources": resources(configuration_keys=None), "include_synonyms": True}
    node.measure(ApiKey.DESCRIBE_CONFIGS, "all topics", described)


def grant_rights(node: SweptNode) -> None:
    """Allow everything on each topic. Later requests are decided by these ACLs."""
    acls = [
        {
            "resource_type": ResourceType.TOPIC,
            "resource_name": name,
            "resource_pattern_type": LITERAL,
            "principal": "User:ANONYMOUS",
            "host": "*",
            "operation": Operation.ALL,
            "permission_type": ALLOW,
        }
        for name in node.names
    ]
    node.measure(ApiKey.CREATE_ACLS, "one for each topic", {"creations": acls})
    node.measure(ApiKey.DESCRIBE_ACLS, "all", _all_acls())


def revoke_rights(node: SweptNode) -> None:
    filters = [_all_acls() | {"resource_name_filter": name} for name in node.names[::2]]
    node.measure(ApiKey.DELETE_ACLS, "a filter for each topic", {"filters": filters})
    node.measure(ApiKey.DELETE_ACLS, "all", {"filters": [_all_acls()]})


def _all_acls() -> dict[str, Any]:
    names = ("resource_type_filter", "pattern_type_filter", "operation", "permission_type")
    return dict.fromkeys(names, ANY)


def move_partitions(node: SweptNode) -> None:
    """Ask for the leaders, replicas and directory that the partitions of a lone node have."""
    everything = {"topic_partitions": node.each_partition(key="topic")}
    not_needed = [ErrorCode.election_not_needed]
    elect = {"election_type": 0, "timeout": TIMEOUT_MS}
    node.measure(ApiKey.ELECT_LEADERS, "all partitions", elect | everything, expected=not_needed)
    node.measure(ApiKey.RAFTLOG_PREVIEW_ELECTIONS, "all", everything, expected=not_needed)

    replicas = node.each_partition(lambda index: {"partition_index": index, "replicas": [1]})
    node.measure(ApiKey.ALTER_PARTITION_REASSIGNMENTS, "all partitions", {"topics": replicas})
    indexes = node.each_partition(array="partition_indexes")
    node.measure(ApiKey.LIST_PARTITION_REASSIGNMENTS, "all partitions", {"topics": indexes})

    directory: Fields = node.ask(ApiKey.DESCRIBE_LOG_DIRS, {"topics": []}).results[0]
    moves = [{"path": directory.log_dir, "topics": node.each_partition()}]
    node.measure(ApiKey.ALTER_REPLICA_LOG_DIRS, "all partitions", {"dirs": moves})


def delete_topics(node: SweptNode) -> None:
    starts = node.each_partition(lambda index: {"partition_index": index, "offset": 1})
    node.measure(ApiKey.DELETE_RECORDS, "all partitions", {"topics": starts, "timeout": TIMEOUT_MS})
    grown = [
        {"name": topic.name, "count": len(topic.partitions) + 1, "assignments": None}
        for topic in node.topics
    ]
    node.measure(ApiKey.CREATE_PARTITIONS, "all topics", {"topics": grown, "timeout": TIMEOUT_MS})
    named = [{"name": name} for name in node.names]
    node.measure(ApiKey.DELETE_TOPICS, "all topics", {"topics": named, "timeout": TIMEOUT_MS})
