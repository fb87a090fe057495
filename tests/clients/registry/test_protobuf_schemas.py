"""Protobuf schemas.

protoc is the independent compiler that the parser and the writer are compared with.
"""

from __future__ import annotations

import base64
import sys
from importlib import resources
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from raftlog.clients.registry.formats import FOLDED
from raftlog.clients.registry.formats.protobuf import MAIN_FILE, Protobuf

PROTO3 = 'syntax = "proto3"; '
EVERYTHING = r"""
syntax = "proto2"; package a.b; import "google/protobuf/descriptor.proto";
message Rule { optional int32 n = 1; repeated string s = 2; map<string, float> m = 3; optional Rule r = 4; extensions 100 to 200, 300 to max; }
enum E { option allow_alias = true; Z = 1; Y = 1; X = -3 [deprecated = true]; reserved 5 to max, -9; reserved "Q"; }
extend google.protobuf.FieldOptions { optional Rule rule = 50000; repeated int32 numbers = 50001; }
extend Rule { optional group Top = 100 { optional int32 x = 1; } optional string more = 101; }
message M {
  message A {} map<int32, A> m_1 = 1; message B {}
  optional group G = 2 { required int32 a = 1 [default = -0x10]; }
  oneof o { int32 i = 3; group H = 4 { optional float f = 1 [default = 0.1]; } }
  message C {}
  optional string s = 5 [default = "a\n\u00e9\001" 'b"', (rule).n = 3, (rule).r.s = "x", (numbers) = 1, (numbers) = 2];
  optional bytes b = 6 [default = "\xff'a", (rule) = { s: ["a", "é"] m { key: "z" value: inf } m { key: "a" value: 0.1 } [more]: "[ m ]" }];
  optional double d = 7 [default = 1e10]; optional E e = 9 [default = Y, json_name = "ee"]; optional . a . b.Rule r = 11;
}
service S { rpc A (stream M) returns (stream .a.b.Rule) { option idempotency_level = IDEMPOTENT; }; rpc B (M) returns (M); }
"""  # noqa: E501
EDITION = """
edition = "2023"; option features.field_presence = IMPLICIT;
message M { reserved old; int32 a = 1 [features.field_presence = EXPLICIT, default = 3]; M m = 2 [features = { message_encoding: DELIMITED }]; }
"""  # noqa: E501
SECRET = (
    PROTO3 + 'import "google/protobuf/descriptor.proto"; '
    "extend google.protobuf.FieldOptions { bool secret = 50001; } "
    "message User { optional string mail = 1 [(secret) = true]; }"
)
HIDDEN = PROTO3 + (
    'package shop.google; import "google/protobuf/any.proto"; '
    "message M { .google.protobuf.Any a = 1; .shop.google.bool b = 2; } message bool {}"
)


def by_protoc(text: str, directory: Path) -> FileDescriptorProto:
    (directory / MAIN_FILE).write_text(text, encoding="utf-8")
    assert (
        protoc.main(
            [
                "protoc",
                f"-I{directory}",
                f"-I{resources.files('grpc_tools') / '_proto'}",
                f"-o{directory / 'out'}",
                MAIN_FILE,
            ]
        )
        == 0
    )
    return FileDescriptorSet.FromString((directory / "out").read_bytes()).file[0]


def encoded(file: FileDescriptorProto) -> str:
    return base64.b64encode(file.SerializeToString()).decode()


def places(file: FileDescriptorProto) -> list[tuple[str, list[str]]]:
    return [
        (message.name, [nested.name for nested in message.nested_type])
        for message in file.message_type
    ]


@pytest.mark.parametrize(
    "text", [EVERYTHING, EDITION, SECRET, HIDDEN], ids=["everything", "edition", "secret", "hidden"]
)
def test_a_schema_has_one_text_however_it_is_sent(text: str, tmp_path: Path) -> None:
    parsed = Protobuf(text, {})
    compiled = by_protoc(text, tmp_path)
    again = by_protoc(parsed.text, tmp_path)
    assert str(parsed.files[-1]) == str(compiled)
    assert places(again) == places(compiled)
    written_out = Protobuf(encoded(compiled), {})  # It differs only if a message follows a map.
    assert (written_out.text == parsed.text) == (text != EVERYTHING)
    assert written_out.formatted(FOLDED) == parsed.formatted(FOLDED)
    assert places(Protobuf(written_out.text, {}).files[-1]) == places(compiled)
    for first, others in (
        (parsed, (text.replace("; ", "; // Why.\n"), parsed.text)),
        (written_out, (written_out.text, parsed.formatted("serialized"), encoded(again))),
    ):
        for found in (Protobuf(other, {}) for other in others):
            assert (found.text, found.fingerprint(), found.normalized()) == (
                first.text,
                first.fingerprint(),
                first.normalized(),
            )
    assert parsed.pool().FindFileByName(MAIN_FILE)


def test_options_that_confluent_takes() -> None:
    meta = (
        'package com.confluent.shop; import "confluent/meta.proto"; '
        "message M { int32 a = 1 [(confluent.field_meta)%s]; }"
    )
    for option in (' = { params { key: "k" value: "v" } }', '.params = { value: "v", key: "k" }'):
        assert (
            '[(confluent.field_meta) = { params: [{ key: "k", value: "v" }] }];'
            in Protobuf(PROTO3 + meta % option, {}).text
        )
    undefined = Protobuf(
        PROTO3 + "message M { option (team)='tea'; option (a.b).c={d:[1,2]}; }", {}
    )
    assert '  option (team) = "tea";\n  option (a.b).c = { d : [ 1 , 2 ] };' in undefined.text
    assert Protobuf(undefined.formatted("serialized"), {}).text == undefined.text


