"""`Admin.can_stop` and its command, on clusters whose nodes really stop."""

from __future__ import annotations

import asyncio
import json
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from raftlog import Admin
from raftlog.clients.connection.errors import InvalidArgument, NotFound
from raftlog.testing import Cluster
from raftlog.types import StopVerdict
from tests.in_process import run_here
from tests.waiting import WAIT_S, catch_up, eventually

pytestmark = pytest.mark.failover


def kinds(verdict: StopVerdict) -> list[str]:
    return [cost.kind for cost in verdict.costs]


def test_the_answer_follows_the_other_nodes() -> None:
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("orders", replication_factor=3, configs={"min.insync.replicas": 2})
        assert admin.can_stop(1, wait_s=WAIT_S)
        both = admin.can_stop([1, 2], wait_s=math.inf)
        assert (kinds(both), both.can_waiting_help) == (["quorum", "min-isr"], False)
        with pytest.raises(NotFound, match="no node 9: it has nodes 1,2,3"):
            admin.can_stop(9)
        for wrong in ([], "1", -1, None):
            with pytest.raises(InvalidArgument):
                admin.can_stop(wrong)  # type: ignore[arg-type]

        dead, other = sorted({1, 2, 3} - {cluster.active_controller()})
        cluster.kill(dead)
        assert kinds(admin.can_stop(other)) == ["quorum", "min-isr"]
        assert admin.can_stop(dead, wait_s=WAIT_S)

        def restart(_: StopVerdict) -> None:
            if dead not in cluster.running:
                cluster.restart(dead)

        assert admin.can_stop(other, wait_s=WAIT_S, on_wait=restart)
        assert dead in cluster.in_sync_replicas("orders")

        cluster.kill(dead)
        cluster.kill(other)
        with Admin(cluster.bootstrap_servers, timeout_s=0.5) as hasty:
            assert not hasty.can_stop(dead)


def test_it_waits_for_exactly_the_costs_that_end() -> None:
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("orders", replication_factor=3)
        admin.alter_offsets("billing", offsets={("orders", 0): 0})
        assert admin.can_stop(1, wait_s=WAIT_S)

        # A replica that could not be replayed is loaded only when it is elected.
        broker = cluster.node(2).broker
        standbys = broker.coordinators._standbys.values()
        eventually(lambda: None not in cluster.run(broker.coordinator_backlogs))
        followed = cluster.run(lambda: next(each for each in standbys if not each._is_lent))
        cluster.run(lambda: followed._failed(ValueError("a record of a later release")))
        assert admin.can_stop(1, wait_s=5)

        # A node that has begun to stop still answers and votes.
        leave = broker.leave
        began = threading.Event()
        may_leave = asyncio.Event()

        async def leave_later() -> None:
            began.set()
            await may_leave.wait()
            await leave()

        with mock.patch.object(broker, "leave", leave_later), ThreadPoolExecutor() as pool:
            stopped = pool.submit(cluster.stop, 2)
            assert began.wait(WAIT_S)
            during = admin.can_stop(1)
            cluster.run(may_leave.set)
            stopped.result()
        assert not during

        # A topic with one replica does not end the wait for the quorum.
        def restart(_: StopVerdict) -> None:
            if 2 not in cluster.running:
                cluster.restart(2)

        admin.create_topic("scratch", assignment=[[1]])
        catch_up(cluster)
        verdict = admin.can_stop(1, wait_s=WAIT_S, on_wait=restart)
        assert (kinds(verdict), verdict.can_waiting_help) == (["leader"], False)


def test_waiting_ends_at_once_on_a_single_node() -> None:
    with Cluster(1) as cluster:
        cluster.create_topic("orders", partitions=1)
        command = ("-b", cluster.bootstrap_servers, "cluster", "can-stop", "1", "--wait")
        assert "Waiting does not help" in run_here(*command, status=1)[0]
        answer = json.loads(run_here(*command, "--json", status=1)[0])
    assert answer == {"nodes": [1], "can_stop": False, "costs": answer["costs"]}
    assert answer["costs"][0].keys() == {"kind", "text", "is_lasting", "partitions"}
    assert [(cost["kind"], cost["is_lasting"], cost["partitions"]) for cost in answer["costs"]] == [
        ("quorum", True, []),
        ("leader", True, [{"topic": "orders", "partition": 0}]),
    ]
