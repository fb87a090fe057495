"""The local JSON files of a query, and the numbers in the JSON columns of these and of Parquet."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raftlog.client.errors import InvalidArgument, file_error
from raftlog.records.formats.values import NULL_WORDS
from raftlog.records.schemas.declared_types import text_of_place
from raftlog.records.text.input import lines_from, opened
from raftlog.records.text.lines import JSON_NAME
from raftlog.text.compression import START_BYTES
from raftlog.text.decoding import UTF_8, NotText, encoding_of
from raftlog.text.display import counted
from raftlog.text.file_kinds import kind_of

from .sql_ambiguity import ambiguous_dates, columns_of_type
from .sql_csv import VOTES_MAX, FileView, TextColumn
from .sql_files import FORMAT_OPTIONS, FileReference
from .sql_nested import json_fields, with_replaced
from .sql_text import quoted_name, quoted_string
from .usual_types import UsualType

DOUBLE_DIGITS: Final = 15  # A double keeps every number of this length.


def json_views(
    database: Any,
    files: Sequence[FileReference],
    folder: Path,
    on_ambiguous: Callable[[FileReference, str, str], None],
) -> Iterator[FileView]:
    """Yield a view for each JSON or Parquet file that needs one. See `csv_views`."""
    for number, file in enumerate(files):
        name = file.name
        is_json = JSON_NAME.fullmatch(name)
        is_known = is_json or name.lower().endswith(".parquet")
        if file.function or not is_known or not os.path.isfile(file.path):
            continue
        path = _in_utf_8(file, folder / f"{number}.json") if is_json else file.path
        source = f"from {quoted_string(str(path))}"
        rows = database.sql(source)
        for column, problem in _ambiguities(database, rows, file, path) if is_json else ():
            on_ambiguous(file, column, problem)
        texts = {}
        spellings = {}
        for column, kind in zip(rows.columns, map(str, rows.types), strict=True):
            if "JSON" not in kind:
                continue
            for place, values in json_fields(rows, quoted_name(column), (column,)):
                text = _json_column(values, name, text_of_place(place))
                if usual := text.usual:
                    texts[place] = text
                    is_short = f"length(_0) <= {DOUBLE_DIGITS} and json_type(_0) <> 'VARCHAR'"
                    spellings[place] = (
                        f"coalesce(if({is_short}, to_json({usual.as_usual}), null), _0)"
                    )
        if texts or path != file.path:
            query = with_replaced(source, spellings)
            yield FileView(name, f"raftlog_json_{number}", file.alias, rows.columns, texts, query)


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


def _ambiguities(
    database: Any, rows: Any, file: FileReference, path: Path
) -> Iterator[tuple[str, str]]:
    # DuckDB's own function reads nothing else.
    condition = "" if path == file.path else ", after saving it as plain UTF-8"
    for kind, option in FORMAT_OPTIONS.items():
        advice = partial(file.with_option, "read_json", option)
        for column in columns_of_type(rows, kind):
            as_text = f"columns = {{{quoted_string(column)}: 'varchar'}}"
            texts = database.sql(f"from read_json({quoted_string(str(path))}, {as_text})")
            for _, problem in ambiguous_dates(texts, [column], advice):
                yield column, problem + condition


def _json_column(values: Any, file: str, column: str) -> TextColumn:
    whole, double = (UsualType.of(kind, is_json=True) for kind in (pa.int64(), pa.float64()))
    counts = f"count(*), count({whole.as_usual}), count({double.as_usual})"
    words = ", ".join(map(quoted_string, sorted(NULL_WORDS)))
    voters = values.filter(f"lower(trim({double.as_text})) not in ({words})")
    ((count, _, numbers),) = voters.limit(VOTES_MAX).aggregate(counts).fetchall()
    if 2 * numbers <= count:
        return TextColumn()
    ((count, integers, numbers),) = values.aggregate(counts).fetchall()
    warning = f"{file}: {column} is null in {counted(count - numbers, 'row')} without a number"
    usual = whole if integers == numbers else double
    warnings = [warning] if count > numbers else []
    return TextColumn(usual, warnings)
