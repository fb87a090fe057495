"""Measure durable clusters, in which each replica flushes a record before it is acknowledged.

That is raftlog's default on one machine, and not Apache Kafka's.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest.mock import patch

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import flushing, running_cluster
from clusters.slow_flushes import SlowFlushes
from manual.comparison_table import INDENT

from benchmarks.cluster import throughput, write_latency
from benchmarks.comparing import Comparison, Kinds, joined
from benchmarks.replication import busy_partitions, latencies
from benchmarks.requests import small_requests
from benchmarks.shared import shared_clusters
from benchmarks.transactions import transactions

# Connections, and requests in flight on each.
ONE_IN_FLIGHT: Final = ((1, 1), (10, 1), (100, 1))
SLOW_FLUSH_MS: Final = 10


def durable(runs: int, kinds: Kinds) -> Comparison:
    """Compare the defaults on one machine: raftlog flushes, and Apache Kafka does not."""
    kinds = [kind if issubclass(kind, KafkaCluster) else flushing(kind) for kind in kinds]
    one_node = throughput(runs, kinds)
    requests = small_requests(runs, kinds, nodes=3, shapes=(*ONE_IN_FLIGHT, (100, 5)))
    with shared_clusters(kinds, nodes=3) as clusters:
        replication = joined(latencies(runs, clusters), busy_partitions(runs, clusters))
    rows = joined(one_node, requests, replication, transactions(runs, kinds))
    return _labelled(rows, "raftlog flushes")


def both_flush(runs: int, kinds: Kinds) -> Comparison:
    """Compare small requests to one node and to three, with flushes in all systems."""
    kinds = [flushing(kind) for kind in kinds]
    rows = joined(
        small_requests(runs, kinds, nodes=1, shapes=ONE_IN_FLIGHT),
        small_requests(runs, kinds, nodes=3, shapes=ONE_IN_FLIGHT),
    )
    return _labelled(rows, "both flush")


def slow_flushes(runs: int, kinds: Kinds) -> Comparison:
    """Compare a lone write and 100 busy partitions, if all systems flush to a slow disk."""
    with ExitStack() as stack:
        disk = SlowFlushes(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        with patch.dict(os.environ, disk.variables):
            clusters = [stack.enter_context(running_cluster(3, flushing(kind))) for kind in kinds]
        disk.set_delay(SLOW_FLUSH_MS)
        rows = joined(write_latency(runs, clusters), busy_partitions(runs, clusters))
    return _labelled(rows, f"flushes of {SLOW_FLUSH_MS} ms")


def _labelled(comparison: Comparison, label: str) -> Comparison:
    """Tell the main rows apart from those of the same workloads without flushes."""
    return [
        [
            row if row.what.startswith(INDENT) else replace(row, what=f"{row.what}; {label}")
            for row in rows
        ]
        for rows in comparison
    ]
