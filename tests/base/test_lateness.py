"""Which readers fall behind. Each is a simulated queue that is looked at every ten seconds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random

import pytest

from raftlog.base.lateness import GROWING_S, LOOKS_MAX, Delay, DelayMeter, Trend
from tests.seeds import seeds

DAY_S = 86_400


def delays(
    written: Callable[[int], int], read: Callable[[int], int], *, until_s: int, interval_s: int = 0
) -> Iterator[tuple[int, Delay]]:
    """Both functions return the number of records in the ten seconds before a time."""
    meter = DelayMeter[int]()
    start = end = 0
    for time_s in range(0, until_s, 10):
        end += written(time_s)
        start = min(start + read(time_s), end)
        yield time_s, meter.delay({0: range(start, end)}, now_s=time_s, interval_s=interval_s)


def warned_s(found: Iterator[tuple[int, Delay]], interval_s: float = 0) -> list[int]:
    return [time_s for time_s, each in found if each.is_falling_behind(interval_s)]


def test_the_age_is_that_of_the_first_due_record() -> None:
    found = dict(delays(lambda _: 30, lambda _: 1, until_s=200))
    assert found[150].age_s == 150
    assert (found[120].is_late(), found[130].is_late()) == (False, True)
    assert not found[130].is_late(interval_s=60)


@pytest.mark.parametrize(("read_count", "first_s"), [(0, 300), (1, 300), (15, 310), (27, 1300)])
def test_a_growing_age_is_a_warning_from_five_minutes_on(read_count: int, first_s: int) -> None:
    times_s = warned_s(delays(lambda _: 30, lambda _: read_count, until_s=DAY_S))
    assert times_s == list(range(times_s[0], DAY_S, 10))  # It never flaps.
    assert GROWING_S <= times_s[0] == first_s


def test_the_warning_lasts_through_a_weekend() -> None:
    times_s = warned_s(delays(lambda _: 30, lambda _: 15, until_s=3 * DAY_S))
    assert times_s == list(range(times_s[0], 3 * DAY_S, 10))


def test_commits_do_not_hide_the_growth() -> None:
    found = delays(lambda _: 30, lambda time_s: 90 if time_s % 60 == 0 else 0, until_s=3600)
    assert len(warned_s(found, interval_s=60)) > 300


@pytest.mark.parametrize("interval_s", [100, 200, 600])
def test_a_burst_is_no_growth_between_rare_commits(interval_s: int) -> None:
    for burst_s in range(0, interval_s, 10):
        found = delays(
            lambda time_s, burst_s=burst_s: 10_000 if 0 <= time_s - burst_s <= 50 else 10,
            lambda time_s: 20 * interval_s if time_s % interval_s == 0 else 0,
            until_s=8 * interval_s,
            interval_s=interval_s,
        )
        assert not warned_s(found, interval_s)


@pytest.mark.parametrize("interval_s", [300, 900])
@pytest.mark.parametrize("share", [0.25, 0.5, 0.9])
def test_rare_commits_do_not_hide_the_growth(interval_s: int, share: float) -> None:
    until_s = 30 * interval_s
    found = delays(
        lambda _: 300,
        lambda time_s: int(30 * interval_s * share) if time_s % interval_s == 0 else 0,
        until_s=until_s,
        interval_s=interval_s,
    )
    assert set(warned_s(found, interval_s)) >= set(range(25 * interval_s, until_s, 10))


def test_a_long_interval_keeps_few_looks() -> None:
    trend = Trend()
    for time_s in range(0, DAY_S, 60):
        trend.delay(time_s, None, now_s=time_s, interval_s=DAY_S // 4)
        assert trend.looks[-1].time_s == time_s  # The next process measures its absence from it.
    assert len(trend.looks) <= LOOKS_MAX + 3


def test_steps_that_get_slower_are_no_growth() -> None:
    """Each step reads all that had arrived at its start, and takes 130 to 180 s."""
    meter = DelayMeter[int]()
    start = 0
    for time_s in range(0, 7200, 10):
        step, step_s = divmod(time_s, 600)
        if step_s == 130 + 10 * (step % 6):
            start = 600 * step
        delay = meter.delay({0: range(start, time_s)}, now_s=time_s, interval_s=600)
        assert not delay.is_falling_behind(600)


def test_the_warning_ends_while_the_backlog_shrinks() -> None:
    found = list(delays(lambda _: 30, lambda time_s: 1 if time_s < 1000 else 60, until_s=2000))
    last_s = warned_s(iter(found))[-1]
    assert 1000 <= last_s <= 1000 + GROWING_S / 2
    assert dict(found)[last_s + 10].is_late()


@pytest.mark.parametrize("seed", seeds(20, short=2, long=5))
def test_a_day_of_harmless_backlogs(seed: int) -> None:
    """Each burst takes up to a minute to arrive, and up to an hour to be read."""
    rng = Random(seed)
    commit_s = rng.choice([10, 60, 200])
    bursts = {
        start_s + step_s: rng.randrange(10_000)
        for start_s in range(0, DAY_S, 7200)
        for step_s in range(0, rng.randrange(10, 60), 10)
    }
    found = list(
        delays(
            lambda time_s: rng.randrange(20) + bursts.get(time_s, 0),
            lambda time_s: 20 * commit_s if time_s % commit_s == 0 else 0,
            until_s=DAY_S,
            interval_s=commit_s,
        )
    )
    assert max(each.age_s for _, each in found) > GROWING_S
    assert not warned_s(iter(found), interval_s=commit_s)


@pytest.mark.parametrize("seed", seeds(20, short=2, long=5))
def test_a_steady_delay_is_only_late(seed: int) -> None:
    rng = Random(seed)
    trend = Trend()
    for time_s in range(0, DAY_S, 10):
        delay = trend.delay(rng.uniform(600, 660), None, now_s=time_s)
        assert delay.is_late()
        assert not delay.is_falling_behind()


def test_a_new_low_ends_the_growth_since_the_first_look() -> None:
    trend = Trend()
    for time_s, count, has_only_grown in ((0, 50, True), (10, 60, True), (20, 40, False)):
        trend.delay(time_s, count, now_s=time_s)
        assert trend.has_only_grown == has_only_grown
