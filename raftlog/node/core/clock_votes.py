"""Finds the majority's time from the clocks that nodes report to a controller.

A clock is kept as its *lead*: how far it is ahead of the controller's monotonic clock. So the votes
stay valid while time passes, and the controller's own wall clock is only one vote among them.

The result is the median. With three or more votes, one wrong clock can't move it outside the range
of the correct clocks. An even number of votes has two medians, `earliest_ms` and `latest_ms`. If
they differ, the node takes the safe one for each purpose: see `node/server/clock/cluster_clock.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_high, median_low
from typing import Final, NamedTuple

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NodeId
from raftlog.base.protocol.clocks import (
    TOLERANCE_MS,
    UNKNOWN_MS,
    CompareClocksRequest,
    CompareClocksResponse,
    WrongClock,
)

VOTE_INTERVAL_MS: Final = 10_000
VOTE_LIFETIME_MS: Final = 3 * VOTE_INTERVAL_MS
TRANSIT_MS_MAX: Final = 1_000  # The time in a message that took longer is too old to use.
WRONG_CLOCKS_MAX: Final = 32  # In one response.


class Vote(NamedTuple):
    """The clock that one node has reported."""

    machine: str | NodeId
    lead_ms: int
    confirmed_lead_ms: int | None  # The time of an earlier majority, as that node has kept it.
    received_ms: int


class ClockVotes:
    """The newest vote of each node."""

    def __init__(self) -> None:
        self._votes: dict[NodeId, Vote] = {}  # Ordered by arrival, oldest first.

    def count(self, request: CompareClocksRequest, *, now_ms: int) -> CompareClocksResponse:
        """Store a node's vote, and return the result of all votes. `now_ms` is monotonic."""
        if abs(now_ms - request.controller_ms) > TRANSIT_MS_MAX:
            # Ignore a delayed vote. After a pause of this process, all waiting votes would be
            # behind by the same time, and form a wrong majority.
            return CompareClocksResponse(error_code=ErrorCode.none, controller_ms=now_ms)
        self._add(request, now_ms=now_ms)

        # The nodes of one machine share a clock, so each machine has only one vote.
        newest_of_machines = {vote.machine: vote for vote in self._votes.values()}
        leads_ms = _with_tie_breaker(list(newest_of_machines.values()))
        earliest_lead_ms = leads_ms[(len(leads_ms) - 1) // 2]
        latest_lead_ms = leads_ms[len(leads_ms) // 2]
        return CompareClocksResponse(
            error_code=ErrorCode.none,
            controller_ms=now_ms,
            machine_count=len(newest_of_machines),
            earliest_ms=now_ms + earliest_lead_ms,
            latest_ms=now_ms + latest_lead_ms,
            wrong_clocks=self._differing_from(latest_lead_ms),
        )

    def _add(self, request: CompareClocksRequest, *, now_ms: int) -> None:
        oldest_ms = now_ms - VOTE_LIFETIME_MS
        self._votes = {
            node: vote for node, vote in self._votes.items() if vote.received_ms >= oldest_ms
        }
        # Remove the node's previous vote, so that the new one is last in the order.
        self._votes.pop(request.node_id, None)
        is_confirmed = request.confirmed_ms != UNKNOWN_MS
        self._votes[request.node_id] = Vote(
            machine=request.machine or request.node_id,
            lead_ms=request.machine_ms - now_ms,
            confirmed_lead_ms=request.confirmed_ms - now_ms if is_confirmed else None,
            received_ms=now_ms,
        )

    def _differing_from(self, lead_ms: int) -> tuple[WrongClock, ...]:
        wrong = [
            WrongClock(node_id=node_id, ahead_ms=vote.lead_ms - lead_ms)
            for node_id, vote in self._votes.items()
            if abs(vote.lead_ms - lead_ms) > TOLERANCE_MS
        ]
        return tuple(wrong[:WRONG_CLOCKS_MAX])


def _with_tie_breaker(votes: Sequence[Vote]) -> list[int]:
    """Return the sorted leads, with a tie-breaker if their number is even.

    The tie-breaker is the time that a majority confirmed earlier, if any. With it, two machines can
    still tell which of their clocks is wrong while the third machine is down.
    """
    leads_ms = [vote.lead_ms for vote in votes]
    confirmed_ms = [vote.confirmed_lead_ms for vote in votes if vote.confirmed_lead_ms is not None]
    if confirmed_ms and len(leads_ms) % 2 == 0:
        # Both medians vote, so confirmed times that disagree leave the tie as it is.
        # They only choose between the two middle clocks, so they can't outvote a majority.
        low_ms, high_ms = median_low(leads_ms), median_high(leads_ms)
        medians_ms = (median_low(confirmed_ms), median_high(confirmed_ms))
        leads_ms += [min(max(median_ms, low_ms), high_ms) for median_ms in medians_ms]
    return sorted(leads_ms)
