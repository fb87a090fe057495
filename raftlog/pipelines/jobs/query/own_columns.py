"""Chooses a row's `_timestamp` or `_key`: a named one first, and then that of the source's `*`."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

import duckdb
import pyarrow as pa

from raftlog.pipelines.tables.columns import KEY, OF_RECORD
from raftlog.pipelines.tables.sql.tables import tables_in
from raftlog.pipelines.tables.sql.text import Edit, Token, edited, tokens_of

BEFORE: Final = "raftlog_before"
AFTER: Final = "raftlog_after"
SURPLUS: Final = "raftlog_surplus"  # The names of the columns to leave out begin with this.


def with_own_column(database: duckdb.DuckDBPyConnection, text: str, column: str) -> str:
    """Return the query with `* exclude (column)` in each SELECT that has `... as column`."""
    tokens = tokens_of(text)
    nodes = tables_in(database, text, (), is_confined=False).nodes
    edits = [
        _exclusion(tokens, star["query_location"], column)
        for selected in (node.get("select_list", ()) for node in nodes)
        if any(each["alias"] == column for each in selected)
        for star in selected
        if star["class"] == "STAR" and not star["expr"]
    ]
    # The parts of a union must change together. But the star of a file may lack the column.
    for tried in (edits, *([each] for each in edits)):
        with suppress(duckdb.Error):
            database.sql(edited(text, tried))
            return edited(text, tried)
    return text


def _exclusion(tokens: Sequence[Token], start: int, column: str) -> Edit:
    index = next(n for n, each in enumerate(tokens) if each.start >= start and "*" in each.text)
    star, *following = tokens[index : index + 3]
    if not following or following[0].text.lower() != "exclude":
        return Edit(star.end, star.end, f" exclude ({column}) ")
    first = following[1]
    text = f"({column}, " if first.text == "(" else f"({column}, {first.text})"
    return Edit(first.start, first.end, text)


def starred_positions(
    database: duckdb.DuckDBPyConnection, text: str, tables: Mapping[str, pa.Table]
) -> set[int]:
    """Return where the result has columns such as `_key` that a star has taken from the tables.

    It binds the query with a mark on both sides of each. Only a star takes the marks along.
    """
    try:
        for name, rows in tables.items():
            database.register(name, _with_marks(rows))
        names = database.sql(text).columns
    except duckdb.Error:  # As in a union of a star and a list.
        return set()
    finally:
        for name, rows in tables.items():
            database.register(name, rows)
    unmarked = [n for n, name in enumerate(names) if not name.startswith((BEFORE, AFTER))]
    return {position for position, n in enumerate(unmarked) if names[n - 1].startswith(BEFORE)}


def _with_marks(rows: pa.Table) -> pa.Table:
    for name in set(OF_RECORD).intersection(rows.column_names):
        index = rows.schema.get_field_index(name)
        rows = rows.add_column(index + 1, AFTER + name, rows[name])
        rows = rows.add_column(index, BEFORE + name, rows[name])
    return rows


def with_surplus(
    names: Sequence[str], of_source: set[int], of_tables: set[int], asked: Collection[str]
) -> list[str]:
    """Give each name such as `_key` to one column, and rename those of the tables to SURPLUS.

    The sets are `starred_positions`. The source's column wins, unless the query `asked` for one.
    """
    renamed: dict[int, str] = {}
    for column in OF_RECORD:
        # A subquery numbers the names that it repeats.
        alike = {n for n, name in enumerate(names) if re.fullmatch(rf"{column}([_:]\d+)*", name)}
        if alike & of_source and column not in asked:
            kept = {min(alike & of_source)}
        else:
            # After `using (_key)` or `* replace`, the only one may be in the table's place.
            kept = alike - of_tables or set(sorted(alike)[:1] if column in (KEY, *asked) else ())
        renamed |= dict.fromkeys(alike - kept, SURPLUS) | dict.fromkeys(sorted(kept)[:1], column)
    return [renamed.get(n, name) for n, name in enumerate(names)]
