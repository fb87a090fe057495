"""PURE: finds the values of records in a text, and the key in a value."""

from __future__ import annotations

import codecs
import io
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from raftlog.base.text import exact_json
from raftlog.clients.records.text.field_paths import MISSING, field_of

from .json_cursor import (
    CLOSING,
    DEPTH_MAX,
    INTEGER_BYTES_MAX,
    VALUE_WORK,
    WINDOW_BYTES,
    JsonCursor,
    NotJson,
)
from .refusals import LargeRecord, too_large
from .request import STEP_BYTES, Steps

RECORDS_MAX: Final = 200_000  # Vector's batch of 10 MB has up to 170,000 events.
SMALL_BYTES: Final = 32 * 1024  # A text of this size is parsed in one step.
DOCUMENTS: Final = msgspec.json.Decoder(msgspec.Raw)
ELEMENTS: Final = msgspec.json.Decoder(list[msgspec.Raw])


def check_count(count: int, what: str = "records") -> None:
    if count > RECORDS_MAX:
        raise too_large(f"the request has more than {RECORDS_MAX:,} {what}; send smaller batches")


def check_sizes(values: Sequence[bytes], record_bytes_max: float) -> None:
    """Raises LargeRecord."""
    if max(map(len, values), default=0) > record_bytes_max:
        is_large = [len(value) > record_bytes_max for value in values]
        raise LargeRecord(is_large.index(True) + 1)


def json_values(
    text: bytes, record_bytes_max: float, *, is_strict: bool = False
) -> Steps[list[bytes]]:
    """Return the elements of a single array, or else the documents.

    `is_strict` refuses NaN, Infinity and very long integers. Raises NotJson, LargeRecord, Refusal.
    """
    if common := common_json_values(text, is_strict=is_strict):
        return common
    cursor = JsonCursor(text, record_bytes_max, is_strict=is_strict)
    first = cursor.peek()
    start = cursor.position
    values: list[bytes] = []
    try:
        if first == b"[":
            values = yield from _elements(cursor)
            end = cursor.position
            if not cursor.peek():
                return values
            values = [text[start:end]]  # More follows, so the array is only the first document.
        else:
            values = [(yield from cursor.record())]
        if first not in CLOSING:
            cursor.expect_end()
        while cursor.peek():
            cursor.take(codecs.BOM_UTF8)  # Files that were joined have one each.
            is_document = cursor.peek() in CLOSING
            start = cursor.position
            if not is_document:
                raise NotJson(start)
            values.append((yield from cursor.record()))
            check_count(len(values))
    except NotJson as error:
        error.whole_count = len(values)
        error.document_start = start
        raise
    return values


def _elements(cursor: JsonCursor) -> Steps[list[bytes]]:
    values = []
    for _ in cursor.members():
        values.append((yield from cursor.record()))
        check_count(len(values))
    return values


def common_json_values(text: bytes, *, is_strict: bool) -> list[bytes] | None:
    """Split small, flat and valid JSON five times as fast as the cursor, or return None."""
    if len(text) > SMALL_BYTES:
        return None
    try:
        if text.startswith(b"["):
            values = list(map(bytes, ELEMENTS.decode(text)))
        else:
            values = list(map(bytes, DOCUMENTS.decode_lines(text)))
            for value in values:
                if not value.startswith(b"{"):
                    return None
    except ValueError, RecursionError:
        return None
    # Only the cursor can measure the depth. Counting brackets gives an upper bound.
    deep_bytes_min = 2 * DEPTH_MAX
    for value in values:
        if len(value) >= deep_bytes_min and value.count(b"[") + value.count(b"{") >= DEPTH_MAX:
            return None
    if is_strict and max(map(len, values), default=0) > INTEGER_BYTES_MAX:
        return None  # Only the cursor can measure an integer.
    return values


def lines(text: bytes) -> Steps[list[bytes]]:
    """Return the lines that are not blank, without ends and byte order marks. Raises Refusal."""
    values = []
    work = 0
    for line in io.BytesIO(text):
        value = line.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n")
        if value and not value.isspace():
            values.append(value)
            check_count(len(values))
        work += len(line) + VALUE_WORK
        if work >= STEP_BYTES:
            work = 0
            yield
    return values


def key_in(value: bytes, path: str) -> Steps[bytes | None]:
    """Return the key that `raftlog produce --key-field` gives a value, or None if it has none."""
    try:
        if len(value) <= WINDOW_BYTES:
            document = exact_json.loads(value)
        else:
            document = yield from _pruned(JsonCursor(value), path)
        found = field_of(document, path)
        return None if found is MISSING or found is None else exact_json.text_of(found).encode()
    except ValueError, RecursionError:
        return None


def _pruned(cursor: JsonCursor, path: str) -> Steps[dict[str, Any]]:
    """Parse only those parts of the next value that lie on a path."""
    fields: dict[str, Any] = {}
    if cursor.peek() not in CLOSING:
        yield from cursor.skip()
        return fields
    for name in cursor.members():
        yield from cursor.pause_if_due()
        if name == path:
            key = yield from cursor.value()
            if len(key) > WINDOW_BYTES:
                raise too_large(f"a key has more than {WINDOW_BYTES >> 10} KiB; use a shorter one")
            fields[name] = exact_json.loads(key)
        elif path.startswith(f"{name}."):
            fields[name] = yield from _pruned(cursor, path.removeprefix(f"{name}."))
        else:
            yield from cursor.skip()
    return fields
