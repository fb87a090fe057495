"""The recovery of a quorum whose majority has lost its disks, in simulated clusters."""

from __future__ import annotations

import asyncio
import copy
import itertools
import random

import pytest

from raftlog.base.errors import StorageError
from raftlog.node.quorum.membership.missing import FILE as MISSING_FILE
from raftlog.node.quorum.membership.missing import Missing
from raftlog.ops.datadir import recovery
from raftlog.ops.datadir.recovery import RecoveryRefused
from raftlog.testing.simulation import virtual_time
from tests.simulation.quorum.operated import OperatedCluster

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


async def started(*, nodes: int = 3, voters: int = 3, seed: int = 1) -> OperatedCluster:
    """Return a cluster with the record "old" in the topic "orders", which is on all nodes."""
    cluster = OperatedCluster(
        nodes=nodes,
        voters=voters,
        seed=seed,
        settings={"metadata.log.max.record.bytes.between.snapshots": "1500"},
    )
    await cluster.run(*cluster.node_ids)
    await cluster.create("orders", replicas=nodes)
    await cluster.write("orders", b"old")
    await asyncio.sleep(1)
    return cluster


async def check_is_whole(cluster: OperatedCluster, *values: bytes) -> None:
    """Check that the cluster has recovered.

    All voters vote again, and all replicas are in sync. The topic "orders" has these values, and
    accepts another one.
    """
    await cluster.until(
        lambda: all(
            cluster.voters_of(node_id).ids == set(cluster.voters) for node_id in cluster.voters
        )
    )
    await cluster.until(
        lambda: (
            len(cluster.nodes[1].image.topics["orders"].partitions[0].isr) == len(cluster.node_ids)
        )
    )
    await cluster.write("orders", b"last")
    assert await cluster.read("orders") == [*values, b"last"]
    assert (len(cluster.active()), cluster.ended) == (1, {})


def names_in(
    cluster: OperatedCluster, node_id: int, directory: str = "/__cluster_metadata-0"
) -> list[str]:
    return cluster.disks[node_id].list(f"/node-{node_id}{directory}")


@pytest.mark.parametrize(
    ("survivor", "are_empty_ones_running"),
    [
        pytest.param(1, True, id="node 1 survives, others run"),
        pytest.param(2, False, id="node 2 survives, others stopped"),
        pytest.param(3, True, id="node 3 survives, others run"),
    ],
)
def test_two_of_three_disks_are_lost(survivor: int, are_empty_ones_running: bool) -> None:
    async def main() -> None:
        cluster = await started()
        lost = [node_id for node_id in cluster.voters if node_id != survivor]
        await cluster.lose(*lost)
        await asyncio.sleep(3)  # A survivor that still leads would give them the log.
        for node_id in lost if are_empty_ones_running else ():
            cluster.start(node_id)
        await asyncio.sleep(10)
        missing = Missing.parse(
            cluster.disks[survivor].read(f"/node-{survivor}/__cluster_metadata-0/{MISSING_FILE}")
        )
        assert missing is not None
        assert (missing.is_lost, list(missing.empty or missing.silent)) == (
            are_empty_ones_running,
            lost,
        )
        with pytest.raises(RecoveryRefused, match=f"node {survivor} is running"):
            await cluster.recover(survivor)
        if are_empty_ones_running:
            with pytest.raises(RecoveryRefused, match=f"node {survivor} .* has the most complete"):
                await cluster.recover(lost[0])
        await cluster.kill(survivor)
        kept = await cluster.recover(survivor)
        assert await cluster.recover(survivor) == kept
        assert "quorum-state" in cluster.disks[survivor].list(kept)
        await cluster.run(survivor, *(() if are_empty_ones_running else lost))
        await check_is_whole(cluster, b"old")
        assert "is the active controller" in (await cluster.plan(survivor)).reason
        assert MISSING_FILE not in names_in(cluster, survivor)
        await cluster.lose(survivor)  # The others are real voters.
        await cluster.create("more", replicas=2)

    virtual_time.run(main())


