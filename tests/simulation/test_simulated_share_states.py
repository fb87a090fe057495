"""The state of share partitions in a simulated cluster.

The tests cover requests to any broker, elections, and a short log.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from raftlog.base.errors import FencedLeaderEpoch
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import SimulatedCluster
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.history import Recorder

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

SETTINGS = {
    "share.coordinator.snapshot.update.records.per.snapshot": "10",
    "share.coordinator.state.topic.prune.interval.ms": "20000",
    "share.coordinator.cold.partition.snapshot.interval.ms": "20000",
}


def test_states_outlive_their_coordinator() -> None:
    async def main() -> None:
        cluster = SimulatedCluster(nodes=3, voters=3, seed=1, settings=SETTINGS)
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(
            "admin",
            cluster.network.view("admin"),
            cluster.bootstrap_ports,
            Recorder(cluster.loop),
            random.Random(1),
            None,
            None,
        )
        await admin.create_topic("t", partitions=2, replicas=3, configs={})
        topic_id = cluster.newest.topics["t"].topic_id
        parts = [SharePartition("g", topic_id, number) for number in (0, 1)]
        brokers = {
            node_id: node.broker
            for node_id, node in cluster.nodes.items()
            if node.broker is not None
        }
        clients = {node_id: broker.share_states for node_id, broker in brokers.items()}
        for part in parts:
            await clients[1].initialize(part, state_epoch=1, start_offset=-1)
        for number in range(45):
            write = StateWrite(1, 0, 2 * number, 0, [StateBatch(2 * number, 2 * number + 3, 2, 1)])
            await clients[number % 3 + 1].write(parts[0], write)
        assert (await clients[2].read(parts[0], 7))[:3] == (1, 7, 88)
        with pytest.raises(FencedLeaderEpoch):
            await clients[3].write(parts[0], write)

        async def coordinator_of(part: SharePartition) -> int:
            return (
                await brokers[min(cluster.nodes)].share_coordinators.runtime.find(
                    str(part), "PLAINTEXT"
                )
            ).node_id

        former = await coordinator_of(parts[0])
        await cluster.kill(former)
        states = clients[min(cluster.nodes)]
        found = await states.read(parts[0], 7)
        assert (found.start_offset, found.state_batches) == (88, (StateBatch(88, 91, 2, 1),))
        assert (await states.summarize(parts[1])).start_offset == -1

        # Old records are deleted, and partitions without changes do not prevent that.
        await asyncio.sleep(45)
        coordinator = brokers[await coordinator_of(parts[0])]
        home = coordinator.share_coordinators.runtime.partition(str(parts[0]))
        assert coordinator.replicas.require_leader(*home).log.local_start_offset > 40
        cluster.start(former)
        await cluster.wait_until_ready()
        assert (await states.read(parts[0], 8)).start_offset == 88

    virtual_time.run(main())


def test_a_new_leader_epoch_during_pruning_deletes_no_state() -> None:
    async def main() -> None:
        cluster = SimulatedCluster(
            nodes=3,
            voters=3,
            seed=1,
            settings={**SETTINGS, "share.coordinator.state.topic.num.partitions": "1"},
        )
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(
            "admin",
            cluster.network.view("admin"),
            cluster.bootstrap_ports,
            Recorder(cluster.loop),
            random.Random(1),
            None,
            None,
        )
        await admin.create_topic("t", partitions=1, replicas=3, configs={})
        part = SharePartition("g", cluster.newest.topics["t"].topic_id, 0)
        brokers = {
            node_id: node.broker
            for node_id, node in cluster.nodes.items()
            if node.broker is not None
        }
        states = brokers[1].share_states
        await states.initialize(part, state_epoch=1, start_offset=0)
        await states.write(part, StateWrite(1, 0, 7, 0, []))
        runtime = brokers[
            (await brokers[1].share_coordinators.runtime.find(str(part), "PLAINTEXT")).node_id
        ].share_coordinators.runtime
        decide = runtime.decide
        elections = []

        async def decide_and_load_again(*arguments: Any, **options: Any) -> Any:
            """Write the round's snapshot, then replace the shard, as in a new leader epoch."""
            runtime.decide = decide  # type: ignore[method-assign]
            reply = await decide(*arguments, **options)
            runtime._load_again(0)
            elections.append(True)
            await asyncio.sleep(0.01)
            return reply

        runtime.decide = decide_and_load_again  # type: ignore[method-assign]
        await asyncio.sleep(65)
        assert elections
        assert (await states.summarize(part)).start_offset == 7

    virtual_time.run(main())
