"""The local JSON files of a query, and the numbers in the JSON columns of these and of Parquet."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raftlog.client.errors import InvalidArgument, file_error
from raftlog.records.schemas.declared_types import text_of_place
from raftlog.records.text.input import lines_from, opened
from raftlog.records.text.lines import JSON_NAME
from raftlog.text.compression import START_BYTES
from raftlog.text.decoding import UTF_8, NotText, encoding_of
from raftlog.text.display import counted
from raftlog.text.file_kinds import kind_of

from .sql_csv import VOTES_MAX, FileView, TextColumn
from .sql_dates import Dates, dates_of
from .sql_files import IS_NULL_WORD, FileReference, filename_option, struct_of
from .sql_nested import fields_of, types_of, values_at, with_replaced
from .sql_text import quoted_string
from .sql_uses import ColumnUses, TableUses
from .usual_types import UsualType

JSON_FUNCTIONS: Final = ("read_json", "read_json_auto")
DOUBLE_DIGITS: Final = 15  # A double keeps every number of this length.


def json_views(
    database: Any,
    files: Sequence[FileReference],
    words: Set[str],
    uses: ColumnUses,
    folder: Path,
) -> Iterator[FileView]:
    """Yield a view for each JSON or Parquet file that needs one. See `csv_views`."""
    for number, file in enumerate(files):
        is_json = (
            file.function in JSON_FUNCTIONS if file.function else JSON_NAME.fullmatch(file.name)
        )
        is_file = os.path.isfile(file.path)
        if is_json and file.can_be_read_again and not file.is_for_duckdb:
            path = _in_utf_8(file, folder / f"{number}.json") if is_file else file.path
            source, doubts = _read_json(database, file, path, words, uses.of_table(file.text))
        elif is_file and file.text.lower().endswith(".parquet"):
            source, doubts = Dates(file.query, [])
        else:
            continue
        rows = database.sql(source)
        texts = {}
        spellings = {}
        for place, kind in fields_of(rows):
            if kind != "JSON":
                continue
            text = _json_column(values_at(rows, place), file.name, text_of_place(place))
            if usual := text.usual:
                texts[place] = text
                is_short = f"length(_0) <= {DOUBLE_DIGITS} and json_type(_0) <> 'VARCHAR'"
                spellings[place] = f"coalesce(if({is_short}, to_json({usual.as_usual}), null), _0)"
        if texts or is_json:
            query = with_replaced(source, spellings)
            schema = f"raftlog_json_{number}"
            view = FileView(file.text, schema, file.alias, rows.columns, texts, query, doubts)
            yield view.with_gaps_as_null(uses.of_table(file.text))


def _in_utf_8(file: FileReference, copy: Path) -> Path:
    """Return the file if it is plain UTF-8, and otherwise such a copy. Raises ClientError."""
    try:
        with opened(file.path) as source:
            start = source.read(START_BYTES)
            if file.has_partition_columns or (encoding_of(start) == UTF_8 and not kind_of(start)):
                return file.path
            source.seek(0)
            with copy.open("wb") as output:
                output.writelines(lines_from(source, None))
    except NotText as problem:
        raise InvalidArgument(f"{file.name}: {problem}") from None
    except OSError as error:
        raise file_error(file.path, error) from None
    return copy


def _read_json(
    database: Any, file: FileReference, path: Path, words: Set[str], uses: TableUses
) -> Dates:
    """Choose the types from all rows, as for CSV."""
    start = f"from read_json({quoted_string(str(path))}{file.reader_options}"
    whole = f"{start}, sample_size = -1, maximum_sample_files = -1"
    rows = database.sql(f"{whole}, hive_partitioning = false)")
    found = types_of(rows)
    filename = filename_option(list(found), words)
    # `columns` finds no values under a name that DuckDB has made up.
    if list(found) == ["json"] or _has_renamed_field(rows):
        return Dates(f"{whole}{filename})", [])

    def with_types(types: Mapping[str, str]) -> str:
        columns = struct_of({name: types[name] for name in found})
        return f"{start}, columns = {columns}{filename})"

    return dates_of(database, file, with_types(found), with_types, words, uses)


def _has_renamed_field(rows: Any) -> bool:
    """True if DuckDB may have renamed a field: `ID` next to `id` is `ID_1`."""
    names = {name for place, _ in fields_of(rows) for name in place}
    originals = {re.sub("(_[0-9]+)+$", "", name) for name in names} - names
    return not set(map(str.lower, originals)).isdisjoint(map(str.lower, names))


def _json_column(values: Any, file: str, column: str) -> TextColumn:
    whole, double = (UsualType.of(kind, is_json=True) for kind in (pa.int64(), pa.float64()))
    is_null_word = IS_NULL_WORD.replace("_0", double.as_text)
    first_values = values.filter(f"not {is_null_word}").limit(VOTES_MAX)
    ((has_numbers,),) = first_values.aggregate(
        f"2 * count({double.as_usual}) > count(*)"
    ).fetchall()
    if not has_numbers:
        return TextColumn()
    counts = (
        f"count(*), count({whole.as_usual}), count({double.as_usual}), count_if({is_null_word})"
    )
    ((count, integers, numbers, gaps),) = values.aggregate(counts).fetchall()
    warning = f"{file}: {column} is null in {counted(count - numbers, 'row')} without a number"
    usual = whole if integers == numbers else double
    warnings = [warning] if count > numbers else []
    return TextColumn(usual, warnings, has_only_gaps=0 < gaps == count - numbers)
