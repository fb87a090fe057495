"""Gives records the time that a field of their value or a column of their row has."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raftlog.base.text import exact_json
from raftlog.base.text.spelling import Spelling
from raftlog.base.text.times import event_time_ms
from raftlog.clients.connection.errors import ClientError

from .field_paths import MISSING, field_in
from .input_formats import Refuse, take_or_raise
from .record_types import Record

_TIME_AT: Final = Record._fields.index("timestamp_ms")  # `_replace` takes three times as long.


def with_times(
    records: Iterable[Record],
    field: str,
    refuse: Refuse | None,
    spell: Spelling,
    *,
    has_schema: bool,
) -> Iterator[Record]:
    """Yield the records with the time in this field. A tombstone has no field, and keeps its time.

    Blank lines are skipped. Raises ClientError, unless `refuse` takes the record.
    """
    for number, record in enumerate(records, 1):
        if record.value is None:
            yield record
            continue
        if record.key is None and not record.value.strip():
            continue
        if record.row is not None and field not in record.row.cells:
            names = ", ".join(record.row.cells)
            raise ClientError(f"there is no column {field!r}; the columns are {names}")
        try:
            time_ms = event_time_ms(_text_of(record, field, has_schema=has_schema))
        except ValueError as error:
            place = f"record {number}" if record.row is None else f"line {record.row.line}"
            problem = ClientError(f"{place}, {spell('timestamp_field')} {field}: {error}")
            take_or_raise(refuse, record.line, problem)
        else:
            yield tuple.__new__(Record, (*record[:_TIME_AT], time_ms, *record[_TIME_AT + 1 :]))


def _text_of(record: Record, field: str, *, has_schema: bool) -> str:
    """Return the text of a record's field. Raises ValueError."""
    if record.row is not None:
        return record.row.cells[field]
    try:
        found = field_in(exact_json.loads(record.value or b""), field, has_branches=has_schema)
    except ValueError, RecursionError:
        raise ValueError("the value is not JSON") from None
    if has_schema and isinstance(found, dict) and len(found) == 1:  # The branch of a union.
        (found,) = found.values()
    if found is MISSING:
        raise ValueError("the value has no such field")
    return "" if found is None else exact_json.text_of(found)
