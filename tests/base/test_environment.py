"""The clock that decides whether stored data is old enough to be deleted."""

from __future__ import annotations

import pytest

from raftlog.base.environment import PAST_LEADS_MAX, TRUSTED_AFTER_MS, Clock, LeadHistory

MINUTE_MS = 60_000


class SetClock(Clock):
    """`ahead_ms` is the error of the wall clock."""

    now_ms = 0
    ahead_ms = 0

    def monotonic_ms(self) -> int:
        return self.now_ms

    def wall_ms(self) -> int:
        return 10**12 + self.now_ms + self.ahead_ms

    def trusted_ahead_ms(self) -> int:
        return self.trusted_wall_ms() - 10**12 - self.now_ms


@pytest.mark.parametrize("every_minutes", [1, 7, 45, 90], ids="every_minutes={}".format)
def test_a_clock_that_is_set_ahead_is_trusted_an_hour_later(every_minutes: int):
    clock = SetClock()
    seen = []
    for minute in range(0, 600, every_minutes):
        clock.now_ms = minute * MINUTE_MS
        clock.ahead_ms = 8 * TRUSTED_AFTER_MS if minute > 200 else 0
        seen.append((minute, clock.trusted_ahead_ms()))
    assert {ahead_ms for _, ahead_ms in seen} == {0, 8 * TRUSTED_AFTER_MS}
    assert all(ahead_ms == 0 for minute, ahead_ms in seen if minute <= 260)
    assert all(ahead_ms > 0 for minute, ahead_ms in seen if minute >= 200 + 120 + 2 * every_minutes)


def test_a_clock_that_is_set_back_is_trusted_at_once():
    clock = SetClock()
    assert clock.trusted_ahead_ms() == 0
    clock.ahead_ms = -5
    assert clock.trusted_ahead_ms() == -5
    clock.ahead_ms = 0
    assert clock.trusted_ahead_ms() == -5


def test_a_drifting_clock_has_a_bounded_history_that_keeps_its_jump():
    history = LeadHistory(0)
    leads_ms = [step + (10**9 if step >= 500 else 0) for step in range(1000)]
    for now_ms, lead_ms in enumerate(leads_ms):
        history.follow(now_ms=now_ms, lead_ms=lead_ms)
    assert len(history.past) == PAST_LEADS_MAX
    for now_ms, lead_ms in enumerate(leads_ms):
        assert lead_ms - 100 <= history.lowest_ms(since_ms=now_ms + 1) <= lead_ms
