"""PURE: turns a URL-encoded form into a JSON object."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import unquote_to_bytes

import msgspec

from .json_cursor import VALUE_WORK, WINDOW_BYTES
from .refusals import LargeRecord, bad_body
from .request import Request, Steps
from .unpacking import Reserve, named_charset
from .values import check_count

FORM_TYPE: Final = "application/x-www-form-urlencoded"
# curl gives this type to any body, so JSON, XML and sentences must not match.
START: Final = re.compile(rb'(?!(\xef\xbb\xbf)?\[)&*[^\x00-\x20"{<=&]{1,8192}=')
CONTROL_CHARACTER: Final = re.compile(rb"[\x00-\x08\x0a-\x1f]")
FIELD_BYTES: Final = 200  # The memory of a field, beyond its content.


def is_form(request: Request, body: bytes) -> bool:
    return request.media_type == FORM_TYPE and START.match(body) is not None


def as_object(
    request: Request, body: bytes, reserve: Reserve, record_bytes_max: float
) -> Steps[bytes]:
    """Return a form's fields as strings. A repeated name gets an array.

    Raises Refusal, LargeRecord, UnicodeError.
    """
    charset = named_charset(request)
    if charset.startswith("utf"):
        charset = "utf-8"  # The body has matched START, so it is not in UTF-16 or UTF-32.
    fields: dict[str, list[str]] = {}
    length = work = 0
    for number, pair in enumerate(_pairs(body), 1):
        check_count(number, "fields")
        work += len(pair) + VALUE_WORK
        if pair:
            reserve(len(pair) + FIELD_BYTES)
            raw_name, _, raw_value = pair.partition(b"=")
            if not raw_name:
                raise bad_body(f"field {number} of the form has no name; send NAME=VALUE")
            name = yield from _decoded(raw_name, charset, record_bytes_max - length)
            value = yield from _decoded(raw_value, charset, record_bytes_max - length)
            fields.setdefault(name, []).append(value)
            length += len(value)
        if work >= WINDOW_BYTES:
            work = 0
            yield
    document = {name: each if len(each) > 1 else each[0] for name, each in fields.items()}
    return msgspec.json.encode(document)


def _pairs(body: bytes) -> Iterator[bytes]:
    """Split lazily, because a body may have millions of separators."""
    text = body.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n")  # A file ends with a newline.
    start = 0
    while (end := text.find(b"&", start)) >= 0:
        yield text[start:end]
        start = end + 1
    yield text[start:]


def _decoded(text: bytes, charset: str, size_bytes_max: float) -> Steps[str]:
    content = bytearray()
    start = 0
    while start < len(text):
        if start:
            yield
        end = start + WINDOW_BYTES
        if (escape := text.find(b"%", end - 2, end)) >= 0:
            end = escape  # No step ends within an escape.
        part = text[start:end]
        if CONTROL_CHARACTER.search(part):
            raise bad_body(
                "the form has a line break or a control character; send JSON, or encode each "
                "value, as `curl --data-urlencode NAME=VALUE` does"
            )
        content += unquote_to_bytes(part.replace(b"+", b" "))
        if len(content) > size_bytes_max:
            raise LargeRecord(1)
        start = end
    return content.decode(charset)
