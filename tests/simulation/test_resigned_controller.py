"""A controller that can't write an entry resigns, and the cluster soon has another one."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from raftlog.base.errors import RecordListTooLarge
from raftlog.node.quorum.engine.raft import RaftEngine
from raftlog.node.quorum.voter import Voter
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder

pytestmark = pytest.mark.usefixtures("quiet")

QUEUE_FULL = 1  # A reason of pysyncobj.


def too_large(*_: Any, **__: Any) -> None:
    raise RecordListTooLarge("refused once")


def queue_full(_engine: RaftEngine, _command: bytes, answered: Any) -> None:
    answered(None, QUEUE_FULL)


@pytest.mark.parametrize("nodes", [1, 3], ids=["cluster of 1", "cluster of 3"])
@pytest.mark.parametrize(
    ("owner", "refuse"),
    [
        pytest.param(Voter, too_large, id="entry too large"),
        pytest.param(RaftEngine, queue_full, id="queue full"),
    ],
)
def test_the_cluster_has_a_controller_again_after_a_refused_entry(
    monkeypatch: pytest.MonkeyPatch, nodes: int, owner: type, refuse: Any
) -> None:
    async def main() -> None:
        cluster = FragileCluster(nodes=nodes, voters=nodes, seed=1)
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        propose = owner.propose

        def refuse_once(*args: Any, **fields: Any) -> None:
            monkeypatch.setattr(owner, "propose", propose)
            refuse(*args, **fields)

        monkeypatch.setattr(owner, "propose", refuse_once)
        epoch = cluster.newest.epoch
        oracle: Any = cluster.newest
        admin = Admin(
            "admin",
            cluster.network.view("admin"),
            cluster.bootstrap_ports,
            Recorder(cluster.loop),
            random.Random(1),
            oracle,
        )
        async with asyncio.timeout(10):
            await admin.create_topic("t", partitions=1, replicas=nodes, configs={})
        assert owner.propose is propose
        assert cluster.newest.epoch > epoch

    virtual_time.run(main())
