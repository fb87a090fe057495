"""The problems of a local file that matter only if a query uses the field."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from raftlog.clients.records.schemas.declared_types import Place

from .nested import with_replaced


class Doubt(NamedTuple):
    """A field that may be misread."""

    place: Place
    problem: str  # With the way out.
    is_refusal: bool = True


def doubts_in_plan(database: Any, text: str, view: str, doubts: Sequence[Doubt]) -> list[Doubt]:
    """Return the doubts about the columns of a view that a query uses.

    These columns are taken from a table of markers for a moment. DuckDB's plan reads only the
    markers that it needs. An Arrow table has no statistics that could make one needless.
    """
    markers = {doubt.place[:1]: f"raftlog_marker{n}_" for n, doubt in enumerate(doubts)}
    names = ["raftlog_no_marker", *markers.values()]  # A scan reads at least its first column.
    database.register("raftlog_markers", pa.table({name: [""] for name in names}))
    schema, _, alias = view.partition(".")
    casts = {place: f"cast_to_type({marker}, _0)" for place, marker in markers.items()}
    marked = with_replaced(f"from {schema}.raftlog_unmarked, raftlog_markers", casts)
    database.execute(f"alter view {view} rename to raftlog_unmarked")
    database.execute(f"create view {view} as select * exclude ({', '.join(names)}) from ({marked})")
    plans = dict(database.execute(f"explain (format json) {text}").fetchall())
    database.execute(f"drop view {view}; alter view {schema}.raftlog_unmarked rename to {alias}")
    return [doubt for doubt in doubts if markers[doubt.place[:1]] in plans["physical_plan"]]
