"""Which journal a start replays, and what it concludes from it."""

import asyncio

import pytest

from raftlog.node.storage.side_files import inventory
from tests.node.storage.storage_helpers import NAME, append, batch
from tests.simulation.one_log.journal_sweep import (
    SEGMENT,
    History,
    LosesWrites,
    check,
    flip,
    start,
    values_of,
)

BATCH_BYTES = len(batch(bytes(300)))


def cut_power(history: History) -> None:
    history.manager.abandon()
    history.files.crash(LosesWrites(False))


@pytest.mark.parametrize("operation", ["compact", "create_alike"])
def test_a_second_pass_after_a_clean_stop_gives_the_newer_records(operation: str, caplog) -> None:
    async def run() -> None:
        history = History()
        files = history.files
        await history.begin()
        first_pass = {path: files.read(path) for path in files._names}
        await getattr(history, f"do_{operation}")()
        expected = await values_of(history.log)
        history.manager.log_trust.broker_epoch = 5
        await history.manager.log_trust.save()
        await history.manager.close(broker_epoch=5)
        for path in first_pass.keys() - files._names.keys():
            files.replace(path, first_pass[path])

        manager = await start(files)
        assert await values_of(manager.logs[NAME]) == expected
        assert manager.directories[0].findings.was_closed_cleanly
        assert ".v1 is ignored" in caplog.text
        manager.abandon()

    asyncio.run(run())


@pytest.mark.parametrize("fault", ["inventory", "topic id", "offset", "value"])
def test_one_damaged_file_does_not_prevent_the_replay(fault: str) -> None:
    async def run() -> None:
        history = History()
        files = history.files
        await history.begin()
        await history.log.flush()
        await history.manager.checkpoint_recovery_points()
        await history.write(count=2)
        cut_power(history)
        if fault == "inventory":
            files.remove(f"/a/{inventory.INVENTORY}")
        elif fault == "topic id":
            flip(files, f"/a/{NAME}/partition.metadata", -2)
        else:
            flip(files, SEGMENT, -BATCH_BYTES + (7 if fault == "offset" else 100))
        await check(files, history.promises)

    asyncio.run(run())


@pytest.mark.parametrize(
    ("size_bytes", "high_watermark", "is_trusted"),
    [(BATCH_BYTES, 1, True), (BATCH_BYTES, 2, False), (BATCH_BYTES + 70, 0, False)],
)
def test_a_log_that_ends_before_its_entries_is_untrusted_unless_a_truncation_explains_it(
    size_bytes: int, high_watermark: int, is_trusted: bool
) -> None:
    async def run() -> None:
        history = History()
        await history.begin()
        await history.manager.directories[0].checkpoint_high_watermarks({NAME: high_watermark})
        cut_power(history)
        history.files.replace(SEGMENT, history.files.read(SEGMENT)[:size_bytes])
        manager = await start(history.files)
        assert (NAME not in manager.log_trust.untrusted) == is_trusted
        assert not inventory.read(history.files, "/a").durable_ends
        manager.abandon()

    asyncio.run(run())


@pytest.mark.parametrize("number", range(4))
def test_a_bad_batch_keeps_a_leader_epoch_that_no_file_has(number: int) -> None:
    async def run() -> None:
        history = History()
        await history.begin()
        log = history.log
        await log.flush()
        await history.manager.checkpoint_recovery_points()
        position = log.segments.active.size_bytes + number * BATCH_BYTES + 100
        for epoch in (2, 2, 3, 5):
            append(log, batch(bytes(300)), epoch=epoch)
        await log.sync_later()
        append(log, batch(b"in the journal"), epoch=5)
        await log.settle()
        cut_power(history)
        flip(history.files, SEGMENT, position)

        manager = await start(history.files)
        assert manager.logs[NAME].log_end_offset == log.log_end_offset
        assert manager.logs[NAME].epochs.entries() == log.epochs.entries()
        manager.abandon()

    asyncio.run(run())
