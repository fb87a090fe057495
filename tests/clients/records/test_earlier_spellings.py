"""Filters that were written for the JSON of earlier releases still find their records."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftlog import ClientError
from raftlog.clients.records.record_reader.filters import compile_filter
from raftlog.clients.records.schemas.codec import Codec, Schema, prefix_of
from raftlog.clients.records.schemas.conversion import Decoder
from raftlog.clients.records.text.input_formats import records_of_lines
from raftlog.clients.records.text.record_types import Consumed

KINDS = [
    {"type": "record", "name": f"shop.{name}", "fields": [{"name": "id", "type": "int"}]}
    for name in ("Opened", "Closed")
]
FIELDS: dict[str, Any] = {
    "e": KINDS,
    "n": ["int", "long"],
    "uuid": {"type": "string", "logicalType": "uuid"},
    "rate": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 8},
}
CHANGE = {
    "type": "record",
    "name": "Change",
    "fields": [{"name": name, "type": kind} for name, kind in FIELDS.items()],
}
UUID = "ABCDEF00-0000-0000-0000-000000000000"
VALUE = {"e": {"shop.Closed": {"id": 1}}, "n": {"long": 7}, "uuid": UUID, "rate": "0.00000001"}
CODEC = Codec(
    lambda schema_id: Schema(
        "AVRO", json.dumps({"1": CHANGE, "2": KINDS, "3": "bytes"}[str(schema_id)]), {}
    )
)


def is_found(
    record: Consumed, *, key: str | None = None, grep: str | None = None, where: str = ""
) -> bool:
    return compile_filter(key=key, grep=grep, where=where.split())(record)


@pytest.fixture
def change() -> Consumed:
    key = CODEC.encode(json.dumps(VALUE["e"]).encode(), 2)
    value = CODEC.encode(json.dumps(VALUE).encode(), 1)
    record = Decoder(CODEC, ["t"], lambda _: {"t-key", "t-value"}, warn=None)(
        Consumed("t", 0, 0, 0, key, value, [])
    )
    assert json.loads(record.value or "") == VALUE
    return record


@pytest.mark.parametrize(
    "where",
    [
        "e.id=1",
        "e.shop.Closed.id=1",
        "e.id>0 n.long=7",
        "n=7",
        "n!=8",
        f"uuid={UUID}",
        f"uuid={UUID.lower()}",
        "rate=1E-8",
        "rate=0.00000001",
    ],
)
def test_both_spellings_match(where: str, change: Consumed) -> None:
    assert is_found(change, where=where)


@pytest.mark.parametrize(
    "where",
    ["e.id=2", "e.id!=1", "n!=7", "e.shop.Opened.id=1", "e.other!=1", f"uuid!={UUID.lower()}"],
)
def test_neither_spelling_matches(where: str, change: Consumed) -> None:
    assert not is_found(change, where=where)


def test_key_and_grep_know_both_spellings(change: Consumed) -> None:
    assert is_found(change, key='{"id": 1}')
    assert is_found(change, key='{"shop.Closed": {"id": 1}}')
    assert not is_found(change, key='{"id": 2}')
    assert is_found(change, grep='"n": 7')
    assert is_found(change, grep='"long": 7')
    assert not is_found(change, grep='"n": 8')


def test_the_field_of_a_key_is_found_in_a_branch() -> None:
    def keys(*, has_schema: bool) -> list[bytes | None]:
        lines = [json.dumps(VALUE).encode()]
        records = records_of_lines(
            lines,
            key=None,
            key_separator=None,
            key_field="e.id",
            has_schema=has_schema,
            headers=[],
            partition=0,
        )
        return [record.key for record in records]

    assert keys(has_schema=True) == [b"1"]
    with pytest.raises(ClientError, match="has no field"):
        keys(has_schema=False)


def test_plain_json_has_one_spelling() -> None:
    assert not is_found(
        Consumed("t", 0, 0, 0, None, json.dumps(VALUE).encode(), []), where="e.id=1"
    )


def test_bytes_that_may_have_their_length_get_one_warning() -> None:
    warnings: list[str] = []
    decode = Decoder(CODEC, ["t"], lambda _: {"t-value"}, warn=warnings.append)
    for offset, payload in enumerate([b"", b"milk", b"\x08milk", b"\x06tea"]):
        assert (
            decode(Consumed("t", 0, offset, 0, None, prefix_of(3) + payload, [])).value
            == json.dumps(payload.decode()).encode()
        )
    assert len(warnings) == 1
    assert "offset 2: the value begins with its own length" in warnings[0]


def test_a_key_schema_that_is_registered_after_the_start_is_used() -> None:
    subjects: set[str] = set()
    decode = Decoder(CODEC, ["t"], lambda _: set(subjects), warn=None)
    subjects.add("t-key")
    key = CODEC.encode(json.dumps(VALUE["e"]).encode(), 2)
    assert json.loads(decode(Consumed("t", 0, 0, 0, key, None, [])).key or "") == VALUE["e"]
