"""Rounds of compaction whose keys do not fit into one table, compared with a plain model."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from storage_helpers import T0, ManualClock, new_log, open_log, run
from test_compaction_rounds import DIRECTORY, NoPace, clean, dirt_of, records

from raftlog.base.protocol.batches import Compression, Record, encode_batch
from raftlog.node.storage.compaction.compaction_round import CompactionRound
from raftlog.node.storage.compaction.key_file import FILE_NAME
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import seeds

MAP_BYTES = 20_000  # A table has room for about 140 keys.
RETENTION_MS = 1000
KEY_FILE = f"{DIRECTORY}/{FILE_NAME}"


def compacted_log(files: MemoryFiles, clock: ManualClock | None = None) -> Log:
    return new_log(
        files,
        clock=clock,
        segment_bytes=150_000,
        cleanup_policy=("compact",),
        delete_retention_ms=RETENTION_MS,
    )


def write(log: Log, rng: random.Random, *, count: int, key_count: int) -> list[Record]:
    """Append about `count` random records, close the segment, and return them."""
    written: list[Record] = []
    while len(written) < count:
        batch = []
        for place in range(rng.choice((1, 1, 5, 70, 70, 1200))):
            number = rng.randrange(key_count)
            key = b"%d" % number * (1 + 30 * (number % 9 == 0)) if number else b""
            value = rng.choice((None, b"", b"v", bytes(70), bytes(70)))
            headers = rng.choice(((), (), (("h", b"x"),)))
            time_ms = T0 + rng.choice((0, 0, -1, 70, 10**7))
            batch.append(Record(log.log_end_offset + place, time_ms, key, value, headers))
        encoded = encode_batch(batch, compression=rng.choice(list(Compression)))
        log.append_as_leader(encoded, leader_epoch=0, now_ms=T0)
        written += batch
    log.roll()
    return written


def last_records(written: list[Record]) -> list[Record]:
    return sorted({record.key: record for record in written}.values())


@pytest.mark.parametrize("seed", seeds(6, short=1, long=1))
def test_one_round_leaves_the_last_record_of_each_key(seed: int) -> None:
    rng = random.Random(seed)
    files = MemoryFiles()
    clock = ManualClock()
    log = compacted_log(files, clock)
    expected: list[Record] = []
    cleaned_offset = 0
    for key_count in rng.sample((20, 100, 1000, 5000), 3):
        # The tombstones that the last round has kept are due now.
        expected = [record for record in expected if record.value is not None]
        expected = last_records(expected + write(log, rng, count=1500, key_count=key_count))
        plan = dirt_of(log, cleaned_offset=cleaned_offset)
        cleaned_offset = clean(log, files, dirt=plan, clock=clock, map_bytes_max=MAP_BYTES)
        assert cleaned_offset == log.log_end_offset
        assert records(log) == expected
        assert not files.exists(KEY_FILE)
        clock.now_ms += RETENTION_MS


class Meter:
    """A throttle that counts the disk traffic."""

    def __init__(self) -> None:
        self.size_bytes = 0

    async def spend(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes


def run_round(log: Log, files: MemoryFiles, throttle: Any, offset: int = 0, **options: Any) -> int:
    compaction = CompactionRound(
        log,
        dirt_of(log, cleaned_offset=offset),
        files=files,
        clock=ManualClock(),
        throttle=throttle,
        map_bytes_max=MAP_BYTES,
        **options,
    )
    return run(compaction.run())


def test_a_damaged_key_file_is_not_used() -> None:
    files = MemoryFiles()
    log = compacted_log(files)
    written = write(log, random.Random(1), count=3000, key_count=2000)

    class Damaging:
        async def spend(self, size_bytes: int) -> None:
            if files.exists(KEY_FILE) and files.size(KEY_FILE):
                file = files.open(KEY_FILE)
                file.write_at(0, [file.read_at(0, 100).replace(b"1", b"2")])
                file.close()

    offset = run_round(log, files, Damaging())
    assert 0 < offset < log.log_end_offset
    assert records(log) == last_records(written[:offset]) + written[offset:]
    assert not files.exists(KEY_FILE)


def test_without_room_for_the_key_file_a_round_compacts_a_part() -> None:
    files = MemoryFiles()
    log = compacted_log(files)
    written = write(log, random.Random(1), count=3000, key_count=2000)

    def free_bytes() -> int:
        return 0 if files.exists(KEY_FILE) else 1 << 30

    offset = run_round(log, files, NoPace(), free_bytes=free_bytes)
    assert 0 < offset < log.log_end_offset
    assert records(log) == last_records(written[:offset]) + written[offset:]


@pytest.mark.parametrize("seed", seeds(3, short=1, long=1))
def test_without_a_key_file_several_tables_fill_the_memory(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.node.core.log.key_map.TABLE_KEYS_MAX", 50)
    monkeypatch.setitem(globals(), "MAP_BYTES", 10_000_000)
    rng = random.Random(seed)
    files = MemoryFiles()
    log = compacted_log(files)
    written: list[Record] = []
    offset = 0
    # The file is not tried, and then fails.
    for key_file_bytes_max in (0, 1):
        written += write(log, rng, count=1500, key_count=400)
        offset = run_round(log, files, NoPace(), offset, key_file_bytes_max=key_file_bytes_max)
        assert offset == log.log_end_offset
        assert records(log) == last_records(written)


def test_the_key_file_stays_within_its_share_of_the_disk() -> None:
    files = MemoryFiles()
    log = compacted_log(files)
    written = write(log, random.Random(1), count=3000, key_count=2000)
    sizes = []

    class Watching:
        async def spend(self, size_bytes: int) -> None:
            sizes.append(files.size(KEY_FILE) if files.exists(KEY_FILE) else 0)

    offset = run_round(log, files, Watching(), key_file_bytes_max=1000)
    assert max(sizes) <= 1000
    assert 0 < offset < log.log_end_offset
    assert records(log) == last_records(written[:offset]) + written[offset:]


def test_a_segment_is_copied_only_if_it_changes() -> None:
    files = MemoryFiles()
    log = compacted_log(files)
    for number in range(100):
        record = Record(0, T0, b"%d" % number, bytes(1400))
        log.append_as_leader(encode_batch([record]), leader_epoch=0, now_ms=T0)
    log.roll()
    before = records(log)
    size_bytes = dirt_of(log).dirty_bytes
    meter = Meter()
    assert run_round(log, files, meter) == 100
    assert meter.size_bytes == 3 * size_bytes  # It is inspected, and read twice.

    # The first change is in the last of several chunks.
    large = Record(100, T0, b"99", bytes(100_000))
    log.append_as_leader(encode_batch([large]), leader_epoch=0, now_ms=T0)
    log.roll()
    assert run_round(log, files, meter, 100) == 101
    assert records(log) == [*before[:99], large]


def test_a_start_removes_the_key_file_of_an_interrupted_round() -> None:
    files = MemoryFiles()
    log = compacted_log(files)
    written = write(log, random.Random(1), count=3000, key_count=2000)

    class Stopping:
        async def spend(self, size_bytes: int) -> None:
            if files.exists(KEY_FILE):
                task = asyncio.current_task()
                assert task is not None
                task.cancel()

    with pytest.raises(asyncio.CancelledError):
        run_round(log, files, Stopping())
    assert files.exists(KEY_FILE)
    assert records(open_log(files, config=log.config)) == written
    assert not files.exists(KEY_FILE)
