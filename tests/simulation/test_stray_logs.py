"""A topic is deleted, or a replica is moved, while a node is down."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.aside_report import AsideReport
from raftlog.base.system.files import absolute_path
from raftlog.base.system.shells import SHELL
from raftlog.node.broker.replication.replica_reads import ReplicaRead, ReplicaReads
from raftlog.node.core.metadata.history import Deletions
from raftlog.ops.doctor.checks.aside import check_set_aside
from raftlog.ops.doctor.facts import Facts, SetAside
from raftlog.ops.doctor.findings import Finding
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

Change = Callable[[OperatedCluster], Awaitable[None]]
ORDERS = TopicPartition("orders", 0)

pytestmark = pytest.mark.usefixtures("quiet")


async def delete(cluster: OperatedCluster) -> None:
    await cluster._client().delete_topic(cluster.newest.topics["orders"].topic_id)


async def create_again(cluster: OperatedCluster) -> None:
    await delete(cluster)
    await cluster.create("orders")


async def move(cluster: OperatedCluster, replicas: tuple[int, ...] = (1, 2)) -> None:
    assert await cluster._client().reassign({ORDERS: replicas}) == [ErrorCode.none]
    await cluster.until(lambda: cluster.newest.partition(ORDERS).replicas == replicas)


async def missed(change: Change, **options: object) -> OperatedCluster:
    """Return a cluster whose node 3 was down during the change."""
    cluster = OperatedCluster(nodes=3, voters=1, seed=1, **options)
    await cluster.run(1, 2, 3)
    await cluster.create("orders")
    await cluster.write("orders", b"order")
    await cluster.stop(3)
    await change(cluster)
    for number in range(10):  # With small snapshots, the change leaves the metadata log.
        await cluster.create(f"other-{number}", replicas=1)
    await cluster.run(3)
    await asyncio.sleep(2)
    return cluster


def left(cluster: OperatedCluster) -> list[str]:
    return [name for name in cluster.disks[3].list("/node-3") if "orders" in name]


def findings(cluster: OperatedCluster) -> list[Finding]:
    report = AsideReport.parse(cluster.nodes[3].broker.replicas.aside.report().format())
    return list(check_set_aside(Facts(set_aside=[SetAside(3, "host", report, ())])))


@pytest.mark.parametrize("snapshot_bytes", ["1024", "10000000"])
@pytest.mark.parametrize("change", [delete, create_again, move])
def test_the_log_leaves_the_disk(change: Change, snapshot_bytes: str) -> None:
    async def main() -> None:
        settings = {"metadata.log.max.record.bytes.between.snapshots": snapshot_bytes}
        cluster = await missed(change, settings=settings)
        assert left(cluster) == (["orders-0"] if change is create_again else [])
        assert findings(cluster) == []

    virtual_time.run(main())


def test_a_log_stays_if_the_metadata_knows_no_deletion() -> None:
    async def main() -> None:
        cluster = await missed(delete)
        [name] = left(cluster)
        [finding] = findings(cluster)
        assert finding.fixes[-1].command.startswith("raftlog log discard")
        assert name in finding.fixes[-1].command

    with mock.patch.object(Deletions, "added", lambda self, topic_ids: self):
        virtual_time.run(main())


def test_a_moved_log_stays_and_is_named_if_the_other_replicas_are_damaged() -> None:
    async def main() -> None:
        cluster = await missed(move)
        [name] = left(cluster)
        path = f"/node-3/{name}"
        for _ in range(2):
            [finding] = findings(cluster)
            assert finding.fixes[-1].command == SHELL.remove(absolute_path(path), with_content=True)
            await cluster.stop(3)
            await cluster.run(3)
        cluster.disks[3].remove_tree(path)
        assert findings(cluster) == []

    damaged = ReplicaRead(error_code=ErrorCode.none, next_offset=1, is_whole=False)
    with mock.patch.object(ReplicaReads, "read", return_value=damaged):
        virtual_time.run(main())


def test_a_moved_log_stays_if_only_one_replica_remains() -> None:
    async def main() -> None:
        cluster = await missed(lambda cluster: move(cluster, (2,)))
        [name] = left(cluster)
        [finding] = findings(cluster)
        assert name in finding.text

    virtual_time.run(main())
