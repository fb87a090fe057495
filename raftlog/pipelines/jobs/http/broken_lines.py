"""PURE: tells JSON lines with a broken line from other text, which is stored as one record."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterable
from typing import Final

from .json_cursor import CLOSING, PARSER, WINDOW_BYTES, NotJson
from .refusals import Refusal, bad_body
from .request import STEP_BYTES, Steps

LINES_MAX: Final = 100  # The lines that decide, apart from blank ones.
BLANK_LINES_MAX: Final = 5000
CUT_START: Final = re.compile(rb'\{|\[([\[{"]|-?[0-9.]+,)')
LONG_LINE_START: Final = re.compile(rb'\{\s*"|\[\s*[\[{"]')
JOINED_OBJECTS: Final = re.compile(rb'\}(?=\{[ \t]*")')
# The rest of an indented object, and the first field of the next one. `jq` prints this layout.
CUT_INDENTED_START: Final = re.compile(rb'(.*+\n([ \t].*+\n)*+)?\}\r?\n\{\r?\n[ \t]+".*?":')


def are_json_lines(text: bytes) -> Steps[bool]:
    """True if a text begins with a line that is an object, or begins or ends as JSON lines."""
    start = text[:STEP_BYTES].strip()
    if CUT_INDENTED_START.match(start):
        return True
    if b"\n" not in start and JOINED_OBJECTS.search(start):  # `curl -d` removes the ends of lines.
        text = JOINED_OBJECTS.sub(b"}\n", start)
    if (yield from _are_mostly_json(io.BytesIO(text), is_start=True)):
        return True
    # A log may begin with a banner or a stack trace.
    end = text[-STEP_BYTES:]
    if b"\n{" not in end:
        return False
    last_lines = end.rstrip().rsplit(b"\n", LINES_MAX)[-LINES_MAX:]
    return (yield from _are_mostly_json(last_lines, is_start=False))


def _are_mostly_json(lines: Iterable[bytes], *, is_start: bool) -> Steps[bool]:
    whole_count = json_count = other_count = 0
    for index, line in enumerate(lines):
        if json_count + other_count >= LINES_MAX or index >= BLANK_LINES_MAX:
            break
        line = line.removeprefix(codecs.BOM_UTF8).rstrip()
        if not line:
            continue
        if index % 10 == 9:
            yield
        is_first = is_start and json_count + other_count == 0
        # An indented line is a part of a larger document.
        is_whole = _is_whole(line.lstrip() if is_first else line)
        if is_first and is_whole and line.endswith(b"}"):
            return True
        whole_count += is_whole
        # A cut line still has one of its ends.
        has_an_end = CUT_START.match(line) is not None or line.endswith(b"}")
        is_element = line.endswith(b"},")  # An element of an array that is not indented.
        if is_whole or (has_an_end and not is_element):
            json_count += 1
        else:
            other_count += 1
    return whole_count > 0 and json_count > other_count


def are_objects_in_a_row(text: bytes, error: NotJson) -> bool:
    """True if two objects begin a text. `jq` spreads each object over several lines."""
    has_second = error.whole_count > 1 or text.startswith(b"{", error.document_start)
    return error.whole_count > 0 and has_second and text[:WINDOW_BYTES].lstrip().startswith(b"{")


def broken_line(text: bytes, error: NotJson, advice: str) -> Refusal:
    """Name the line in which the broken document begins. The parser may have read beyond it."""
    number = text.count(b"\n", 0, error.document_start) + 1
    return bad_body(f"line {number} is not a complete JSON object or array; {advice}")


def _is_whole(line: bytes) -> bool:
    """True for a JSON object or array. Of a long line, only the ends are checked."""
    if CLOSING.get(line[:1]) != line[-1:]:
        return False
    if len(line) > WINDOW_BYTES:
        return LONG_LINE_START.match(line) is not None
    try:
        PARSER.decode(line.decode("latin-1"))
    except ValueError, RecursionError:
        return False
    return True
