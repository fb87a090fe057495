"""Authorizes the items of a request one by one, such as its topics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from raftlog.ids import NO_UUID
from raftlog.network.connection import RequestContext
from raftlog.protocol.acls import Operation, ResourceType
from raftlog.protocol.messages import Fields
from raftlog.server.answers import Handler, handled, item_errors
from raftlog.server.authorization.access import Access, denied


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

    def take_denied(self, access: Access, context: RequestContext, request: Any) -> list[Any]:
        """Remove the items that the sender may not use from the request, and return them."""
        given: Sequence[Any] | None = getattr(request, self.array)
        refused = [item for item in given or () if not self._is_allowed(access, context, item)]
        if refused:
            refused_ids = set(map(id, refused))
            allowed = tuple(item for item in given or () if id(item) not in refused_ids)
            setattr(request, self.array, allowed)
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
        if reply.get("error_code"):  # The whole request has failed.
            return reply
        return {**reply, results: [*reply.get(results, ()), *(each | fields for each in errors)]}
