"""Chooses the types in which values that meet keep all their digits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import duckdb
from duckdb.sqltypes import DuckDBPyType

from ...formats.types import DECIMAL_DIGITS_MAX

type SqlType = DuckDBPyType

INTEGER_DIGITS: Final = {
    **dict.fromkeys(("tinyint", "utinyint"), 3),
    **dict.fromkeys(("smallint", "usmallint"), 5),
    **dict.fromkeys(("integer", "uinteger"), 10),
    "bigint": 19,
    "ubigint": 20,
    **dict.fromkeys(("hugeint", "uhugeint"), DECIMAL_DIGITS_MAX),
}


def widened(kinds: Sequence[SqlType], *, takes_first: bool) -> list[SqlType]:
    """Return a type for each of these. It is the same one where DuckDB loses nothing.

    A list meets a single value with its items. `takes_first` is True if DuckDB would cast all
    values to the type of the first, and not look for a common one.
    """
    if any(map(_is_list, kinds)):
        items = [parts_of(each)["child"] if _is_list(each) else each for each in kinds]
        triples = zip(kinds, items, widened(items, takes_first=takes_first), strict=True)
        return [kind if new == old else _in_place_of(kind, new) for kind, old, new in triples]
    if kinds and all(each.id == kinds[0].id in ("struct", "map") for each in kinds):
        return _with_widened_parts(kinds, takes_first=takes_first)
    if not all(each.id == "decimal" or each.id in INTEGER_DIGITS for each in kinds):
        return list(kinds)
    sizes = [_sizes_of(each) for each in kinds]
    scale = max((scale for _, scale in sizes), default=0)
    digits = scale + max((whole for whole, _ in sizes), default=0)
    is_rounded = digits > DECIMAL_DIGITS_MAX or (takes_first and scale and sizes[0][1] < scale)
    if not is_rounded:
        return list(kinds)
    return [duckdb.decimal_type(min(digits, DECIMAL_DIGITS_MAX), scale)] * len(kinds)


def parts_of(kind: SqlType) -> dict[str, SqlType]:
    return {name: part for name, part in kind.children if isinstance(part, DuckDBPyType)}


def _is_list(kind: SqlType) -> bool:
    return kind.id in ("list", "array")


def _in_place_of(kind: SqlType, item: SqlType) -> SqlType:
    return duckdb.list_type(item) if _is_list(kind) else item


def _with_widened_parts(kinds: Sequence[SqlType], *, takes_first: bool) -> list[SqlType]:
    parts = [parts_of(each) for each in kinds]
    for name in {name for each in parts for name in each}:
        owners = [each for each in parts if name in each]
        wider = widened([each[name] for each in owners], takes_first=takes_first)
        for owner, kind in zip(owners, wider, strict=True):
            owner[name] = kind
    if kinds[0].id == "map":
        return [duckdb.map_type(each["key"], each["value"]) for each in parts]
    return [duckdb.struct_type(each) for each in parts]


def _sizes_of(kind: SqlType) -> tuple[int, int]:
    """Return the digits before and after the point."""
    if kind.id in INTEGER_DIGITS:
        return INTEGER_DIGITS[kind.id], 0
    digits, scale = (int(str(size)) for _, size in kind.children)
    return digits - scale, scale
