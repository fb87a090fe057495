"""Large, deep or expensive schemas get an answer, or a refusal that names the limit."""

from __future__ import annotations

import itertools
import json
import math
import tracemalloc
from typing import Any

import pytest
from benchmarks import schemas as bench_schemas

from raftlog.clients.registry.formats import KINDS, limits, parse, protobuf_tokens
from raftlog.clients.registry.formats.json_schema import JsonSchema


@pytest.fixture(autouse=True)
def no_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count only steps. On a slow machine, the limit of CPU time would end a check first."""
    monkeypatch.setattr(limits.time, "thread_time", lambda: 0.0)


def compared(kind: str, old: Any, new: Any) -> list[str]:
    before, after = (
        parse(kind, one if isinstance(one, str) else json.dumps(one), {}) for one in (old, new)
    )
    return after.problems_reading(before)


def doubled(keyword: str, leaf: str) -> dict[str, Any]:
    definitions = {
        f"d{level}": {keyword: [{"$ref": f"#/definitions/d{level - 1}"}] * 2}
        for level in range(1, 41)
    }
    return {"definitions": {"d0": {"type": leaf}, **definitions}, "$ref": "#/definitions/d40"}


@pytest.mark.parametrize("keyword", ["allOf", "anyOf", "oneOf"])
def test_definitions_that_are_used_twice_are_compared_once(keyword: str) -> None:
    assert not compared("JSON", doubled(keyword, "integer"), doubled(keyword, "number"))
    assert compared("JSON", doubled(keyword, "number"), doubled(keyword, "integer"))


def test_records_that_are_used_twice_are_compared_once() -> None:
    def twice(leaf: str) -> Any:
        schema: Any = {"type": "record", "name": "R0", "fields": [{"name": "a", "type": leaf}]}
        for level in range(1, 40):
            schema = {
                "type": "record",
                "name": f"R{level}",
                "fields": [{"name": "a", "type": schema}, {"name": "b", "type": f"R{level - 1}"}],
            }
        return schema

    assert len(compared("AVRO", twice("int"), twice("string"))) == 1


def test_a_default_in_unions_of_similar_records() -> None:
    default: Any = 1
    for _ in range(40):
        default = {"x": default}
    other = {"type": "record", "name": "B", "fields": [{"name": "x", "type": ["A", "B"]}]}
    with pytest.raises(ValueError, match="default of field x"):
        parse(
            "AVRO",
            json.dumps(
                {
                    "type": "record",
                    "name": "A",
                    "fields": [{"name": "x", "type": ["A", other], "default": default}],
                }
            ),
            {},
        )


def test_long_chains_of_types_need_no_recursion() -> None:
    def chains(leaf: str) -> dict[str, Any]:
        levels = range(1, 1500)
        kinds = [leaf, *(f"T{level}" for level in levels)]
        return {
            "AVRO": [
                {
                    "type": "record",
                    "name": f"T{level}",
                    "fields": [{"name": "a", "type": kinds[level - 1]}],
                }
                for level in levels
            ],
            "PROTOBUF": 'syntax = "proto3";'
            + "".join(
                f"message T{level} {{ {kinds[level - 1]} a = 1; }}" for level in reversed(levels)
            ),
            "JSON": {
                "$ref": "#/$defs/1499",
                "$defs": {"0": {"const": leaf}}
                | {str(level): {"items": {"$ref": f"#/$defs/{level - 1}"}} for level in levels},
            },
        }

    old = chains("string")
    new = chains("double")
    for kind in KINDS:
        found = compared(kind, old[kind], new[kind])
        assert found
        assert max(map(len, found)) < 1000


def test_alternatives_are_found_at_other_places_and_with_other_titles() -> None:
    old, new = (
        {"oneOf": [{"const": value, "title": str(first)} for value in range(first, 1000)]}
        for first in (0, -1)
    )
    assert not compared("JSON", old, new)


def test_too_many_alternatives_are_refused() -> None:
    def alternatives(start: int) -> Any:
        return {"anyOf": [{"minimum": start + index} for index in range(400)]}

    assert not compared("JSON", alternatives(0), alternatives(-1))
    with pytest.raises(ValueError, match=r"takes more than 3\d,\d+ steps"):
        compared("JSON", alternatives(0), alternatives(1000))
    with pytest.raises(ValueError, match="checking the value takes more than"):
        JsonSchema(
            json.dumps({"items": {"anyOf": [{"minimum": 10**6}] * 400 + [True]}}), {}
        ).problem_of(list(range(1000)))
    with pytest.raises(ValueError, match="refers to itself"):
        JsonSchema('{"$ref": "#"}', {}).problem_of(1)


@pytest.mark.parametrize("kind", KINDS)
def test_size_is_checked_before_parsing(kind: str) -> None:
    with pytest.raises(limits.TooLarge, match="the limit is 4,000,000"):
        parse(kind, "?" * (limits.TEXT_BYTES_MAX + 1), {})
    with pytest.raises(limits.TooLarge, match="and its references"):
        parse(kind, "?", dict.fromkeys("abc", "?" * 3_000_000))
    with pytest.raises(limits.TooLarge, match="more than 500,000"):
        parse(kind, f"[{'0,' * limits.PARTS_MAX}0]", {})


def test_new_schemas_have_a_limit_of_definitions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONTAINERS_MAX", 3)
    monkeypatch.setattr(protobuf_tokens, "DEFINITIONS_MAX", 2)
    assert parse("PROTOBUF", "message A {} /* message B {} */ message C {}", {})
    for kind, text in (
        ("JSON", '{"allOf": [{}, {}]}'),
        ("PROTOBUF", "message A { message B {} } enum C { D = 0; }"),
    ):
        assert parse(kind, text, {}, is_new=False), "a stored schema stays readable"
        with pytest.raises(
            limits.TooLarge, match=r"more than (3 objects and arrays|2 messages and enums)"
        ):
            parse(kind, text, {})


def test_the_items_of_a_default_count_as_work() -> None:
    field = {"name": "f", "type": {"type": "array", "items": "int"}, "default": [0] * 250_000}
    with pytest.raises(ValueError, match="checking the defaults takes more than 50,000 steps"):
        parse("AVRO", json.dumps({"type": "record", "name": "R", "fields": [field]}), {})


@pytest.mark.parametrize(
    ("kind", "allowed", "refused"), [("AVRO", 130, 140), ("JSON", 195, 205), ("PROTOBUF", 40, 41)]
)
def test_nesting(kind: str, allowed: int, refused: int) -> None:
    versions = bench_schemas.MAKERS[kind]("nesting", allowed)
    bench_schemas.register(kind, versions)
    assert parse(kind, versions[0][0], {}).normalized()
    with pytest.raises(ValueError, match="nested too deeply; the limit is"):
        bench_schemas.register(kind, bench_schemas.MAKERS[kind]("nesting", refused))


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("what", "size"),
    [("fields", 10_000), ("enum values", 10_000), ("versions", 200), ("references", 200)],
)
def test_large_schemas_are_within_the_limit_of_work(
    kind: str, what: str, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only the steps are the same on each machine.
    monkeypatch.setattr(limits, "CPU_S_MAX", math.inf)
    bench_schemas.register(kind, bench_schemas.MAKERS[kind](what, size))


@pytest.mark.parametrize("keyword", ["allOf", "anyOf"])
def test_definitions_that_are_used_twice_check_a_value_once(keyword: str) -> None:
    schema = JsonSchema(json.dumps(doubled(keyword, "string")), {})
    assert schema.problem_of("a") is None
    assert schema.problem_of(1)


@pytest.mark.parametrize(
    "value_of", [lambda tag: tag, lambda tag: {"kind": tag}], ids=["constants", "objects"]
)
def test_alternatives_are_found_by_their_constants(value_of: Any) -> None:
    def branch(tag: str) -> Any:
        return (
            {"const": tag}
            if value_of(tag) == tag
            else {"type": "object", "properties": {"kind": {"enum": [tag]}}}
        )

    schema = JsonSchema(
        json.dumps(
            {"items": {"oneOf": [*(branch(f"C{n}") for n in (0, *range(250))), {"type": "null"}]}}
        ),
        {},
    )
    assert schema.problem_of([None, *(value_of(f"C{1 + n % 249}") for n in range(1000))]) is None
    assert "fits none" in str(schema.problem_of([value_of("D")]))
    assert "fits 2" in str(schema.problem_of([value_of("C0")]))


def test_many_patterns_that_repeat_large_classes() -> None:
    schema = JsonSchema(
        json.dumps(
            {"items": [{"pattern": rf"^[\p{{L}}\p{{N}}]{{1,{100 + n}}}$"} for n in range(70)]}
        ),
        {},
    )
    assert schema.problem_of(["héllo"] * 70) is None
    assert schema.problem_of(["a" * 101])
    assert schema.problem_of(["a b"])


def test_long_lists_of_types_and_long_numbers_are_counted() -> None:
    old = {"enum": list(range(2000))}
    assert not compared("JSON", old, {"not": {"type": ["null"] * 8000}})
    with pytest.raises(ValueError, match="steps"):
        compared("JSON", old, {"not": {"minimum": 10**4200}})


def test_padding_and_slow_steps_do_not_prolong_a_check(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="more than 50,000 steps"):
        limits.Work("it", limits.TOTAL_BYTES_MAX).spend(50_001)
    monkeypatch.setattr(limits.time, "thread_time", itertools.count().__next__)
    work = limits.Work("it", 0)
    with pytest.raises(ValueError, match="of CPU time"):
        for _ in range(1000):
            work.spend(0)


def test_long_names_and_patterns_are_not_copied_many_times() -> None:
    tracemalloc.start()
    try:
        compared(
            "JSON",
            {"anyOf": [{"additionalProperties": {"type": "integer"}}] * 400},
            {"properties": {"n" * 300_000: {"type": "number"}}},
        )
        parse("JSON", json.dumps({"pattern": "(" * 99 + r"\S" * 2000 + ")*a" * 99}), {})
        assert tracemalloc.get_traced_memory()[1] < 20_000_000
    finally:
        tracemalloc.stop()
    with pytest.raises(limits.TooLarge, match="their aliases"):
        parse(
            "AVRO",
            json.dumps(
                {
                    "type": "fixed",
                    "size": 1,
                    "name": "a." * 490 + "F",
                    "aliases": [f"{n:x}" for n in range(20_000)],
                }
            ),
            {},
        )
