"""The requests that find the cluster's id, leaders and coordinators, and those about one partition.

The blocking and the asynchronous client share them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import ApiKey
from raftlog.base.ids import NO_NODE, NodeId, Offset, TopicPartition

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

    from .wire import WireClient

# The key types of FindCoordinator.
GROUP: Final = 0
TRANSACTION: Final = 1
# The timestamps with which ListOffsets asks for the end and the start of a partition.
LATEST: Final = -1
EARLIEST: Final = -2
BY_NAME_VERSION_MAX: Final = 12  # Later versions of Produce and Fetch name topics by their ids.
FETCH_WAIT_MS: Final = 500
ALL_IN_SYNC: Final = -1  # acks=all


def metadata_request(topics: Iterable[str] | None, *, may_create: bool = False) -> dict[str, Any]:
    """Return the request for these topics, or for all if None."""
    return {
        "topics": None if topics is None else [{"name": name} for name in topics],
        "allow_auto_topic_creation": may_create,
    }


def addresses_in(metadata: Fields) -> dict[NodeId, tuple[str, int]]:
    """Return the host and port of each live broker."""
    return {broker.node_id: (broker.host, broker.port) for broker in metadata.brokers}


def leaders_in(metadata: Fields) -> dict[TopicPartition, NodeId]:
    """Return the leader of each partition, or NO_NODE if that is not a live broker."""
    live = addresses_in(metadata)
    leaders: dict[TopicPartition, NodeId] = {}
    for topic in metadata.topics:
        for partition in topic.partitions:
            name = TopicPartition(topic.name, partition.partition_index)
            leaders[name] = partition.leader_id if partition.leader_id in live else NO_NODE
    return leaders


def coordinator_request(key: str, key_type: int) -> dict[str, Any]:
    """Return a FindCoordinator request that is valid in all versions."""
    return {"key": key, "key_type": key_type, "coordinator_keys": [key]}


def coordinator_in(answer: Fields) -> Fields:
    """Return the part of the answer that has the error code and the coordinator."""
    found: Fields = answer.coordinators[0] if getattr(answer, "coordinators", ()) else answer
    return found


def fetch_request(
    partition: TopicPartition, offset: Offset, *, size_bytes: int, is_committed: bool = False
) -> dict[str, Any]:
    """Return a consumer's request for the batches from an offset on.

    The leader waits a moment if there are none.
    """
    wanted = {
        "partition": partition.partition,
        "fetch_offset": offset,
        "partition_max_bytes": size_bytes,
    }
    limits = {
        "max_wait": FETCH_WAIT_MS,
        "min_bytes": 1,
        "max_bytes": size_bytes,
        "isolation_level": int(is_committed),
    }
    return {
        "replica_id": NO_NODE,
        **limits,
        "topics": [{"topic": partition.topic, "partitions": [wanted]}],
    }


def produce_request(partition: TopicPartition, batch: bytes, *, timeout_ms: int) -> dict[str, Any]:
    """Return the request to append a batch to all in-sync replicas."""
    topic = {
        "name": partition.topic,
        "partition_data": [{"index": partition.partition, "records": batch}],
    }
    return {
        "transactional_id": None,
        "acks": ALL_IN_SYNC,
        "timeout": timeout_ms,
        "topic_data": [topic],
    }


def cluster_id_at(client: WireClient) -> str | None:
    """Return the id of a broker's cluster. Raises ClientError."""
    return getattr(describe_cluster(client), "cluster_id", None)


def describe_cluster(client: WireClient) -> Any:
    """Return a response with the cluster's id and its live brokers.

    raftlog's Metadata still lists a broker just after its fencing. Also, a broker that is cut off
    answers each such request only once, and the caller may need it.
    """
    if client.supports(ApiKey.DESCRIBE_CLUSTER):
        return client.request(ApiKey.DESCRIBE_CLUSTER, {})
    return client.request(ApiKey.METADATA, metadata_request(()))
