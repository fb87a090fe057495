"""The log directories: identity, restarts, creating and deleting logs, failures."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest
from storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    batch,
    config_of,
    new_log,
    read_whole,
    run,
    settings_for,
)

from raftlog.base.environment import Environment, Network
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import TopicPartition, format_uuid
from raftlog.base.protocol.batches import iterate_batches
from raftlog.node.storage.directories import directory
from raftlog.node.storage.disk import file_systems
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.checkpoints import MetaProperties, parse_offsets
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.waiting import until

pytestmark = pytest.mark.failover

CLUSTER = "flights-cluster"
CONFIG = config_of(segment_bytes=1024)


def manager_in(directory: Path, **texts: str) -> LogManager:
    environment = Environment(ManualClock(), random.Random(5), OsFiles(), cast(Network, None))
    return LogManager(
        environment,
        settings_for(str(directory), **{"log_flush_offset_checkpoint_interval_ms": "10", **texts}),
    )


@asynccontextmanager
async def opened(directory: Path) -> AsyncIterator[LogManager]:
    manager = manager_in(directory)
    await manager.open(CLUSTER, 1)
    try:
        yield manager
    finally:
        await manager.close()


async def fill(manager: LogManager, name: TopicPartition = NAME, *, count: int = 30) -> bytes:
    log = manager.create(name, TOPIC_ID, CONFIG)
    for _ in range(count):
        log.append_as_leader(batch(b"x" * 100), leader_epoch=1, now_ms=T0)
    return await read_whole(log)


def open_fails(directory: Path, *, cluster_id: str = CLUSTER, node_id: int = 1) -> str:
    """Return the error message, which must have one line."""

    async def attempt() -> str:
        manager = manager_in(directory)
        with pytest.raises(StorageError) as caught:
            await manager.open(cluster_id, node_id)
        return str(caught.value)

    line = run(attempt())
    assert "\n" not in line
    return line


def test_a_recreated_topic_does_not_inherit_checkpoints(tmp_path: Path) -> None:
    """Otherwise a restarted replica would use the old topic's high watermark and recovery point."""

    async def first() -> None:
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        await manager.checkpoint_high_watermarks({NAME: 17})
        await manager.logs[NAME].flush()
        recovery_points = tmp_path / checkpoints.RECOVERY_POINTS
        await until(lambda: recovery_points.exists() and b" 30" in recovery_points.read_bytes())
        manager.delete(NAME)
        manager.create(NAME, uuid.UUID(int=9), CONFIG)
        manager.abandon()

    async def second() -> None:
        async with opened(tmp_path) as manager:
            assert NAME in manager.logs
            assert manager.high_watermarks == {}
            assert manager.logs[NAME].flusher.recovery_point == 0

    run(first())
    run(second())


@pytest.mark.parametrize("file", [checkpoints.RECOVERY_POINTS, checkpoints.LOG_STARTS])
def test_a_checkpoint_that_waits_for_its_turn_leaves_out_a_recreated_topic(
    tmp_path: Path, file: str
) -> None:
    """The old offsets would get the new topic's tag. After a crash they would hide its records."""

    async def main() -> None:
        async with opened(tmp_path) as manager:
            (logs,) = manager.directories
            await fill(manager)
            await manager.logs[NAME].flush()
            manager.logs[NAME].advance_log_start(20)
            write = (
                logs.checkpoint_log_starts
                if file == checkpoints.LOG_STARTS
                else logs.checkpoint_recovery_points
            )
            written = []
            replace_later = logs._files.replace_later

            async def watched(path: str, content: bytes) -> None:
                if path.endswith(file):
                    written.append(parse_offsets(content.decode()).get(NAME, 0))
                await replace_later(path, content)

            async with logs._checkpointing, logs._checkpoints._writing:
                pass  # Earlier writes have ended.
            async with logs._checkpoints._writing:
                writing = asyncio.ensure_future(write())
                await asyncio.sleep(0)
                manager.delete(NAME)
                manager.create(NAME, uuid.UUID(int=9), CONFIG)
                logs._files.replace_later = watched
            await writing
            assert not any(written)

    run(main())


