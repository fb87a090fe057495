"""The test kit: a real cluster inside the process of your test.

Use `Cluster`, or the pytest fixtures of `raftlog.testing.plugin`. `raftlog docs testing` has more
examples.

    from raftlog.testing import Cluster

    with Cluster(nodes=3) as cluster:
        producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap_servers})

Start reading at `cluster.py`.

cluster.py         `Cluster`, which delegates to the modules below
async_cluster.py   the same methods for asyncio tests
container.py       a replacement for `KafkaContainer` of testcontainers
plugin.py          the pytest fixtures
nodes.py           configures, starts and stops the nodes
clock.py           advances the cluster's time
topics.py          creates topics without a client
applying.py        applies a file of `raftlog apply`
inspection.py      reads records, offsets and lag without a client
report.py          describes the cluster when a test fails
resetting.py       empties the cluster between tests
registry.py        the cluster's schema registry
histories.py       checks a recorded history of client operations
faults/            fault injection: failing requests, paused nodes, network partitions
host/              threads, ports and directories inside the test's process
snapshots/         saves topics and loads them into another cluster
transcripts/       records the requests of clients and replays them
simulation/        deterministic simulation, with a virtual clock
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftlog.testing.async_cluster import AsyncCluster
    from raftlog.testing.cluster import Cluster
    from raftlog.testing.container import KafkaContainer
    from raftlog.testing.faults.faults import Fault
    from raftlog.testing.inspection import Record
    from raftlog.testing.simulation.checks import at_least_once, exactly_once, in_order
    from raftlog.testing.simulation.program_loop import Unsupported
    from raftlog.testing.simulation.run import Run
    from raftlog.testing.simulation.simulate import SimulationFailed, simulate
    from raftlog.testing.snapshots.snapshot import Snapshot
    from raftlog.testing.transcripts.transcript import Transcript

__all__ = [
    "AsyncCluster",
    "Cluster",
    "Fault",
    "KafkaContainer",
    "Record",
    "Run",
    "SimulationFailed",
    "Snapshot",
    "Transcript",
    "Unsupported",
    "at_least_once",
    "exactly_once",
    "in_order",
    "simulate",
]

_MODULES: Final = {
    "AsyncCluster": "async_cluster",
    "Cluster": "cluster",
    "Fault": "faults.faults",
    "KafkaContainer": "container",
    "Record": "inspection",
    "Run": "simulation.run",
    "SimulationFailed": "simulation.simulate",
    "Snapshot": "snapshots",
    "Transcript": "transcripts.transcript",
    "Unsupported": "simulation.program_loop",
    "at_least_once": "simulation.checks",
    "exactly_once": "simulation.checks",
    "in_order": "simulation.checks",
    "simulate": "simulation.simulate",
}


if not TYPE_CHECKING:  # Type checkers report unknown names themselves.

    def __getattr__(name: str) -> Any:
        """Import a public name on first use.

        pytest loads this package's plugin in every run, also if no test needs a cluster.
        """
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
