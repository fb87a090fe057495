"""Compares the JSON of commands with the fields that were released.

To add new ones, run the failing test with RECORD=1.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

FIELDS = Path(__file__).parent / "released" / "json_fields.txt"
FREE = {"configs", "where"}  # Their keys are names that users choose.


def fields(value: Any, path: str) -> Iterator[str]:
    """Each field of a document with its path, such as `topics describe partitions[].leader`."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")
    elif isinstance(value, dict):
        for name, inner in value.items():
            yield f"{path}.{name}"
            if name not in FREE:
                yield from fields(inner, f"{path}.{name}")


def compare(commands: Collection[str], found: set[str]) -> tuple[set[str], set[str]]:
    """Compare the fields of these commands with the released ones.

    Return the released fields that were not found, and the found ones that are not recorded.
    """
    released = set(FIELDS.read_text(encoding="utf-8").splitlines())
    if "RECORD" in os.environ:
        released |= found
        FIELDS.write_text("".join(f"{field}\n" for field in sorted(released)), encoding="utf-8")
    return {
        field for field in released - found if field.partition(".")[0] in commands
    }, found - released


def check_fields(command: str, document: Any) -> None:
    """Check a document that has all fields of its command."""
    assert compare([command], set(fields(document, command))) == (set(), set())
