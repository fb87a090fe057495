"""A fetch or a move makes the leader read at most three times what it sends."""

from __future__ import annotations

import psutil
import pytest
from benchmarks.measures import MEBIBYTE
from benchmarks.read_costs import read_costs


@pytest.mark.long
@pytest.mark.skipif(not psutil.LINUX, reason="only Linux counts all bytes that a process reads")
def test_reads_grow_with_what_is_sent() -> None:
    measures = read_costs(segment_bytes=16 * MEBIBYTE, batch_bytes=32_000, pause_s=0)
    ratios = {measure.what: max(measure.samples) for measure in measures}
    assert all(1 <= ratio < 3 for ratio in ratios.values()), ratios
