"""Converts values to PostgreSQL's text, a column at a time, and finds those that it would round."""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.values import NUMBER as NUMBER_TEXT
from raftlog.pipelines.tables.changes import kinds
from raftlog.pipelines.tables.changes.encodings import UNREADABLE, text_of
from raftlog.pipelines.tables.changes.open_decimals import SPECIAL_TEXTS, fraction_digits

CSV: Final = pyarrow.csv.WriteOptions(include_header=False)
MOMENTS: Final = ("date", kinds.TIMESTAMP, kinds.TIMESTAMPTZ)
DECIMALS: Final = (kinds.NUMERIC, kinds.NUMBER)
ISO_YEAR: Final = re.compile(r"([+-][0-9]{4,9}|0000)(-.*)")
# PostgreSQL would also take words such as `now`, and dates in other orders.
MOMENT: Final = r"^([+-]?[0-9]{4,9}-[0-9]{2}-[0-9]{2}|-?infinity$)"
ZONED: Final = r"(:[0-9.]+ ?([Zz]|[+-][0-9:]+)|infinity)$"
# A time in this form passes all checks for `timestamp with time zone`. One check is faster.
USUAL: Final = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,6})?Z$"
TIME_DIGITS_MAX: Final = 6


class Unfit(Exception):
    """A column can't hold one of the values exactly."""


def sql_type(kind: str) -> str:
    """Return the type of the column for a kind."""
    base, sizes, is_array = kinds.parts_of(kind)
    if base == kinds.NUMBER or (base.startswith("time") and sizes > (TIME_DIGITS_MAX,)):
        kind = (kinds.NUMERIC if base == kinds.NUMBER else base) + "[]" * is_array
    # A layout is read from the database, where others may have changed it.
    return kinds.known(kind)


def as_csv(columns: Sequence[pa.Array]) -> memoryview:
    """Return columns for COPY. Each string has quotes, so an empty one differs from null."""
    sink = pa.BufferOutputStream()
    names = [str(index) for index in range(len(columns))]
    pyarrow.csv.write_csv(pa.table(list(columns), names), sink, CSV)
    return memoryview(sink.getvalue()).cast("B")


def as_array(column: pa.ChunkedArray) -> str:
    """Return a column as the text of an array of strings."""
    return f"{{{','.join(map(quoted_item, column.cast(pa.string()).to_pylist()))}}}"


def unsized(actual: str) -> str:
    """Return the type for a cast. One with a size would cut or pad a value without an error."""
    base, _, is_array = kinds.parts_of(actual)
    return {"character": "bpchar", "bit": "bit varying"}.get(base, base) + "[]" * is_array


def texts_of(values: list[Any], kind: str, actual: str) -> pa.Array:
    """Return the texts for a column of the type `actual`. Raises Unfit."""
    base, _, is_array = kinds.parts_of(kind)
    try:
        if is_array:
            item_type = kinds.item_of(actual)
            return _strings([_array_text(each, kinds.item_of(kind), item_type) for each in values])
        texts = _strings(values)
        _check_exact(texts, actual)
        if base == "bytea":
            return _strings([each if each is None else hex_of(_bytes_of(each)) for each in values])
        if base in MOMENTS and pc.match_substring_regex(texts, "^([+-]|0000)").true_count:
            return _strings([each and _with_era(each) for each in texts.to_pylist()])
        if base in DECIMALS and pc.ends_with(texts, "_INFINITY").true_count:
            return _strings([SPECIAL_TEXTS.get(each, each) for each in texts.to_pylist()])
    except UNREADABLE as problem:
        raise Unfit(f"it is not of type {kind}: {problem}") from None
    return texts


def _strings(values: list[Any]) -> pa.Array:
    classes = set(map(type, values)) - {type(None)}
    if classes <= {str}:
        return pa.array(values, pa.string())
    if classes <= {Raw, int, bool}:
        # A Raw holds the digits of a number, so no value has a comma. To encode the whole list and
        # split it is faster than to convert each value.
        listed = pa.array([msgspec.json.encode(values)[1:-1]], pa.string())
        texts = pc.split_pattern(listed, ",").flatten()
        return pc.if_else(pc.equal(texts, "null"), None, texts)
    return pa.array([each if each is None else text_of(each) for each in values], pa.string())


def _bytes_of(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


def hex_of(data: bytes | None) -> str | None:
    return None if data is None else f"\\x{data.hex()}"


def _with_era(text: str) -> str:
    """Convert a year of ISO 8601, in which the year 0 is 1 BC."""
    found = ISO_YEAR.fullmatch(text)
    if found is None:
        return text
    year = int(found[1])
    return f"{year:04}{found[2]}" if year > 0 else f"{1 - year:04}{found[2]} BC"


def _array_text(value: Any, item_kind: str, item_type: str) -> str | None:
    if type(value) is not list:
        return value if value is None else text_of(value)
    if list in map(type, value):
        items = [_array_text(each, item_kind, item_type) or "NULL" for each in value]
    else:
        items = list(map(quoted_item, texts_of(value, item_kind, item_type).to_pylist()))
    return f"{{{(';' if item_type == 'box' else ',').join(items)}}}"


def quoted_item(text: str | None) -> str:
    return "NULL" if text is None else '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _check_exact(texts: pa.Array, actual: str) -> None:
    """Raise Unfit for a text that PostgreSQL would round, cut or guess without an error."""
    base, sizes, _ = kinds.parts_of(actual)
    if actual == kinds.TIMESTAMPTZ and not pc.match_substring_regex(texts, USUAL).false_count:
        return
    if base in MOMENTS and pc.match_substring_regex(texts, MOMENT).false_count:
        raise Unfit("it is not a date or time in ISO 8601")
    if base == kinds.TIMESTAMPTZ and pc.match_substring_regex(texts, ZONED).false_count:
        raise Unfit("it has no time zone")
    rounded = None
    if base == "date":
        rounded = "[T ].*[1-9]"
    elif base.startswith("time"):
        rounded = rf"\.[0-9]{{{sizes[0] if sizes else TIME_DIGITS_MAX},}}[1-9]"
        if base == kinds.TIMESTAMP:
            rounded += r"|:[0-9.]+[+-][0:]*[1-9]"  # It would ignore the offset.
    elif base in ("character", "character varying") and sizes:
        if pc.greater(pc.utf8_length(texts), sizes[0]).true_count:
            raise Unfit(f"it is too long for {actual}")
    elif base == kinds.NUMERIC and sizes:
        suspects = r"[0-9]" if sizes[1] < 0 else rf"\.[0-9]{{{sizes[1] + 1}}}|[eE]"
        for text in texts.filter(pc.match_substring_regex(texts, suspects)).to_pylist():
            number = Decimal(text) if NUMBER_TEXT.fullmatch(text) else None
            if number and fraction_digits(number) > sizes[1]:
                raise Unfit(f"{actual} would round it")
    elif base in kinds.FLOATS:
        whole = r"^-?[0-9]{8}" if base == "real" else r"^-?[0-9]{16}"
        for text in texts.filter(pc.match_substring_regex(texts, whole)).to_pylist():
            try:
                exact_json.nearest(text, is_single=base == "real")
            except exact_json.LostDigits as problem:
                raise Unfit(str(problem)) from None
    if rounded is not None and pc.match_substring_regex(texts, rounded).true_count:
        raise Unfit(f"{actual} would lose a part of it")
