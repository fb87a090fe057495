"""Replicas move between log directories while they are written, truncated and read."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import pathlib
import shutil
import types
import uuid
from typing import Any

import pytest
from replica_harness import T0, Broker, Controller, batch, brokers, one_broker, values_of

from raftlog.base.errors import ApiError, ErrorCode, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, decode_records, encode_batch, parse_header
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.replication.disks.directory_moves import DirectoryMoves
from raftlog.node.core.metadata.records import RemoveTopicRecord
from raftlog.node.server.apis.log_admin import LogAdminHandlers
from raftlog.node.storage.damage.intact_batches import Salvaged
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.segment_replacement import Replacement, SegmentReplacer
from tests.waiting import until

pytestmark = pytest.mark.failover


def dirs_in(directory: pathlib.Path, **more: str) -> dict[str, str]:
    return {"log.dirs": f"{directory}/a,{directory}/b", **more}


def other_than(broker: Any, name: TopicPartition = T0) -> Any:
    return next(
        directory
        for directory in broker.logs.directories
        if directory is not broker.logs.directory_of(name)
    )


def handlers_of(broker: Any) -> LogAdminHandlers:
    return LogAdminHandlers(
        replicas=broker.manager, logs=broker.logs, files=broker.environment.files
    )


async def alter(broker: Any, path: str, *, topic: str = "t", index: int = 0) -> ErrorCode:
    topics = (Fields(name=topic, partitions=(index,)),)
    request = Fields(dirs=(Fields(path=path, topics=topics),))
    answer = await handlers_of(broker).alter_replica_log_dirs(types.SimpleNamespace(), request)  # type: ignore[arg-type]
    return answer["results"][0]["partitions"][0]["error_code"]


async def described(broker: Any) -> dict[str, list[dict[str, Any]]]:
    answer = await handlers_of(broker).describe_log_dirs(
        types.SimpleNamespace(), Fields(topics=None)
    )  # type: ignore[arg-type]
    return {
        result["log_dir"]: [item for topic in result["topics"] for item in topic["partitions"]]
        for result in answer["results"]
    }


async def values(broker: Any) -> list[str]:
    """Return the values in the log, also those that are not in memory."""
    log = broker.log()
    found = []
    offset = broker.log().local_start_offset
    while offset < log.log_end_offset:
        data = await log.read_cold(
            offset, size_bytes_max=1 << 20, end_offset=log.log_end_offset, minimum_one_batch=True
        )
        found += values_of(data)
        offset = decode_records(data)[-1].offset + 1
    return found


def test_a_replica_moves_while_it_is_written(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path, **{"log.segment.bytes": "4096"})) as (
            controller,
            broker,
        ):
            controller.create_topic("t", (1,))
            for number in range(200):
                broker.manager.append(T0, batch(f"{number}" + "x" * 100), acks=1, timeout_ms=0)
            broker.manager.delete_records(T0, 30, timeout_ms=0)
            source = broker.logs.directory_of(T0)
            target = other_than(broker)
            former = broker.log()
            assert await alter(broker, target.path) == ErrorCode.none
            number = 200
            while broker.logs.directory_of(T0) is not target:
                broker.manager.append(T0, batch(f"{number}" + "x" * 100), acks=1, timeout_ms=0)
                number += 1
                await asyncio.sleep(0)
            broker.manager.append(T0, batch(f"{number}" + "x" * 100), acks=1, timeout_ms=0)
            assert broker.log() is not former
            assert (
                broker.log().local_start_offset,
                broker.log().log_end_offset,
            ) == (30, number + 1)
            assert [value.rstrip("x") for value in await values(broker)] == [
                str(expected) for expected in range(30, number + 1)
            ]
            await broker.log().flush()  # Its files have new paths.
            assert controller.assignments[-1]["directories"][0]["id_"] == target.id
            await until(
                lambda: [path.parent.name for path in tmp_path.glob("?/t-0*")] == [target.path[-1]]
            )
            assert await alter(broker, target.path) == ErrorCode.none  # It is there already.
            assert await alter(broker, source.path) == ErrorCode.none
            await until(lambda: broker.logs.directory_of(T0) is source)
            assert broker.log().log_end_offset == number + 1

    asyncio.run(main())


@pytest.mark.parametrize("is_named", [True, False], ids=["", "the crash has left no topic id"])
def test_a_move_continues_after_a_restart(tmp_path: pathlib.Path, is_named: bool) -> None:
    slow = dirs_in(tmp_path, **{"replica.alter.log.dirs.io.max.bytes.per.second": "1"})

    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller, slow).join(epoch=1)
        controller.create_topic("t", (1,))
        for _ in range(3):
            broker.manager.append(T0, batch("x" * 900_000), acks=1, timeout_ms=0)
        source = broker.logs.directory_of(T0)
        target = other_than(broker)
        await alter(broker, target.path)
        await until(
            lambda: T0 in target.futures and getattr(target.futures[T0], "log_end_offset", 0) == 1
        )
        places = await described(broker)
        assert [(item["is_future_key"], item["offset_lag"]) for item in places[source.path]] == [
            (False, 0)
        ]
        assert [(item["is_future_key"], item["offset_lag"]) for item in places[target.path]] == [
            (True, 2)
        ]
        copy = target.futures[T0].directory
        await broker.kill()
        if not is_named:
            os.unlink(f"{copy}/partition.metadata")

        broker = await Broker(tmp_path, 1, controller, dirs_in(tmp_path)).join(epoch=2)
        assert broker.logs.directory_of(T0).path == source.path
        await until(lambda: broker.logs.directory_of(T0).path == target.path)
        assert [len(value) for value in await values(broker)] == [900_000] * 3
        await broker.log().flush()
        await broker.close()

    asyncio.run(main())


def test_a_follower_is_truncated_while_it_moves(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The future replica must not keep the records that the log has lost."""
    paused = asyncio.Event()
    going_on = asyncio.Event()
    copy = DirectoryMoves._copy

    async def copy_slowly(self: DirectoryMoves, *arguments: Any) -> None:
        await copy(self, *arguments)
        if not paused.is_set():
            paused.set()
            await going_on.wait()

    monkeypatch.setattr(DirectoryMoves, "_copy", copy_slowly)

    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1, 2))
            for value in "abcd":
                broker.manager.append(T0, batch(value), acks=1, timeout_ms=0)
            target = other_than(broker)
            await alter(broker, target.path)
            await paused.wait()
            controller.change(0, leader=2, isr=(2,))
            broker.log().truncate_to(2)
            # The future replica must read its producers in slices.
            monkeypatch.setattr("raftlog.node.storage.log.removal.REREAD_AT_ONCE_BYTES_MAX", 0)
            monkeypatch.setattr(
                "raftlog.node.core.log.producers.ProducerStates.can_truncate", lambda *_: False
            )
            monkeypatch.setattr(
                "raftlog.node.core.log.producers.ProducerStates.truncate", lambda *_: False
            )
            monkeypatch.delattr("raftlog.node.storage.log.removal.LogRemovals._reread_producers")
            controller.change(0, leader=1, isr=(1,))
            for value in "xyz":
                broker.manager.append(T0, batch(value), acks=1, timeout_ms=0)
            going_on.set()
            await until(lambda: broker.logs.directory_of(T0) is target)
            assert await values(broker) == ["a", "b", "x", "y", "z"]

    asyncio.run(main())


