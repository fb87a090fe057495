"""The types of Kafka Connect, Debezium and Avro, and how their values become ours.

A conversion never gets null. It raises one of UNREADABLE.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.avro_logical import Date, Timestamp
from raftlog.clients.records.formats.avro_reader import Reader
from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch, is_not, quoted
from raftlog.clients.records.formats.time_digits import is_usual_count
from raftlog.clients.records.formats.values import NUMBER as NUMBER_TEXT
from raftlog.clients.registry.formats.avro_types import AvroType

from ..formats.types import Type
from .kinds import (
    BIGINT,
    DOUBLE,
    JSONB,
    NUMBER,
    NUMERIC,
    TEXT,
    TIME,
    TIMESTAMP,
    TIMESTAMPTZ,
    declared_kind,
    item_of,
    known,
    parts_of,
)

UNREADABLE: Final = (
    Mismatch,
    BeyondLimit,
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    ArithmeticError,
    RecursionError,
)
# Debezium's numbers for infinite times. The second of each pair is that of PostgreSQL's driver.
INFINITE_COUNTS: Final = {
    **dict.fromkeys((2**63 - 1, 9223372036825200000), "infinity"),
    **dict.fromkeys((-(2**63), -9223372036832400000), "-infinity"),
}
INFINITE_DAYS: Final = {2146033979: "infinity", -2147472691: "-infinity"}
SCALE_MAX: Final = 16_383
GUESSED: Final = {bool: "boolean", int: BIGINT, Raw: NUMBER, str: TEXT, bytes: "bytea"}
DATES: Final = Date()
MOMENTS: Final = Timestamp("timestamp-micros")

Convert = Callable[[Any], Any]


class Encoding(NamedTuple):
    """The kind of a field, and the conversion that its values need, if any."""

    kind: str
    convert: Convert | None = None


def text_of(value: Any) -> str:
    """Return a string as it is, and anything else as JSON."""
    if type(value) is str:
        return value
    return repr(value) if type(value) is float else exact_json.text_of(value)


def _date_of(value: Any) -> Any:
    return value if type(value) is not int else INFINITE_DAYS.get(value) or DATES.shown(value)


def _moment_of(digits: int, value: Any) -> Any:
    """Convert a count since 1970, of which the last `digits` are the fraction of a second."""
    if type(value) is not int:
        return value
    if value in INFINITE_COUNTS:
        return INFINITE_COUNTS[value]
    seconds, fraction = divmod(value, 10**digits)
    return f"{MOMENTS.shown(seconds * 10**6).removesuffix('Z')}{_fraction(fraction, digits)}Z"


def _time_of(digits: int, value: Any) -> Any:
    if type(value) is not int:
        return value
    seconds, fraction = divmod(abs(value), 10**digits)
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return f"{'-' * (value < 0)}{clock}{_fraction(fraction, digits)}"


def _interval_of(value: Any) -> str:
    seconds, fraction = divmod(abs(value), 10**6)
    sign = "-" * (value < 0)
    return f"PT{sign}{seconds // 3600}H{sign}{seconds % 3600}{_fraction(fraction, 6)}S"


def _fraction(count: int, digits: int) -> str:
    return f".{count:0{digits}}".rstrip("0") if count else ""


def _decimal_of(scale: int, value: Any) -> Any:
    """Convert the bytes of an unscaled number. Connect can also write JSON's own numbers."""
    if type(value) is dict:
        scale = value["scale"]
        value = value["value"]
    if type(value) is not str:
        return value
    if abs(scale) > SCALE_MAX:
        raise Mismatch(f"{scale} is not the scale of a decimal")
    unscaled = int.from_bytes(base64.b64decode(value, validate=True), signed=True)
    return f"{Decimal(f'{unscaled}e{-scale}'):f}"


def _bits_of(length: int, value: Any) -> str:
    """Convert little-endian bytes. A string of varying length has lost its leading zeros."""
    number = int.from_bytes(base64.b64decode(value, validate=True), "little")
    return f"{number:0{length if length <= SCALE_MAX else 1}b}"


