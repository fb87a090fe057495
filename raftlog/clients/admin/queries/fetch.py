"""Fetches some batches of partitions with one request to each leader.

The console, the doctor and `PartitionClient` read this way. A reader that follows whole topics uses
`raftlog.clients.records.batch_fetcher.fetcher`, which keeps fetch sessions and detects truncations.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.base.ids import NO_NODE, TopicPartition
from raftlog.clients.connection.brokers import Brokers, Leaders
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.lookups import BY_NAME_VERSION_MAX
from raftlog.clients.connection.wire import check, error_of

from .partitions import grouped


class FetchLimits(NamedTuple):
    """How much a leader sends, and how long it waits if it has no records."""

    partition_bytes_max: int
    response_bytes_max: int
    wait_ms: int = 0


class FetchedPartition(NamedTuple):
    """What a leader has sent for one partition."""

    leader: int
    data: bytes = b""  # Record batches. The last one may be cut off.
    # The partition has no records that the client may read from the requested offset on.
    is_at_end: bool = False
    # The first offset and the producer id of each aborted transaction, for read_committed.
    aborted: Sequence[tuple[int, int]] = ()


def fetch_partitions(
    brokers: Brokers,
    offsets: Mapping[TopicPartition, int],
    limits: FetchLimits,
    *,
    retry_s: float,
    leaders: Leaders | None = None,
    is_committed: bool = False,
) -> dict[TopicPartition, FetchedPartition | ClientError]:
    """Return some batches of each partition from an offset on, or the partition's error.

    A partition gets no batches if the response of its leader is full. `retry_s` and `leaders` are
    those of `Brokers.ask_leaders`.

    Raises:
        ClientError: The leaders can't be looked up.
    """

    def ask(
        leader: int, partitions: Sequence[TopicPartition]
    ) -> dict[TopicPartition, FetchedPartition | ClientError]:
        request = {
            "replica_id": NO_NODE,
            "max_wait": limits.wait_ms,
            "min_bytes": 1 if limits.wait_ms else 0,
            "max_bytes": limits.response_bytes_max,
            "isolation_level": int(is_committed),
            "topics": _topics(partitions, offsets, limits),
        }
        answer = brokers.ask(ApiKey.FETCH, request, node_id=leader, version_max=BY_NAME_VERSION_MAX)
        check(answer.error_code)

        found: dict[TopicPartition, FetchedPartition | ClientError]
        found = dict.fromkeys(partitions, FetchedPartition(leader))
        for topic in answer.responses:
            for item in topic.partitions:
                key = TopicPartition(topic.topic, item.partition_index)
                found[key] = error_of(item.error_code) or _fetched(
                    item, leader=leader, offset=offsets[key], is_committed=is_committed
                )
        return found

    return brokers.ask_leaders(offsets, ask, leaders=leaders, retry_s=retry_s)


def _topics(
    partitions: Sequence[TopicPartition], offsets: Mapping[TopicPartition, int], limits: FetchLimits
) -> list[dict[str, Any]]:
    """Return the field `topics` of a Fetch request."""
    topics = []
    for topic, numbers in grouped(partitions).items():
        wanted = [
            {
                "partition": number,
                "fetch_offset": offsets[TopicPartition(topic, number)],
                "partition_max_bytes": limits.partition_bytes_max,
            }
            for number in numbers
        ]
        topics.append({"topic": topic, "partitions": wanted})
    return topics


def _fetched(item: Any, *, leader: int, offset: int, is_committed: bool) -> FetchedPartition:
    """Convert one partition of a Fetch response."""
    data = bytes(item.records or b"")
    end_offset = item.last_stable_offset if is_committed else item.high_watermark
    transactions = item.aborted_transactions if is_committed else None
    return FetchedPartition(
        leader,
        data,
        is_at_end=not data and offset >= end_offset,
        aborted=[(each.first_offset, each.producer_id) for each in transactions or ()],
    )
