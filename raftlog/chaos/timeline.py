"""The timeline of a chaos run: faults, acknowledged writes per second, leaders and ISRs.

The view and the report draw it.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Final

from .watch import TopicView

NS_PER_S: Final = 10**9


@dataclass(slots=True)
class Band:
    """A fault, in seconds since the start of the run. `end_s` is None while it lasts."""

    lane: str  # The node with the fault, or the network.
    kind: str
    label: str
    start_s: float
    end_s: float | None = None


@dataclass(frozen=True, slots=True)
class Event:
    at_s: float
    text: str


@dataclass(frozen=True, slots=True)
class Sample:
    at_s: float
    view: TopicView


@dataclass(frozen=True, slots=True)
class Kill:
    """Nodes that were killed together."""

    node_ids: tuple[int, ...]
    before: TopicView
    outage: Band


@dataclass(frozen=True, slots=True)
class Resumption:
    """How long a round was without writes, as its scenario measures it.

    `took_s` is None if writes did not resume in time.
    """

    scenario: str
    at_s: float
    limit_s: float
    took_s: float | None
    in_sync_s: float | None = None
    is_from_repair: bool = False  # `took_s` counts from the last repair.

    @property
    def in_time(self) -> bool:
        return self.took_s is not None and self.took_s <= self.limit_s


@dataclass(slots=True)
class Timeline:
    """All data of the timeline. Times are in seconds since the start of the run."""

    began_s: float = field(default_factory=time.monotonic)
    bands: list[Band] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    kills: list[Kill] = field(default_factory=list)
    resumptions: list[Resumption] = field(default_factory=list)
    # The acknowledged writes in each second of the monotonic clock.
    acknowledged: dict[int, int] = field(default_factory=dict)

    def now_s(self) -> float:
        return time.monotonic() - self.began_s

    def event(self, text: str) -> Event:
        event = Event(self.now_s(), text)
        self.events.append(event)
        return event

    def begin(self, lane: str, kind: str, label: str) -> None:
        self.bands.append(Band(lane, kind, label, self.now_s()))

    def finish(self, *, lane: str | None = None, kind: str | None = None) -> None:
        """End the current faults, or only those of a lane or a kind."""
        for band in self.bands:
            if band.end_s is None and lane in (None, band.lane) and kind in (None, band.kind):
                band.end_s = self.now_s()

    def sample(self, view: TopicView) -> None:
        """Add a view if it differs from the previous one."""
        if not self.samples or _shown(self.samples[-1].view) != _shown(view):
            self.samples.append(Sample(self.now_s(), view))

    def rates(self) -> list[int]:
        """The acknowledged writes in each second of the run, without the current one."""
        first = int(self.began_s)
        return [self.acknowledged.get(first + second, 0) for second in range(int(self.now_s()))]


def _shown(view: TopicView) -> object:
    """Return the parts of a view that the timeline shows."""
    return (
        view.controller,
        view.brokers,
        [(partition.leader, partition.isr) for partition in view.partitions],
    )
