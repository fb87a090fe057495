"""The functions that answer requests, and the responses that refuse them."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypeAlias, cast

from raftlog.errors import ErrorCode
from raftlog.network.connection import RequestContext, Response
from raftlog.protocol.messages import Fields
from raftlog.protocol.schemas import FieldSpec, MessageSchema, api_message

Reply: TypeAlias = Mapping[str, Any] | Awaitable[Mapping[str, Any]]
Handler: TypeAlias = Callable[[RequestContext, Fields], Reply]
# Gets the body as received and returns the whole response, with its header. It handles its own
# errors.
RawHandler: TypeAlias = Callable[[RequestContext, memoryview], Response | Awaitable[Response]]


def error_fields(
    api_key: int, api_version: int, request: Fields, *, code: ErrorCode, message: str | None
) -> Mapping[str, Any]:
    """Return the response that refuses a whole request: with one error code if the response has a
    field for it, else with one per item.

    The items are those of the request. They are found by the name of their array, or because the
    request has only one array. Fields that the request and the response have in common are copied.
    """
    return _refuse(api_message(api_key, False).version(api_version), request, code, message) or {}


async def handled(handler: Handler, context: RequestContext, request: Fields) -> Mapping[str, Any]:
    """Return the handler's reply, whether it is there at once or later."""
    reply = handler(context, request)
    return await reply if inspect.isawaitable(reply) else reply


def item_errors(
    api_key: int,
    api_version: int,
    array: str,
    items: Iterable[Any],
    *,
    code: ErrorCode,
    message: str,
) -> list[dict[str, Any]]:
    """Return the elements that refuse these items of the request in an array of the response."""
    plan = api_message(api_key, False).version(api_version).specs[array].struct
    assert plan is not None
    return [_refuse(plan, item, code, message) or {} for item in items]


def _refuse(
    plan: MessageSchema, asked: Any, code: ErrorCode, message: str | None
) -> dict[str, Any] | None:
    """Return the fields of one structure of the response, or None if it has no field for an error
    code.
    """
    specs = plan.specs
    refused: dict[str, Any] = {}
    if isinstance(asked, Fields):
        refused = {
            name: value
            for name, value in vars(asked).items()
            if name in specs and _is_the_same(specs[name], value)
        }
        # In Metadata v10 and v11 a topic's name may be null in the request, but not in the
        # response.
        refused = {
            name: value
            for name, value in refused.items()
            if value is not None or specs[name].is_nullable
        }
    else:
        refused[_name_of_item(plan)] = asked
    if "error_code" in specs:
        refused["error_code"] = code
        if "error_message" in specs:
            refused["error_message"] = message
        return refused
    found = False
    for name, spec in specs.items():
        if spec.struct is None or not spec.is_array or not _can_refuse(spec.struct):
            continue
        items = _items_like(asked, name)
        refused[name] = [_refuse(spec.struct, item, code, message) for item in items]
        found = True
    return refused if found else None


def _is_the_same(spec: FieldSpec, value: Any) -> bool:
    """True if a field of the request has the type of the response's field with this name."""
    if spec.struct is None or not isinstance(value, tuple):
        return spec.struct is None and spec.is_array == isinstance(value, tuple)
    return not _can_refuse(spec.struct) and all(
        vars(item).keys() == spec.struct.specs.keys() for item in value
    )


def _can_refuse(plan: MessageSchema) -> bool:
    if "error_code" in plan.specs:
        return True
    return any(
        spec.is_array and spec.struct is not None and _can_refuse(spec.struct)
        for spec in plan.specs.values()
    )


def _items_like(asked: Any, name: str) -> tuple[Any, ...]:
    """Return the request's array of that name, else its first array that is not empty (`topics` for
    `responses`).
    """
    if not isinstance(asked, Fields):
        return ()
    values = vars(asked)
    if isinstance(values.get(name), tuple):
        return cast("tuple[Any, ...]", values[name])
    return next((value for value in values.values() if isinstance(value, tuple) and value), ())


def _name_of_item(plan: MessageSchema) -> str:
    """Return the response's field for an item that is a plain string or number in the request, such
    as a group id.
    """
    return next(
        name
        for name, spec in plan.specs.items()
        if spec.struct is None and name not in ("error_code", "error_message")
    )
