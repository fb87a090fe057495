"""JSON Schema: drafts, references, patterns, and checking values."""

from __future__ import annotations

import json
import random
import re
from decimal import Decimal
from typing import Any

import pytest

from raftlog.clients.registry.formats.json_patterns import Matcher
from raftlog.clients.registry.formats.json_schema import JsonSchema
from raftlog.clients.registry.formats.limits import Work

TEXT = {"type": "string"}
MODERN = {"$schema": "https://json-schema.org/draft/2020-12/schema"}


def schema(
    value: Any, references: dict[str, Any] | None = None, *, is_new: bool = True
) -> JsonSchema:
    return JsonSchema(
        json.dumps(value),
        {name: json.dumps(one) for name, one in (references or {}).items()},
        is_new=is_new,
    )


@pytest.mark.parametrize(
    ("path", "draft"),
    [
        ("", 4),
        ("draft-04/", 4),
        ("draft-06/", 6),
        ("draft-07/", 7),
        ("draft/2019-09/", 2019),
        ("draft/2020-12/", 2020),
    ],
)
def test_spellings_of_a_draft(path: str, draft: int) -> None:
    for address in (
        f"{scheme}://json-schema.org/{path}schema{end}"
        for scheme in ("http", "https")
        for end in ("", "#")
    ):
        assert schema({"$schema": address}).root.draft == draft


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ({"$schema": "urn:example:dialect"}, "is not known"),
        ({"$schema": 7}, "is not known"),
        (
            {"properties": {"a": {"$id": "urn:example:a", "$ref": "urn:example:missing"}}},
            r"\$.properties.a.\$ref: .* leads nowhere",
        ),
        ({"$ref": "#/required/0", "required": ["a"]}, "leads nowhere"),
        ({"$ref": "http://[/a"}, "leads nowhere"),
        ({"items": {"minLength": "3"}}, "whole number"),
        ({"multipleOf": 0}, "above 0"),
        *(
            ({"pattern": pattern}, "no regular expression")
            for pattern in ("(", "a)", "[a", "*", "a\\", "[z-a]", "a{2,1}")
        ),
    ],
)
def test_mistakes_are_refused_only_in_new_schemas(value: Any, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        schema(value)
    assert not schema(value, is_new=False).problems_reading(schema(value, is_new=False))


@pytest.mark.parametrize("more", [{}, MODERN], ids=["no-draft", "modern-draft"])
@pytest.mark.parametrize(
    "address", ["https://shop.invalid/schemas/person.json", "urn:shop:person", "person.json"]
)
@pytest.mark.parametrize(
    ("name", "reference"),
    [
        ("address.json", "address.json"),
        ("a/b.json", "./a/b.json#"),
        ("../c.json", "../c.json#/$defs/city"),
    ],
)
def test_a_relative_reference_below_an_id(
    more: Any, address: str, name: str, reference: str
) -> None:
    person = {**more, "$id": address, "properties": {"home": {"$ref": reference}}}
    old, new = (
        schema(person, {name: {"type": kind, "definitions": {"city": {"type": kind}}}})
        for kind in ("string", "number")
    )
    assert old.problem_of({"home": 1}) == "$.home: 1 is not of type 'string'"
    assert new.problems_reading(old) == ["#/properties/home: the type was string and is number"]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (r"^\p{L}+$", "Tée", "T3"),
        (r"^(?<year>\d{4})$", "2026", "٢٠٢٦"),
        (r"^[\w-.]+$", "a-b.c", "a,b"),
        (r"^a$", "a", "a\n"),
        (r"^[^]\u{1F375}\ud83c\udf75\cJ\/$", "\n🍵🍵\n/", "a"),
        (r"^\s\S$", "\u00a0a", "a\u00a0"),
        (r"^(?=.*\d)(?!.*x).{3,}$", "ab1", "ax1"),
        (r"(?<!a)b", "cb", "ab"),
        (r"^a{1200}$", "a" * 1200, "a" * 1201),
        (r"(?i)^tea$", "TEA", "TEE"),
        (r"^(a+)+$", "aa", "a" * 100 + "!"),
        (r"^(?!b)(a+)+$", "aa", "a" * 40 + "!"),
    ],
    ids=lambda text: ascii(text[:20]),
)
def test_patterns_are_those_of_ecma_262(pattern: str, matching: str, other: str) -> None:
    values = schema({"pattern": pattern})
    names = schema({"patternProperties": {pattern: True}, "additionalProperties": False})
    assert values.problem_of(matching) is None
    assert names.problem_of({matching: 1}) is None
    assert values.problem_of(other) is not None
    assert names.problem_of({other: 1}) is not None


