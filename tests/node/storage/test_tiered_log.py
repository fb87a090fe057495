"""A log whose first records are only in the archive.

The tests cover its upload ranges, and power losses while its local start offset moves.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable

import pytest

from raftlog.base.errors import CorruptMessage, KafkaStorageError, RecordsDamaged, StorageError
from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.slices import at_once
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds
from raftlog.node.storage.reads import upload_ranges
from raftlog.node.storage.reads.upload_ranges import (
    RangeChanged,
    UploadRange,
    content_of,
    upload_range,
)
from raftlog.testing.simulation.memory_files import MemoryFiles
from raftlog.testing.simulation.virtual_time import run
from tests.node.storage.storage_helpers import (
    NAME,
    T0,
    ManualClock,
    append,
    batch,
    config_of,
    new_log,
    read_whole,
)
from tests.seeds import seeds

CONFIG = {"remote_storage_enable": True, "segment_bytes": 1024}
COUNT = 12
EPOCHS = [(0, 0), (1, 5), (2, 10)]
CRASHES = 6  # At each operation. Each keeps another part of what was not synced.


async def filled(files: MemoryFiles) -> Log:
    """Each record has a producer of its own, and three fill a segment."""
    log = new_log(files, **CONFIG)
    for offset in range(COUNT):
        append(
            log,
            batch(
                bytes(230),
                timestamp_ms=T0 + offset,
                producer_id=offset,
                producer_epoch=0,
                base_sequence=0,
            ),
            epoch=offset // 5,
        )
    await log.flush()
    return log


async def after_each_power_loss(
    prepare: Callable[[MemoryFiles], Awaitable[Log]], work: Callable[[Log], Awaitable[object]]
) -> list[Log]:
    """Cut the power before each file operation of `work`, and after the last one.

    Return the logs that are then opened.
    """
    logs = []
    for count in itertools.count():
        for seed in range(CRASHES):
            files = MemoryFiles()
            log = await prepare(files)
            left = iter(range(count))
            recovery_point = log.flusher.recovery_point
            is_done = False

            def fail(operation: str, path: str, left=left) -> None:
                if next(left, None) is None:
                    raise StorageError("no power")

            files.on_operation = fail
            with contextlib.suppress(StorageError, KafkaStorageError, RecordsDamaged):
                await work(log)
                is_done = True
            files.on_operation = None
            files.crash(random.Random(f"{count} {seed}"))
            directory = PartitionDirectory(OpenFiles(files), log.directory)
            logs.append(
                await Log.open(
                    directory,
                    topic_partition=NAME,
                    config=config_of(**CONFIG),
                    clock=ManualClock(),
                    bounds=RecoveryBounds(recovery_point=recovery_point),
                )
            )
        if is_done:
            break
    return logs


def assert_knows_its_past(log: Log) -> None:
    assert log.log_start_offset == 0
    assert log.epochs.entries() == [entry for entry in EPOCHS if entry[1] < log.log_end_offset]
    assert [offset for offset in range(COUNT) if log.producers.get(offset) is not None] == list(
        range(log.log_end_offset)
    )


def test_a_power_loss_while_segments_are_dropped_loses_no_producer_and_no_epoch() -> None:
    async def drop_all(log: Log) -> None:
        while len(log.segments) > 1:
            assert await log.drop_oldest()

    logs = run(after_each_power_loss(filled, drop_all))
    assert {(log.local_start_offset, log.log_end_offset) for log in logs} == {
        (start, COUNT) for start in (0, 3, 6, 9)
    }
    for log in logs:
        assert_knows_its_past(log)


def test_after_a_power_loss_a_log_has_continued_wholly_or_not_at_all() -> None:
    async def empty(files: MemoryFiles) -> Log:
        log = new_log(files, **CONFIG)
        await log.flush()
        return log

    async def continue_at(log: Log) -> None:
        assert await log.continue_at(7, EPOCHS, snapshot, is_wanted=lambda: True)
        await log.flush()

    snapshot = run(run(filled(MemoryFiles())).snapshot_at(7))
    logs = run(after_each_power_loss(empty, continue_at))
    assert {(log.local_start_offset, log.log_end_offset) for log in logs} == {(0, 0), (7, 7)}
    for log in logs:
        assert_knows_its_past(log)


def test_unarchived_segments_stay_until_the_next_check_after_the_start_has_moved() -> None:
    """A restart treats records between the checkpointed start and the first segment as archived."""
    log = run(filled(MemoryFiles()))
    steps = []
    for size_bytes in (2700, 1800, 0, 0):
        log.reconfigure(
            config_of(**CONFIG, remote_log_copy_disable=True, retention_bytes=size_bytes)
        )
        log.delete_old_segments(T0, COUNT)
        steps.append((log.log_start_offset, log.segments.bases[0]))
    assert steps == [(3, 0), (6, 3), (12, 6), (12, 12)]


async def extract_of(log: Log, start: int, end: int) -> UploadRange:
    producers = await log.producers_at(start)
    return await upload_range(
        log,
        producers,
        start_offset=start,
        end_offset=end,
        segment_id=bytes(16),
        now_ms=T0,
        is_valid=lambda: True,
    )


@pytest.mark.parametrize("seed", seeds(20, short=5, long=5))
def test_an_extract_has_the_batches_epochs_producers_and_indexes_of_its_range(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    for name in ("BLOCK_BYTES", "READ_BYTES", "SEND_BYTES", "INDEX_INTERVAL_BYTES"):
        monkeypatch.setattr(upload_ranges, name, rng.choice((100, 300, 700)))

    async def main() -> None:
        log = await filled(MemoryFiles())
        start, end = sorted(rng.sample(range(COUNT + 1), 2))
        batches = [bytes(content) for _, content in iterate_batches(await read_whole(log))][
            start:end
        ]
        segment, indexes, *_ = found = await extract_of(log, start, end)
        assert b"".join(
            [block async for block in content_of(log, found, is_valid=lambda: True)]
        ) == b"".join(batches)
        content = b"".join(batches)
        block_bytes = upload_ranges.BLOCK_BYTES
        assert found.blocks == tuple(
            crc32c(content[at : at + block_bytes]) for at in range(0, len(content), block_bytes)
        )
        assert (segment.start_offset, segment.end_offset, segment.max_timestamp_ms) == (
            start,
            end,
            T0 + end - 1,
        )
        for place, offset in enumerate(range(start, end)):
            assert segment.epoch_at(offset) == offset // 5
            assert indexes.position_for(place) in [
                sum(map(len, batches[:count])) for count in range(place + 1)
            ]
            assert indexes.relative_offset_for(T0 + offset) <= place
        assert (
            len(at_once(ProducerStates.from_snapshot(indexes.producers, end_offset=end, now_ms=0)))
            == end
        )

    run(main())


@pytest.mark.parametrize("block_bytes", [100, 2**20], ids="block_bytes={}".format)
def test_damage_on_the_disk_is_noticed_in_either_pass(
    block_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("BLOCK_BYTES", "SEND_BYTES"):
        monkeypatch.setattr(upload_ranges, name, block_bytes)

    async def main() -> None:
        log = await filled(MemoryFiles())
        found = await extract_of(log, 0, 3)
        log.segments.holding(0).file.write_at(400, [b"?"])
        with pytest.raises(RangeChanged):
            _ = [part async for part in content_of(log, found, is_valid=lambda: True)]
        with pytest.raises(CorruptMessage):
            await extract_of(log, 0, 3)

    run(main())
