"""A cluster with the built-in settings loses nothing that it has acknowledged."""

from __future__ import annotations

import asyncio
from itertools import count
from random import Random

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

ORDERS = TopicPartition("orders", 0)
MONTH_MS = 30 * 24 * 3600 * 1000

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet", "built_in_defaults")]


async def with_orders(*, voters: int = 3) -> OperatedCluster:
    settings = {"log.segment.bytes": "1048576"}
    cluster = OperatedCluster(nodes=3, voters=voters, seed=1, settings=settings)
    await cluster.run(1, 2, 3)
    await cluster.create("orders", replicas=-1)
    await cluster.write("orders", b"first")
    return cluster


class Writer:
    """Sends records with acks=1 over one connection, so that later ones take the fast path."""

    def __init__(self, cluster: OperatedCluster, *, size_bytes: int = 0) -> None:
        self._cluster = cluster
        self._client = cluster._client()
        self._values = (str(number).encode().ljust(size_bytes) for number in count())
        self.acknowledged = [b"first"]

    async def write(self, *, age_ms: int = 0, timeout_ms: int = 500) -> ErrorCode:
        cluster = self._cluster
        value = next(self._values)
        batch = encode_batch([Record(0, cluster.clocks[1].wall_ms() - age_ms, None, value)])
        topic = {"name": "orders", "partition_data": [{"index": 0, "records": batch}]}
        fields = {"transactional_id": None, "acks": 1, "timeout": timeout_ms, "topic_data": [topic]}
        port, _ = cluster.ports_of(cluster.newest.partition(ORDERS).leader)
        answer = await self._client.ask(port, ApiKey.PRODUCE, fields)
        code = answer.responses[0].partition_responses[0].error_code
        if code == ErrorCode.none:
            self.acknowledged.append(value)
        return code


def followers(cluster: OperatedCluster) -> list[int]:
    state = cluster.newest.partition(ORDERS)
    return [node_id for node_id in state.replicas if node_id != state.leader]


def test_a_power_cut_of_all_nodes_loses_nothing() -> None:
    async def main() -> None:
        cluster = await with_orders()
        assert len(followers(cluster)) == 2
        writer = Writer(cluster)
        for _ in range(20):
            assert await writer.write() == ErrorCode.none
        await asyncio.gather(*(cluster.kill(node_id) for node_id in (1, 2, 3)))
        for node_id, disk in cluster.disks.items():
            disk.crash(Random(node_id))
        await cluster.run(1, 2, 3)
        await cluster.write("orders", b"last")
        assert await cluster.read("orders") == [*writer.acknowledged, b"last"]

    virtual_time.run(main())


@pytest.mark.parametrize("size_bytes", [0, 300_000], ids=["fast path", "general path"])
def test_acks_1_waits_for_the_followers_unless_a_setting_says_otherwise(size_bytes: int) -> None:
    async def waits_for_a_frozen_follower(cluster: OperatedCluster, writer: Writer) -> bool:
        resume = cluster.pause(next(each for each in followers(cluster) if each != 1))
        write = asyncio.ensure_future(writer.write(timeout_ms=0))
        await asyncio.sleep(0.5)
        has_waited = not write.done()
        resume()
        assert await write == ErrorCode.none
        await asyncio.sleep(1)
        return has_waited

    async def main() -> None:
        cluster = await with_orders(voters=1)
        writer = Writer(cluster, size_bytes=size_bytes)
        assert await waits_for_a_frozen_follower(cluster, writer)
        for value, expected in ("true", False), ("false", True):
            change = {"name": "early.acks.enable", "config_operation": 0, "value": value}
            resource = {"resource_type": 4, "resource_name": "", "configs": [change]}
            fields = {"resources": [resource], "validate_only": False}
            await cluster._client().ask_anyone(ApiKey.INCREMENTAL_ALTER_CONFIGS, fields)
            await asyncio.sleep(1)
            assert await waits_for_a_frozen_follower(cluster, writer) == expected

    virtual_time.run(main())


def test_acks_1_is_refused_before_the_append_if_too_few_replicas_are_in_sync() -> None:
    async def main() -> None:
        cluster = await with_orders(voters=1)
        await cluster.stop(2)
        await cluster.stop(3)
        await cluster.until(lambda: cluster.newest.partition(ORDERS).isr == (1,))
        await asyncio.sleep(1)
        writer = Writer(cluster)
        for _ in range(3):
            assert await writer.write() == ErrorCode.not_enough_replicas
        assert cluster.nodes[1].logs.get(ORDERS).log_end_offset == 1

    virtual_time.run(main())


def test_a_topic_with_two_replicas_outlasts_one_of_them() -> None:
    async def main() -> None:
        cluster = OperatedCluster(nodes=3, voters=3, seed=1)
        await cluster.run(1, 2, 3)
        await cluster.create("orders", replicas=2)
        await cluster.write("orders", b"first")
        await cluster.stop(*followers(cluster))
        await cluster.write("orders", b"second")
        assert cluster.newest.broker_configs(1)["min.insync.replicas"] == "2"

    virtual_time.run(main())


def test_old_records_stay_until_the_files_choose_a_retention() -> None:
    async def main() -> None:
        cluster = OperatedCluster(nodes=1, voters=1, seed=1)
        await cluster.run(1)
        await cluster.create("orders", replicas=-1)
        await asyncio.sleep(1)
        assert await Writer(cluster).write(age_ms=MONTH_MS) == ErrorCode.none
        await asyncio.sleep(60)
        assert len(await cluster.read("orders")) == 1
        assert int(cluster.newest.broker_configs(1)["log.retention.ms"]) == -1

        await cluster.stop(1)
        cluster.own_settings[1] = {"log.retention.hours": "168"}
        await cluster.run(1)
        await cluster.until(lambda: cluster.nodes[1].logs.get(ORDERS).log_start_offset == 1)
        assert "log.retention.ms" not in cluster.newest.broker_configs(1)

    virtual_time.run(main())
