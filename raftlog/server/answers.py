"""The types of request handlers, and error responses that are built from any API's schema."""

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
    """Return the response that refuses a whole request.

    It has one error code if the response has a top-level field for it, and otherwise one for each
    item of the request. The items are found by the name of their array, or else in the first array
    that is not empty. Fields that the request and the response have in common are copied.
    """
    return _refuse(api_message(api_key, False).version(api_version), request, code, message) or {}


async def handled(handler: Handler, context: RequestContext, request: Fields) -> Mapping[str, Any]:
    """Call a handler and return its reply. Await the reply if the handler is asynchronous."""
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
    """Return an error element of the response's `array` for each of these items of the request."""
    schema = api_message(api_key, False).version(api_version).specs[array].struct
    assert schema is not None
    return [_refuse(schema, item, code, message) or {} for item in items]


def _refuse(
    schema: MessageSchema, requested: Any, code: ErrorCode, message: str | None
) -> dict[str, Any] | None:
    """Return one structure of the response, with the error filled in.

    `requested` is the matching part of the request. Return None if the structure has no error code
    at any depth.
    """
    specs = schema.specs
    refused: dict[str, Any] = {}
    if isinstance(requested, Fields):
        for name, value in vars(requested).items():
            if name not in specs or not _has_same_type(specs[name], value):
                continue
            # In Metadata v10 and v11 a topic's name may be null in the request, but not in the
            # response.
            if value is not None or specs[name].is_nullable:
                refused[name] = value
    else:
        refused[_name_of_item(schema)] = requested
    if "error_code" in specs:
        refused["error_code"] = code
        if "error_message" in specs:
            refused["error_message"] = message
        return refused
    # This level has no error code, so the error goes into each element of its arrays.
    has_error_arrays = False
    for name, spec in specs.items():
        if spec.struct is None or not spec.is_array or not _has_error_code(spec.struct):
            continue
        items = _items_like(requested, name)
        refused[name] = [_refuse(spec.struct, item, code, message) for item in items]
        has_error_arrays = True
    return refused if has_error_arrays else None


def _has_same_type(spec: FieldSpec, value: Any) -> bool:
    """True if a field of the request has the type of the response's field with this name."""
    if spec.struct is None or not isinstance(value, tuple):
        return spec.struct is None and spec.is_array == isinstance(value, tuple)
    return not _has_error_code(spec.struct) and all(
        vars(item).keys() == spec.struct.specs.keys() for item in value
    )


def _has_error_code(schema: MessageSchema) -> bool:
    """True if the structure has an error code, directly or in the elements of an array."""
    if "error_code" in schema.specs:
        return True
    return any(
        spec.is_array and spec.struct is not None and _has_error_code(spec.struct)
        for spec in schema.specs.values()
    )


def _items_like(requested: Any, name: str) -> tuple[Any, ...]:
    """Return the request's array of that name, or else its first array that is not empty.

    For example, the `responses` of a response belong to the `topics` of the request.
    """
    if not isinstance(requested, Fields):
        return ()
    values = vars(requested)
    if isinstance(values.get(name), tuple):
        return cast("tuple[Any, ...]", values[name])
    return next((value for value in values.values() if isinstance(value, tuple) and value), ())


def _name_of_item(schema: MessageSchema) -> str:
    """Return the response's field for a plain item of the request, such as a group id."""
    return next(
        name
        for name, spec in schema.specs.items()
        if spec.struct is None and name not in ("error_code", "error_message")
    )
