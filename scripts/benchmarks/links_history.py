"""Computes pauses, losses and doubles from what a program of links_clients.py has printed."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from benchmarks.links_clients import ROUND_RECORDS

_LINE: Final = re.compile(r"^(sent|acked|read) (\d+) (\d+)\n", re.MULTILINE)


class Result(NamedTuple):
    """What one fault has cost one client."""

    write_pause_s: float  # Until the repair at most.
    read_pause_s: float
    pause_after_repair_s: float  # Of writes or reads. Infinite if they have not continued.
    lost: int
    doubled: int


class History:
    """When each record was first sent, acknowledged and read."""

    def __init__(self, output: str) -> None:
        self._times_s: dict[str, dict[int, float]] = {"sent": {}, "acked": {}, "read": {}}
        for event, number, time_ms in _LINE.findall(output):
            self._times_s[event].setdefault(int(number), int(time_ms) / 1000)

    def flows(self, *, since_s: float) -> bool:
        """True if a record for each leader was sent after this time, acknowledged and read."""
        complete = self._times_s["acked"].keys() & self._times_s["read"].keys()
        recent = (number for number in complete if self._times_s["sent"][number] >= since_s)
        return len({number % ROUND_RECORDS for number in recent}) == ROUND_RECORDS

    def result(
        self, stored: Iterable[int], *, broken_s: float, repaired_s: float, end_s: float
    ) -> Result:
        """Judge the records that were sent before `end_s`. `stored` is the topic's content."""
        counts = Counter(stored)
        sent = {number: at_s for number, at_s in self._times_s["sent"].items() if at_s < end_s}
        writes = _waits(self._times_s["sent"], self._times_s["acked"], end_s)
        reads = _waits(self._times_s["sent"], self._times_s["read"], end_s)
        return Result(
            write_pause_s=_longest(writes, broken_s, repaired_s),
            read_pause_s=_longest(reads, broken_s, repaired_s),
            pause_after_repair_s=_longest(writes + reads, repaired_s, math.inf),
            lost=sum(number in self._times_s["acked"] and not counts[number] for number in sent),
            doubled=sum(count - 1 for count in counts.values()),
        )


def _waits(
    sent_s: dict[int, float], done_s: dict[int, float], end_s: float
) -> list[tuple[float, float]]:
    """Return when each record before `end_s` began and ended to wait.

    If it has failed or was lost, the wait ends with the next record for the same first leader.
    """
    waits = []
    next_done_s = [math.inf] * ROUND_RECORDS
    for number in sorted(sent_s, reverse=True):
        leader = number % ROUND_RECORDS
        next_done_s[leader] = done_s.get(number, next_done_s[leader])
        if sent_s[number] < end_s:
            waits.append((sent_s[number], next_done_s[leader]))
    return waits


def _longest(waits: list[tuple[float, float]], start_s: float, end_s: float) -> float:
    """Return the longest part of a wait that lies in this period."""
    return max([0.0, *(min(done_s, end_s) - max(sent_s, start_s) for sent_s, done_s in waits)])
