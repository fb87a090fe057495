"""Finds the times that DuckDB can't compute with. One of them would fail a whole query."""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa
from pyarrow import types

from .formats.places import simple_types
from .formats.types import PER_SECOND, Type

YEARS_MAX: Final = 100_000  # From 1970. DuckDB has 290,000, and must be able to subtract two times.
DAYS_MAX: Final = 365 * YEARS_MAX
DAY_S: Final = 86_400


def has_times(kind: Type) -> bool:
    return any(types.is_timestamp(each) or types.is_date(each) for _, each in simple_types(kind))


def rows_beyond_sql(array: pa.Array) -> np.ndarray:
    """Return the indexes of the rows with such a time, also within a struct or a list."""
    kind = array.type
    if not has_times(kind):
        return np.array([], np.int64)
    if types.is_struct(kind):
        return np.unique(np.concatenate([rows_beyond_sql(field) for field in array.flatten()]))
    if types.is_nested(kind):
        array = pa.concat_arrays([array])  # A slice shares its items with other rows.
        return np.unique(np.searchsorted(array.offsets, rows_beyond_sql(array.values), "right") - 1)
    counts = array.view(pa.int32() if types.is_date(kind) else pa.int64()).fill_null(0).to_numpy()
    infinite = 2 ** (kind.bit_width - 1) - 1
    limit = (
        DAYS_MAX if types.is_date(kind) else min(DAYS_MAX * DAY_S * PER_SECOND[kind.unit], infinite)
    )
    is_beyond = (counts > limit) | (counts < -limit)
    if types.is_date(kind) or kind.unit == "us":  # DuckDB has these as infinity.
        is_beyond &= np.abs(counts) != infinite
    return np.flatnonzero(is_beyond)
