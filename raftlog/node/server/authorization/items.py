"""Authorizes the items of a request one by one, such as its topics."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from itertools import chain
from typing import Any

from msgspec import Struct

from raftlog.base.ids import NO_UUID
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import at_once, run_paced
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.answers import Handler, handled, item_errors
from raftlog.node.server.authorization.access import Access, denied


class Items(Struct, frozen=True):
    """A permission that each item in an array of the request needs.

    `array` names that array, and `results` the array of the response with a result for each item.
    `field` is the field of an item with the resource's name, or None if the items are names. A
    topic may be given by its id instead.
    """

    operation: Operation
    resource_type: ResourceType
    array: str
    field: str | None = "name"
    results: str | None = None  # Default: the same as in the request.

    async def take_denied(self, access: Access, context: RequestContext, request: Any) -> list[Any]:
        """Remove the items that the sender may not use from the request, and return them."""
        steps = self.take_denied_in_steps(access, context, request)
        return await run_paced(steps) if context.holds_connection else at_once(steps)

    def take_denied_in_steps(
        self, access: Access, context: RequestContext, request: Any
    ) -> Generator[None, None, list[Any]]:
        """As `take_denied`, and yield after each item."""
        allowed: list[Any] = []
        refused: list[Any] = []
        for item in getattr(request, self.array) or ():
            (allowed if self._is_allowed(access, context, item) else refused).append(item)
            yield
        if refused:
            setattr(request, self.array, tuple(allowed))
        return refused

    def _is_allowed(self, access: Access, context: RequestContext, item: Any) -> bool:
        name = item if self.field is None else getattr(item, self.field)
        topic_id = getattr(item, "topic_id", NO_UUID)
        if topic_id != NO_UUID:
            name = access.topic_name(topic_id)
        # The handler refuses an unknown id.
        return name is None or access.allows(context, self.operation, self.resource_type, name)

    async def handle_rest(
        self,
        handler: Handler,
        context: RequestContext,
        request: Fields,
        refused: list[Any],
        **fields: Any,
    ) -> Mapping[str, Any]:
        """Handle the rest of the request, and add an error for each refused item.

        `fields` are added to each of these errors.
        """
        results = self.results or self.array
        error = denied(self.resource_type)
        errors = item_errors(
            context.api_key,
            context.api_version,
            results,
            refused,
            code=error.code,
            message=str(error),
        )
        reply = await handled(handler, context, request)
        if not refused or reply.get("error_code"):  # Or the whole request has failed.
            return reply
        return {**reply, results: chain(reply.get(results, ()), (each | fields for each in errors))}
