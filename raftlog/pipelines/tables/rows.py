"""Converts Arrow values to JSON values that keep every digit, for records and for output."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from itertools import islice, repeat
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import Raw
from numpy.typing import NDArray
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.avro_logical import USUAL_US, Timestamp
from raftlog.clients.records.formats.values import name_of_float

from .formats.nested_casts import as_entries
from .formats.types import (
    BYTES,
    JSON,
    LISTS,
    PER_SECOND,
    TEXTS,
    UNKNOWN,
    Type,
    fields_of,
    is_one_of,
)
from .intervals import length_ns

MICROSECONDS: Final = Timestamp("local-timestamp-micros")
DAY_S: Final = 86_400
DAY_MS: Final = DAY_S * 1000
TEXT_END: Final = 100  # This position is beyond the text of any time.
# A derived schema has this type for durations, and for times of day in nanoseconds. With one unit
# for all, its versions can't disagree.
SECONDS: Final = pa.decimal128(28, 9)
PLAIN_SCALES: Final = range(7)  # Arrow writes these decimals without an exponent, and faster.


def json_rows(
    batch: pa.RecordBatch, wanted: Type = UNKNOWN, *, is_avro: bool = False
) -> Iterator[dict[str, Any]]:
    """Yield each row by the names of its columns.

    The arguments are those of `json_values`. Raises InvalidArgument.
    """
    columns = converted_columns(batch, wanted, json_values, is_avro=is_avro)
    rows = zip(*columns, strict=True) if columns else [()] * len(batch)
    return map(dict, map(zip, repeat(batch.schema.names), rows))


def converted_columns[T](
    batch: pa.RecordBatch, wanted: Type, convert: Callable[..., T], *, is_avro: bool
) -> list[T]:
    """Call `convert` like `json_values` for each column. Raises InvalidArgument."""
    fields = fields_of(wanted) if types.is_struct(wanted) else {}
    columns = []
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        try:
            columns.append(convert(column, fields.get(name, UNKNOWN), is_avro=is_avro))
        except (ValueError, pa.ArrowException) as error:
            raise InvalidArgument(f"column {name}: {error}") from None
    return columns


def json_values(array: pa.Array, wanted: Type = UNKNOWN, *, is_avro: bool = False) -> list[Any]:
    """Return values for `exact_json.dumps`. Bytes are base64, unless they are for Avro.

    `wanted` is the type that a schema has for them. Raises ValueError if JSON has no form for a
    value, or if a time lacks the zone that it needs.
    """
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        if kind.extension_name == JSON.extension_name:
            return _each(array.storage, exact_json.loads_strictly)
        if kind == pa.uuid():
            return _each(array, str)
        return json_values(array.storage, wanted, is_avro=is_avro)
    if types.is_dictionary(kind):
        values = json_values(array.dictionary, wanted, is_avro=is_avro)
        return _each(array.indices, values.__getitem__)
    if types.is_struct(kind):
        return _structs(array, wanted, is_avro=is_avro)
    if types.is_map(kind):
        return _maps(array, wanted, is_avro=is_avro)
    if is_one_of(kind, LISTS):
        item_type = wanted.value_type if types.is_list(wanted) else UNKNOWN
        items = iter(json_values(array.flatten(), item_type, is_avro=is_avro))
        return _each(pc.list_value_length(array), lambda count: list(islice(items, count)))
    if types.is_temporal(kind):
        return _times(array, wanted, is_avro=is_avro)
    return _simple(array, wanted, is_avro=is_avro)


def _structs(array: pa.Array, wanted: Type, *, is_avro: bool) -> list[Any]:
    rows: Iterable[dict[str, Any]]
    if array.type.num_fields:
        fields = pa.RecordBatch.from_arrays(array.flatten(), array.type.names)
        rows = json_rows(fields, wanted, is_avro=is_avro)
    else:
        rows = [{}] * len(array)
    validity = array.is_valid().to_pylist()
    return [row if is_valid else None for row, is_valid in zip(rows, validity, strict=True)]


def _maps(array: pa.Array, wanted: Type, *, is_avro: bool) -> list[Any]:
    """Convert each map as a list of entries, and then make an object of that list."""
    inner = pa.list_(pa.struct({"value": wanted.item_type})) if types.is_map(wanted) else UNKNOWN
    found = json_values(as_entries(array), inner, is_avro=is_avro)
    return [None if entries is None else _object_of(entries) for entries in found]


def _each(array: pa.Array, convert: Callable[[Any], Any]) -> list[Any]:
    return [None if value is None else convert(value) for value in array.to_pylist()]


def _object_of(entries: list[dict[str, Any]]) -> dict[str, Any]:
    found = {}
    for entry in entries:
        if (key := exact_json.text_of(entry["key"])) in found:
            raise ValueError(f"a map has the key {key!r} twice")
        found[key] = entry["value"]
    return found


def _simple(array: pa.Array, wanted: Type, *, is_avro: bool) -> list[Any]:
    kind = array.type
    if is_one_of(kind, (*TEXTS, types.is_integer, types.is_boolean, types.is_null)):
        return list(array.to_pylist())
    if kind == pa.float32() and wanted != pa.float64():
        return _each(array, lambda number: name_of_float(exact_json.shortest_single(number)))
    if types.is_floating(kind):
        numbers = array.cast(pa.float64())
        values = list(numbers.to_pylist())
        for row in pc.indices_nonzero(pc.invert(pc.is_finite(numbers))).to_pylist():
            values[row] = name_of_float(values[row])
        return values
    if types.is_decimal(kind) and kind.scale in PLAIN_SCALES:
        return _each(array.cast(pa.string()).view(pa.binary()), Raw)
    if types.is_decimal(kind):
        return _each(array, lambda number: Raw(f"{number:f}".encode()))
    if is_one_of(kind, BYTES):
        if wanted == pa.string():
            return _each(array, bytes.decode)
        return _each(array, _as_latin_1 if is_avro else _as_base64)
    raise ValueError(f"the type {kind} is not supported")


def _as_latin_1(data: bytes) -> str:
    return data.decode("latin-1")


def _as_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _times(array: pa.Array, wanted: Type, *, is_avro: bool) -> list[Any]:
    """Return dates, times, durations and intervals as JSON values."""
    kind = array.type
    if types.is_interval(kind) and types.is_duration(wanted):
        return _each(array, lambda span: f"{_seconds(length_ns(span))}s")
    if types.is_interval(kind):
        return _each(
            array, lambda span: f"P{span.months}M{span.days}DT{_seconds(span.nanoseconds)}S"
        )

    numbers = array.view(pa.int32() if kind.bit_width == 32 else pa.int64())
    largest = 2 ** (kind.bit_width - 1) - 1
    # These numbers are DuckDB's infinite times. In nanoseconds they are real times, such as the
    # largest one of pandas.
    may_be_infinite = wanted in (UNKNOWN, pa.string()) and (
        types.is_date(kind) or (types.is_timestamp(kind) and kind.unit != "ns")
    )
    infinite = {largest: "infinity", -largest: "-infinity"} if may_be_infinite else {}
    if types.is_date(kind):
        counts = numbers.fill_null(0).to_numpy().astype(np.int64)
        days = counts if kind == pa.date32() else counts // DAY_MS
        dates = pc.binary_replace_slice(_iso_seconds(days * DAY_S), -len("T00:00:00"), TEXT_END, "")
        return _with_exceptions(dates, numbers, infinite)

    unit_ns = 10**9 // PER_SECOND[kind.unit]
    if wanted == SECONDS and not types.is_timestamp(kind):
        return _each(numbers, lambda number: Raw(_seconds(number * unit_ns).encode()))
    zone = "Z" if getattr(kind, "tz", None) else ""
    needs_zone = types.is_timestamp(kind) and types.is_timestamp(wanted) and wanted.tz
    # Check this here. The codec can't detect it in a number, or with JSON Schema.
    if needs_zone and not zone:
        raise ValueError("the schema needs times with a time zone, and these have none")
    if types.is_duration(kind):
        return _each(numbers, lambda number: f"{_seconds(number * unit_ns)}s")
    if is_avro and types.is_timestamp(wanted) and wanted.unit == "ns":
        return _each(numbers, lambda number: number * unit_ns)

    counts = numbers.fill_null(0).to_numpy().astype(np.int64)
    seconds, rest = np.divmod(counts, PER_SECOND[kind.unit])
    texts = _iso_seconds(seconds)
    if types.is_time(kind):  # Compute the hour here, because SQL allows 24:00:00.
        hours = pc.utf8_lpad(pa.array(seconds // 3600).cast(pa.string()), 2, "0")
        texts = pc.binary_join_element_wise(hours, pc.utf8_slice_codeunits(texts, -6), "")
    texts = pc.binary_join_element_wise(texts, _fractions(rest * unit_ns), zone, "")
    return _with_exceptions(texts, numbers, infinite)


def _iso_seconds(seconds: NDArray[np.int64]) -> pa.Array:
    """Return seconds since 1970 in ISO 8601, without a time zone.

    For a time with a zone, Arrow would need a time zone database, which Windows lacks.
    """
    is_unusual = (seconds < USUAL_US[0] // 10**6) | (seconds > USUAL_US[-1] // 10**6)
    usual = pa.array(np.where(is_unusual, 0, seconds), pa.timestamp("s")).cast(pa.string())
    others = [MICROSECONDS.shown(each * 10**6) for each in seconds[is_unusual].tolist()]
    texts = pc.binary_replace_slice(usual, 10, 11, "T")
    return pc.replace_with_mask(texts, pa.array(is_unusual), pa.array(others, pa.string()))


def _fractions(nanoseconds: NDArray[np.int64]) -> pa.Array:
    """Return fractions of a second with their point and 3, 6 or 9 digits. Zero has no text."""
    numbers = nanoseconds + 10**9  # The leading 1 keeps the zeros after it, and becomes the point.
    for _ in range(3):
        numbers = np.where(numbers % 1000, numbers, numbers // 1000)
    texts = pc.binary_replace_slice(pa.array(numbers).cast(pa.string()), 0, 1, ".")
    return pc.if_else(pa.array(nanoseconds == 0), "", texts)


def _with_exceptions(texts: pa.Array, numbers: pa.Array, names: Mapping[int, str]) -> list[Any]:
    """Return the texts of numbers, but None for a null, and the name of a number that has one."""
    for number, name in names.items():
        texts = pc.if_else(pc.equal(numbers, number), name, texts)
    return list(pc.if_else(numbers.is_valid(), texts, None).to_pylist())


def _seconds(nanoseconds: int) -> str:
    return f"{Decimal(nanoseconds).scaleb(-9):f}".rstrip("0").removesuffix(".")


def texts_of(array: pa.Array) -> list[str | None]:
    """Return values as people write them: a string without quotes, anything else as JSON.

    Raises InvalidArgument.
    """
    if array.type == JSON:
        return list(array.storage.to_pylist())
    try:
        return [
            None if value is None else exact_json.text_of(value) for value in json_values(array)
        ]
    except ValueError as error:
        raise InvalidArgument(f"a column can't be written as text: {error}") from None
