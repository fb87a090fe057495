"""A broker with two log directories: one fails, and its partitions are offline until it is back."""

from __future__ import annotations

import asyncio
import pathlib
import shutil
import types
import uuid
from functools import partial
from typing import Any

import pytest
from replica_harness import (
    CONSUMER,
    T0,
    TOPIC_ID,
    Broker,
    Controller,
    batch,
    fetch_one,
    one_broker,
    target,
)

from raftlog.base.errors import ErrorCode, KafkaStorageError, StorageError
from raftlog.base.ids import DIRECTORY_LOST, TopicPartition
from raftlog.node.broker.replication.disks import missing_logs
from raftlog.node.core.metadata import records as r
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.disk.files import OsFiles
from tests.waiting import until

pytestmark = pytest.mark.failover

OTHER = uuid.UUID(int=600)


def dirs_in(directory: pathlib.Path) -> dict[str, str]:
    return {"log.dirs": f"{directory}/a,{directory}/b"}


def assigned(controller: Controller) -> dict[tuple[uuid.UUID, int], uuid.UUID]:
    """The directories that the broker has told the controller."""
    return {
        (topic["topic_id"], item["partition_index"]): directory["id_"]
        for request in controller.assignments
        for directory in request["directories"]
        for topic in directory["topics"]
        for item in topic["partitions"]
    }


def test_partitions_are_spread_and_the_controller_is_told_where_they_are(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", *[(1,)] * 4)
            await until(lambda: len(assigned(controller)) == 4)
            for directory in broker.logs.directories:
                assert len(directory.logs) == 2
                assert all(
                    assigned(controller)[controller.image.topics["t"].topic_id, name.partition]
                    == directory.id
                    for name in directory.logs
                )

    asyncio.run(main())


def test_a_replica_with_a_log_does_not_stay_lost_in_the_metadata(tmp_path: pathlib.Path) -> None:
    """The report of a loss may be committed after the operator has accepted it, and the log was
    created again.
    """

    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, _):
            controller.create_topic("t", (1,))
            await until(lambda: len(assigned(controller)) == 1)
            (placed,) = assigned(controller).values()
            controller.change(0, directories=(placed,))
            controller.assignments.clear()
            controller.change(0, directories=(DIRECTORY_LOST,))
            await until(lambda: list(assigned(controller).values()) == [placed])

    asyncio.run(main())


@pytest.mark.parametrize("restarts", [False, True], ids="restarts={}".format)
def test_a_replica_is_offline_while_a_held_log_has_its_name(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    monkeypatch.setattr(missing_logs, "ACCEPTANCE_POLL_MS", 1)

    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller).join(epoch=1)
        # The node is no longer new.
        await broker.manager.missing.take_stock(controller.image, broker.settings)
        controller.create_topic("t", (1,), topic_id=OTHER)
        with monkeypatch.context() as held:
            held.setattr(OsFiles, "try_rename", lambda *_: False)
            controller.commit(r.RemoveTopicRecord(topic_id=OTHER))
            controller.create_topic("t", (1, 2))
            replica = (controller.image.topics["t"].topic_id, 0)
            assert broker.manager.offline_count == 1
            assert broker.manager.is_offline(T0)
            await until(lambda: assigned(controller).get(replica) == DIRECTORY_LOST)
            controller.change(0, directories=(DIRECTORY_LOST, OTHER), leader=-1, isr=(2,))
            if restarts:
                await broker.kill()
                broker = await restarted(broker, tmp_path)
            assert broker.manager.is_offline(T0)
        await until(lambda: assigned(controller)[replica] == broker.logs.directories[0].id)
        assert broker.log().topic_id == replica[0]
        assert broker.manager.offline_count == 0
        assert not broker.logs.log_trust.untrusted
        assert not broker.logs.log_trust.accepted
        await broker.close()

    asyncio.run(main())


async def restarted(
    broker: Broker, tmp_path: pathlib.Path, overrides: dict[str, str] | None = None
) -> Broker:
    """Start a broker that was killed, and let it compare its directories with the metadata."""
    broker = await Broker(tmp_path, 1, broker.controller, overrides).open()
    await broker.manager.missing.take_stock(broker.controller.image, broker.settings)
    broker.attach()
    return broker


