"""PURE. Sums up failures: which node was lost, who took over, and how long that took.

The metadata log has the end of a failover. Only a poller knows when the node stopped working.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.base.text.display import counted, duration_text

from .evidence import CUT_OFF, NO_QUORUM, SILENT, Absence, nodes_text

FAILOVER_MS_MAX: Final = 15_000  # An election and a fencing within this time are one failover.
# Nodes that are found to have failed within this time have failed together. The controller handles
# one after the other, and meanwhile gives partitions to nodes that have failed, too.
TOGETHER_MS_MAX: Final = 3000
NOTED_MS_MIN: Final = 2000  # A shorter absence, such as a restart, gets no note.
FAILOVER: Final = "failover"
OUTAGE: Final = "outage"

_BEGINNINGS: Final = {
    SILENT: "node {node} does not answer",
    CUT_OFF: "node {node} runs, but is cut off from the active controller",
    NO_QUORUM: "no quorum: no leader can be replaced, and writes wait if they need a silent node",
}
_ENDS: Final = {
    SILENT: "node {node} answers again, after {length}",
    CUT_OFF: "node {node} is no longer cut off, after {length}",
    NO_QUORUM: "the quorum is back, after {length}",
}


class Note(NamedTuple):
    """A sentence that is not in the metadata log. `kind` is FAILOVER or OUTAGE."""

    time_ms: int
    kind: str
    node: int | None
    text: str


@dataclass(slots=True)
class Failover:
    """What followed when a node was fenced, or restarted without a shutdown."""

    node: int
    first_ms: int  # The times of its first and last events.
    last_ms: int
    election: ClusterEvent | None = None  # If the node was the active controller.
    others: set[int] = field(default_factory=set)  # The nodes that have failed together with it.
    led: int = 0
    followed: int = 0
    successors: set[int] = field(default_factory=set)
    leaderless: set[tuple[str | None, int | None]] = field(default_factory=set)

    def is_joined_by(self, node: int, *, time_ms: int) -> bool:
        """True if the failure of another node, found at this time, belongs to this failover."""
        is_other = node != self.node and node not in self.others
        return is_other and time_ms - self.first_ms <= TOGETHER_MS_MAX

    def note(self, *, failed_ms: int | None) -> Note:
        """`failed_ms` is when the node last worked, or None if nobody has watched that."""
        failed = {self.node, *self.others}
        changes = []
        if self.election is not None:
            changes.append(f"node {self.election.node} is now the active controller")
        if self.others:
            # A partition may have moved several times, so the moves can't be counted.
            if survivors := self.successors - failed:
                changes.append(f"{nodes_text(survivors)} took over partitions")
        elif moved := self.led - len(self.leaderless):
            if self.successors == {self.node}:
                partitions = counted(moved, "partition")
                changes.append(f"{partitions} had no leader until node {self.node} returned")
            else:
                changes.append(_new_leaders(self.successors, moved))
        if self.followed and not changes and not self.others:
            changes.append(f"it left the ISR of {counted(self.followed, 'partition')}")
        if self.leaderless:
            end = f"no leader is left for {counted(len(self.leaderless), 'partition')}"
        else:
            end = "" if failed_ms is None else _duration(self.last_ms - failed_ms)
        text = _sentences(f"{nodes_text(failed)} failed", ", and ".join(changes), end)
        return Note(self.last_ms, FAILOVER, self.node, text)


def failovers_of(events: Iterable[ClusterEvent], controllers: Mapping[int, int]) -> list[Failover]:
    """Return the failovers that have moved something. `controllers` has earlier terms' leaders."""
    leaders = dict(controllers)
    found: list[Failover] = []
    current: dict[int, Failover] = {}
    deposed: dict[int, ClusterEvent] = {}  # The election that has replaced each controller.
    waiting: dict[tuple[str | None, int | None], Failover] = {}

    def failover_of(node: int, event: ClusterEvent) -> Failover:
        if node not in current or event.time_ms - current[node].last_ms > FAILOVER_MS_MAX:
            if found and found[-1].is_joined_by(node, time_ms=event.time_ms):
                found[-1].others.add(node)
            else:
                found.append(Failover(node, event.time_ms, event.time_ms))
            current[node] = found[-1]
            election = deposed.pop(node, None)
            if election is not None and event.time_ms - election.time_ms <= FAILOVER_MS_MAX:
                current[node].election = election
        return current[node]

    for event in events:
        key = event.topic, event.partition
        if event.kind == Kind.LEADER and event.leader is not None and key in waiting:
            failover = waiting.pop(key)
            failover.leaderless.discard(key)
            failover.successors.add(event.leader)
            failover.last_ms = event.time_ms
        elif event.node is None:
            continue
        elif event.kind == Kind.CONTROLLER and event.term is not None:
            former = leaders.get(max((term for term in leaders if term < event.term), default=-1))
            leaders[event.term] = event.node
            if former is not None and former != event.node:
                deposed[former] = event
        elif event.kind == Kind.UNFENCED:
            current.pop(event.node, None)
        elif event.kind == Kind.FENCED and event.cause is None:
            failover_of(event.node, event)
        elif event.cause in (Why.FENCED, Why.RESTARTED):
            failover = failover_of(event.node, event)
            failover.last_ms = event.time_ms
            if event.kind != Kind.LEADER:
                failover.followed += 1
                continue
            failover.led += 1
            if event.leader is None:
                failover.leaderless.add(key)
                waiting[key] = failover
            else:
                failover.successors.add(event.leader)
    return [each for each in found if each.election or each.led or each.followed]


