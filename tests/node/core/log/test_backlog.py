"""When the cleaner's backlog counts as growing."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftlog.node.core.log.backlog import BacklogTrend, Growth

MINUTE_MS = 60_000


def warned_minutes(size_at: Callable[[int], int]) -> list[int]:
    trend = BacklogTrend()
    minutes = []
    for minute in range(120):
        trend.note(size_at(minute), now_ms=minute * MINUTE_MS)
        if trend.growth(now_ms=minute * MINUTE_MS):
            minutes.append(minute)
    return minutes


@pytest.mark.parametrize(
    "size_at",
    [
        lambda minute: 0,
        lambda minute: 500,
        lambda minute: 1000 - minute,
        lambda minute: 100 + minute % 7,
        lambda minute: minute % 12,
    ],
    ids=["none", "constant", "shrinking", "busy", "long rounds"],
)
def test_a_cleaner_that_keeps_up_is_not_reported(size_at: Callable[[int], int]) -> None:
    assert warned_minutes(size_at) == []


def test_a_growing_backlog_is_reported_until_it_falls() -> None:
    assert warned_minutes(lambda minute: 1 + minute if minute < 60 else 9) == list(range(15, 60))
    assert warned_minutes(lambda minute: 100 + minute - 2 * (minute % 2))[-90:] == list(
        range(30, 120)
    )
    # Large segments are closed rarely.
    assert warned_minutes(lambda minute: 1 + minute // 20) == list(range(45, 120))


def test_the_growth_counts_from_the_first_backlog() -> None:
    trend = BacklogTrend()
    for minute in range(31):
        trend.note(max(minute - 9, 0) * 100, now_ms=minute * MINUTE_MS)
    assert trend.growth(now_ms=30 * MINUTE_MS) == Growth(2000, 20 * MINUTE_MS)
