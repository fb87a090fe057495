"""A disk fails so briefly that only work in the background, or a single append, notices it."""

from __future__ import annotations

import asyncio
import dataclasses
import random

import pytest

from raftlog.base.errors import KafkaStorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.quorum.disk.sync_mark import MARK_FILE
from raftlog.node.quorum.quorum import REPORT_MS, Quorum
from raftlog.node.storage.manager import LogManager
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.nemesis import Nemesis
from tests.simulation.cluster.plans import plan

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

RUN_S_MAX = 200


async def fail_syncs_of_the_mark() -> FragileCluster:
    """Let the syncs of an idle node fail while its mark is flushed for the first time."""
    cluster = FragileCluster(nodes=1, voters=1, seed=1)
    cluster.start(1)
    await cluster.wait_until_ready()
    at_s = REPORT_MS / 1000 - cluster.loop.time() - 0.05
    fault = Fault(at_s=at_s, kind="fsync error", for_s=0.1, nodes=(1,), measure=0.0)
    faults = dataclasses.replace(plan(1), faults=(fault,), until_s=at_s + 1)
    async with asyncio.timeout(RUN_S_MAX):
        await Nemesis(cluster, faults).run()
        await cluster.wait_until_whole()
    return cluster


def test_a_node_stops_if_it_cannot_sync_the_mark() -> None:
    cluster = virtual_time.run(fail_syncs_of_the_mark())
    (end,) = (text for _, text in cluster.events if text.startswith("node 1 ends"))
    assert f"{MARK_FILE}: input/output error" in end
    assert not cluster.failures


def test_a_node_that_ignores_a_disk_error_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quorum, "_fail", lambda _quorum, _error: None)
    cluster = virtual_time.run(fail_syncs_of_the_mark())
    (problem,) = cluster.failures
    assert problem.startswith("disk error ignored: node 1")
    assert MARK_FILE in problem


def test_a_node_may_continue_without_its_report_of_missing_voters() -> None:
    async def main() -> None:
        cluster = FragileCluster(nodes=3, voters=3, seed=1)
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        await cluster.kill(2)
        await cluster.kill(3)
        fault = Fault(at_s=10.0, kind="disk full", for_s=2.5, nodes=(1,), measure=0.0)
        faults = dataclasses.replace(plan(1), faults=(fault,), until_s=15.0)
        node = cluster.nodes[1]
        await Nemesis(cluster, faults).run()
        assert not cluster.failures
        assert cluster.nodes[1] is node

    virtual_time.run(main())


async def fail_one_append(node_id: int) -> FragileCluster:
    """Fill both disks of a node while it writes only to the first. Only node 1 is a voter."""
    cluster = FragileCluster(nodes=2, voters=1, seed=1, has_second_disks=True)
    for each in cluster.node_ids:
        cluster.start(each)
    await cluster.wait_until_ready()
    network = cluster.network.view("admin")
    recorder = Recorder(cluster.loop)
    admin = Admin("admin", network, cluster.bootstrap_ports, recorder, random.Random(1), None, None)
    await admin.create_topic("orders", partitions=2, replicas=1, configs={})
    await asyncio.sleep(1)
    broker = cluster.nodes[node_id].broker
    assert broker is not None
    states = cluster.newest.topics["orders"].partitions
    (number,) = (number for number, state in states.items() if state.leader == node_id)

    # The fault ends before a message can arrive, so the metadata log does not meet it.
    fault = Fault(at_s=0.0, kind="disk full", for_s=2e-6, nodes=(node_id,), measure=0.0)
    faults = dataclasses.replace(plan(1), faults=(fault,), until_s=1.0)
    running = asyncio.create_task(Nemesis(cluster, faults).run())
    await asyncio.sleep(fault.for_s / 2)
    batch = encode_batch([Record(0, 0, None, b"refused")])
    with pytest.raises(KafkaStorageError, match=f"/node-{node_id}/"):
        broker.replicas.append(TopicPartition("orders", number), batch, acks=1, timeout_ms=1000)
    await running
    await cluster.wait_until_ready()
    return cluster


def test_a_broker_may_continue_with_its_other_disk() -> None:
    cluster = virtual_time.run(fail_one_append(2))
    assert not cluster.failures
    logs = cluster.nodes[2].logs
    assert logs is not None
    assert not logs.offline  # The broker was restarted after the fault.


def test_a_broker_that_keeps_a_failed_disk_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LogManager, "log_failed", lambda _logs, _log, _error: None)
    (problem,) = virtual_time.run(fail_one_append(2)).failures
    assert problem.startswith("disk error ignored: node 2")


def test_a_voter_that_continues_without_its_metadata_disk_is_a_problem(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LogManager, "can_continue", True)
    (problem,) = virtual_time.run(fail_one_append(1)).failures
    assert problem.startswith("disk error ignored: node 1")
