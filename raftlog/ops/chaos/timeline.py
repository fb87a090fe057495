"""The timeline of a chaos run: faults, writes, leaders, ISRs and the events of the metadata log.

The view and the report draw it.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from raftlog.base.protocol.history import ClusterEvent
from raftlog.clients.admin.event_text import lines_of

from .history import LATENCY_SLOTS_PER_S
from .replay import Replay
from .watch import TopicView

NS_PER_S: Final = 10**9
# The lanes for the faults of the user's program, and for those of its requests.
PROGRAM_LANE: Final = "program"
REQUESTS_LANE: Final = "requests"


@dataclass(slots=True)
class Band:
    """A fault, in seconds since the start of the run. `end_s` is None while it lasts."""

    lane: str  # The node or the disk with the fault, or the network.
    kind: str
    label: str
    start_s: float
    end_s: float | None = None
    shutdown_s: float = 0.0  # A node that is stopped still works for this long.

    def overlaps(self, start_s: float, end_s: float) -> bool:
        return self.start_s < end_s and (self.end_s is None or self.end_s > start_s)


@dataclass(frozen=True, slots=True)
class Event:
    at_s: float
    text: str
    is_from_log: bool = False  # The metadata log tells it, and not the run.


@dataclass(frozen=True, slots=True)
class Sample:
    at_s: float
    view: TopicView


@dataclass(frozen=True, slots=True)
class Fault:
    """What one step did.

    `struck` are the nodes that it was aimed at. `silenced` are those that it has killed, stopped,
    paused or made vanish.
    """

    text: str
    outage: Band
    silenced: tuple[int, ...] = ()
    struck: tuple[int, ...] = ()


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
    faults: tuple[Fault, ...] = ()
    # The start and the end of the longest time in which a partition acknowledged no write.
    silence_s: tuple[float, float] | None = None
    # What the round and its steps expected, and whether it happened.
    expected: tuple[tuple[str, bool], ...] = ()
    is_of_pace: bool = False  # `took_s` also counts the time in which writes were slow.

    @property
    def paused_s(self) -> float:
        start_s, end_s = self.silence_s or (0.0, 0.0)
        return end_s - start_s

    @property
    def in_time(self) -> bool:
        return self.took_s is not None and self.took_s <= self.limit_s


@dataclass(slots=True)
class Timeline:
    """All data of the timeline. Times are in seconds since the start of the run."""

    # A whole second, because the writes are counted by the seconds of this clock.
    began_s: float = field(default_factory=lambda: time.monotonic() // 1)
    # The rounds leave out the start of the cluster, and the final reads.
    rounds_start_s: float | None = None
    rounds_end_s: float | None = None
    bands: list[Band] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)  # From polling.
    faults: list[Fault] = field(default_factory=list)
    resumptions: list[Resumption] = field(default_factory=list)
    # The acknowledged writes in each second of the monotonic clock.
    acknowledged: dict[int, int] = field(default_factory=dict)
    latencies_s: dict[int, list[float]] = field(default_factory=dict)  # See `HistoryReader`.
    cluster_events: list[ClusterEvent] = field(default_factory=list)
    no_history: str | None = None  # Why the cluster's events are missing.
    _replayed: list[Sample] = field(init=False, default_factory=list)
    _wall_began_s: float = field(init=False)

    def __post_init__(self) -> None:
        self._wall_began_s = time.time() - self.now_s()

    def now_s(self) -> float:
        return time.monotonic() - self.began_s

    def event(self, text: str) -> Event:
        event = Event(self.now_s(), text)
        self.events.append(event)
        return event

    def begin(self, lane: str, kind: str, label: str, *, start_s: float | None = None) -> Band:
        band = Band(lane, kind, label, self.now_s() if start_s is None else start_s)
        self.bands.append(band)
        return band

    def finish(self, *, lane: str | None = None, kind: str | None = None) -> None:
        """End the current faults, or only those of a lane or a kind."""
        for band in self.bands:
            if band.end_s is None and lane in (None, band.lane) and kind in (None, band.kind):
                band.end_s = self.now_s()

    @property
    def has_fault(self) -> bool:
        """True if a fault has not been repaired yet."""
        return any(band.end_s is None for band in self.bands)

    def sample(self, view: TopicView) -> None:
        """Add a view if it differs from the previous one."""
        if not self.samples or _shown(self.samples[-1].view) != _shown(view):
            self.samples.append(Sample(self.now_s(), view))

    def add_cluster_events(self, events: Sequence[ClusterEvent], replay: Replay) -> None:
        """Add the next events of the metadata log. `replay` has seen all earlier ones."""
        self.cluster_events += events
        for time_ms, together in groupby(events, key=lambda event: event.time_ms):
            for event in together:
                replay.apply(event)
            if not replay.is_complete:
                self._replayed.clear()
                continue
            previous_s = self._replayed[-1].at_s if self._replayed else 0.0
            self._replayed.append(Sample(max(previous_s, self._at_s(time_ms)), replay.view()))

    @property
    def is_replayed(self) -> bool:
        """True if `states` come from the metadata log. Polling sees changes later, or never."""
        return bool(self._replayed) and self.no_history is None

    def note_missing_events(self) -> None:
        """Note if the events lack an election that polling has seen during the rounds."""
        polled = sample_at(self.samples, self.rounds_end_s or self.now_s()).view
        if self.is_replayed and polled.has_failed_over_since(self._replayed[-1].view):
            self.no_history = "no node has told the last events of the metadata log"

    @property
    def states(self) -> list[Sample]:
        """The controller, the leaders and the ISRs after each change."""
        return self._replayed if self.is_replayed else self.samples

    def views_since(self, start_s: float) -> list[TopicView]:
        """Return the state at this time, and after each later change. Unknown ones are left out."""
        later = (sample.view for sample in self.states if sample.at_s > start_s)
        return [view for view in (sample_at(self.states, start_s).view, *later) if view.partitions]

    def cluster_events_since(self, start_s: float) -> list[ClusterEvent]:
        return [event for event in self.cluster_events if self._at_s(event.time_ms) >= start_s]

    def told(self, events: Iterable[ClusterEvent]) -> list[Event]:
        """Return the sentences for events of the metadata log."""
        return [Event(self._at_s(line.time_ms), line.text, True) for line in lines_of(events)]

    def all_events(self, *, since_s: float = 0.0) -> list[Event]:
        """Return the events of the run and of the metadata log, in the order of time."""
        own = [event for event in self.events if event.at_s >= since_s]
        logged = self.told(self.cluster_events_since(since_s))
        return sorted(own + logged, key=lambda event: event.at_s)

    def _at_s(self, time_ms: int) -> float:
        # The clock of an existing cluster may differ from this machine's.
        return max(0.0, time_ms / 1000 - self._wall_began_s)

    def rates(self) -> list[int]:
        """The acknowledged writes in each second of the run, without the current one."""
        first = int(self.began_s)
        return [self.acknowledged.get(first + second, 0) for second in range(int(self.now_s()))]

    def latencies_between(self, start_s: float, end_s: float) -> list[float]:
        """Return how many seconds each write with acks=all took that was sent in this time."""
        first = round((self.began_s + start_s) * LATENCY_SLOTS_PER_S)
        end = round((self.began_s + end_s) * LATENCY_SLOTS_PER_S)
        return [latency for slot in range(first, end) for latency in self.latencies_s.get(slot, ())]


def node_lane(node_id: int) -> str:
    return f"node {node_id}"


def disk_lane(node_id: int) -> str:
    return f"disk {node_id}"


def sample_at(samples: Sequence[Sample], at_s: float) -> Sample:
    """Return the sample that holds at this time. Before the first one, its view is empty."""
    place = bisect_right(samples, at_s, key=lambda sample: sample.at_s)
    return samples[place - 1] if place else Sample(0.0, TopicView())


def _shown(view: TopicView) -> object:
    """Return the parts of a view that the timeline shows."""
    return (
        view.controller,
        view.quorum_epoch,
        view.brokers,
        view.nodes,
        [(partition.leader, partition.isr) for partition in view.partitions],
    )
