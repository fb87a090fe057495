"""Lets a column that a query names `_timestamp` or `_key` take the place of the one of a `*`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import duckdb

from raftlog.tables.sql_tables import tables_in
from raftlog.tables.sql_text import Edit, Token, edited, tokens_of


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
