"""Topics with `flush.messages`: acknowledgements wait for the disks."""

from __future__ import annotations

import asyncio
import pathlib

import pytest
from replica_harness import TOPIC_ID, batch, brokers
from test_gathered_produce import Wire, one

from raftlog.base.errors import ErrorCode, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.broker.replication.follower import leader_fetcher
from raftlog.node.core.metadata import records as r
from raftlog.node.server.apis import produce_fast_path, produce_returning_clients
from raftlog.node.storage.disk.files import OsFile
from raftlog.node.storage.log.log import Log
from tests.compiling import needs_source
from tests.waiting import until

pytestmark = pytest.mark.failover

DURABLE = {"log.flush.interval.messages": "1"}


class SlowDisk:
    """Lets the fsyncs of a log wait until `go_on`, and counts them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, part: str) -> None:
        self.count = 0
        self._gate = asyncio.Event()
        sync_later = OsFile.sync_later

        async def wait(file: OsFile) -> None:
            if part in file._path and file._path.endswith(".log"):
                self.count += 1
                await self._gate.wait()
            await sync_later(file)

        monkeypatch.setattr(OsFile, "sync_later", wait)

    def go_on(self) -> None:
        self._gate.set()


async def turns(count: int = 50) -> None:
    for _ in range(count):
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("acks", [1, -1], ids="acks={}".format)
def test_one_fsync_serves_all_requests_that_wait(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, acks: int
) -> None:
    async def main() -> None:
        async with one(tmp_path, settings=DURABLE) as (_, broker):
            disk = SlowDisk(monkeypatch, "t-0")
            wires = [Wire(broker) for _ in range(4)]
            wires[0].send(wires[0].produce({0: batch("first")}, acks=acks))
            await until(lambda: disk.count == 1)
            for wire in wires:
                wire.send(
                    wire.produce({0: batch("a")}, acks=acks),
                    wire.produce({0: batch("b" * 40_000)}, acks=acks),
                )
            await turns()
            assert not any(wire.writes for wire in wires)
            assert broker.manager.high_watermark(broker.log().topic_partition) == 0
            disk.go_on()
            await until(lambda: all(len(wire.answers()) >= 2 for wire in wires))
            assert disk.count == 2
            assert {code for wire in wires for answer in wire.answers() for code, _ in answer} == {
                0
            }

    asyncio.run(main())


def test_acks_of_all_wait_for_the_disk_of_the_follower(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2, DURABLE) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2))
            await leader.manager.wait_until_created()
            disk = SlowDisk(monkeypatch, "broker-2")
            wire = Wire(leader)
            wire.send(wire.produce({0: batch("a")}), wire.produce({0: batch("b")}, acks=1))
            await until(lambda: follower.log().log_end_offset == 2)
            await turns()
            assert wire.answers() == []  # The second response has to wait for the first.
            assert leader.manager.high_watermark(leader.log().topic_partition) == 0
            disk.go_on()
            await until(lambda: len(wire.answers()) == 2)
            assert leader.manager.high_watermark(leader.log().topic_partition) == 2

    asyncio.run(main())


def test_a_failed_fsync_is_no_acknowledgement(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one(tmp_path, settings=DURABLE) as (_, broker):
            wire = Wire(broker)
            with monkeypatch.context() as patched:

                async def refuse(file: OsFile) -> None:
                    raise StorageError(f"can't sync {file._path}: input/output error")

                patched.setattr(OsFile, "sync_later", refuse)
                wire.send(wire.produce({0: batch("a")}), wire.produce({0: batch("b")}, acks=1))
                await until(lambda: len(wire.answers()) == 2)
            assert wire.answers() == [[(ErrorCode.kafka_storage_error, -1)]] * 2
            assert len(broker.disk_failures) == 1

    asyncio.run(main())


def test_a_topic_that_is_deleted_during_an_fsync(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one(tmp_path, settings=DURABLE) as (controller, broker):
            disk = SlowDisk(monkeypatch, "t-0")
            wire = Wire(broker)
            log = broker.log()
            wire.send(wire.produce({0: batch("a")}))
            await until(lambda: disk.count == 1)
            wire.send(wire.produce({0: batch("b")}))
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            await until(lambda: not pathlib.Path(log.directory).exists())
            disk.go_on()
            async with asyncio.timeout(60):
                await broker.manager._syncs.wait()
            assert [code for answer in wire.answers() for code, _ in answer] == [
                ErrorCode.not_leader_or_follower
            ] * 2
            assert not broker.disk_failures

    asyncio.run(main())


def test_flush_messages_allows_fewer_records_than_that_to_be_lost(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one(tmp_path, settings={"log.flush.interval.messages": "3"}) as (_, broker):
            disk = SlowDisk(monkeypatch, "t-0")
            wire = Wire(broker)
            wire.send(wire.produce({0: batch("a", "b")}))
            await until(lambda: len(wire.answers()) == 1)
            assert disk.count == 0
            wire.send(wire.produce({0: batch("c")}))
            await until(lambda: disk.count == 1)
            await turns()
            assert len(wire.answers()) == 1
            disk.go_on()
            await until(lambda: len(wire.answers()) == 2)

    asyncio.run(main())


@needs_source
def test_a_returning_client_shares_the_flush_of_those_that_came_meanwhile(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(produce_fast_path, "HOLD_S_MAX", 600.0)
    monkeypatch.setattr(produce_returning_clients, "WAIT_S", 600.0)

    async def main() -> None:
        async with one(tmp_path, settings=DURABLE) as (_, broker):
            disk = SlowDisk(monkeypatch, "t-0")
            first, second = Wire(broker), Wire(broker)
            first.send(first.produce({0: batch("a")}))
            await until(lambda: disk.count == 1)
            second.send(second.produce({0: batch("b")}))
            await turns()
            assert broker.values() == ["a"]
            disk.go_on()
            # `until` would sleep for longer than the broker waits for a returning client.
            while not first.writes:  # noqa: ASYNC110
                await asyncio.sleep(0)
            first.send(first.produce({0: batch("c")}))
            await until(lambda: len(first.answers()) == 2 and second.answers())
            assert broker.values() == ["a", "b", "c"]
            assert disk.count == 2

    asyncio.run(main())


@needs_source
@pytest.mark.parametrize(("index", "acks"), [(0, 1), (1, -1)], ids=["acks=1", "other partition"])
def test_a_stuck_follower_holds_no_write_that_does_not_need_it(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, index: int, acks: int
) -> None:
    monkeypatch.setattr(produce_fast_path, "HOLD_S_MAX", 600.0)

    async def main() -> None:
        async with brokers(tmp_path, 2, DURABLE) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2), (1,))
            await leader.manager.wait_until_created()
            await follower.kill()
            stuck, other = Wire(leader), Wire(leader)
            stuck.send(stuck.produce({0: batch("a")}))
            await until(leader.values)
            stuck.send(stuck.produce({0: batch("b")}))
            await turns()
            other.send(other.produce({index: batch("c")}, acks=acks))
            await until(other.answers)
            assert not stuck.writes

    asyncio.run(main())


@pytest.mark.parametrize("error", [ErrorCode.request_timed_out, ErrorCode.not_leader_or_follower])
def test_a_write_behind_a_stuck_follower_gets_its_error(
    tmp_path: pathlib.Path, error: ErrorCode
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2, DURABLE) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2))
            await leader.manager.wait_until_created()
            await follower.kill()
            first, second = Wire(leader), Wire(leader)
            first.send(first.produce({0: batch("a")}))
            await until(leader.values)
            second.send(second.produce({0: batch("b")}, timeout_ms=50))
            await asyncio.sleep(0)
            if error == ErrorCode.not_leader_or_follower:
                controller.change(0, leader=2)
            await until(second.answers)
            assert second.answers() == [[(error, -1)]]

    asyncio.run(main())


@needs_source
@pytest.mark.parametrize("stop", ["close", "kill"])
def test_a_held_write_does_not_reach_the_log_of_a_stopped_broker(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, stop: str
) -> None:
    monkeypatch.setattr(produce_fast_path, "HOLD_S_MAX", 600.0)

    async def main() -> None:
        async with brokers(tmp_path, 2, DURABLE) as (controller, (leader, follower)):
            controller.create_topic("t", (1, 2))
            await leader.manager.wait_until_created()
            await follower.kill()
            first, second = Wire(leader), Wire(leader)
            first.send(first.produce({0: batch("a")}))
            await until(leader.values)
            second.send(second.produce({0: batch("b")}))
            await turns(5)
            await getattr(leader, stop)()
            leader.fast_path.finish()  # As at the end of the hold.
            assert not leader.disk_failures
            assert second.answers() == [[(ErrorCode.not_leader_or_follower, -1)]]

    asyncio.run(main())


@needs_source
def test_a_follower_syncs_a_bounded_number_of_logs_at_once(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash, all its logs may need a sync before the first fetch."""
    names = [TopicPartition("t", index) for index in range(10)]
    running: set[Log] = set()
    counts: list[int] = []
    settle = Log.settle

    async def counted(log: Log) -> None:
        running.add(log)
        counts.append(len(running))
        await asyncio.sleep(0)
        await settle(log)
        running.remove(log)

    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (leader, follower)):
            controller.create_topic("t", *[(1, 2)] * len(names))
            for broker in (leader, follower):
                await broker.manager.wait_until_created()
            for name in names:
                await leader.manager.append(name, batch("a"), acks=-1, timeout_ms=60_000)

            monkeypatch.setattr(leader_fetcher, "PARTITIONS_PER_FETCH_MAX", 3)
            monkeypatch.setattr(Log, "settle", counted)
            controller.configure("t", "flush.messages", "1")
            for name in names:
                controller.change(name.partition, leader=1)  # The new epoch causes a fetch.
            await until(lambda: len(counts) >= len(names) and not running)
            assert max(counts) == 3
            assert all(follower.logs.get(name).is_settled for name in names)

    asyncio.run(main())
