"""Splits a JSON file into documents: JSON Lines, one array, or documents that span lines."""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, dropwhile, islice
from typing import Any, Final

from . import exact_json

# A string has no line break, so it ends with its line at the latest.
_STRUCTURE: Final = re.compile(rb'"(?:[^"\\]++|\\.?)*+"?|[][{},]')
# This many lines are read ahead, to tell a broken first line from the start of a long document.
LINES_AHEAD: Final = 50
_JSON_START: Final = re.compile(rb'\s*[\[{]\s*([\[{"]|$)')  # Unlike `[INFO]` or `[12:00]`.
_EMPTY_ARRAY: Final = re.compile(rb"\s*\[\s*\]\s*")
ARRAY_OF_OBJECTS: Final = re.compile(rb'\s*\[\s*\{\s*"')


class TextFollows(Exception):
    """A line of text comes after whole documents, as in a log that begins with its settings."""

    def __init__(self, number: int, line: bytes) -> None:
        self.number = number
        self.line = line


def documents_before_lines(numbered: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Yield each document of `numbered_lines` with the number of its first line.

    If the first line is a document, or is broken and followed by whole documents, each line is one
    document. It then stops reading, and leaves the other lines to the caller. Otherwise, a document
    ends where its brackets close, and each element of an array is a document. Text that is not JSON
    is passed on, so that the parser reports the error.
    """
    numbered = _after_empty_arrays(numbered)
    first = next(numbered, None)
    if first is None:
        return
    _, first_line = first
    if first_line.lstrip()[:1] not in b"[{" or _is_document(first_line):
        yield first
        return
    ahead = [first]
    is_broken = _begins_broken(ahead, numbered)
    yield from ahead if is_broken else _over_lines(chain(ahead, numbered))


def documents_unless_lines(
    lines: Iterator[bytes],
    ahead: list[bytes],
    *,
    is_json: bool,
    may_be_log: bool,
    has_records: Callable[[list[Any], bool], bool],
) -> Iterator[tuple[int, bytes]] | None:
    """Return the documents of input that may be any text, or None if each line is a record.

    It reads only as many lines as it needs to decide, because a pipe may have no more yet.

    Args:
        ahead: Gets the lines that were read.
        is_json: The input is meant to be JSON, so a mistake in it does not make it text.
        may_be_log: The result raises TextFollows at the first line of text.
        has_records: Says whether to split JSON if its first line is a whole array. It gets
            the array, and whether that is the only line.
    """

    def remembered() -> Iterator[bytes]:
        for line in lines:
            ahead.append(line)
            yield line

    numbered = numbered_lines(remembered())
    number, first = next(numbered, (0, b""))
    if not first.lstrip().startswith((b"[", b"{")):
        return None
    try:
        found = exact_json.loads(first.decode(errors="replace"))
    except ValueError, RecursionError:
        if is_json and _JSON_START.match(first):
            is_split = _begins_array(first) or not _begins_broken([(number, first)], numbered)
        else:
            is_split = _spans_lines(first, numbered)
    else:
        if not (is_json and isinstance(found, list)):
            return None
        _, following = next(_after_empty_arrays(numbered), (0, b""))
        if not found and (not following or ARRAY_OF_OBJECTS.match(following)):
            found = [{}]  # An empty array does not show what the others hold.
        is_split = has_records(found, sum(1 for _ in numbered_lines(ahead)) == 1)
    if not is_split:
        return None
    return _over_lines(numbered_lines(chain(ahead, lines)), may_be_log=may_be_log)


def _after_empty_arrays(numbered: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    return dropwhile(lambda each: _EMPTY_ARRAY.fullmatch(each[1]), numbered)


def _begins_array(text: bytes) -> bool:
    return text.lstrip().startswith(b"[") and text.rstrip().endswith((b"},", b"],"))


def _spans_lines(text: bytes, numbered: Iterator[tuple[int, bytes]]) -> bool:
    """True if the next lines continue the first one as valid JSON."""
    for count in range(1, LINES_AHEAD):
        decoded = text.decode(errors="replace").strip()
        try:
            _, end = json.JSONDecoder().raw_decode(decoded)
        except json.JSONDecodeError as error:
            if error.pos < len(error.doc):
                return False
        except ValueError, RecursionError:
            return False
        else:
            return count > 1 and decoded[end:].lstrip()[:1] in ("", ",", "[", "{")
        if _begins_array(text):
            break
        _, line = next(numbered, (0, b""))
        if not line:  # Two lines may be JSON Lines whose first one is cut off.
            return count > 2
        text += b"\n" + line
    return True


def _begins_broken(ahead: list[tuple[int, bytes]], numbered: Iterator[tuple[int, bytes]]) -> bool:
    """True if each line is a document, and the first one is broken.

    Adds the lines that it reads to `ahead`.

    Within a larger document, a line with a whole object or array is followed by a comma or a
    closing bracket.
    """
    _, first_line = ahead[0]
    if first_line.strip() == b"[":
        return False

    def lines() -> Iterator[tuple[int, bytes]]:
        yield ahead[0]
        for each in islice(numbered, LINES_AHEAD):
            ahead.append(each)
            yield each

    reading = lines()
    _, document = next(_over_lines(reading), (0, b"[]"))
    if _is_document(document):  # Read no further, because a pipe may have no more lines yet.
        return False

    deque(reading, maxlen=0)  # This fills `ahead`.
    texts = [line for _, line in ahead]
    # If the lines continue after these, assume that a comma follows the last one.
    starts = [line.lstrip()[:1] for line in texts] + [b"," if len(ahead) > LINES_AHEAD else b""]
    return any(
        starts[index] in (b"{", b"[")
        and starts[index + 1] not in (b",", b"]", b"}")
        and _is_document(texts[index])
        for index in range(1, len(ahead))
    )


def numbered_lines(lines: Iterable[bytes], first_number: int = 1) -> Iterator[tuple[int, bytes]]:
    """Return the lines that are not blank, with their numbers and without their line ends."""
    return (
        (number, line.rstrip(b"\r\n"))
        for number, line in enumerate(lines, first_number)
        if line and not line.isspace()
    )


def _is_document(line: bytes) -> bool:
    """True for JSON, unless it is an array of objects, which has several documents."""
    try:
        found = exact_json.loads(line)
    except ValueError, RecursionError:
        return False
    return not (isinstance(found, list) and found and all(isinstance(each, dict) for each in found))


def _begins_documents(line: bytes) -> bool:
    """True if a line has only objects and arrays. The last one may continue in the next line."""
    rest = line.decode(errors="replace").strip() if _JSON_START.match(line) else None
    while rest and rest.startswith(("[", "{")):
        try:
            _, end = json.JSONDecoder().raw_decode(rest)
        except json.JSONDecodeError as error:
            return error.pos == len(rest)
        except ValueError, RecursionError:
            return False
        rest = rest[end:].lstrip(", \t")
    return rest == ""


def _over_lines(
    numbered: Iterator[tuple[int, bytes]], *, may_be_log: bool = False
) -> Iterator[tuple[int, bytes]]:
    """Yield documents that may span lines, by counting the brackets outside of strings."""
    depth = 0  # The number of open brackets.
    outside = 0  # The depth between two documents: 1 in an array, and otherwise 0.
    start = 0  # The first line of the current document.
    parts: list[bytes] = []
    is_first = True
    for index, (number, line) in enumerate(numbered):
        if may_be_log and index and not (depth or parts or _begins_documents(line)):
            if not _is_document(line):
                raise TextFollows(number, line)
            if not _EMPTY_ARRAY.fullmatch(line):
                yield number, line
            continue
        begin = 0
        for found in _STRUCTURE.finditer(line):
            sign = found[0]
            if sign in b"[{":
                if is_first and sign == b"[":
                    outside = 1
                    begin = found.end()
                is_first = False
                depth += 1
            elif sign in b"]}":
                depth -= 1

            is_end = depth == outside and sign in (b"]", b"}")
            is_between = (depth == outside and sign == b",") or depth < outside
            if is_end or is_between:
                parts.append(line[begin : found.end() if is_end else found.start()].strip())
                if any(parts):
                    yield start or number, _in_one_line(parts)
                parts = []
                start = 0
                begin = found.end()
                if depth < outside:
                    outside = 0  # Another array may follow.
                    is_first = True

        rest = line[begin:].strip()
        if rest:
            parts.append(rest)
            start = start or number
    last = _in_one_line(parts)
    if outside and (not last or _is_document(last)):
        # The array is cut off. With its bracket, the parser reports that.
        yield start or number, b"[" + last
    elif last:
        yield start, last


def _in_one_line(parts: list[bytes]) -> bytes:
    text = b" ".join(parts).strip()
    try:
        return text if len(parts) == 1 else exact_json.in_one_line(text)
    except ValueError, RecursionError:
        return text
