"""Logs that are opened after some of their files were cut or removed."""

from __future__ import annotations

from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds
from raftlog.node.storage.segments.segment_files import CHECKSUMS_SUFFIX
from raftlog.testing.simulation.memory_files import MemoryFiles
from raftlog.testing.simulation.virtual_time import run
from tests.node.storage.storage_helpers import NAME, ManualClock, append, batch, config_of, new_log

SEGMENT_BYTES = 1024


async def filled(files: MemoryFiles, *epochs: int) -> Log:
    """Return a flushed log with one record for each epoch. Three of them fill a segment."""
    log = new_log(files, segment_bytes=SEGMENT_BYTES)
    for epoch in epochs:
        append(log, batch(bytes(230)), epoch=epoch)
    await log.flush()
    return log


async def after_a_crash(files: MemoryFiles, log: Log, *, recovery_point: int) -> Log:
    return await Log.open(
        PartitionDirectory(OpenFiles(files), log.directory),
        topic_partition=NAME,
        config=config_of(segment_bytes=SEGMENT_BYTES),
        clock=ManualClock(),
        bounds=RecoveryBounds(recovery_point=recovery_point),
    )


def test_a_segment_that_is_cut_short_keeps_its_leader_epochs() -> None:
    async def main() -> None:
        files = MemoryFiles()
        log = await filled(files, 0, 0, 0, 0, 1, 1, 2)
        segment = log.segments.holding(3)
        segment.file.truncate(0)
        reopened = await after_a_crash(files, log, recovery_point=6)
        assert reopened.epochs.entries() == [(0, 0), (1, 4), (2, 6)]
        assert [found.offsets for found in reopened.damage.ranges] == [range(3, 6)]

    run(main())


def test_a_lost_first_segment_is_noticed_if_the_rest_is_empty() -> None:
    async def main() -> None:
        files = MemoryFiles()
        log = await filled(files, 0, 0, 0, 0)
        files.remove(log.segments.holding(0).path())
        log.segments.active.file.truncate(0)
        reopened = await after_a_crash(files, log, recovery_point=4)
        assert reopened.check_chain(0).holes == [range(3)]

    run(main())


def test_a_scrub_replaces_the_checksums_of_a_segment_that_a_start_has_checked() -> None:
    async def main() -> None:
        files = MemoryFiles()
        log = await filled(files, 0)
        path = log.segments.active.path(CHECKSUMS_SUFFIX)
        files.open(path, create=True).write_at(0, (bytes(8),))
        reopened = await after_a_crash(files, log, recovery_point=0)
        segment = reopened.segments.active
        assert segment.has_stale_index_files
        found = await reopened.inspect(segment)
        assert not [file async for file in reopened.rebuild_segment_files(segment, found)]
        segment.load_checksums()  # It raises ValueError for a damaged file.

    run(main())


def test_a_start_after_a_crash_replaces_the_torn_checksums_of_a_closed_segment() -> None:
    async def main() -> None:
        files = MemoryFiles()
        log = await filled(files, 0, 0, 0, 0)
        files.replace(log.segments.holding(0).path(CHECKSUMS_SUFFIX), bytes(8))
        reopened = await after_a_crash(files, log, recovery_point=4)
        assert not reopened.damage.rebuilt
        reopened.segments.holding(0).load_checksums()  # It raises ValueError for a damaged file.

    run(main())


def test_checksums_that_a_crash_has_torn_cause_no_report_about_the_txnindex() -> None:
    async def main() -> None:
        files = MemoryFiles()
        log = await filled(files, 0)
        log.segments.add_aborted(AbortedTransaction(7, 0, 0, 1))
        log.roll()
        append(log, batch(b"x"))
        await log.flush()
        files.replace(log.segments.holding(0).path(CHECKSUMS_SUFFIX), bytes(8))
        reopened = await after_a_crash(files, log, recovery_point=2)
        assert not reopened.damage.rebuilt

    run(main())


def test_a_scrub_replaces_damaged_checksums_beside_an_unflushed_abort() -> None:
    async def main() -> None:
        files = MemoryFiles()
        await (await filled(files, 0)).close()
        path = "/data/flights-3/00000000000000000000.raftlog-checksums"
        files.replace(path, bytes(8))
        log = await Log.open(
            PartitionDirectory(OpenFiles(files), "/data/flights-3"),
            topic_partition=NAME,
            config=config_of(),
            clock=ManualClock(),
            bounds=RecoveryBounds(recovery_point=1, clean_shutdown=True),
        )
        segment = log.segments.active
        found = await log.inspect(segment)
        log.segments.add_aborted(AbortedTransaction(7, 0, 1, 2))

        assert not [file async for file in log.rebuild_segment_files(segment, found)]
        segment.load_checksums()  # It raises ValueError for a damaged file.

    run(main())
