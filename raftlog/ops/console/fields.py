"""The fields of records as columns: of a page, and of a CSV file.

A field in an object has a path such as `customer.id`, as in filters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.base.text import exact_json
from raftlog.base.text.display import iso_time
from raftlog.base.text.formulas import guarded
from raftlog.clients.records.text.field_paths import MISSING, field_of
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.text.rejects import csv_line

from .markup import cut

FIELDS_MAX: Final = 200  # The fields that are offered, and that can be chosen.
SHOWN_AT_FIRST: Final = 8
ROW_SHOWN_AT_FIRST: Final = 30  # The columns of a captured table.
CHANGES: Final = {"r": "snapshot", "c": "insert", "u": "update", "d": "delete", "t": "truncate"}
DEPTH_MAX: Final = 3  # A deeper object is one column.
CHARS_MAX: Final = 120  # The length of a path, and of the text in a cell of a page.
PARSED_BYTES_MAX: Final = 1_000_000  # A page shows a larger value as text.


class Cell(NamedTuple):
    """A field on a page. `kind` is `text`, `number`, `null`, or `json` for all else."""

    text: str
    kind: str


Cells = Mapping[str, Cell]


def cells_of(value: bytes | None, chosen: Sequence[str]) -> Cells | None:
    """Return the first fields of a value and the chosen ones, or None if it is no JSON object."""
    if value is None or len(value) > PARSED_BYTES_MAX:
        return None
    try:
        document = object_of(value)
        fields = {
            path: field_of(document, path)
            for path in (*islice(_paths_in(document), FIELDS_MAX), *chosen, "op")
        }
        return {
            path: Cell(cut(exact_json.text_of(field), CHARS_MAX), _kind_of(field))
            for path, field in fields.items()
            if field is not MISSING
        }
    except ValueError, RecursionError:
        return None


def object_of(value: bytes) -> dict[str, Any]:
    """Parse a value that is a JSON object. Raises ValueError, RecursionError."""
    document = exact_json.loads(value) if value.lstrip()[:1] == b"{" else None
    if not isinstance(document, dict):
        raise ValueError("it is no JSON object")
    return document


def _paths_in(document: dict[str, Any], prefix: str = "", depth: int = 1) -> Iterator[str]:
    """Yield the paths of the fields whose names are usable in a URL."""
    for name, field in document.items():
        path = prefix + name
        if not name or not name.isprintable() or len(path) > CHARS_MAX:
            continue
        if isinstance(field, dict) and field and depth < DEPTH_MAX and "." not in name:
            yield from _paths_in(field, f"{path}.", depth + 1)
        else:
            yield path


def _kind_of(field: Any) -> str:
    if isinstance(field, (int, msgspec.Raw)) and not isinstance(field, bool):
        return "number"
    if field is None:
        return "null"
    return "text" if isinstance(field, str) else "json"


def offered(rows: Sequence[Cells]) -> list[str]:
    """Return the fields of these rows, the most common first.

    An object that is sometimes null is offered only by its fields.
    """
    counts = Counter(path for cells in rows for path in cells)
    filled = {path for cells in rows for path, each in cells.items() if each.kind != "null"}
    parents = {
        path[:index] for path in counts for index, letter in enumerate(path) if letter == "."
    }
    paths = [path for path, _ in counts.most_common() if path in filled or path not in parents]
    return paths[:FIELDS_MAX]


def change_in(cells: Cells | None) -> str | None:
    """Return what a change event does, such as `delete`, or None for another value."""
    if cells and "op" in cells and any(path.split(".")[0] in ("before", "after") for path in cells):
        return CHANGES.get(cells["op"].text)
    return None


def change_columns(events: Sequence[Cells]) -> list[str]:
    """Return `op` and the table's own columns. A delete has them only in `before`."""
    rows = [
        {
            f"after.{path.partition('.')[2]}": each
            for path, each in cells.items()
            if path.startswith(("before.", "after."))
        }
        for cells in events
    ]
    return ["op", *offered(rows)[:ROW_SHOWN_AT_FIRST]]


def numeric(rows: Sequence[Cells], columns: Sequence[str]) -> set[str]:
    """Return the columns that mostly have numbers."""
    kinds = {
        path: [cells[path].kind for cells in rows if path in cells and cells[path].kind != "null"]
        for path in columns
    }
    return {path for path, found in kinds.items() if 2 * found.count("number") > len(found)}


def csv_header(columns: Sequence[str]) -> bytes:
    return csv_line(
        ["_partition", "_offset", "_timestamp", "_key", *map(guarded, columns), "_value"]
    )


def csv_fields(record: Consumed, columns: Sequence[str]) -> bytes:
    """Return the CSV line of a record, with fields that are not shortened.

    A value that is not a JSON object goes into the last column, so that it is not lost.
    """
    try:
        document = object_of(record.value or b"")
        fields = [field_of(document, path) for path in columns]
        texts = [
            "" if field is MISSING or field is None else exact_json.text_of(field)
            for field in fields
        ]
        texts.append("")  # The column `_value`.
    except ValueError, RecursionError:
        texts = [*[""] * len(columns), (record.value or b"").decode(errors="backslashreplace")]
    when = "" if record.timestamp_ms is None else iso_time(record.timestamp_ms)
    key = (record.key or b"").decode(errors="backslashreplace")
    return csv_line(
        [
            str(record.partition),
            str(record.offset),
            when,
            *(guarded(cut(text)) for text in (key, *texts)),
        ]
    )
