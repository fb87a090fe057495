"""The local JSON files of a query, and the numbers in the JSON columns of these and of Parquet."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from pathlib import Path
from typing import Any, Final

import duckdb
import pyarrow as pa

from raftlog.base.text.compression import START_BYTES, lines_in
from raftlog.base.text.decoding import NotText
from raftlog.base.text.display import counted
from raftlog.base.text.file_kinds import kind_of
from raftlog.clients.connection.errors import InvalidArgument, file_error
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.clients.records.text.input import opened
from raftlog.clients.records.text.input_formats import JSON_NAME

from ..decoding import decoded_values
from ..formats.misfits import name_of
from ..formats.rule import type_for
from ..formats.simple_values import DOUBLE_WHOLE_MAX, SAFE_DIGITS
from ..formats.summary import NO_VALUES, NOTHING, NUMBERS, SPELLING_NUMBERS, STRINGS, Form, Summary
from ..formats.types import JSON, is_number
from ..query_uses import ColumnUses, TableUses, name_in_query
from ..text_numbers import TextNumber
from .csv import CELLS_AT_ONCE, FileView, TextColumn, summary_of_texts
from .dates import DAY, Dates, dates_of
from .doubts import Doubt
from .files import FileReference, filename_option, struct_of
from .long_numbers import has_long_number, long_fractions_in
from .nested import fields_of, places_where, types_of, values_at, with_replaced
from .text import quoted_string

JSON_FUNCTIONS: Final = ("read_json", "read_json_auto")
MAP_OF_DATES: Final = re.compile(r"MAP\(.* (DATE|TIMESTAMP)\b")


def json_views(
    database: Any,
    files: Sequence[FileReference],
    words: Set[str],
    uses: ColumnUses,
    folder: Path,
    warn: Callable[[str], None],
) -> Iterator[FileView]:
    """Yield a view for each JSON or Parquet file that needs one. See `csv_views`."""
    for number, file in enumerate(files):
        is_json = (
            file.function in JSON_FUNCTIONS if file.function else JSON_NAME.fullmatch(file.name)
        )
        schema = f"raftlog_json_{number}"
        is_file = os.path.isfile(file.path)
        if is_json and file.can_be_read_again and not file.is_for_duckdb:
            path = _in_utf_8(file, folder / f"{number}.json") if is_file else file.path
            start = f"from read_json({quoted_string(str(path))}{file.reader_options}"
            try:
                source, doubts = _read_json(
                    database, file, path, start, words, uses.of_table(file.text)
                )
            except duckdb.InvalidInputException:  # A query with a limit may end before that row.
                query = f"{start}{filename_option(database.sql(f'{start})').columns, words)})"
                warn(
                    f"{file.name} can't be read to its end, "
                    "so DuckDB guesses its types and date formats from the first rows"
                )
                yield FileView(
                    file.text, schema, file.alias, database.sql(query).columns, {}, query
                )
                continue
        elif is_file and file.text.lower().endswith(".parquet"):
            source, doubts = Dates(file.query, [])
        else:
            continue
        rows = database.sql(source)
        own_uses = uses.of_table(file.text)
        texts: dict[Place, TextColumn] = {}
        conversions: dict[Place, str] = {}
        for place, kind in fields_of(rows):
            values = values_at(rows, place)
            if kind == "JSON":
                text, conversion = _json_field(values, file.name, place, is_guessed=bool(is_json))
                texts |= {place: text} if text else {}
                conversions |= {place: conversion} if conversion else {}
            elif kind == "VARCHAR" and is_json and own_uses.may_compare(name_in_query(place)):
                summary = summary_of_texts(values)
                if summary.forms & SPELLING_NUMBERS:
                    traced = TextNumber.in_file(file.name, place, summary, is_json=False)
                    texts[place] = TextColumn(traced)
        if texts or is_json:
            query = with_replaced(source, conversions)
            view = FileView(file.text, schema, file.alias, rows.columns, texts, query, doubts)
            yield view.with_gaps_as_null(own_uses)


def _json_field(
    values: Any, file: str, place: Place, *, is_guessed: bool
) -> tuple[TextColumn | None, str | None]:
    """Return how a query computes with a field of JSON, and the SQL that gives it its type."""
    summary = _summary_of(values)
    needed = type_for(summary) if is_guessed else JSON
    if is_number(needed) and summary.forms <= NUMBERS | {Form.NOT_FINITE}:
        return None, f"json_extract_string(_0, '$')::{name_of(needed)}"
    is_text = needed == pa.string()
    traced = TextNumber.in_file(file, place, summary, is_json=not is_text)
    is_traced = summary.forms & NUMBERS or (is_guessed and summary.forms & STRINGS)
    column = _column_of(values, traced, file, place) if is_traced else None
    if is_text or not is_traced:
        return column, "json_extract_string(_0, '$')" if is_text else None
    is_short = f"length(_0) <= {SAFE_DIGITS} and json_type(_0) <> 'VARCHAR'"
    return column, f"coalesce(if({is_short}, to_json({traced.as_number}), null), _0)"


def _in_utf_8(file: FileReference, copy: Path) -> Path:
    """Return the file if it is plain UTF-8, and otherwise such a copy. Raises ClientError."""
    try:
        with opened(file.path) as source:
            start = source.read(START_BYTES)
            # JSON begins with an ASCII character, and a byte order mark does not.
            is_plain = start[:1].isascii() and b"\0" not in start and not kind_of(start)
            if file.has_partition_columns or is_plain:
                return file.path
            source.seek(0)
            with copy.open("wb") as output:
                output.writelines(lines_in(source, source.name))
    except NotText as problem:
        raise InvalidArgument(f"{file.name}: {problem}") from None
    except OSError as error:
        raise file_error(file.path, error) from None
    return copy


def _read_json(
    database: Any, file: FileReference, path: Path, start: str, words: Set[str], uses: TableUses
) -> Dates:
    """Read a file with DuckDB's sampled types. Later rows widen them.

    `start` is the call of `read_json` without its closing bracket.
    """
    sample = database.sql(f"{start}, hive_partitioning = false)")
    # Rare fields in later rows must not turn the objects of the sample into maps.
    for option in ("", ", field_appearance_threshold = 0", ", map_inference_threshold = -1"):
        whole = f"{start}, sample_size = -1, maximum_sample_files = -1{option}"
        rows = database.sql(f"{whole}, hive_partitioning = false)")
        if _objects_in(sample) <= _objects_in(rows):
            break
    kinds = dict(fields_of(rows))
    found = types_of(rows)
    filename = filename_option(list(found), words)
    guessed = f"{whole}{filename})"
    # `columns` finds no values under a name that DuckDB has made up.
    if list(found) == ["json"] or _has_renamed_field(rows):
        return Dates(guessed, [])

    def with_types(types: Mapping[str, str]) -> str:
        columns = struct_of({name: types[name] for name in found})
        return f"{start}, columns = {columns}{filename})"

    # With `columns`, DuckDB guesses no format, and `dates_of` does not look into maps.
    maps = {place[0]: "JSON" for place, kind in kinds.items() if MAP_OF_DATES.match(kind)}
    if not file.options and any(
        _has_days(database.sql(with_types(found | maps)), name) for name in maps
    ):
        problem = (
            f"{file.name} has dates in a map, so DuckDB guesses the format of each date; "
            f"name it, as with {file.with_options(dateformat='%d-%m-%Y')}, or timestampformat"
        )
        doubts = dates_of(database, file, with_types(found | maps), with_types, words, uses).doubts
        dates = [place for place, kind in kinds.items() if re.search("DATE|TIMESTAMP", kind)]
        return Dates(guessed, doubts + [Doubt(place, problem, is_refusal=False) for place in dates])
    may_round = not {"DOUBLE", "JSON"}.isdisjoint(kinds.values()) and (
        not os.path.isfile(path) or file.has_partition_columns or has_long_number(path)
    )
    exact, doubts = (
        _exact_types(database, file, path, with_types(found)) if may_round else (found, [])
    )
    source, of_dates = dates_of(database, file, with_types(exact), with_types, words, uses)
    return Dates(source, of_dates + doubts)


def _exact_types(
    database: Any, file: FileReference, path: Path, query: str
) -> tuple[dict[str, str], list[Doubt]]:
    """Return the types with which a query's columns keep all digits, and the fields that can't.

    DuckDB keeps the digits of an integer in JSON, but those of a fraction only in a decimal.
    """
    rows = database.sql(query)
    kinds = dict(fields_of(rows))
    doubles = [place for place, kind in kinds.items() if kind == "DOUBLE"]
    is_large = f"isfinite(_0) and abs(_0) >= {DOUBLE_WHOLE_MAX}"
    exact = dict.fromkeys(places_where(rows, doubles, is_large) if doubles else (), "null::json")
    doubts = []
    for place, summary in long_fractions_in(database, path).items():
        if kinds.get(place) not in ("DOUBLE", "JSON"):
            continue
        needed = type_for(summary)
        if is_number(needed) and not summary.forms & NO_VALUES:
            exact[place] = f"null::{name_of(needed)}"
        else:
            problem = (
                f"{file.name}: {text_of_place(place)} has fractions with more digits than a "
                "double, and other values that fit no decimal. To round them, read the file with "
                f"read_json({quoted_string(file.name)})"
            )
            doubts.append(Doubt(place, problem))
    return types_of(database.sql(with_replaced(query, exact))), doubts


def _objects_in(rows: Any) -> set[Place]:
    """Return the places of the objects whose fields have their own types. A row is at ()."""
    places = [place for place, _ in fields_of(rows) if place != ("json",)]
    return {place[:depth] for place in places for depth in range(len(place))}


def _has_days(rows: Any, column: str) -> bool:
    """True if a column of JSON has a string that begins like `25-03-2026`."""
    pattern = DAY.pattern.replace("^", '"')
    return bool(
        values_at(rows, (column,)).filter(f"regexp_matches(_0, '{pattern}')").limit(1).fetchall()
    )


def _has_renamed_field(rows: Any) -> bool:
    """True if DuckDB may have renamed a field: `ID` next to `id` is `ID_1`."""
    names = {name for place, _ in fields_of(rows) for name in place}
    originals = {re.sub("(_[0-9]+)+$", "", name) for name in names} - names
    return not set(map(str.lower, originals)).isdisjoint(map(str.lower, names))


def _summary_of(values: Any) -> Summary:
    """Summarise a column of JSON, without looking into its objects and lists."""
    texts = values.project("if(json_type(_0) in ('OBJECT', 'ARRAY'), '[]', _0::varchar)")
    summary = NOTHING
    for batch in texts.to_arrow_reader(CELLS_AT_ONCE):
        summary |= Summary.of(decoded_values(parsed, batch[0].unique()))
    return summary


def _column_of(values: Any, traced: TextNumber, file: str, place: Place) -> TextColumn:
    if traced.has_words:
        return TextColumn(traced)
    ((count,),) = values.aggregate(f"count(*) - count({traced.as_number})").fetchall()
    warning = f"{file}: {text_of_place(place)} is null in {counted(count, 'row')} without a number"
    return TextColumn(traced, [warning] if count else [], has_only_gaps=count > 0)