def test_a_clean_restart(tmp_path: Path) -> None:
    async def first() -> tuple[bytes, uuid.UUID]:
        async with opened(tmp_path) as manager:
            expected = await fill(manager)
            await manager.checkpoint_high_watermarks({NAME: 17})
            log = manager.logs[NAME]
            log.advance_log_start(3)
            return expected, manager.directories[0].id

    async def second(expected: bytes, directory_id: uuid.UUID) -> None:
        async with opened(tmp_path) as manager:
            assert manager.directories[0].id == directory_id
            assert manager.high_watermarks == {NAME: 17}
            log = manager.get(NAME)
            assert log is not None
            assert (
                log.topic_id,
                log.local_start_offset,
                log.log_end_offset,
                log.flusher.recovery_point,
            ) == (TOPIC_ID, 3, 30, 30)
            assert expected.endswith(await read_whole(log))
            assert not (tmp_path / ".kafka_cleanshutdown").exists()

    expected, directory_id = run(first())
    assert (tmp_path / ".kafka_cleanshutdown").exists()
    assert (tmp_path / "recovery-point-offset-checkpoint").read_text().split() == [
        "0",
        "1",
        "flights",
        "3",
        "30",
    ]
    assert (tmp_path / "replication-offset-checkpoint").read_text().split() == [
        "0",
        "1",
        "flights",
        "3",
        "17",
    ]
    assert (tmp_path / "log-start-offset-checkpoint").read_text().split() == [
        "0",
        "1",
        "flights",
        "3",
        "3",
    ]
    run(second(expected, directory_id))


def test_a_clean_shutdown_notes_the_epoch_of_the_broker(tmp_path: Path) -> None:
    """By it the controller knows that the restarted broker has lost nothing."""

    async def start(*, broker_epoch: int | None) -> int:
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        if broker_epoch is None:
            manager.abandon()
        else:
            await manager.close(broker_epoch=broker_epoch)
        return manager.closed_in

    assert [run(start(broker_epoch=epoch)) for epoch in (7, None, 9, 9)] == [-1, 7, -1, 9]
    (tmp_path / ".kafka_cleanshutdown").write_text("")  # Of Kafka 3.
    assert run(start(broker_epoch=1)) == -1


def test_a_directory_that_fails_at_startup_keeps_its_clean_shutdown() -> None:
    files = MemoryFiles()
    environment = Environment(ManualClock(), random.Random(5), files, cast(Network, None))
    settings = settings_for("/a,/b")

    def fail_in_log(_operation: str, path: str) -> None:
        if path.startswith(f"/b/{NAME}"):
            raise StorageError(f"{path}: Input/output error")

    async def main() -> None:
        manager = LogManager(environment, settings)
        await manager.open(CLUSTER, 1)
        manager.directories[1].create(NAME, TOPIC_ID, CONFIG)
        await manager.close(broker_epoch=7)

        files.on_operation = fail_in_log
        manager = LogManager(environment, settings)
        await manager.open(CLUSTER, 1)
        assert [directory.path for directory in manager.offline] == ["/b"]
        assert manager.closed_in == 7
        manager.abandon()

    run(main())


def test_the_mark_of_an_earlier_process_is_no_clean_shutdown(tmp_path: Path) -> None:
    mark = tmp_path / checkpoints.CLEAN_SHUTDOWN

    async def register_and_stop(broker_epoch: int) -> tuple[bool, int]:
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        manager.log_trust.broker_epoch = broker_epoch
        await manager.log_trust.save()
        await manager.close(broker_epoch=broker_epoch)
        return manager.directories[0].findings.was_closed_cleanly, manager.closed_in

    run(register_and_stop(7))
    old_mark = mark.read_bytes()
    assert run(register_and_stop(9)) == (True, 7)
    mark.write_bytes(old_mark)
    assert run(register_and_stop(11)) == (False, -1)