def each_item(convert: Convert, value: Any) -> Any:
    """Convert the items of an array. An array in PostgreSQL's own text stays."""
    if type(value) is not list:
        return value
    items: list[Any] = []
    for item in value:
        if item is None:
            items.append(None)
        elif type(item) is list:
            items.append(each_item(convert, item))
        else:
            items.append(convert(item))
    return items


SIMPLE: Final = {
    **dict.fromkeys(("int8", "int16"), "smallint"),
    **dict.fromkeys(("int32", "int"), "integer"),
    **dict.fromkeys(("int64", "long"), BIGINT),
    **dict.fromkeys(("string", "enum"), TEXT),
    **dict.fromkeys(("bytes", "fixed"), "bytea"),
    "boolean": "boolean",
    "float": "real",
    "double": DOUBLE,
}
AS_JSON: Final = Encoding(JSONB, lambda value: exact_json.dumps(value).decode())
CONNECT: Final = "org.apache.kafka.connect.data."
DEBEZIUM: Final = "io.debezium."
# By the name of a Connect schema, or by Avro's logical type.
NAMED: Final = {
    **dict.fromkeys(
        ("date", f"{CONNECT}Date", f"{DEBEZIUM}time.Date", f"{DEBEZIUM}time.IsoDate"),
        Encoding("date", _date_of),
    ),
    **dict.fromkeys(
        ("time-millis", f"{CONNECT}Time", f"{DEBEZIUM}time.Time"),
        Encoding(TIME, partial(_time_of, 3)),
    ),
    **dict.fromkeys(
        ("time-micros", f"{DEBEZIUM}time.MicroTime", f"{DEBEZIUM}time.IsoTime"),
        Encoding(TIME, partial(_time_of, 6)),
    ),
    **dict.fromkeys(
        ("local-timestamp-millis", f"{CONNECT}Timestamp", f"{DEBEZIUM}time.Timestamp"),
        Encoding(TIMESTAMP, partial(_moment_of, 3)),
    ),
    **dict.fromkeys(
        ("local-timestamp-micros", f"{DEBEZIUM}time.MicroTimestamp"),
        Encoding(TIMESTAMP, partial(_moment_of, 6)),
    ),
    **dict.fromkeys(
        ("local-timestamp-nanos", f"{DEBEZIUM}time.NanoTimestamp"),
        Encoding(TIMESTAMP, partial(_moment_of, 9)),
    ),
    "timestamp-millis": Encoding(TIMESTAMPTZ, partial(_moment_of, 3)),
    "timestamp-micros": Encoding(TIMESTAMPTZ, partial(_moment_of, 6)),
    "timestamp-nanos": Encoding(TIMESTAMPTZ, partial(_moment_of, 9)),
    "uuid": Encoding("uuid"),
    f"{DEBEZIUM}time.NanoTime": Encoding(TIME, partial(_time_of, 9)),
    f"{DEBEZIUM}time.IsoTimestamp": Encoding(TIMESTAMP),
    f"{DEBEZIUM}time.ZonedTimestamp": Encoding(TIMESTAMPTZ),
    f"{DEBEZIUM}time.ZonedTime": Encoding("time with time zone"),
    f"{DEBEZIUM}time.MicroDuration": Encoding("interval", _interval_of),
    f"{DEBEZIUM}time.Interval": Encoding("interval"),
    f"{DEBEZIUM}data.VariableScaleDecimal": Encoding(NUMERIC, partial(_decimal_of, 0)),
    f"{DEBEZIUM}data.Uuid": Encoding("uuid"),
    f"{DEBEZIUM}data.Json": Encoding("json"),
}


def encoding_of(schema: Mapping[str, Any]) -> Encoding:
    """Return the encoding of a field of Connect's schema. Structs and maps are JSON."""
    name = schema.get("name")
    parameters = schema.get("parameters") or {}
    if name in NAMED:
        return NAMED[name]
    if name == f"{CONNECT}Decimal":
        scale = int(parameters["scale"])
        digits = int(parameters.get("connect.decimal.precision", 64))
        return Encoding(known(f"numeric({digits},{scale})"), partial(_decimal_of, scale))
    if name == f"{DEBEZIUM}data.Bits":
        return Encoding("bit varying", partial(_bits_of, int(parameters.get("length", 1))))
    if schema["type"] == "array":
        kind, convert = encoding_of(schema["items"])
        if kind != JSONB and not kind.endswith("[]"):
            return Encoding(f"{kind}[]", convert and partial(each_item, convert))
    if schema["type"] in SIMPLE:
        return Encoding(SIMPLE[schema["type"]])
    return AS_JSON