def link_note(ends: frozenset[int], events: Iterable[ClusterEvent], *, since_ms: int) -> Note:
    """Sum up what has changed at two nodes just after the link between them fell silent."""
    changes = [
        event
        for event in events
        if 0 <= event.time_ms - since_ms <= FAILOVER_MS_MAX
        and event.cause in (None, Why.BROKEN_LINK)
        and event.former_leader in ends
        and (event.kind == Kind.LEADER or ends & (set(event.former_isr) - set(event.isr)))
    ]
    broke = f"the link between {nodes_text(ends)} broke"
    if not changes:
        return Note(since_ms, FAILOVER, min(ends), _sentences(broke))
    moved = {
        (each.topic, each.partition): each.leader
        for each in changes
        if each.kind == Kind.LEADER and each.leader is not None
    }
    if moved:
        change = _new_leaders(set(moved.values()), len(moved))
    else:
        partitions = counted(len({(each.topic, each.partition) for each in changes}), "partition")
        change = f"the ISR of {partitions} shrank"
    text = _sentences(broke, change, _duration(changes[-1].time_ms - since_ms))
    return Note(since_ms, FAILOVER, min(ends), text)


def repair_note(ends: frozenset[int], *, time_ms: int) -> Note:
    return Note(time_ms, OUTAGE, min(ends), f"the link between {nodes_text(ends)} works again")


def absence_notes(absences: Iterable[Absence], *, now_ms: int) -> Iterator[Note]:
    """Yield a note for the beginning of each absence, and one for its end."""
    for absence in absences:
        if (absence.until_ms or now_ms) - absence.since_ms < NOTED_MS_MIN:
            continue
        text = _BEGINNINGS[absence.condition].format(node=absence.node)
        yield Note(absence.since_ms, OUTAGE, absence.node, text)
        if absence.until_ms is not None:
            length = absence.length_text(now_ms=now_ms)
            text = _ENDS[absence.condition].format(node=absence.node, length=length)
            yield Note(absence.until_ms, OUTAGE, absence.node, text)


def _new_leaders(nodes: set[int], partition_count: int) -> str:
    verb = "leads" if len(nodes) == 1 else "lead"
    return f"{nodes_text(nodes)} {verb} {counted(partition_count, 'more partition')}"


def _duration(length_ms: int) -> str:
    """Clients pause for longer than this, because they must also find the new leaders."""
    length_s = max(length_ms, 100) / 1000
    length = f"{length_s:.1f} s" if length_s < 60 else duration_text(length_s)
    return f"the failover took about {length}"


def _sentences(*clauses: str) -> str:
    return " ".join(f"{clause[0].upper()}{clause[1:]}." for clause in clauses if clause)
