"""Converts changes to Arrow, in types that Delta, Iceberg and DuckDB all have.

No value is rounded. One that its type can't hold, such as an infinite date, is a misfit.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.base.text.times import fraction_of
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import (
    Cell,
    boolean_of,
    decimal_of,
    integer_of,
)
from raftlog.clients.records.schemas.declared_types import text_of_place

from ..columns import KEY, OFFSET, PARTITION, RAW_VALUE, TIMESTAMP, TIMESTAMP_TYPE
from ..declared import as_option
from ..formats.simple_values import INT64, exact_double, fitting
from ..formats.types import DECIMAL_DIGITS_MAX, Type
from ..table import NO_TIME
from . import kinds
from .change import Change
from .encodings import UNREADABLE, Convert, declared_conversion, list_in_text, text_of
from .layout import EVENT_US, UNAVAILABLE, ChangeLayout, Column
from .open_decimals import NUMERIC_TEXT, numeric_text, scale_of
from .whole_rows import WholeRows

MICROSECOND_CHARS: Final = len("2026-01-31T12:00:00.123456Z")
OWN_COLUMNS: Final = pa.schema(
    {
        PARTITION: pa.int32(),
        OFFSET: pa.int64(),
        TIMESTAMP: TIMESTAMP_TYPE,
        KEY: pa.string(),
        UNAVAILABLE: pa.list_(pa.string()),
        EVENT_US: pa.int64(),
    }
)
SIMPLE: Final = {
    **dict.fromkeys(kinds.INTEGER_DIGITS, pa.int64()),
    **dict.fromkeys((*kinds.FLOATS, kinds.NUMBER), pa.float64()),
    "boolean": pa.bool_(),
    "money": pa.decimal128(DECIMAL_DIGITS_MAX, 2),
    "bytea": pa.binary(),
    "date": pa.date32(),
    kinds.TIMESTAMP: pa.timestamp("us"),
    kinds.TIMESTAMPTZ: TIMESTAMP_TYPE,
}


def arrow_type(kind: str) -> Type:
    base, _, is_array = kinds.parts_of(kind)
    if is_array:
        return pa.list_(arrow_type(kinds.item_of(kind)))
    if base == kinds.NUMERIC:
        return pa.decimal128(DECIMAL_DIGITS_MAX, scale_of(kind))
    return SIMPLE.get(base, pa.string())


@lru_cache(1024)
def converter(kind: str) -> Convert:
    """Return the conversion of a value to what Arrow takes. It raises one of UNREADABLE."""
    wanted = arrow_type(kind)
    if types.is_list(wanted):
        return partial(_list_of, converter(kinds.item_of(kind)))
    if types.is_decimal(wanted):
        whole = wanted.precision - wanted.scale
        plain = re.compile(rf"-?[0-9]{{0,{whole}}}\.[0-9]{{{wanted.scale}}}(?<!\.)")
        return partial(_decimal_of, wanted, plain)
    if types.is_integer(wanted):
        return _integer_of
    if types.is_boolean(wanted):
        return _boolean_of
    if types.is_timestamp(wanted):
        return partial(_timestamp_of, wanted)
    if types.is_floating(wanted):
        return _double_of
    if kind == NUMERIC_TEXT:
        return numeric_text
    if kinds.parts_of(kind).base == kinds.TIME:
        return lambda value: text_of(value).removesuffix("Z")
    return {
        pa.string(): text_of,
        pa.binary(): lambda value: base64.b64decode(value, validate=True),
        pa.date32(): lambda value: date.fromisoformat(value.removesuffix("Z")),
    }[wanted]


def _decimal_of(kind: Type, plain: re.Pattern[str], value: Any) -> Decimal:
    """Convert a decimal. A string that matches `plain` fits, and skips the slow general check."""
    text = text_of(value)
    return Decimal(text) if plain.fullmatch(text) else fitting(decimal_of(text, "decimal"), kind)


def _integer_of(value: Any) -> int:
    return value if type(value) is int and value in INT64 else integer_of(value, INT64, "long")


def _boolean_of(value: Any) -> bool:
    return value if type(value) is bool else boolean_of(Cell(text_of(value)), "bool")


def _double_of(value: Any) -> float:
    if type(value) is str and value not in ("NaN", "Infinity", "-Infinity"):
        value = exact_json.loads(value)
    return value if type(value) is float else exact_double(value)


def _list_of(convert: Convert, value: Any) -> list[Any]:
    if type(value) is not list or list in map(type, value):
        raise Mismatch("it is not a simple list")
    return [None if item is None else convert(item) for item in value]


def _timestamp_of(kind: Type, value: Any) -> datetime:
    moment = datetime.fromisoformat(value)
    if len(value) > MICROSECOND_CHARS and len(fraction_of(value)) > 6:
        raise Mismatch("it has nanoseconds")
    if moment.tzinfo is None:
        raise Mismatch("it has no time zone")
    moment = moment.astimezone(UTC)
    return moment if kind.tz else moment.replace(tzinfo=None)


def convert_rows(
    changes: Sequence[Change], layout: ChangeLayout, option: Callable[[str], str] = as_option
) -> list[tuple[Change, str]]:
    """Replace the values of the rows with those that Arrow takes.

    Return the changes with a value that does not fit, and why. That value becomes null, and its
    field is added to the `misfits` of the change.
    """
    converters = {each.field: (converter(each.arrow_kind), each) for each in layout.columns}
    misfits = []
    for change in changes:
        row = change.row
        reason = None
        for field, value in row.items():
            if value is not None:
                convert, column = converters[field]
                try:
                    row[field] = convert(value)
                except UNREADABLE:
                    row[field] = None
                    change.misfits += (field,)
                    reason = "; ".join(filter(None, (reason, _reason(column, value, option))))
        if reason is not None:
            misfits.append((change, reason))
    return misfits


def _reason(column: Column, value: Any, option: Callable[[str], str]) -> str:
    advice = option(f"{text_of_place((column.field,))}=string")
    return misfit_reason(column, arrow_type(column.arrow_kind), value, f"{advice} would keep it")


def misfit_reason(column: Column, type_name: object, value: Any, detail: str) -> str:
    return f"the column {column.name} ({type_name}) can't hold {text_of(value)[:60]!r}; {detail}"


def table_of(changes: Sequence[Change], layout: ChangeLayout) -> pa.Table:
    """Return the rows of changes that `convert_rows` has converted."""
    rows = [change.row for change in changes]
    names = {column.field: column.name for column in layout.columns}
    columns = {
        each.name: pa.array([row.get(each.field) for row in rows], arrow_type(each.arrow_kind))
        for each in layout.columns
    }
    own: list[list[Any]] = [
        [each.partition for each in changes],
        [each.offset for each in changes],
        [None if each.timestamp_ms == NO_TIME else each.timestamp_ms * 1000 for each in changes],
        [each.key for each in changes],
        [[names.get(field, field) for field in each.lacking] or None for each in changes],
        [each.event_us for each in changes],
    ]
    for field, values in zip(OWN_COLUMNS, own, strict=True):
        columns[field.name] = pa.array(values, field.type)
    if layout.keeps_bytes:
        columns[RAW_VALUE] = pa.array([each.raw_value for each in changes], pa.binary())
    return pa.table(columns)


def table_of_whole(raw: pa.RecordBatch, whole: WholeRows, layout: ChangeLayout) -> pa.Table | None:
    """Return what `table_of` would for these records, or None if a value does not fit."""
    nulls = [None] * len(raw)
    try:
        columns = {
            each.name: _array_of(whole.columns.get(each.field, nulls), each.arrow_kind)
            for each in layout.columns
        }
    except UNREADABLE:
        return None
    times_ms = raw["timestamp_ms"].to_numpy()
    own = [
        raw["partition"],
        raw["offset"],
        pa.array(times_ms * 1000, mask=times_ms == NO_TIME),
        raw["key"],
        pa.nulls(len(raw)),
        pa.array(whole.times_us, pa.int64()),
    ]
    for field, values in zip(OWN_COLUMNS, own, strict=True):
        columns[field.name] = values.cast(field.type)
    return pa.table(columns)


def _array_of(values: list[Any], kind: str) -> pa.Array:
    """Convert a column. Arrow does it alone where that gives the same values."""
    wanted = arrow_type(kind)
    convert = converter(kind)
    classes = set(map(type, values)) - {type(None)}
    if (convert, classes) in ((_integer_of, {int}), (text_of, {str}), (_boolean_of, {bool})):
        return pa.array(values, wanted)
    if types.is_decimal(wanted) and classes == {str}:
        texts = pa.array(values, pa.string())
        whole = wanted.precision - wanted.scale
        plain = rf"^-?[0-9]{{0,{whole}}}(\.[0-9]{{0,{wanted.scale}}})?$"
        if not pc.match_substring_regex(texts, plain).false_count:
            return texts.cast(wanted)
    return pa.array([None if each is None else convert(each) for each in values], wanted)


def changes_of(
    rows: pa.Table, layout: ChangeLayout, placeholder_counts: Sequence[int]
) -> Iterator[Change]:
    """Reverse `table_of`. The counts tell how many of a row's lacking values are not misfits."""
    fields = {column.name: column.field for column in layout.columns}
    times_us = rows[TIMESTAMP].cast(pa.int64()).to_pylist()
    values = rows.drop_columns(TIMESTAMP).to_pylist()
    for row, time_us, count in zip(values, times_us, placeholder_counts, strict=True):
        lacking = tuple(fields.get(name, name) for name in row[UNAVAILABLE] or ())
        yield Change(
            row[PARTITION],
            row[OFFSET],
            NO_TIME if time_us is None else time_us // 1000,
            row[KEY],
            row={field: row[name] for name, field in fields.items()},
            unavailable=lacking[:count],
            event_us=row[EVENT_US],
            misfits=lacking[count:],
            json=row.get(RAW_VALUE),
            is_respelled=True,
        )