def test_a_quorum_that_is_only_stopped_is_left_alone() -> None:
    async def main() -> None:
        cluster = await started()
        await cluster.lose(1)
        await cluster.kill(2)
        assert (await cluster.plan(2)).node is None, "node 3 runs, and has its log"
        await cluster.kill(3)
        assert (await cluster.plan(2, 3)).node is None

    virtual_time.run(main())


def test_the_most_complete_log_is_chosen_and_can_be_recovered_again() -> None:
    async def main() -> None:
        cluster = await started(nodes=5, voters=5)
        await cluster.kill(1)
        await cluster.create("later", replicas=4)
        await cluster.write("later", b"kept")
        await asyncio.sleep(1)
        await cluster.lose(3, 4, 5)
        await asyncio.sleep(3)
        with pytest.raises(RecoveryRefused, match=r"node 2 .* has the most complete"):
            await cluster.recover(1)
        await cluster.kill(2)
        await cluster.recover(1, 2)
        await cluster.run(2, 1)
        await cluster.until(lambda: cluster.voters_of(2).ids == {1, 2})
        assert await cluster.read("later") == [b"kept"]
        await asyncio.sleep(5)
        await cluster.lose(2)
        await cluster.kill(1)
        await cluster.recover(1)
        await cluster.run(1)
        assert (sorted(cluster.nodes[1].image.topics), cluster.voters_of(1).ids) == (
            ["later", "orders"],
            {1},
        )

    virtual_time.run(main())


def test_a_broker_has_seen_more_than_the_survivor() -> None:
    async def main() -> None:
        cluster = await started(nodes=4)
        await cluster.kill(3)
        await cluster.create("unknown", replicas=3)
        await cluster.write("unknown", b"only here")
        for node_id in (1, 2, 4):  # Elections, and a block of producer ids.
            await cluster.stop(node_id)
            await cluster.run(node_id)
            await asyncio.sleep(2)
        await cluster.write("orders", b"newer")
        await cluster.stop(4)  # It writes its leader epochs to the disk.
        await cluster.run(4)
        producer_id = await cluster.new_producer_id()
        seen = cluster.newest
        await cluster.lose(1, 2)
        plan = await cluster.plan(3, 4)
        assert (plan.unknown_topics, plan.newer_partitions) == (["unknown"], ["orders-0"])
        await cluster.recover(3)
        await cluster.run(3)
        await cluster.until(lambda: 4 in cluster.ended)
        assert "was recovered" in cluster.ended[4]
        assert "unknown-0" in names_in(cluster, 4, "")
        await cluster.stop(4)
        await cluster.run(4, 1, 2)
        assert any(
            "unknown-0" in name and name.endswith("-stray") for name in names_in(cluster, 4, "")
        )
        await check_is_whole(cluster, b"old", b"newer")
        assert await cluster.new_producer_id() >= seen.next_producer_id > producer_id
        before, after = (image.topics["orders"].partitions[0] for image in (seen, cluster.newest))
        assert after.leader_epoch > before.leader_epoch
        assert after.partition_epoch > before.partition_epoch
        assert min(broker.epoch for broker in cluster.newest.brokers.values()) > seen.offset

    virtual_time.run(main())


@pytest.mark.parametrize("survivor", [1, 3], ids=["node 1 survives", "node 3 survives"])
def test_former_voters_return_together_with_longer_logs(survivor: int) -> None:
    async def main() -> None:
        cluster = await started()
        others = [node_id for node_id in cluster.voters if node_id != survivor]
        await cluster.kill(survivor)
        for number in range(8):
            await cluster.create(f"former-{number}", replicas=2)
        for node_id in others:
            await cluster.kill(node_id)
        await cluster.recover(survivor)
        await cluster.run(survivor)
        await cluster.write("orders", b"new")
        for node_id in others:
            cluster.start(node_id)
        await cluster.until(
            lambda: cluster.active() != [survivor] or all(map(cluster.is_ready, others))
        )
        assert cluster.active() == [survivor]
        await check_is_whole(cluster, b"old", b"new")
        assert all(
            any(name.startswith("before-recovery-") for name in names_in(cluster, node_id))
            for node_id in others
        )
        assert all(list(node.image.topics) == ["orders"] for node in cluster.nodes.values())

    virtual_time.run(main())


