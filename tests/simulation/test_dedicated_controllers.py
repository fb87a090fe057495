"""The built-in replication and retention of a cluster whose controller is not a broker."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.first_brokers import NEXT_BROKER_WAIT_MS
from raftlog.node.broker.cluster.internal_replicas import SETTLED_MS
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet", "built_in_defaults")]

BROKERS = (2, 3, 4)
WAIT_S = NEXT_BROKER_WAIT_MS / 1000


def new_cluster() -> OperatedCluster:
    cluster = OperatedCluster(nodes=4, voters=1, seed=1)
    listeners = f"CONTROLLER://127.0.0.1:{cluster.ports_of(1)[1]}"
    cluster.own_settings[1] = {"process.roles": "controller", "listeners": listeners}
    return cluster


async def create(cluster: OperatedCluster, name: str) -> None:
    """Ask the first broker for a topic, and leave the replicas to the cluster."""
    topic = {"name": name, "num_partitions": 1, "replication_factor": -1}
    fields = {"topics": [topic], "timeout": 30_000}
    port, _ = cluster.ports_of(BROKERS[0])
    await cluster._client().ask(port, ApiKey.CREATE_TOPICS, fields, timeout_ms=30_000)


def replica_count(cluster: OperatedCluster, name: str) -> int:
    partition = cluster.newest.partition(TopicPartition(name, 0))
    return 0 if partition is None else len(partition.replicas)


def test_early_topics_get_the_replicas_of_brokers_that_start_later() -> None:
    async def main() -> None:
        cluster = new_cluster()
        await cluster.run(1, 2)
        creating = asyncio.ensure_future(create(cluster, "requested"))
        cluster.nodes[2].broker.auto_topics.create(["automatic", GROUP_METADATA_TOPIC])
        for node_id in BROKERS[1:]:
            await asyncio.sleep(WAIT_S - 1)
            await cluster.run(node_id)
        await asyncio.sleep(1)
        assert creating.done()
        assert replica_count(cluster, "requested") == replica_count(cluster, "automatic") == 3
        assert cluster.newest.broker_configs(2)["min.insync.replicas"] == "2"
        await asyncio.sleep(SETTLED_MS / 1000)
        assert replica_count(cluster, GROUP_METADATA_TOPIC) == 3

    virtual_time.run(main())


def test_a_single_broker_waits_only_for_its_first_topic() -> None:
    async def main() -> None:
        cluster = new_cluster()
        await cluster.run(1, 2)
        async with asyncio.timeout(WAIT_S + 1):
            await create(cluster, "first")
        await cluster.stop(2)
        await cluster.run(2)
        async with asyncio.timeout(1):
            await create(cluster, "second")
        assert replica_count(cluster, "first") == replica_count(cluster, "second") == 1

    virtual_time.run(main())


def test_the_controller_follows_the_files_of_the_brokers() -> None:
    async def main() -> None:
        cluster = new_cluster()
        for node_id in BROKERS:
            cluster.own_settings[node_id] = {"min.insync.replicas": "1"}
        await cluster.run(1, *BROKERS)
        await create(cluster, "orders")
        assert cluster.newest.broker_configs(2)["min.insync.replicas"] == "1"
        assert int(cluster.newest.broker_configs(2)["log.retention.ms"]) == -1

        await cluster.stop(4)
        cluster.own_settings[4]["log.retention.hours"] = "1"
        await cluster.run(4)
        await cluster.until(lambda: "log.retention.ms" not in cluster.newest.broker_configs(2))
        logs = [cluster.nodes[each].logs.get(TopicPartition("orders", 0)) for each in BROKERS]
        assert [log.config.retention_ms for log in logs] == [-1, -1, 3_600_000]

    virtual_time.run(main())
