"""PURE: splits a body into JSON values or lines, or keeps it whole, unless `--objects` is set."""

from __future__ import annotations

import re
from typing import Final

from raftlog.base.text.file_kinds import kind_of

from .broken_lines import are_json_lines, are_objects_in_a_row, broken_line
from .json_cursor import JsonCursor, NotJson
from .refusals import bad_body
from .request import STEP_BYTES, Request, Steps
from .unpacking import Reserve, check_utf_8, in_utf_8
from .values import SMALL_BYTES, check_sizes, json_values, lines

# The types of formats that may contain JSON lines, such as a log in a field.
OTHER_FORMAT: Final = re.compile(
    r"(multipart|message)/.*|avro/binary|.*(protobuf|avro|msgpack|cbor|xml|html|yaml|markdown)"
)


def values_in(
    request: Request, body: bytes, reserve: Reserve, record_bytes_max: float
) -> Steps[list[bytes]]:
    """Return the record values of a body: its JSON values, its lines, or the whole body.

    JSON is recognized by its content, because curl and browsers label it as a form or as text.
    """
    if request.query.get("split") == "lines":
        text = yield from in_utf_8(request, body, reserve)
        return (yield from _lines(request, text))
    says_json = request.says_json
    says_lines = request.says_lines
    try:
        text = yield from in_utf_8(request, body, reserve)
    except UnicodeError:
        if says_json or says_lines:
            raise
        start = yield from in_utf_8(request, body[:STEP_BYTES], reserve, errors="ignore")
        if (yield from _has_json_lines(request, start)):
            raise  # The last line may be cut within a character.
        return [body]  # Binary data can begin like a byte order mark.
    may_be_json = says_json or says_lines or text[:SMALL_BYTES].lstrip().startswith((b"[", b"{"))
    if not (may_be_json or (yield from _has_json_lines(request, text))):
        return [body]
    try:
        values = yield from json_values(text, record_bytes_max)
    except NotJson as error:
        if says_lines:
            return (yield from _lines(request, text))
        if are_objects_in_a_row(text, error) or (yield from _has_json_lines(request, text)):
            advice = (
                "correct it, or add ?split=lines to store each line as it is, "
                "or ?split=none for one record"
            )
            raise broken_line(text, error, advice) from None
        if says_json:
            raise
        return [body]
    if not says_lines:  # One bad line must not cost a log shipper its batch.
        yield from check_utf_8(text)
    return values


def event_data_in(
    request: Request, body: bytes, reserve: Reserve, record_bytes_max: float
) -> Steps[list[bytes]]:
    """Return the data of a CloudEvent as one value, even if it is an array.

    Data that is labelled as JSON must be one JSON document.
    """
    if not request.says_json:
        return [body]
    text = yield from in_utf_8(request, body, reserve)
    check_sizes([text], record_bytes_max)
    cursor = JsonCursor(text)
    yield from cursor.skip()
    if cursor.peek():
        raise bad_body(
            f"the event's data continues after its JSON document, at byte {cursor.position + 1:,}; "
            "send an event for each document, an array, or the type application/x-ndjson"
        )
    yield from check_utf_8(text)
    return [text]


def _has_json_lines(request: Request, text: bytes) -> Steps[bool]:
    """True if the text has JSON lines, and is not an archive or a document of another format."""
    if OTHER_FORMAT.fullmatch(request.media_type):
        return False
    return (yield from are_json_lines(text)) and kind_of(text) is None


def _lines(request: Request, text: bytes) -> Steps[list[bytes]]:
    check_is_text(request, text)
    return (yield from lines(text))


def check_is_text(request: Request, body: bytes) -> None:
    """Refuse an archive or a form. Its lines would become useless records."""
    kind = "a multipart form" if request.media_type.startswith("multipart/") else kind_of(body)
    if kind is not None:
        raise bad_body(
            f"the body is {kind}, so it can't be split; send the text itself, as "
            "`curl --data-binary @FILE` does, or gzip with `Content-Encoding: gzip`"
        )
