"""The local CSV files of a query.

Each file is parsed as by `raftlog produce --csv`, and written to a temporary copy in plain CSV.
DuckDB reads that copy, and only chooses the types of the columns. Where it would round a number,
the rule in formats/rule.py chooses. The same holds for a call of `read_csv` whose options only say
how text, dates and numbers are written.
"""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import batched, compress, repeat
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa

from raftlog.base.text.decoding import FIX, NotText
from raftlog.base.text.display import counted
from raftlog.base.text.spelling import as_keyword
from raftlog.base.text.table_layout import Options, TableProblem
from raftlog.base.text.tables import Table
from raftlog.clients.connection.errors import InvalidArgument, file_error
from raftlog.clients.records.formats.problems import quoted
from raftlog.clients.records.formats.values import NULL_WORDS, is_null_word
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.clients.records.text.input import lines_from, opened
from raftlog.clients.records.text.input_formats import CSV_NAME

from ..columns import distinct
from ..formats.misfits import name_of
from ..formats.rule import number_type
from ..formats.simple_values import PLAIN_NUMBER, SAFE_DIGITS
from ..formats.summary import NOTHING, Summary
from ..query_uses import ColumnUses, TableUses, name_in_query
from ..text_numbers import TextNumber, as_text_warning, news_in
from ..traced_types import TracedType
from .ambiguity import advice_for_number, ambiguous_numbers, columns_of_type
from .dates import dates_of
from .doubts import Doubt
from .files import (
    FORMAT_OPTIONS,
    IS_NULL_WORD,
    NUMBER_OPTIONS,
    ONLY_ISO,
    FileReference,
    filename_option,
    struct_of,
)
from .guarded_cells import without_guards
from .nested import values_at, with_replaced
from .text import quoted_name, quoted_string

CSV_FUNCTIONS: Final = ("read_csv", "read_csv_auto")
# DuckDB's name for a first column without one, such as the index of pandas.
UNNAMED: Final = "column0"
PLAIN_CSV: Final = (
    """header = false, delim = ',', quote = '"', escape = '"', comment = '', """
    "new_line = '\\n', skip = 0, sample_size = -1"
)
# A number as people write it, also with a currency or a decimal comma. Leading zeros mean a code.
NUMBER: Final = re.compile(
    r" *([+-]?[$€£]|[$€£]?[+-])? ?"
    "((0|[1-9][0-9]*)([.,' \u00a0\u202f][0-9]{3})*([.,][0-9]+)?|[.][0-9]+)"
    r"([eE][+-]?[0-9]+)? ?[$€£%]? *"
)
# A number would lose the zero of a zip code, and the plus of a phone number.
CODE: Final = "^(0[0-9]|[+][0-9]+$)"
# The options of `read_csv` with which a query chooses the types itself.
TYPE_OPTIONS: Final = frozenset(
    {"types", "dtypes", "column_types", "columns", "auto_type_candidates", "ordinality"}
)
CELLS_AT_ONCE: Final = 10_000
ROWS_AT_ONCE: Final = 256


class Copy(NamedTuple):
    """The temporary copy of a CSV file."""

    query: str  # It selects the rows of the copy.
    number_columns: set[str]  # They have a cell that looks like a number.
    word_columns: set[str]  # They have a cell that is neither a number nor a missing value.
    with_types: Callable[[Mapping[str, str]], str]  # Returns the query with these types.
    separator: str  # The separator in the file.
    # It selects all cells as text. Unlike `query`, it does not make DuckDB examine the whole copy.
    texts: str


class TextColumn(NamedTuple):
    """A column of text or JSON that has numbers."""

    traced: TracedType
    warnings: Sequence[str] = ()  # For a query that computes with the column.
    is_parsed: bool = False  # The query makes numbers of the text itself.
    has_only_gaps: bool = False  # All its other values are words such as `n/a`.


