"""The compaction filter: which records it keeps, compared with a simple model."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    BatchHeader,
    Record,
    build_batch,
    decode_batch,
    encode_batch,
    parse_header,
    verify,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.base.protocol.record_keys import STEP_RECORDS
from raftlog.node.core.log.compaction import CompactionFilter
from raftlog.node.core.log.key_map import ENTRY_BYTES, KeyMap
from raftlog.node.core.log.transactions import AbortedTransaction
from tests.validation import finished

RETENTION_MS = 1000


def batch_of(base_offset: int, *pairs: tuple[bytes | None, bytes | None], **fields: Any) -> bytes:
    return encode_batch(
        [Record(0, 1000 + place, key, value) for place, (key, value) in enumerate(pairs)],
        base_offset=base_offset,
        **fields,
    )


def learn(
    batches: Iterable[bytes],
    *,
    start_offset: int = 0,
    end_offset: int,
    size_bytes_max: int = 1 << 20,
) -> KeyMap:
    """Read the batches from `start_offset` to `end_offset`, as the cleaner does."""
    keys = KeyMap(start_offset=start_offset, size_bytes_max=size_bytes_max)
    for batch in batches:
        if parse_header(batch).base_offset >= end_offset:
            break
        finished(keys.learn(parse_header(batch), batch))
        if keys.is_full:
            return keys
    keys.reach(end_offset)
    return keys


def clean(
    batches: list[bytes],
    keys: KeyMap,
    *,
    now_ms: int = 0,
    is_last: Callable[[BatchHeader], bool] = lambda _: False,
) -> list[bytes]:
    compaction_filter = CompactionFilter(
        keys, is_last_of_producer=is_last, now_ms=now_ms, delete_retention_ms=RETENTION_MS
    )
    left = [
        finished(compaction_filter.filter(parse_header(batch), batch, is_last=batch is batches[-1]))
        for batch in batches
    ]
    return [batch for batch in left if batch is not None]


def records_of(batches: Iterable[bytes]) -> list[Record]:
    return [record for batch in batches for record in decode_batch(batch)]


def table_of(records: Iterable[Record]) -> dict[bytes | None, bytes]:
    table: dict[bytes | None, bytes] = {}
    for record in records:
        if record.value is None:
            table.pop(record.key, None)
        else:
            table[record.key] = record.value
    return table


KEYS = st.sampled_from([b"a", b"b", b"c", b"k" * 40, b"k" * 41])
PAIRS = st.tuples(KEYS, st.one_of(st.none(), st.binary(max_size=5)))
LOGS = st.lists(
    st.tuples(
        st.lists(PAIRS, min_size=1, max_size=5),
        st.sampled_from(list(Compression)),
        st.integers(0, 2),
    ),
    min_size=1,
    max_size=15,
)


@given(LOGS, st.data())
def test_rounds_of_compaction(log: Any, data: st.DataObject) -> None:
    batches: list[bytes] = []
    epoch = 0
    offset = 0
    for pairs, compression, step in log:
        epoch += step
        batches.append(batch_of(offset, *pairs, compression=compression, leader_epoch=epoch))
        offset += len(pairs)
    original = records_of(batches)
    by_offset = {record.offset: record for record in original}
    ends = [parse_header(batch).end_offset for batch in batches]
    start_offset = 0
    now_ms = 0
    known: set[int] = set()  # Offsets of tombstones that a round has seen, and kept.
    for _ in range(data.draw(st.integers(1, 3))):
        now_ms += data.draw(st.sampled_from((1, RETENTION_MS)))
        end_offset = data.draw(st.sampled_from([end for end in ends if end >= start_offset]))
        keys_max = data.draw(st.sampled_from((1, 2, 100)))
        keys = learn(
            batches,
            start_offset=start_offset,
            end_offset=end_offset,
            size_bytes_max=keys_max * ENTRY_BYTES,
        )
        before = records_of(batches)
        batches = clean(batches, keys, now_ms=now_ms)
        left = records_of(batches)
        assert start_offset <= keys.end_offset <= end_offset
        assert [record for record in left if record.offset >= keys.end_offset] == [
            record for record in original if record.offset >= keys.end_offset
        ]
        # Order kept, nothing twice.
        assert [record.offset for record in left] == sorted({record.offset for record in left})
        assert all(by_offset[record.offset] == record for record in left)
        below = [record for record in before if record.offset < keys.end_offset]
        last = {record.key: record.offset for record in below}
        for record in below:
            if record.offset != last[record.key]:
                assert record not in left
            elif record.value is not None or record.offset not in known:
                assert record in left
        known |= {record.offset for record in left if record.value is None}
        assert table_of(left) == table_of(original)
        assert parse_header(batches[-1]).end_offset == offset
        for batch in batches:
            verify(batch)
        firsts = {
            parse_header(batch).leader_epoch: parse_header(batch).base_offset
            for batch in reversed(batches)
        }
        assert firsts == first_offsets(log)
        start_offset = keys.end_offset


def first_offsets(log: Any) -> dict[int, int]:
    firsts: dict[int, int] = {}
    epoch = offset = 0
    for pairs, _, step in log:
        epoch += step
        firsts.setdefault(epoch, offset)
        offset += len(pairs)
    return firsts


def test_a_tombstone_is_removed_after_its_retention() -> None:
    batches = [
        batch_of(0, (b"a", b"1"), (b"b", b"1")),
        batch_of(2, (b"a", None)),
        batch_of(3, (b"c", b"1")),
    ]
    batches = clean(batches, learn(batches, end_offset=4), now_ms=5000)
    assert [record.offset for record in records_of(batches)] == [1, 2, 3]
    horizons = [parse_header(batch).delete_horizon_ms for batch in batches]
    assert horizons == [None, 5000 + RETENTION_MS, None]
    for now_ms, offsets in ((5000 + RETENTION_MS - 1, [1, 2, 3]), (5000 + RETENTION_MS, [1, 3])):
        again = clean(batches, learn(batches, start_offset=4, end_offset=4), now_ms=now_ms)
        assert [record.offset for record in records_of(again)] == offsets
    # One that the map has not reached is not given a horizon: the value it deletes may be there
    # still.
    batches = [batch_of(0, (b"a", b"1")), batch_of(1, (b"b", b"1"), (b"a", None))]
    batches = clean(batches, learn(batches, end_offset=3, size_bytes_max=ENTRY_BYTES), now_ms=5000)
    assert [record.offset for record in records_of(batches)] == [0, 1, 2]
    assert [parse_header(batch).delete_horizon_ms for batch in batches] == [None, None]


def test_the_last_batch_of_a_producer_and_of_a_segment_stays_as_an_empty_one() -> None:
    fields: dict[str, Any] = {"producer_id": 5, "producer_epoch": 0, "leader_epoch": 1}
    batches = [
        batch_of(0, (b"z", b"0"), leader_epoch=1),
        batch_of(1, (b"a", b"1"), base_sequence=0, **fields),
        batch_of(2, (b"a", b"2"), (b"a", b"3"), base_sequence=1, **fields),
        batch_of(4, (b"a", b"4"), leader_epoch=1),
        batch_of(5, (b"z", b"5"), (b"z", b"6"), leader_epoch=1),
        batch_of(7, (b"z", b"7"), leader_epoch=1),
    ]
    keys = learn(batches, end_offset=8)
    left = [
        parse_header(batch)
        for batch in clean(batches[:5], keys, is_last=lambda header: header.last_offset == 3)
    ]
    assert [(header.base_offset, header.end_offset, header.record_count) for header in left] == [
        (0, 1, 0),
        (2, 4, 0),
        (4, 5, 1),
        (5, 7, 0),
    ]
    assert (left[1].producer_id, left[1].last_sequence) == (5, 2)
    # Once the producer is forgotten, its batch goes; an empty batch that must stay is left as it
    # is.
    again = clean([*clean(batches[:5], keys, is_last=lambda header: header.last_offset == 3)], keys)
    assert [parse_header(batch).base_offset for batch in again] == [0, 4, 5]


def test_batches_that_are_not_changed() -> None:
    whole = batch_of(0, (b"a", b"1"), (b"b", b"1"))
    damaged = bytearray(batch_of(2, (b"a", b"2"), compression=Compression.ZSTD))
    damaged[70] ^= 0xFF
    unknown = batch_of(3, (b"c", b"1"), (b"a", b"3"))
    batches = [whole, bytes(damaged), unknown, batch_of(5, (b"a", b"4"))]
    keys = learn(batches, end_offset=5)
    assert keys.end_offset == 5
    left = clean(batches, keys)
    assert left[1] is batches[1]
    assert left[3] is batches[3]
    assert [record.offset for record in records_of((left[0], left[2]))] == [1, 3, 4]


def marker(offset: int, *, producer: int = 5, committed: bool = True) -> bytes:
    batch = encode_end_marker(
        producer, 0, committed=committed, coordinator_epoch=0, timestamp_ms=1000
    )
    return build_batch(
        parse_header(batch)._replace(base_offset=offset),
        batch[HEADER_BYTES:],
        compression=Compression.NONE,
    )


def test_a_marker_stays_until_its_transaction_is_gone_and_then_for_the_retention() -> None:
    part: dict[str, Any] = {"producer_id": 5, "producer_epoch": 0, "transactional": True}
    batches = [
        batch_of(0, (b"a", b"aborted"), base_sequence=0, **part),
        marker(1, committed=False),
        batch_of(2, (b"a", b"old"), base_sequence=1, **part),
        marker(3),
        batch_of(4, (b"a", b"1")),
        batch_of(5, (b"b", b"aborted"), base_sequence=2, **part),
        marker(6, committed=False),
        batch_of(7, (b"c", b"1")),
    ]
    aborted = [AbortedTransaction(5, 0, 1, 2), AbortedTransaction(5, 5, 6, 7)]

    def is_offset_5(header: BatchHeader) -> bool:
        return header.last_offset == 5

    def is_marker(header: BatchHeader) -> bool:
        return header.is_control and header.producer_epoch == 0

    def clean_again(now_ms: int, is_last: Callable[[BatchHeader], bool]) -> list[int]:
        nonlocal batches, aborted
        keys = KeyMap(start_offset=0, size_bytes_max=1 << 20)
        keys.transactions.expect(aborted)
        for batch in batches:
            finished(keys.learn(parse_header(batch), batch))
        compaction_filter = CompactionFilter(
            keys, is_last_of_producer=is_last, now_ms=now_ms, delete_retention_ms=RETENTION_MS
        )
        compaction_filter.transactions.expect(aborted)
        left = [
            finished(compaction_filter.filter(parse_header(batch), batch, is_last=False))
            for batch in batches
        ]
        batches = [batch for batch in left if batch is not None]
        aborted = compaction_filter.aborted
        return [parse_header(batch).base_offset for batch in batches]

    # The last batch of the producer is empty now.
    assert clean_again(0, is_offset_5) == [1, 3, 4, 5, 6, 7]
    assert [transaction.last_offset for transaction in aborted] == [1, 6]
    # From now on, the retention of the first two markers counts.
    assert clean_again(0, is_offset_5) == [1, 3, 4, 5, 6, 7]
    assert [transaction.last_offset for transaction in aborted] == [6]
    assert clean_again(RETENTION_MS - 1, is_offset_5) == [1, 3, 4, 5, 6, 7]
    assert clean_again(RETENTION_MS, is_offset_5) == [4, 5, 6, 7]
    assert clean_again(RETENTION_MS, is_marker) == [4, 6, 7]
    assert (
        clean_again(RETENTION_MS, is_marker)
        == clean_again(9 * RETENTION_MS, is_marker)
        == [4, 6, 7]
    )
    assert clean_again(9 * RETENTION_MS, lambda _: False) == [4, 7]


def test_records_without_a_key_are_removed() -> None:
    batches = [batch_of(0, (None, b"1"), (b"a", b"1")), batch_of(2, (None, b"2"))]
    left = clean(batches, learn(batches, end_offset=3))
    assert [record.offset for record in records_of(left)] == [1]


def test_slices_are_short() -> None:
    batch = batch_of(0, *[(b"%d" % (number // 2), b"") for number in range(4 * STEP_RECORDS)])
    header: BatchHeader = parse_header(batch)
    keys = KeyMap(start_offset=0, size_bytes_max=1 << 20)
    assert len(list(keys.learn(header, batch))) == 6
    compaction_filter = CompactionFilter(
        keys, is_last_of_producer=lambda _: False, now_ms=0, delete_retention_ms=0
    )
    assert len(list(compaction_filter.filter(header, batch, is_last=True))) == 3


def test_keys_are_compared_as_a_whole() -> None:
    # The first two have the same CRC-32. A null key must not supersede the empty one.
    keys = [b"plumless", b"buckeroo", bytes(100) + b"a", bytes(100) + b"b", b""]
    batches = [batch_of(place, (key, b"v")) for place, key in enumerate([*keys, None])]
    left = clean(batches, learn(batches, end_offset=6))
    assert [record.key for record in records_of(left)] == keys


def test_a_record_of_an_unreadable_batch_supersedes_nothing() -> None:
    whole = batch_of(1, *[(b"a", b"2")] * (STEP_RECORDS + 1))
    cut = build_batch(parse_header(whole), whole[HEADER_BYTES:-3], compression=Compression.NONE)
    batches = [batch_of(0, (b"a", b"1")), cut]
    assert clean(batches, learn(batches, end_offset=STEP_RECORDS + 2)) == batches
