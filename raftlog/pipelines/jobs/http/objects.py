"""PURE: the rules of `--objects`, with which every record is a JSON object."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from . import forms
from .broken_lines import are_json_lines, are_objects_in_a_row, broken_line
from .json_cursor import VALUE_WORK, WINDOW_BYTES, JsonCursor, NotJson
from .refusals import Refusal, bad_body
from .request import Request, Steps
from .unpacking import Reserve, check_utf_8, in_utf_8
from .values import check_sizes, json_values, lines

ADVICE: Final = 'this input has --objects, so send JSON such as {"page": "/tea"}, or a form'
SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F]")
# Each match is a whole pair, half of one, or any other escape.
ESCAPE: Final = re.compile(rb"\\(?:u[dD][89abAB]..\\u[dD][c-fC-F]|(?P<half>u[dD][89a-fA-F])|.)")
ESCAPES_PER_STEP: Final = 5000


def are_plain_objects(body: bytes, values: Iterable[bytes]) -> bool:
    """True if the valid JSON values of a body need no further check."""
    return SURROGATE.search(body) is None and all(value.startswith(b"{") for value in values)


def objects_in(
    request: Request, body: bytes, reserve: Reserve, record_bytes_max: float, *, is_single: bool
) -> Steps[list[bytes]]:
    """Return the objects of a body that is no envelope.

    Raises Refusal, LargeRecord, UnicodeError.
    """
    if request.media_type.startswith("multipart/"):
        raise Refusal(
            415,
            "body",
            f"a multipart form is not decoded; send JSON, or a form of the type {forms.FORM_TYPE}, "
            "as `curl -d NAME=VALUE` and `new URLSearchParams(formData)` do",
        )
    wants_lines = request.query.get("split") == "lines"
    may_be_form = forms.is_form(request, body) and not wants_lines
    # A first line that is cut within a URL begins like a form.
    if may_be_form and not (yield from are_json_lines(body)):
        return [(yield from forms.as_object(request, body, reserve, record_bytes_max))]
    text = yield from in_utf_8(request, body, reserve)
    if is_single:
        values = [text]
    elif wants_lines:
        values = yield from lines(text)
    else:
        return (yield from _split(request, text, record_bytes_max))
    check_sizes(values, record_bytes_max)
    yield from check_objects(values)
    return values


def check_objects(values: Iterable[bytes | None]) -> Steps[None]:
    """Raise Refusal unless each value is one JSON object in UTF-8."""
    work = 0
    for number, value in enumerate(values, 1):
        if value is None or not (yield from _is_object(value)):
            raise _no_object(number)
        yield from _check_characters(value)
        work += len(value) + 4 * VALUE_WORK
        if work >= WINDOW_BYTES:
            work = 0
            yield


def _split(request: Request, text: bytes, record_bytes_max: float) -> Steps[list[bytes]]:
    try:
        values = yield from json_values(text, record_bytes_max, is_strict=True)
    except NotJson as error:
        is_series = request.says_lines or are_objects_in_a_row(text, error)
        if is_series or (yield from are_json_lines(text)):
            raise broken_line(text, error, "correct it, or leave it out") from None
        raise bad_body(f"the body is {error}; {ADVICE}") from None
    yield from check_utf_8(text)
    yield from _check_characters(text)
    for number, value in enumerate(values, 1):
        if not value.startswith(b"{"):
            raise _no_object(number)
    return values


def _is_object(value: bytes) -> Steps[bool]:
    cursor = JsonCursor(value, is_strict=True)
    if cursor.peek() != b"{":
        return False
    try:
        yield from cursor.skip()
        cursor.expect_end()
        yield from check_utf_8(value)
    except NotJson, UnicodeError:
        return False
    return True


def _check_characters(text: bytes) -> Steps[None]:
    """Refuse a string that no column can hold. JavaScript makes one when it cuts an emoji."""
    if SURROGATE.search(text) is None:
        return
    for number, escape in enumerate(ESCAPE.finditer(text), 1):
        if escape["half"]:
            raise bad_body(
                "a string has half of a surrogate pair, which is no character; "
                "leave it out, or send the whole pair"
            )
        if number % ESCAPES_PER_STEP == 0:
            yield


def _no_object(number: int) -> Refusal:
    return bad_body(f"record {number} is not a JSON object; {ADVICE}")
