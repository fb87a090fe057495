"""A crash between two renames of a segment's files is no damage."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable

import pytest
from storage_helpers import T0, ManualClock, append, new_log, open_log, read_all, run

from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.node.storage.compaction.compaction_round import CompactionRound, assess
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.segment_files import CLEANED
from raftlog.testing.simulation.memory_files import MemoryFiles

RECORD_COUNT = 9
KEY_COUNT = 2


class Unthrottled:
    async def spend(self, size_bytes: int) -> None: ...


class KeepsNames(random.Random):
    """Lets a power loss keep so many changes of names, and every write."""

    count = 0

    def randint(self, _low: int, high: int) -> int:
        return min(self.count, high)

    def random(self) -> float:
        return 0.5


def compact(log: Log, files: MemoryFiles) -> None:
    dirt = run(assess(log, cleaned_offset=0, stable_offset=log.log_end_offset, now_ms=T0))
    cleaning = CompactionRound(
        log, dirt, files=files, clock=ManualClock(), throttle=Unthrottled(), map_bytes_max=1 << 20
    )
    run(cleaning.run())


def delete_first(log: Log, files: MemoryFiles) -> None:
    log.segments.on_deleted = lambda _segment, _delay_ms: None
    log.segments.delete_oldest(1)
    files.sync_directory(log.directory)


def replace_by_nothing(log: Log, files: MemoryFiles) -> None:
    """Compact away all records of two segments. A start then finds no swap for the second one."""
    cleaned = log.segments.new_segment(0)
    cleaned.stage = CLEANED
    cleaned.create()
    cleaned.seal = cleaned.seal_at(log.segments.bases[2])
    run(cleaned.sync_all())
    assert run(log.replace_segments(cleaned, log.segments.from_offset(0)[:2]))
    files.sync_directory(log.directory)


def crashed_disks(files: MemoryFiles, work: Callable[[], object]) -> list[MemoryFiles]:
    """Return a disk for each set of names that a crash during `work` can leave."""
    disks: dict[tuple[str, ...], MemoryFiles] = {}

    def before(operation: str, path: str) -> None:
        if operation != "sync_directory":
            return
        files.on_operation = None
        rng = KeepsNames()
        for count in range(len(files._name_changes) + 1):
            rng.count = count
            disk = copy.deepcopy(files)
            disk.crash(rng)
            disks.setdefault(tuple(disk.list(path)), disk)
        files.on_operation = before

    files.on_operation = before
    work()
    return list(disks.values())


@pytest.mark.parametrize("change", [compact, replace_by_nothing, delete_first])
def test_a_start_finds_no_damage(change: Callable[[Log, MemoryFiles], None]) -> None:
    files = MemoryFiles(wall_ms=lambda: T0)
    log = new_log(files, segment_bytes=250, cleanup_policy=("compact",), index_interval_bytes=0)
    for number in range(RECORD_COUNT):
        append(log, encode_batch([Record(0, T0, b"%d" % (number % KEY_COUNT), b"value")]))
    run(log.flush())
    newest = decode_records(read_all(log))[-KEY_COUNT:]

    disks = crashed_disks(files, lambda: change(log, files))

    assert len(disks) > 5
    for disk in disks:
        names = disk.list(log.directory)
        opened = open_log(disk, recovery_point=RECORD_COUNT)
        assert not opened.damage.rebuilt, names
        assert decode_records(read_all(opened))[-KEY_COUNT:] == newest
        for segment, _ in opened.segments.rolled():
            assert segment.seal is not None, names
            assert segment.seal.size_bytes == segment.size_bytes, names