def test_a_directory_that_fails_while_it_is_closed_is_not_marked_clean() -> None:
    async def main() -> None:
        files = MemoryFiles()
        environment = Environment(ManualClock(), random.Random(5), files, cast(Network, None))
        manager = LogManager(environment, settings_for("/data"))
        await manager.open(CLUSTER, 1)
        await fill(manager)

        async def fail_at_a_checkpoint(path: str) -> None:
            if path.endswith(checkpoints.TOPIC_IDS):
                manager.directories[0].fail(StorageError("input/output error"))

        files.sync_delay = fail_at_a_checkpoint
        await manager.close()
        assert manager.directories[0].failure is not None
        assert not files.exists(f"/data/{checkpoints.CLEAN_SHUTDOWN}")

    run(main())


@pytest.mark.parametrize("is_disk_gone", [False, True], ids="is_disk_gone={}".format)
def test_a_flush_takes_a_missing_segment_for_damage(tmp_path: Path, is_disk_gone: bool) -> None:
    async def main() -> None:
        files = OsFiles()
        log = new_log(files, str(tmp_path / "flights-3"), segment_bytes=1024)
        for _ in range(10):
            log.append_as_leader(batch(b"x" * 100), leader_epoch=1, now_ms=T0)
        first, end_offset = log.segments.rolled()[0]
        log.segments.close()
        if is_disk_gone:
            files.remove_tree(log.directory)
            with pytest.raises(KafkaStorageError):
                await log.flush()
        else:
            files.remove(first.path())
            await log.flush()
            assert [found.offsets for found in log.damage.ranges] == [range(end_offset)]
        assert log.failed == is_disk_gone
        log.abandon()

    run(main())


@pytest.mark.parametrize("preallocate", [False, True], ids="preallocate={}".format)
@pytest.mark.parametrize("lost_count", [0, 3], ids="lost_count={}".format)
def test_an_append_takes_a_missing_active_segment_for_damage(
    tmp_path: Path, lost_count: int, preallocate: bool
) -> None:
    async def main() -> None:
        files = OsFiles()
        log = new_log(
            files, str(tmp_path / "flights-3"), segment_bytes=4096, preallocate=preallocate
        )
        for _ in range(lost_count):
            log.append_as_leader(batch(b"lost"), leader_epoch=1, now_ms=T0)
        log.segments.close()
        files.remove(log.segments.active.path())

        appended = log.append_as_leader(batch(b"kept"), leader_epoch=1, now_ms=T0)
        assert await log.sync_later()
        await log.flush()

        assert appended.first_offset == log.segments.active.base_offset == lost_count
        assert b"kept" in bytes(log.segments.active.file.read_at(0, appended.size_bytes))
        assert [offset for found in log.damage.ranges for offset in found.offsets] == [
            *range(lost_count)
        ]
        assert not log.failed
        log.abandon()

    run(main())


def test_an_append_fails_the_log_if_its_directory_is_gone(tmp_path: Path) -> None:
    files = OsFiles()
    log = new_log(files, str(tmp_path / "flights-3"))
    log.segments.close()
    files.remove_tree(log.directory)
    with pytest.raises(KafkaStorageError):
        log.append_as_leader(batch(b"x"), leader_epoch=1, now_ms=T0)
    assert log.failed


def test_a_killed_process_loses_no_records(tmp_path: Path) -> None:
    async def killed() -> bytes:
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        expected = await fill(manager)
        manager.abandon()
        return expected

    async def again(expected: bytes) -> None:
        async with opened(tmp_path) as manager:
            assert await read_whole(manager.logs[NAME]) == expected

    run(again(run(killed())))


def memory_manager(files: MemoryFiles) -> LogManager:
    return LogManager(
        Environment(ManualClock(), random.Random(5), files, cast(Network, None)),
        settings_for("/data"),
    )


def reopened(files: MemoryFiles) -> Log:
    async def main() -> Log:
        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        return manager.logs[NAME]

    return run(main())


