"""Share groups and their offsets (KIP-932).

As in Kafka, the error is UNSUPPORTED_VERSION while the feature share.version is below 1.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRequest,
    OffsetOutOfRange,
    UnknownTopicOrPartition,
    UnsupportedVersion,
)
from raftlog.base.ids import NO_UUID, GroupId, Offset, TopicPartition
from raftlog.base.protocol.acls import (
    GROUP_OPERATIONS,
    OPERATIONS_NOT_REQUESTED,
    Operation,
    ResourceType,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.broker.coordinators.share_offsets import ShareOffsets
from raftlog.node.core.coordinators.groups.consumer.assignors import Place
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.share.heartbeat import (
    ShareHeartbeat,
    check_share_heartbeat,
    share_heartbeat,
)
from raftlog.node.core.coordinators.groups.views import by_topic_id, describe_share
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import NO_COUNT, NO_OFFSET
from raftlog.node.core.coordinators.share.shard import StoredState
from raftlog.node.core.metadata.features import SHARE_VERSION_FEATURE
from raftlog.node.core.sharing.records_in_flight import RecordState
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.groups import check_group_id, client_host
from raftlog.node.server.audit import ResetLog, log_deleted_offsets
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.authorization.needs import READ_GROUP, Need
from raftlog.node.server.dispatch.api import Api, answers

NO_LAG: Final = -1
STORED_STATES: Final = frozenset(RecordState) - {RecordState.ACQUIRED}
OFFSET_END: Final = 2**63 - 1
_TOPICS: Final = Items(
    Operation.READ, ResourceType.TOPIC, "topics", "topic_name", results="responses"
)


class ShareGroupHandlers:
    """Passes the requests on to the group coordinators on this broker.

    The share coordinators hold the offsets, so requests about offsets also go to them.
    """

    def __init__(
        self, coordinators: GroupCoordinators, offsets: ShareOffsets, metadata: MetadataFollower
    ) -> None:
        self._coordinators = coordinators
        self._offsets = offsets
        self._resets = ResetLog()
        self._metadata = metadata

    # -- membership

    @answers(
        Api(
            ApiKey.SHARE_GROUP_HEARTBEAT,
            (1, 1),
            needs=(READ_GROUP, guards.consumer_group_heartbeat),
        )
    )
    async def heartbeat(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ShareGroupHeartbeat, when its changes are committed."""
        group_id = request.group_id
        subscribed = request.subscribed_topic_names
        asked = ShareHeartbeat(
            member_id=request.member_id,
            member_epoch=request.member_epoch,
            rack_id=request.rack_id,
            topics=None if subscribed is None else tuple(sorted(set(subscribed))),
            client_id=context.client_id or "",
            client_host=client_host(context),
        )
        try:
            self._check_enabled()
            check_share_heartbeat(group_id, asked)
            reply = await self._coordinators.decide(
                group_id, lambda shard, context: share_heartbeat(shard, group_id, asked, context)
            )
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error)}
        assignment = None
        if reply.assignment is not None:
            assignment = {"topic_partitions": by_topic_id(reply.assignment)}
        return {
            "error_code": ErrorCode.none,
            "member_id": reply.member_id,
            "member_epoch": reply.member_epoch,
            "heartbeat_interval": reply.heartbeat_interval_ms,
            "assignment": assignment,
        }

    @answers(
        Api(
            ApiKey.SHARE_GROUP_DESCRIBE,
            (1, 1),
            needs=(
                Items(Operation.DESCRIBE, ResourceType.GROUP, "group_ids", None, results="groups"),
                guards.consumer_group_describe,
            ),
        )
    )
    async def describe(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        await self._coordinators.ready(*request.group_ids)
        operations = (
            GROUP_OPERATIONS if request.include_authorized_operations else OPERATIONS_NOT_REQUESTED
        )
        return {"groups": (self._describe(group_id, operations) for group_id in request.group_ids)}

    def _describe(self, group_id: GroupId, operations: int) -> dict[str, Any]:
        try:
            self._check_enabled()
            check_group_id(group_id)
            described = describe_share(
                self._coordinators.shard(group_id), group_id, self._metadata.image
            )
        except ApiError as error:
            return {
                "error_code": error.code,
                "error_message": str(error),
                "group_id": group_id,
                "members": (),
            }
        return {"group_id": group_id, **described, "authorized_operations": operations}

    def _check_enabled(self) -> None:
        """Raise UnsupportedVersion if the cluster has not enabled share groups."""
        if self._metadata.image.features.get(SHARE_VERSION_FEATURE, 0) < 1:
            raise UnsupportedVersion(
                f"share groups need {SHARE_VERSION_FEATURE} 1, which this cluster has not finalized"
            )

    # -- offsets

    @answers(
        Api(
            ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS,
            (0, 1),
            needs=(
                Items(Operation.DESCRIBE, ResourceType.GROUP, "groups", "group_id"),
                guards.describe_share_group_offsets,
            ),
        )
    )
    async def describe_offsets(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeShareGroupOffsets.

        A request without topics asks for all partitions that the group reads. v1 adds the lag
        (KIP-1226), and raftlog's tagged field `with_batches`.
        """
        return {
            "groups": [
                await self._described_offsets(group, with_batches=request.with_batches)
                async for group in paced(request.groups)
            ]
        }

    async def _described_offsets(self, group: Fields, *, with_batches: bool) -> dict[str, Any]:
        group_id = group.group_id
        try:
            self._check_enabled()
            await self._coordinators.ready(group_id)
            found = self._coordinators.shard(group_id).groups.get(group_id)
            read = found.states.initialized if isinstance(found, ShareGroup) else {}
            topics = self._metadata.image.topics
            if group.topics is None:
                asked = {
                    topic.name: sorted(topic.partitions)
                    for topic in read.values()
                    if topic.name in topics
                }
            else:
                asked = {topic.topic_name: list(topic.partitions) for topic in group.topics}
            places = {
                (topics[name].topic_id, number): TopicPartition(name, number)
                async for name in paced(asked)
                if name in topics
                for number in asked[name]
            }
            states = await self._offsets.summarize(group_id, places, with_batches=with_batches)
            shown = {places[place]: state async for place, state in paced(states.items())}
            has_lag = [partition for partition, state in shown.items() if _knows_lag(state)]
            ends = await self._offsets.end_offsets(has_lag)
        except ApiError as error:
            return {
                "group_id": group_id,
                "topics": (),
                "error_code": error.code,
                "error_message": str(error),
            }

        def described_partition(partition: TopicPartition) -> dict[str, Any]:
            state = shown.get(partition)
            entry = _partition(partition.partition, state, ends.get(partition))
            return entry | _batches(state) if with_batches else entry

        def described_topic(name: str) -> dict[str, Any]:
            return {
                "topic_name": name,
                "topic_id": topics[name].topic_id if name in topics else NO_UUID,
                "partitions": (
                    described_partition(TopicPartition(name, number)) for number in asked[name]
                ),
            }

        return {
            "group_id": group_id,
            "topics": map(described_topic, asked),
            "error_code": ErrorCode.none,
            "error_message": None,
        }

    @answers(Api(ApiKey.ALTER_SHARE_GROUP_OFFSETS, (0, 0), needs=(READ_GROUP, _TOPICS)))
    async def alter_offsets(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer AlterShareGroupOffsets, when the share coordinators have the new offsets.

        The group must be empty, or new.
        """
        topics = self._metadata.image.topics
        problems: dict[TopicPartition, ApiError | None] = {}
        offsets: dict[Place, Offset] = {}
        batches: dict[Place, Sequence[StateBatch]] = {}
        async for topic in paced(request.topics, may_pause=context.holds_connection):
            async for item in paced(topic.partitions, may_pause=context.holds_connection):
                partition = TopicPartition(topic.topic_name, item.partition_index)
                if (
                    topic.topic_name not in topics
                    or item.partition_index not in topics[topic.topic_name].partitions
                ):
                    problems[partition] = UnknownTopicOrPartition(
                        "This server does not host this topic-partition."
                    )
                elif item.start_offset < NO_OFFSET:
                    problems[partition] = OffsetOutOfRange(f"{item.start_offset} is not an offset.")
                elif not _has_valid_batches(item):
                    problems[partition] = InvalidRequest(
                        "State batches must follow the start offset in order, with stored states."
                    )
                else:
                    place = topics[topic.topic_name].topic_id, item.partition_index
                    offsets[place] = item.start_offset
                    batches[place] = [StateBatch(**vars(each)) for each in item.state_batches]

        try:
            self._check_enabled()
            check_group_id(request.group_id)
            errors = (
                await self._offsets.alter(request.group_id, offsets, batches) if offsets else {}
            )
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error), "responses": ()}
        stored = []
        async for (topic_id, number), problem in paced(errors.items()):
            name = self._metadata.image.topic_names.get(topic_id, "")
            problems[TopicPartition(name, number)] = problem
            if problem is None:
                stored.append((name, number, offsets[topic_id, number]))
        if stored:
            self._resets.note(context, request.group_id, stored)
        return {
            "error_code": ErrorCode.none,
            "responses": (_altered(topic, topics, problems) for topic in request.topics),
        }

    @answers(
        Api(
            ApiKey.DELETE_SHARE_GROUP_OFFSETS,
            (0, 0),
            needs=(Need(Operation.DELETE, ResourceType.GROUP, "group_id"), _TOPICS),
        )
    )
    async def delete_offsets(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DeleteShareGroupOffsets, when the share coordinators have deleted the states.

        The group must be empty.
        """
        names = [topic.topic_name for topic in request.topics]
        topics = self._metadata.image.topics
        try:
            self._check_enabled()
            check_group_id(request.group_id)
            deleted = await self._offsets.delete(request.group_id, names)
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error), "responses": ()}
        responses = []
        async for name in paced(names):
            problem: ApiError | None
            if name not in topics:
                problem = UnknownTopicOrPartition("This server does not host this topic-partition.")
            elif topics[name].topic_id in deleted:
                problem = deleted[topics[name].topic_id]
            else:
                problem = UnknownTopicOrPartition("There is no offset information to delete.")
            topic_id = topics[name].topic_id if name in topics else NO_UUID
            responses.append({"topic_name": name, "topic_id": topic_id, **_result(problem)})
        done = (each["topic_name"] for each in responses if not each["error_code"])
        log_deleted_offsets(context, request.group_id, done)
        return {"error_code": ErrorCode.none, "responses": responses}


def _result(problem: ApiError | None) -> dict[str, Any]:
    return {
        "error_code": ErrorCode.none if problem is None else problem.code,
        "error_message": None if problem is None else str(problem),
    }


def _altered(
    topic: Fields, topics: Mapping[str, Any], problems: Mapping[TopicPartition, ApiError | None]
) -> dict[str, Any]:
    name = topic.topic_name
    partitions = (
        {
            "partition_index": item.partition_index,
            **_result(problems.get(TopicPartition(name, item.partition_index))),
        }
        for item in topic.partitions
    )
    return {
        "topic_name": name,
        "topic_id": topics[name].topic_id if name in topics else NO_UUID,
        "partitions": partitions,
    }


def _has_valid_batches(item: Fields) -> bool:
    starts = (item.start_offset, *(each.last_offset + 1 for each in item.state_batches))
    return all(
        0 <= start <= each.first_offset <= each.last_offset < OFFSET_END
        and each.delivery_state in STORED_STATES
        and each.delivery_count >= 0
        for start, each in zip(starts, item.state_batches, strict=False)
    )


def _batches(state: StoredState | ApiError | None) -> dict[str, Any]:
    """Return the fields for `with_batches`. A mirror must not mistake an error for no state."""
    if not isinstance(state, StoredState):
        return _result(state)
    return {"has_batches": True, "state_batches": [each._asdict() for each in state.state_batches]}


def _knows_lag(state: StoredState | ApiError) -> bool:
    return (
        isinstance(state, StoredState)
        and state.start_offset != NO_OFFSET
        and state.delivery_complete_count != NO_COUNT
    )


def _partition(
    number: int, state: StoredState | ApiError | None, end: Offset | ApiError | None
) -> dict[str, Any]:
    """Return a partition as the response shows it.

    As in Kafka, one without a state has the offset -1.
    """
    if isinstance(end, ApiError):
        return {
            "partition_index": number,
            "start_offset": 0,
            "leader_epoch": 0,
            "lag": NO_LAG,
            **_result(end),
        }
    if not isinstance(state, StoredState):
        return {
            "partition_index": number,
            "start_offset": NO_OFFSET,
            "leader_epoch": 0,
            "lag": NO_LAG,
            **_result(None),
        }
    lag = (
        NO_LAG if end is None else max(0, end - state.start_offset - state.delivery_complete_count)
    )
    return {
        "partition_index": number,
        "start_offset": state.start_offset,
        "leader_epoch": state.leader_epoch,
        "lag": lag,
        **_result(None),
    }
