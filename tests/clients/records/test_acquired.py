"""What a member of a share group acknowledges."""

from __future__ import annotations

from itertools import islice

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record, encode_batch
from raftlog.clients.records.batch_fetcher import unpacking
from raftlog.clients.records.share_groups.acquired import GAP, REJECTED, RELEASED, Acquired


def batch(offset: int, count: int, size_bytes: int = 1) -> bytes:
    return encode_batch(
        [Record(0, 7, None, bytes(size_bytes))] * count,
        base_offset=offset,
        compression=Compression.GZIP,
    )


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        pytest.param(1, [(1, 1, REJECTED), (2, 2, RELEASED), (4, 11, RELEASED)], id="first-record"),
        pytest.param(
            9,
            [(1, 2, REJECTED), (4, 4, REJECTED), (5, 7, RELEASED), (8, 9, REJECTED), (10, 11, GAP)],
            id="all-readable-records",
        ),
    ],
)
def test_only_handled_records_get_the_answer(
    count: int, expected: list[tuple[int, int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "BATCH_BYTES_MAX", 1000)
    acquired = Acquired(
        TopicPartition("t", 0),
        batch(0, 5) + batch(5, 2, 1000) + batch(8, 2) + batch(12, 1),
        [(1, 3), (4, 12)],
    )
    for record in islice(acquired.records(), count):
        acquired.handled(record)
    assert [
        (each.first, each.end - 1, each.kind) for each in acquired.acknowledgements(REJECTED)
    ] == expected
    assert ("offset 5 has more than" in str(acquired.problem)) is (count > 1)


@pytest.mark.parametrize(
    ("position", "released"),
    [(16, (2, 3)), (18, (2, 3)), (70, (2, 3)), (9, (2, 5))],
    ids=["format", "checksum", "records", "length"],
)
def test_a_damaged_batch_is_released_and_reported(position: int, released: tuple[int, int]) -> None:
    damaged = bytearray(batch(2, 2))
    damaged[position] ^= 0x55
    acquired = Acquired(
        TopicPartition("t", 0), batch(0, 2) + bytes(damaged) + batch(4, 2), [(0, 6)]
    )
    for record in acquired.records():
        acquired.handled(record)
    expected = [(0, 1, REJECTED), (*released, RELEASED), (4, 5, REJECTED)][
        : 2 if released[1] == 5 else 3
    ]
    assert [
        (each.first, each.end - 1, each.kind) for each in acquired.acknowledgements(REJECTED)
    ] == expected
    assert "the batch at offset 2 can't be read" in str(acquired.problem)


@pytest.mark.parametrize(
    ("end", "size"),
    [(3, 17), (20, 0), (21, 0)],
    ids=["ends-early", "ends-before-the-record", "includes-the-record"],
)
def test_the_offsets_before_the_next_record_are_a_hole(end: int, size: int) -> None:
    acquired = Acquired(TopicPartition("t", 0), batch(20, 2), [(2, end)])
    for record in acquired.records():
        acquired.handled(record)
    assert acquired.hole_size() == size