@pytest.mark.parametrize("lost", [False, True], ids="lost={}".format)
def test_a_cut_log_is_checked_from_the_cut_on_after_a_crash(lost: bool) -> None:
    """The checkpoints of the longer log must not vouch for the records that were written later."""

    async def main(files: MemoryFiles) -> None:
        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        log = manager.logs[NAME]
        await log.flush()
        log.advance_log_start(20)
        await manager.checkpoint_log_starts()
        await manager.checkpoint_high_watermarks({NAME: 25})
        await manager.directories[0]._checkpoint_logs()
        log.truncate_to(8)
        await log.flush()  # As a follower does. Nothing else has its turn before the crash.
        for _ in range(20):
            log.append_as_leader(batch(b"y" * 100), leader_epoch=2, now_ms=T0)
        assert len([base for base in log.segments.bases if 8 < base < 30]) > 1
        manager.abandon()

    for seed in range(20):
        files = MemoryFiles()
        run(main(files))
        if lost:
            files.crash(random.Random(seed))
        log = reopened(files)
        found = [header.base_offset for header, _ in iterate_batches(run(read_whole(log)))]
        assert found == list(range(8, log.log_end_offset)), f"seed {seed}"
        assert lost or log.log_end_offset == 28
        assert not found or log.epochs.entries() == [(2, 8)]
        high_watermark = parse_offsets(files.read("/data/replication-offset-checkpoint").decode())[
            NAME
        ]
        assert high_watermark == 8


def test_the_epochs_on_disk_fit_to_the_log_start_on_disk() -> None:
    async def main(files: MemoryFiles) -> None:
        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        log = manager.create(NAME, TOPIC_ID, CONFIG)
        for epoch in range(30):
            log.append_as_leader(batch(b"x" * 100), leader_epoch=epoch, now_ms=T0)
        log.advance_log_start(4)
        await log.flush()
        manager.abandon()

    files = MemoryFiles()
    run(main(files))
    log = reopened(files)
    assert log.local_start_offset == 4
    assert log.epochs.entries() == [(epoch, epoch) for epoch in range(4, 30)]


def test_deleted_records_stay_deleted_if_a_power_loss_brings_back_their_segments(
    tmp_path: Path,
) -> None:
    """File systems such as btrfs may lose a rename in a partition's directory, but keep the
    checkpoints that were written after it.
    """

    async def delete() -> int:
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        log = manager.logs[NAME]
        log.advance_log_start(log.segments.bases[2])
        assert log.delete_old_segments(T0, 30) == 2
        await manager.checkpoint_log_starts()
        manager.abandon()
        return log.local_start_offset

    async def again(start_offset: int) -> None:
        async with opened(tmp_path) as manager:
            assert manager.logs[NAME].segments.bases[0] == 0
            assert manager.logs[NAME].local_start_offset == start_offset

    start_offset = run(delete())
    for path in (tmp_path / str(NAME)).glob("*.deleted"):
        path.rename(path.with_suffix(""))
    run(again(start_offset))


def test_rolled_segments_are_flushed_in_the_background(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with opened(tmp_path) as manager:
            await fill(manager)
            await until(
                lambda: (
                    manager.logs[NAME].flusher.recovery_point == 30
                    and (tmp_path / checkpoints.RECOVERY_POINTS).exists()
                )
            )

    run(scenario())


def test_flush_ms(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "FLUSH_CHECK_INTERVAL_MS", 10)

    async def main() -> None:
        async with opened(tmp_path) as manager:
            log = manager.create(NAME, TOPIC_ID, config_of(flush_ms=0))
            patient = manager.create(TopicPartition("patient", 0), TOPIC_ID, CONFIG)
            for each in (log, patient):
                each.append_as_leader(batch(b"x"), leader_epoch=1, now_ms=T0)
            await until(lambda: log.flusher.recovery_point == 1)
            assert patient.flusher.recovery_point == 0

    run(main())


def test_producers_expire_on_a_node_that_is_always_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "PRODUCER_CHECK_INTERVAL_MS", 10)

    async def main() -> None:
        manager = manager_in(
            tmp_path,
            log_flush_offset_checkpoint_interval_ms="1000",
            producer_id_expiration_ms="60000",
        )
        await manager.open(CLUSTER, 1)
        log = manager.create(NAME, TOPIC_ID, CONFIG)
        log.append_as_leader(
            batch(producer_id=5, producer_epoch=0, base_sequence=0), leader_epoch=1, now_ms=T0
        )
        cast(ManualClock, manager.directories[0]._environment.clock).now_ms += 60_000

        def is_expired() -> bool:
            log.append_as_leader(batch(), leader_epoch=1, now_ms=T0)
            log.roll()
            return log.producers.get(5) is None

        await until(is_expired)
        await manager.close()

    run(main())


