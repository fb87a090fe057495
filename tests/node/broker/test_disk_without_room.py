"""A disk that refuses writes keeps its directory online, and loses nothing."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import os
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from replica_harness import T0, Broker, Controller, batch, brokers, one_broker

from raftlog.base.errors import KafkaStorageError
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.node.broker.replication import periodic_tasks
from raftlog.node.broker.replication.disks import full_disk
from raftlog.node.core.metadata.records import RemoveTopicRecord
from raftlog.node.storage.disk import files, room
from raftlog.node.storage.disk.spare_files import SPARE_FILES
from raftlog.ops.datadir.disks import losses
from tests.waiting import until

pytestmark = pytest.mark.failover

KEPT = {"log.retention.ms": "-1", "log.flush.interval.messages": "1"}


def no_space(*_: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class Disk:
    """Refuses the system calls that need room, once `calls_left` of them have passed."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.calls_left = math.inf
        self.refusal_count = 0
        self.is_affected: Callable[[str], bool] = lambda _path: True
        real_write = files.pwritev

        def write(fd: int, buffers: Any, offset: int) -> int:
            data = b"".join(buffers)
            if offset + len(data) > os.fstat(fd).st_size and self._refuses("a write"):
                real_write(fd, (data[: len(data) // 2],), offset)
                no_space()
            return real_write(fd, buffers, offset)

        def guard(owner: Any, name: str, new_path: Callable[..., Any]) -> None:
            real = getattr(owner, name)

            def call(*arguments: Any) -> Any:
                path = new_path(*arguments)
                if path and not os.path.exists(path) and self._refuses(str(path)):
                    no_space()
                return real(*arguments)

            patch.setattr(owner, name, call)

        patch.setattr(files, "pwritev", write)
        guard(files, "open_file", lambda path, flags: flags & os.O_CREAT and path)
        guard(os, "mkdir", lambda path, *_: path)
        guard(os, "replace", lambda _, target: target)

    def _refuses(self, path: str) -> bool:
        if not self.is_affected(path):
            return False
        self.calls_left -= 1
        self.refusal_count += self.calls_left < 0
        return self.calls_left < 0


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    monkeypatch.setattr(room, "RETRY_PAUSE_MS", 5)
    monkeypatch.setattr(room, "LACKING_MS", 30)
    monkeypatch.setattr(full_disk, "RETRY_PAUSE_MS", 0)
    monkeypatch.setattr(full_disk, "RETENTION_INTERVAL_MS", 5)
    monkeypatch.setattr(periodic_tasks, "FULL_CHECKPOINT_TIMEOUT_S", 0.01)
    for name in ("sync_data", "sync_file", "sync_directory"):  # No power is lost here.
        monkeypatch.setattr(files, name, lambda _: None)
    return Disk(monkeypatch)


async def write_and_roll(broker: Broker, values: str) -> list[str]:
    """Return the acknowledged values. A coordinator's appends are tried also on a full disk."""
    acknowledged = []
    for value in values:
        with contextlib.suppress(KafkaStorageError):
            await broker.manager.append_internal(T0, batch(value))
            acknowledged.append(value)
            broker.log().roll()
    return acknowledged


@pytest.mark.parametrize("lacks_inodes", [False, True], ids=["blocks", "inodes"])
@pytest.mark.parametrize("end", ["room", "kill", "stop"])
def test_the_disk_may_fill_at_any_write(
    tmp_path: Path, disk: Disk, end: str, lacks_inodes: bool
) -> None:
    disk.is_affected = lambda path: not (lacks_inodes and path == "a write")

    async def main(home: Path, calls: int) -> None:
        controller = Controller()
        broker = await Broker(home, 1, controller, KEPT).join(epoch=1)
        controller.create_topic("t", (1,))
        controller.create_topic("old", (1,), topic_id=uuid.UUID(int=600))
        await write_and_roll(broker, "ab")
        broker.manager.delete_records(T0, 1, timeout_ms=0)
        await broker.manager.checkpoint_log_starts()

        disk.calls_left = calls
        controller.create_topic("new", (1,), topic_id=uuid.UUID(int=601))
        await broker.manager.periodic._delete_old_segments()
        kept = ["b", *await write_and_roll(broker, "cd")]
        controller.commit(RemoveTopicRecord(topic_id=uuid.UUID(int=600)))
        assert (broker.values(), broker.disk_failures) == (kept, [])

        if end == "room":
            disk.calls_left = math.inf
            await until(lambda: broker.log("new") and not broker.logs.directories[0].is_full)
            assert await write_and_roll(broker, "e") == ["e"]
            kept.append("e")
            # A refusal may still be on its way from a thread. These wait for that write.
            await broker.log().flush()
            await broker.logs.checkpoint_recovery_points()
            assert not broker.disk_failures
        await (broker.kill() if end == "kill" else broker.close())

        disk.calls_left = math.inf
        broker = await Broker(home, 1, controller, KEPT).join(epoch=2)
        (directory,) = broker.logs.directories
        assert broker.values() == kept
        assert not broker.log().damage
        assert not any(
            (directory.vanished, directory.findings.untrusted_logs, directory.broken_chains)
        )
        assert directory.findings.was_closed_cleanly or end != "room"
        await broker.close()

    for calls in range(0, 24, 1 if end == "kill" else 5):
        asyncio.run(main(tmp_path / str(calls), calls))
    assert disk.refusal_count


def test_deletions_free_their_space_while_the_checkpoints_wait(tmp_path: Path, disk: Disk) -> None:
    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller, KEPT).join(epoch=1)
        controller.create_topic("t", (1,))
        controller.create_topic("old", (1,), topic_id=uuid.UUID(int=600))
        await write_and_roll(broker, "abc")
        await broker.log().flush()
        await broker.logs.checkpoint_recovery_points()

        disk.is_affected = lambda path: path.endswith(".tmp")
        disk.calls_left = 0
        broker.manager.delete_records(T0, 2, timeout_ms=0)
        controller.commit(RemoveTopicRecord(topic_id=uuid.UUID(int=600)))
        await until(lambda: not any(tmp_path.rglob(f"{0:020}.log*")))
        assert not list(losses([broker.logs.directories[0].path], None))
        await broker.kill()

        disk.calls_left = math.inf
        broker = await Broker(tmp_path, 1, controller, KEPT).join(epoch=2)
        (directory,) = broker.logs.directories
        assert broker.values() == ["c"]
        assert not any((directory.vanished, directory.broken_chains))
        await broker.close()

    asyncio.run(main())


def test_a_follower_catches_up_when_it_has_room(tmp_path: Path, disk: Disk) -> None:
    name = TopicPartition(GROUP_METADATA_TOPIC, 0)

    async def main() -> None:
        async with brokers(tmp_path, 2, KEPT) as (controller, (leader, follower)):
            controller.create_topic(name.topic, (1, 2))
            await leader.manager.append_internal(name, batch("a"))
            committed = leader.manager.append_internal(name, batch("b"))
            disk.is_affected = lambda path: path == "a write"
            disk.calls_left = 0
            await until(lambda: disk.refusal_count > 1)
            assert not committed.done()
            disk.calls_left = math.inf
            await committed
            assert follower.values(name.topic) == ["a", "b"]

    asyncio.run(main())


def test_a_sync_without_room_still_fails_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, KEPT) as (controller, broker):
            controller.create_topic("t", (1,))
            monkeypatch.setattr(files, "sync_data", no_space)
            assert await write_and_roll(broker, "a") == []
            assert "can't sync" in broker.disk_failures[0]

    asyncio.run(main())


@pytest.mark.skipif(sys.platform != "linux", reason="it needs a file without a name")
def test_a_vote_is_stored_again_and_again_without_room(tmp_path: Path, disk: Disk) -> None:
    path = tmp_path / "quorum-state"
    path.write_bytes(b"first")
    SPARE_FILES.hold(str(path))
    assert list(tmp_path.iterdir()) == [path]
    disk.is_affected = lambda name: name[-5].isdecimal()  # The usual temporary file.
    disk.calls_left = 0
    inodes = set()
    for content in (b"a longer one", b"short", b"the last one"):
        files.OsFiles().replace(str(path), content)
        assert path.read_bytes() == content
        inodes.add(path.stat().st_ino)
    assert (len(inodes), disk.refusal_count) == (2, 3)
