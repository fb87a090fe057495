"""The records of `_schemas` as Confluent writes them, and what they add up to."""

from __future__ import annotations

import pytest

from raftlog.clients.registry.records import (
    CLEAR_SUBJECT,
    CONFIG,
    DELETE_SUBJECT,
    MODE,
    NOOP,
    SCHEMA,
    Key,
    Reference,
    StoredSchema,
    encode_key,
    encode_value,
)
from raftlog.clients.registry.state import State, content_of


def test_bytes_are_those_of_confluent() -> None:
    keys = {
        Key(
            SCHEMA, "orders-value", 1
        ): b'{"keytype":"SCHEMA","subject":"orders-value","version":1,"magic":1}',
        Key(CONFIG): b'{"keytype":"CONFIG","magic":0}',
        Key(MODE, "a"): b'{"keytype":"MODE","subject":"a","magic":0}',
        Key(DELETE_SUBJECT, "a"): b'{"keytype":"DELETE_SUBJECT","subject":"a","magic":0}',
        Key(NOOP): b'{"keytype":"NOOP","magic":0}',
    }
    assert {key: encode_key(key) for key in keys} == keys
    schema = StoredSchema("a", 2, 7, schema='{"é":"\n"}', references=(Reference("R", "r", 1),))
    assert (
        encode_value(schema)
        == (
            '{"subject":"a","version":2,"id":7,"schemaType":"AVRO","references":[{"name":"R",'
            '"subject":"r","version":1}],'
            '"schema":"{\\"é\\":\\"\\n\\"}","deleted":false}'
        ).encode()
    )


def replayed(*records: tuple[bytes, bytes | None]) -> State:
    state = State()
    for key, value in records:
        state.replay(key, value)
    return state


def schema(
    subject: str, version: int, schema_id: int, text: str = '"int"'
) -> tuple[bytes, bytes | None]:
    return encode_key(Key(SCHEMA, subject, version)), encode_value(
        StoredSchema(subject, version, schema_id, schema=text)
    )


def test_deletion() -> None:
    deleted = (encode_key(Key(DELETE_SUBJECT, "a")), b'{"subject":"a","version":2}')
    state = replayed(
        schema("a", 1, 1),
        schema("a", 2, 2, '"long"'),
        deleted,
        schema("a", 3, 3, '"bytes"'),
        schema("b", 1, 2, '"long"'),
    )
    assert [one.version for one in state.versions("a")] == [3]
    assert [one.deleted for one in state.versions("a", deleted=True)] == [True, True, False]
    assert [(one.subject, one.deleted) for one in state.places(".", 2)] == [
        ("a", True),
        ("b", False),
    ]
    state.replay(encode_key(Key(SCHEMA, "b", 1)), b"")  # As Karapace deletes.
    state.replay(encode_key(Key(CLEAR_SUBJECT, "a")), b'{"subject":"a"}')
    assert not list(state.subjects(deleted=True))
    assert not state.places(".", 2)
    assert state.next_id(".") == 4


def test_other_registries_write_keys_in_another_order() -> None:
    """The record that deletes a schema must have the same bytes as its key, for compaction."""
    key = b'{"subject":"a","version":1,"magic":1,"keytype":"SCHEMA"}'
    state = replayed(
        (key, b'{"subject":"a","version":1,"id":7,"schema":"\\"int\\"","deleted":false}'),
        schema("b", 1, 8),
    )
    assert state.encoded(Key(SCHEMA, "a", 1)) == [key]
    assert state.encoded(Key(SCHEMA, "b", 1)) == [encode_key(Key(SCHEMA, "b", 1))]


def test_ids_are_counted_in_each_context() -> None:
    state = replayed(schema("a", 1, 5), schema(":.shop:a", 1, 1))
    assert state.next_id(".") == 6
    assert state.next_id(".shop") == 2
    (found,) = state.places(".shop", 1)
    assert state.id_of(".", content_of(found)) == 5


@pytest.mark.parametrize("key", [b"", b"{", b"[]", b'"a"', b"\xff"])
def test_other_records_are_refused(key: bytes) -> None:
    with pytest.raises(ValueError):
        State().replay(key, None)