def test_files_of_deleted_segments_stay_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "FLUSH_CHECK_INTERVAL_MS", 10)
    config = config_of(segment_bytes=1024, retention_bytes=0, file_delete_delay_ms=500)

    def endings() -> list[str]:
        return sorted(
            path.name[20:]
            for path in (tmp_path / str(NAME)).iterdir()
            if path.name.startswith("0" * 20)
        )

    async def main() -> None:
        async with opened(tmp_path) as manager:
            clock = cast(ManualClock, manager.directories[0]._environment.clock)
            log = manager.create(NAME, TOPIC_ID, config)
            for _ in range(30):
                log.append_as_leader(batch(b"x" * 100), leader_epoch=1, now_ms=T0)
            assert log.delete_old_segments(T0, 30) > 2
            assert log.segments.size_bytes < 2048
            assert endings() == [
                ".index.deleted",
                ".log.deleted",
                ".raftlog-checksums.deleted",
                ".timeindex.deleted",
            ]
            deleted = list((tmp_path / str(NAME)).glob("*.log.deleted"))
            clock.now_ms += 499
            await manager.directories[0]._remove_due()
            assert all(path.exists() for path in deleted)
            clock.now_ms += 1
            await until(lambda: not any(path.exists() for path in deleted))
            assert log.delete_old_segments(T0, 30) == 0
            log.reconfigure(
                config_of(segment_bytes=1024, retention_bytes=0, file_delete_delay_ms=10**9)
            )
            for _ in range(30):
                log.append_as_leader(batch(b"x" * 100), leader_epoch=1, now_ms=T0)
            assert log.delete_old_segments(T0, 60) > 2

    async def again() -> None:
        assert list((tmp_path / str(NAME)).glob("*.log.deleted"))
        async with opened(tmp_path) as manager:
            assert not list((tmp_path / str(NAME)).glob("*.deleted"))
            assert manager.logs[NAME].log_end_offset == 60

    run(main())
    run(again())


def test_a_failed_directory_does_not_affect_the_others(tmp_path: Path) -> None:
    names = [TopicPartition("t", index) for index in range(6)]

    async def main() -> None:
        files = MemoryFiles()
        environment = Environment(ManualClock(), random.Random(5), files, cast(Network, None))
        settings = dataclasses.replace(
            settings_for("/a", log_flush_offset_checkpoint_interval_ms="10"), log_dirs=("/a", "/b")
        )
        manager = LogManager(environment, settings)
        failures: list[tuple[str, int]] = []
        manager.on_failure = lambda directory: failures.append(
            (str(directory.failure), len(directory.logs))
        )
        await manager.open(CLUSTER, 1)
        bad, good = manager.directories
        for name in names:
            await fill(manager, name, count=1)
        assert len(bad.logs) == len(good.logs) == 3
        assert sorted(manager.logs) == names
        logs = dict(manager.logs)

        def fail(operation: str, path: str) -> None:
            if path.startswith("/a/") and operation == "sync":
                raise StorageError(f"can't sync {path}: input/output error")

        files.on_operation = fail
        for name in names:
            manager.logs[name].roll()
        await until(
            lambda: (
                bad.failure is not None
                and all(log.flusher.recovery_point == 1 for log in good.logs.values())
            )
        )
        assert good.failure is None
        assert not bad.logs
        assert [("/a/" in problem, count) for problem, count in failures] == [(True, 3)]
        for name in names:
            if name in good.logs:
                await fill(manager, name, count=1)
            else:
                with pytest.raises(KafkaStorageError):
                    logs[name].append_as_leader(batch(), leader_epoch=1, now_ms=T0)
        assert (
            TopicPartition("new", 0)
            == manager.create(TopicPartition("new", 0), TOPIC_ID, CONFIG).topic_partition
        )
        assert TopicPartition("new", 0) in good.logs
        await manager.close()
        assert files.exists("/b/.kafka_cleanshutdown")
        assert not files.exists("/a/.kafka_cleanshutdown")
        files.on_operation = None
        manager = LogManager(environment, settings)
        await manager.open(CLUSTER, 1)
        assert [manager.logs[name].log_end_offset for name in names] == [
            2 if name in good.logs else 1 for name in names
        ]
        assert len({directory.id for directory in manager.directories}) == 2
        manager.abandon()

    run(main())