@pytest.mark.parametrize("case", ["last in the ISR", "former log without id", "stale acceptance"])
def test_a_blocked_replica_needs_no_operator_after_a_restart(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    """The acceptance of a blocked replica does not cover the loss of a log that it got later."""
    monkeypatch.setattr(missing_logs, "ACCEPTANCE_POLL_MS", 1)

    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller).join(epoch=1)
        # The node is no longer new.
        await broker.manager.missing.take_stock(controller.image, broker.settings)
        controller.create_topic("t", (1,), topic_id=OTHER)
        broker.manager.append(T0, batch("former"), acks=1, timeout_ms=0)
        former = pathlib.Path(broker.log().directory)
        with monkeypatch.context() as held:
            held.setattr(OsFiles, "try_rename", lambda *_: False)
            controller.commit(r.RemoveTopicRecord(topic_id=OTHER))
            controller.create_topic("t", (1, 2))
            await until(lambda: assigned(controller).get((TOPIC_ID, 0)) == DIRECTORY_LOST)
            controller.change(
                0,
                directories=(DIRECTORY_LOST, OTHER),
                leader=-1,
                isr=(2,) if case == "former log without id" else (1,),
            )
            await broker.kill()
        if case == "former log without id":
            (former / "partition.metadata").unlink()
        elif case == "stale acceptance":
            # This disk was offline while the replica had a log on another one, which is gone now.
            shutil.rmtree(former)
            controller.change(0, directories=(uuid.UUID(int=700), OTHER))
        broker = await restarted(broker, tmp_path)
        if case == "stale acceptance":
            assert broker.manager.is_offline(T0)
            assert not broker.logs.log_trust.accepted
        else:
            assert not broker.manager.is_offline(T0)
            assert broker.log().topic_id == TOPIC_ID
            assert broker.values() == []
        await broker.close()

    asyncio.run(main())


@pytest.mark.parametrize("ending", ["back", "removed", "moved back"])
def test_the_held_source_of_a_move_does_not_replace_its_target(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller, dirs_in(tmp_path)).join(epoch=1)
        # The node is no longer new.
        await broker.manager.missing.take_stock(controller.image, broker.settings)
        controller.create_topic("t", (1,))
        broker.manager.append(T0, batch("before"), acks=1, timeout_ms=0)
        a, b = broker.logs.directories
        rename = OsFiles.try_rename
        with monkeypatch.context() as held:
            held.setattr(
                OsFiles,
                "try_rename",
                lambda files, old, new: old != f"{a.path}/t-0" and rename(files, old, new),
            )
            broker.manager.moves.move(T0, b.path)
            await until(lambda: a.deferred_renames.is_in_the_way(T0))
            broker.manager.append(T0, batch("after"), acks=1, timeout_ms=0)
            if ending == "moved back":
                waits = asyncio.Event()
                held.setattr(
                    broker.manager.moves,
                    "_clock",
                    types.SimpleNamespace(monotonic_ms=lambda: 0, sleep_ms=partial(pause, waits)),
                )
                broker.manager.moves.move(T0, a.path)
                await waits.wait()
            controller.change(0, directories=(assigned(controller)[TOPIC_ID, 0],))
            await broker.kill()

        shutil.move(b.path, tmp_path / "away")
        (tmp_path / "b").write_text("This is not a directory, as if the disk was not mounted.")
        broker = await restarted(broker, tmp_path, dirs_in(tmp_path))
        with pytest.raises(KafkaStorageError):
            broker.manager.append(T0, batch("reused offset"), acks=1, timeout_ms=0)
        await broker.close()

        if ending == "removed":
            controller.change(0, leader=-1)
            broker = await restarted(broker, tmp_path, {"log.dirs": a.path})
            assert broker.values() == ["before"]
            assert T0 in broker.logs.log_trust.untrusted
        else:
            (tmp_path / "b").unlink()
            shutil.move(tmp_path / "away", b.path)
            broker = await restarted(broker, tmp_path, dirs_in(tmp_path))
            assert broker.values() == ["before", "after"]
            assert broker.manager.is_leader(T0)
        await broker.close()

    async def pause(waits: asyncio.Event, _ms: int) -> None:
        waits.set()
        await asyncio.Event().wait()

    asyncio.run(main())