def test_a_forgotten_import_of_a_well_known_type_is_added() -> None:
    imports = 'import "google/protobuf/timestamp.proto"; import "confluent/type/decimal.proto"; '
    message = "message M { google.protobuf.Timestamp at = 1; .confluent.type.Decimal price = 2; }"
    parsed = Protobuf(PROTO3 + message, {})
    assert parsed.text == Protobuf(PROTO3 + imports + message, {}).text
    assert parsed.pool()


def test_normalization_sorts_all_but_messages() -> None:
    def text(order: int) -> str:
        imports = ['import "google/protobuf/any.proto";', 'import "google/type/date.proto";'][
            ::order
        ]
        fields = [
            "int32 a = 1;",
            "int32 b = 2;",
            "oneof c { int32 d = 3; }",
            "oneof e { int32 f = 4; }",
            "reserved 8;",
            "reserved 9;",
        ][::order]
        return (
            f"{PROTO3}{' '.join(imports)} message M {{ {' '.join(fields)} }} enum E {{ Z = 0; "
            f"{' '.join(['X = -1;', 'Y = 1;'][::order])} }}"
        )

    first = Protobuf(text(1), {})
    second = Protobuf(text(-1), {})
    assert first.fingerprint() != second.fingerprint()
    assert first.normalized() == second.normalized()
    assert (
        Protobuf(PROTO3 + "message B {} message A {}", {}).normalized().endswith("message A {\n}\n")
    )


@pytest.mark.parametrize(
    "name",
    [
        "raftlog/__init__.py",
        "grpc_tools/_proto/google/protobuf/any.proto",
        "google/protobuf/any_pb2.py",
        "google/type/../type/date.proto",
    ],
)
def test_only_well_known_files_are_imported(name: str) -> None:
    with pytest.raises(ValueError, match=f"^import '{name}': File not found"):
        Protobuf(f'{PROTO3}import "{name}";', {})


@pytest.mark.parametrize(
    ("language", "feature"),
    [
        pytest.param("cpp", "string_type = VIEW", id="cpp"),
        pytest.param("java", "legacy_closed_enum = true", id="java"),
        pytest.param("go", "api_level = API_OPAQUE", id="go"),
    ],
)
def test_features_of_languages_are_imported_without_grpcio_tools(
    language: str, feature: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "grpc_tools", None)  # Any import of it fails.
    text = (
        f'edition = "2023"; import "google/protobuf/{language}_features.proto"; '
        f"option features.(pb.{language}).{feature}; message M {{ string s = 1; }}"
    )
    assert feature.replace(" = ", ": ") in Protobuf(text, {}).text


def test_texts_of_earlier_releases_are_read_and_found_again() -> None:
    for sent, stored in (
        (
            "message M { oneof o { int32 a = 1; } }",
            'syntax = "proto2"; message M { oneof o { optional int32 a = 1; } }',
        ),
        (HIDDEN, HIDDEN.replace(" .google", " google")),
    ):
        assert Protobuf(stored, {}, is_new=False).fingerprint() == Protobuf(sent, {}).fingerprint()
    missing = Protobuf(
        PROTO3 + 'import "gone.proto"; message M { a.Gone g = 1; }', {}, is_new=False
    )
    assert 'import "gone.proto";' in missing.text
    assert not missing.problems_reading(missing)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("message M {\n  int32 a = ; }", "^schema.proto:2:13: expected a whole number"),
        ("message M { Other a = 1; }", "'Other' in M is not defined"),
        ("message M { int32 a = 1; int32 b = 1; }", "'number 1' is already defined"),
        ("message M { int32 a = 19000; }", "can't have the number"),
        ("message M { map<float, int32> a = 1; }", "needs a key"),
        ("message M { int32 a = 1 [default = 1]; }", "can't have a default"),
        ("message M {} enum M { A = 0; }", "already defined"),
        ("message M {} /* Never ends.", "expected a statement"),
        ('import "a.proto";', "imports itself"),
    ],
)
def test_mistakes_are_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        Protobuf(PROTO3 + text, {"a.proto": 'import "a.proto";'})


def test_damaged_compiled_schemas() -> None:
    """A fuzzer found these."""
    file = FileDescriptorProto.FromString(
        base64.b64decode(Protobuf(EVERYTHING, {}).formatted("serialized"))
    )
    file.message_type[0].nested_type[0].field[0].number = 5
    with pytest.raises(ValueError, match="needs a key"):
        Protobuf(encoded(file), {}, is_new=False)
    data = base64.b64decode(
        Protobuf('message M { option (x) = { a: "b" }; }', {}).formatted("serialized")
    )
    with pytest.raises(ValueError, match="not UTF-8"):
        Protobuf(base64.b64encode(data.replace(b'"b"', b'"b\xa2')).decode(), {})


@pytest.mark.parametrize(
    ("kind", "is_refused"), [("int32", True), ("double", True), ("string", False), ("M", False)]
)
def test_a_number_keeps_its_label(kind: str, *, is_refused: bool) -> None:
    optional, required = (
        Protobuf(f"message M {{ {label} {kind} a = 1; }}", {}) for label in ("optional", "required")
    )
    assert (
        bool(required.problems_reading(optional))
        == bool(optional.problems_reading(required))
        == is_refused
    )


def test_a_public_import_is_compared_as_the_file_that_it_stands_for() -> None:
    def wrapper(fields: str) -> Protobuf:
        return Protobuf(
            PROTO3 + 'import public "a.proto";',
            {"a.proto": PROTO3 + f"package p; message A {{ {fields} }}"},
        )

    assert not wrapper("string a = 1; bool b = 2;").problems_reading(wrapper("string a = 1;"))
    assert wrapper("int32 a = 1;").problems_reading(wrapper("string a = 1;"))
