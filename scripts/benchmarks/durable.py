"""Measure durable clusters, which flush a record before it is acknowledged.

That is raftlog's default on one machine, and not Apache Kafka's.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster, flushing

from benchmarks.cluster import throughput
from benchmarks.comparing import Comparison, Kinds, Workload, joined
from benchmarks.measures import INDENT
from benchmarks.replication import busy_partitions, latencies
from benchmarks.requests import small_requests
from benchmarks.shared import shared_clusters
from benchmarks.transactions import transactions

# Connections, and requests in flight on each.
ONE_IN_FLIGHT: Final = ((1, 1), (10, 1), (100, 1))


class NotDurable(LocalCluster):
    """raftlog without flushes, also in the workload `durable`."""

    name = "raftlog --no-durable"


def with_defaults(workload: Workload) -> Workload:
    """Return the workload with the defaults on one machine: only raftlog flushes."""
    return lambda runs, kinds: workload(runs, _defaults_of(kinds))


def _defaults_of(kinds: Kinds) -> Kinds:
    # Another commit may not know how to share flushes.
    return [
        kind
        if issubclass(kind, KafkaCluster | NotDurable)
        else flushing(kind, shares=kind is LocalCluster)
        for kind in kinds
    ]


def durable(runs: int, kinds: Kinds) -> Comparison:
    """Compare writes and commits with the defaults on one machine."""
    kinds = _defaults_of(kinds)
    one_node = throughput(runs, kinds)
    requests = small_requests(runs, kinds, nodes=3, shapes=(*ONE_IN_FLIGHT, (100, 5)))
    with shared_clusters(kinds, nodes=3) as clusters:
        replication = joined(latencies(runs, clusters), busy_partitions(runs, clusters))
    rows = joined(one_node, requests, replication, transactions(runs, kinds))
    return _labelled(rows, "raftlog flushes")


def _labelled(comparison: Comparison, label: str) -> Comparison:
    """Tell the main rows apart from those of the same workloads without flushes."""
    return [
        [
            row if row.what.startswith(INDENT) else replace(row, what=f"{row.what}; {label}")
            for row in rows
        ]
        for rows in comparison
    ]
