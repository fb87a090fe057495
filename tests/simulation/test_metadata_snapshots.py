"""A controller may write a snapshot at any moment.

Kafka can read it, and it makes no replica set records aside.
"""

from __future__ import annotations

import asyncio
import random

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.metadata import records as r
from raftlog.node.quorum import own_snapshots
from raftlog.node.quorum.disk.snapshots import SnapshotWriter, decode_snapshot
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


@pytest.fixture(autouse=True)
def snapshot_after_each_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_snapshots, "EARLY_BYTES_MIN", 1)
    monkeypatch.setattr(own_snapshots, "EARLY_FACTOR", 0)


async def started(*, nodes: int, voters: int) -> tuple[FragileCluster, Admin]:
    cluster = FragileCluster(
        nodes=nodes,
        voters=voters,
        seed=1,
        settings={"metadata.log.max.record.bytes.between.snapshots": "1000"},
    )
    for node_id in cluster.node_ids:
        cluster.start(node_id)
    await cluster.wait_until_ready()
    return cluster, Admin(
        "admin",
        cluster.network.view("admin"),
        cluster.bootstrap_ports,
        Recorder(cluster.loop),
        random.Random(1),
        None,
        None,
    )


def test_no_snapshot_has_a_part_of_a_metadata_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    finish = SnapshotWriter.finish
    counts = []

    def noted(writer: SnapshotWriter, *, durable: bool) -> None:
        kinds = [
            type(r.decode(value))
            for value in decode_snapshot(writer._files.read(writer._part), path="").records
        ]
        counts.append((kinds.count(r.BeginTransactionRecord), kinds.count(r.PartitionRecord)))
        finish(writer, durable=durable)

    async def main() -> None:
        cluster, admin = await started(nodes=3, voters=3)
        for node in cluster.nodes.values():
            # The logs would only take time.
            node.metadata.may_follow = lambda image: "t" not in image.topics
        creating = asyncio.ensure_future(
            admin.create_topic("t", partitions=1500, replicas=1, configs={})
        )
        await asyncio.sleep(1)
        creating.cancel()

    monkeypatch.setattr(SnapshotWriter, "finish", noted)
    virtual_time.run(main())
    assert set(counts) == {(0, 0), (0, 1500)}


@pytest.mark.parametrize(
    ("voters", "end"),
    [
        pytest.param(1, "kill", id="one voter, killed"),
        pytest.param(3, "kill", id="three voters, killed"),
        pytest.param(3, "stop", id="three voters, stopped"),
    ],
)
def test_a_former_leader_sets_nothing_aside(voters: int, end: str) -> None:
    """Node 3 has records that were never committed, and another of its topics is deleted while it
    is away.
    """

    async def main() -> None:
        cluster, admin = await started(nodes=3, voters=voters)
        await admin.create_topic("t", partitions=3, replicas=3, configs={})
        deleted = await admin.create_topic("deleted", partitions=1, replicas=3, configs={})
        await asyncio.sleep(1)
        (leader_partition,) = (
            TopicPartition("t", number)
            for number, state in cluster.newest.topics["t"].partitions.items()
            if state.leader == 3
        )
        logs = [
            cluster.nodes[3].logs.get(name)
            for name in (leader_partition, TopicPartition("deleted", 0))
        ]
        await getattr(cluster, end)(3)
        for log in logs:
            segment = f"{log.directory}/{0:020d}.log"
            cluster.disks[3].replace(
                segment, encode_batch([Record(0, 0, None, b"tail")], leader_epoch=0)
            )
            cluster.disks[3].replace(f"{log.directory}/leader-epoch-checkpoint", b"0\n1\n0 0\n")
        await asyncio.sleep(5)
        await admin.delete_topic(deleted)
        for number in range(10):  # The metadata log is cut.
            await admin.create_topic(f"other-{number}", partitions=1, replicas=1, configs={})
        cluster.start(3)
        await cluster.wait_until_ready()
        await asyncio.sleep(3)
        assert 3 in cluster.newest.partition(leader_partition).isr
        assert cluster.nodes[3].logs.get(leader_partition).log_end_offset == 0
        assert [
            name for name in cluster.disks[3].list("/node-3") if name.startswith("aside+")
        ] == []
        assert not cluster.failures

    virtual_time.run(main())
