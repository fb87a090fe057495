"""Records that are deeply nested, overstate their size, or would take exponential work."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any

import pytest

from raftlog.clients.records.formats.problems import DEPTH_MAX
from raftlog.clients.records.formats.values import varint
from raftlog.clients.records.schemas.codec import Codec, Schema, Unconvertible

ID = b"\0\0\0\0\1"
CHAIN = {"type": "record", "name": "N", "fields": [{"name": "next", "type": ["null", "N"]}]}
NODE = (
    'syntax = "proto2"; message N { optional N next = 1; repeated N list = 2; '
    "optional group G = 3 { optional N next = 1; } }"
)


def codec_of(schema: Any, kind: str = "AVRO") -> Codec:
    return Codec(
        lambda _id: Schema(kind, schema if isinstance(schema, str) else json.dumps(schema), {})
    )


def tree(**last: Any) -> dict[str, Any]:
    """Two records that look alike, and hold each other. They may differ in their last field."""
    fields = {name: [{"name": "last", "type": kind}] for name, kind in last.items()}
    other = {
        "type": "record",
        "name": "Or",
        "fields": [{"name": "next", "type": ["null", "And", "Or"]}, *fields.get("Or", ())],
    }
    return {
        "type": "record",
        "name": "And",
        "fields": [{"name": "next", "type": ["null", "And", other]}, *fields.get("And", ())],
    }


def doubled(levels: int, **more: Any) -> dict[str, Any]:
    """A record without any bytes that has 2**levels others in it."""
    found: dict[str, Any] = {"type": "record", "name": "R0", "fields": []}
    for level in range(levels):
        fields = [{"name": "a", "type": found, **more}, {"name": "b", "type": f"R{level}", **more}]
        found = {"type": "record", "name": f"R{level + 1}", "fields": fields}
    return found


def nested(levels: int) -> bytes:
    data = b""
    for _ in range(levels - 1):
        data = b"\n" + varint(len(data)) + data
    return b"\0" + data


def calls_of(work: Callable[[], object]) -> int:
    """A measure of work that does not depend on the machine."""
    calls = 0

    def count(*_: object) -> None:
        nonlocal calls
        calls += 1

    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
    return calls


WIDE = (
    'syntax = "proto3"; message N { repeated N list = 1; '
    + " ".join(f"int32 f{number} = {number};" for number in range(2, 2000))
    + "}"
)
REFUSED = {
    "a deep chain": ("AVRO", CHAIN, b"\2" * 10_000 + b"\0", "nested more than 200 levels"),
    "very many nulls": (
        "AVRO",
        {"type": "array", "items": "null"},
        b"\x80" * 5 + b"\x40\0",
        "more than 20,224 values",
    ),
    "many blocks of nulls": (
        "AVRO",
        {"type": "array", "items": "null"},
        b"\xfe\x7f" * 1000,
        "more than 84,000 values",
    ),
    "empty records": ("AVRO", doubled(40), b"", "more than 20,000 values"),
    "a long string": ("AVRO", '"string"', b"\x80" * 8 + b"\x40", "the bytes end in the middle"),
    "a negative length": ("AVRO", '"string"', b"\1", "a length is negative"),
    "a negative branch": ("AVRO", ["null", "int"], b"\1\0", "there is no branch -1"),
    "another schema": ("AVRO", '"int"', b"\0\0", "1 of its 2 bytes are left over"),
    "a long decimal": (
        "AVRO",
        {"type": "bytes", "logicalType": "decimal", "precision": 9},
        b"\x80\x80\1" + b"1" * 8192,
        "more than 1,000 bytes",
    ),
    "a decimal beyond its precision": (
        "AVRO",
        ["string", {"type": "bytes", "logicalType": "decimal", "precision": 1}],
        b"\2\2c",
        "digits before",
    ),
    "deep messages": ("PROTOBUF", NODE, nested(5000), "nested more than 200 levels"),
    "deep groups": ("PROTOBUF", NODE, b"\0" + b"\x1b" * 5000, "nested more than 200 levels"),
    "wide empty messages": ("PROTOBUF", WIDE, b"\0" + b"\n\0" * 1000, "more than 84,000 values"),
    "no such message": ("PROTOBUF", NODE, b"\2\1", "no message at the place -1"),
    "deep JSON": ("JSON", {}, b"[" * 100_000, "nested more than 200 levels"),
    "cut JSON": ("JSON", {}, b'{"a": "b', "it is not JSON"),
    "a wrong schema": ("AVRO", '"nonsense"', b"", "which can't be used"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_says_why(name: str) -> None:
    kind, schema, data, reason = REFUSED[name]
    with pytest.raises(Unconvertible, match=reason):
        codec_of(schema, kind).decode(ID + data)


def test_defaults_that_double_are_refused() -> None:
    with pytest.raises(Unconvertible, match="values, which is the limit"):
        codec_of(doubled(40, default={})).encode(b"{}", 1)


@pytest.mark.parametrize(
    ("kind", "schema", "data"),
    [("AVRO", tree(), b"\4" * (DEPTH_MAX - 1) + b"\0"), ("PROTOBUF", NODE, nested(DEPTH_MAX))],
    ids=["Avro", "Protobuf"],
)
def test_the_deepest_record_is_read_and_written(kind: str, schema: Any, data: bytes) -> None:
    codec = codec_of(schema, kind)
    assert codec.encode(codec.decode(ID + data), 1) == ID + data


@pytest.mark.parametrize(
    ("kind", "schema", "data"),
    [
        ("AVRO", tree(), lambda size: b"\4" * size + b"\0"),
        (
            "AVRO",
            {"type": "array", "items": ["int", "long"]},
            lambda size: varint(2 * size) + b"\2\2" * size + b"\0",
        ),
        ("PROTOBUF", NODE, nested),
        ("PROTOBUF", NODE, lambda size: b"\0" + b"\x12\0" * size),
    ],
    ids=["Avro's depth", "Avro's length", "Protobuf's depth", "Protobuf's length"],
)
def test_ten_times_the_record_is_ten_times_the_work(
    kind: str, schema: Any, data: Callable[[int], bytes]
) -> None:
    codec = codec_of(schema, kind)

    def work(size: int) -> int:
        return calls_of(lambda: codec.encode(codec.decode(ID + data(size)), 1))

    work(2)
    assert work(150) < 11 * work(15)


@pytest.mark.parametrize("deepest", [None, "wrong"], ids="deepest={}".format)
def test_branches_that_fail_late_are_not_tried_again_and_again(deepest: Any) -> None:
    codec = codec_of(
        tree(And={"type": "array", "items": "int"}, Or={"type": "array", "items": "string"})
    )
    value = deepest
    for _ in range(40):
        value = {"next": value, "last": ["text"]}
    text = json.dumps({"next": value, "last": [7]}).encode()
    if deepest is None:
        assert codec.encode(text, 1).startswith(ID + b"\4" * 40 + b"\0")
    else:
        with pytest.raises(Unconvertible, match="'wrong' is not of type null or And or Or"):
            codec.encode(text, 1)
