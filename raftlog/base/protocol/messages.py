"""Encodes and decodes the messages of all APIs, so that handlers need not know the version.

Produce and Fetch also have faster functions, in produce.py and fetch.py.

A decoded message is a `Fields`. It has the fields of all versions by kio's names, as plain values:
durations and timestamps are int ms (-1: none), a missing UUID is NO_UUID, arrays are tuples. To
encode a message, pass `Fields` or nested mappings. Fields that the version lacks are left out.
Fields that are not given get the schema's default, else null, 0 or empty. An array may be given as
an iterator, such as a generator expression.
Source: https://kafka.apache.org/protocol, KIP-482, KIP-511.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from typing import Any

from raftlog.base.environment import Buffer
from raftlog.base.protocol.apis import (
    API_VERSIONS,
    ApiKey,
    api_name,
)
from raftlog.base.protocol.frames import MalformedFrame, malformed
from raftlog.base.protocol.headers import (
    CORRELATION_ID,
    encode_request_header,
    encode_response_header,
    response_body_offset,
)
from raftlog.base.protocol.primitives import UNREADABLE
from raftlog.base.protocol.schemas import (
    ITEM_LIMIT,
    ITEMS_PER_REQUEST_MAX,
    ITEMS_PER_RESPONSE_MAX,
    Encoded,
    Fields,
    api_message,
)
from raftlog.base.protocol.structures import ItemLimit, NeedsSteps, ShortMessage

__all__ = ["API_VERSIONS", "ApiKey", "Encoded", "Fields", "MalformedFrame", "api_name"]


def decode_request(api_key: int, api_version: int, body: Buffer) -> Fields:
    """Decode a request without its header. Nothing in it refers to `body`. Raises MalformedFrame.

    Bytes after its end are ignored, as in Kafka.
    """
    return _decode(api_key, api_version, body, is_request=True)


def decode_response(api_key: int, api_version: int, frame: Buffer) -> tuple[int, Fields]:
    """Return the correlation id and the fields of a response frame. Raises MalformedFrame."""
    correlation_id = int.from_bytes(frame[: CORRELATION_ID.size], "big", signed=True)
    body = memoryview(frame)[response_body_offset(api_key, api_version, frame) :]
    return correlation_id, _decode(api_key, api_version, body, is_request=False)


def decode_request_in_steps(
    api_key: int, api_version: int, body: bytes
) -> Generator[None, None, Fields]:
    """As `decode_request`, but yield after each small step."""
    return _decode_in_steps(api_key, api_version, body, is_request=True)


def decode_response_in_steps(
    api_key: int, api_version: int, frame: Buffer
) -> Generator[None, None, Fields]:
    """Return the fields of a response frame, and yield after each small step.

    Raises MalformedFrame.
    """
    body = memoryview(frame)[response_body_offset(api_key, api_version, frame) :]
    return _decode_in_steps(api_key, api_version, body, is_request=False)


def decode_response_body(api_key: int, api_version: int, body: Buffer) -> Fields:
    """Decode a response without its header. Raises MalformedFrame."""
    return _decode(api_key, api_version, body, is_request=False)


def encode_response(
    api_key: int, api_version: int, correlation_id: int, fields: Mapping[str, Any] | Fields
) -> bytes:
    """Encode a response frame without its length.

    Raises AttributeError for a name that no version has.
    """
    out = bytearray(encode_response_header(api_key, api_version, correlation_id))
    api_message(api_key, False).version(api_version).write(out, fields)
    return bytes(out)


def encode_short_response(
    api_key: int, api_version: int, correlation_id: int, fields: Mapping[str, Any] | Fields
) -> bytes | None:
    """As `encode_response`, but return None if it must be encoded in steps."""
    out = ShortMessage(encode_response_header(api_key, api_version, correlation_id))
    try:
        api_message(api_key, False).version(api_version).write(out, fields)
    except NeedsSteps:
        return None
    return bytes(out)


def encode_response_in_steps(
    out: bytearray,
    api_key: int,
    api_version: int,
    correlation_id: int,
    fields: Mapping[str, Any] | Fields,
) -> Iterator[None]:
    """As `encode_response`, but append the frame to `out`, and yield after each small step."""
    out += encode_response_header(api_key, api_version, correlation_id)
    return api_message(api_key, False).version(api_version).write_in_steps(out, fields)


def encode_item(api_key: int, api_version: int, array: str, fields: Mapping[str, Any]) -> bytes:
    """Encode one item of an array in a response, for `Encoded`."""
    out = bytearray()
    for _ in encode_item_in_steps(out, api_key, api_version, array, fields):
        pass
    return bytes(out)


def encode_item_in_steps(
    out: bytearray, api_key: int, api_version: int, array: str, fields: Mapping[str, Any]
) -> Iterator[None]:
    """As `encode_item`, but append the item to `out`, and yield after each small step."""
    schema = api_message(api_key, False).version(api_version).descend((array,))
    assert schema is not None
    return schema.write_in_steps(out, fields)


def encode_request(
    api_key: int,
    api_version: int,
    correlation_id: int,
    client_id: str | None,
    fields: Mapping[str, Any] | Fields,
) -> bytes:
    """Encode a request frame without its length.

    Raises AttributeError for a name that no version has.
    """
    header = encode_request_header(api_key, api_version, correlation_id, client_id)
    return header + encode_request_body(api_key, api_version, fields)


def encode_request_body(
    api_key: int, api_version: int, fields: Mapping[str, Any] | Fields
) -> bytes:
    out = bytearray()
    api_message(api_key, True).version(api_version).write(out, fields)
    return bytes(out)


def _decode(api_key: int, api_version: int, body: Buffer, *, is_request: bool) -> Fields:
    # Bytes after the message are ignored: librdkafka sends three too many when it asks for the
    # metadata of all topics.
    ITEM_LIMIT.reset(ITEMS_PER_REQUEST_MAX if is_request else ITEMS_PER_RESPONSE_MAX)
    try:
        fields, _ = api_message(api_key, is_request).version(api_version).read(memoryview(body), 0)
    except UNREADABLE as error:
        raise malformed(f"{api_name(api_key)} v{api_version}", error) from error
    return fields


def _decode_in_steps(
    api_key: int, api_version: int, body: Buffer, *, is_request: bool
) -> Generator[None, None, Fields]:
    items_max = ITEMS_PER_REQUEST_MAX if is_request else ITEMS_PER_RESPONSE_MAX
    schema = api_message(api_key, is_request).version(api_version)
    steps = schema.read_in_steps(memoryview(body), 0, ItemLimit(items_max))
    while True:
        # Tagged arrays count against the shared limit, which other tasks reset between the steps.
        ITEM_LIMIT.reset(items_max)
        try:
            next(steps)
        except StopIteration as stop:
            fields: Fields = stop.value[0]
            return fields
        except UNREADABLE as error:
            raise malformed(f"{api_name(api_key)} v{api_version}", error) from error
        yield
