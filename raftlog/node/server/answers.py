"""What all handlers have in common: their types, decoding, encoding, and error responses.

No request may hold the event loop, whatever its size. A handler gets most of that without asking:

- A large request is decoded and authorized in slices. It holds its connection until it is answered,
  so the next request can't overtake it during a pause. Smaller requests never pause before their
  handler, and so keep their order.
- Every reply is encoded in slices. An array of the reply may be a generator expression. Its items
  are then computed in those slices, so it must not iterate over a collection that can change.

A handler that needs a loop of its own iterates over `slices.paced`. Before a write, it passes
`may_pause=context.holds_connection`. `scripts/bench sweep` shows the longest hold of each API.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any, Final, cast

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.messages import (
    Fields,
    decode_request,
    decode_request_in_steps,
    encode_response_in_steps,
    encode_short_response,
)
from raftlog.base.protocol.schemas import FieldSpec, MessageSchema, api_message
from raftlog.base.slices import after_steps, run_paced
from raftlog.node.network.connection import RequestContext, Response

SMALL_REQUEST_BYTES_MAX: Final = 4096  # Decoding this much takes about a millisecond.


type Reply = Mapping[str, Any] | Awaitable[Mapping[str, Any]]
type Handler = Callable[[RequestContext, Fields], Reply]
# Gets the body as received and returns the whole response, with its header. It handles its own
# errors.
type RawHandler = Callable[[RequestContext, memoryview], Response | Awaitable[Response]]


def with_decoded(
    context: RequestContext,
    body: memoryview,
    handle: Callable[[RequestContext, Fields], Response | Awaitable[Response]],
) -> Response | Awaitable[Response]:
    """Decode a request, and pass it to `handle`. Raises MalformedFrame."""
    if len(body) <= SMALL_REQUEST_BYTES_MAX:
        return handle(context, decode_request(context.api_key, context.api_version, body))
    context.holds_connection = True
    # A copy, because the receive buffer is reused as soon as this returns.
    steps = decode_request_in_steps(context.api_key, context.api_version, bytes(body))

    async def handle_later() -> Response:
        return await awaited(handle(context, await run_paced(steps)))

    return handle_later()


def response_of(
    context: RequestContext, reply: Mapping[str, Any] | Fields
) -> Response | Awaitable[Response]:
    """Encode a reply: at once if it fits into one slice, and otherwise over several turns."""
    api_key = context.api_key
    api_version = context.api_version
    frame = encode_short_response(api_key, api_version, context.correlation_id, reply)
    if frame is not None:
        return [frame]
    out = bytearray()
    steps = encode_response_in_steps(out, api_key, api_version, context.correlation_id, reply)
    response: Response = [out]
    return after_steps(steps, response)


async def awaited[Result](result: Result | Awaitable[Result]) -> Result:
    """Return the result of a function that may or may not be asynchronous."""
    return await result if inspect.isawaitable(result) else result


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
    return await awaited(handler(context, request))


def item_errors(
    api_key: int,
    api_version: int,
    array: str,
    items: Iterable[Any],
    *,
    code: ErrorCode,
    message: str,
) -> Iterator[dict[str, Any]]:
    """Yield an error element of the response's `array` for each of these items of the request."""
    schema = api_message(api_key, False).version(api_version).specs[array].struct
    assert schema is not None
    return _refuse_each(schema, items, code, message)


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
        refused[name] = _refuse_each(spec.struct, _items_like(requested, name), code, message)
        has_error_arrays = True
    return refused if has_error_arrays else None


def _refuse_each(
    schema: MessageSchema, items: Iterable[Any], code: ErrorCode, message: str | None
) -> Iterator[dict[str, Any]]:
    return (_refuse(schema, item, code, message) or {} for item in items)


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
