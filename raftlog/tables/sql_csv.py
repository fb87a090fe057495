"""The local CSV files of a query.

Each file is parsed as by `raftlog produce --csv`, and written to a temporary copy in plain CSV.
DuckDB reads that copy, and only chooses the types of the columns.
"""

from __future__ import annotations

import csv
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Set
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftlog.client.errors import InvalidArgument, file_error
from raftlog.records.formats.problems import quoted
from raftlog.records.formats.values import NULL_WORDS
from raftlog.records.text.input import lines_from, opened
from raftlog.text.decoding import NotText
from raftlog.text.display import counted
from raftlog.text.table_layout import Options, TableProblem
from raftlog.text.tables import Table

from .columns import distinct
from .sql_text import quoted_name, quoted_string
from .sql_uses import ColumnUses, TableUses

CSV_NAME: Final = re.compile(r"(?i).+\.[ct]sv(\.(gz|zst|xz|bz2|lz4|zip))?")
# DuckDB's name for a first column without one, such as the index of pandas.
UNNAMED: Final = "column0"
PLAIN_CSV: Final = (
    """header = false, delim = ',', quote = '"', escape = '"', comment = '', """
    "skip = 0, sample_size = -1"
)
# A number as people write it, also with a currency or a decimal comma. Leading zeros mean a code.
NUMBER: Final = re.compile(
    r" *([+-]?[$€£]|[$€£]?[+-])? ?"
    r"((0|[1-9][0-9]*)([.,' ][0-9]{3})*([.,][0-9]+)?|[.][0-9]+)([eE][+-]?[0-9]+)? ?[$€£%]? *"
)
# A number would lose the zero of a zip code, and the plus of a phone number.
CODE: Final = "^(0[0-9]|[+][0-9]+$)"
VOTES_MAX: Final = 1000  # This many values decide whether a column is meant to have numbers.


class Copy(NamedTuple):
    """The temporary copy of a CSV file."""

    query: str  # It selects the rows of the copy.
    number_columns: set[str]  # At least half of their values look like numbers.


def csv_views(
    database: Any,
    names: Iterable[str],
    words: Set[str],
    uses: ColumnUses,
    folder: Path,
    warn: Callable[[str], None],
) -> dict[str, str]:
    """Create a view for each name that is a CSV file, and return the views by these names.

    `words` are the words of the query, in lower case. The copies of the files are written to
    `folder`. Raises ClientError.
    """
    views = {}
    _keep_casts_from_reader(database)
    for number, name in enumerate(dict.fromkeys(filter(CSV_NAME.fullmatch, names))):
        path = Path(os.path.expanduser(name))
        # DuckDB takes `year=2026/a.csv` for a part of a larger table.
        has_partition_columns = "=" in str(path.parent)
        if not os.path.isfile(path) or has_partition_columns:
            continue
        try:
            copy = _copied(path, folder / f"{number}.csv", words, warn)
        except (TableProblem, NotText) as problem:
            warn(
                f"{name} is parsed by DuckDB, because `produce --csv` would refuse it: {problem}; "
                "read_csv() takes DuckDB's options"
            )
            continue
        except OSError as error:
            raise file_error(path, error) from None
        if copy is not None:
            # The view has the name that DuckDB gives to a file, so that `cities.land` is a column
            # of 'cities.csv'.
            schema = f"raftlog_csv_{number}"
            alias = path.name.strip(".").partition(".")[0]
            views[name] = f"{schema}.{quoted_name(alias)}"
            database.execute(f"create schema {schema}").fetchall()
            query = _with_numbers(database, copy, name, words, uses.of_table(name), warn)
            database.execute(f"create view {views[name]} as {query}").fetchall()
            _warn_of_bignums(database.sql(f"from {views[name]}"), name, uses, warn)
    return views


def with_bignums_as_text(relation: Any) -> Any:
    """Cast the BIGNUM columns of a result to text, because no Arrow type has enough digits."""
    casts = ["::varchar" if str(kind) == "BIGNUM" else "" for kind in relation.types]
    if not any(casts):
        return relation
    columns = enumerate(zip(relation.columns, casts, strict=True), 1)
    return relation.project(
        ", ".join(f"#{place}{cast} as {quoted_name(name)}" for place, (name, cast) in columns)
    )


def _warn_of_bignums(rows: Any, file: str, uses: ColumnUses, warn: Callable[[str], None]) -> None:
    """Warn of BIGNUM columns: most arithmetic converts them to doubles, even the small values."""
    for column, kind in zip(rows.columns, map(str, rows.types), strict=True):
        if kind == "BIGNUM" and uses.starts_in_expressions(column.lower(), file):
            warn(
                f"{file}: {column} has more than 38 digits, so only comparisons, "
                "sums and differences "
                "are exact; other arithmetic takes it as a double, which keeps 15"
            )


def _with_numbers(
    database: Any,
    copy: Copy,
    file: str,
    words: Set[str],
    uses: TableUses,
    warn: Callable[[str], None],
) -> str:
    """Return a query that converts the text columns that are used as numbers. Warn of others."""
    rows = database.sql(copy.query)
    casts = []
    for column, found in zip(rows.columns, map(str, rows.types), strict=True):
        name = quoted_name(column)
        if found != "VARCHAR" or column not in copy.number_columns:
            continue
        kind = None
        if column.lower() in uses.numbers:
            kind = _number_type(database, copy.query, file, column, warn)
        if kind is not None:
            casts.append(f"try_cast({name} as {kind}) as {name}")
        elif column.lower() in words or uses.has_unnamed:
            fix = f"try_cast({name} as double) converts the plain ones"
            warn(
                f"{file}: {column} has cells that are not plain numbers, "
                f"so its numbers are compared as text; {fix}"
            )
    if not casts:
        return copy.query
    return f"select * replace ({', '.join(casts)}) from ({copy.query})"


