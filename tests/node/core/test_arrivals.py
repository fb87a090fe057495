"""A leader remembers roughly when its records have arrived, in bounded memory."""

from __future__ import annotations

import random

import pytest

from raftlog.base.protocol.json_report import BYTES_MAX
from raftlog.base.protocol.log_report import Chunk, LogReport, joined
from raftlog.node.core.replication.arrivals import MARKS_MAX, PRECISION, STEP_MS, Arrivals


@pytest.mark.parametrize("pause_ms_max", [1000, 60_000, 86_400_000])
def test_no_record_looks_younger_than_it_is_nor_much_older(pause_ms_max: int) -> None:
    chance = random.Random(pause_ms_max)
    arrivals = Arrivals()
    times_ms = []
    now_ms = due_ms = 0
    for offset in range(5000):
        now_ms += chance.randrange(pause_ms_max)
        times_ms.append(now_ms)
        if now_ms >= due_ms:
            due_ms = arrivals.note(offset, now_ms=now_ms)
    report = LogReport.parse(LogReport(arrivals=arrivals.report(now_ms=now_ms)).format())
    assert len(report.arrivals) < MARKS_MAX
    for offset in range(0, len(times_ms), 7):
        age_ms = now_ms - times_ms[offset]
        assert age_ms <= report.age_ms_max(offset) <= (1 + PRECISION) * age_ms + STEP_MS


def test_the_report_on_a_long_log_fits_into_a_string() -> None:
    segments = [Chunk(2**62 + number, 2**30) for number in range(10_000)]
    chunks = tuple(joined(segments, size_bytes=10_000 * 2**30))
    assert sum(each.size_bytes for each in chunks) == 10_000 * 2**30
    assert chunks[-1].end_offset == segments[-1].end_offset
    assert len(LogReport(chunks=chunks).format()) < BYTES_MAX // 2
