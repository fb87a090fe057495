"""Rows of a CSV, as databases, pandas and spreadsheets export them, into each kind of schema."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.base.text.spelling import as_option
from raftlog.clients.records.schemas.codec import Codec, Schema, Unconvertible


def avro(kind: Any) -> Schema:
    return Schema(
        "AVRO",
        json.dumps({"type": "record", "name": "Row", "fields": [{"name": "c", "type": kind}]}),
        {},
    )


def protobuf(kind: str) -> Schema:
    imports = 'import "google/protobuf/wrappers.proto"; import "google/protobuf/timestamp.proto";'
    return Schema("PROTOBUF", f'syntax = "proto3"; {imports} message Row {{ {kind} c = 1; }}', {})


def logical(kind: str, name: str) -> Schema:
    return avro({"type": kind, "logicalType": name})


def json_schema(kind: Any, **more: Any) -> Schema:
    return Schema(
        "JSON",
        json.dumps(
            {
                "properties": {"c": {"$ref": "#/definitions/c"}},
                "definitions": {"c": {"type": kind}},
                **more,
            }
        ),
        {},
    )


def stored(schema: Schema, cell: str, mark: str | None = None) -> Any:
    codec = Codec(lambda _id: schema)
    data = codec.encode_row({"c": cell}, 1, DecimalMarks(mark, as_option))
    return json.loads(codec.decode(data)).get("c", "left out")


@pytest.mark.parametrize(
    ("schema", "cells", "value"),
    [
        pytest.param(
            avro(["null", "double"]),
            ("", "\\N", "NULL", "NA", "#N/A", " "),
            None,
            id="avro-null-spellings",
        ),
        pytest.param(avro(["string", "null"]), ("", "\\N"), None, id="avro-null-string"),
        pytest.param(avro(["null", "string"]), ("NA",), "NA", id="avro-na-is-a-string"),
        pytest.param(avro("string"), ("",), "", id="avro-empty-string"),
        pytest.param(
            avro(["null", "int"]),
            ("12", "12.0", " 12", "+12", "1.2E+01"),
            12,
            id="avro-int-spellings",
        ),
        pytest.param(
            avro("long"), ("9007199254740993.0",), 9007199254740993, id="avro-long-keeps-digits"
        ),
        pytest.param(avro(["double", "long"]), ("12",), 12, id="avro-long-before-double"),
        pytest.param(
            avro(["null", "boolean"]), ("t", "TRUE", "True", "1", "yes"), True, id="avro-true"
        ),
        pytest.param(avro("boolean"), ("f", "FALSE", "0"), False, id="avro-false"),
        pytest.param(
            avro({"type": "int", "logicalType": "date"}),
            ("2026-01-31", "2026-01-31 00:00:00", "2026/1/31"),
            "2026-01-31",
            id="avro-date",
        ),
        pytest.param(
            avro({"type": "long", "logicalType": "timestamp-millis"}),
            ("2026-01-31 13:00:00+01", "1769860800000.0"),
            "2026-01-31T12:00:00Z",
            id="avro-timestamp",
        ),
        pytest.param(
            avro({"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}),
            ("1.5", "1.5000"),
            "1.50",
            id="avro-decimal",
        ),
        pytest.param(
            avro(["null", {"type": "array", "items": "int"}]), ("[1, 2]",), [1, 2], id="avro-array"
        ),
        pytest.param(
            avro({"type": "bytes", "logicalType": "decimal", "precision": 24, "scale": 16}),
            ("0",),
            "0.0000000000000000",
            id="avro-decimal-zero",
        ),
        pytest.param(avro(["null", "boolean", "int"]), ("1",), 1, id="avro-int-before-boolean"),
        pytest.param(
            avro(["null", "bytes"]), ("\\xdead", "0xDEAD"), "\xde\xad", id="avro-hex-bytes"
        ),
        pytest.param(avro(["null", "bytes"]), ("NULL",), None, id="avro-null-bytes"),
        pytest.param(
            logical("int", "time-millis"),
            ("10000000", "02:46:40.000000", "02:46:40Z"),
            "02:46:40",
            id="avro-time",
        ),
        pytest.param(
            logical("int", "time-millis"), ("24:00:00",), 86_400_000, id="avro-end-of-day"
        ),
        pytest.param(
            logical("int", "date"), ("19753", "20240131"), "2024-01-31", id="avro-date-in-digits"
        ),
        pytest.param(
            logical("long", "timestamp-millis"),
            ("31536000000",),
            "1971-01-01T00:00:00Z",
            id="avro-early-timestamp",
        ),
        pytest.param(
            logical("long", "timestamp-millis"),
            ("1012026120000",),
            "2002-01-26T06:22:00Z",
            id="avro-timestamp-like-a-date",
        ),
        pytest.param(
            logical("long", "timestamp-millis"),
            ("0",),
            "1970-01-01T00:00:00Z",
            id="avro-timestamp-zero",
        ),
        pytest.param(
            logical("long", "local-timestamp-millis"),
            ("20260131", "20260131.0"),
            "2026-01-31T00:00:00",
            id="avro-local-timestamp-in-digits",
        ),
        pytest.param(
            logical("long", "timestamp-nanos"),
            ("1769860800000000000",),
            1769860800000000000,
            id="avro-nanoseconds",
        ),
        pytest.param(
            logical("long", "time-micros"),
            ("30600000000", "8:30"),
            "08:30:00",
            id="avro-time-in-microseconds",
        ),
        pytest.param(
            logical("int", "time-millis"), ("0", "000000"), "00:00:00", id="avro-midnight"
        ),
        pytest.param(
            logical("long", "timestamp-micros"),
            ("253402300799999999",),
            "9999-12-31T23:59:59.999999Z",
            id="avro-latest-timestamp",
        ),
        pytest.param(
            protobuf("bytes"),
            ("0xDEADBEEF", "\\xdeadbeef", "3q2+7w=="),
            "3q2+7w==",
            id="protobuf-bytes",
        ),
        pytest.param(protobuf("optional bytes"), ("NULL",), "left out", id="protobuf-null-bytes"),
        pytest.param(
            protobuf("google.protobuf.Timestamp"),
            ("2026-01-31 12:00:00.123456789+00",),
            "2026-01-31T12:00:00.123456789Z",
            id="protobuf-nanoseconds",
        ),
        pytest.param(
            protobuf("optional double"), ("", "\\N", "NULL"), "left out", id="protobuf-null-double"
        ),
        pytest.param(
            protobuf("google.protobuf.Int32Value"),
            ("", "NA"),
            "left out",
            id="protobuf-null-wrapper",
        ),
        pytest.param(
            protobuf("google.protobuf.Int32Value"), ("0.0",), 0, id="protobuf-zero-wrapper"
        ),
        pytest.param(protobuf("int64"), ("12.0",), "12", id="protobuf-int64"),
        pytest.param(protobuf("bool"), ("t",), True, id="protobuf-bool"),
        pytest.param(protobuf("repeated int32"), ("[1, 2]",), [1, 2], id="protobuf-repeated"),
        pytest.param(
            protobuf("google.protobuf.Timestamp"),
            ("2026-01-31 13:00:00+01",),
            "2026-01-31T12:00:00Z",
            id="protobuf-timestamp-with-zone",
        ),
        pytest.param(json_schema(["number", "null"]), ("", "\\N", "NULL"), None, id="json-null"),
        pytest.param(json_schema("number"), ("", "\\N"), "left out", id="json-left-out"),
        pytest.param(json_schema("number"), ("2.5",), 2.5, id="json-number"),
        pytest.param(json_schema("integer"), ("12", "12.0"), 12, id="json-integer"),
        pytest.param(json_schema("string"), ("007",), "007", id="json-leading-zeros"),
        pytest.param(json_schema("string"), ("",), "", id="json-empty-string"),
        pytest.param(json_schema("boolean"), ("t", "1"), True, id="json-boolean"),
        pytest.param(json_schema("array"), ("[1, 2]",), [1, 2], id="json-array"),
    ],
)
def test_cells(schema: Schema, cells: tuple[str, ...], value: Any) -> None:
    for cell in cells:
        assert repr(stored(schema, cell)) == repr(value), cell


@pytest.mark.parametrize(
    ("schema", "cell", "reason"),
    [
        (avro("double"), "", "'' is not of type double"),
        (avro(["null", "int"]), "12.5", "'12.5' is not of type int: it has a fraction"),
        (
            avro("int"),
            "1e999999999",
            "is not of type int, which goes from -2147483648 to 2147483647",
        ),
        (avro("int"), "1_000", "'1_000' is not of type int"),
        (avro(["null", "int", "boolean"]), "tea", "'tea' is not of type null or int or boolean"),
        (
            avro({"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}),
            "1.234",
            "more than 2 digits after the point",
        ),
        (avro("long"), "1.23457E+15", "its last digits are missing"),
        (logical("int", "time-millis"), "083000", "may be a time of day or a number"),
        (logical("int", "date"), "31012026", "may be a date, a year or a number of days"),
        (logical("long", "timestamp-millis"), "2026", "may be a date or a number"),
        (
            logical("long", "timestamp-millis"),
            "20240131120000",
            "may be a date or a number: write a time such as",
        ),
        (logical("long", "timestamp-millis"), "46053", "as spreadsheets count"),
        (
            logical("long", "timestamp-millis"),
            "2024-01-31 12:00:00.123456+00",
            "more than 3 digits",
        ),
        (logical("long", "timestamp-millis"), "soon", r"like 2026-01-31T12:00:00Z \("),
        (logical("long", "local-timestamp-millis"), "2024-01-31 12:00:00+05", "has no time zone"),
        (logical("int", "time-millis"), "12:00:00+05", "has no time zone"),
        (logical("int", "date"), "2024", "a year"),
        (protobuf("uint32"), "-1", "'-1' is not of type uint32"),
        (protobuf("float"), "123456789", "the type float can't keep the digits"),
        (json_schema("integer"), "12.5", "'12.5' is not of type 'integer'"),
        (json_schema("integer", required=["c"]), "", "'' is not of type 'integer'"),
    ],
)
def test_an_error_names_the_column_and_the_type(schema: Schema, cell: str, reason: str) -> None:
    with pytest.raises(Unconvertible, match=reason) as raised:
        stored(schema, cell)
    assert raised.value.mismatch is not None
    assert raised.value.mismatch.path == ("c",)


@pytest.mark.parametrize(
    ("kind", "names", "cells"),
    [
        (
            "int",
            "time-millis",
            "8 830 83000 83000.0 8.3E+04 +83000 1 240000 30600 123000500 08300000",
        ),
        ("long", "time-micros", "830 83000 83000500 30600000 123000500000"),
        (
            "int",
            "date",
            "10226 10226.0 010226 13126 90131 131 1022026 260131 202601 2026031 2026.0",
        ),
        (
            "long",
            (
                "timestamp-millis timestamp-micros local-timestamp-millis local-timestamp-micros "
                "timestamp-nanos local-timestamp-nanos"
            ),
            (
                "10226 1022026 1022026.0 01022026 260131 202601 2026031 10220260830 310120261200 "
                "260131120000 9022026083000 31012026120000"
            ),
        ),
        ("long", "timestamp-nanos", "20260131 20260131120000"),
    ],
)
def test_digits_that_may_be_a_date_or_a_time_are_refused(kind: str, names: str, cells: str) -> None:
    for schema in (avro(["null", {"type": kind, "logicalType": name}]) for name in names.split()):
        codec = Codec(lambda _id, schema=schema: schema)
        for cell in cells.split():
            with pytest.raises(Unconvertible, match=r"may be a .*: write "):
                stored(schema, cell)
        assert codec.encode(b'{"c": 10226}', 1).endswith(b"\xe4\x9f\x01"), (
            "a number in JSON is what Avro stores"
        )


def test_the_number_of_a_present_day_is_read() -> None:
    assert stored(logical("int", "date"), "20484") == "2026-01-31"


def test_the_first_day_in_local_time() -> None:
    assert stored(logical("long", "timestamp-millis"), "0001-01-01 00:00:00").startswith(
        ("0001-01-01", "+0000-12-31")
    )


@pytest.mark.parametrize(
    "schema", [avro(["null", "double"]), protobuf("double"), json_schema("number")]
)
def test_decimal_marks(schema: Schema) -> None:
    for cell in ("1234,5", "1.234,50", "1,234.50", "1\u202f234,5", "1'234.5", "1,2345E+03"):
        assert stored(schema, cell) == 1234.5
    assert stored(schema, "-0,125") == stored(schema, "\u22120,125") == -0.125
    assert stored(schema, "1.250") == stored(schema, "1,250", "comma") == 1.25
    assert stored(schema, "1.250", "comma") == stored(schema, "1,250", "point") == 1250
    for cell, mark in (("1,250", None), ("9.50", "comma"), ("9,50", "point")):
        with pytest.raises(Unconvertible, match="--decimal-mark"):
            stored(schema, cell, mark)
    for cell in ("1,2,3", "12.34,5", "31.01.2026", "1 2", ",", "1.234 567,8"):
        with pytest.raises(Unconvertible, match="is not of type"):
            stored(schema, cell)


def test_dates_with_dots_have_the_day_first() -> None:
    assert stored(logical("int", "date"), "1.2.2026") == "2026-02-01"
    for schema in (logical("long", "timestamp-millis"), protobuf("google.protobuf.Timestamp")):
        assert stored(schema, "31.01.2026 12:30+01") == "2026-01-31T11:30:00Z"
    for cell in ("01.31.2026", "30.02.2026", "31.01.26", "01/02/2026"):
        with pytest.raises(Unconvertible):
            stored(logical("int", "date"), cell)
