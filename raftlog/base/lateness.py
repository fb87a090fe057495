"""PURE: the age of a reader's oldest due record, and the one rule that judges it.

Producers choose the timestamps of their records, and one look shows no trend. So the process that
sees a reader all the time measures its delay: a job's runtime, an ordered worker, or the leader of
a queue's partition. A job's next process continues from the `Look`s and `Span`s of the last one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

LATE_AFTER_S: Final = 120.0  # Beyond the reader's interval.
GROWING_S: Final = 300.0
DELAY_LOOK_S: Final = 10.0  # The time between two looks.
# A look is compared with those in this share of GROWING_S. It is less than 1, so that a burst
# which took some time to arrive does not count as growth once it shrinks.
COMPARED_SHARE: Final = 0.8
# Only a commit shows that a backlog shrinks. With a long interval, a look is therefore compared
# with the previous commit too, and the growth must outlast the first commit after those looks.
COMPARED_INTERVALS: Final = 2
GROWING_INTERVALS: Final = 4
LOOKS_MAX: Final = 240  # About this many are kept. A job's report carries them.
AGE_PRECISION: Final = 0.01  # This bounds the arrivals that a long backlog needs.
# The age drops by the time between two arrivals. A drop that is too deep would be a new low.
ARRIVAL_STEP_S_MAX: Final = 180.0


@dataclass(frozen=True)
class Delay:
    """The age of the oldest due record, and for how long that age has kept growing."""

    age_s: float = 0
    growing_s: float = 0

    def is_late(self, interval_s: float = 0) -> bool:
        """True if it is worth a note. It is a warning if nobody reads."""
        return self.age_s > interval_s + LATE_AFTER_S

    def is_falling_behind(self, interval_s: float = 0) -> bool:
        """True if it is a warning, although somebody reads."""
        needed_s = max(GROWING_S, GROWING_INTERVALS * interval_s)
        return self.is_late(interval_s) and self.growing_s >= needed_s


class Look(NamedTuple):
    time_s: float
    age_s: float
    record_count: int | None


class Trend:
    """Tells a backlog that grows from one that shrinks or stays.

    Both the age and the count rise between two commits, so only a new low ends the growth.
    """

    def __init__(self) -> None:
        self._first = Look(0, 0, None)  # The look at which the growth began.
        self._looks: deque[Look] = deque()
        self.has_only_grown = True  # Since its first look.

    @property
    def looks(self) -> tuple[Look, ...]:
        """The look at which the growth began, and then the recent ones."""
        return (self._first, *self._looks) if self._looks else ()

    def continue_from(self, looks: Sequence[Look], *, now_s: float) -> None:
        """Take the `looks` of another trend. The time without a look does not count as growth."""
        self._looks.clear()
        if looks:
            gap_s = max(now_s - looks[-1].time_s - DELAY_LOOK_S, 0)
            self._first, *recent = (each._replace(time_s=each.time_s + gap_s) for each in looks)
            self._looks.extend(recent)

    def delay(
        self, age_s: float, record_count: int | None, *, now_s: float, interval_s: float = 0
    ) -> Delay:
        """Note a look. `record_count` is the size of the backlog, if that is known."""
        look = Look(now_s, age_s, record_count)
        compared_s = max(COMPARED_SHARE * GROWING_S, COMPARED_INTERVALS * interval_s)
        while self._looks and now_s - self._looks[0].time_s > compared_s:
            self._looks.popleft()
        if not self._looks or self._is_low(look):
            self.has_only_grown &= not self._looks
            self._first = look
            self._looks.clear()
        # The memory must not depend on how often somebody asks.
        spacing_s = compared_s / LOOKS_MAX
        if len(self._looks) > 1 and self._looks[-1].time_s - self._looks[-2].time_s < spacing_s:
            self._looks.pop()
        self._looks.append(look)
        # A steady delay can go without a new low for a while, and it rises between two commits.
        has_grown = age_s - self._first.age_s > max(LATE_AFTER_S, COMPARED_INTERVALS * interval_s)
        return Delay(age_s, now_s - self._first.time_s if has_grown else 0)

    def _is_low(self, look: Look) -> bool:
        if look.age_s <= min(each.age_s for each in self._looks):
            return True
        counts = [each.record_count for each in self._looks if each.record_count is not None]
        return look.record_count is not None and look.record_count < min(counts, default=0)


class _Arrival(NamedTuple):
    """The records before the offset `end` had arrived at `time_s`."""

    end: int
    time_s: float


class Span(NamedTuple):
    """The due records of a partition have arrived from `first_s` to `last_s`."""

    start: int
    end: int
    first_s: float
    last_s: float

    def arrival_s(self, offset: int) -> float:
        """Estimate when a record before `end` has arrived, as if all had come evenly."""
        if offset <= self.start:
            return self.first_s
        share = (offset - self.start) / (self.end - self.start)
        return self.first_s + share * (self.last_s - self.first_s)


class DelayMeter[K: Hashable]:
    """Measures a delay from offsets alone. A record's age counts from the first look at it."""

    def __init__(self) -> None:
        self.trend = Trend()
        self.spans: dict[K, Span] = {}  # As of the last look.
        self.earlier_spans: Mapping[K, Span] = {}  # What the last process had seen.
        self._arrivals: dict[K, deque[_Arrival]] = {}

    def delay(self, due: Mapping[K, range], *, now_s: float, interval_s: float = 0) -> Delay:
        """Note a look. `due` has the offsets that wait in each partition."""
        self._arrivals = {key: self._arrivals.get(key, deque()) for key in due if due[key]}
        self.earlier_spans = {
            key: span
            for key, span in self.earlier_spans.items()
            if due.get(key) and due[key].start < span.end
        }
        self.spans = {key: self._span(key, due[key], now_s) for key in self._arrivals}
        age_s = max((now_s - each.first_s for each in self.spans.values()), default=0)
        record_count = sum(map(len, due.values()))
        return self.trend.delay(age_s, record_count, now_s=now_s, interval_s=interval_s)

    def _span(self, key: K, due: range, now_s: float) -> Span:
        first_s = _first_arrival_s(self._arrivals[key], due, now_s)
        if earlier := self.earlier_spans.get(key):
            first_s = min(first_s, earlier.arrival_s(due.start))
        return Span(due.start, due.stop, first_s, now_s)


def _first_arrival_s(arrivals: deque[_Arrival], due: range, now_s: float) -> float:
    """Update the arrivals of one partition, and return that of its first due record."""
    while arrivals and arrivals[0].end <= due.start:
        arrivals.popleft()
    if not arrivals:
        arrivals.append(_Arrival(due.stop, now_s))
    age_s = now_s - arrivals[0].time_s
    last = arrivals[-1]
    step_s = min(AGE_PRECISION * age_s, ARRIVAL_STEP_S_MAX)
    if due.stop > last.end and now_s - last.time_s >= step_s:
        arrivals.append(_Arrival(due.stop, now_s))
    return arrivals[0].time_s
