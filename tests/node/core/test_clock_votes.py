"""The majority's time, from the votes at a controller."""

from __future__ import annotations

import pytest

from raftlog.base.protocol.clocks import (
    UNKNOWN_MS,
    CompareClocksRequest,
    CompareClocksResponse,
    WrongClock,
)
from raftlog.node.core.clock_votes import TRANSIT_MS_MAX, VOTE_LIFETIME_MS, ClockVotes

RIGHT_MS = 10**12  # When the controller's monotonic clock shows 0.
DAY_MS = 86_400_000


def vote(
    votes: ClockVotes,
    node_id: int,
    ahead_ms: int = 0,
    *,
    machine: str = "",
    now_ms: int = 0,
    transit_ms: int = 0,
    is_confirmed: bool = False,
) -> CompareClocksResponse:
    request = CompareClocksRequest(
        node_id=node_id,
        machine=machine,
        machine_ms=RIGHT_MS + now_ms + ahead_ms,
        confirmed_ms=RIGHT_MS + now_ms if is_confirmed else UNKNOWN_MS,
        controller_ms=now_ms,
    )
    return votes.count(request, now_ms=now_ms + transit_ms)


@pytest.mark.parametrize("ahead_ms", [DAY_MS, -DAY_MS], ids=["ahead", "behind"])
@pytest.mark.parametrize("right_count", [2, 3, 4], ids="right_count={}".format)
def test_one_wrong_clock_is_outvoted_and_named(ahead_ms: int, right_count: int):
    votes = ClockVotes()
    for node_id in range(right_count):
        vote(votes, node_id)
    result = vote(votes, 9, ahead_ms, now_ms=5000)
    assert result.earliest_ms == result.latest_ms == RIGHT_MS + 5000
    assert result.wrong_clocks == (WrongClock(node_id=9, ahead_ms=ahead_ms),)


def test_the_nodes_of_a_machine_have_one_vote():
    votes = ClockVotes()
    for node_id in (1, 2, 3):
        vote(votes, node_id, DAY_MS, machine="a")
    result = vote(votes, 4)
    assert (result.machine_count, result.earliest_ms, result.latest_ms) == (
        2,
        RIGHT_MS,
        RIGHT_MS + DAY_MS,
    )


@pytest.mark.parametrize("ahead_ms", [DAY_MS, -DAY_MS], ids=["ahead", "behind"])
def test_an_earlier_majority_decides_between_two(ahead_ms: int):
    votes = ClockVotes()
    vote(votes, 1, is_confirmed=True)
    result = vote(votes, 2, ahead_ms)
    assert result.earliest_ms == result.latest_ms == RIGHT_MS


def test_late_and_old_votes_do_not_count():
    votes = ClockVotes()
    assert vote(votes, 1, transit_ms=TRANSIT_MS_MAX + 1).machine_count == 0
    assert vote(votes, 2).machine_count == 1
    assert vote(votes, 3, now_ms=VOTE_LIFETIME_MS + 1).machine_count == 1


def test_confirmed_times_that_disagree_break_no_tie():
    """A faulty clock source moves a node's wall clock and its confirmed time together."""
    right_ms = 10**12
    wrong_ms = right_ms + 30 * 86_400_000
    votes = ClockVotes()
    for node_id, time_ms in ((1, right_ms), (2, wrong_ms)):
        request = CompareClocksRequest(
            node_id=node_id, machine="", machine_ms=time_ms, confirmed_ms=time_ms, controller_ms=0
        )
        result = votes.count(request, now_ms=0)
    assert (result.earliest_ms, result.latest_ms) == (right_ms, wrong_ms)


@pytest.mark.parametrize("ahead_ms", [DAY_MS, -DAY_MS], ids=["ahead", "behind"])
@pytest.mark.parametrize(("set_count", "count"), [(2, 2), (3, 4)], ids=["2 of 2", "3 of 4"])
def test_a_majority_outvotes_the_confirmed_time(ahead_ms: int, set_count: int, count: int):
    votes = ClockVotes()
    for node_id in range(count):
        result = vote(votes, node_id, ahead_ms if node_id < set_count else 0, is_confirmed=True)
    assert result.earliest_ms == result.latest_ms == RIGHT_MS + ahead_ms
