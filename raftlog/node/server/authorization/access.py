"""Asks the authorizer about requests, and logs the denied ones."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from raftlog.base.config.node import Settings, super_users_of
from raftlog.base.errors import ApiError, ErrorCode, error_for
from raftlog.base.ids import NO_UUID, TopicId, TopicName
from raftlog.base.protocol.acls import (
    CLUSTER_NAME,
    CLUSTER_OPERATIONS,
    GROUP_OPERATIONS,
    TOPIC_OPERATIONS,
    Operation,
    ResourceType,
)
from raftlog.base.protocol.apis import api_name
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.security.authorizer import Authorizer
from raftlog.node.network.connection import RequestContext

# The number of changed ACLs that are indexed in one turn of the event loop. A start has many.
ACLS_PER_TURN: Final = 1000
# Characters of a name in the log: as many as the name of a topic can have.
LOGGED_NAME_MAX: Final = 249

_ERRORS: Final = {
    ResourceType.TOPIC: ErrorCode.topic_authorization_failed,
    ResourceType.GROUP: ErrorCode.group_authorization_failed,
    ResourceType.CLUSTER: ErrorCode.cluster_authorization_failed,
    ResourceType.TRANSACTIONAL_ID: ErrorCode.transactional_id_authorization_failed,
    ResourceType.DELEGATION_TOKEN: ErrorCode.delegation_token_authorization_failed,
    ResourceType.USER: ErrorCode.delegation_token_authorization_failed,
}

_OPERATIONS: Final = {
    ResourceType.TOPIC: TOPIC_OPERATIONS,
    ResourceType.GROUP: GROUP_OPERATIONS,
    ResourceType.CLUSTER: CLUSTER_OPERATIONS,
}

denials = logging.getLogger("raftlog.authorizer")


class Access:
    """The authorizer of a node. `follow` must get each new image of the metadata."""

    def __init__(self, settings: Settings) -> None:
        self.image = MetadataImage()
        # True if a Metadata request can create the topics that it names.
        self.creates_topics = settings.auto_create_topics_enable
        self._authorizer = Authorizer(
            super_users=super_users_of(settings.super_users),
            allow_without_acl=settings.allow_everyone_if_no_acl_found,
        )
        self._is_loaded = False
        # A token that is replaced whenever the ACLs change. The fast paths of Produce and Fetch
        # cache their decisions, and compare this token to learn that they are out of date.
        self.acls = object()

    def follow(self, image: MetadataImage, delta: MetadataDelta) -> None:
        self.image = image
        if delta.changed_acls or not self._is_loaded:
            self._authorizer.follow(
                image.acls, delta.changed_acls if self._is_loaded else image.acls
            )
            self._is_loaded = True
            self.acls = object()
            self._index_changed_acls()

    def _index_changed_acls(self) -> None:
        # No decision uses outdated ACLs meanwhile: the authorizer indexes the rest on demand.
        if self._authorizer.take_over(ACLS_PER_TURN):
            asyncio.get_running_loop().call_soon(self._index_changed_acls)

    def allows(
        self,
        context: RequestContext,
        operation: Operation,
        resource_type: ResourceType,
        name: str | None = CLUSTER_NAME,
        *,
        is_logged: bool = True,
    ) -> bool:
        """Return whether the sender of a request may do this.

        The name None means any resource of the type.

        A denial is logged unless `is_logged` is False. Pass False if the client has not named the
        resource itself, or if another permission would also be enough.
        """
        allowed = self._authorizer.allows(
            context.principal, context.client_host, operation, resource_type, name
        )
        if not allowed and is_logged:
            shown = "any" if name is None else repr(name[:LOGGED_NAME_MAX])
            what = f"{operation.name} on {resource_type.name} {shown}"
            who = repr(str(context.principal)[:LOGGED_NAME_MAX])
            denials.info(
                "denied %s from %s: %s for %s",
                who,
                context.client_host,
                what,
                api_name(context.api_key),
            )
        return allowed

    def may_produce(
        self, context: RequestContext, topic: TopicName, transactional_id: str | None
    ) -> bool:
        """Return whether the sender may write to a topic.

        Nothing is logged: `require` will refuse the request.
        """
        if not self.allows(context, Operation.WRITE, ResourceType.TOPIC, topic, is_logged=False):
            return False
        return transactional_id is None or self.allows(
            context,
            Operation.WRITE,
            ResourceType.TRANSACTIONAL_ID,
            transactional_id,
            is_logged=False,
        )

    def describes(self, context: RequestContext, topic: TopicName) -> bool:
        """Return whether the sender may see a topic that it has not named itself."""
        return self.allows(context, Operation.DESCRIBE, ResourceType.TOPIC, topic, is_logged=False)

    def require(
        self,
        context: RequestContext,
        operation: Operation,
        resource_type: ResourceType,
        name: str = CLUSTER_NAME,
    ) -> None:
        """Raise the resource's authorization error if the sender may not do this."""
        if not self.allows(context, operation, resource_type, name):
            raise denied(resource_type)

    def operations(
        self, context: RequestContext, resource_type: ResourceType, name: str = CLUSTER_NAME
    ) -> int:
        """Return the sender's authorized operations on a resource, as a bit field."""
        operations = [
            operation for operation in Operation if _OPERATIONS[resource_type] >> operation & 1
        ]
        return sum(
            1 << operation
            for operation in operations
            if self.allows(context, operation, resource_type, name, is_logged=False)
        )

    def topic_name(self, topic_id: TopicId) -> TopicName | None:
        return None if topic_id == NO_UUID else self.image.topic_names.get(topic_id)


def denied(resource_type: ResourceType) -> ApiError:
    """Return the error for a denied resource, with Kafka's message."""
    code = _ERRORS[resource_type]
    return error_for(code, f"{code.name.replace('_', ' ').capitalize()}.")
