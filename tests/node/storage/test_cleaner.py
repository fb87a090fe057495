"""The cleaner: which log is next, checkpoints, damaged logs and failing disks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from storage_helpers import T0, TOPIC_ID, ManualClock, config_of, last_end_offset, run, settings_for

from raftlog.base.environment import Environment, Network, Space
from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, decode_records, encode_batch, iterate_headers
from raftlog.base.protocol.compression import Compression
from raftlog.node.core.log.backlog import PERIOD_MS
from raftlog.node.storage.compaction import cleaner
from raftlog.node.storage.compaction.cleaner import LogCleaner
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files.checkpoints import parse_offsets
from tests.waiting import until

COMPACT = config_of(segment_bytes=1024, cleanup_policy=("compact",))
DELETE = config_of(segment_bytes=1024)


class World:
    """A data directory with a cleaner. `stable` limits how far a log may be cleaned."""

    def __init__(self, directory: Path, **settings: str) -> None:
        self.clock = ManualClock()
        self.settings = settings_for(str(directory), log_cleaner_backoff_ms="10", **settings)
        environment = Environment(self.clock, random.Random(5), OsFiles(), cast(Network, None))
        self.logs = LogManager(environment, self.settings)
        self.stable: dict[str, int | None] = {}
        self.cleaner = LogCleaner(
            environment,
            self.settings,
            self.logs,
            stable_offset=self._stable_offset,
            is_everywhere=lambda _: True,
        )

    def _stable_offset(self, name: TopicPartition) -> int | None:
        return self.stable.get(name.topic, self.logs.logs[name].log_end_offset)

    def fill(
        self,
        topic: str,
        *,
        count: int = 60,
        keys: int = 3,
        config: Any = COMPACT,
        origin: int = AppendOrigin.CLIENT,
        **fields: Any,
    ) -> Log:
        log = self.logs.create(TopicPartition(topic, 0), TOPIC_ID, config)
        verification = log.producers.begin_verification(
            fields.get("producer_id", -1), epoch=0, sequence=0, transaction_version=0, now_ms=0
        )
        for number in range(count):
            record = Record(0, T0 + number, f"{topic}{number % keys}".encode(), b"x" * 40)
            log.append_as_leader(
                encode_batch([record], **fields),
                leader_epoch=1,
                now_ms=T0,
                origin=origin,
                verification=verification,
            )
        return log


@asynccontextmanager
async def opened(directory: Path, **settings: str) -> AsyncIterator[World]:
    world = World(directory, **settings)
    await world.logs.open("cluster", 1)
    try:
        yield world
    finally:
        await world.cleaner.close()
        await world.logs.close()


async def offsets(log: Log) -> list[int]:
    found: list[int] = []
    offset = log.local_start_offset
    while offset < log.log_end_offset:
        data = await log.read_cold(
            offset, size_bytes_max=1 << 20, end_offset=log.log_end_offset, minimum_one_batch=True
        )
        found += [record.offset for record in decode_records(data)]
        offset = last_end_offset(data)
    return found


def test_the_dirtiest_log_is_first_and_clean_offsets_are_remembered(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            kept = world.fill("kept", config=DELETE)
            assert not await world.cleaner.clean_dirtiest()
            world.logs.create(TopicPartition("empty", 0), TOPIC_ID, COMPACT)
            world.fill("short", count=1)  # All records are in the active segment.
            assert not await world.cleaner.clean_dirtiest()
            first = world.fill("first", keys=60)
            second = world.fill("second", count=30)
            assert await world.cleaner.clean_dirtiest()
            assert await world.cleaner.clean_dirtiest()
            assert not await world.cleaner.clean_dirtiest()
            assert len(await offsets(kept)) == 60
            bases = {
                log.topic_partition: log.segments.active.base_offset for log in (first, second)
            }
            assert dict(world.logs.cleaned_offsets) == bases
            text = (tmp_path / "cleaner-offset-checkpoint").read_text()
            assert parse_offsets(text) == bases

            world.fill("first", count=10)  # Less than half of the log is dirty.
            assert not await world.cleaner.clean_dirtiest()
            world.fill("first", count=60)
            world.fill("second", count=200)
            assert await world.cleaner.clean_dirtiest()
            assert (
                world.logs.cleaned_offsets[second.topic_partition]
                == second.segments.active.base_offset
            )
            assert (
                world.logs.cleaned_offsets[first.topic_partition]
                < first.segments.active.base_offset
            )
        async with opened(tmp_path) as world:
            assert (
                world.logs.cleaned_offsets[second.topic_partition]
                == second.segments.active.base_offset
            )
            world.logs.delete(second.topic_partition)
            await until(
                lambda: "second" not in (tmp_path / "cleaner-offset-checkpoint").read_text()
            )

    run(main())


def leave_room(world: World, log: Log, room_bytes: int) -> Any:
    """Imitate a disk that has this much free now, and fails if the log's files fill it."""

    def used_bytes() -> int:
        return sum(path.stat().st_size for path in Path(log.directory).glob("*.log*"))

    total_bytes = used_bytes() + room_bytes

    def space(_path: str) -> Space:
        assert used_bytes() < total_bytes
        return Space(total_bytes, total_bytes - used_bytes())

    return mock.patch.object(world.logs.environment.files, "space", space)


