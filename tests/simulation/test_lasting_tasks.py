"""Every task that a node needs for as long as it runs survives an unexpected error."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import raftlog
from raftlog.base.background import lasting, repeat
from raftlog.node.broker.repair.scrubber import Scrubber
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder

pytestmark = pytest.mark.usefixtures("quiet")

PACKAGE = Path(raftlog.__file__).parent
LEFT_OUT = (f"{PACKAGE}/testing/", f"{PACKAGE}/node/quorum/")
STEADY_S = 30  # After this time, an idle cluster only has the tasks that it always has.


def tasks_of_nodes() -> list[asyncio.Task[Any]]:
    """All tasks of the simulated nodes, apart from those of the metadata quorum."""
    found = []
    for task in asyncio.all_tasks():
        code = getattr(task.get_coro(), "cr_code", None)
        if code is None or code is repeat.__code__:  # It handles errors of its work only.
            continue
        is_ours = code.co_filename.startswith(f"{PACKAGE}/")
        if is_ours and not code.co_filename.startswith(LEFT_OUT):
            found.append(task)
    return found


def kind_of(task: asyncio.Task[Any]) -> str:
    coroutine: Any = task.get_coro()
    if coroutine.cr_code is lasting.__code__:
        return f"lasting: {coroutine.cr_frame.f_locals['name']}"
    return str(coroutine.cr_code.co_qualname)


def fail(task: asyncio.Task[Any]) -> bool:
    """Raise an error in a task, where it waits.

    False if it waits for another task, which fails itself.
    """
    awaited: Any = task._fut_waiter  # type: ignore[attr-defined]
    if awaited is None or awaited.done() or isinstance(awaited, asyncio.Task):
        return False
    awaited.set_exception(RuntimeError("planted"))
    return True


def test_every_task_goes_on_after_an_unexpected_error() -> None:
    async def main() -> None:
        cluster = FragileCluster(nodes=4, voters=3, seed=1)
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
        await admin.create_topic("before", partitions=8, replicas=3, configs={})
        await asyncio.sleep(STEADY_S)
        before = Counter(map(kind_of, tasks_of_nodes()))
        assert Counter(kind_of(task) for task in tasks_of_nodes() if fail(task)) == before
        await asyncio.sleep(STEADY_S)
        assert before - Counter(map(kind_of, tasks_of_nodes())) == Counter()
        await admin.create_topic("after", partitions=8, replicas=3, configs={})
        await cluster.wait_until_whole()
        assert not cluster.failures

    virtual_time.run(main())


@pytest.mark.parametrize("part", [ReplicaManager, Scrubber], ids=["replicas", "repairs"])
def test_nothing_uses_the_logs_after_a_stop_that_took_too_long(part, monkeypatch) -> None:
    async def hang(_) -> None:
        await asyncio.Event().wait()

    async def main() -> None:
        cluster = FragileCluster(nodes=1, voters=1, seed=1)
        cluster.start(1)
        await cluster.wait_until_ready()
        node = cluster.nodes[1]
        assert "lasting: the log cleaner" in map(kind_of, tasks_of_nodes())

        monkeypatch.setattr(part, "close" if part is Scrubber else "wait_until_created", hang)
        await node.stop()
        await asyncio.sleep(1)
        assert list(map(kind_of, tasks_of_nodes())) == []

    virtual_time.run(main())
