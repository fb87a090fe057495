"""Groups of Kafka Streams (KIP-1071).

As in Kafka, the error is UNSUPPORTED_VERSION while the feature streams.version is below 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from raftlog.base.config.group import StreamsGroupConfig
from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRequest,
    InvalidTopic,
    StreamsInvalidTopology,
    UnsupportedVersion,
)
from raftlog.base.ids import INTERNAL_TOPICS, TopicName
from raftlog.base.protocol.acls import (
    GROUP_OPERATIONS,
    OPERATIONS_NOT_REQUESTED,
    Operation,
    ResourceType,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.core.coordinators.groups.members import JOIN_EPOCH
from raftlog.node.core.coordinators.groups.streams.descriptions import (
    NOT_REQUESTED,
    describe_topology,
    store_description,
)
from raftlog.node.core.coordinators.groups.streams.heartbeat import (
    check_heartbeat,
    streams_heartbeat,
)
from raftlog.node.core.coordinators.groups.streams.records import (
    ClientTag,
    Endpoint,
    Task,
    TaskSets,
)
from raftlog.node.core.coordinators.groups.streams.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.streams.topics import StatusCode
from raftlog.node.core.coordinators.groups.streams.topology import TopicInfo, topology_of
from raftlog.node.core.coordinators.groups.views import describe_streams, tasks_by_role
from raftlog.node.core.metadata.features import STREAMS_VERSION_FEATURE
from raftlog.node.core.metadata.records import RESOURCE_GROUP
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.groups import check_group_id, client_host
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.authorization.needs import READ_GROUP
from raftlog.node.server.dispatch.api import Api, answers

INT32_MAX: Final = 2**31 - 1
REFUSALS_SHOWN_MAX: Final = 3


class StreamsGroupHandlers:
    """Passes the requests on to the coordinators on this broker."""

    def __init__(
        self,
        settings: Settings,
        *,
        coordinators: GroupCoordinators,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
        access: Access | None = None,
    ) -> None:
        self._settings = settings
        self._coordinators = coordinators
        self._metadata = metadata
        self._auto_topics = auto_topics
        self._access = access

    @answers(
        Api(
            ApiKey.STREAMS_GROUP_HEARTBEAT,
            (0, 1),
            needs=(READ_GROUP, guards.streams_group_heartbeat),
        )
    )
    async def heartbeat(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer StreamsGroupHeartbeat, when its changes are committed.

        Internal topics that are missing are created afterwards.
        """
        group_id = request.group_id
        try:
            self._check_enabled()
            asked = _heartbeat_request(context, request)
            check_heartbeat(group_id, asked)
            reply = await self._coordinators.decide(
                group_id, lambda shard, context: streams_heartbeat(shard, group_id, asked, context)
            )
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error)}
        missing = self._create(context, reply.missing_topics) if reply.missing_topics else ""
        return _heartbeat_response(reply, missing, version=context.api_version)

    def _create(self, context: RequestContext, missing: Sequence[TopicInfo]) -> str:
        """Begin to create the missing internal topics, if the client may create all of them.

        Return the text to append to the status MISSING_INTERNAL_TOPICS. It is empty unless a topic
        is denied or its creation has failed.
        """
        access = self._access
        names = [topic.name for topic in missing]
        if access is not None and not access.allows(
            context, Operation.CREATE, ResourceType.CLUSTER, is_logged=False
        ):
            denied = [
                name
                for name in names
                if not access.allows(context, Operation.CREATE, ResourceType.TOPIC, name)
            ]
            if denied:
                return f"; Unauthorized to CREATE on topics {', '.join(denied)}."
        refusals = self._auto_topics.create_configured(
            [
                {
                    "name": topic.name,
                    "num_partitions": topic.partitions,
                    "replication_factor": topic.replication_factor or -1,
                    "assignments": [],
                    "configs": [
                        {"name": config.key, "value": config.value} for config in topic.configs
                    ],
                }
                for topic in missing
            ],
            client=context,
        )
        if not refusals:
            return ""
        shown = ", ".join(
            f"{name} ({reason})" for name, reason in list(refusals.items())[:REFUSALS_SHOWN_MAX]
        )
        more = (
            f" and {len(refusals) - REFUSALS_SHOWN_MAX} more"
            if len(refusals) > REFUSALS_SHOWN_MAX
            else ""
        )
        return f"; Creation failed: {shown}{more}."

    @answers(
        Api(
            ApiKey.STREAMS_GROUP_DESCRIBE,
            (0, 1),
            needs=(
                Items(Operation.DESCRIBE, ResourceType.GROUP, "group_ids", None, results="groups"),
                guards.streams_group_describe,
            ),
        )
    )
    async def describe(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer StreamsGroupDescribe. v1 adds the assignor and the topology's description."""
        await self._coordinators.ready(*request.group_ids)
        operations = (
            GROUP_OPERATIONS if request.include_authorized_operations else OPERATIONS_NOT_REQUESTED
        )
        with_topology = context.api_version >= 1 and request.include_topology_description
        return {
            "groups": (
                self._describe(context.api_version, group_id, operations, with_topology)
                for group_id in request.group_ids
            )
        }

    def _describe(
        self, version: int, group_id: str, operations: int, with_topology: bool
    ) -> dict[str, Any]:
        try:
            self._check_enabled()
            check_group_id(group_id)
            shard = self._coordinators.shard(group_id)
            described = {
                "group_id": group_id,
                **describe_streams(shard, group_id),
                "authorized_operations": operations,
            }
        except ApiError as error:
            return {
                "error_code": error.code,
                "error_message": str(error),
                "group_id": group_id,
                "members": (),
            }
        if version >= 1:
            config = StreamsGroupConfig.of(
                self._settings, self._metadata.image.configs.get((RESOURCE_GROUP, group_id)) or {}
            )
            status, description = (
                describe_topology(shard, group_id) if with_topology else (NOT_REQUESTED, None)
            )
            described["assignor_name"] = (
                config.assignor_name or self._settings.group_streams_assignors[0]
            )
            described |= {
                "topology_description": description,
                "topology_description_status": status,
            }
        return described

    @answers(
        Api(
            ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE,
            (0, 0),
            needs=READ_GROUP,
            differs="Brokers keep the descriptions in memory. Kafka needs a plugin for them.",
        )
    )
    async def update_description(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer StreamsGroupTopologyDescriptionUpdate.

        A member sends a human-readable description of its application's topology.
        """
        group_id = request.group_id
        member_id = request.member_id
        epoch = request.topology_epoch
        description = request.topology_description
        try:
            self._check_enabled()
            for name, text in (("MemberId", member_id), ("GroupId", group_id)):
                if not text.strip():
                    raise InvalidRequest(f"{name} can't be empty.")
            await self._coordinators.decide(
                group_id,
                lambda shard, _: store_description(
                    shard, group_id, member_id, topology_epoch=epoch, description=description
                ),
            )
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error)}
        return {"error_code": ErrorCode.none}

    def _check_enabled(self) -> None:
        """Raise UnsupportedVersion if the cluster has not enabled the streams protocol."""
        if self._metadata.image.features.get(STREAMS_VERSION_FEATURE, 0) < 1:
            raise UnsupportedVersion(
                f"the streams protocol needs {STREAMS_VERSION_FEATURE} 1, "
                "which this cluster has not finalized"
            )


def _heartbeat_request(context: RequestContext, request: Fields) -> HeartbeatRequest:
    """Convert a decoded heartbeat. Raises InvalidRequest, StreamsInvalidTopology."""
    owned = [
        _tasks(ids)
        for ids in (request.active_tasks, request.standby_tasks, request.warmup_tasks)
        if ids is not None
    ]
    if len(owned) not in (0, 3) and request.member_epoch != JOIN_EPOCH:
        raise InvalidRequest("If one task-type is non-null, all must be non-null.")
    owned_tasks = None
    if len(owned) == 3:
        active, standby, warmup = owned
        owned_tasks = TaskSets(active=active, standby=standby, warmup=warmup)

    topology = None if request.topology is None else topology_of(request.topology)
    if topology is not None:
        sinks = (each.repartition_sinks for each in topology.subtopologies)
        _check_names(topology.required_topics().union(*sinks))

    endpoint = request.user_endpoint
    client_tags = None
    if request.client_tags is not None:
        client_tags = tuple(sorted(ClientTag(tag.key, tag.value) for tag in request.client_tags))
    return HeartbeatRequest(
        member_id=request.member_id,
        member_epoch=request.member_epoch,
        endpoint_epoch=request.endpoint_information_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=request.rebalance_timeout,
        topology=topology,
        owned=owned_tasks,
        process_id=request.process_id,
        endpoint=None if endpoint is None else Endpoint(endpoint.host, endpoint.port),
        client_tags=client_tags,
        task_offsets=_offsets(request.task_offsets),
        task_end_offsets=_offsets(request.task_end_offsets),
        shutdown=request.shutdown_application,
        client_id=context.client_id or "",
        client_host=client_host(context),
        version=context.api_version,
    )


def _check_names(names: Iterable[TopicName]) -> None:
    """Raise StreamsInvalidTopology if a name is invalid, or is that of a Kafka internal topic."""
    prohibited = []
    illegal = []
    for name in sorted(names):
        if name in INTERNAL_TOPICS:
            prohibited.append(name)
        try:
            check_topic_name(name)
        except InvalidTopic:
            illegal.append(name)
    if prohibited:
        raise StreamsInvalidTopology(
            f"Use of Kafka internal topics {','.join(prohibited)} in a Kafka Streams "
            "topology is prohibited."
        )
    if illegal:
        raise StreamsInvalidTopology(f"Topic names {','.join(illegal)} are not valid topic names.")


def _tasks(ids: Iterable[Fields]) -> frozenset[Task]:
    return frozenset(
        Task(each.subtopology_id, partition) for each in ids for partition in each.partitions
    )


def _offsets(items: Sequence[Fields] | None) -> Mapping[Task, int] | None:
    """Return the offset of each task. Raises InvalidRequest if a task is listed twice."""
    if items is None:
        return None
    offsets = {Task(each.subtopology_id, each.partition): each.offset for each in items}
    if len(offsets) < len(items):
        raise InvalidRequest(
            "Task offsets contain a duplicate entry for a subtopology and partition."
        )
    return offsets


def _heartbeat_response(reply: HeartbeatReply, missing: str, *, version: int) -> Mapping[str, Any]:
    """Return the response fields. `missing` is appended to the status MISSING_INTERNAL_TOPICS."""
    statuses = [
        {
            "status_code": status.code,
            "status_detail": status.detail
            + (missing if status.code is StatusCode.MISSING_INTERNAL_TOPICS else ""),
        }
        for status in reply.statuses
    ]
    response: dict[str, Any] = {
        "error_code": ErrorCode.none,
        "member_id": reply.member_id,
        "member_epoch": reply.member_epoch,
        "heartbeat_interval": reply.heartbeat_interval_ms,
        "task_offset_interval": reply.task_offset_interval_ms,
        "status": statuses,
        "endpoint_information_epoch": reply.endpoint_epoch,
        "partitions_by_user_endpoint": reply.endpoints,
        **(
            {"active_tasks": None, "standby_tasks": None, "warmup_tasks": None}
            if reply.tasks is None
            else tasks_by_role(reply.tasks)
        ),
    }
    if version >= 1:
        response["acceptable_recovery_lag"] = reply.acceptable_recovery_lag
        response["topology_description_required"] = reply.needs_description
    else:
        response["acceptable_recovery_lag_legacy"] = min(reply.acceptable_recovery_lag, INT32_MAX)
    return response
