"""Removes the guards against formulas from the CSV files that DuckDB parses itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftlog.base.text.formulas import GUARDS_IN_RE2, unguarded

from .ambiguity import columns_of_type
from .files import FileReference
from .text import quoted_name, quoted_string


def without_guards(
    database: Any, query: str, file: FileReference, warn: Callable[[str], None]
) -> str:
    """Return a query for the same rows without guards. It is `query` itself if there are none."""
    rows = database.sql(query)
    cells = {name: _unguarded(quoted_name(name)) for name in columns_of_type(rows, "VARCHAR")}
    # Few cells have an apostrophe, and that is much faster to find than a pattern.
    checks = [
        f"if(contains({quoted_name(name)}, ''''), {cell} <> {quoted_name(name)}, false)"
        for name, cell in cells.items()
    ]
    has_guards = any(unguarded(name) != name for name in rows.columns)
    if not has_guards and not (checks and rows.filter(" or ".join(checks)).limit(1).fetchall()):
        return query
    warn(f"{file.name or file.text}: removed the apostrophes that guard against formulas")
    selected = (
        f"{cells.get(name, quoted_name(name))} as {quoted_name(unguarded(name))}"
        for name in rows.columns
    )
    return f"select {', '.join(selected)} from ({query})"


def _unguarded(cell: str) -> str:
    for pattern in GUARDS_IN_RE2:
        cell = rf"regexp_replace({cell}, {quoted_string(pattern)}, '\1\2', 'g')"
    return cell