class FileView(NamedTuple):
    """The view that stands for a file in a query."""

    file: str
    schema: str
    alias: str
    names: list[str]
    texts: dict[Place, TextColumn]
    query: str  # It selects the rows, with all their values.
    doubts: Sequence[Doubt] = ()

    def __str__(self) -> str:
        return f"{self.schema}.{quoted_name(self.alias)}"

    @property
    def traced_types(self) -> dict[Place, TracedType]:
        return {place: text.traced for place, text in self.texts.items()}

    def with_gaps_as_null(self, uses: TableUses) -> FileView:
        """Make `n/a` among numbers null, as in a topic, where the query needs that."""
        texts = dict(self.texts)
        doubts = list(self.doubts)
        conversions = {}
        for place, text in self.texts.items():
            if text.has_only_gaps and uses.needs_nulls(name_in_query(place)):
                conversions[place] = (
                    f"if({IS_NULL_WORD.replace('_0', text.traced.as_text)}, null, _0)"
                )
                doubts += [Doubt(place, warning, is_refusal=False) for warning in text.warnings]
                texts[place] = text._replace(warnings=())
        return self._replace(
            texts=texts, query=with_replaced(self.query, conversions), doubts=doubts
        )

    def create(self, database: Any) -> None:
        """Create or replace the view. Its columns have the forms of their traced types."""
        traced_types = self.traced_types.items()
        casts = {
            place: traced.as_computed for place, traced in traced_types if traced.form == "number"
        }
        query = with_replaced(self.query, casts)
        database.execute(f"create schema if not exists {self.schema}").fetchall()
        database.execute(f"create or replace view {self} as {query}").fetchall()

    @property
    def computed(self) -> dict[str, TracedType]:
        """The columns of text that the query computes with."""
        found = self.traced_types.items()
        return {
            place[0]: traced for place, traced in found if len(place) == 1 and traced.is_computed
        }

    def report(self, warn: Callable[[str], None], *, is_saved: bool) -> None:
        """Say how the converted query treats the columns of text. Raises InvalidArgument."""
        for place, (traced, warnings, is_parsed, _) in self.texts.items():
            column = place[0] if len(place) == 1 else text_of_place(place)
            refusal = traced.refusal
            if isinstance(traced, TextNumber) and (traced.has_words or traced.is_text):
                if traced.form == "text" and traced.is_compared:
                    warn(as_text_warning(self.file, place))
                continue
            if is_saved and traced.is_in_result and refusal is None:
                cast = (
                    f"try_cast({quoted_name(column)} as double)" if len(place) == 1 else "try_cast"
                )
                warn(
                    f"{self.file}: {column} is saved as {'JSON' if traced.is_json else 'text'}; "
                    f"{cast} makes numbers"
                )
            if refusal is not None and (traced.is_computed or traced.is_sorted):
                raise InvalidArgument(refusal)
            if traced.is_computed:
                for warning in warnings:
                    warn(warning)
            elif is_parsed and not traced.is_sorted:
                continue
            elif refusal is not None or not (traced.is_sorted or traced.is_json):
                fix = f"try_cast({quoted_name(column)} as double) converts the plain ones"
                warn(
                    f"{self.file}: {column} has cells that are not plain numbers, "
                    f"so its numbers are compared as text; {fix}"
                )


def csv_views(
    database: Any,
    files: Sequence[FileReference],
    words: Set[str],
    uses: ColumnUses,
    folder: Path,
    warn: Callable[[str], None],
) -> Iterator[FileView]:
    """Yield a view for each CSV file, unless DuckDB parses it. Raises ClientError.

    `words` are the words of the query, in lower case. The copies of the files are written to
    `folder`.
    """
    _keep_casts_from_reader(database)
    for number, file in enumerate(files):
        is_csv = file.function in CSV_FUNCTIONS if file.function else CSV_NAME.fullmatch(file.name)
        if not is_csv or not file.can_be_read_again:
            continue
        copy = _copy_of(database, file, folder / f"{number}.csv", words, warn)
        schema = f"raftlog_csv_{number}"
        own_uses = uses.of_table(file.text)
        if copy is None:
            with suppress(duckdb.Error):  # The query itself reports what DuckDB can't read.
                yield from _view_without_copy(database, file, schema, words, own_uses, warn)
            continue

        rows = database.sql(copy.query)
        query, doubts = dates_of(database, file, copy.query, copy.with_types, words, own_uses)
        numbers = copy.number_columns - copy.word_columns
        fractions = sorted(numbers.difference(columns_of_type(rows, "BIGINT")))
        if fractions and NUMBER_OPTIONS.isdisjoint(file.options):
            doubts += ambiguous_numbers(database.sql(copy.texts), fractions, file, copy.separator)

        columns: dict[Place, TextColumn] = {
            (column,): text_column(database, copy.texts, file, column, words)
            for column in columns_of_type(rows, "VARCHAR")
            if column in copy.number_columns
            if column not in copy.word_columns or own_uses.may_compare(column.lower())
        }
        _warn_of_bignums(rows, file.text, uses, warn)
        view = FileView(file.text, schema, file.alias, rows.columns, columns, query, doubts)
        view = view.with_gaps_as_null(own_uses)
        named = {place: text for place, text in view.texts.items() if name_in_query(place) in words}
        yield view if own_uses.has_unnamed else view._replace(texts=named)


