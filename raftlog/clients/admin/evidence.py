"""PURE. The one rule for calling a node ready or a partition in sync. poller.py asks the nodes.

A broker's metadata alone proves nothing: without a quorum, it stays as it was. So a node is ready
only if it has just answered, an active controller has answered too, and the node is not fenced.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftlog.base.text.display import duration_text

from .faults import NodeFault, label_of

# The conditions of a node.
READY: Final = "ready"
SILENT: Final = "no answer"
CUT_OFF: Final = "cut off"
FENCED: Final = "fenced"
ELECTING: Final = "electing"
NO_QUORUM: Final = "no quorum"

FAULTS_NAMED_MAX: Final = 3


class Absence(NamedTuple):
    """A time in which a node was SILENT or CUT_OFF, or in which the cluster had NO_QUORUM.

    Unless `is_start_known`, the absence has begun at some time before `since_ms`.
    """

    condition: str
    node: int | None
    since_ms: int
    is_start_known: bool
    until_ms: int | None = None

    def length_text(self, *, now_ms: int) -> str:
        length = duration_text(max(1.0, ((self.until_ms or now_ms) - self.since_ms) / 1000))
        return length if self.is_start_known else f"at least {length}"


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What the nodes have just answered. Times are by the clock of the active controller."""

    time_ms: int
    answering: frozenset[int] = frozenset()
    unfenced: frozenset[int] = frozenset()
    has_quorum: bool = False
    # The DescribeQuorum response. None without a quorum, or without the right to ask.
    quorum: Any = None
    absences: Mapping[int, Absence] = field(default_factory=dict)  # The nodes that are absent now.
    outage: Absence | None = None  # None with a quorum, and during an ordinary election.
    blocked: frozenset[int] = frozenset()  # Silent nodes that the active controller still hears.
    faults: Sequence[NodeFault] = ()

    @property
    def is_electing(self) -> bool:
        return not self.has_quorum and self.outage is None

    @property
    def controller(self) -> int | None:
        return None if self.quorum is None else int(self.quorum.leader_id)

    @property
    def commit(self) -> int | None:
        """The high watermark of the metadata log."""
        return None if self.quorum is None else int(self.quorum.high_watermark)

    def ready_among(self, node_ids: Iterable[int]) -> frozenset[int]:
        return frozenset(node for node in node_ids if self.condition_of(node) == READY)

    def condition_of(self, node_id: int) -> str:
        if node_id in self.absences:
            return self.absences[node_id].condition
        if not self.has_quorum:
            return ELECTING if self.is_electing else NO_QUORUM
        return READY if node_id in self.unfenced else FENCED

    def exact_condition_of(self, node_id: int) -> str:
        """Like `condition_of`, but name the fault of a node that is ready in spite of it."""
        condition = self.condition_of(node_id)
        labels = (label_of(fault.kind) for fault in self.faults if fault.node == node_id)
        return next(labels, READY) if condition == READY else condition

    def describe(self, node_id: int) -> str:
        """Return the exact condition of a node, with its duration if the node is absent."""
        if (absence := self.absences.get(node_id)) is None:
            return self.exact_condition_of(node_id)
        return f"{absence.condition} for {absence.length_text(now_ms=self.time_ms)}"

    def vouches_for(self, node_id: int) -> bool:
        """True if the metadata can be believed about the leaderships and replicas of a node."""
        return self.has_quorum and not (node_id in self.unfenced and node_id in self.absences)

    @property
    def confirms_metadata(self) -> bool:
        """True if a partition with a full ISR may be called in sync."""
        return self.has_quorum and all(map(self.vouches_for, self.absences))

    @property
    def problem(self) -> str | None:
        """Say that there is no quorum, and which nodes are absent or faulty. None if neither."""
        parts = []
        if self.outage is not None:
            parts.append(f"no quorum for {self.outage.length_text(now_ms=self.time_ms)}")
        elif self.is_electing:
            parts.append("the controllers are electing a leader")
        for condition, verb in ((SILENT, "not answered"), (CUT_OFF, "been cut off")):
            absent = {
                node: each
                for node, each in self.absences.items()
                if each.condition == condition and node not in self.blocked
            }
            if absent:
                latest = max(absent.values(), key=lambda each: each.since_ms)
                length = latest.length_text(now_ms=self.time_ms)
                have = "has" if len(absent) == 1 else "have"
                parts.append(f"{nodes_text(absent)} {have} {verb} for {length}")
        if self.blocked:
            parts.append(
                f"only the way from here to {nodes_text(self.blocked)} is blocked: "
                f"the active controller hears {'it' if len(self.blocked) == 1 else 'them'}"
            )
        for fault in self.faults[:FAULTS_NAMED_MAX]:
            effect = ", so it hands over its partitions" if fault.is_judged else ""
            parts.append(f"{fault}{effect}")
        if len(self.faults) > FAULTS_NAMED_MAX:
            parts.append("`raftlog doctor` names more faults")
        return "; ".join(parts) or None


def nodes_text(node_ids: Iterable[int]) -> str:
    """Return `node 1` or `nodes 1,2`."""
    ordered = sorted(node_ids)
    return f"{'node' if len(ordered) == 1 else 'nodes'} {','.join(map(str, ordered))}"
