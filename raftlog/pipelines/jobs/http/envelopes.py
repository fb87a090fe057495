"""PURE: the envelope of Confluent's REST Proxy v2, with headers as Strimzi's bridge takes them."""

from __future__ import annotations

import base64
import io
import math
import re
from typing import Annotated, Final

import msgspec

from raftlog.base.protocol.letter_headers import PREFIX as DEAD_LETTER_PREFIX
from raftlog.clients.records.text.record_types import ANY_PARTITION, Headers, Record

from .json_cursor import CLOSING, JsonCursor
from .refusals import Refusal, bad_body
from .request import STEP_BYTES, Request, Steps
from .unpacking import Reserve, check_utf_8, in_utf_8
from .values import SMALL_BYTES, check_count

FAMILY: Final = "application/vnd.kafka"
JSON_TYPE: Final = f"{FAMILY}.json.v2+json"
BINARY_TYPE: Final = f"{FAMILY}.binary.v2+json"
PARTITION_PATH: Final = re.compile(r"partitions/[0-9]+/?")
NULL: Final = b"null"
BASE64: Final = f"a string in base64; for JSON, use the Content-Type {JSON_TYPE}"
# The fields of a record, and what a refusal says that each must be.
FIELDS: Final = {
    "key": BASE64,
    "value": BASE64,
    "partition": "a whole number from 0",
    "headers": f'like [{{"key": "name", "value": "BASE64"}}], in at most {SMALL_BYTES >> 10} KiB',
}
# Readers trust these headers for schemas, types, due times and the origins of dead letters.
RESERVED_HEADERS: Final = (
    "raftlog.",
    "__raftlog",
    "__debezium",
    "__key_schema_id",
    "__value_schema_id",
    DEAD_LETTER_PREFIX,
)


class Header(msgspec.Struct, forbid_unknown_fields=True):
    key: str
    value: bytes | None


HEADERS: Final = msgspec.json.Decoder(list[Header])
PARTITION: Final = msgspec.json.Decoder(Annotated[int, msgspec.Meta(ge=0, lt=2**31)])


def check_subpath(subpath: str) -> None:
    """Refuse the proxy's route to one partition. Ignoring it would put records into others."""
    if PARTITION_PATH.fullmatch(subpath):
        raise Refusal(
            404,
            "address",
            "the path can't choose a partition; end it with the topic, and give each record a "
            '"partition"',
        )


def records_in(
    request: Request, body: bytes, reserve: Reserve, record_bytes_max: float
) -> Steps[list[Record]]:
    """Return the records of an envelope. Raises Refusal, LargeRecord, NotJson, UnicodeError."""
    if request.media_type not in (JSON_TYPE, BINARY_TYPE):
        message = f"this envelope is not supported; use {JSON_TYPE} or {BINARY_TYPE}"
        raise Refusal(415, "body", message)
    text = yield from in_utf_8(request, body, reserve)
    yield from check_utf_8(text)

    is_binary = request.media_type == BINARY_TYPE
    # Base64 is longer than its content, and quick to pass.
    cursor = JsonCursor(text, math.inf if is_binary else record_bytes_max)
    records = None
    if cursor.peek() != b"{":
        raise _not_an_envelope()
    for name in cursor.members():
        if name != "records":
            yield from cursor.skip()
        elif records is None and cursor.peek() == b"[":
            records = yield from _records(cursor, is_binary=is_binary)
        else:
            raise _not_an_envelope()
    cursor.expect_end()
    if records is None:
        raise _not_an_envelope()
    return records


def _records(cursor: JsonCursor, *, is_binary: bool) -> Steps[list[Record]]:
    records = []
    header_count = 0
    for number, _ in enumerate(cursor.members(), 1):
        check_count(number)
        fields = yield from _fields(cursor, number)
        record = yield from _record(fields, number, is_binary=is_binary)
        header_count += len(record.headers)
        check_count(header_count, "headers of records")
        records.append(record)
    return records


def _fields(cursor: JsonCursor, number: int) -> Steps[dict[str, bytes]]:
    """Return the JSON of a record's fields that are not null."""
    if cursor.peek() != b"{":
        raise _not_an_envelope()
    fields = {}
    for name in cursor.members():
        if name not in FIELDS:
            raise bad_body(f"record {number} has an unknown field; use only {', '.join(FIELDS)}")
        if name in fields:
            raise bad_body(f'record {number} has "{name}" twice; give each record its own object')
        fields[name] = yield from (cursor.record() if name == "value" else cursor.value())
    if "value" not in fields:
        raise bad_body(f'record {number} has no "value"; a tombstone says "value": null')
    return {name: text for name, text in fields.items() if text != NULL}


def _record(fields: dict[str, bytes], number: int, *, is_binary: bool) -> Steps[Record]:
    contents = {}
    headers: Headers = []
    partition = ANY_PARTITION
    for name, text in fields.items():
        try:
            if name == "partition":
                partition = PARTITION.decode(text)
            elif name == "headers":
                headers = _headers(text, number)
            elif is_binary:
                contents[name] = yield from _from_base64(text)
            else:
                contents[name] = _without_blanks(text) if name == "key" else text
        except ValueError:
            raise bad_body(f'"{name}" of record {number} must be {FIELDS[name]}') from None
    return Record(contents.get("key"), contents.get("value"), headers, partition)


def _without_blanks(key: bytes) -> bytes:
    """Make a key independent of the envelope's layout, which must not change its partition."""
    if key[:1] not in CLOSING or len(key) > SMALL_BYTES:
        return key
    try:
        return msgspec.json.format(key, indent=-1)
    except ValueError:  # The key has a NaN.
        return key


def _from_base64(text: bytes) -> Steps[bytes]:
    is_plain = text.startswith(b'"') and b"\\" not in text  # Then a long string needs no copy.
    letters = memoryview(text)[1:-1] if is_plain else msgspec.json.decode(text, type=str)
    content = io.BytesIO()
    for start in range(0, len(letters), STEP_BYTES):
        if start:
            yield
        content.write(base64.b64decode(letters[start : start + STEP_BYTES], validate=True))
    return content.getvalue()


def _headers(text: bytes, number: int) -> Headers:
    if len(text) > SMALL_BYTES:
        raise ValueError("the headers are too long")
    headers = [(header.key, header.value) for header in HEADERS.decode(text)]
    for name, _ in headers:
        if not name or "\0" in name:
            raise ValueError("librdkafka can't send the name")
        for prefix in RESERVED_HEADERS:
            if name.startswith(prefix):
                raise bad_body(
                    f"record {number} has a header that begins with {prefix!r}, "
                    "which raftlog itself interprets; rename it"
                )
    return headers


def _not_an_envelope() -> Refusal:
    return bad_body(
        'with this Content-Type, the body must be like {"records": [{"value": ...}]}; '
        "send plain JSON as application/json"
    )