def test_random_patterns_match_as_in_python() -> None:
    rng = random.Random(1)

    def pattern(depth: int) -> str:
        if not depth:
            return rng.choice(["a", "b", ".", "[^a]", "^", "$", r"\b", "(?<=a)", "(?<!b)"])
        form = rng.choice(
            [
                "{}{}",
                "(?:{}|{})",
                "(?:{})*{}",
                "(?:{}){{1,2}}{}",
                "(?={}){}",
                "{}(?!{})",
                "(?:{})?{}",
            ]
        )
        return form.format(pattern(depth - 1), pattern(depth - 1))

    for _ in range(300):
        source = pattern(3)
        text = "".join(rng.choices("ab ", k=rng.randint(1, 6)))
        assert Matcher(Work("", 0)).search(source, text) == bool(re.search(source, text)), (
            source,
            text,
        )


@pytest.mark.parametrize(
    ("value", "allowed", "refused"),
    [
        pytest.param({"type": "integer"}, 2.0, True, id="integer"),
        pytest.param({"enum": [1, [{"a": 0}]]}, [{"a": 0.0}], True, id="enum"),
        pytest.param({"multipleOf": 0.01}, 19.99, Decimal("0.001"), id="multiple-of"),
        pytest.param(
            {"$schema": "http://json-schema.org/schema#", "minimum": 1, "exclusiveMinimum": True},
            2,
            1,
            id="draft-4-exclusive-minimum",
        ),
        pytest.param({"uniqueItems": True}, [1, True], [1, 1.0], id="unique-items"),
        pytest.param({"oneOf": [{"minimum": 1}, {"maximum": 5}]}, 7, 3, id="one-of"),
        pytest.param(
            {"if": TEXT, "then": {"minLength": 2}, "else": {"const": 0}}, 0, "a", id="if-then-else"
        ),
        pytest.param(
            {"items": [TEXT], "additionalItems": False, "contains": TEXT},
            ["a"],
            ["a", 1],
            id="tuple-items",
        ),
        pytest.param(
            {"dependencies": {"a": ["b"]}, "propertyNames": {"maxLength": 1}},
            {"a": 1, "b": 1},
            {"a": 1},
            id="dependencies",
        ),
        pytest.param(
            {"$ref": "#/definitions/a", "maxLength": 1, "definitions": {"a": TEXT}},
            "ab",
            1,
            id="ref-hides-siblings",
        ),
        pytest.param(
            {**MODERN, "$ref": "#a", "maxLength": 1, "$defs": {"a": {"$anchor": "a", **TEXT}}},
            "a",
            "ab",
            id="ref-with-siblings",
        ),
        pytest.param(
            {
                **MODERN,
                "anyOf": [{"properties": {"a": TEXT}}, True],
                "unevaluatedProperties": False,
            },
            {"a": "x"},
            {"a": 1},
            id="unevaluated-properties",
        ),
        pytest.param(
            {"$ref": "http://json-schema.org/draft-07/schema#"}, TEXT, {"type": 1}, id="meta-schema"
        ),
    ],
)
def test_values_are_checked(value: Any, allowed: Any, refused: Any) -> None:
    parsed = schema(value)
    assert parsed.problem_of(allowed) is None
    assert parsed.problem_of(refused) is not None
    assert not schema(value).problems_reading(parsed)


def test_problems_by_field() -> None:
    found = schema({"properties": {"a": TEXT, "b": TEXT}, "required": ["c"]}).problems_by_field(
        {"a": 1, "b": "x"}
    )
    assert found == {None: "'c' is a required property", "a": "1 is not of type 'string'"}


@pytest.mark.parametrize(("kind", "is_compatible"), [("integer", True), ("string", False)])
def test_objects_of_an_enum_are_checked_against_pattern_properties(
    kind: str, is_compatible: bool
) -> None:
    new = schema({"type": "object", "patternProperties": {"^x-": {"type": kind}}})
    assert (not new.problems_reading(schema({"enum": [{"x-a": 1}]}))) == is_compatible


def test_a_schema_with_properties_and_alternatives_can_grow() -> None:
    def version(**more: Any) -> JsonSchema:
        properties = {"a": {"type": ["string", "null"], "enum": ["x", None]}, "b": TEXT, **more}
        return schema(
            {
                "type": "object",
                "properties": properties,
                "additionalProperties": False,
                "oneOf": [{"required": ["a"]}, {"required": ["b"]}],
            }
        )

    assert not version(c=TEXT).problems_reading(version())
    assert version().problems_reading(version(c=TEXT)) == [
        "#/properties/c: removed, but what is allowed instead does not include it"
    ]


def test_a_stored_schema_with_a_wrong_keyword_refers_to_a_meta_schema() -> None:
    """A fuzzer found this."""
    value = {
        "properties": {"a": {"type": "text"}, "b": "array"},
        "additionalProperties": {"$ref": MODERN["$schema"]},
    }
    assert schema(value, is_new=False).problem_of({"c": {"type": 1}}) is not None
