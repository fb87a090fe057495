"""Lets records count as old as their timestamps say."""

from __future__ import annotations

from raftlog.testing import Cluster


def forget_arrivals(cluster: Cluster) -> None:
    """Make the leaders forget when their records have arrived, as a restart does.

    Otherwise the records that a test has just written with old timestamps are a fresh back-fill.
    """

    def forget() -> None:
        for node in cluster.running_nodes:
            for partition in node.broker.replicas.hosted() if node.broker else ():
                partition.arrivals = None

    cluster.run(forget)
