"""A topic is created again while a backup program has a file of the deleted one open.

The simulated cluster follows the rules of Windows for files.
"""

from __future__ import annotations

import asyncio
import random

import pytest

from raftlog.base.ids import NO_NODE
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.windows import WindowsMounts

pytestmark = pytest.mark.usefixtures("quiet")

HELD_S = 20


@pytest.mark.parametrize("restarts", [False, True], ids=["no restart", "restart"])
@pytest.mark.parametrize(
    ("nodes", "blocked"),
    [
        pytest.param(3, {1}, id="one of three blocked"),
        pytest.param(3, {1, 2, 3}, id="all three blocked"),
        pytest.param(1, {1}, id="single node blocked"),
    ],
)
def test_other_replicas_lead_and_the_blocked_ones_come_back(
    nodes: int, blocked: set[int], restarts: bool
) -> None:
    async def main() -> None:
        cluster = FragileCluster(nodes=nodes, voters=nodes, seed=1, windows=True)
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
        topic_id = await admin.create_topic("t", partitions=nodes, replicas=nodes, configs={})
        await asyncio.sleep(2)
        for node_id in blocked:
            disk = cluster.disks[node_id]
            assert isinstance(disk, WindowsMounts)
            for path in [path for path in disk._names if "/t-" in path]:
                disk.hold(disk._names[path], HELD_S)
        await admin.delete_topic(topic_id)
        await admin.create_topic("t", partitions=nodes, replicas=nodes, configs={})
        await asyncio.sleep(5)
        others = set(cluster.node_ids) - blocked
        assert {state.leader for state in cluster.newest.topics["t"].partitions.values()} == (
            others or {NO_NODE}
        )
        if restarts:
            await cluster.stop(1)
            cluster.start(1)
        async with asyncio.timeout(2 * HELD_S):
            await cluster.wait_until_whole()
        assert not cluster.failures

    virtual_time.run(main())
