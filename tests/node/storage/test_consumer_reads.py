"""Consumers that advance only past records can read through any compacted log."""

from __future__ import annotations

import asyncio
import random

import pytest
from storage_helpers import T0, batch, new_log, read_all, run

from raftlog.base.protocol.batches import (
    Record,
    decode_batch,
    decode_records,
    encode_batch,
    iterate_batches,
    iterate_headers,
    parse_header,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.partial_batches import (
    content_of,
    with_records,
    without_records,
)
from raftlog.base.slices import at_once
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads import consumer_reads
from raftlog.node.storage.reads.consumer_reads import (
    has_record,
    read_records,
    without_empty_batches,
)
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import seeds
from tests.validation import finished


def compacted(rng: random.Random, *, count: int) -> Log:
    """Return a log as compaction leaves it: most batches have lost some or all of their records."""
    log = new_log(MemoryFiles(), segment_bytes=600)
    for number in range(count):
        values = [
            Record(0, T0, None, b"%d" % number * rng.choice((1, 30)))
            for _ in range(rng.randint(1, 6))
        ]
        whole = encode_batch(
            values,
            base_offset=log.log_end_offset,
            leader_epoch=number // 10,
            compression=rng.choice(list(Compression)),
        )
        header = parse_header(whole)
        content = content_of(header, whole, size_bytes_max=1 << 20)
        kept = bytes(rng.random() < 0.2 for _ in range(header.record_count))
        log.append_as_follower(
            finished(with_records(header, content, kept)) if any(kept) else without_records(header)
        )
    return log


async def fetch(log: Log, offset: int, end_offset: int, *, size_bytes_max: int) -> bytes:
    """Fetch as a broker does."""
    data = log.read(
        offset, size_bytes_max=size_bytes_max, end_offset=end_offset, minimum_one_batch=True
    )
    if data is None or not len(data) or not has_record(data, offset):
        data = await read_records(
            log,
            offset,
            size_bytes_max=size_bytes_max,
            end_offset=end_offset,
            minimum_one_batch=True,
        )
    return bytes(data)


@pytest.mark.parametrize("seed", seeds(40, short=5, long=10))
def test_every_read_below_the_end_has_a_record(seed: int) -> None:
    rng = random.Random(seed)
    log = compacted(rng, count=60)
    ends = [header.end_offset for _, header in iterate_headers(read_all(log))]
    records = decode_records(read_all(log))

    async def read_by_records(offset: int, end_offset: int, size_bytes_max: int) -> None:
        """Read as kafkajs does: the next offset is the one after the last record."""
        wanted = [record.offset for record in records if offset <= record.offset < end_offset]
        found: list[int] = []
        while offset < end_offset:
            data = await fetch(log, offset, end_offset, size_bytes_max=size_bytes_max)
            read = [
                (record.offset, header.is_control)
                for header, batch in iterate_batches(data)
                for record in decode_batch(batch)
            ]
            read = [item for item in read if item[0] >= offset]
            assert read, f"no record at {offset}"
            found += [at for at, is_control in read if not is_control]
            offset = read[-1][0] + 1
        assert (found, offset) == (wanted, end_offset)

    for _ in range(30):
        end_offset = rng.choice(ends)
        run(
            read_by_records(
                rng.randrange(end_offset), end_offset, rng.choice((1, 100, 500, 1 << 20))
            )
        )


def test_a_read_within_a_batch_does_not_skip_its_rest() -> None:
    """A follower's high watermark can be within a batch. What is above it is not skipped."""
    log = new_log(MemoryFiles())
    log.append_as_follower(without_records(parse_header(batch(b"a"))))
    log.append_as_follower(batch(b"b", b"c", b"d", base_offset=1))
    data = run(fetch(log, 0, 3, size_bytes_max=100))
    assert [(header.last_offset, header.is_control) for _, header in iterate_headers(data)] == [
        (0, True)
    ]
    assert run(fetch(log, 1, 3, size_bytes_max=100)) == b""


@pytest.mark.parametrize("offset", [0, 1, 4], ids="offset={}".format)
def test_a_consumer_reaches_a_high_watermark_in_a_gap(offset: int) -> None:
    log = new_log(MemoryFiles(), cleanup_policy="compact")
    log.append_as_follower(without_records(parse_header(batch(b"a"))))
    log.append_as_follower(batch(b"b", base_offset=9), verified_offset=10)
    data = run(fetch(log, offset, 5, size_bytes_max=100))
    assert [(header.last_offset, header.is_control) for _, header in iterate_headers(data)] == [
        (4, True)
    ]


def test_other_tasks_run_while_many_batches_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_reads, "SKIPPED_BYTES", 610)
    log = new_log(MemoryFiles())
    empty = without_records(parse_header(batch(b"a")))
    for offset in range(1000):
        log.append_as_follower(offset.to_bytes(8) + empty[8:])
    log.append_as_follower(batch(b"b", base_offset=1000))

    async def main() -> int:
        turns = 0
        reading = asyncio.ensure_future(fetch(log, 0, 1001, size_bytes_max=1000))
        while not reading.done():
            await asyncio.sleep(0)
            turns += 1
        assert [record.value for record in decode_records(reading.result())] == [b"b"]
        return turns

    assert run(main()) >= 100


def test_a_damaged_batch_is_not_taken_for_an_empty_one() -> None:
    whole = batch(b"a")
    empty = without_records(parse_header(whole))
    without_count = whole[:57] + bytes(4) + whole[61:]
    rest = without_count + bytes(100)
    assert at_once(without_empty_batches(whole + empty + empty + rest)) == whole + rest
