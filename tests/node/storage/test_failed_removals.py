"""A disk error while records are truncated or deleted is reported, and costs no other records."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import cast

import pytest
from storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    append,
    batch,
    config_of,
    new_log,
    open_log,
    read_all,
    settings_for,
)

from raftlog.base.environment import Environment, Network
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_files import MemoryFiles

SEGMENT_BYTES = 100  # Each batch gets a segment of its own.
CONFIG = config_of(segment_bytes=SEGMENT_BYTES, file_delete_delay_ms=0)
BACKGROUND_S = 5  # Virtual time in which a directory does its background work.


def refuse(files: MemoryFiles, refused: str, suffix: str) -> None:
    """Fail this operation on each path that ends with `suffix`."""

    def fail(operation: str, path: str) -> None:
        if operation == refused and path.endswith(suffix):
            raise StorageError(f"can't {operation} {path}: Input/output error")

    files.on_operation = fail


def filled(log: Log) -> Log:
    for _ in range(4):
        append(log, batch())
    return log


async def opened(files: MemoryFiles) -> LogManager:
    environment = Environment(ManualClock(), random.Random(5), files, cast(Network, None))
    manager = LogManager(environment, settings_for("/data"))
    await manager.open("cluster", 1)
    return manager


async def with_flushed_log(files: MemoryFiles) -> tuple[LogManager, Log]:
    manager = await opened(files)
    log = filled(manager.create(NAME, TOPIC_ID, CONFIG))
    await log.flush_completely()
    await asyncio.sleep(BACKGROUND_S)
    return manager, log


async def restarted(manager: LogManager, files: MemoryFiles) -> LogManager:
    """Kill the process, and start another one with a disk that works."""
    files.on_operation = None
    manager.abandon()
    return await opened(files)


def deleted_files(files: MemoryFiles) -> list[str]:
    return [name for name in files.list(f"/data/{NAME}") if name.endswith(".log.deleted")]


def deleted_logs(files: MemoryFiles) -> list[str]:
    return [name for name in files.list("/data") if name.endswith("-delete")]


# --- truncation -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("truncate", "operation", "suffix"),
    [
        pytest.param(lambda log: log.truncate_to(1), "remove", "2.log", id="later segment"),
        pytest.param(lambda log: log.truncate_to(1), "truncate", "1.log", id="last segment"),
        pytest.param(
            lambda log: log.truncate_fully_and_start_at(9), "remove", "1.log", id="whole log"
        ),
    ],
)
def test_a_failed_truncation_stops_appends_and_leaves_no_gap(
    truncate: Callable[[Log], None], operation: str, suffix: str
) -> None:
    files = MemoryFiles()
    log = filled(new_log(files, segment_bytes=SEGMENT_BYTES))
    written = read_all(log)
    refuse(files, operation, suffix)
    with pytest.raises(KafkaStorageError, match="Input/output error"):
        truncate(log)

    files.on_operation = None
    with pytest.raises(KafkaStorageError, match="Input/output error"):
        append(log, batch())
    log.abandon()
    reopened = open_log(files)
    assert reopened.log_end_offset >= 2
    assert written.startswith(read_all(reopened))


@pytest.mark.parametrize(
    ("operation", "suffix"),
    [("remove", "0.log"), ("open", "9.log")],
    ids=["last removal", "new segment"],
)
def test_a_log_that_is_left_without_segments_is_not_closed_cleanly(
    operation: str, suffix: str
) -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, log = await with_flushed_log(files)
        refuse(files, operation, suffix)
        with pytest.raises(KafkaStorageError, match="Input/output error"):
            log.truncate_fully_and_start_at(9)

        files.on_operation = None
        await manager.close()
        assert not files.exists(f"/data/{checkpoints.CLEAN_SHUTDOWN}")

    virtual_time.run(main())


def test_a_crash_during_an_announced_truncation_does_not_look_like_a_loss() -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, log = await with_flushed_log(files)
        async with log.announced_cut(1):
            log.truncate_to(1)
            manager = await restarted(manager, files)
        assert manager.logs[NAME].log_end_offset == 1
        assert manager.directories[0].findings.untrusted_logs == []

    virtual_time.run(main())


def test_a_truncation_does_not_begin_if_its_announcement_fails() -> None:
    async def main() -> None:
        files = MemoryFiles()
        _, log = await with_flushed_log(files)
        refuse(files, "write", checkpoints.RECOVERY_POINTS)
        with pytest.raises(StorageError, match="Input/output error"):
            async with log.announced_cut(1):
                pytest.fail("the checkpoint still promises the records")

    virtual_time.run(main())


# --- retention ------------------------------------------------------------------------------------


def test_retention_stops_at_a_segment_that_it_cannot_remove() -> None:
    files = MemoryFiles()
    log = filled(new_log(files, segment_bytes=SEGMENT_BYTES))
    log.advance_log_start(3)
    refuse(files, "remove", "1.log")
    with pytest.raises(KafkaStorageError, match="Input/output error"):
        log.delete_old_segments(T0, log.log_end_offset)

    names = [name for name in files.list(log.directory) if name.endswith(".log")]
    assert [int(name.removesuffix(".log")) for name in names] == [1, 2, 3]


def test_deleted_segments_stay_until_the_checkpoint_has_the_new_start() -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, log = await with_flushed_log(files)
        refuse(files, "write", checkpoints.LOG_STARTS)
        log.advance_log_start(2)
        log.delete_old_segments(T0, log.log_end_offset)
        await asyncio.sleep(BACKGROUND_S)
        assert manager.offline
        assert len(deleted_files(files)) == 2

        manager = await restarted(manager, files)
        assert manager.logs[NAME].log_end_offset == 4
        assert manager.directories[0].broken_chains == {}

    virtual_time.run(main())


def test_retention_needs_no_room_for_its_marker() -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, log = await with_flushed_log(files)
        refuse(files, "open", ".last.deleted")
        log.advance_log_start(2)
        assert log.delete_old_segments(T0, log.log_end_offset) == 2

        manager = await restarted(manager, files)
        assert not manager.directories[0].broken_chains
        assert manager.logs[NAME].local_start_offset == 2

    virtual_time.run(main())


def test_a_deleted_segment_that_cannot_be_removed_goes_at_the_next_start(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, log = await with_flushed_log(files)
        refuse(files, "remove", "0.log.deleted")
        log.advance_log_start(2)
        log.delete_old_segments(T0, log.log_end_offset)
        await asyncio.sleep(BACKGROUND_S)
        assert not manager.offline
        assert len(deleted_files(files)) == 1
        assert "stay on disk until the next start" in caplog.text

        manager = await restarted(manager, files)
        assert deleted_files(files) == []
        assert manager.logs[NAME].local_start_offset == 2

    virtual_time.run(main())


# --- deleted logs ---------------------------------------------------------------------------------


def test_a_deleted_log_keeps_its_files_until_the_checkpoint_has_dropped_it() -> None:
    """The renamed directory tells the next start that the log was deleted, and not lost."""

    async def main() -> None:
        files = MemoryFiles()
        manager, _ = await with_flushed_log(files)
        refuse(files, "write", checkpoints.RECOVERY_POINTS)
        files.sync_delay = lambda _: asyncio.sleep(0.1)  # A removal that does not wait comes first.
        manager.delete(NAME)
        await asyncio.sleep(BACKGROUND_S)
        assert manager.offline
        assert len(deleted_logs(files)) == 1

        manager = await restarted(manager, files)
        assert manager.directories[0].vanished == {}
        await asyncio.sleep(BACKGROUND_S)
        assert deleted_logs(files) == []

    virtual_time.run(main())


def test_a_deleted_log_that_cannot_be_removed_goes_at_the_next_start(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, _ = await with_flushed_log(files)
        refuse(files, "remove", "2.log")
        manager.delete(NAME)
        await asyncio.sleep(BACKGROUND_S)
        assert not manager.offline
        assert "stays on disk until the next start" in caplog.text

        manager = await restarted(manager, files)
        await asyncio.sleep(BACKGROUND_S)
        assert NAME not in manager.logs
        assert deleted_logs(files) == []

    virtual_time.run(main())


def test_a_log_stays_whole_if_the_rename_for_its_deletion_fails() -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager, _ = await with_flushed_log(files)
        refuse(files, "rename", "-delete")
        manager.delete(NAME)
        assert manager.offline
        with pytest.raises(KafkaStorageError, match="all log directories failed"):
            manager.create(TopicPartition("other", 0), TOPIC_ID, CONFIG)

        manager = await restarted(manager, files)
        assert manager.logs[NAME].log_end_offset == 4

    virtual_time.run(main())


# --- accepted losses ------------------------------------------------------------------------------


def test_an_acceptance_is_used_up_only_after_the_loss_is_recorded() -> None:
    acceptance = f"/data/{inventory.ACCEPTANCE}"

    async def main() -> None:
        files = MemoryFiles()
        manager = await opened(files)
        files.replace(acceptance, b"")
        refuse(files, "write", "")
        await manager.log_trust.accept([NAME])
        assert manager.offline
        assert files.exists(acceptance)

        manager = await restarted(manager, files)
        await manager.log_trust.accept([NAME])
        assert not files.exists(acceptance)
        manager = await restarted(manager, files)
        assert NAME in manager.log_trust.untrusted

    virtual_time.run(main())


def test_an_acceptance_that_cannot_be_removed_takes_the_directory_offline() -> None:
    """Otherwise it would accept the next loss, too."""

    async def main() -> None:
        files = MemoryFiles()
        manager = await opened(files)
        files.replace(f"/data/{inventory.ACCEPTANCE}", b"")
        refuse(files, "remove", inventory.ACCEPTANCE)
        await manager.log_trust.accept([NAME])
        assert manager.offline
        assert not manager.log_trust.is_accepted()

    virtual_time.run(main())