def test_meta_properties(tmp_path: Path) -> None:
    async def scenario() -> uuid.UUID:
        async with opened(tmp_path) as manager:
            return manager.directories[0].id

    directory_id = run(scenario())
    text = (tmp_path / "meta.properties").read_text()
    assert (
        text
        == f"cluster.id={CLUSTER}\ndirectory.id={format_uuid(directory_id)}\nnode.id=1\nversion=1\n"
    )
    assert MetaProperties.parse("#Sun Nov 22\n" + text) == (CLUSTER, 1, directory_id)


def test_the_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with opened(tmp_path):
            line = await asyncio.to_thread(open_fails, tmp_path)
            assert ".lock" in line
            assert "locked" in line

    run(scenario())
    assert "wrong cluster id" in open_fails(tmp_path, cluster_id="another")
    assert "wrong node id" in open_fails(tmp_path, node_id=2)
    path = tmp_path / "meta.properties"
    path.write_text("version=0\nbroker.id=1\n")
    assert str(path) in open_fails(tmp_path)
    path.unlink()
    run(scenario())  # And the lock was given back each time.


def test_checkpoints_of_0_bytes_are_empty(tmp_path: Path) -> None:
    """A full disk leaves such files, in Kafka as well."""

    async def write() -> bytes:
        async with opened(tmp_path) as manager:
            return await fill(manager)

    async def read() -> bytes:
        async with opened(tmp_path) as manager:
            assert manager.high_watermarks == {}
            return await read_whole(manager.logs[NAME])

    expected = run(write())
    for name in (
        checkpoints.RECOVERY_POINTS,
        checkpoints.HIGH_WATERMARKS,
        checkpoints.LOG_STARTS,
        f"{NAME}/{checkpoints.LEADER_EPOCHS}",
    ):
        (tmp_path / name).write_bytes(b"")
    assert run(read()) == expected


def test_a_path_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("")
    assert str(tmp_path / "data") in open_fails(tmp_path / "data")


def test_other_directories_are_ignored(tmp_path: Path) -> None:
    for name in ("__cluster_metadata-0", "lost+found", "flights-3.abc-delete"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "00000000000000000000.log").write_bytes(b"junk")

    async def scenario() -> None:
        async with opened(tmp_path) as manager:
            assert not manager.logs
            await until(lambda: not (tmp_path / "flights-3.abc-delete").exists())

    run(scenario())
    assert (tmp_path / "__cluster_metadata-0" / "00000000000000000000.log").read_bytes() == b"junk"
    assert (tmp_path / "lost+found").exists()


