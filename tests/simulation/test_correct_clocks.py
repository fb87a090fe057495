"""Correct clocks that jump after a stop or a sleep cost no write, and new data ages normally."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import Fields
from raftlog.node.storage.log.log import Log
from raftlog.ops.doctor.checks.clocks import check_clocks
from raftlog.ops.doctor.facts import Facts
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

NIGHT_MS = 12 * 3_600_000
SETTINGS = {
    "log.retention.check.interval.ms": "500",
    "log.cleaner.backoff.ms": "500",
    "offsets.retention.check.interval.ms": "500",
    "offsets.retention.minutes": "1",
    "offsets.topic.num.partitions": "1",
}

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


class Laptop(OperatedCluster):
    """A cluster whose clocks are always right."""

    def __init__(self, nodes: int = 1, voters: int = 1, settings: dict | None = None) -> None:
        super().__init__(nodes=nodes, voters=voters, seed=1, settings=SETTINGS | (settings or {}))

    async def pass_night(self, *, is_stopped: bool = False) -> None:
        stopped = self.running if is_stopped else []
        await asyncio.gather(*map(self.stop, stopped))
        for clock in self.clocks.values():
            clock.skew_ms += NIGHT_MS
        await self.run(*stopped)

    async def ask(self, key: ApiKey, **fields: object) -> Fields:
        return await self._client().ask(self.ports_of(1)[0], key, fields, timeout_ms=30_000)

    async def create_on_first(self, topic: str, configs: dict[str, str]) -> None:
        wanted = {
            "name": topic,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [{"partition_index": 0, "broker_ids": [1]}],
            "configs": [{"name": name, "value": value} for name, value in configs.items()],
        }
        answer = await self.ask(ApiKey.CREATE_TOPICS, topics=[wanted], timeout=5000)
        assert not answer.topics[0].error_code, answer
        await self.until(lambda: self.log(topic) is not None)

    async def send_once(self, topic: str, key: bytes = b"k", value: bytes | None = b"v") -> Fields:
        batch = encode_batch([Record(0, self.clocks[1].wall_ms(), key, value)])
        data = [{"name": topic, "partition_data": [{"index": 0, "records": batch}]}]
        answer = await self.ask(
            ApiKey.PRODUCE, transactional_id=None, acks=1, timeout=5000, topic_data=data
        )
        result = answer.responses[0].partition_responses[0]
        assert result.error_code == ErrorCode.none
        return result

    def log(self, topic: str) -> Log:
        return self.nodes[1].logs.get(TopicPartition(topic, 0))

    def findings(self) -> list[str]:
        reports = {node_id: node.clocks.report() for node_id, node in self.nodes.items()}
        return [finding.text for finding in check_clocks(Facts(clock_reports=reports))]


@pytest.mark.parametrize("is_paused", [False, True], ids=["asleep", "paused"])
@pytest.mark.parametrize(
    ("nodes", "voters", "down", "settings"),
    [
        pytest.param(1, 1, (), {}, id="one node"),
        pytest.param(3, 3, (), {}, id="three nodes"),
        pytest.param(3, 3, (), {"broker.machine": "laptop"}, id="one machine"),
        pytest.param(3, 3, (3,), {}, id="one of three is down"),
        pytest.param(2, 1, (2,), {}, id="one of two is down"),
        pytest.param(3, 1, (2, 3), {}, id="the majority is down"),
    ],
)
def test_the_first_writes_after_waking_are_right(
    nodes: int, voters: int, down: tuple[int, ...], settings: dict, is_paused: bool
) -> None:
    async def main() -> None:
        cluster = Laptop(nodes, voters, settings)
        await cluster.run(*cluster.node_ids)
        kinds = ("CreateTime", "LogAppendTime")
        for kind in kinds:
            await cluster.create_on_first(kind, {"message.timestamp.type": kind})
        for node_id in down:
            await cluster.stop(node_id)
        if is_paused:  # The monotonic clocks jump, too.
            later = mock.NonCallableMock(time=lambda: cluster.loop.time() + NIGHT_MS / 1000)
            for clock in cluster.clocks.values():
                clock._loop = later
        else:
            await cluster.pass_night()
        woken_ms = cluster.clocks[1].wall_ms()
        _, stamped = await asyncio.gather(*map(cluster.send_once, kinds))
        assert woken_ms <= stamped.log_append_time <= cluster.clocks[1].wall_ms()
        await asyncio.sleep(5)
        assert len(cluster.findings()) == (len(down) == 2), cluster.findings()

    virtual_time.run(main())


def test_writes_after_waking_without_a_quorum_are_right() -> None:
    async def main() -> None:
        cluster = Laptop(3, 3)
        await cluster.run(1, 2, 3)
        kinds = ("CreateTime", "LogAppendTime")
        for kind in kinds:
            await cluster.create_on_first(kind, {"message.timestamp.type": kind})
        await asyncio.gather(cluster.kill(2), cluster.kill(3))
        await asyncio.sleep(5)
        await cluster.pass_night()
        woken_ms = cluster.clocks[1].wall_ms()
        _, stamped = await asyncio.gather(*map(cluster.send_once, kinds))
        assert woken_ms <= stamped.log_append_time <= cluster.clocks[1].wall_ms()

        returning = asyncio.ensure_future(cluster.run(2, 3))
        clock = cluster.nodes[1].clock
        while not (returning.done() and clock.is_confirmed):
            assert clock.wall_ms() == cluster.clocks[1].wall_ms()
            await asyncio.sleep(0.1)
        await returning

    virtual_time.run(main())


@pytest.mark.parametrize("is_stopped", [False, True], ids=["asleep", "stopped"])
@pytest.mark.parametrize("nodes", [1, 3])
def test_records_age_normally_on_short_days(nodes: int, is_stopped: bool) -> None:
    async def main() -> None:
        cluster = Laptop(nodes, nodes)
        await cluster.run(*cluster.node_ids)
        await cluster.create_on_first("t", {"retention.ms": "4000", "segment.ms": "1000"})
        for _ in range(3):
            await cluster.send_once("t")  # Tomorrow's record comes behind this one.
            await cluster.pass_night(is_stopped=is_stopped)
            offset = (await cluster.send_once("t")).base_offset
            await asyncio.sleep(1)
            assert cluster.log("t").local_start_offset <= offset
            await asyncio.sleep(5)
            assert cluster.log("t").local_start_offset == offset + 1
            assert cluster.findings() == []

    virtual_time.run(main())


def test_compaction_and_tombstones_keep_their_times_after_a_night() -> None:
    async def main() -> None:
        cluster = Laptop()
        await cluster.run(1)
        times = dict.fromkeys(
            ("min.compaction.lag.ms", "max.compaction.lag.ms", "delete.retention.ms"), "2000"
        )
        await cluster.create_on_first("t", {"cleanup.policy": "compact", **times})
        await cluster.send_once("t", b"gone", b"old")
        await cluster.pass_night(is_stopped=True)
        await cluster.send_once("t", b"gone", None)
        for _ in range(6):
            await asyncio.sleep(3)
            await cluster.send_once("t")
        assert set(await cluster.read("t")) == {b"v"}

    virtual_time.run(main())


def test_group_offsets_expire_normally_after_a_night() -> None:
    async def main() -> None:
        cluster = Laptop()
        await cluster.run(1)
        await cluster.create_on_first("t", {})
        broker = cluster.nodes[1].broker
        await broker.auto_topics.ensure(GROUP_METADATA_TOPIC)
        await broker.coordinators.ready("g")
        await cluster.pass_night()
        offset = {"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}
        await cluster.ask(
            ApiKey.OFFSET_COMMIT,
            group_id="g",
            generation_id_or_member_epoch=-1,
            member_id="",
            topics=[{"name": "t", "partitions": [offset]}],
        )
        await asyncio.sleep(55)
        assert "g" in broker.coordinators.shard("g").group_ids
        await asyncio.sleep(10)
        assert "g" not in broker.coordinators.shard("g").group_ids

    virtual_time.run(main())


def test_local_and_remote_retention_apply_after_a_night() -> None:
    async def main() -> None:
        archive = {"archive.url": "/archive", "archive.interval.ms": "1000"}
        cluster = Laptop(settings=archive)
        await cluster.run(1)
        times = {"local.retention.ms": "2000", "retention.ms": "30000"}
        await cluster.create_on_first("t", {"remote.storage.enable": "true", **times})
        await cluster.pass_night(is_stopped=True)
        await cluster.send_once("t")
        log = cluster.log("t")
        await cluster.until(lambda: (log.log_start_offset, log.local_start_offset) == (0, 1))
        await cluster.until(lambda: log.log_start_offset == 1)

    virtual_time.run(main())


def test_doctor_names_the_delay_after_a_long_stop() -> None:
    async def main() -> None:
        cluster = Laptop()
        await cluster.run(1)
        cluster.clocks[1].skew_ms = 20 * NIGHT_MS
        [text] = cluster.findings()
        assert text.startswith("deletion by age on broker 1 ignores 10")

    virtual_time.run(main())