def _keep_casts_from_reader(database: Any) -> None:
    """Disable the optimizer that moves `try_cast` into the CSV reader.

    In DuckDB 2.0.1, the reader then fails at a cell that it can't convert.
    """
    if database.execute("from duckdb_optimizers() where name = 'type_pushdown'").fetchall():
        database.execute("set disabled_optimizers = 'type_pushdown'").fetchall()


def _number_type(
    database: Any, rows: str, file: str, column: str, warn: Callable[[str], None]
) -> str | None:
    """Return the type for the numbers in a column of text, or None if they are codes.

    Cells that are not numbers become null, with a warning. Raises InvalidArgument if such a cell is
    a number in a form that DuckDB can't convert, such as `1,5`.
    """
    name = quoted_name(column)
    query = f"""
        select
            bool_or(regexp_matches(cell, '{CODE}')),
            bool_and(is_odd or regexp_full_match(cell, ' *[+-]?[0-9]+ *')),
            bool_and(is_odd or try_cast(cell as bigint) is not null),
            bool_and(is_odd or try_cast(cell as hugeint) is not null),
            bool_or(
                is_odd
                and regexp_matches(cell, '[\\pL\\pN]')
                and not list_contains(?, lower(trim(cell)))
            ),
            any_value(cell) filter (is_odd and regexp_full_match(cell, ?)),
            count(*) filter (is_odd),
            min(place) filter (is_odd),
            arg_min(cell, place) filter (is_odd)
        from (
            select
                row_number() over () as place,
                {name} as cell,
                try_cast({name} as double) is null as is_odd
            from ({rows})
        )
        where cell is not null
    """
    (summary,) = database.execute(query, [sorted(NULL_WORDS), NUMBER.pattern]).fetchall()
    (
        has_codes,
        is_whole,
        is_bigint,
        is_hugeint,
        has_other_text,
        odd_number,
        odd_count,
        first_row,
        first_cell,
    ) = summary

    if has_codes:
        return None
    if odd_number is not None:
        raise InvalidArgument(
            f"{file}: {column} has numbers such as {quoted(odd_number)}, "
            "which would be compared as text; "
            f"convert them, as with replace({name}, ',', '.')::double, or write {name}::varchar"
        )
    if has_other_text:  # A cell such as `12a` or `XL` is a value, and not a word for a missing one.
        return None
    if odd_count:
        warn(
            f"{file}: {column} is null in {counted(odd_count, 'row')} without a number. "
            f"The first is row {first_row}, with {quoted(first_cell)}; "
            f"{name}::varchar keeps the text"
        )
    if not is_whole:
        return "double"
    if is_hugeint:
        return "bigint" if is_bigint else "hugeint"
    warn(
        f"{file}: {column} has more than 38 digits, so it is a double, which keeps 15; "
        f"{name}::varchar keeps all"
    )
    return "double"


def _is_missing(cell: str) -> bool:
    """True for a cell such as `n/a` or `-`, which says nothing about its column."""
    return cell.strip().lower() in NULL_WORDS or not any(map(str.isalnum, cell))


class Votes:
    """Finds the columns that are meant to have numbers, from the first values of each."""

    def __init__(self, names: Iterable[str]) -> None:
        self._undecided = set(names)
        self._values: Counter[str] = Counter()
        self._numbers: Counter[str] = Counter()

    def add(self, row: Mapping[str, str]) -> None:
        for name in tuple(self._undecided):
            cell = row.get(name)
            if not cell or _is_missing(cell):
                continue
            self._values[name] += 1
            if NUMBER.fullmatch(cell):
                self._numbers[name] += 1
            if self._values[name] == VOTES_MAX:
                self._undecided.remove(name)

    def number_columns(self) -> set[str]:
        return {name for name, count in self._numbers.items() if 2 * count >= self._values[name]}


def _copied(path: Path, copy: Path, words: Set[str], warn: Callable[[str], None]) -> Copy | None:
    """Write the rows to `copy` as plain CSV. Return None if DuckDB should parse the file itself."""
    notes: list[str] = []
    row_count = 0
    has_unnamed = False
    with opened(path) as source, copy.open("w", encoding="utf-8", newline="") as output:
        table = Table(
            lines_from(source, None),
            Options(),
            note=notes.append,
            fix="save the file as UTF-8",
            can_name_columns=False,
        )
        if table.may_lack_names and words.isdisjoint(name.lower() for name in table.names):
            warn(
                f"{path} is parsed by DuckDB, because line 1 may be a record, "
                "and the query uses none of its cells as a column"
            )
            return None
        votes = Votes(table.names)
        writer = csv.writer(output, quoting=csv.QUOTE_ALL, lineterminator="\n")
        for row in table:
            writer.writerow([row.get(name, "") for name in (*table.names, "")])
            has_unnamed |= "" in row
            row_count += 1
            votes.add(row)
    for note in notes:
        warn(f"{path}: {note}")

    if not table.names:
        return None
    names = distinct([*table.names, UNNAMED])
    *columns, unnamed = map(quoted_name, names)
    if not row_count:
        nulls = ", ".join(f"null::varchar as {column}" for column in columns)
        return Copy(f"select {nulls} limit 0", set())
    selected = ", ".join([unnamed, *columns] if has_unnamed else columns)
    query = (
        f"select {selected} from read_csv({quoted_string(str(copy))}, {PLAIN_CSV}, "
        f"names = [{', '.join(map(quoted_string, names))}])"
    )
    return Copy(query, votes.number_columns())
