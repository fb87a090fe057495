"""Splits a JSON file into documents: JSON Lines, one array, or documents that span lines."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from . import exact_json

# A string has no line break, so it ends with its line at the latest.
_STRUCTURE: Final = re.compile(rb'"(?:[^"\\]++|\\.?)*+"?|[][{},]')
# This many lines are read ahead, to tell a broken first line from the start of a long document.
LINES_AHEAD: Final = 50


def documents_in(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield each document with the number of its first line. Blank lines are left out.

    If the first line is a document, or is broken and followed by whole documents, each line is one
    document. Otherwise, a document ends where its brackets close, and each element of an array is a
    document. Text that is not JSON is passed on, so that the parser reports the error.
    """
    numbered = numbered_lines(lines)
    first = next(numbered, None)
    if first is None:
        return
    _, first_line = first
    if first_line.lstrip()[:1] not in b"[{" or _is_document(first_line):
        yield from chain([first], numbered)
        return
    ahead = [first]
    is_broken = _begins_broken(ahead, numbered)
    yield from chain(ahead, numbered) if is_broken else _over_lines(chain(ahead, numbered))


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


def numbered_lines(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Return the lines that are not blank, with their numbers and without their line ends."""
    return (
        (number, line.rstrip(b"\r\n"))
        for number, line in enumerate(lines, 1)
        if line and not line.isspace()
    )


def _is_document(line: bytes) -> bool:
    """True for JSON, unless it is an array of objects, which has several documents."""
    try:
        found = exact_json.loads(line)
    except (ValueError, RecursionError):
        return False
    return not (isinstance(found, list) and found and all(isinstance(each, dict) for each in found))


def _over_lines(numbered: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Yield documents that may span lines, by counting the brackets outside of strings."""
    depth = 0  # The number of open brackets.
    outside = 0  # The depth between two documents: 1 in an array, and otherwise 0.
    start = 0  # The first line of the current document.
    parts: list[bytes] = []
    is_first = True
    for number, line in numbered:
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
    if parts:
        yield start, _in_one_line(parts)


def _in_one_line(parts: list[bytes]) -> bytes:
    text = b" ".join(parts).strip()
    try:
        return text if len(parts) == 1 else exact_json.in_one_line(text)
    except (ValueError, RecursionError):
        return text
