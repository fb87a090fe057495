"""Measures how long writes wait for each replica. node/core/controller/pace.py judges that.

A leader times a few appends of each replicated partition, until each replica has them. It counts
itself as a replica if it must flush. Only waits that have ended count, and those that end in the
same second count as one. So a single pause is never taken for lasting slowness.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.ids import Offset
from raftlog.node.core.progress import HUNG_MS, SLOW_MS, WINDOW_MS, Route, Wait

TIMED_EVERY_MS: Final = 500  # For each partition.
TIMED_WRITES_MAX: Final = 16  # For each replica of a partition.
RECORD_LOAD_BYTES: Final = 200  # Handling a record costs about as much as copying so many bytes.
# A route is slow if slow waits have ended in this many seconds, and span half of the window.
SLOW_SECONDS_MIN: Final = 3
_WINDOW_S: Final = WINDOW_MS // 1000


class TimedWrite(NamedTuple):
    """An append that a replica does not have yet."""

    end_offset: Offset
    began_ms: int
    load_bytes: int  # The size of all appends to the partition since the last timed one.
    route: Route


@dataclass(slots=True)
class _Second:
    count: int = 0
    total_ms: int = 0
    load_bytes: int = 0


class WaitTimes:
    """The waits that have ended within the last WINDOW_MS."""

    def __init__(self) -> None:
        self._seconds: dict[Route, dict[int, _Second]] = {}
        self._slow_until_ms = 0  # No route can be slow after this time.

    def note(self, route: Route, *, wait_ms: int, now_ms: int, load_bytes: int = 0) -> None:
        seconds = self._seconds.setdefault(route, {})
        now_s = now_ms // 1000
        second = seconds.get(now_s)
        if second is None:
            _expire(seconds, now_s)
            second = seconds[now_s] = _Second()
        second.count += 1
        second.total_ms += wait_ms
        second.load_bytes += load_bytes
        if wait_ms >= SLOW_MS:
            self._slow_until_ms = now_ms + WINDOW_MS

    def end(
        self, timed: tuple[TimedWrite, ...], *, reached_offset: Offset, now_ms: int
    ) -> tuple[TimedWrite, ...]:
        """Note the writes that a replica now has, and return the others."""
        for index, (end_offset, began_ms, load_bytes, route) in enumerate(timed):
            if end_offset > reached_offset:
                return timed[index:]
            self.note(route, wait_ms=now_ms - began_ms, now_ms=now_ms, load_bytes=load_bytes)
        return ()

    def is_any_slow(self, *, now_ms: int) -> bool:
        return now_ms < self._slow_until_ms and any(
            wait.is_slow for wait in self.facts(now_ms=now_ms)
        )

    def facts(self, *, now_ms: int) -> list[Wait]:
        for seconds in self._seconds.values():
            _expire(seconds, now_ms // 1000)
        self._seconds = {route: seconds for route, seconds in self._seconds.items() if seconds}
        return [_summary(route, seconds) for route, seconds in self._seconds.items()]


def _expire(seconds: dict[int, _Second], now_s: int) -> None:
    for time_s in [each for each in seconds if each <= now_s - _WINDOW_S]:
        del seconds[time_s]


def _summary(route: Route, seconds: dict[int, _Second]) -> Wait:
    means_ms = {time_s: each.total_ms // each.count for time_s, each in seconds.items()}
    slow_ms = {time_s: mean_ms for time_s, mean_ms in means_ms.items() if mean_ms >= SLOW_MS}
    # A long wait also makes the seconds before its end slow. Few such waits end in a window.
    slow_s = {
        time_s
        for ended_s, mean_ms in slow_ms.items()
        for time_s in range(ended_s - min(mean_ms, HUNG_MS) // 1000, ended_s + 1)
    }
    is_lasting = len(slow_ms) >= SLOW_SECONDS_MIN and max(slow_s) - min(slow_s) >= _WINDOW_S // 2
    return Wait(
        route,
        mean_ms=sum(means_ms.values()) // len(means_ms),
        is_slow=is_lasting and len(slow_s) > len(means_ms.keys() - slow_s),
        load_bytes_per_s=sum(each.load_bytes for each in seconds.values()) // _WINDOW_S,
    )