def _copy_of(
    database: Any, file: FileReference, copy: Path, words: Set[str], warn: Callable[[str], None]
) -> Copy | None:
    """Copy the file, or return None if DuckDB should parse it. Raises ClientError."""
    if file.is_for_duckdb or file.has_partition_columns:
        return None
    try:
        return _copied(database, file, copy, words, warn) if os.path.isfile(file.path) else None
    except OSError as error:
        raise file_error(file.path, error) from None
    except (TableProblem, NotText) as problem:
        raise InvalidArgument(
            f"{file.name}: {problem}. That is how `produce --csv` reads it. For a query, correct "
            f"the file, or write read_csv({quoted_string(file.name)}), which guesses unless it "
            "gets DuckDB's options, such as null_padding=true for short rows"
        ) from None


def _view_without_copy(
    database: Any,
    file: FileReference,
    schema: str,
    words: Set[str],
    uses: TableUses,
    warn: Callable[[str], None],
) -> Iterator[FileView]:
    """Yield a view if the dates, codes or guards in a file that DuckDB parses need one."""
    start = f"from read_csv({quoted_string(file.name)}{file.reader_options}"
    if file.is_for_duckdb:
        start = file.query[:-1]
    else:
        start += filename_option(database.sql(f"{start})").columns, words)
    codes = {}
    if TYPE_OPTIONS.isdisjoint(file.options):
        codes = _codes_among_booleans(database, partial(_with_types, start, {}))
    if file.is_for_duckdb and "filename" not in file.options:
        start += filename_option(database.sql(f"{start})").columns, words)
    with_types = partial(_with_types, start, codes)
    query, doubts = dates_of(database, file, with_types({}), with_types, words, uses)
    if file.is_for_duckdb:
        for doubt in doubts:
            is_used = uses.has_unnamed or name_in_query(doubt.place) in words
            if doubt.is_refusal or (is_used and "all_varchar" not in file.options):
                warn(doubt.problem)
        query = with_types({})
        doubts = []
    plain = query if "ordinality" in file.options else without_guards(database, query, file, warn)
    needs_view = codes if file.is_for_duckdb else doubts or file.function or query != f"{start})"
    if needs_view or plain != query:
        yield FileView(
            file.text, schema, file.alias, database.sql(plain).columns, {}, plain, doubts
        )


def _with_types(start: str, fixed: Mapping[str, str], chosen: Mapping[str, str]) -> str:
    """Finish a call of `read_csv` with the types of some columns."""
    types = {**fixed, **chosen}
    return f"{start}, types = {struct_of(types)})" if types else f"{start})"


def _codes_among_booleans(
    database: Any, with_types: Callable[[Mapping[str, str]], str]
) -> dict[str, str]:
    """Return `varchar` for each column that DuckDB takes for booleans because of `F` or `NO`."""
    as_text = dict.fromkeys(columns_of_type(database.sql(with_types({})), "BOOLEAN"), "varchar")
    if not as_text:
        return {}
    checks = (
        f"bool_or(lower(trim({quoted_name(each)})) not in ('true', 'false'))" for each in as_text
    )
    (have_codes,) = database.sql(with_types(as_text)).aggregate(", ".join(checks)).fetchall()
    return dict.fromkeys(compress(as_text, have_codes), "varchar")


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


def _keep_casts_from_reader(database: Any) -> None:
    """Disable the optimizer that moves `try_cast` into the CSV reader.

    In DuckDB 2.0.1, the reader then fails at a cell that it can't convert.
    """
    if database.execute("from duckdb_optimizers() where name = 'type_pushdown'").fetchall():
        database.execute("set disabled_optimizers = 'type_pushdown'").fetchall()


