"""Conversion between JSON and Avro, JSON Schema and Protobuf."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftlog.clients.records.formats.avro import Avro
from raftlog.clients.records.formats.json_schema import JsonSchema
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.protobuf import Protobuf
from raftlog.clients.records.schemas.codec import Codec, Format, Schema

SEAL = {"type": "fixed", "name": "Seal", "namespace": "shop", "size": 2}


def stored(found: Format, value: Any) -> Any:
    """Convert a value and back."""
    return json.loads(found.to_json(found.from_json(json.dumps(value).encode())))


def logical(kind: str, name: str, /, **more: Any) -> dict[str, Any]:
    return {"type": kind, "logicalType": name, **more}


@pytest.mark.parametrize(
    ("schema", "value", "found"),
    [
        pytest.param("int", "7", 7, id="int-from-string"),
        pytest.param("double", "1.5", 1.5, id="double-from-string"),
        pytest.param("float", 0.1, 0.1, id="float"),
        pytest.param(["null", "float"], "3.1415927", 3.1415927, id="optional-float"),
        pytest.param(
            {"type": "array", "items": "float"},
            [0.1, 1e-7, 3.4028235e38],
            [0.1, 1e-7, 3.4028235e38],
            id="array-of-floats",
        ),
        pytest.param("bytes", "a\xff", "a\xff", id="bytes"),
        pytest.param(["null", "string"], "7", "7", id="optional-string"),
        pytest.param(["null", "int"], None, None, id="null"),
        pytest.param(["null", "int"], "7", 7, id="optional-int"),
        pytest.param(["null", "shop.Seal"], "ab", "ab", id="named-type"),
        pytest.param(
            {"type": "map", "values": {"type": "array", "items": "shop.Seal"}},
            {"a": ["ab"]},
            {"a": ["ab"]},
            id="map-of-arrays",
        ),
        pytest.param(
            logical("bytes", "decimal", precision=9, scale=2), 1.5, "1.50", id="decimal-from-number"
        ),
        pytest.param(
            logical("bytes", "decimal", precision=9, scale=2),
            "-1.50",
            "-1.50",
            id="negative-decimal",
        ),
        pytest.param(logical("int", "date"), "2026-01-31", "2026-01-31", id="date"),
        pytest.param(logical("int", "time-millis"), "12:00:00.5", "12:00:00.500000", id="time"),
        pytest.param(
            logical("long", "timestamp-micros"),
            "2026-01-31T13:00:00.000001+01:00",
            "2026-01-31T12:00:00.000001Z",
            id="timestamp-with-zone",
        ),
        pytest.param(
            logical("long", "timestamp-millis"), 0, "1970-01-01T00:00:00Z", id="timestamp-zero"
        ),
        pytest.param(
            logical("long", "timestamp-millis"),
            "1612010100000",
            "2021-01-30T12:35:00Z",
            id="timestamp-in-digits",
        ),
        pytest.param(
            ["null", logical("long", "timestamp-micros")],
            1612010100000000,
            "2021-01-30T12:35:00Z",
            id="optional-timestamp",
        ),
        pytest.param(
            logical("long", "local-timestamp-millis"),
            "2026-01-31T12:00:00",
            "2026-01-31T12:00:00",
            id="local-timestamp",
        ),
        pytest.param(
            logical("string", "uuid"),
            "c9f0f895-fb98-4b91-9f1d-5c1b1c1d1e1f",
            "c9f0f895-fb98-4b91-9f1d-5c1b1c1d1e1f",
            id="uuid",
        ),
    ],
)
def test_avro(schema: Any, value: Any, found: Any) -> None:
    record = {"type": "record", "name": "Order", "fields": [{"name": "field", "type": schema}]}
    assert stored(Avro(json.dumps(record), {"seal": json.dumps(SEAL)}), {"field": value}) == {
        "field": found
    }


def test_a_time_in_another_unit_is_refused() -> None:
    for name, value, reason in (
        ("timestamp-millis", 1612010100, "is in seconds .*: give milliseconds, 1612010100000"),
        ("timestamp-millis", "1612010100000000", "is in microseconds"),
        (
            "timestamp-micros",
            1612010100000,
            "is in milliseconds .*: give microseconds, 1612010100000000",
        ),
        ("timestamp-millis", "01/02/2026", "write 2026-02-01 or 2026-01-02"),
    ):
        with pytest.raises(ValueError, match=reason):
            Avro(json.dumps(logical("long", name)), {}).from_json(json.dumps(value).encode())


def test_numbers_keep_their_digits() -> None:
    exact = b'{"id": 12345678901234567.5, "rate": 10.00}'
    found = JsonSchema('{"properties": {"id": {"type": "number"}}}', {})
    assert found.to_json(found.from_json(exact)) == exact
    with pytest.raises(ValueError, match="is not of type 'integer'"):
        JsonSchema('{"properties": {"id": {"type": "integer"}}}', {}).from_json(exact)
    price = Avro(json.dumps(logical("bytes", "decimal", precision=20, scale=2)), {})
    assert price.to_json(price.from_json(b"123456789012345678.25")) == b'"123456789012345678.25"'
    for schema in ("double", "float", ["null", "double"]):
        number = Avro(json.dumps(schema), {})
        assert number.to_json(number.from_json(b"0.5000000000000000000001")) == b"0.5"
        for digits in (b"12345678901234567.5", b"12345678901234567", b"1e400"):
            with pytest.raises(Mismatch, match="can't keep the digits"):
                number.from_json(digits)


def test_schemas_that_refer_to_others() -> None:
    part = 'syntax = "proto3"; package shop; message Part { string name = 1; }'
    order = 'syntax = "proto3"; import "shop/part.proto"; message Order { shop.Part part = 1; }'
    assert stored(Protobuf(order, {"shop/part.proto": part}), {"part": {"name": "lid"}}) == {
        "part": {"name": "lid"}
    }
    found = JsonSchema(
        '{"properties": {"part": {"$ref": "part.json"}}}', {"part.json": '{"type": "integer"}'}
    )
    assert stored(found, {"part": 7}) == {"part": 7}
    with pytest.raises(ValueError, match="part: 'lid' is not of type 'integer'"):
        found.from_json(b'{"part": "lid"}')


def test_plain_strings_have_no_quotes() -> None:
    for found in (Avro('"string"', {}), JsonSchema('{"type": "string"}', {})):
        assert found.to_json(found.from_json(b"anna")) == b"anna"


def record(name: str, **fields: Any) -> dict[str, Any]:
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": field, "type": kind} for field, kind in fields.items()],
    }


@pytest.mark.parametrize(
    ("schema", "data", "shown"),
    [
        (
            [record("Opened", account="long"), record("Closed", account="long")],
            b"\2\x0e",
            '{"Closed": {"account": 7}}',
        ),
        (
            [record("Opened", account="long"), record("Closed", account="long")],
            b"\0\x0e",
            '{"Opened": {"account": 7}}',
        ),
        ([record("Opened", owner="int"), record("Paid", cents="int")], b"\2\x0e", '{"cents": 7}'),
        ([record("Name", of="string"), record("Number", of="int")], b"\2\x0e", '{"of": 7}'),
        (["null", "int", "long"], b"\2\x0e", "7"),
        (["null", "int", "long"], b"\4\x0e", '{"long": 7}'),
        (["bytes", "string"], b"\2\2a", '"a"'),
        (["bytes", "string"], b"\0\2a", '{"bytes": "a"}'),
        (["int", {"type": "map", "values": "int"}], b"\2\2\6int\x0e\0", '{"map": {"int": 7}}'),
        (
            logical("long", "timestamp-millis"),
            b"\xfe" + b"\xff" * 8 + b"\1",
            '"+292278994-08-17T07:12:55.807000Z"',
        ),
        (logical("int", "date"), b"\xff\xff\xff\xff\x0f", '"-5877641-06-23"'),
        (logical("int", "time-millis"), b"\x80\xf0\xb2\x52", "86400000"),
        (logical("string", "uuid"), b"\6ABC", "ABC"),
        (
            logical("fixed", "duration", name="D", size=12),
            bytes([1, 0, 0, 0, 2, 0, 0, 0, 5, 0, 0, 0]),
            '"P1M2DT0.005S"',
        ),
    ],
)
def test_avro_says_which_branch_it_is_where_that_is_not_clear(
    schema: Any, data: bytes, shown: str
) -> None:
    found = Avro(json.dumps(schema), {})
    assert found.to_json(data).decode() == shown
    assert found.from_json(shown.encode()) == data


def test_a_union_of_references() -> None:
    events = {
        name: json.dumps(record(name, **{field: "int"}))
        for name, field in (("bank.Opened", "owner"), ("bank.Paid", "cents"))
    }
    found = Avro(json.dumps(list(events)), events)
    assert found.to_json(b"\2\x0e") == b'{"cents": 7}'
    assert {
        found.from_json(text)
        for text in (b'{"cents": 7}', b'{"bank.Paid": {"cents": 7}}', b'{"Paid": {"cents": 7.0}}')
    } == {b"\2\x0e"}


def test_defaults_are_what_is_stored() -> None:
    price = {
        "name": "price",
        "type": logical("bytes", "decimal", precision=4, scale=2),
        "default": "1",
    }
    at = {
        "name": "at",
        "type": [logical("long", "timestamp-millis"), "null"],
        "default": 1612010100,
    }
    found = Avro(
        json.dumps(
            {
                "type": "record",
                "name": "Order",
                "fields": [price, at, {"name": "rate", "type": "float", "default": 0.1}],
            }
        ),
        {},
    )
    assert stored(found, {}) == {"price": "0.49", "at": "1970-01-19T15:46:50.100000Z", "rate": 0.1}


ORDER = """syntax = "proto3"; import "google/protobuf/any.proto"; import "google/protobuf/timestamp.proto"; import "google/protobuf/descriptor.proto";
extend google.protobuf.FieldOptions { bool secret = 50001; }
message Order {
  message Line { string sku = 1 [(secret) = true]; int32 count = 2; }
  map<string, string> labels = 1; google.protobuf.Any more = 2; google.protobuf.Timestamp at = 3;
}"""  # noqa: E501


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        pytest.param(b"\4\0\0\n\3tea\x10\3", '{"sku": "tea", "count": 3}', id="nested-message"),
        pytest.param(b"\0\x78\7", '{"labels": {}, "@unknown": "eAc="}', id="unknown-field"),
        pytest.param(
            b"\0\x12\x08\n\3a/B\x12\1x",
            '{"more": {"@type": "a/B", "@unknown": "eA=="}, "labels": {}}',
            id="any-of-unknown-type",
        ),
        pytest.param(
            b"\0\x12\x12\n\x0ca/Order.Line\x12\2\x10\3",
            '{"more": {"@type": "a/Order.Line", "count": 3, "sku": ""}, "labels": {}}',
            id="any-of-known-type",
        ),
        pytest.param(
            b"\0\x1a\7\x08\x80\x80\x80\x80\x80\x20",
            '{"at": {"seconds": "1099511627776", "nanos": 0}, "labels": {}}',
            id="timestamp-out-of-range",
        ),
    ],
)
def test_protobuf_loses_nothing(data: bytes, shown: str) -> None:
    found = Protobuf(ORDER, {})
    assert found.to_json(data).decode() == shown
    assert found.from_json(shown.encode()) == data


def test_json_is_the_first_message_unless_it_is_clearly_another() -> None:
    with pytest.raises(Mismatch, match="sku: Order has no such field"):
        Protobuf(ORDER, {}).from_json(b'{"sku": "tea"}')
    assert (
        Protobuf(ORDER, {}).from_json(b'{"@type": "Order.Line", "sku": "tea"}') == b"\4\0\0\n\3tea"
    )


def test_patterns_are_those_of_ecma_262() -> None:
    for pattern, text in (
        (r"^\p{L}+$", "Tee"),
        (r"^(?<year>\d{4})$", "2026"),
        (r"^[\w-.]+$", "a-b.c"),
    ):
        found = JsonSchema(
            json.dumps(
                {
                    "$schema": "https://json-schema.org/draft-07/schema#",
                    "properties": {"a": {"pattern": pattern}},
                }
            ),
            {},
        )
        assert stored(found, {"a": text}) == {"a": text}
        with pytest.raises(Mismatch):
            stored(found, {"a": "?"})


def test_a_wrong_protobuf_schema() -> None:
    for text in ("nonsense", "message Order {"):
        with pytest.raises(ValueError, match=r"schema\.proto:1:"):
            Protobuf(text, {})


def test_bytes_at_the_top_have_no_length() -> None:
    found = Avro('"bytes"', {})
    assert (found.to_json(b"\4ab"), found.from_json(b'"hello"')) == (b'"\\u0004ab"', b"hello")


def test_a_key_that_looks_like_a_number_may_be_a_string() -> None:
    assert (
        Codec(lambda _id: Schema("AVRO", '["null", "string"]', {})).encode(b"12", 1, "key")[5:]
        == b"\2\x0412"
    )


def test_a_schema_that_only_imports_another() -> None:
    found = Protobuf(
        'syntax = "proto3"; import public "a.proto";',
        {"a.proto": 'syntax = "proto3"; package p; message A { string a = 1; }'},
    )
    assert found.to_json(b"\0\n\1x") == b'{"a": "x"}'
    assert found.from_json(b'{"a": "x"}') == b"\0\n\1x"


def test_nested_messages_after_a_map() -> None:
    """Java counts A, B and C as 0, 1 and 2, and confluent-kafka as 1, 2 and 3."""
    nested = (
        "message A { string a = 1; } message B { string b = 1; int32 n = 2; "
        "} message C { string c = 1; } }"
    )
    found = Protobuf('syntax = "proto3"; message O { map<string, string> m = 1; ' + nested, {})
    assert [found.to_json(bytes([4, 0, 2 * index]) + b"\n\1x") for index in (0, 3)] == [
        b'{"a": "x"}',
        b'{"c": "x"}',
    ]
    assert {found.to_json(bytes([4, 0, 2 * index]) + b"\x10\7") for index in (1, 2)} == {
        b'{"n": 7, "b": ""}'
    }
    with pytest.raises(Mismatch, match=r"0\.1 is O\.B for Java and O\.A for confluent-kafka"):
        found.to_json(b"\4\0\2\n\1x")
    assert [
        found.from_json(text)[2] // 2
        for text in (b'{"a": "x"}', b'{"b": "", "n": 7}', b'{"c": "x"}')
    ] == [0, 1, 3]
    with pytest.raises(Mismatch, match="the bytes do not tell"):
        found.from_json(b'{"b": "x", "n": 0}')
    entry = (
        "repeated MEntry m = 1; message MEntry { option map_entry = true; string key = 1; "
        "string value = 2; } "
    )
    written_out = Protobuf('syntax = "proto3"; message O { ' + entry + nested, {})
    assert written_out.to_json(b"\4\0\2\n\1x") == b'{"a": "x"}'
    assert written_out.from_json(b'{"a": "x"}') == b"\4\0\2\n\1x"


def test_a_long_value_is_not_compared_with_each_branch() -> None:
    branches = [{"type": "fixed", "name": f"F{number}", "size": 1000} for number in range(500)]
    assert json.loads(
        Avro(json.dumps(["string", *branches]), {}).to_json(b"\2" + b"\xff" * 1000)
    ) == {"F0": "\xff" * 1000}
    with pytest.raises(ValueError, match="which is the limit"):
        others = [branch | {"size": 999} for branch in branches]
        Avro(json.dumps([*others, "bytes"]), {}).to_json(b"\xe8\7\xd0\x0f" + b"\xff" * 1000)
