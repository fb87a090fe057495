"""The permissions to create and to describe delegation tokens. Source: KIP-48, KIP-373."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any

from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.messages import Fields
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.answers import Handler, handled
from raftlog.node.server.authorization.access import Access


def create_token(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any] | Awaitable[Mapping[str, Any]]:
    """Require CREATE_TOKENS on the owner if the token is for another user."""
    name = getattr(request, "owner_principal_name", None)
    owner = f"{request.owner_principal_type}:{name}" if name else str(context.principal)
    if owner != str(context.principal):
        access.require(context, Operation.CREATE_TOKENS, ResourceType.USER, owner)
    return handler(context, request)


async def describe_tokens(
    access: Access, handler: Handler, context: RequestContext, request: Fields
) -> Mapping[str, Any]:
    """Show only the tokens that the client owns, may renew, or is authorized to describe."""
    reply = dict(await handled(handler, context, request))
    own = {"principal_type": context.principal.kind, "principal_name": context.principal.name}

    def is_shown(token: Mapping[str, Any]) -> bool:
        owner = f"{token['principal_type']}:{token['principal_name']}"
        return (
            owner == str(context.principal)
            or own in token["renewers"]
            or access.allows(
                context,
                Operation.DESCRIBE,
                ResourceType.DELEGATION_TOKEN,
                token["token_id"],
                is_logged=False,
            )
            or access.allows(
                context, Operation.DESCRIBE_TOKENS, ResourceType.USER, owner, is_logged=False
            )
        )

    reply["tokens"] = [token for token in reply["tokens"] if is_shown(token)]
    return reply