def test_what_cant_be_moved(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,))
            target = other_than(broker)
            assert await alter(broker, "/nowhere") == ErrorCode.log_dir_not_found
            assert (
                await alter(broker, target.path, topic="__cluster_metadata")
                == ErrorCode.invalid_topic_exception
            )
            assert await alter(broker, target.path, index=1) == ErrorCode.replica_not_available
            broker.logs.reconfigure(dataclasses.replace(broker.settings, cordoned_log_dirs=("*",)))
            assert await alter(broker, target.path) == ErrorCode.invalid_replica_assignment
            target.fail(StorageError("can't write"))
            assert await alter(broker, target.path) == ErrorCode.kafka_storage_error

    asyncio.run(main())


def test_a_replica_is_created_where_it_was_asked_for(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,))
            taken = broker.logs.directory_of(T0)
            with pytest.raises(ApiError):
                broker.manager.moves.move(TopicPartition("u", 0), taken.path)
            controller.create_topic("u", (1,), topic_id=uuid.UUID(int=700))
            assert TopicPartition("u", 0) in taken.logs

    asyncio.run(main())


def test_a_follower_fetches_from_a_leader_that_moves(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(
            tmp_path, 2, {"log.dirs": f"{tmp_path}/{{node}}a,{tmp_path}/{{node}}b"}
        ) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await until(lambda: two.log() is not None)
            target = other_than(one)
            await alter(one, target.path)
            number = 0
            while one.logs.directory_of(T0) is not target:
                await one.manager.append(T0, batch(str(number)), acks=-1, timeout_ms=60_000)
                number += 1
            await one.manager.append(T0, batch("last"), acks=-1, timeout_ms=60_000)
            assert await values(one) == await values(two) == [*map(str, range(number)), "last"]

    asyncio.run(main())


def test_the_controller_knows_where_a_replica_is_if_a_move_fails_at_its_end(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_arguments: Any) -> None:
        raise StorageError("can't rename t-0: input/output error")

    monkeypatch.setattr(LogDirectory, "complete_move", refuse)

    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            source = broker.logs.directory_of(T0)
            target = other_than(broker)
            await alter(broker, target.path)
            await until(lambda: target.failure)
            told = lambda: [request["directories"][0]["id_"] for request in controller.assignments]  # noqa: E731
            await until(lambda: told()[-2:] == [target.id, source.id])
            broker.manager.append(T0, batch("b"), acks=1, timeout_ms=0)
            assert await values(broker) == ["a", "b"]

    asyncio.run(main())


@pytest.mark.parametrize("size_bytes", [1, 700_000], ids=["one read", "several reads"])
def test_a_log_that_starts_in_a_gap_of_compaction_moves(
    tmp_path: pathlib.Path, size_bytes: int
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,))
            for offset in (50, 60, 70):
                broker.log().append_as_follower(
                    encode_batch(
                        [Record(0, 1, b"k", b"x" * size_bytes)], base_offset=offset, leader_epoch=0
                    )
                )
            broker.log().advance_log_start(10)
            target = other_than(broker)
            await alter(broker, target.path)
            await until(lambda: broker.logs.directory_of(T0) is target)
            assert (broker.log().local_start_offset, broker.log().log_end_offset) == (10, 71)
            assert await values(broker) == ["x" * size_bytes] * 3

    asyncio.run(main())


