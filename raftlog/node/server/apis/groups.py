"""Groups of the classic protocol, and ListGroups and DeleteGroups for groups of all types."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    CoordinatorLoadInProgress,
    ErrorCode,
    GroupIdNotFound,
    InconsistentGroupProtocol,
    InvalidGroupId,
    RequestTimedOut,
    UnknownMemberId,
)
from raftlog.base.protocol.acls import (
    GROUP_OPERATIONS,
    OPERATIONS_NOT_REQUESTED,
    Operation,
    ResourceType,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.consumer_protocol import CONSUMER_PROTOCOL_TYPE, read_subscribed_topics
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.broker.coordinators.share_offsets import ShareOffsets
from raftlog.node.core.coordinators.groups.classic.group import NO_MEMBER_ID, MemberProtocol
from raftlog.node.core.coordinators.groups.classic.rebalance import check_join
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.views import describe_classic, list_groups
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.audit import log_change
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.authorization.needs import READ_GROUP
from raftlog.node.server.dispatch.api import Api, answers

DEAD: Final = "Dead"  # The state of a group that does not exist.
TOPICS_WAIT_MS: Final = 3_000  # Kafka's default of `group.initial.rebalance.delay.ms`.
AWAITED_TOPICS_MAX: Final = 100  # Per subscription. Each new image is checked for them.


class GroupHandlers:
    """Passes the requests on to the coordinators on this broker."""

    def __init__(
        self,
        settings: Settings,
        *,
        coordinators: GroupCoordinators,
        share_offsets: ShareOffsets,
        metadata: MetadataFollower,
        access: Access | None = None,
    ) -> None:
        self._settings = settings
        self._coordinators = coordinators
        self._share_offsets = share_offsets
        self._metadata = metadata
        self._access = access

    # -- membership

    @answers(
        Api(
            ApiKey.JOIN_GROUP,
            (0, 9),
            needs=READ_GROUP,
            differs="A new consumer waits up to 3 s for topics that do not exist yet.",
        )
    )
    async def join_group(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer JoinGroup, when the generation is complete.

        Source: KIP-62, KIP-345, KIP-394, KIP-814.
        """
        version = context.api_version
        # If a protocol is named twice, its first entry counts.
        protocols = {
            protocol.name: MemberProtocol(protocol.name, bytes(protocol.metadata))
            for protocol in reversed(request.protocols)
        }
        join = JoinRequest(
            member_id=request.member_id,
            group_instance_id=request.group_instance_id,
            client_id=context.client_id or "",
            client_host=client_host(context),
            session_timeout_ms=request.session_timeout,
            rebalance_timeout_ms=(
                request.session_timeout if version == 0 else request.rebalance_timeout
            ),
            protocol_type=request.protocol_type,
            protocols=tuple(reversed(protocols.values())),
            member_id_required=version >= 4,
            can_skip_assignment=version >= 9,
        )
        try:
            check_group_id(request.group_id)
            check_join(join, self._settings)
            if join.member_id == NO_MEMBER_ID:
                await self._wait_for_topics(context, join)
            reply = await self._coordinators.decide(
                request.group_id, lambda shard, context: shard.join(request.group_id, join, context)
            )
        except ApiError as error:
            reply = JoinReply(error=error.code, member_id=request.member_id)
        members = [
            {
                "member_id": one.member_id,
                "group_instance_id": one.group_instance_id,
                "metadata": one.metadata,
            }
            for one in reply.members
        ]
        return {
            "error_code": reply.error,
            "generation_id": reply.generation,
            "protocol_type": reply.protocol_type,
            "protocol_name": reply.protocol if version >= 7 else reply.protocol or "",
            "leader": reply.leader,
            "skip_assignment": reply.skip_assignment,
            "member_id": reply.member_id,
            "members": members,
        }

    async def _wait_for_topics(self, context: RequestContext, join: JoinRequest) -> None:
        """Wait a moment if a new consumer subscribes to topics that do not exist yet.

        kafka-go looks its topics up only once, right after the join. With Kafka, the initial
        rebalance delay lets a producer that starts at the same time create them first.
        """
        if join.protocol_type != CONSUMER_PROTOCOL_TYPE or not join.protocols:
            return
        try:
            topics = read_subscribed_topics(join.protocols[0].metadata)[:AWAITED_TOPICS_MAX]
        except ValueError:
            return
        # The wait must not reveal whether a topic exists that the client may not see.
        access = self._access
        awaited = [topic for topic in topics if access is None or access.describes(context, topic)]
        # A consumer that ends meanwhile must not join, or its group would wait for it.
        context.cancel_on_close = True
        with contextlib.suppress(RequestTimedOut):
            await self._metadata.wait_for(
                lambda image: all(topic in image.topics for topic in awaited),
                timeout_ms=min(TOPICS_WAIT_MS, join.rebalance_timeout_ms),
            )
        context.cancel_on_close = False

    @answers(Api(ApiKey.SYNC_GROUP, (0, 5), needs=READ_GROUP))
    async def sync_group(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer SyncGroup, when the assignment is committed. Raises InconsistentGroupProtocol."""
        if context.api_version >= 5 and None in (request.protocol_type, request.protocol_name):
            raise InconsistentGroupProtocol("SyncGroup needs a protocol type and a protocol name")
        sync = SyncRequest(
            member_id=request.member_id,
            group_instance_id=request.group_instance_id,
            generation=request.generation_id,
            protocol_type=request.protocol_type,
            protocol=request.protocol_name,
            assignments={item.member_id: bytes(item.assignment) for item in request.assignments},
        )
        try:
            check_group_id(request.group_id)
            reply = await self._coordinators.decide(
                request.group_id, lambda shard, context: shard.sync(request.group_id, sync, context)
            )
        except ApiError as error:
            reply = SyncReply(error=error.code)
        return {
            "error_code": reply.error,
            "protocol_type": reply.protocol_type,
            "protocol_name": reply.protocol,
            "assignment": reply.assignment,
        }

    @answers(Api(ApiKey.HEARTBEAT, (0, 4), needs=READ_GROUP))
    async def heartbeat(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer Heartbeat. A coordinator that is loading accepts it, so that its members stay."""
        group_id = request.group_id
        identity = MemberIdentity(request.member_id, request.group_instance_id)
        generation = request.generation_id
        try:
            check_group_id(group_id)
            await self._coordinators.decide(
                group_id,
                lambda shard, context: shard.heartbeat(group_id, identity, generation, context),
            )
        except CoordinatorLoadInProgress:
            pass
        except ApiError as error:
            return {"error_code": error.code}
        return {"error_code": ErrorCode.none}

    @answers(Api(ApiKey.LEAVE_GROUP, (0, 5), needs=READ_GROUP))
    async def leave_group(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer LeaveGroup: one member below v3, several from v3.

        Source: KIP-345, KIP-800 (reasons).
        """
        is_batched = context.api_version >= 3
        members = [MemberIdentity(request.member_id, None)]
        if is_batched:
            members = [
                MemberIdentity(member.member_id, member.group_instance_id)
                for member in request.members
            ]
        try:
            check_group_id(request.group_id)
            codes = await self._coordinators.decide(
                request.group_id,
                lambda shard, context: shard.leave(request.group_id, members, context),
            )
        except UnknownMemberId as error:
            codes = [error.code] * len(members)
        except ApiError as error:
            return {"error_code": error.code, "members": ()}
        if not is_batched:
            return {"error_code": codes[0]}
        answers = [
            {
                "member_id": member.member_id,
                "group_instance_id": member.group_instance_id,
                "error_code": code,
            }
            for member, code in zip(members, codes, strict=True)
        ]
        return {"error_code": ErrorCode.none, "members": answers}

    # -- views

    @answers(Api(ApiKey.LIST_GROUPS, (0, 5), needs=guards.list_groups))
    async def list_groups(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ListGroups with the groups that this broker coordinates.

        The filters for states (v4, KIP-518) and types (v5, KIP-848) are case-insensitive.
        """
        states = frozenset(state.lower() for state in request.states_filter or ())
        types = frozenset(kind.lower() for kind in request.types_filter or ())
        try:
            groups = await self._coordinators.collect(
                lambda shard: list_groups(shard, states=states, types=types)
            )
        except ApiError as error:
            return {"error_code": error.code, "groups": ()}
        return {"error_code": ErrorCode.none, "groups": groups}

    @answers(
        Api(
            ApiKey.DESCRIBE_GROUPS,
            (0, 6),
            needs=(
                Items(Operation.DESCRIBE, ResourceType.GROUP, "groups", None),
                guards.describe_groups,
            ),
        )
    )
    async def describe_groups(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DescribeGroups. An unknown group is dead, and from v6 not found (KIP-1043)."""
        await self._coordinators.ready(*request.groups)
        operations = (
            GROUP_OPERATIONS if request.include_authorized_operations else OPERATIONS_NOT_REQUESTED
        )
        return {
            "groups": (
                self._describe(context.api_version, group_id, operations)
                for group_id in request.groups
            )
        }

    def _describe(self, version: int, group_id: str, operations: int) -> dict[str, Any]:
        try:
            described = describe_classic(self._coordinators.shard(group_id), group_id)
        except GroupIdNotFound as error:
            if version < 6:
                return {
                    "group_id": group_id,
                    "group_state": DEAD,
                    "authorized_operations": operations,
                }
            return {
                "group_id": group_id,
                "group_state": DEAD,
                "error_code": error.code,
                "error_message": str(error),
            }
        except ApiError as error:
            return {"group_id": group_id, "error_code": error.code, "error_message": str(error)}
        return {"group_id": group_id, **described, "authorized_operations": operations}

    @answers(
        Api(
            ApiKey.DELETE_GROUPS,
            (0, 3),
            needs=Items(
                Operation.DELETE, ResourceType.GROUP, "groups_names", None, results="results"
            ),
        )
    )
    async def delete_groups(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DeleteGroups. Only empty groups can be deleted. Their offsets are deleted, too."""
        group_ids = paced(dict.fromkeys(request.groups_names), may_pause=context.holds_connection)
        results = [await self._delete(group_id) async for group_id in group_ids]
        deleted = (each["group_id"] for each in results if not each["error_code"])
        log_change(context, "groups are deleted", deleted)
        return {"results": results}

    async def _delete(self, group_id: str) -> dict[str, Any]:
        try:
            await self._coordinators.ready(group_id)
            if isinstance(self._coordinators.shard(group_id).groups.get(group_id), ShareGroup):
                # The share coordinators hold the offsets. The group stays until they have deleted
                # all of them, so that a failed request can be retried.
                errors = await self._share_offsets.delete(group_id)
                problem = next(filter(None, errors.values()), None)
                if problem is not None:
                    raise problem
            await self._coordinators.decide(group_id, lambda shard, _: shard.delete_group(group_id))
        except ApiError as error:
            return {"group_id": group_id, "error_code": error.code, "error_message": str(error)}
        return {"group_id": group_id, "error_code": ErrorCode.none}


def check_group_id(group_id: str) -> None:
    """Raise InvalidGroupId if the id is empty."""
    if not group_id:
        raise InvalidGroupId("the group id is empty")


def client_host(context: RequestContext) -> str:
    """Return a client's address as Kafka shows it."""
    return "/" + context.client_host