def text_column(
    database: Any, rows: str, file: FileReference, column: str, words: Set[str]
) -> TextColumn:
    """Find the type for the numbers in a column of text."""
    name = quoted_name(column)
    query = f"""
        select
            bool_or(regexp_matches(cell, '{CODE}')),
            bool_and(is_odd or regexp_full_match(cell, ' *[+-]?[0-9]+ *')),
            bool_or(
                is_odd
                and regexp_matches(cell, '[\\pL\\pN]')
                and not list_contains(?, lower(trim(cell)))
            ),
            arg_max(cell, length(cell)) filter (is_odd and regexp_full_match(cell, ?)),
            bool_and({IS_NULL_WORD.replace("_0", "cell")}) filter (is_odd) is true,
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
        has_other_text,
        odd_number,
        has_only_gaps,
        odd_count,
        first_row,
        first_cell,
    ) = summary

    if odd_number is not None and not has_codes:
        fix = advice_for_number(file, column, odd_number)
        refusal = (
            f"{file.name}: {column} has numbers such as {quoted(odd_number)}, "
            f"which would be compared as text; {fix}; {name}::varchar keeps the text"
        )
        return TextColumn(TracedType("varchar", refusal=refusal), is_parsed="translate" in words)
    seen = summary_of_texts(values_at(database.sql(rows), (column,)))
    if has_codes or has_other_text:  # `12a` or `XL` is a value, and not a word for a missing one.
        return TextColumn(TextNumber.in_file(file.name, (column,), seen, is_json=False))
    warnings = []
    if odd_count:
        warnings.append(
            f"{file.name}: {column} is null in {counted(odd_count, 'row')} without a number. "
            f"The first is row {first_row}, with {quoted(first_cell)}; "
            f"{name}::varchar keeps the text"
        )
    kind = number_type(seen if is_whole else seen | Summary.of_type(pa.float64()))  # As for `inf`.
    if kind is None:
        warnings.append(
            f"{file.name}: {column} has more than 38 digits, so it is a double, which keeps 15; "
            f"{name}::varchar keeps all"
        )
    traced = TracedType("bigint" if kind == pa.int64() else name_of(kind or pa.float64()))
    return TextColumn(traced, warnings, has_only_gaps=has_only_gaps)


def _is_missing(cell: str) -> bool:
    """True for a cell such as `n/a` or `-`, which says nothing about its column."""
    return is_null_word(cell) or not any(map(str.isalnum, cell))


class Cells:
    """Notes which columns have cells that look like numbers, and which have words."""

    def __init__(self) -> None:
        self.with_numbers: set[str] = set()
        self.with_words: set[str] = set()
        self.with_long_numbers: set[str] = set()  # A double may not hold those.

    def add(self, name: str, cells: set[str]) -> None:
        """Add some cells of a column."""
        numbers = set(filter(str.isdecimal, cells))
        numbers.update(filter(NUMBER.fullmatch, cells - numbers))
        if numbers:
            self.with_numbers.add(name)
            if max(map(len, numbers)) > SAFE_DIGITS:
                self.with_long_numbers.add(name)
        if name not in self.with_words and not all(map(_is_missing, cells - numbers)):
            self.with_words.add(name)


def _copied(
    database: Any, file: FileReference, copy: Path, words: Set[str], warn: Callable[[str], None]
) -> Copy | None:
    """Write the rows to `copy` as plain CSV. Return None if DuckDB should parse the file itself."""
    path = file.path
    encoding = file.options.get("encoding")
    fix = FIX
    if encoding is None:
        fix += f", or name its encoding, as with {file.with_options(encoding='windows-1252')}"
    notes: list[str] = []
    with opened(path) as source:
        table = Table(
            lines_from(source, encoding, spell=as_keyword),
            Options(),
            note=notes.append,
            fix=fix,
            can_name_columns=False,
        )
        if table.may_lack_names and words.isdisjoint(name.lower() for name in table.names):
            warn(
                f"{path} is parsed by DuckDB, because line 1 may be a record, "
                "and the query uses none of its cells as a column"
            )
            return None
        copied = copy_of_rows(database, table.names, table, copy, file.options, table.separator)
    for note in notes:
        warn(f"{path}: {note}")
    return copied if table.names else None


def copy_of_rows(
    database: Any,
    columns: Sequence[str],
    rows: Iterable[Mapping[str, str]],
    copy: Path,
    given: Mapping[str, str | None],
    separator: str,
) -> Copy:
    """Write rows to `copy` as plain CSV, and choose their types, with the options of `read_csv`."""
    row_count = 0
    has_unnamed = False
    cells = Cells()
    with_unnamed = (*columns, "")
    with copy.open("w", encoding="utf-8", newline="") as output:
        writer = csv.writer(output, quoting=csv.QUOTE_ALL, lineterminator="\n")
        for group in batched(rows, ROWS_AT_ONCE, strict=False):
            table = [tuple(map(row.get, with_unnamed, repeat(""))) for row in group]
            writer.writerows(table)
            has_unnamed |= any("" in row for row in group)
            row_count += len(group)
            for name, column in zip(columns, zip(*table, strict=True), strict=False):
                cells.add(name, set(column))

    names = distinct([*columns, UNNAMED])
    *columns, unnamed = map(quoted_name, names)
    if not row_count:
        nulls = ", ".join(f"null::varchar as {column}" for column in columns)
        query = f"select {nulls} where false"
        return Copy(query, set(), set(), lambda _: query, separator, query)

    options = [PLAIN_CSV, f"names = [{', '.join(map(quoted_string, names))}]"]
    forms = {option: given.get(option) for option in FORMAT_OPTIONS.values()}
    options += [
        f"{option} = {quoted_string(form)}"
        for option, form in forms.items()
        if form and form != ONLY_ISO
    ]
    unfit = []
    if not NUMBER_OPTIONS.isdisjoint(given):
        unfit = [names[index] for index in _make_numbers_plain(copy, given)]
    selected = ", ".join([unnamed, *columns] if has_unnamed else columns)
    start = f"select {selected} from read_csv({quoted_string(str(copy))}, {', '.join(options)}"
    codes = _codes_among_booleans(database, partial(_with_types, start, {}))
    decimals = _decimals(database, partial(_with_types, start, codes), cells.with_long_numbers)
    with_types = partial(_with_types, start, codes | decimals)
    numbers = cells.with_numbers.intersection(names)
    query = with_types(dict.fromkeys(unfit, "varchar"))
    texts = (
        f"select {selected} from read_csv({quoted_string(str(copy))}, {PLAIN_CSV}, "
        f"auto_detect = false, columns = {struct_of(dict.fromkeys(names, 'varchar'))})"
    )
    return Copy(query, numbers, cells.with_words, with_types, separator, texts)


def _decimals(
    database: Any, with_types: Callable[[Mapping[str, str]], str], columns: Set[str]
) -> dict[str, str]:
    """Return a decimal type for each of these columns that DuckDB would round to doubles."""
    if not columns:
        return {}
    doubles = columns & set(columns_of_type(database.sql(with_types({})), "DOUBLE"))
    found = {}
    for column in sorted(doubles):
        texts = database.sql(with_types({column: "varchar"}))
        kind = number_type(summary_of_texts(values_at(texts, (column,))))
        if kind is not None and pa.types.is_decimal(kind):
            found[column] = name_of(kind)
    return found


def summary_of_texts(values: Any) -> Summary:
    """Summarise a relation with one column of text."""
    seen = NOTHING
    for batch in values.to_arrow_reader(CELLS_AT_ONCE):
        seen |= news_in(batch[0], seen)
    return seen


def _make_numbers_plain(copy: Path, options: Mapping[str, str | None]) -> set[int]:
    """Rewrite the columns of numbers with a decimal point and without thousands separators.

    Return the indexes of the columns that must stay text, although DuckDB would see numbers.
    """
    mark = options.get("decimal_separator") or "."
    gap = options.get("thousands") or ""
    grouped = rf"[0-9]{{1,3}}({re.escape(gap)}[0-9]{{2,3}})*{re.escape(gap)}[0-9]{{3}}"
    whole = f"[0-9]*|{grouped}" if gap else "[0-9]*"
    number = re.compile(rf" *[+-]?({whole})({re.escape(mark)}[0-9]*)?([eE][+-]?[0-9]+)? *")
    others = set()
    with_points = set()
    original = copy.replace(copy.with_suffix(".original"))
    with original.open(encoding="utf-8", newline="") as source:
        for row in csv.reader(source):
            for index, cell in enumerate(row):
                if not number.fullmatch(cell) and not _is_missing(cell):
                    others.add(index)
                    if "." in cell and PLAIN_NUMBER.fullmatch(cell.strip()):
                        with_points.add(index)
        source.seek(0)
        with copy.open("w", encoding="utf-8", newline="") as output:
            writer = csv.writer(output, quoting=csv.QUOTE_ALL, lineterminator="\n")
            for row in csv.reader(source):
                writer.writerow(
                    cell
                    if index in others or _is_missing(cell)
                    else cell.replace(gap, "").replace(mark, ".")
                    for index, cell in enumerate(row)
                )
    original.unlink()
    return with_points
