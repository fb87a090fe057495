"""Looks up offsets by timestamp or by leader epoch, and lists the producers of a partition."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from raftlog.base.errors import ApiError, ErrorCode, InvalidRequest, UnsupportedVersion
from raftlog.base.ids import NO_LEADER_EPOCH, NO_TIMESTAMP, TopicPartition
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import gather_paced, paced
from raftlog.node.broker.replication.partitions.read_types import (
    EARLIEST_LOCAL_TIMESTAMP_MS,
    EARLIEST_PENDING_UPLOAD_TIMESTAMP_MS,
    EARLIEST_TIMESTAMP_MS,
    LATEST_TIERED_TIMESTAMP_MS,
    LATEST_TIMESTAMP_MS,
    MAX_TIMESTAMP_MS,
    UNKNOWN_OFFSET,
    Isolation,
    TimestampedOffset,
)
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.recreated_topics import ReadPositions
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.dispatch.api import Api, Charge, answers

# The concurrent searches of one request. They overlap their waits for the archive.
SEARCHES_AT_ONCE_MAX: Final = 64
# The version of ListOffsets that introduced this error code. Older ones get LEADER_NOT_AVAILABLE.
OFFSET_NOT_AVAILABLE_FROM: Final = 5

# The version of ListOffsets that introduced each special timestamp.
SPECIAL_TIMESTAMPS: Final[Mapping[int, int]] = {
    LATEST_TIMESTAMP_MS: 1,
    EARLIEST_TIMESTAMP_MS: 1,
    MAX_TIMESTAMP_MS: 7,
    EARLIEST_LOCAL_TIMESTAMP_MS: 8,
    LATEST_TIERED_TIMESTAMP_MS: 9,
    EARLIEST_PENDING_UPLOAD_TIMESTAMP_MS: 11,
}
# The special timestamps whose lookup never needs the archive.
_ENDS: Final = (LATEST_TIMESTAMP_MS, EARLIEST_TIMESTAMP_MS, EARLIEST_LOCAL_TIMESTAMP_MS)
_NOWHERE: Final = TimestampedOffset(UNKNOWN_OFFSET, NO_TIMESTAMP, NO_LEADER_EPOCH)


class LogQueryHandlers:
    """Reads the partitions of this broker. Errors are per partition."""

    def __init__(self, *, replicas: ReplicaManager) -> None:
        self._replicas = replicas

    @answers(
        Api(
            ApiKey.LIST_OFFSETS,
            (1, 11),
            needs=Items(Operation.DESCRIBE, ResourceType.TOPIC, "topics"),
        )
    )
    async def list_offsets(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ListOffsets with the first offset at or after a timestamp in ms.

        A negative timestamp has a special meaning, such as the earliest or the latest offset.
        Source: KIP-79, KIP-207 (OFFSET_NOT_AVAILABLE), KIP-734, KIP-1005, KIP-1023.
        """
        asked = [(topic.name, item) for topic in request.topics for item in topic.partitions]
        named = Counter((name, item.partition_index) for name, item in asked)

        async def answer(topic: str, item: Fields) -> Mapping[str, Any]:
            try:
                if named[topic, item.partition_index] > 1:
                    raise InvalidRequest(
                        f"{topic}-{item.partition_index} is in the request more than once"
                    )
                found = await self._list_offset(
                    context, request, TopicPartition(topic, item.partition_index), item
                )
                code = ErrorCode.none
            except ApiError as error:
                found = _NOWHERE
                code = error.code
                if (
                    code is ErrorCode.offset_not_available
                    and context.api_version < OFFSET_NOT_AVAILABLE_FROM
                ):
                    code = ErrorCode.leader_not_available
            result = {
                "timestamp": found.timestamp_ms,
                "offset": found.offset,
                "leader_epoch": found.leader_epoch,
            }
            return {"partition_index": item.partition_index, "error_code": code, **result}

        unanswered = enumerate(asked)
        results = list[Mapping[str, Any]]([{}] * len(asked))
        may_wait = self._replicas.archive is not None and any(
            item.timestamp not in _ENDS for _, item in asked
        )

        # All searches share one iterator, so each partition is answered exactly once.
        async def search() -> None:
            async for index, (topic, item) in paced(unanswered, may_pause=len(asked) > 1):
                results[index] = await answer(topic, item)

        if may_wait:
            await gather_paced(search() for _ in asked[:SEARCHES_AT_ONCE_MAX])
        else:
            await search()

        in_order = iter(results)
        return {
            "topics": [
                {"name": topic.name, "partitions": [next(in_order) for _ in topic.partitions]}
                for topic in request.topics
            ]
        }

    async def _list_offset(
        self, context: RequestContext, request: Fields, partition: TopicPartition, item: Fields
    ) -> TimestampedOffset:
        version = context.api_version
        timestamp_ms = item.timestamp
        positions: ReadPositions | None = context.connection.read_positions
        if (
            timestamp_ms == LATEST_TIMESTAMP_MS
            and positions is not None
            and positions.is_restarting(*partition)
        ):
            timestamp_ms = EARLIEST_TIMESTAMP_MS
        if timestamp_ms < 0:
            since = SPECIAL_TIMESTAMPS.get(timestamp_ms)
            if since is None or version < since:
                raise UnsupportedVersion(f"ListOffsets v{version} has no timestamp {timestamp_ms}")
        reads_committed = request.isolation_level == Isolation.READ_COMMITTED
        return await self._replicas.list_offset(
            partition,
            timestamp_ms,
            leader_epoch=item.current_leader_epoch,
            isolation=Isolation.READ_COMMITTED if reads_committed else Isolation.READ_UNCOMMITTED,
            replica_id=request.replica_id,
        )

    @answers(
        Api(
            ApiKey.OFFSET_FOR_LEADER_EPOCH,
            (2, 4),
            needs=guards.offset_for_leader_epoch,
            charge=Charge.NOTHING,
        )
    )
    def offset_for_leader_epoch(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer OffsetForLeaderEpoch with the end of the last epoch up to the requested one.

        An epoch that the leader does not know has the end (-1, -1).
        Source: KIP-101, KIP-279, KIP-320.
        """
        return {
            "topics": (
                {
                    "topic": topic.topic,
                    "partitions": (self._epoch_end(topic.topic, item) for item in topic.partitions),
                }
                for topic in request.topics
            )
        }

    def _epoch_end(self, topic: str, item: Fields) -> dict[str, Any]:
        try:
            end = self._replicas.end_offset_for_epoch(
                TopicPartition(topic, item.partition),
                item.leader_epoch,
                leader_epoch=item.current_leader_epoch,
            )
        except ApiError as error:
            return {"partition": item.partition, "error_code": error.code}
        return {
            "partition": item.partition,
            "error_code": ErrorCode.none,
            "leader_epoch": end.epoch,
            "end_offset": end.end_offset,
        }

    @answers(
        Api(
            ApiKey.DESCRIBE_PRODUCERS,
            (0, 0),
            needs=Items(Operation.READ, ResourceType.TOPIC, "topics"),
        )
    )
    def describe_producers(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeProducers with the idempotent producers of each partition.

        Followers answer too, as in Kafka. Source: KIP-664.
        """
        return {
            "topics": (
                {
                    "name": topic.name,
                    "partitions": (
                        self._producers(TopicPartition(topic.name, index))
                        for index in topic.partition_indexes
                    ),
                }
                for topic in request.topics
            )
        }

    def _producers(self, partition: TopicPartition) -> dict[str, Any]:
        try:
            check_topic_name(partition.topic)
            producers = self._replicas.producers(partition)
        except ApiError as error:
            return {
                "partition_index": partition.partition,
                "error_code": error.code,
                "error_message": str(error) or None,
                "active_producers": (),
            }
        return {
            "partition_index": partition.partition,
            "error_code": ErrorCode.none,
            "active_producers": (
                {
                    "producer_id": producer_id,
                    "producer_epoch": state.epoch,
                    "last_sequence": state.last_sequence,
                    "last_timestamp": state.last_timestamp_ms,
                    "coordinator_epoch": state.coordinator_epoch,
                    "current_txn_start_offset": (
                        -1 if state.transaction_start is None else state.transaction_start
                    ),
                }
                for producer_id, state in producers.items()
            ),
        }
