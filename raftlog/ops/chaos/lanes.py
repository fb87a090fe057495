"""Divides a timeline into spans with one controller, leader or ISR, for the view and the report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from raftlog.base.text.display import counted

from .timeline import Band, Timeline, node_lane, sample_at
from .watch import TopicView

# With these faults, a node does nothing, even while the metadata still names it as a leader.
SILENT_KINDS: Final = frozenset({"down", "died", "paused", "vanished"})
QUIET_NODES_MAX: Final = 7


@dataclass(frozen=True, slots=True)
class Span:
    """A time without a change. `node_id` is None if no node has the role."""

    start_s: float
    end_s: float
    node_id: int | None
    text: str
    is_in_sync: bool = True


class _Stretch(NamedTuple):
    """A time in which nothing changes in any lane."""

    start_s: float
    end_s: float
    view: TopicView
    silent_lanes: set[str]

    def acting(self, node_id: int) -> int | None:
        return None if node_id < 0 or node_lane(node_id) in self.silent_lanes else node_id


class Lanes:
    """The lanes of a part of a timeline."""

    def __init__(self, timeline: Timeline, *, start_s: float, end_s: float) -> None:
        self._timeline = timeline
        self._bands = [band for band in timeline.bands if band.overlaps(start_s, end_s)]
        self._stretches = list(self._divide(start_s, end_s))

    def faults(self) -> dict[str, list[Band]]:
        """Return the faults by their lanes."""
        names = sorted({band.lane for band in self._bands})
        return {name: [band for band in self._bands if band.lane == name] for name in names}

    def controller(self) -> list[Span]:
        return _joined(self._controller_spans())

    def leaders(self) -> list[list[Span]]:
        """Return a lane for each partition of the run's topic."""
        count = max((len(stretch.view.partitions) for stretch in self._stretches), default=0)
        return [_joined(self._leader_spans(number)) for number in range(count)]

    def replicas(self) -> dict[int, list[Span]]:
        """Return a lane for each node, which says whether it is in the ISRs of all topics.

        In a large cluster, only the nodes that were out of sync have one.
        """
        node_ids = {node.node_id for stretch in self._stretches for node in stretch.view.nodes}
        lanes = {node_id: list(self._replica_spans(node_id)) for node_id in sorted(node_ids)}
        return {
            node_id: spans
            for node_id, spans in lanes.items()
            if len(lanes) <= QUIET_NODES_MAX or not all(span.is_in_sync for span in spans)
        }

    def _divide(self, start_s: float, end_s: float) -> Iterator[_Stretch]:
        timeline = self._timeline
        silent = [
            replace(band, start_s=band.start_s + band.shutdown_s)
            for band in self._bands
            if band.kind in SILENT_KINDS
        ]
        changes = {sample.at_s for sample in (*timeline.states, *timeline.samples)}
        changes |= {edge for band in silent for edge in (band.start_s, band.end_s or end_s)}
        inner = sorted(at_s for at_s in changes if start_s < at_s < end_s)
        for from_s, to_s in pairwise([start_s, *inner, end_s]):
            lanes = {band.lane for band in silent if band.overlaps(from_s, to_s)}
            yield _Stretch(from_s, to_s, sample_at(timeline.states, from_s).view, lanes)

    def _controller_spans(self) -> Iterator[Span]:
        for stretch in self._stretches:
            view = stretch.view
            node_id = stretch.acting(view.controller)
            if node_id is None or self._has_lost_quorum(stretch):
                yield Span(stretch.start_s, stretch.end_s, None, "none")
            else:
                text = f"node {node_id}, term {view.quorum_epoch}"
                yield Span(stretch.start_s, stretch.end_s, node_id, text)

    def _has_lost_quorum(self, stretch: _Stretch) -> bool:
        """True if polling has found no controller since this term began. No log can show that."""
        polled = sample_at(self._timeline.samples, stretch.start_s)
        if polled.view.controller >= 0 and polled.view.quorum_epoch >= 0:
            return False
        term = sample_at(self._timeline.states, polled.at_s).view.quorum_epoch
        return term == stretch.view.quorum_epoch

    def _leader_spans(self, number: int) -> Iterator[Span]:
        for stretch in self._stretches:
            if number >= len(stretch.view.partitions):
                continue
            partition = stretch.view.partitions[number]
            node_id = stretch.acting(partition.leader)
            isr = ",".join(map(str, partition.isr))
            text = "none" if node_id is None else f"node {node_id}, ISR {isr}"
            is_in_sync = len(partition.isr) == partition.replicas
            yield Span(stretch.start_s, stretch.end_s, node_id, text, is_in_sync)

    def _replica_spans(self, node_id: int) -> Iterator[Span]:
        counts = (
            (stretch, node)
            for stretch in self._stretches
            for node in stretch.view.nodes
            if node.node_id == node_id
        )
        # Many partitions leave and join in many steps. One span has the worst of them.
        for is_in_sync, group in groupby(counts, key=lambda pair: not pair[1].out_of_sync):
            stretches, nodes = zip(*group, strict=True)
            hosted = counted(max(node.hosted for node in nodes), "partition")
            missing = max(node.out_of_sync for node in nodes)
            text = f"in sync, {hosted}" if is_in_sync else f"out of sync, {missing:,} of {hosted}"
            yield Span(stretches[0].start_s, stretches[-1].end_s, node_id, text, is_in_sync)


def _joined(spans: Iterable[Span]) -> list[Span]:
    joined: list[Span] = []
    for span in spans:
        if joined and (joined[-1].text, joined[-1].is_in_sync) == (span.text, span.is_in_sync):
            joined[-1] = replace(joined[-1], end_s=span.end_s)
        else:
            joined.append(span)
    return joined
