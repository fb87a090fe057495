"""The types of `produce --types auto`: those that a query gives to the columns of a CSV file."""

from __future__ import annotations

import re
import time
from array import array
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import duckdb

from raftlog.base.text.decimal_marks import COMMA, PATTERNS, SEMICOLON, DecimalMarks
from raftlog.base.text.spelling import as_option
from raftlog.clients.connection.errors import ClientError, file_errors
from raftlog.clients.records.formats.problems import quoted
from raftlog.clients.records.schemas.declared_types import parse_type
from raftlog.clients.records.schemas.typed_cells import converter_for
from raftlog.clients.records.text.record_types import Row

from .csv import CELLS_AT_ONCE, Copy, copy_of_rows, text_column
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
ZONE: Final = re.compile(r":[0-9.,]+ ?([A-Za-z]+|[+-][0-9:]+) *$")
FILE: Final = FileReference("the file", "the file")


class Inferred(NamedTuple):
    types: dict[str, str]  # Each column's type, as --types spells it.
    zone: str | None = None  # The local time zone, if a time in a column of times has none.


def infer_types(
    given: Iterator[Row],
    *,
    decimal_mark: str | None,
    warn: Callable[[str], None],
    known: Set[str] = frozenset(),
) -> Inferred:
    """Read all rows, and return the types of the columns that are not `known`.

    Raises ClientError.
    """
    first = next(given, None)
    if first is None or first.marks is None:
        return Inferred({})
    names = [name for name in first.cells if name and name not in known]
    if not names:
        return Inferred({})
    separator = first.marks.separator
    lines = array("Q")  # The line of each row.

    def cells_of(row: Row) -> Mapping[str, str]:
        lines.append(row.line)
        return row.cells

    rows: Iterator[Mapping[str, str]] = map(cells_of, chain([first], given))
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
            database.execute(f"create temporary table texts as {copy.texts}")
            found = {}
            is_local = False
            for name, (column, kind) in zip(names, columns, strict=True):
                found[name] = _type_of(database, copy, column, kind)
                cells = partial(_cells_of, database, column)
                # Text with numbers is checked as numbers, to name the cell that keeps it text.
                is_text = found[name] == TEXT
                if is_text and column not in copy.number_columns:
                    continue
                if misfit := _first_misfit(cells(), "double" if is_text else found[name]):
                    row, cell = misfit
                    wanted = "plain number" if is_text else f"certain {found[name]}"
                    warn(
                        f"{column} stays text, because {quoted(cell)} in line {lines[row]} "
                        f"is no {wanted}{'' if decimal_mark else _advice_for(cell)}"
                    )
                    found[name] = TEXT
                elif found[name] == "timestamp":
                    is_local |= any(cell and not ZONE.search(cell) for _, cell in cells())
            return Inferred(found, "/".join(dict.fromkeys(time.tzname)) if is_local else None)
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


def _type_of(database: Any, copy: Copy, column: str, kind: str) -> str:
    if kind == "VARCHAR" and column in copy.number_columns - copy.word_columns:
        text = text_column(database, "from texts", FILE, column, set())
        kind = text.traced.name.upper() if text.has_only_gaps else kind
    return kind.lower() if kind.startswith("DECIMAL") else DECLARED.get(kind, TEXT)


def _cells_of(database: Any, column: str) -> Iterator[tuple[int, str]]:
    """Yield each distinct cell of a column with the index of its first row, in that order."""
    numbered = f"select row_number() over () - 1 n, {quoted_name(column)} cell from texts"
    cells = database.execute(
        f"select min(n), cell from ({numbered}) where cell notnull group by cell order by 1"
    )
    while part := cells.fetchmany(CELLS_AT_ONCE):
        yield from part


def _first_misfit(cells: Iterator[tuple[int, str]], name: str) -> tuple[int, str] | None:
    """Find a cell that the type does not take, also if DuckDB would, as the date `1/2/26`."""
    convert = converter_for(parse_type(name))
    for row, cell in cells:
        try:
            convert(cell)
        except ValueError:
            return row, cell
    return None


def _advice_for(cell: str) -> str:
    """Propose the decimal marks that would make a number of this cell."""
    is_number = any(map(str.isdecimal, cell))
    marks = [mark for mark, pattern in PATTERNS.items() if is_number and pattern.fullmatch(cell)]
    options = " or ".join(f"{as_option('decimal_mark')} {mark}" for mark in marks)
    return f"; {options} would read it" if marks else ""
