"""Schema compatibility by the published rules of each format, and the stored text."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from raftlog.clients.registry.formats import ParsedSchema, parse
from raftlog.clients.registry.formats.compatibility import Level, problems


def record(*fields: dict[str, Any], name: str = "shop.Order") -> str:
    return json.dumps({"type": "record", "name": name, "fields": fields})


def field(name: str, kind: Any, **more: Any) -> dict[str, Any]:
    return {"name": name, "type": kind, **more}


def closed(**properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "additionalProperties": False}


def message(*fields: str, more: str = "") -> str:
    return f'syntax = "proto3"; package shop; message Order {{ {" ".join(fields)} }} {more}'


TEXT: dict[str, Any] = {"type": "string"}
NUMBER: dict[str, Any] = {"type": "number"}

AVRO = [  # The old schema, the new one, and whether the new one reads data of the old one.
    (record(field("a", "int")), record(field("a", "int"), field("b", "int", default=0)), True),
    (record(field("a", "int")), record(field("a", "int"), field("b", "int")), False),
    (record(field("a", "int"), field("b", "int")), record(field("a", "int")), True),
    (record(field("a", "int")), record(field("a", "long")), True),
    (record(field("a", "long")), record(field("a", "int")), False),
    (record(field("a", "int")), record(field("b", "int", aliases=["a"])), True),
    (record(field("a", "int")), record(field("a", ["null", "int"])), True),
    (record(field("a", ["null", "int"])), record(field("a", "int")), False),
    (record(field("a", "int")), record(field("a", "int"), name="shop.Bill"), False),
    (
        '{"type": "enum", "name": "E", "symbols": ["A"]}',
        '{"type": "enum", "name": "E", "symbols": ["A", "B"]}',
        True,
    ),
    (
        '{"type": "enum", "name": "E", "symbols": ["A", "B"]}',
        '{"type": "enum", "name": "E", "symbols": ["A"]}',
        False,
    ),
    (
        '{"type": "enum", "name": "E", "symbols": ["A", "B"]}',
        '{"type": "enum", "name": "E", "symbols": ["A"], "default": "A"}',
        True,
    ),
]
JSON = [
    (closed(a=TEXT), closed(a=TEXT, b=NUMBER), True),
    (closed(a=TEXT), {**closed(a=TEXT, b=NUMBER), "required": ["b"]}, False),
    (closed(a=TEXT), {**closed(a=TEXT, b={**NUMBER, "default": 0}), "required": ["b"]}, True),
    (closed(a=TEXT, b=TEXT), closed(a=TEXT), False),
    # Data with any `b` was allowed.
    ({"properties": {"a": TEXT}}, {"properties": {"a": TEXT, "b": NUMBER}}, False),
    ({"properties": {"a": TEXT, "b": TEXT}}, {"properties": {"a": TEXT}}, True),
    ({"type": "integer"}, NUMBER, True),
    (NUMBER, {"type": "integer"}, False),
    (TEXT, {"type": ["string", "null"]}, True),
    ({"type": ["string", "null"]}, TEXT, False),
    (TEXT, {"oneOf": [NUMBER, TEXT]}, True),
    ({"oneOf": [TEXT, NUMBER]}, {"oneOf": [TEXT]}, False),
    ({**TEXT, "maxLength": 3}, {**TEXT, "maxLength": 4}, True),
    ({**TEXT, "maxLength": 3}, {**TEXT, "maxLength": 2}, False),
    ({"enum": ["a"]}, {"enum": ["a", "b"]}, True),
    ({"enum": ["a", "b"]}, {"enum": ["a"]}, False),
    ({"enum": ["a", 7]}, TEXT, False),
    ({"type": "array", "items": {"type": "integer"}}, {"type": "array", "items": NUMBER}, True),
    ({"type": "array"}, {"type": "array", "items": NUMBER}, False),
    (TEXT, {}, True),
    ({}, TEXT, False),
    ({"$ref": "#/definitions/a", "definitions": {"a": TEXT}}, TEXT, True),
    ({**closed(aaa=TEXT)}, {**closed(), "patternProperties": {"^a+$": {}}}, True),
    # Exponential for Python's own expressions.
    ({"enum": ["a" * 40 + "!"]}, {**TEXT, "pattern": "^(a+)+$"}, False),
    (
        {"type": ["object", "null"], "properties": {"n": {"$ref": "#"}}},
        {"type": ["object", "null"], "properties": {"n": {"$ref": "#"}}, "minProperties": 1},
        False,
    ),
    (  # Schemas that contain themselves.
        {
            "definitions": {"n": {"properties": {"next": {"$ref": "#/definitions/n"}, "v": TEXT}}},
            "$ref": "#/definitions/n",
        },
        {
            "definitions": {
                "n": {"properties": {"next": {"$ref": "#/definitions/n"}, "v": NUMBER}}
            },
            "$ref": "#/definitions/n",
        },
        False,
    ),
]
PROTOBUF = [
    (message("int32 a = 1;"), message("int32 a = 1;", "string b = 2;"), True),
    (message("int32 a = 1;", "string b = 2;"), message("int64 renamed = 1;"), True),
    (message("int32 a = 1;"), message("string a = 1;"), False),
    (message("int32 a = 1;"), message("sint32 a = 1;"), False),
    (message("int32 a = 1;"), message("repeated int32 a = 1;"), False),
    (message("int32 a = 1;", more="message Bill {}"), message("int32 a = 1;"), False),
    (
        message("int32 a = 1;", "int32 b = 2;"),
        message("oneof c { int32 a = 1; int32 b = 2; }"),
        False,
    ),
    (message("int32 a = 1;"), message("oneof c { int32 a = 1; int32 b = 2; }"), True),
    (message("oneof c { int32 a = 1; int32 b = 2; }"), message("oneof c { int32 a = 1; }"), False),
    (
        message("Part p = 1; message Part { int32 n = 1; Part inner = 2; }"),
        message("Part p = 1; message Part { string n = 1; Part inner = 2; }"),
        False,
    ),
]
CASES = [
    *(("AVRO", *case) for case in AVRO),
    *(
        ("JSON", json.dumps(old), json.dumps(new), is_compatible)
        for old, new, is_compatible in JSON
    ),
    *(("PROTOBUF", *case) for case in PROTOBUF),
]


@pytest.mark.parametrize(("kind", "old", "new", "is_compatible"), CASES)
def test_a_schema_reads_older_data(kind: str, old: str, new: str, is_compatible: bool) -> None:
    before = parse(kind, old, {})
    after = parse(kind, new, {})
    assert (not after.problems_reading(before)) == is_compatible
    assert not before.problems_reading(before)
    assert not after.problems_reading(after)


def test_levels() -> None:
    first, second, third = (
        parse("AVRO", json.dumps({"type": "enum", "name": "E", "symbols": symbols}), {})
        for symbols in (["A"], ["A", "B"], ["A", "C"])
    )

    def broken(new: ParsedSchema, *older: ParsedSchema) -> set[str]:
        versions = [(number, lambda one=one: one) for number, one in enumerate(older, 1)]
        return {level.value for level in Level if problems(level, new, versions)}

    assert broken(second, first) == {"FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE"}
    assert broken(first, second) == {"BACKWARD", "BACKWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE"}
    assert broken(third, second, first) == {
        "BACKWARD_TRANSITIVE",
        "FORWARD",
        "FORWARD_TRANSITIVE",
        "FULL",
        "FULL_TRANSITIVE",
    }
    assert broken(first, second, first) == {"BACKWARD_TRANSITIVE", "FULL_TRANSITIVE"}


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ('{"type": "string", "name": "dropped"}', '"string"'),
        (
            '{"fields": [{"type": {"type": "int"}, "name": "a", "order": "ascending", "doc": '
            'null}], "name": "shop.Order", "type": "record", "x": 1}',
            (
                '{"type":"record","name":"Order","namespace":"shop","fields":[{"name":"a",'
                '"type":"int"}],"x":1}'
            ),
        ),
        (
            '{"type":"record","name":"n.A","fields":[{"name":"b","type":{"type":"record",'
            '"name":"B","namespace":"","fields":['
            '{"name":"c","type":["null","B","n.A"]}]}}]}',
            '{"type":"record","name":"A","namespace":"n","fields":[{"name":"b",'
            '"type":{"type":"record","name":"B","namespace":"","fields":['
            '{"name":"c","type":["null","B","n.A"]}]}}]}',
        ),
        (
            '{"type":"record","name":"A","namespace":"n","fields":[{"name":"b",'
            '"type":{"type":"fixed","size":2,"name":"B","namespace":"n"}},'
            '{"name":"c","type":["null","n.B"],"default":null}]}',
            '{"type":"record","name":"A","namespace":"n","fields":[{"name":"b",'
            '"type":{"type":"fixed","name":"B","size":2}},'
            '{"name":"c","type":["null","B"],"default":null}]}',
        ),
    ],
)
def test_avro_is_stored_as_java_writes_it(given: str, stored: str) -> None:
    assert parse("AVRO", given, {}).text == stored
    assert parse("AVRO", stored, {}).text == stored


ORDER = """\
syntax = "proto3";
package shop;