def test_a_full_disk_compacts_a_log_that_is_larger_than_its_room(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            log = world.fill("prices", keys=40)
            log.roll()
            log.reconfigure(config_of(cleanup_policy=("compact",), min_cleanable_dirty_ratio=1.0))
            world.logs.directories[0].is_full = True
            with leave_room(world, log, 2500):
                assert await world.cleaner.clean_dirtiest()
                assert not await world.cleaner.clean_dirtiest()
            assert await offsets(log) == list(range(20, 60))

    run(main())


def test_a_copy_without_room_waits_and_lets_other_logs_pass(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            log = world.fill("prices", keys=50)
            other = world.fill("other", keys=1)
            with leave_room(world, log, 500):
                assert not await world.cleaner.clean_dirtiest()
                assert await world.cleaner.clean_dirtiest()
                assert not await world.cleaner.clean_dirtiest()
            assert len(await offsets(other)) < 60
            assert await offsets(log) == list(range(60))
            assert await world.cleaner.clean_dirtiest()

    run(main())


def test_records_above_the_stable_offset_and_in_the_active_segment_stay(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            log = world.fill("t")
            bases = log.segments.bases.copy()
            for stable, cleaned in ((None, None), (bases[1] - 1, None), (bases[2] + 3, bases[2])):
                world.stable["t"] = stable
                assert await world.cleaner.clean_dirtiest() is (cleaned is not None)
                assert world.logs.cleaned_offsets.get(log.topic_partition) == cleaned
            assert [offset for offset in await offsets(log) if offset >= bases[2]] == list(
                range(bases[2], 60)
            )

    run(main())


def test_a_crash_leaves_no_high_watermark_below_what_was_compacted(tmp_path: Path) -> None:
    """Otherwise a reader that stops at the high watermark would miss keys."""

    async def main() -> None:
        world = World(tmp_path)
        await world.logs.open("cluster", 1)
        name = world.fill("t").topic_partition
        await world.logs.checkpoint_high_watermarks({name: 5})
        world.stable["t"] = 50
        # The crash comes after the segments were replaced, and before the round is complete.
        with mock.patch.object(world.logs, "checkpoint_cleaned"):
            assert await world.cleaner.clean_dirtiest()
        world.logs.abandon()
        async with opened(tmp_path) as world:
            assert (await offsets(world.logs.logs[name]))[0] > 5
            assert world.logs.high_watermarks[name] == 50

    run(main())


def test_a_truncation_lowers_the_clean_offset(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            log = world.fill("t")
            await world.cleaner.clean_dirtiest()
            log.truncate_to(7)
            assert world.logs.cleaned_offsets[log.topic_partition] == log.log_end_offset <= 7

    run(main())


def test_the_cleaner_runs_unless_it_is_disabled(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path / "a") as world:
            log = world.fill("t")
            world.cleaner.start()
            await until(lambda: len(world.logs.cleaned_offsets) > 0)
            for _ in range(5):  # While it runs.
                world.fill("t")
                await asyncio.sleep(0.01)
            assert len(await offsets(log)) < 360
        async with opened(tmp_path / "b", log_cleaner_enable="false") as world:
            world.fill("t")
            world.cleaner.start()
            assert world.cleaner._task is None

    run(main())


def test_a_damaged_log_does_not_stop_the_compaction_of_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            damaged = world.fill("damaged", count=90)
            whole = world.fill("whole")
            path = tmp_path / "damaged-0" / f"{0:020d}.log"
            content = bytearray(path.read_bytes())
            content[80] ^= 1
            path.write_bytes(content)
            for _ in range(2):
                await world.cleaner.clean_dirtiest()
            assert damaged.damage.ranges
            assert not await world.cleaner.clean_dirtiest()
            assert dict(world.logs.cleaned_offsets) == {
                whole.topic_partition: whole.segments.active.base_offset
            }
            assert damaged.log_end_offset == 90
            assert not world.logs.offline

    run(main())
    messages = [
        record.getMessage()
        for record in caplog.records
        if "is closed to readers" in record.getMessage()
    ]
    assert len(messages) == 1
    assert "at byte 0" in messages[0]


def test_a_failing_disk_is_reported_but_a_deleted_log_is_not(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            log = world.fill("t")
            await log.flush()

            async def fail(path: str) -> None:
                if gone:
                    world.logs.delete(log.topic_partition)
                raise StorageError("can't sync directory")

            files = OsFiles()
            files.sync_directory_later = fail  # type: ignore[method-assign]
            log._directory.files = files
            gone = True
            assert not await world.cleaner.clean_dirtiest()
            log = world.fill("t")
            await log.flush()
            log._directory.files = files
            gone = False
            assert not world.logs.offline
            assert not await world.cleaner.clean_dirtiest()
            assert [directory.failure for directory in world.logs.offline] == [
                "can't sync directory"
            ]

    run(main())


def test_disk_traffic_is_limited(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path, log_cleaner_io_max_bytes_per_second="100000") as world:
            loop = asyncio.get_running_loop()
            started = loop.time()
            await world.cleaner.spend(5000)
            await world.cleaner.spend(5000)
            assert loop.time() - started >= 0.095
            world.cleaner.reconfigure(settings_for(str(tmp_path)))
            for _ in range(1000):
                await world.cleaner.spend(1 << 40)

    run(main())


def test_compressed_batches_stay_compressed(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            config = config_of(segment_bytes=1 << 23, cleanup_policy=("compact",))
            log = world.logs.create(TopicPartition("t", 0), TOPIC_ID, config)
            rng = random.Random(2)
            for codec in list(Compression) * 5:  # Large enough to be handled in a thread.
                records = [
                    Record(0, T0, b"%d" % rng.randrange(500), rng.randbytes(500))
                    for _ in range(100)
                ]
                log.append_as_leader(
                    encode_batch(records, compression=codec), leader_epoch=1, now_ms=T0
                )
            log.roll()
            assert await world.cleaner.clean_dirtiest()
            data = await log.read_cold(0, size_bytes_max=1 << 24, end_offset=log.log_end_offset)
            keys = [record.key for record in decode_records(data)]
            assert len(keys) == len(set(keys)) > 400
            assert [header.compression for _, header in iterate_headers(data)][-5:] == list(
                Compression
            )

    run(main())


def test_a_round_that_only_purges_stays_below_the_stable_offset(tmp_path: Path) -> None:
    async def main() -> None:
        async with opened(tmp_path) as world:
            log = world.fill("t", keys=1)
            # This is inside the first segment, which also has records that are not stable.
            log.advance_log_start(1)
            world.stable["t"] = 3
            world.cleaner._postponed.add(log)
            assert await world.cleaner.clean_dirtiest()
            assert await offsets(log) == list(range(1, 60))
            assert not await world.cleaner.clean_dirtiest()

    run(main())


def test_the_backlog_is_measured_also_during_a_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleaner, "BACKLOG_INTERVAL_MS", 1)

    async def main() -> None:
        async with opened(tmp_path) as world:
            world.fill("deleting", config=DELETE)
            first = world.fill("first")
            may_continue = asyncio.Event()

            async def spend(size_bytes: int) -> None:
                await may_continue.wait()

            monkeypatch.setattr(world.cleaner, "spend", spend)
            world.cleaner.start()
            await until(lambda: first in world.cleaner.compacting)
            log_bytes = world.cleaner.backlog_bytes
            assert log_bytes == sum(segment.size_bytes for segment, _ in first.segments.rolled())

            for count in range(2, 7):
                assert count > 4 or world.cleaner.growing_backlog() is None
                world.fill(f"more{count}")
                world.clock.now_ms += PERIOD_MS
                await until(lambda count=count: world.cleaner.backlog_bytes == count * log_bytes)
            backlog = world.cleaner.growing_backlog()
            assert backlog is not None
            assert (backlog.grown_bytes, backlog.duration_ms) == (5 * log_bytes, 5 * PERIOD_MS)

            may_continue.set()
            await until(lambda: world.cleaner.backlog_bytes == 0)
            assert world.cleaner.growing_backlog() is None

    run(main())
