"""Turns the intervals of SQL into durations, for Parquet and Protobuf.

A day has 24 hours, as in SQL's difference of two times.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa
from pyarrow import types

from .formats.nested_casts import cast_array

DAY_NS: Final = 86_400 * 10**9


def length_ns(span: pa.MonthDayNano) -> int:
    """Return the length in nanoseconds. Raises ValueError if the interval has months."""
    if span.months:
        raise ValueError("an interval with months has no fixed length; cast it to varchar")
    return int(span.days * DAY_NS + span.nanoseconds)


def with_durations(array: pa.Array) -> pa.Array:
    """Replace the intervals of DuckDB, which have whole microseconds, also in nested values.

    Raises ValueError, OverflowError.
    """
    kind = array.type
    if types.is_interval(kind):
        return pa.array(
            [None if span is None else length_ns(span) // 1000 for span in array.to_pylist()],
            pa.duration("us"),
        )
    if not types.is_nested(kind) or str(pa.month_day_nano_interval()) not in str(kind):
        return array
    if types.is_struct(kind):
        return pa.StructArray.from_arrays(
            list(map(with_durations, array.flatten())), kind.names, mask=array.is_null()
        )
    whole = pa.concat_arrays([array])  # Arrow can't build a list with nulls from a slice.
    if types.is_map(kind):
        return pa.MapArray.from_arrays(
            whole.offsets,
            with_durations(whole.keys),
            with_durations(whole.items),
            mask=whole.is_null(),
        )
    whole = cast_array(whole, pa.list_(kind.value_type))
    return pa.ListArray.from_arrays(
        whole.offsets, with_durations(whole.values), mask=whole.is_null()
    )
