"""Finds the numbers of a local JSON file that DuckDB's guess of a double would round.

A fraction of up to 17 digits counts as a double, because programs print doubles so. To tell the
others among those apart would more than double the time for such a file.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import duckdb
import numpy as np
import pyarrow.compute as pc
from msgspec import Raw

from raftlog.clients.connection.errors import file_errors
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.schemas.declared_types import ITEM, Place

from ..decoding import decoded_values
from ..formats.simple_values import SAFE_DIGITS
from ..formats.summary import DOUBLE_DIGITS_MAX, NOTHING, Summary, is_double
from .csv import CELLS_AT_ONCE
from .text import quoted_string

BLOCK_BYTES: Final = 2**20
OVERLAP_BYTES: Final = 64  # A number may lie in two blocks.
BEFORE_NUMBER: Final = r"[\s:,\[-]"  # Without it, the patterns would take ten times as long.
LONG_INTEGER: Final = f"{BEFORE_NUMBER}[0-9]{{{SAFE_DIGITS + 1}}}"
LONG_FRACTION: Final = "|".join(
    [rf"{BEFORE_NUMBER}(0\.0*[1-9][0-9]{{{DOUBLE_DIGITS_MAX}}}|[0-9]{{{DOUBLE_DIGITS_MAX},}}\.)"]
    + [
        rf"{BEFORE_NUMBER}[1-9][0-9]{{{count}}}\.[0-9]{{{DOUBLE_DIGITS_MAX - count}}}"
        for count in range(DOUBLE_DIGITS_MAX - 1)
    ]
)
LONG_NUMBER: Final = f"{LONG_INTEGER}|{LONG_FRACTION}"


def has_long_number(path: Path) -> bool:
    """False if a double holds each number in a file. This is much faster than parsing it."""
    end = b""
    with file_errors(path), path.open("rb") as source:
        while block := source.read(BLOCK_BYTES):
            text = end + block
            # Most files have no such run of digits, and this test is faster than the patterns.
            if (
                _has_digits(text, SAFE_DIGITS + 1)
                and pc.match_substring_regex(text, LONG_NUMBER).as_py()
            ):
                return True
            end = block[-OVERLAP_BYTES:]
    return False


def _has_digits(text: bytes, count: int) -> bool:
    """True if so many bytes in a row are digits, points or slashes, which are adjacent in ASCII."""
    begins_run = np.frombuffer(text, np.uint8) - ord(".") <= ord("9") - ord(".")
    length = 1
    while length < count:
        step = min(length, count - length)
        begins_run = begins_run[:-step] & begins_run[step:]
        length += step
    return bool(begins_run.any())


def long_fractions_in(database: Any, path: Path) -> dict[Place, Summary]:
    """Return the fields with a longer fraction, and the summaries of all their values."""
    records = f"select json::varchar from read_json_objects({quoted_string(str(path))})"
    try:
        odd = _batches(database, f"{records} where regexp_matches(json, '{LONG_FRACTION}')")
        places = {place for batch in odd for value in batch for place in _places_in(value, ())}
        summary = NOTHING
        for batch in _batches(database, records) if places else ():
            summary |= Summary.of(batch)
    except duckdb.InvalidInputException, OSError:  # The file needs the options of `read_json`.
        return {}
    return {place: summary.at(place) for place in places}


def _batches(database: Any, query: str) -> Iterator[list[Any]]:
    for batch in database.sql(query).to_arrow_reader(CELLS_AT_ONCE):
        yield decoded_values(parsed, batch[0])


def _places_in(value: Any, place: Place) -> Iterator[Place]:
    if isinstance(value, dict):
        for name, part in value.items():
            yield from _places_in(part, (*place, name))
    elif isinstance(value, list):
        for item in value:
            yield from _places_in(item, (*place, ITEM))
    elif isinstance(value, Raw) and not is_double(value):
        yield place
