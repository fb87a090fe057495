"""How an API declares the permissions that a request needs.

`Api.needs` is one of the following, or a tuple of several. They are checked in this order:

1. An `Operation` is a permission for the cluster.
2. A `Need` is a permission for one resource that the request names.
3. `Items` is a permission for each item in an array of the request.
4. A `Guard` is a function with a custom check.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import at_once
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.answers import Handler, Reply
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.items import Items


class Need(NamedTuple):
    """A permission for the resource that a field of the request names."""

    operation: Operation
    resource_type: ResourceType
    field: str


# Wraps a handler, and calls it with the part of the request that is allowed.
type Guard = Callable[[Access, Handler, RequestContext, Fields], Reply]
# An Operation alone is a permission for the cluster.
type Needs = Operation | Need | Items | Guard | tuple[Operation | Need | Items | Guard, ...]

OPEN: Final = ()
READ_GROUP: Final = Need(Operation.READ, ResourceType.GROUP, "group_id")
WRITE_TRANSACTION: Final = Need(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, "transactional_id")


class Rule(NamedTuple):
    """The needs of an API, grouped by their kind.

    The whole request is refused if the client lacks the permission for the `cluster` or for one of
    the `resources`. Denied `items` are removed from the request, and the response has an error for
    each of them. `guard` handles what is left.
    """

    cluster: Operation | None
    resources: tuple[Need, ...]
    items: Items | None
    guard: Guard | None


def rule_of(needs: Needs) -> Rule:
    """Group the needs of an API by their kind."""
    every = needs if type(needs) is tuple else (needs,)
    return Rule(
        cluster=next((need for need in every if isinstance(need, Operation)), None),
        resources=tuple(need for need in every if isinstance(need, Need)),
        items=next((need for need in every if isinstance(need, Items)), None),
        guard=next((need for need in every if callable(need)), None),
    )


def guarded(handler: Handler, rule: Rule, access: Access | None) -> Handler:
    """Return a handler that checks the rule, and then calls `handler`.

    The router checks the permission for the cluster before it decodes the request.
    """
    if access is None or not any((rule.resources, rule.items, rule.guard)):
        return handler
    inner = handler if rule.guard is None else partial(rule.guard, access, handler)

    def handle(context: RequestContext, request: Fields) -> Reply:
        for operation, resource_type, field in rule.resources:
            access.require(context, operation, resource_type, getattr(request, field))
        items = rule.items
        if items is None:
            return inner(context, request)
        # Only a request that holds its connection may pause. The next one would overtake any other.
        if context.holds_connection:
            return handle_large(items, context, request)
        refused = at_once(items.take_denied_in_steps(access, context, request))
        if refused:
            return items.handle_rest(inner, context, request, refused)
        return inner(context, request)

    async def handle_large(
        items: Items, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        refused = await items.take_denied(access, context, request)
        return await items.handle_rest(inner, context, request, refused)

    return handle
