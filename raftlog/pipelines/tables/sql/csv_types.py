"""The types of `produce --types auto`: those that a query gives to the columns of a CSV file."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import duckdb

from raftlog.base.text.decimal_marks import COMMA, PATTERNS, SEMICOLON, DecimalMarks
from raftlog.base.text.spelling import as_option
from raftlog.clients.connection.errors import ClientError, file_errors
from raftlog.clients.records.formats.problems import quoted
from raftlog.clients.records.schemas.declared_types import parse_type
from raftlog.clients.records.schemas.typed_cells import fits
from raftlog.clients.records.text.record_types import Row

from .csv import Copy, copy_of_rows, text_column
from .files import FileReference
from .text import quoted_name

TEXT: Final = "string"
DECLARED: Final = {  # The names that --types has for DuckDB's types. All others stay text.
    "BOOLEAN": "boolean",
    "BIGINT": "long",
    "HUGEINT": "decimal(38,0)",
    "DOUBLE": "double",
    "DATE": "date",
    "TIMESTAMP": "timestamp",
    "TIMESTAMP WITH TIME ZONE": "timestamp",
}
CELLS_AT_ONCE: Final = 10_000
FILE: Final = FileReference("the file", "the file")


def infer_types(
    given: Iterator[Row],
    *,
    decimal_mark: str | None,
    warn: Callable[[str], None],
) -> dict[str, str]:
    """Read all rows, and return each column's type as --types spells it. Raises ClientError."""
    first = next(given, None)
    if first is None or first.marks is None:
        return {}
    names = [name for name in first.cells if name]
    if not names:
        return {}
    separator = first.marks.separator
    rows: Iterator[Mapping[str, str]] = (row.cells for row in chain([first], given))
    if mark := decimal_mark or (COMMA if separator == SEMICOLON else None):
        rows = _with_plain_numbers(rows, mark, is_named=decimal_mark is not None)
    try:
        with (
            file_errors(Path("a temporary file")),
            TemporaryDirectory(prefix="raftlog-") as folder,
            closing(duckdb.connect(config={"temp_directory": folder})) as database,
        ):
            database.execute("set enable_progress_bar = false")
            copy = copy_of_rows(database, names, rows, Path(folder, "rows.csv"), {}, separator)
            table = database.sql(copy.query)
            # A column without a name comes first.
            columns = list(zip(table.columns, map(str, table.types), strict=True))[-len(names) :]
            texts = copy.with_types(dict.fromkeys(table.columns, "varchar"))
            return {
                name: _kept_type(
                    database, texts, column, _type_of(database, copy, column, kind, warn), warn
                )
                for name, (column, kind) in zip(names, columns, strict=True)
            }
    except duckdb.Error as error:
        reason = str(error).partition("\n")[0]
        raise ClientError(f"the types can't be inferred: {reason}; declare them") from None


def _with_plain_numbers(
    rows: Iterator[Mapping[str, str]], mark: str, *, is_named: bool
) -> Iterator[Mapping[str, str]]:
    """Rewrite numbers such as `1.234,5` for DuckDB. Unless `is_named`, only those with a comma."""
    marks = DecimalMarks(mark, as_option)

    def plain(cell: str) -> str:
        has_mark = "," in cell or (is_named and "." in cell)
        return marks.plain(cell) if has_mark and PATTERNS[mark].fullmatch(cell) else cell

    return ({name: plain(cell) for name, cell in row.items()} for row in rows)


def _type_of(database: Any, copy: Copy, column: str, kind: str, warn: Callable[[str], None]) -> str:
    if kind == "VARCHAR" and column in copy.number_columns:
        text = text_column(database, copy.query, FILE, column, set())
        if text.usual and text.has_only_gaps:
            kind = text.usual.name.upper()
        elif text.usual and text.usual.refusal:
            warn(
                f"{column} stays text, because its numbers are not plain; "
                "if they are like 1,234.5 or 9,50, add --decimal-mark"
            )
    return DECLARED.get(kind, TEXT)


def _kept_type(
    database: Any, texts: str, column: str, name: str, warn: Callable[[str], None]
) -> str:
    """Return the type, or TEXT if only DuckDB would read a cell so, such as the date `1/2/26`."""
    if name == TEXT:
        return name
    kind = parse_type(name)
    selected = quoted_name(column)
    cells = database.execute(f"select distinct {selected} from ({texts}) where {selected} notnull")
    while part := cells.fetchmany(CELLS_AT_ONCE):
        for (cell,) in part:
            if not fits(cell, kind):
                warn(f"{column} stays text, because {quoted(cell)} is no certain {name}")
                return TEXT
    return name
