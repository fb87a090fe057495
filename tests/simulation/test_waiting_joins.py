"""A JoinGroup that waits for its topic ends with its connection."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

JOIN = {
    "group_id": "g",
    "member_id": "",
    "session_timeout": 30_000,
    "rebalance_timeout": 30_000,
    "protocol_type": "consumer",
    "protocols": [{"name": "range", "metadata": b"\0\0\0\0\0\1\0\1t" + b"\xff" * 4}],
}


@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("stays", [True, False])
def test_only_a_consumer_that_stays_connected_joins(stays: bool) -> None:
    async def main() -> None:
        settings = {"offsets.topic.num.partitions": "1"}
        cluster = OperatedCluster(nodes=1, voters=1, seed=1, settings=settings)
        await cluster.run(1)
        broker = cluster.nodes[1].broker
        await broker.auto_topics.ensure(GROUP_METADATA_TOPIC)
        await broker.coordinators.ready("g")
        connection = await cluster._client().connection(cluster.ports_of(1)[0])
        if not stays:
            cluster.loop.call_later(1, connection.close)
        joining = connection.request(ApiKey.JOIN_GROUP, JOIN, version=1, timeout_ms=5000)
        await asyncio.gather(joining, asyncio.sleep(5), return_exceptions=True)
        assert ("g" in broker.coordinators.shard("g").group_ids) == stays

    virtual_time.run(main())
