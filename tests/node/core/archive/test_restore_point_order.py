"""Which restore points a time chooses, and which are old, if a clock was wrong."""

from __future__ import annotations

import pytest

from raftlog.node.core.archive.restore_points import (
    RestorePointId,
    restore_points_before,
    restore_points_up_to,
)


def restore_points_at(times_ms: list[int]) -> list[RestorePointId]:
    return [RestorePointId(1, number, time_ms) for number, time_ms in enumerate(times_ms)]


@pytest.mark.parametrize(
    ("times_ms", "chosen"),
    [
        pytest.param([10, 20, 30], [10, 20], id="in-order"),
        pytest.param([10, 20, 30, 5], [10, 20], id="last-too-early"),
        pytest.param([10, 20, 5, 6, 30], [10, 20], id="two-too-early"),
        pytest.param([10, 5, 20, 30], [10, 20], id="second-too-early"),
        pytest.param([10, 90, 20, 30], [10], id="second-too-late"),
        pytest.param([10, 90, 25, 30], [10, 25], id="too-late-then-exact"),
        pytest.param([30, 5], [], id="all-may-be-later"),
    ],
)
def test_a_time_chooses_no_restore_point_that_may_be_later(
    times_ms: list[int], chosen: list[int]
) -> None:
    assert [
        each.time_ms for each in restore_points_up_to(restore_points_at(times_ms), 25)
    ] == chosen


@pytest.mark.parametrize(
    ("times_ms", "old"),
    [
        pytest.param([], [], id="none"),
        pytest.param([10], [], id="one"),
        pytest.param([10, 20, 30], [10], id="in-order"),
        pytest.param([30, 5], [], id="all-may-be-later"),
        pytest.param([10, 20, 5, 30], [10], id="third-too-early"),
        pytest.param([10, 5, 20, 30], [10, 5], id="second-too-early"),
        pytest.param([10, 900, 20, 30], [10, 900], id="second-too-late"),
    ],
)
def test_the_restore_point_that_a_time_chooses_is_kept(times_ms: list[int], old: list[int]) -> None:
    assert [
        each.time_ms for each in restore_points_before(restore_points_at(times_ms), 25, now_ms=100)
    ] == old
