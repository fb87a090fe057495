"""The pauses of loops that retry."""

from __future__ import annotations

from raftlog.base.backoff import Backoff


def pauses(backoff: Backoff, count: int) -> list[int]:
    return [backoff.next_pause_ms() for _ in range(count)]


def test_pauses_double_up_to_the_maximum() -> None:
    assert pauses(Backoff(first_ms=10, max_ms=50), 5) == [10, 20, 40, 50, 50]


def test_a_reset_begins_with_the_first_pause() -> None:
    backoff = Backoff(first_ms=10, max_ms=50)
    pauses(backoff, 3)
    backoff.reset()
    assert pauses(backoff, 2) == [10, 20]


def test_one_pause_may_exceed_the_maximum() -> None:
    backoff = Backoff(first_ms=10, max_ms=50)
    backoff.pause_once(2000)
    assert pauses(backoff, 2) == [2000, 50]