def test_deleting_and_creating_again(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with opened(tmp_path) as manager:
            await fill(manager)
            await manager.checkpoint_high_watermarks({NAME: 30})
            manager.delete(NAME)
            manager.delete(NAME)
            assert manager.get(NAME) is None
            assert NAME not in manager.high_watermarks
            other_id = uuid.UUID(int=4242)
            log = manager.create(NAME, other_id, CONFIG)
            assert (log.log_end_offset, log.topic_id) == (0, other_id)
            log.append_as_leader(batch(), leader_epoch=0, now_ms=T0)
            assert manager.create(NAME, other_id, CONFIG) is log
            # Of another topic: the old one is gone.
            assert manager.create(NAME, TOPIC_ID, CONFIG).log_end_offset == 0
            await until(lambda: not list(tmp_path.glob("*-delete")))

    run(scenario())


def test_many_deleted_logs_share_a_checkpoint_and_one_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [TopicPartition("many", index) for index in range(20)]
    remove_later = OsFiles.remove_later
    sync_names = directory.LogDirectory.sync_names
    removing: list[str] = []
    overlaps = []
    syncs = []

    async def watched_removal(files: OsFiles, path: str) -> None:
        overlaps.extend(removing)
        removing.append(path)
        await remove_later(files, path)
        removing.remove(path)

    async def watched_sync(log_directory: directory.LogDirectory) -> None:
        syncs.append(log_directory)
        await sync_names(log_directory)

    async def scenario() -> None:
        async with opened(tmp_path) as manager:
            for name in names:
                manager.create(name, TOPIC_ID, CONFIG)
            monkeypatch.setattr(OsFiles, "remove_later", watched_removal)
            monkeypatch.setattr(directory.LogDirectory, "sync_names", watched_sync)
            for name in names:
                manager.delete(name)
            await until(lambda: not list(tmp_path.glob("*-delete")))
            assert len(syncs) == 1
            assert not overlaps

    run(scenario())


def test_a_stray_log_keeps_its_files_and_is_not_opened_again(tmp_path: Path) -> None:
    async def scenario() -> bytes:
        async with opened(tmp_path) as manager:
            content = await fill(manager)
            manager.set_aside(NAME)
            manager.set_aside(NAME)
            assert manager.get(NAME) is None
        async with opened(tmp_path) as manager:
            assert not manager.logs
        return content

    content = run(scenario())
    (aside,) = tmp_path.glob("flights-3.*-stray")
    assert b"".join(path.read_bytes() for path in sorted(aside.glob("*.log"))) == content


def test_a_lost_topic_id_is_adopted(tmp_path: Path) -> None:
    async def scenario() -> None:
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        expected = await fill(manager)
        manager.abandon()
        (tmp_path / "flights-3" / "partition.metadata").write_bytes(b"")
        async with opened(tmp_path) as again:
            assert again.logs[NAME].topic_id.int == 0
            assert await read_whole(again.create(NAME, TOPIC_ID, CONFIG)) == expected
        async with opened(tmp_path) as once_more:
            assert once_more.logs[NAME].topic_id == TOPIC_ID

    run(scenario())


def test_hundreds_of_partitions(tmp_path: Path) -> None:
    async def scenario() -> None:
        names = [TopicPartition("many", number) for number in range(400)]
        async with opened(tmp_path) as manager:
            for name in names:
                await fill(manager, name, count=1)
        async with opened(tmp_path) as manager:
            assert [manager.logs[name].log_end_offset for name in names] == [1] * 400

    run(scenario())


def test_partition_metadata_has_the_format_of_kafka() -> None:
    topic_id = uuid.UUID("01020304-0506-0708-090a-0b0c0d0e0f10")
    content = checkpoints.format_partition_metadata(topic_id)
    assert content == b"version: 0\ntopic_id: AQIDBAUGBwgJCgsMDQ4PEA"
    assert checkpoints.parse_partition_metadata(content.decode()) == topic_id


def test_new_logs_are_known_after_a_power_loss_before_their_first_flush() -> None:
    async def main() -> None:
        files = MemoryFiles()
        environment = Environment(ManualClock(), random.Random(5), files, cast(Network, None))
        manager = LogManager(environment, settings_for("/data"))
        await manager.open(CLUSTER, 1)
        # More than have their turn at once.
        names = [TopicPartition("t", index) for index in range(70)]
        logs = [manager.create(name, TOPIC_ID, CONFIG) for name in names]
        gone = manager.create(TopicPartition("gone", 0), TOPIC_ID, CONFIG)
        manager.delete(gone.topic_partition)
        await until(lambda: all(log.flusher.is_identity_synced for log in logs))
        manager.abandon()
        files.crash(random.Random(1))
        manager = LogManager(environment, settings_for("/data"))
        await manager.open(CLUSTER, 1)
        assert {name: log.topic_id for name, log in manager.logs.items()} == dict.fromkeys(
            names, TOPIC_ID
        )
        manager.abandon()

    run(main())


def test_a_directory_that_is_not_this_nodes_is_refused_before_anything_changes(
    tmp_path: Path,
) -> None:
    def refusal(*directories: str, node_id: int = 1) -> str:
        async def attempt() -> str:
            environment = Environment(
                ManualClock(), random.Random(5), OsFiles(), cast(Network, None)
            )
            manager = LogManager(
                environment, dataclasses.replace(settings_for(directories[0]), log_dirs=directories)
            )
            with pytest.raises(StorageError) as caught:
                await manager.open(CLUSTER, node_id)
            return str(caught.value)

        return run(attempt())

    async def prepare() -> None:
        async with opened(tmp_path / "own"):
            assert "another node uses this directory" in await asyncio.to_thread(
                refusal, f"{tmp_path}/new", f"{tmp_path}/own"
            )

    run(prepare())
    (tmp_path / "link").symlink_to(tmp_path / "own")
    before = sorted(tmp_path.rglob("*"))
    assert "the same directory twice" in refusal(f"{tmp_path}/own", f"{tmp_path}/link")
    assert "wrong node id" in refusal(f"{tmp_path}/new", f"{tmp_path}/own", node_id=2)
    assert sorted(tmp_path.rglob("*")) == before


def test_a_failed_sync_of_many_logs_is_no_clean_stop(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Which of the logs has lost records is not known, so the next start must check and write again
    all that were not on disk before.
    """
    monkeypatch.setattr(file_systems, "LOGS_SYNCED_EACH_MAX", 1)
    names = [TopicPartition("t", index) for index in range(3)]

    async def main(files: MemoryFiles, *, failing: int) -> None:
        syncs = itertools.count()

        def fail(operation: str, path: str) -> None:
            if (operation, path) == ("sync", "/data") and next(syncs) == failing:
                raise StorageError("can't sync /data: input/output error")

        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        for name in names:
            await fill(manager, name, count=2)
            await manager.logs[name].flush()
            await fill(manager, name, count=2)
        await until(lambda: all(log.flusher.is_identity_synced for log in manager.logs.values()))
        files.on_operation = fail
        await manager.close()
        files.on_operation = None

    for failing in range(3):
        files = MemoryFiles()
        run(main(files, failing=failing))
        is_clean = failing == 2
        assert files.exists("/data/.kafka_cleanshutdown") == is_clean
        assert ("input/output error" in caplog.text) == (not is_clean)
        caplog.clear()
        assert set(
            parse_offsets(files.read("/data/recovery-point-offset-checkpoint").decode()).values()
        ) == {4 if is_clean else 2}


@pytest.mark.parametrize("is_failing", [False, True], ids="is_failing={}".format)
@pytest.mark.parametrize("count", [3, 30])
def test_one_sync_after_a_kill_makes_all_logs_durable(
    monkeypatch: pytest.MonkeyPatch, count: int, is_failing: bool
) -> None:
    """Otherwise a follower would sync thousands of logs, one by one, before its first fetch."""
    monkeypatch.setattr(file_systems, "LOGS_SYNCED_EACH_MAX", 1)
    files = MemoryFiles()
    names = [TopicPartition("t", index) for index in range(count)]

    async def write() -> None:
        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        for name in names:
            log = manager.create(name, TOPIC_ID, CONFIG)
            log.append_as_leader(batch(), leader_epoch=1, now_ms=T0)
        manager.abandon()

    def fail(operation: str, path: str) -> None:
        if is_failing and (operation, path) == ("sync", "/data"):
            files.on_operation = None
            raise StorageError("can't sync /data: input/output error")

    async def start_and_settle() -> set[str]:
        """Return the logs whose files are used after the start."""
        files.on_operation = fail
        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        paths: list[str] = []
        files.on_operation = lambda _, path: paths.append(path)
        for name in names:
            await manager.create(name, TOPIC_ID, config_of(flush_messages=1)).settle()
        files.on_operation = None
        manager.abandon()
        return {path.split("/")[2] for path in paths if path.startswith("/data/t-")}

    async def check() -> None:
        manager = memory_manager(files)
        await manager.open(CLUSTER, 1)
        found = [(log.topic_id, log.log_end_offset) for log in manager.logs.values()]
        assert found == [(TOPIC_ID, 1)] * count
        manager.abandon()

    run(write())
    assert len(run(start_and_settle())) == (count if is_failing else 0)
    files.crash(random.Random(count))
    run(check())
