"""Nodes with a year's worth of data start, fail over and stop.

They must not block their event loops for long.
"""

from __future__ import annotations

import pytest
from benchmarks.aged import LONGEST_HOLD, AgedCluster
from benchmarks.aged_data import Amounts, fill
from benchmarks.holds import WatchedCluster

# More segments than a node keeps open, and logs that would take seconds to read or apply at once.
AMOUNTS = Amounts(
    commit_bytes=100_000,
    commit_bytes_large=10_000_000,
    groups=5_000,
    transaction_bytes=20_000,
    transactional_ids=1_000,
    producer_ids=50_000,
    partitions=50,
    segments=20,
    metadata_records=100_000,
)
HOLD_MS_MAX = 500  # CPU time. About ten times the normal value, so a busy machine does not matter.


@pytest.mark.long
def test_an_aged_cluster_never_blocks_its_event_loops_for_long() -> None:
    with WatchedCluster(3, metrics=True) as cluster:
        fill(cluster, AMOUNTS)
        aged = AgedCluster(cluster, AMOUNTS)
        aged.run(repeats_failover=False)
    holds = {
        phase: max(measure.samples)
        for (phase, what), measure in aged.measures.items()
        if what == LONGEST_HOLD
    }
    assert len(holds) >= 5
    assert max(holds.values()) < HOLD_MS_MAX, holds
