"""Avro schemas as Avro for Java reads them: names, aliases, defaults and equality."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftlog.clients.registry.formats import ParsedSchema, parse

COLOR = {"type": "enum", "name": "Color", "namespace": "shop", "symbols": ["RED", "BLUE"]}


def record(
    name: str = "Order", /, more: dict[str, Any] | None = None, **fields: Any
) -> dict[str, Any]:
    return {
        "type": "record",
        "name": name,
        "namespace": "shop",
        "fields": [{"name": one, "type": kind} for one, kind in fields.items()],
        **(more or {}),
    }


def with_field(**field: Any) -> dict[str, Any]:
    return record(more={"fields": [{"name": "a", **field}]})


def avro(schema: Any, *references: dict[str, Any], is_new: bool = True) -> ParsedSchema:
    return parse(
        "AVRO",
        json.dumps(schema),
        {one["name"]: json.dumps(one) for one in references},
        is_new=is_new,
    )


@pytest.mark.parametrize(
    ("alias", "is_compatible"),
    [("Buyer", True), ("shop.Buyer", True), ("other.Buyer", False), (".Buyer", False)],
)
def test_an_alias_without_a_dot_is_in_the_namespace_of_its_type(
    alias: str, is_compatible: bool
) -> None:
    old = record("Buyer", id="int")
    new = record("Customer", {"aliases": [alias]}, id="int")
    assert (not avro(new).problems_reading(avro(old))) == is_compatible
    assert (not avro(["null", new]).problems_reading(avro(["null", old]))) == is_compatible


def test_ways_to_name_a_type() -> None:
    usual = avro(record(inside=COLOR, outside="Color")).text
    assert avro(record(inside=COLOR, outside={"type": "shop.Color"})).text == usual
    assert avro(record(inside="Color", outside=COLOR)).text == usual  # Before its definition.
    assert avro(record(inside=COLOR, outside=COLOR)).text == usual
    assert (
        avro(record(lid={"type": "shop.Color"}), COLOR).text
        == avro(record(lid="Color"), COLOR).text
    )
    assert avro(record(a={**COLOR, "namespace": ""}, b="Color")).text.endswith(
        '{"name":"b","type":"Color"}]}'
    )
    with pytest.raises(ValueError, match="defined twice"):
        avro(record(inside=COLOR, outside={**COLOR, "symbols": ["RED"]}))


def test_references_may_contain_the_same_type() -> None:
    assert (
        avro(record(a="Cup", b="Pot"), record("Cup", color=COLOR), record("Pot", color=COLOR))
        .formatted("resolved")
        .count("RED")
        == 1
    )


def test_comments_are_allowed() -> None:
    assert (
        parse(
            "AVRO", '/* A licence. */ {"type": "string", // Why.\n "see": "http://a/*b*/"}', {}
        ).text
        == '{"type":"string","see":"http://a/*b*/"}'
    )


@pytest.mark.parametrize(
    "schema",
    [
        *(
            record(**{name: "int"})
            for name in ("unit-price", "2nd", "two words", "größe", "a.b", "a\n")
        ),
        record(more={"namespace": "my-shop"}),
        record(more={"aliases": "Old"}),
        {**COLOR, "symbols": ["dark-red"]},
        with_field(type="int", default=2**31),
        with_field(type={"type": "array", "items": record("Item", n="int")}, default=[{}]),
    ],
    ids=[
        "hyphen",
        "leading-digit",
        "space",
        "non-ascii",
        "dot",
        "line-break",
        "namespace",
        "aliases-as-string",
        "symbol",
        "default-too-large",
        "incomplete-default",
    ],
)
def test_mistakes_are_refused_only_in_new_schemas(schema: Any) -> None:
    with pytest.raises(ValueError, match=r"valid name|aliases|default"):
        avro(schema)
    stored = avro(schema, is_new=False)
    assert not stored.problems_reading(avro(json.loads(stored.text), is_new=False))


@pytest.mark.parametrize(
    ("kind", "default"),
    [
        pytest.param("double", "NaN", id="nan"),
        pytest.param("float", "1.5", id="float-as-string"),
        pytest.param(["null", "string", "int"], 7, id="later-branch"),
        pytest.param(COLOR, "RED", id="enum-symbol"),
        pytest.param("long", -(2**63), id="smallest-long"),
    ],
)
def test_defaults_that_java_takes(kind: Any, default: Any) -> None:
    assert not avro(with_field(type=kind, default=default)).problems_reading(avro(record()))


def test_references_that_are_written_out_give_the_same_fingerprint() -> None:
    item = record("Item", color="Color")
    referring = avro(record(first="shop.Item", second="Item"), COLOR, item)
    whole = record(first=record("Item", color=COLOR), second="Item")
    assert referring.fingerprint() == avro(whole).fingerprint()
    assert referring.formatted("resolved") == avro(whole).text
    assert (
        referring.fingerprint()
        != avro(
            record(first="Item", second="Item"), {**COLOR, "doc": "Of the glaze."}, item
        ).fingerprint()
    )


def test_the_order_of_properties_and_aliases_does_not_count() -> None:
    first = avro(record(more={"team": "tea", "site": {"x": 1, "y": 2}, "aliases": ["A", "shop.B"]}))
    second = avro(record(more={"aliases": ["B", "A"], "site": {"y": 2, "x": 1}, "team": "tea"}))
    assert first.text != second.text
    assert (first.normalized(), first.fingerprint()) == (second.normalized(), second.fingerprint())
    assert (
        avro(record(a="int", b="int")).normalized() != avro(record(b="int", a="int")).normalized()
    )


def test_each_problem_is_reported_with_its_place() -> None:
    assert avro(record(a={"type": "array", "items": "int"}, b="int")).problems_reading(
        avro(record(a={"type": "array", "items": "long"}))
    ) == [
        "reader field missing default value: b (at /fields/1)",
        (
            "type mismatch: reader type int is not compatible with writer type long (at "
            "/fields/0/type/items)"
        ),
    ]


def test_an_alias_that_matches_a_second_field_is_incompatible_as_in_java() -> None:
    assert (
        "ambiguous alias"
        in avro(with_field(type="int", aliases=["b"])).problems_reading(
            avro(record(a="int", b="int"))
        )[0]
    )
