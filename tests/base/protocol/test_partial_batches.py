"""Batches that keep only some of their records, compared with normally decoded records."""

from __future__ import annotations

import random

import pytest
from aiokafka.consumer.fetcher import READ_COMMITTED, PartitionRecords
from aiokafka.record.memory_records import MemoryRecords

from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Record,
    decode_batch,
    encode_batch,
    parse_header,
    varint,
    verify,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.base.protocol.partial_batches import (
    content_of,
    place_records,
    with_records,
    without_records,
)
from tests.validation import finished

SIZE_BYTES_MAX = 1 << 20


def random_records(rng: random.Random, count: int) -> list[Record]:
    return [
        Record(
            index,
            1_700_000_000_000 + rng.randint(-(10**9), 10**9),
            None if rng.random() < 0.1 else rng.randbytes(rng.choice((0, 1, 8, 70, 200))),
            None if rng.random() < 0.3 else rng.randbytes(rng.choice((0, 1, 100, 9000))),
            tuple((f"h{number}", rng.randbytes(3)) for number in range(rng.randint(0, 2))),
        )
        for index in range(count)
    ]


@pytest.mark.parametrize("compression", list(Compression))
@pytest.mark.parametrize("stamped", [False, True], ids="stamped={}".format)
def test_kept_records_do_not_change(compression: Compression, stamped: bool) -> None:
    rng = random.Random(f"{compression} {stamped}")
    for _ in range(30):
        records = random_records(rng, rng.randint(1, 12))
        batch = encode_batch(
            records,
            base_offset=rng.randint(0, 2**40),
            leader_epoch=7,
            producer_id=9,
            producer_epoch=2,
            base_sequence=2**31 - 3,
            compression=compression,
            log_append_time_ms=1_800_000_000_000 if stamped else None,
        )
        header = parse_header(batch)
        content = content_of(header, batch, size_bytes_max=SIZE_BYTES_MAX)
        placed = list(place_records(header, content))
        whole = decode_batch(batch)
        assert [(record.offset, record.key, record.has_value) for record in placed] == [
            (record.offset, record.key, record.value is not None) for record in whole
        ]
        places = sorted(rng.sample(range(len(placed)), rng.randint(1, len(placed))))
        for horizon_ms in (None, 1_900_000_000_000):
            states = bytes(place in places for place in range(len(placed)))
            left = finished(with_records(header, content, states, delete_horizon_ms=horizon_ms))
            assert decode_batch(left) == [whole[place] for place in places]
            left_header = verify(left)
            same = (
                "base_offset",
                "last_offset",
                "leader_epoch",
                "producer_id",
                "producer_epoch",
                "base_sequence",
                "last_sequence",
                "compression",
            )
            assert [getattr(left_header, name) for name in same] == [
                getattr(header, name) for name in same
            ]
            assert left_header.delete_horizon_ms == horizon_ms
            assert left_header.max_timestamp_ms == (
                header.max_timestamp_ms
                if stamped
                else max(whole[place].timestamp_ms for place in places)
            )
            again = list(
                place_records(
                    left_header, content_of(left_header, left, size_bytes_max=SIZE_BYTES_MAX)
                )
            )
            assert [record.offset for record in again] == [whole[place].offset for place in places]


def test_an_empty_batch_keeps_all_but_its_records() -> None:
    batch = encode_batch(
        random_records(random.Random(1), 5),
        base_offset=40,
        leader_epoch=3,
        producer_id=8,
        producer_epoch=1,
        base_sequence=10,
        compression=Compression.ZSTD,
    )
    header = parse_header(batch)
    empty = without_records(parse_header(batch))
    left = verify(empty)
    assert len(empty) == HEADER_BYTES
    assert decode_batch(empty) == []
    assert (left.base_offset, left.end_offset, left.leader_epoch, left.last_sequence) == (
        40,
        45,
        3,
        14,
    )
    assert (left.max_timestamp_ms, left.record_count, left.compression, left.base_timestamp_ms) == (
        header.max_timestamp_ms,
        0,
        0,
        -1,
    )


def test_an_empty_end_marker_is_an_ordinary_batch_that_aiokafka_reads() -> None:
    marker = encode_end_marker(8, 1, committed=True, coordinator_epoch=2, timestamp_ms=5)
    empty = without_records(parse_header(marker)._replace(base_offset=40, leader_epoch=3))
    left = verify(empty)
    assert (
        left.base_offset,
        left.end_offset,
        left.leader_epoch,
        left.producer_id,
        left.is_control,
    ) == (40, 41, 3, -1, False)
    batches = empty + encode_batch([Record(41, 5, b"k", b"v")], base_offset=41)
    reader = PartitionRecords(
        TopicPartition("t", 0),
        MemoryRecords(batches),
        [(8, 30)],
        40,
        None,
        None,
        True,
        READ_COMMITTED,
    )
    assert [record.offset for record in reader] == [41]


def test_unreadable_batches_are_refused() -> None:
    batch = encode_batch(random_records(random.Random(2), 3))
    header = parse_header(batch)
    content = content_of(header, batch, size_bytes_max=SIZE_BYTES_MAX)
    for damaged in (
        content[:-1],
        b"\x7f" + content[1:],
        b"",
        content[:1] + b"\xff" * (len(content) - 1),
    ):
        with pytest.raises(CorruptMessage):
            list(place_records(header, damaged))
    with pytest.raises(CorruptMessage):  # An offset above the batch's last offset.
        list(place_records(header._replace(last_offset_delta=1), content))
    bomb = encode_batch([Record(0, 1, b"k", bytes(1 << 16))], compression=Compression.ZSTD)
    with pytest.raises(MessageTooLarge):
        content_of(parse_header(bomb), bomb, size_bytes_max=1 << 10)


@pytest.mark.parametrize("key_bytes", [2**62, 2**63, 2**68], ids="key_bytes={}".format)
def test_a_huge_length_of_a_key_is_malformed(key_bytes: int) -> None:
    """In compiled code, an index that does not fit into 64 bits raises another error than in
    Python.
    """
    body = (
        bytes(3)
        + bytes(0x80 | (2 * key_bytes >> shift) & 0x7F for shift in range(0, 63, 7))
        + bytes([2 * key_bytes >> 63, 0, 0])
    )
    with pytest.raises(CorruptMessage):
        list(
            place_records(
                parse_header(encode_batch([Record(0, 1, None, b"x")])), varint(len(body)) + body
            )
        )
