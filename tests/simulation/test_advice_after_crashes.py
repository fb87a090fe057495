"""After a crash, `doctor` and the nodes' logs name only records that may have been lost."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.node.broker.replication.replica_reads import ReplicaRead, ReplicaReads
from raftlog.node.core.metadata.history import Elections
from raftlog.testing.simulation import virtual_time
from tests.node.storage.storage_helpers import append, batch
from tests.simulation.one_log.journal_sweep import flip
from tests.simulation.quorum.operated import OperatedCluster
from tests.simulation.test_stray_logs import ORDERS, delete, findings, left, move

DURABLE = {"log.flush.interval.messages": "1"}
SHARED = DURABLE | {"log.flush.shared.disk": "box"}

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


async def with_orders(settings: dict[str, str]) -> OperatedCluster:
    cluster = OperatedCluster(nodes=3, voters=1, seed=1, settings=settings)
    await cluster.run(1, 2, 3)
    await cluster.create("orders")
    await cluster.write("orders", b"order")
    await asyncio.sleep(1)
    return cluster


async def kill_with_tail(cluster: OperatedCluster, *values: bytes) -> None:
    """Kill node 3, with records that only it has."""
    log = cluster.nodes[3].logs.get(ORDERS)
    for value in values:
        append(log, batch(value))
    log.segments.active.sync()
    await cluster.kill(3)


@pytest.mark.parametrize("settings", [DURABLE, SHARED, {}], ids=["durable", "shared", "neither"])
def test_an_uncommitted_tail_is_set_aside_only_without_proof(settings: dict[str, str]) -> None:
    async def main() -> None:
        cluster = await with_orders(settings)
        await kill_with_tail(cluster, b"tail")
        await cluster.until(lambda: 3 not in cluster.newest.partition(ORDERS).isr)
        await cluster.stop(2)  # Either this or the next step begins a new leader epoch.
        await cluster.run(2)
        await cluster.stop(1)
        await cluster.run(1)
        await cluster.write("orders", b"later")
        await asyncio.gather(cluster.kill(1), cluster.kill(2))
        with mock.patch("raftlog.node.controller.recovery.logger") as logger:
            await cluster.run(1, 2, 3)
            await asyncio.sleep(5)
        assert ("no committed record was lost" in str(logger.mock_calls)) == bool(settings)
        assert len(cluster.newest.partition(ORDERS).isr) == 3
        assert len(findings(cluster)) == (0 if settings else 1)

        await delete(cluster)
        await asyncio.sleep(1)
        assert "restore" not in str(findings(cluster))

    virtual_time.run(main())


def test_one_disk_alone_does_not_prove_that_a_tail_was_uncommitted() -> None:
    async def main() -> None:
        cluster = await with_orders(DURABLE | {"min.insync.replicas": "2"})
        await move(cluster, (3, 1))
        await cluster.write("orders", b"acknowledged")
        path = cluster.nodes[1].logs.get(ORDERS).segments.active.path()
        await asyncio.gather(cluster.kill(1), cluster.kill(3))
        flip(cluster.disks[1], path, -3)  # This looks like a torn write.
        await cluster.run(1)
        await cluster.until(lambda: cluster.newest.partition(ORDERS).leader == 1)
        await cluster.run(3)
        await asyncio.sleep(5)
        assert await cluster.read("orders") == [b"order"]
        assert "log restore" in str(findings(cluster))

    with mock.patch(
        "raftlog.node.storage.journal.writer.WriteAheadJournal.save", return_value=False
    ):
        virtual_time.run(main())


def test_a_moved_log_stays_if_its_topic_is_deleted_before_the_comparison() -> None:
    async def main() -> None:
        cluster = await with_orders({})
        await cluster.stop(3)
        await move(cluster)
        await cluster.stop(2)
        await cluster.run(3)
        await delete(cluster)
        await asyncio.sleep(5)
        assert len(left(cluster)) == len(findings(cluster)) == 1

    virtual_time.run(main())


@pytest.mark.parametrize("leader", ["has all", "has all, by luck", "has others", "has given up"])
def test_a_moved_log_goes_once_the_others_are_known_to_have_it(leader: str, monkeypatch) -> None:
    async def main() -> None:
        cluster = await with_orders({})
        await cluster.stop(3)
        await move(cluster)
        await cluster.stop(2)
        for _ in range(2):
            await cluster.run(3)
            await asyncio.sleep(3)
            assert left(cluster)[0].startswith("aside+")
            await cluster.stop(3)
        await cluster.run(3, 2)
        await asyncio.sleep(5)
        assert len(left(cluster)) == len(findings(cluster)) == (leader in answers)

    answers = {
        "has others": ReplicaRead(
            error_code=ErrorCode.none, next_offset=1, last_epoch=9, is_whole=True
        ),
        "has given up": ReplicaRead(
            error_code=ErrorCode.corrupt_message, next_offset=1, is_whole=True
        ),
    }
    if leader in answers:
        monkeypatch.setattr(ReplicaReads, "read", mock.AsyncMock(return_value=answers[leader]))
    if leader in ("has all, by luck", "has others"):
        monkeypatch.setattr(Elections, "are_clean_after", lambda *_: False)
    virtual_time.run(main())


@pytest.mark.parametrize("tail", [(), (b"tail",)], ids=["replicated", "only here"])
def test_intact_records_that_a_start_cuts_off_are_named_if_the_leader_lacks_them(tail) -> None:
    async def main() -> None:
        cluster = await with_orders(DURABLE)
        await cluster.write("orders", b"second")
        path = cluster.nodes[3].logs.get(ORDERS).segments.active.path()
        await kill_with_tail(cluster, *tail)
        flip(cluster.disks[3], path, 65)
        await cluster.run(3)
        await asyncio.sleep(5)
        assert cluster.nodes[3].logs.get(ORDERS).damage.cut_tail
        assert [".damaged" in each.fixes[0].command for each in findings(cluster)] == [True] * len(
            tail
        )

    with mock.patch(
        "raftlog.node.storage.journal.writer.WriteAheadJournal.save", return_value=False
    ):
        virtual_time.run(main())
