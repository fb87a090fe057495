"""PURE: parses the sections of a TOML text one by one, so that a typo harms only its own."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftlog.base.grouping import grouped

# A header, also one that lacks a bracket. The group that matches has the first part of its name.
HEADER: Final = re.compile(
    r"""\s*+(?:\[++\s*+|(?=[\w-]++\]))(?:"([^"]*)"|'([^']*)'|["']?([\w-]++))[^=,#]*+(?:#.*)?"""
)
KEY: Final = re.compile(r"""\s*+["']?([\w-]++)[^=]*+=""")
FALSE_HEADERS_MAX: Final = 20  # How many lines in the strings of a section may look like headers.


def parse_sections(text: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the valid tables, and the errors of the others. Text before a header has no name."""
    whole = _parsed(text)
    if isinstance(whole, dict):
        return whole, {}
    lines = text.replace("\r\n", "\n").split("\n")
    tables: dict[str, Any] = {}
    errors = {}
    for name, spans in grouped(_sections(lines)).items():
        own = {number for span in spans for number in span}
        # Empty lines replace the others, so that an error has the right line number.
        found = _parsed("\n".join(line if at in own else "" for at, line in enumerate(lines)))
        if isinstance(found, dict):
            tables |= found
        else:
            errors[name] = found
    if not errors:  # The sections contradict each other.
        return {}, {"": whole}
    return {name: table for name, table in tables.items() if name not in errors}, errors


def line_of(text: str, name: str, reason: str) -> int:
    """Return the line of the first key or variable that `reason` names, or else of the header."""
    lines = text.replace("\r\n", "\n").split("\n")
    spans = grouped(_sections(lines))
    own = [number for span in spans.get(name, [range(len(lines))]) for number in span]
    numbers: dict[str, int] = {}
    for number in own:
        if key := KEY.match(lines[number]):
            for word in (key[1], *re.findall(r"\$\{(\w+)", lines[number])):
                numbers.setdefault(word, number)
    words = re.findall(r"\w[\w-]*", reason.removeprefix(f"job {name}"))
    return 1 + next((numbers[word] for word in words if word in numbers), own[0])


def _sections(lines: Sequence[str]) -> Iterator[tuple[str, range]]:
    names = {0: ""} | {
        number: found[found.lastindex or 0]
        for number, line in enumerate(lines)
        if (found := HEADER.fullmatch(line))
    }
    start = 0
    while start < len(lines):
        ends = [number for number in (*names, len(lines)) if number > start][:FALSE_HEADERS_MAX]
        end = next((each for each in ends if _is_valid(lines[start:each])), ends[0])
        yield names[start], range(start, end)
        start = end


def _is_valid(lines: Sequence[str]) -> bool:
    return isinstance(_parsed("\n".join(lines)), dict)


def _parsed(text: str) -> dict[str, Any] | str:
    """Return the tables, or the error."""
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        return str(error)
