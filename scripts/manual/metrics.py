"""The reference of the metrics, from a running node, and of the alerts."""

from __future__ import annotations

import asyncio
import tempfile

from manual.markdown import table
from raftlog.base.background import BackgroundTasks
from raftlog.base.slices import at_once
from raftlog.node.server.metrics.families import families
from raftlog.node.server.metrics.file_figures import FileFigures
from raftlog.node.server.metrics.loop_watch import LoopWatch
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.monitoring.alerts import RULES
from raftlog.testing import Cluster


def metrics() -> str:
    """Return the metrics of a node with both roles and an archive.

    It also declares those that have no series yet.
    """
    with (
        tempfile.TemporaryDirectory() as archive,
        Cluster(nodes=1, settings={"archive.url": archive}) as cluster,
    ):
        node = cluster.node(1)
        # Only a node with a process of its own watches its event loop.
        node.loop_watch = cluster.run(lambda: LoopWatch(asyncio.get_running_loop()))
        found = cluster.run(lambda: at_once(families(node)))
        found += FileFigures(lambda: node.settings, OsFiles(), BackgroundTasks()).families()
    rows = [
        (
            f"`{family.name}{'_total' * (family.type == 'counter')}`",
            family.type,
            ", ".join(family._labelnames),
            family.documentation,
        )
        for family in sorted(found, key=lambda family: family.name)
    ]
    return table(("name", "type", "labels", "meaning"), rows)


def alerts() -> str:
    return table(
        ("alert", "severity", "condition", "for at least"),
        [(rule.name, rule.severity, f"`{rule.condition}`", rule.duration) for rule in RULES],
    )
