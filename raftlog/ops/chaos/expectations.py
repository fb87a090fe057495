"""What a scenario can expect of the cluster, in its key `expect`.

To add an expectation, add a row to `EXPECTATIONS`. The manual's reference is generated from it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.base.protocol.history import ClusterEvent, Kind, Why

from .watch import TopicView

WRITE_PAUSE_S_MIN: Final = 1.0
NO_FAILOVER: Final = "no-failover"
NEW_LEADER: Final = "new-leader"
LOSS: Final = "loss"
# When a log is cut back, later records get the offsets of the lost ones, and producers and
# consumers start again from there.
ANOMALIES_OF_A_LOSS: Final = frozenset(
    {
        "lost_write",
        "inconsistent_offset",
        "nonmonotonic_send",
        "nonmonotonic_poll",
        "poll_skip",
        "duplicate",
        "misordered",
        "group_offset_lost",
        "group_offset_moved_back",
    }
)


@dataclass(frozen=True, slots=True)
class Observed:
    """What the cluster has done since the start of a step or a round."""

    struck: Collection[int]  # The nodes that the faults were aimed at. Empty means any node.
    views: Sequence[TopicView]  # The state at the start, and after each change.
    polled: TopicView  # The present state. `views` may be a moment behind it.
    events: Sequence[ClusterEvent] = ()
    write_pause_s: float = 0.0

    def is_struck(self, node_id: int) -> bool:
        return not self.struck or node_id in self.struck


def _has_fencing(seen: Observed) -> bool:
    return any(
        seen.is_struck(node_id)
        for old, new in pairwise(seen.views)
        for node_id in old.brokers - new.brokers
    )


def _has_election(seen: Observed) -> bool:
    terms = [view.quorum_epoch for view in seen.views if view.quorum_epoch >= 0]
    return bool(terms) and max(terms) > terms[0]


def _has_new_leader(seen: Observed) -> bool:
    for states in zip(*(view.partitions for view in seen.views), strict=False):
        # A partition may be without a leader in between.
        leaders = [state.leader for state in states if state.leader >= 0]
        if any(old != new and seen.is_struck(old) for old, new in pairwise(leaders)):
            return True
    return False


def _has_isr_shrink(seen: Observed) -> bool:
    for old, new in pairwise(seen.views):
        before = {node.node_id: node.out_of_sync for node in old.nodes}
        for node in new.nodes:
            if seen.is_struck(node.node_id) and node.out_of_sync > before.get(node.node_id, 0):
                return True
    return False


def _has_unclean_election(seen: Observed) -> bool:
    return any(event.kind == Kind.LEADER and event.cause == Why.UNCLEAN for event in seen.events)


def _has_no_failover(seen: Observed) -> bool:
    views = [*seen.views, seen.polled]
    return not any(view.has_failed_over_since(views[0]) for view in views)


class Expectation(NamedTuple):
    meaning: str
    otherwise: str  # What has happened if it is not met.
    is_met: Callable[[Observed], bool] | None  # None if only the check of the history can tell.
    is_awaited: bool = True  # False if waiting can't make it true.


EXPECTATIONS: Final[Mapping[str, Expectation]] = {
    "fencing": Expectation(
        "The controller fences a node that the fault has struck.",
        "no struck node was fenced",
        _has_fencing,
    ),
    "election": Expectation(
        "The voters elect an active controller in a new term.",
        "no active controller was elected",
        _has_election,
    ),
    NEW_LEADER: Expectation(
        "Another node takes over a partition from a node that the fault has struck.",
        "no node took over a partition",
        _has_new_leader,
    ),
    "isr-shrink": Expectation(
        "A node that the fault has struck leaves the ISR of a partition of any topic.",
        "no struck node left an ISR",
        _has_isr_shrink,
    ),
    "unclean-election": Expectation(
        "A replica that may lack committed records becomes a leader.",
        "no leader was elected uncleanly",
        _has_unclean_election,
    ),
    "write-pause": Expectation(
        f"A partition acknowledges no write with `acks=all` for {WRITE_PAUSE_S_MIN:g} s or longer.",
        "writes did not pause",
        lambda seen: seen.write_pause_s >= WRITE_PAUSE_S_MIN,
    ),
    NO_FAILOVER: Expectation(
        "No partition gets another leader, and no active controller is elected.",
        "a leader or the active controller has changed",
        _has_no_failover,
        is_awaited=False,
    ),
    "no-isr-shrink": Expectation(
        "No node that the fault has struck leaves the ISR of a partition of any topic.",
        "a struck node left an ISR",
        lambda seen: not _has_isr_shrink(seen),
        is_awaited=False,
    ),
    LOSS: Expectation(
        "The check at the end of the run finds that records with `acks=all` are lost. The "
        "anomalies that follow from a loss then do not fail the run. Only a whole scenario can "
        "expect this.",
        "no record with acks=all was lost",
        None,
    ),
}


def unmet(names: Sequence[str], seen: Observed) -> list[str]:
    """Return those of these expectations that the cluster has not met so far."""
    checks = ((name, EXPECTATIONS[name].is_met) for name in names)
    return [name for name, is_met in checks if is_met is not None and not is_met(seen)]


def is_awaited(name: str) -> bool:
    """False for an expectation that something does not happen."""
    return EXPECTATIONS[name].is_awaited


def describe_unmet(name: str) -> str:
    return f"expected {name}, but {EXPECTATIONS[name].otherwise}"