def test_a_failed_directory_takes_only_its_own_partitions_offline(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            told = []
            resigned = []
            broker.manager.on_directory_failure = lambda: told.append(
                [directory.path for directory in broker.logs.offline]
            )
            broker.manager.add_leadership_listener(
                "t", lambda *_: None, lambda index, _: resigned.append(index)
            )
            bad = broker.logs.directory_of(T0)
            assert bad is not None
            (good,) = [directory for directory in broker.logs.directories if directory is not bad]

            def refuse(*_arguments: Any, **_keywords: Any) -> None:
                raise StorageError("can't sync t-0: input/output error")

            monkeypatch.setattr(broker.log(), "append_as_leader", refuse)
            with pytest.raises(KafkaStorageError):
                broker.manager.append(T0, batch("b"), acks=1, timeout_ms=0)
            assert told == [[bad.path]]
            assert resigned == [0]
            assert not broker.disk_failures
            for _ in range(2):
                with pytest.raises(KafkaStorageError):
                    broker.manager.append(T0, batch("c"), acks=1, timeout_ms=0)
            assert (
                fetch_one(broker, CONSUMER, target(0)).error_code == ErrorCode.kafka_storage_error
            )
            broker.manager.append(TopicPartition("t", 1), batch("d"), acks=1, timeout_ms=0)
            controller.change(0, leader=-1)  # What the controller does then changes nothing here.
            controller.create_topic("u", (1,), (1,), topic_id=OTHER)
            assert {name.topic for name in good.logs} == {"t", "u"}
            assert len(good.logs) == 3
            monkeypatch.undo()
            good.fail(StorageError("gone, too"))
            assert broker.disk_failures == ["gone, too"]

    asyncio.run(main())


def test_after_a_restart_without_a_directory_its_partitions_stay_offline_until_it_is_back(
    tmp_path: pathlib.Path,
) -> None:
    """An empty log must not take the place of one that can't be reached: its records would be lost
    when it leads.
    """

    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller, dirs_in(tmp_path)).join(epoch=1)
        controller.create_topic("t", *[(1,)] * 4)
        for index in range(4):
            broker.manager.append(
                TopicPartition("t", index), batch(f"record {index}"), acks=1, timeout_ms=0
            )
        bad, good = broker.logs.directories
        lost = sorted(bad.logs)
        kept = sorted(good.logs)
        topic_id = controller.image.topics["t"].topic_id
        for name in lost[:1]:  # The controller has heard of this one only.
            controller.change(name.partition, directories=(bad.id,))
        controller.change(lost[1].partition, leader=-1)
        await broker.close()

        shutil.move(tmp_path / "a", tmp_path / "away")
        (tmp_path / "a").write_text("This is not a directory, as if the disk was not mounted.")
        controller.assignments.clear()
        broker = await Broker(tmp_path, 1, controller, dirs_in(tmp_path)).join(epoch=2)
        assert [directory.path for directory in broker.logs.offline] == [f"{tmp_path}/a"]
        assert sorted(broker.logs.logs) == kept
        for name in lost:
            with pytest.raises(KafkaStorageError):
                broker.manager.high_watermark(name)
        await until(
            lambda: assigned(controller).get((topic_id, lost[1].partition)) == DIRECTORY_LOST
        )
        await broker.close()

        (tmp_path / "a").unlink()
        shutil.move(tmp_path / "away", tmp_path / "a")
        broker = await Broker(tmp_path, 1, controller, dirs_in(tmp_path)).join(epoch=3)
        assert [broker.values(index=index) for index in range(4)] == [
            [f"record {index}"] for index in range(4)
        ]
        controller.commit(r.RemoveTopicRecord(topic_id=topic_id))
        await broker.manager.wait_until_created()
        assert not broker.logs.logs
        await broker.close()

    asyncio.run(main())


def test_cordoned_directories_get_no_new_partitions(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(
            tmp_path, dirs_in(tmp_path) | {"cordoned.log.dirs": f"{tmp_path}/a"}
        ) as (controller, broker):
            controller.create_topic("t", *[(1,)] * 4)
            assert [len(directory.logs) for directory in broker.logs.directories] == [0, 4]

    asyncio.run(main())


def test_a_disk_that_fails_while_a_topic_is_deleted(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", *[(1,)] * 4)
            bad, good = broker.logs.directories
            delete = LogDirectory.delete

            def refuse(directory: LogDirectory, name: TopicPartition) -> None:
                if directory is bad:
                    raise KafkaStorageError(f"can't rename {name}: input/output error")
                delete(directory, name)

            monkeypatch.setattr(LogDirectory, "delete", refuse)
            controller.commit(r.RemoveTopicRecord(topic_id=controller.image.topics["t"].topic_id))
            await broker.manager.wait_until_created()
            assert bad.failure
            assert not good.failure
            assert not good.logs
            assert not broker.manager.offline_count

    asyncio.run(main())