@pytest.mark.parametrize("mistake", ["the others work", "another node was recovered"])
def test_a_needless_recovery_does_not_start_and_is_undone(mistake: str) -> None:
    async def main() -> None:
        cluster = await started()
        for node_id in cluster.voters:
            await cluster.kill(node_id)
        await cluster.recover(3)
        if mistake == "another node was recovered":
            await cluster.recover(1)
        await cluster.run(1, 2)
        cluster.start(3)
        await cluster.until(lambda: 3 in cluster.ended)
        assert cluster.ended[3].endswith("run: raftlog quorum recover --undo /node-3")
        await cluster.kill(3)
        assert recovery.undo(cluster.stored(3))
        assert not recovery.undo(cluster.stored(3))
        await cluster.run(3)
        await check_is_whole(cluster, b"old")

    virtual_time.run(main())


def test_two_recovered_nodes_that_meet_late_keep_their_logs() -> None:
    async def main() -> None:
        cluster = await started()
        await cluster.lose(2)
        for node_id in (1, 3):
            await cluster.kill(node_id)
        for node_id in (1, 3):
            await cluster.recover(node_id)
            await cluster.run(node_id)
            await cluster.create(f"of-{node_id}", replicas=1)
            await cluster.kill(node_id)
        await cluster.run(1, 3)
        await asyncio.sleep(10)
        assert [sorted(cluster.nodes[node_id].image.topics) for node_id in (1, 3)] == [
            ["of-1", "orders"],
            ["of-3", "orders"],
        ]

    virtual_time.run(main())


def test_a_recovery_is_interrupted_by_a_power_loss_at_each_step() -> None:
    async def main() -> None:
        cluster = await started()
        await cluster.lose(1, 2)
        await cluster.kill(3)
        cluster.disks[3].sync_tree("/node-3")
        whole = cluster.disks[3]
        before = (await cluster.plan(3)).log.image
        for last in itertools.count():
            disk = cluster.disks[3] = copy.deepcopy(
                whole, {id(cluster.clocks[3]): cluster.clocks[3]}
            )
            plan = await cluster.plan(3)
            steps = itertools.count()

            def fail(
                operation: str, path: str, steps: itertools.count[int] = steps, last: int = last
            ) -> None:
                if operation != "read" and next(steps) >= last:
                    raise StorageError("no power")

            disk.on_operation = fail
            try:
                recovery.recover(plan, now_ms=0)
                break
            except StorageError:
                disk.on_operation = None
                disk.crash(random.Random(last))
            await cluster.recover(3)
            assert list((await cluster.plan(3)).log.image.topics) == ["orders"]
            assert recovery.undo(cluster.stored(3))
            assert (await cluster.plan(3)).log.image == before
        assert last > 10
        disk.on_operation = None
        await cluster.run(3, 1, 2)
        await check_is_whole(cluster, b"old")

    virtual_time.run(main())


def test_clones_of_all_nodes_from_one_moment_are_restored() -> None:
    async def main() -> None:
        cluster = await started(nodes=4)
        for node_id in reversed(cluster.node_ids):
            await cluster.stop(node_id)
        copies = copy.deepcopy(
            cluster.disks, {id(clock): clock for clock in cluster.clocks.values()}
        )
        await cluster.run(*cluster.node_ids)
        await cluster.write("orders", b"after the backup")
        for node_id in cluster.node_ids:
            await cluster.kill(node_id)
        cluster.disks = copies
        await cluster.run(*cluster.node_ids)
        await check_is_whole(cluster, b"old")

    virtual_time.run(main())
