"""PURE. The lanes of the cluster's timeline: the controller, and each node's leaders and ISRs.

A lane counts partitions, so that a thousand of them need no more room than three.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Any, Final, NamedTuple

from raftlog.base.protocol.history import ClusterEvent, Kind
from raftlog.clients.admin.event_text import clock_time, local_time
from raftlog.clients.admin.evidence import NO_QUORUM, Absence
from raftlog.clients.admin.faults import label_of
from raftlog.clients.admin.placements import Placement, Placements
from raftlog.clients.admin.queries.partitions import partitions_in

TICKS: Final = 6
DAY_MS: Final = 86_400_000
BARS_MAX: Final = 200  # The latest of one lane.
WIDTH_PERCENT_MIN: Final = 0.25  # A failover of a few milliseconds stays visible.
CHARACTER_PX: Final = 7.5  # In bold.
LABEL_MARGINS_PX: Final = 8
# timeline.css hides a label in a lane that is too narrow for it. It knows these widths of lanes.
LANE_STEP_PX: Final = 200
LANE_PX_MAX: Final = 1000


class Look(NamedTuple):
    """The text of a bar, its CSS class, and the text for a narrow bar."""

    text: str
    style: str
    short: str = ""


class Bar(NamedTuple):
    """`left` and `width` are in percent of the timeline."""

    left: float
    width: float
    look: Look
    title: str


class Label(NamedTuple):
    """The text of a bar. It fits into a lane that is at least `lane_px` wide."""

    left: float
    text: str
    style: str
    lane_px: int


class Lane(NamedTuple):
    group: str  # Only the first lane of a group has it.
    name: str
    bars: list[Bar]  # Each is drawn over those before it.

    def labels(self) -> Iterator[Label]:
        """Put the text of each bar into its widest part that no other bar covers, if it fits."""
        for index, bar in enumerate(self.bars):
            left, width = _widest_visible(bar, self.bars[index + 1 :])
            for text in filter(None, (bar.look.text, bar.look.short)):
                needed_px = 100 * (CHARACTER_PX * len(text) + LABEL_MARGINS_PX)
                if needed_px <= width * LANE_PX_MAX:
                    lane_px = LANE_STEP_PX * math.ceil(needed_px / width / LANE_STEP_PX)
                    yield Label(round(left, 2), text, bar.look.style, lane_px)
                    break


class Step(NamedTuple):
    """The cluster from one time on. The counters are those of `Placements`."""

    time_ms: int
    controller: tuple[int, int] | None  # Its term and its id.
    fenced: frozenset[int]
    leads: Counter[int | None]
    in_sync: Counter[int]
    hosted: Counter[int]
    faults: Mapping[int, str] = {}  # The kind of each node's latest fault.


def steps_of(
    events: Sequence[ClusterEvent],
    metadata: Any,
    *,
    controller: tuple[int, int] | None,
    fenced: Iterable[int],
) -> list[Step]:
    """Replay the events. The other arguments are the present, for what no event has changed."""
    replay = Placements()
    for name, each in partitions_in(metadata.topics):
        leader = None if each.leader_id < 0 else each.leader_id
        replay.place(*name, Placement(leader, each.isr_nodes, each.replica_nodes))
    down = set(fenced)
    for event in reversed(events):
        replay.undo(event)
        if event.kind == Kind.CONTROLLER:
            controller = None
        elif event.node is not None and event.kind == Kind.UNFENCED:
            down.add(event.node)
        elif event.node is not None and event.kind == Kind.FENCED:
            down.discard(event.node)

    steps = []
    faults: list[ClusterEvent] = []
    for time_ms, together in groupby(events, key=lambda event: event.time_ms):
        for event in together:
            replay.apply(event)
            if event.node is None:
                continue
            if event.kind == Kind.CONTROLLER:
                controller = event.term or 0, event.node
            elif event.kind == Kind.FENCED:
                down.add(event.node)
            elif event.kind == Kind.UNFENCED:
                down.discard(event.node)
            faults = _lasting_faults(faults, event)
        kinds = {each.node: each.cause or "" for each in faults if each.node is not None}
        counts = replay.leads.copy(), replay.in_sync.copy(), replay.hosted.copy()
        steps.append(Step(time_ms, controller, frozenset(down), *counts, kinds))
    return steps


def _lasting_faults(faults: list[ClusterEvent], event: ClusterEvent) -> list[ClusterEvent]:
    """Return the beginnings of the faults that last after an event."""
    if event.kind == Kind.FAULT:
        return [*faults, event]
    if event.kind == Kind.FAULT_ENDED:
        return [each for each in faults if (each.node, each.names) != (event.node, event.names)]
    if event.kind in (Kind.RESTARTED, Kind.UNREGISTERED):
        return [each for each in faults if each.node != event.node]
    return faults


class Timeline:
    """The lanes between two times."""

    def __init__(
        self, steps: Sequence[Step], absences: Sequence[Absence], *, start_ms: int, end_ms: int
    ) -> None:
        self._steps = steps
        self._absences = absences
        self._start_ms = start_ms
        self._end_ms = end_ms

    def ticks(self) -> Mapping[float, str]:
        """Return the times of the axis, by their positions in percent."""
        times_ms = (
            self._start_ms + (self._end_ms - self._start_ms) * tick // TICKS
            for tick in range(TICKS)
        )
        has_dates = self._end_ms - self._start_ms > DAY_MS
        pattern = "%m-%d %H:%M" if has_dates else "%H:%M:%S"
        moments = ((each, local_time(each)) for each in times_ms)
        return {self._percent(each): moment.strftime(pattern) for each, moment in moments if moment}

    def lanes(self, node_ids: Iterable[int]) -> Iterator[Lane]:
        controllers = self._bars([_controller_look(step) for step in self._steps])
        yield Lane("Quorum", "controller", controllers + self._absence_bars(None))
        if leaderless := self._bars([_leaderless_look(step) for step in self._steps]):
            yield Lane("Partitions", "no leader", leaderless)
        # A user who may not see the controllers does not see when a node was fenced either.
        has_states = any(step.controller for step in self._steps)
        for node in node_ids:
            looks = [_state_look(step, node) if has_states else None for step in self._steps]
            states = self._bars(looks)
            yield Lane(f"Node {node}", "state", states + self._absence_bars(node))
            yield Lane(
                "", "leader of", self._bars([_leads_look(each, node) for each in self._steps])
            )
            yield Lane("", "in ISR of", self._bars([_isr_look(each, node) for each in self._steps]))

    def _bars(self, looks: Sequence[Look | None]) -> list[Bar]:
        """Return a bar for each run of steps that look the same. Short ones are drawn last."""
        runs = groupby(zip(self._steps, looks, strict=True), key=lambda pair: pair[1])
        starts = [(next(run)[0].time_ms, look) for look, run in runs]
        bars = [
            self._bar(look, since_ms=since_ms, until_ms=until_ms)
            for (since_ms, look), (until_ms, _) in pairwise([*starts, (self._end_ms, None)])
            if look is not None and until_ms > self._start_ms
        ]
        return sorted(bars[-BARS_MAX:], key=lambda bar: -bar.width)

    def _absence_bars(self, node: int | None) -> list[Bar]:
        bars = []
        for absence in self._absences:
            until_ms = absence.until_ms or self._end_ms
            if absence.node == node and until_ms > self._start_ms:
                text = f"{absence.condition} for {absence.length_text(now_ms=self._end_ms)}"
                look = Look(text, "absent", absence.length_text(now_ms=self._end_ms))
                bars.append(self._bar(look, since_ms=absence.since_ms, until_ms=until_ms))
            elif absence.condition == NO_QUORUM and until_ms > self._start_ms:
                look = Look("unknown: no quorum", "idle")  # A node's own absence is drawn over it.
                bars.insert(0, self._bar(look, since_ms=absence.since_ms, until_ms=until_ms))
        return bars

    def _bar(self, look: Look, *, since_ms: int, until_ms: int) -> Bar:
        left = self._percent(since_ms)
        width = max(WIDTH_PERCENT_MIN, round(self._percent(until_ms) - left, 2))
        return Bar(left, width, look, f"{look.text}, from {clock_time(since_ms)}")

    def _percent(self, time_ms: int) -> float:
        share = (time_ms - self._start_ms) / (self._end_ms - self._start_ms)
        return round(100 * min(1.0, max(0.0, share)), 2)


def _widest_visible(bar: Bar, covers: Iterable[Bar]) -> tuple[float, float]:
    """Return the left edge and the width of the widest part of a bar that stays visible."""
    left, end = bar.left, bar.left + bar.width
    parts = []
    for cover in sorted(covers, key=lambda cover: cover.left):
        parts.append((left, min(cover.left, end) - left))
        left = max(left, cover.left + cover.width)
    return max([*parts, (left, end - left)], key=lambda part: part[1])


def _controller_look(step: Step) -> Look | None:
    if step.controller is None:
        return None
    term, node = step.controller
    return Look(f"node {node}, term {term}", "strong" if term % 2 else "fine", str(node))


def _leaderless_look(step: Step) -> Look | None:
    return Look(f"{step.leads[None]:,}", "absent") if step.leads[None] else None


def _state_look(step: Step, node: int) -> Look:
    if node in step.fenced:
        return Look("fenced", "short")
    if node in step.faults:
        return Look(label_of(step.faults[node]), "short")
    return Look("serving", "serving")


def _leads_look(step: Step, node: int) -> Look:
    return Look(f"{step.leads[node]:,}", "strong" if step.leads[node] else "idle")


def _isr_look(step: Step, node: int) -> Look:
    in_sync, hosted = step.in_sync[node], step.hosted[node]
    style = "short" if in_sync < hosted else "fine"
    return Look(f"{in_sync:,} of {hosted:,}", style, f"{in_sync:,}")
