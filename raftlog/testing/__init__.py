"""For tests of your own: a real cluster in your process, by `Cluster` or by the pytest fixtures of
`raftlog.testing.plugin`.

from raftlog.testing import Cluster

with Cluster(nodes=3) as cluster:
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap_servers})

`raftlog docs testing` teaches the rest in ten examples.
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
        """Import a name when it is used: pytest loads the plugin of this package in runs that never
        use it.
        """
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