def encoding_of_type(column_type: Type) -> Encoding:
    """Return the encoding of a field of the header `raftlog.types`. Structs and maps are JSON."""
    kind = declared_kind(column_type)
    return AS_JSON if item_of(kind) == JSONB else Encoding(kind)


def connect_schema(avro: AvroType, depth: int = 0) -> dict[str, Any]:
    """Return Connect's schema for an Avro type, as deep as the fields of an envelope's rows."""
    branches = [each for each in avro.branches if each.kind != "null"]
    if len(branches) == 1:
        avro = branches[0]
    properties = avro.properties
    logical = properties.get("logicalType") if avro.kind != "fixed" else None
    schema = {
        "type": avro.kind,
        "name": properties.get("connect.name", logical),
        "parameters": properties.get("connect.parameters"),
    }
    if properties.get("logicalType") == "decimal":
        sizes = {
            "scale": properties.get("scale", 0),
            "connect.decimal.precision": properties.get("precision", 64),
        }
        schema |= {"name": f"{CONNECT}Decimal", "parameters": sizes}
    elif avro.kind == "array":
        schema["items"] = connect_schema(avro.items, depth + 1)
    elif avro.kind == "record" and depth < 2:
        schema["fields"] = [
            connect_schema(field.type, depth + 1) | {"field": field.name} for field in avro.fields
        ]
    return schema


class ConnectReader(Reader):
    """Decodes Avro to the values that Connect's JSON would have."""

    def _value(self, avro: AvroType, depth: int) -> Any:
        value = super()._value(avro, depth)
        if type(value) is float and not math.isfinite(value):
            return "NaN" if math.isnan(value) else f"{'-' * (value < 0)}Infinity"
        return value

    def _in_union(self, avro: AvroType, index: int, value: Any) -> Any:
        return value

    def _logical(self, avro: AvroType, stored: Any) -> Any:
        return base64.b64encode(stored).decode() if isinstance(stored, bytes) else stored


def declared_conversion(kind: str, *, is_envelope: bool) -> Convert | None:
    """Return how a value without a schema gets a declared kind."""
    base, sizes, is_array = parts_of(kind)
    if is_array:
        convert = declared_conversion(item_of(kind), is_envelope=is_envelope)
        return convert and partial(each_item, convert)
    if base == TIMESTAMPTZ:
        return partial(_declared_moment_of, sizes[0] if sizes else 6)
    if not is_envelope:
        return {
            JSONB: AS_JSON.convert,
            "bytea": _base64_of,
        }.get(base)
    if base == NUMERIC and sizes:
        return partial(_declared_decimal_of, sizes[1])
    return _date_of if base == "date" else None


def list_in_text(value: Any) -> Any:
    """Convert a string that holds a JSON list, as pgvector's values do. Other values stay."""
    if type(value) is str and value.startswith("[") and value.endswith("]"):
        with suppress(ValueError):
            return exact_json.loads(value)
    return value


def _declared_moment_of(digits: int, value: Any) -> Any:
    is_count = type(value) is int and value not in INFINITE_COUNTS
    if is_count and not is_usual_count(value, per_second=10**digits):
        raise Mismatch(
            f"{value} is an unusual time, for which you can declare long, or it has another unit"
        )
    return _moment_of(digits, value)


def _declared_decimal_of(scale: int, value: Any) -> Any:
    """Convert a decimal that Debezium has written either as a string or as base64."""
    if type(value) is not str:
        return _decimal_of(scale, value)
    if len(value) % 4 or "." in value or "_" in value:
        return value
    if not scale and NUMBER_TEXT.fullmatch(value):
        raise Mismatch(f"{quoted(value)} may be a number or base64; for numbers, declare long")
    try:
        return _decimal_of(scale, value)
    except ValueError:
        raise is_not(value, "decimal") from None


def _base64_of(value: Any) -> str:
    return base64.b64encode(value if type(value) is bytes else text_of(value).encode()).decode()
