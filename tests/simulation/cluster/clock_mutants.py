"""Planted bugs in the time of a node. Each names the scene of `clock_runs.py` that shows it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from raftlog.node.core import clock_votes
from raftlog.node.core.clock_votes import ClockVotes
from raftlog.node.server.clock.cluster_clock import ClusterClock
from raftlog.node.server.clock.comparison import ClockComparison
from raftlog.node.storage.segments.segment_files import SegmentFiles
from tests.simulation.cluster.clock_runs import SCENES, run_scene
from tests.simulation.cluster.planting import around, mutant
from tests.simulation.cluster.simulate import Outcome


def _scene(name: str) -> Callable[[int], Outcome]:
    return partial(run_scene, SCENES[name])


@mutant("a node deletes by the clock of its start", own_run=_scene("starts_wrong_and_leads, ahead"))
def own_clock_deletes() -> Any:
    return mock.patch.object(
        ClusterClock, "trusted_wall_ms", lambda self, age_ms=0: self.machine_ms()
    )


@mutant(
    "a node writes timestamps by its own clock", own_run=_scene("starts_wrong_and_leads, behind")
)
def own_clock_stamps() -> Any:
    return mock.patch.object(ClusterClock, "wall_ms", lambda self: self.machine_ms())


@mutant(
    "segments keep the time of a wrong clock", own_run=_scene("active_controller_is_set, behind")
)
def own_clock_dates_files() -> Any:
    return mock.patch.object(SegmentFiles, "set_modified_ms", lambda self, modified_ms: None)


@mutant(
    "a node uses its own clock while there is no quorum",
    own_run=_scene("is_set_without_a_quorum, behind"),
)
def majority_forgotten_without_a_quorum() -> Any:
    def wrong(right: Any, self: ClockComparison, node_id: int) -> None:
        self._clock._agreement = None
        right(self, node_id)

    return around(ClockComparison, "leader_is", wrong)


@mutant(
    "two machines do not use what three have agreed on",
    own_run=_scene("starts_wrong_while_one_is_down, ahead"),
)
def no_casting_vote() -> Any:
    return mock.patch.object(
        clock_votes, "_with_tie_breaker", lambda votes: sorted(vote.lead_ms for vote in votes)
    )


@mutant(
    "of two clocks that disagree, the later one deletes",
    own_run=_scene("two_of_three_start_and_disagree, ahead"),
)
def later_clock_deletes() -> Any:
    def wrong(
        right: Any, self: ClusterClock, *, earliest_ms: int, latest_ms: int, voter_count: int
    ) -> None:
        right(self, earliest_ms=latest_ms, latest_ms=latest_ms, voter_count=voter_count)

    return around(ClusterClock, "follow", wrong)


@mutant(
    "of two clocks that disagree, the earlier one stamps",
    own_run=_scene("two_of_three_start_and_disagree, behind"),
)
def earlier_clock_stamps() -> Any:
    def wrong(
        right: Any, self: ClusterClock, *, earliest_ms: int, latest_ms: int, voter_count: int
    ) -> None:
        right(self, earliest_ms=earliest_ms, latest_ms=earliest_ms, voter_count=voter_count)

    return around(ClusterClock, "follow", wrong)


@mutant("each node of a machine has a vote", own_run=_scene("wrong_machine_has_most_nodes, ahead"))
def one_vote_a_node() -> Any:
    def wrong(right: Any, self: ClockVotes, request: Any, *, now_ms: int) -> None:
        right(self, request, now_ms=now_ms)
        self._votes[request.node_id] = self._votes[request.node_id]._replace(
            machine=request.node_id
        )

    return around(ClockVotes, "_add", wrong)


@mutant(
    "a broker serves before the others have voted",
    own_run=_scene("only_controller_starts_wrong, behind"),
)
def serves_before_the_vote() -> Any:
    async def wrong(self: ClockComparison) -> None:
        return

    return mock.patch.object(ClockComparison, "wait_for_majority", wrong)


@mutant(
    "a single node trusts a start long after its last stop",
    own_run=_scene("single_node_starts_ahead_twice"),
)
def long_stop_trusted() -> Any:
    return mock.patch.object(ClusterClock, "resume", lambda self, saved: None)


@mutant("a restart ends the delay of deletion", own_run=_scene("single_node_starts_ahead_twice"))
def delay_not_saved() -> Any:
    def wrong(right: Any, self: ClusterClock) -> Any:
        return type(right(self))(trusted_ms=self.machine_ms(), next_ms=self.machine_ms())

    return around(ClusterClock, "saved", wrong)


@mutant(
    "a majority does not end the delay after a long stop", own_run=_scene("all_start_a_month_later")
)
def majority_does_not_end_the_delay() -> Any:
    return mock.patch.object(ClusterClock, "_settle_start", lambda self: None)