@pytest.mark.parametrize("repeats", [0, 1, 3], ids="repeats={}".format)
def test_a_throttled_move_is_taken_back_and_asked_for_again(
    tmp_path: pathlib.Path, repeats: int
) -> None:
    async def main() -> None:
        async with one_broker(
            tmp_path, dirs_in(tmp_path, **{"replica.alter.log.dirs.io.max.bytes.per.second": "1"})
        ) as (controller, broker):
            controller.create_topic("t", (1,))
            for _ in range(3):
                broker.manager.append(T0, batch("x" * 900_000), acks=1, timeout_ms=0)
            source = broker.logs.directory_of(T0)
            target = other_than(broker)
            await alter(broker, target.path)
            await until(lambda: getattr(target.futures.get(T0), "log_end_offset", 0) == 1)
            for _ in range(repeats):
                broker.manager.moves.move(T0, source.path)
                broker.manager.moves.move(T0, target.path)
            if repeats:
                broker.manager.reconfigure(
                    dataclasses.replace(
                        broker.settings, replica_alter_log_dirs_io_max_bytes_per_second=2**40
                    )
                )
            else:
                broker.manager.moves.move(T0, source.path)
            async with asyncio.timeout(60):
                await broker.manager.moves.settled()
            assert broker.logs.directory_of(T0) is (target if repeats else source)
            assert not broker.logs.offline
            assert not target.futures
            assert not broker.log().is_copied
            assert [len(value) for value in await values(broker)] == [900_000] * 3

    asyncio.run(main())


