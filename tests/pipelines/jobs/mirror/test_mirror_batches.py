"""The way of batches from a fetch response into a mirror topic."""

from __future__ import annotations

import random

import pytest
from kafka.record.legacy_records import LegacyRecordBatchBuilder

from raftlog.base.errors import InvalidRecord
from raftlog.base.ids import MIRROR_BATCHES_MAX
from raftlog.base.protocol.batches import (
    DELETE_HORIZON,
    Compression,
    Record,
    encode_batch,
    iterate_headers,
    parse_header,
)
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.node.core.log.mirrored import place_mirrored
from raftlog.pipelines.jobs.mirror.batches import GAP_OFFSETS_MAX, pieces_of
from raftlog.pipelines.jobs.mirror.target import Chunk
from tests.clients.records.test_old_formats import CONTENTS, stored
from tests.pipelines.jobs.mirror.random_logs import KEY, random_log, records_in
from tests.seeds import seeds


def appended(chunk: Chunk, *, size_bytes_max: int = 10**6) -> bytes:
    """Return what a leader appends for a chunk. It refuses gaps and overlaps."""
    log = b""
    end_offset = chunk.start_offset
    for piece in pieces_of(chunk, size_bytes_max=size_bytes_max):
        placed = place_mirrored(piece.content, log_end_offset=end_offset, leader_epoch=0)
        headers = [header for _, header in iterate_headers(placed.content)]
        assert len(headers) == piece.batch_count
        assert len(piece.content) <= size_bytes_max or piece.batch_count == 1
        assert not any(header.attributes & DELETE_HORIZON for header in headers)
        end_offset = headers[-1].end_offset
        log += placed.content
    assert end_offset == chunk.end_offset
    return log


@pytest.mark.parametrize("seed", seeds(200, short=20, long=40))
def test_each_offset_is_covered_once_and_the_records_are_equal(seed: int) -> None:
    rng = random.Random(seed)
    log = random_log(rng)
    inside = parse_header(rng.choice(log.batches))
    for first in (0, rng.randrange(log.end_offset), rng.randint(inside[0], inside.last_offset)):
        found = log.fetched(first).committed()
        assert found.end_offset == log.end_offset
        chunk = Chunk(KEY, rng.choice((0, first)), first, found.end_offset, found.batches)
        copy = appended(chunk, size_bytes_max=rng.choice((1, 500, 10**6)))
        assert records_in(copy) == [each for each in log.records if each.offset >= first]


@pytest.mark.parametrize("seed", seeds(200, short=20, long=40))
def test_committed_batches_are_those_that_a_reader_gets(seed: int) -> None:
    log = random_log(random.Random(seed))
    found = log.fetched(0).committed()
    assert records_in(b"".join(batch for _, batch in found.batches)) == log.records
    assert all(header.record_count for header, _ in found.batches)
    assert found.compacted_offset == log.removed_offset
    assert found.size_bytes == sum(map(len, log.batches))


@pytest.mark.parametrize("magic", [0, 1])
@pytest.mark.parametrize("compression", [Compression.NONE, Compression.GZIP, Compression.LZ4])
@pytest.mark.parametrize("first", [0, 11, 12])
def test_old_messages_become_batches(magic: int, compression: Compression, first: int) -> None:
    new = Record(15, 5, None, b"new")
    data = stored(magic, compression) + encode_batch([new], base_offset=15)
    found = Batches(KEY, data, first).committed()
    assert found.compacted_offset == 14  # A batch does not say which of its offsets are gone.
    expected = [
        Record(offset, 1000 + offset if magic else -1, *content)
        for offset, content in CONTENTS.items()
        if offset >= first
    ]
    assert records_in(appended(Chunk(KEY, 0, first, 16, found.batches))) == [*expected, new]


@pytest.mark.parametrize("magic", [0, 1])
@pytest.mark.parametrize("compression", [Compression.NONE, Compression.GZIP])
def test_old_messages_do_not_grow(magic: int, compression: Compression) -> None:
    builder = LegacyRecordBatchBuilder(magic, int(compression), 1 << 20)
    for offset in range(500):
        builder.append(offset, 1000, None, b"order %d, to the front door" % offset)
    data = bytearray(builder.build())
    if compression:
        data[:8] = (499).to_bytes(8)  # A broker gives the wrapper the last offset.
    copy = appended(Chunk(KEY, 0, 0, 500, Batches(KEY, bytes(data), 0).committed().batches))
    assert [record.offset for record in records_in(copy)] == list(range(500))
    assert len(copy) <= len(data)
    assert all(header.size_bytes <= 4096 for _, header in iterate_headers(copy))


def test_a_cut_off_batch_waits_and_a_damaged_one_raises() -> None:
    first, second = (encode_batch([Record(0, 5, None, b"v")], base_offset=n) for n in range(2))
    assert Batches(KEY, first + second[:-1], 0).committed().end_offset == 1
    with pytest.raises(ClientError, match="can't be read"):
        Batches(KEY, first + second[:-1] + b"\x07", 0).committed()


def test_the_largest_gap_and_many_batches_fit_into_requests() -> None:
    appended(Chunk(KEY, 0, GAP_OFFSETS_MAX, GAP_OFFSETS_MAX))
    with pytest.raises(InvalidRecord, match="more than a mirror topic can skip"):
        appended(Chunk(KEY, 0, 0, GAP_OFFSETS_MAX + 1))

    offsets = range(0, MIRROR_BATCHES_MAX + 2, 2)
    batches = [encode_batch([Record(0, 5, None, b"")], base_offset=each) for each in offsets]
    chunk = Chunk(KEY, 0, 0, offsets.stop, [(parse_header(each), each) for each in batches])
    assert len(records_in(appended(chunk, size_bytes_max=10**9))) == len(offsets)
