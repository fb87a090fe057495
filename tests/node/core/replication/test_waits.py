"""When the waits of one route count as slow."""

from __future__ import annotations

import pytest

from raftlog.node.core.progress import Route
from raftlog.node.core.replication.waits import WaitTimes


def is_slow_after(waits_ms: list[int]) -> bool:
    """Follow ten quick seconds with these waits, one after the other."""
    times, now_ms = WaitTimes(), 0
    for wait_ms in [2] * 20 + waits_ms:
        now_ms += max(wait_ms, 500)
        times.note(Route(1), wait_ms=wait_ms, now_ms=now_ms)
    return times.is_any_slow(now_ms=now_ms)


@pytest.mark.parametrize("wait_ms", [100, 500, 1000, 2000])
def test_long_waits_are_noticed_as_soon_as_short_ones(wait_ms: int) -> None:
    count = 6000 // max(wait_ms, 500)
    assert is_slow_after([wait_ms] * count)
    assert not is_slow_after([wait_ms] * (count * 2 // 3))


@pytest.mark.parametrize("pause_ms", [3000, 9000, 60_000])
def test_one_pause_and_its_backlog_are_no_lasting_slowness(pause_ms: int) -> None:
    assert not is_slow_after([pause_ms, 500, 200])
    assert not is_slow_after([pause_ms, 500, 200, *[2] * 8, 150])