@pytest.mark.parametrize("restarts", [False, True], ids="restarts={}".format)
def test_a_move_begins_again_if_a_repair_replaces_the_log(
    tmp_path: pathlib.Path, restarts: bool
) -> None:
    slow = dirs_in(tmp_path, **{"replica.alter.log.dirs.io.max.bytes.per.second": "1"})
    other = encode_batch([Record(0, 1, None, b"other")], leader_epoch=0)

    async def copies(offsets: range):
        yield Salvaged(parse_header(other), other)

    async def main() -> None:
        controller = Controller()
        broker = await Broker(tmp_path, 1, controller, slow).join(epoch=1)
        controller.create_topic("t", (1,))
        for _ in range(3):
            broker.manager.append(T0, batch("x" * 900_000), acks=1, timeout_ms=0)
        log = broker.log()
        target = other_than(broker)
        await alter(broker, target.path)
        await until(lambda: getattr(target.futures.get(T0), "log_end_offset", 0) == 1)

        # These are the steps of a repair that copies a compacted log from another replica.
        repairs = SegmentReplacer(log, broker.environment.files, broker.environment.clock)
        await repairs.replace(
            log.segments.holding(0),
            Replacement(copies=copies, is_copied_whole=True, keeps_original=False),
        )
        await broker.manager.moves.discard_copy(log)
        assert not log.damage.kept_names

        if restarts:
            await broker.kill()
            broker = await Broker(tmp_path, 1, controller, dirs_in(tmp_path)).join(epoch=2)
        else:
            fast = {"replica_alter_log_dirs_io_max_bytes_per_second": 2**40}
            broker.manager.reconfigure(dataclasses.replace(broker.settings, **fast))
        await until(lambda: broker.logs.directory_of(T0).path == target.path)
        assert await values(broker) == ["other", "x" * 900_000, "x" * 900_000]
        await broker.log().flush()
        await broker.close()

    asyncio.run(main())


def test_a_read_only_source_does_not_fail_the_target(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(
            tmp_path, {"log.dirs": f"{tmp_path}/a,{tmp_path}/b,{tmp_path}/c"}
        ) as (controller, broker):
            # The first directory has the metadata log.
            controller.create_topic("u", (1,), topic_id=uuid.UUID(int=700))
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            source = broker.logs.directory_of(T0)
            target = broker.logs.directories[2]
            rename = OsFiles.try_rename

            def read_only(self: OsFiles, path: str, new_path: str) -> bool:
                if path.startswith(f"{source.path}/"):
                    raise StorageError(f"can't rename {path}: Read-only file system")
                return rename(self, path, new_path)

            monkeypatch.setattr(OsFiles, "try_rename", read_only)
            await alter(broker, target.path)
            await until(lambda: broker.logs.offline)
            assert broker.logs.offline == [source]
            assert broker.logs.directory_of(T0) is target
            broker.manager.append(T0, batch("b"), acks=1, timeout_ms=0)
            assert await values(broker) == ["a", "b"]

    asyncio.run(main())


def test_a_topic_that_is_created_again_waits_for_the_held_log_of_the_former_one(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other directory must not get the new log either: after a crash, the broker would find
    two.
    """

    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("old"), acks=1, timeout_ms=0)
            with monkeypatch.context() as patched:
                patched.setattr(OsFiles, "try_rename", lambda *_: False)
                controller.commit(RemoveTopicRecord(topic_id=broker.log().topic_id))
                controller.create_topic("t", (1,), topic_id=uuid.UUID(int=700))
                await broker.manager.wait_until_created()
                assert broker.logs.get(T0) is None
            await until(lambda: broker.logs.get(T0) is not None)
            broker.manager.append(T0, batch("new"), acks=1, timeout_ms=0)
            assert await values(broker) == ["new"]
            assert not broker.logs.offline

    asyncio.run(main())


@pytest.mark.parametrize("is_created_again", [False, True], ids="is_created_again={}".format)
def test_each_replica_of_a_deleted_topic_is_removed(
    tmp_path: pathlib.Path, is_created_again: bool
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, dirs_in(tmp_path)) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("former"), acks=1, timeout_ms=0)
            log = broker.log()
            other = other_than(broker)
            await broker.close()
            shutil.copytree(log.directory, f"{other.path}/{T0}")
            controller.commit(RemoveTopicRecord(topic_id=log.topic_id))
            if is_created_again:
                controller.create_topic("t", (1,), topic_id=uuid.UUID(int=700))
            await broker.open()
            broker.attach()
            if is_created_again:
                assert broker.log().log_end_offset == 0
            else:
                assert broker.logs.get(T0) is None

    asyncio.run(main())
    # They stay if they could be the only copies of the new topic.
    assert len(list(tmp_path.glob("?/t-0.*-stray"))) == (2 if is_created_again else 0)
