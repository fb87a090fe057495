"""A follower is killed while it truncates records that it has flushed."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import hung_disks
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Producer
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.simulate import TOPIC, Run
from tests.waiting import until

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

NAME = TopicPartition(TOPIC, 0)


class InterruptedTruncation(Run):
    """The first of three replicas leads, the second one takes over, and the third one is ahead."""

    def _log(self, node_id: int) -> Log:
        return self._cluster.nodes[node_id].broker.replicas._hosted.by_name[NAME].log

    async def _run_cluster(self, watch: Watch) -> None:
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        await Admin(*self._client("admin")).create_topic(
            TOPIC, partitions=1, replicas=3, configs={}
        )
        await self._write_once(TOPIC, 0)
        leader, behind, ahead = cluster.newest.partition(NAME).replicas

        cluster.network.cut(leader, behind)
        cluster.network.cut(behind, leader)
        producer = Producer(
            *self._client("producer"), topic=TOPIC, partition=0, acks=1, idempotent=False
        )
        await producer.send_until_acknowledged()
        await until(lambda: self._log(ahead).log_end_offset > self._log(behind).log_end_offset)
        await self._log(ahead).flush()
        await cluster.nodes[ahead].logs.checkpoint_recovery_points()

        with hung_disks.hanging(cluster, ahead):
            await cluster.kill(leader)
            await until(lambda: cluster.newest.partition(NAME).leader == behind)
            await asyncio.sleep(2)  # The follower learns where its log diverges.
            await cluster.kill(ahead)
        cluster.network.join(())
        cluster.start(ahead)
        await until(lambda: cluster.nodes.get(ahead) and cluster.nodes[ahead].broker)
        assert not cluster.nodes[ahead].logs.log_trust.untrusted

        cluster.start(leader)
        await cluster.wait_until_whole()
        await until(lambda: self._log(ahead).log_end_offset == self._log(behind).log_end_offset)


def test_an_own_truncation_is_not_taken_for_lost_records() -> None:
    plan = Plan(1, 10.0, (), nodes=3, voters=3, drifts=())
    assert not virtual_time.run(InterruptedTruncation(plan).run()).problems
