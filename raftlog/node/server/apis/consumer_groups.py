"""Groups of the consumer protocol (KIP-848).

As in Kafka, the error is UNSUPPORTED_VERSION while the feature group.version is below 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, ErrorCode, UnsupportedVersion
from raftlog.base.protocol.acls import (
    GROUP_OPERATIONS,
    OPERATIONS_NOT_REQUESTED,
    Operation,
    ResourceType,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.core.coordinators.groups.consumer.heartbeat import (
    check_heartbeat,
    consumer_heartbeat,
)
from raftlog.node.core.coordinators.groups.consumer.records import Partitions
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatRequest
from raftlog.node.core.coordinators.groups.views import by_topic_id, describe_consumers
from raftlog.node.core.metadata.features import GROUP_VERSION_FEATURE
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.groups import check_group_id, client_host
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.authorization.needs import READ_GROUP
from raftlog.node.server.dispatch.api import Api, answers


class ConsumerGroupHandlers:
    """Passes the requests on to the coordinators on this broker."""

    def __init__(
        self,
        settings: Settings,
        *,
        coordinators: GroupCoordinators,
        metadata: MetadataFollower,
        access: Access | None = None,
    ) -> None:
        self._settings = settings
        self._coordinators = coordinators
        self._metadata = metadata
        self._access = access

    @answers(
        Api(
            ApiKey.CONSUMER_GROUP_HEARTBEAT,
            (0, 1),
            needs=(READ_GROUP, guards.consumer_group_heartbeat),
        )
    )
    async def heartbeat(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ConsumerGroupHeartbeat, when its changes are committed.

        v1 adds subscriptions by regular expression (KIP-848).
        """
        version = context.api_version
        subscribed = request.subscribed_topic_names
        asked = HeartbeatRequest(
            member_id=request.member_id,
            member_epoch=request.member_epoch,
            instance_id=request.instance_id,
            rack_id=request.rack_id,
            rebalance_timeout_ms=request.rebalance_timeout,
            topics=None if subscribed is None else tuple(sorted(set(subscribed))),
            regex=request.subscribed_topic_regex if version >= 1 else None,
            server_assignor=request.server_assignor,
            owned=None if request.topic_partitions is None else _owned(request.topic_partitions),
            client_id=context.client_id or "",
            client_host=client_host(context),
            version=version,
            may_see=None if self._access is None else partial(self._access.describes, context),
        )
        try:
            self._check_enabled()
            check_heartbeat(request.group_id, asked, self._settings)
            reply = await self._coordinators.decide(
                request.group_id,
                lambda shard, context: consumer_heartbeat(shard, request.group_id, asked, context),
            )
        except ApiError as error:
            return {"error_code": error.code, "error_message": str(error)}
        assignment = (
            None
            if reply.assignment is None
            else {"topic_partitions": by_topic_id(reply.assignment)}
        )
        return {
            "error_code": ErrorCode.none,
            "member_id": reply.member_id,
            "member_epoch": reply.member_epoch,
            "heartbeat_interval": reply.heartbeat_interval_ms,
            "assignment": assignment,
        }

    @answers(
        Api(
            ApiKey.CONSUMER_GROUP_DESCRIBE,
            (0, 1),
            needs=(
                Items(Operation.DESCRIBE, ResourceType.GROUP, "group_ids", None, results="groups"),
                guards.consumer_group_describe,
            ),
        )
    )
    async def describe(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ConsumerGroupDescribe. v1 adds member types (KIP-1099)."""
        await self._coordinators.ready(*request.group_ids)
        operations = (
            GROUP_OPERATIONS if request.include_authorized_operations else OPERATIONS_NOT_REQUESTED
        )
        return {"groups": (self._describe(group_id, operations) for group_id in request.group_ids)}

    def _describe(self, group_id: str, operations: int) -> dict[str, Any]:
        try:
            self._check_enabled()
            check_group_id(group_id)
            shard = self._coordinators.shard(group_id)
            assignors = self._settings.group_consumer_assignors
            described = describe_consumers(
                shard, group_id, self._metadata.image, default_assignor=assignors[0]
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
        """Raise UnsupportedVersion if the cluster has not enabled the consumer protocol."""
        if self._metadata.image.features.get(GROUP_VERSION_FEATURE, 0) < 1:
            raise UnsupportedVersion(
                f"the consumer protocol needs {GROUP_VERSION_FEATURE} 1, "
                "which this cluster has not finalized"
            )


def _owned(topics: tuple[Fields, ...]) -> Partitions:
    owned: dict[Any, frozenset[int]] = {}
    for topic in topics:
        owned[topic.topic_id] = owned.get(topic.topic_id, frozenset()).union(topic.partitions)
    return {topic_id: numbers for topic_id, numbers in owned.items() if numbers}
