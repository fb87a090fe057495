"""Finds the numbers in the JSON columns of a local Parquet file, such as an exported topic."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any, Final

import pyarrow as pa

from raftlog.text.display import counted

from .sql_csv import VOTES_MAX, FileView, TextColumn
from .sql_text import quoted_name, quoted_string
from .usual_types import UsualType

DOUBLE_DIGITS: Final = 15  # A double keeps every number of this length.


def parquet_views(database: Any, names: Iterable[str]) -> Iterator[FileView]:
    """Yield a view for each name that is a Parquet file with mostly numbers in a JSON column."""
    for number, name in enumerate(dict.fromkeys(names)):
        if not name.lower().endswith(".parquet") or not os.path.isfile(os.path.expanduser(name)):
            continue
        source = f"from read_parquet({quoted_string(name)})"
        rows = database.sql(source)
        texts = {}
        items = []
        for column, kind in zip(rows.columns, map(str, rows.types), strict=True):
            text = _json_column(rows, name, column) if kind == "JSON" else TextColumn()
            item = "_0"
            if usual := text.usual:
                texts[column] = text
                is_short = f"length(_0) <= {DOUBLE_DIGITS} and json_type(_0) <> 'VARCHAR'"
                item = f"coalesce(if({is_short}, to_json({usual.as_usual}), null), _0) as _0"
            items.append(item.replace("_0", quoted_name(column)))
        if texts:
            alias = os.path.basename(name).strip(".").partition(".")[0]
            query = f"select {', '.join(items)} {source}"
            yield FileView(name, f"raftlog_parquet_{number}", alias, rows.columns, texts, query)


def _json_column(rows: Any, file: str, column: str) -> TextColumn:
    values = rows.project(f"{quoted_name(column)} as _0").filter("_0 is not null")
    whole, double = (UsualType.of(kind, is_json=True) for kind in (pa.int64(), pa.float64()))
    counts = f"count(*), count({whole.as_usual}), count({double.as_usual})"
    ((count, _, numbers),) = values.limit(VOTES_MAX).aggregate(counts).fetchall()
    if 2 * numbers <= count:
        return TextColumn()
    ((count, integers, numbers),) = values.aggregate(counts).fetchall()
    warning = f"{file}: {column} is null in {counted(count - numbers, 'row')} without a number"
    usual = whole if integers == numbers else double
    warnings = [warning] if count > numbers else []
    return TextColumn(usual, warnings)
