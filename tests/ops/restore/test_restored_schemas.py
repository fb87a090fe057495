"""A restored registry continues after a gap."""

from __future__ import annotations

from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.clients.registry.records import (
    NUMBER_MAX,
    SCHEMA,
    Key,
    StoredSchema,
    encode_key,
    encode_value,
)
from raftlog.clients.registry.state import State
from raftlog.ops.restore.schemas import SKIPPED_IDS, restore_schemas


def registered(subject: str, schema_id: int) -> bytes:
    return encode_batch(
        [
            Record(
                0,
                0,
                encode_key(Key(SCHEMA, subject, 1)),
                encode_value(StoredSchema(subject, 1, schema_id, schema='"int"')),
            )
        ]
    )


def state_of(*batches: bytes) -> State:
    state = State()
    for record in decode_records(b"".join(batches)):
        state.replay(record.key, record.value)
    return state


def test_each_context_skips_ids_at_each_restore_and_shows_no_new_subject() -> None:
    log = [registered("a", 7), registered("b", 7), registered(":.shop:a", 2)]
    for number in (1, 2):
        restored = restore_schemas(
            [*log, encode_batch([Record(0, 0, None, b"junk")])], generations=1, now_ms=1
        )
        log.append(restored.gap)
        state = state_of(*log)
        assert (restored.subject_count, restored.schema_count) == (3, 2)
        assert (state.next_id("."), state.next_id(".shop")) == (
            8 + number * SKIPPED_IDS,
            3 + number * SKIPPED_IDS,
        )
        assert list(state.subjects()) == [":.shop:a", "a", "b"]


def test_the_first_id_may_be_lost_and_the_last_may_be_taken() -> None:
    assert (
        state_of(restore_schemas([], generations=1, now_ms=1).gap).next_id(".") == SKIPPED_IDS + 1
    )
    log = [registered("a", 1), registered("b", NUMBER_MAX)]
    assert (
        state_of(*log, restore_schemas(log, generations=1, now_ms=1).gap).next_id(".")
        == SKIPPED_IDS + 2
    )
