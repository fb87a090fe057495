"""Which moments a time chooses, and which are old, if some were recorded by a wrong clock."""

from __future__ import annotations

import pytest

from raftlog.core.archive.moments import MomentId, moments_before, moments_up_to


def moments_at(times_ms: list[int]) -> list[MomentId]:
    return [MomentId(1, number, time_ms) for number, time_ms in enumerate(times_ms)]


@pytest.mark.parametrize(
    ("times_ms", "chosen"),
    [
        ([10, 20, 30], [10, 20]),
        ([10, 20, 30, 5], [10, 20]),
        ([10, 20, 5, 6, 30], [10, 20]),
        ([10, 5, 20, 30], [10, 20]),
        ([10, 90, 20, 30], [10]),
        ([10, 90, 25, 30], [10, 25]),
        ([30, 5], []),
    ],
)
def test_a_time_chooses_no_moment_that_may_be_later(times_ms: list[int], chosen: list[int]) -> None:
    assert [each.time_ms for each in moments_up_to(moments_at(times_ms), 25)] == chosen


@pytest.mark.parametrize(
    ("times_ms", "old"),
    [
        ([], []),
        ([10], []),
        ([10, 20, 30], [10]),
        ([30, 5], []),
        ([10, 20, 5, 30], [10]),
        ([10, 5, 20, 30], [10, 5]),
        ([10, 900, 20, 30], [10, 900]),
    ],
)
def test_the_moment_that_a_time_chooses_is_kept(times_ms: list[int], old: list[int]) -> None:
    assert [each.time_ms for each in moments_before(moments_at(times_ms), 25, now_ms=100)] == old
