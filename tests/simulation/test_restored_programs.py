"""Programs continue on a restored cluster, and restores return to earlier restore points.

Planted bugs show that the checks notice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from raftlog.node.broker.archive.history import History
from raftlog.ops.restore import metadata, plan
from raftlog.ops.restore.groups import GroupLog
from raftlog.ops.restore.survey import _Goals
from tests.seeds import seeds
from tests.simulation.cluster.archive import pipelines, undoing
from tests.simulation.cluster.planting import around

pytestmark = pytest.mark.usefixtures("quiet")

HUNTED_SEEDS = (*range(2, 9), 1)  # Seed 1 is last, because it misses some of the bugs.


@pytest.mark.parametrize("seed", seeds(1, 41, short=1, long=1))
def test_each_input_has_its_output_after_a_total_loss(seed: int) -> None:
    assert not pipelines.simulate(seed)


@pytest.mark.parametrize("seed", seeds(1, 41, short=1, long=1))
def test_a_restore_to_an_earlier_restore_point_has_what_the_cluster_held_then(seed: int) -> None:
    assert not undoing.simulate(seed)


def newest_starts() -> Any:
    def wrong(right: Any, self: _Goals, name: Any, *, keeps_later: bool) -> Any:
        goal = right(self, name, keeps_later=keeps_later)
        if goal.position is None or not goal.keeps_later:
            return goal
        return goal._replace(cut=replace(goal.cut, start_offset=goal.position.start_offset))

    return around(_Goals, "of", wrong)


def newest_groups() -> Any:
    return mock.patch.object(
        plan, "_group_logs", lambda partitions: [GroupLog(each.batches) for each in partitions]
    )


def former_epoch() -> Any:
    return around(
        metadata,
        "numbers_after",
        lambda right, epoch, *rest, **named: right(epoch, *rest, **named)._replace(
            leader_epoch=epoch - 1
        ),
    )


def nothing_kept() -> Any:
    return mock.patch.object(History, "needed_start", lambda _, __, start: start)


@pytest.mark.long
@pytest.mark.parametrize(
    ("planted", "simulate", "symptom"),
    [
        pytest.param(
            newest_starts, pipelines.simulate, "of purged-in have no output", id="newest starts"
        ),
        pytest.param(
            newest_groups, pipelines.simulate, "of plain-in have no output", id="newest groups"
        ),
        pytest.param(
            former_epoch,
            pipelines.simulate,
            "do not notice the cut",
            id="former epoch",
            marks=pytest.mark.soak,
        ),
        pytest.param(
            nothing_kept,
            undoing.simulate,
            "the archive lacks the offsets",
            id="nothing kept",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_a_planted_bug_is_caught(
    planted: Callable[[], contextlib.AbstractContextManager[Any]],
    simulate: Callable[[int], list[str]],
    symptom: str,
) -> None:
    with planted():
        assert any(symptom in problem for seed in HUNTED_SEEDS for problem in simulate(seed))