def retyped(
    values: pa.ChunkedArray, column: Column, option: Callable[[str], str] = as_option
) -> pa.Array:
    """Convert the stored values of a column to its new kind. Raises ValueError."""
    declared = declared_conversion(column.kind, is_envelope=True) if column.is_declared else None
    convert = converter(column.arrow_kind)
    is_count = types.is_integer(values.type) and not column.kind.startswith(kinds.NUMERIC)
    found = []
    for value in map(_as_json_value, values.to_pylist()):
        try:
            if column.arrow_kind.startswith(NUMERIC_TEXT):
                value = _without_padding(value)
            elif type(value) is str and column.is_declared and column.kind.endswith("[]"):
                value = list_in_text(value)
            elif value is not None and declared is not None and is_count:
                value = declared(value)
            found.append(None if value is None else convert(value))
        except UNREADABLE:
            reason = _reason(column, value, option)
            raise ValueError(f"a row in the table does not fit: {reason}") from None
    return pa.array(found, arrow_type(column.arrow_kind))


def _without_padding(value: Any) -> Any:
    """Remove the zeros that the scale of a decimal type has added."""
    if type(value) is list:
        return list(map(_without_padding, value))
    return value.rstrip("0").removesuffix(".") if type(value) is str and "." in value else value


def _as_json_value(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_as_json_value, value))
    if isinstance(value, datetime):
        return f"{value.replace(tzinfo=None).isoformat()}Z"
    if isinstance(value, date):
        return f"{value}Z"
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, float):
        return {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}.get(repr(value), value)
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value
