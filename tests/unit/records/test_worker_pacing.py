"""When a failing worker slows down."""

from __future__ import annotations

import pytest

from raftlog.records.working.pacing import PAUSE_S, SLOW_S, FailureStreak


@pytest.mark.parametrize(
    ("done", "now_s", "is_idle", "expected"),
    [
        pytest.param([7, 7], 0, True, 8, id="nobody succeeds"),
        pytest.param([7, 5, 7], 0, True, 8, id="letters lower the count for a moment"),
        pytest.param([7, 8], 0, True, 0, id="others succeed"),
        pytest.param([7, 8], PAUSE_S, True, 1, id="one job after the pause"),
        pytest.param([7, 8], PAUSE_S, False, 0, id="that job still runs"),
        pytest.param([7, 8], SLOW_S, True, 8, id="the others have stopped"),
    ],
)
def test_the_size_of_a_fetch(done: list[int], now_s: float, is_idle: bool, expected: int) -> None:
    streak = FailureStreak(int)
    streak.add(0)
    for count in done:
        streak._compare(count, 0)
    assert streak.fetch_count(free_count=8, is_idle=is_idle, now_s=now_s) == expected