import "google/protobuf/timestamp.proto";

option java_package = "com.shop";

message Order {
  reserved 7;
  reserved 9 to 11;
  reserved "old";

  string item = 1;
  google.protobuf.Timestamp at = 2;
  repeated Part parts = 3 [deprecated = true];
  map<string, Part> by_name = 4 [json_name = "names"];
  optional int32 n = 5;
  .shop.Kind kind = 6;

  oneof paid {
    string card = 12;
    bool cash = 13;
  }

  message Part {
    string name = 1;
  }

  enum Kind {
    SMALL = 0;
  }
}

enum Kind {
  NONE = 0;
}
"""


def test_protobuf_is_stored_as_text() -> None:
    """Comments and layout do not matter, nor whether the client sends it compiled."""
    found = parse("PROTOBUF", ORDER.replace("\n\n", "\n// A comment.\n"), {})
    assert found.text == ORDER
    compiled = found.formatted("serialized")
    assert base64.b64decode(compiled)
    assert parse("PROTOBUF", compiled, {}).formatted("folded") == ORDER


def test_maps_as_confluent_writes_them() -> None:
    entry = "message NEntry { option map_entry = true; string key = 1; int32 value = 2; }"
    assert (
        parse("PROTOBUF", message("repeated NEntry n = 1;", entry), {}).text
        == parse("PROTOBUF", message("map<string, int32> n = 1;"), {}).text
    )


@pytest.mark.parametrize(
    ("kind", "text", "reason"),
    [
        ("AVRO", "{", "Expecting"),
        ("AVRO", '{"type": "record", "name": "A"}', "fields"),
        ("AVRO", '"shop.Unknown"', "shop.Unknown' is not defined"),
        ("AVRO", '{"type": "record", "name": "A-B", "fields": []}', "A-B"),
        (
            "AVRO",
            record(field("a", ["null", "int"], default="7")),
            "default of field a in shop.Order is no union: '7'",
        ),
        ("JSON", '{"type": "text"}', "text"),
        ("JSON", "7", "object"),
        ("JSON", '{"$ref": "http://127.0.0.1:1/other.json"}', "leads nowhere"),
        (
            "PROTOBUF",
            "message A { optional int32 a = 1; optional int32 a = 2; }",
            "'a' is already defined in A",
        ),
        ("JSON", "[" * 100_000, "nested too deeply"),
    ],
)
def test_wrong_schemas_are_refused_with_the_reason(kind: str, text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse(kind, text, {})


def test_wrong_names_of_older_schemas_are_accepted() -> None:
    assert parse("AVRO", '{"type": "record", "name": "A-B", "fields": []}', {}, is_new=False).text


def test_a_schema_needs_others() -> None:
    part = '{"type": "fixed", "name": "Part", "size": 2}'
    assert parse("AVRO", record(field("p", "Part"), name="Order"), {"Part": part}).text.endswith(
        '"type":"Part"}]}'
    )
    assert (
        parse(
            "JSON", '{"$ref": "part.json"}', {"part.json": '{"type": "string"}'}
        ).problems_reading(parse("JSON", '{"type": "string"}', {}))
        == []
    )
    imported = 'syntax = "proto3"; import "a/part.proto"; message Order { Part p = 1; }'
    assert (
        'import "a/part.proto";'
        in parse("PROTOBUF", imported, {"a/part.proto": 'syntax = "proto3"; message Part {}'}).text
    )
    with pytest.raises(ValueError, match="File not found"):
        parse("PROTOBUF", imported, {"../../part.proto": 'syntax = "proto3"; message Part {}'})
