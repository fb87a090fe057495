"""Measures the progress of one log directory's disk. node/core/controller/judge.py judges it.

A disk makes progress when a flush completes. If an operation waits and no flush completes, the
broker writes a small probe, because one large flush may take long on a healthy disk. An idle disk
is probed only while the controller compares disks.

Time passes only by `advance`. So a process that was paused blames no disk for that pause.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from raftlog.base.ids import DirectoryId
from raftlog.node.core.progress import (
    BROKEN_MS,
    HUNG_MS,
    LATE_MS,
    PROBE_AFTER_MS,
    SLOW_MS,
    TICK_MS,
    WINDOW_MS,
    DiskFacts,
    background_hang_ms_max,
)

# One operation may take this many times `lag_ms_max` while the disk completes others.
STUCK_FACTOR: Final = 10
_WINDOW_TICKS: Final = WINDOW_MS // TICK_MS


class DiskProgress:
    """The flush times and the stalls of one disk."""

    def __init__(self, *, lag_ms_max: int) -> None:
        """`lag_ms_max` is `replica.lag.time.max.ms`."""
        self._stuck_ms = STUCK_FACTOR * background_hang_ms_max(lag_ms_max)
        self.stalled_ms = 0
        self._since_flush_ms = LATE_MS
        self._since_delayed_write_ms = BROKEN_MS
        self._latest_flush_ms = 0
        # The flushes since the last tick.
        self._flush_count = 0
        self._flush_total_ms = 0.0
        # For each tick, how long a flush took then. None if the disk was idle.
        self._samples_ms: deque[int | None] = deque(maxlen=_WINDOW_TICKS)

    def note_flush(self, duration_ms: float) -> None:
        self._flush_count += 1
        self._flush_total_ms += duration_ms

    def advance(self, *, waited_ms: int) -> None:
        """Let a tick pass. `waited_ms` is the age of the oldest operation that is under way."""
        self._since_flush_ms += TICK_MS
        self._since_delayed_write_ms += TICK_MS
        if self._flush_count:
            self._latest_flush_ms = round(self._flush_total_ms / self._flush_count)
            self._since_flush_ms = 0
            self._flush_count = 0
            self._flush_total_ms = 0.0

        # The disk is stalled while an operation waits and no flush completes, or if one is stuck.
        is_stuck = waited_ms >= self._stuck_ms
        self.stalled_ms = waited_ms if is_stuck else min(waited_ms, self._since_flush_ms)
        # Sample the latest flush time, or the stall if that is longer than a probe's two flushes.
        if self._has_recent_flush and self.stalled_ms <= 2 * self._latest_flush_ms:
            self._samples_ms.append(self._latest_flush_ms)
        else:
            self._samples_ms.append(self.stalled_ms or None)

    def note_delayed_write(self) -> None:
        """Note that a write waits for a flush. That matters only while `was_slow_in_last_tick`."""
        self._since_delayed_write_ms = 0

    @property
    def _has_recent_flush(self) -> bool:
        return self._since_flush_ms < LATE_MS

    @property
    def was_slow_in_last_tick(self) -> bool:
        """True if the disk was slow or stalled in the last tick."""
        return (self._samples_ms[-1] or 0) >= SLOW_MS

    @property
    def may_be_suspect(self) -> bool:
        """False if the flush times can't make the disk suspect. This is cheaper than `facts`."""
        return self.stalled_ms >= LATE_MS or self._since_delayed_write_ms < BROKEN_MS

    @property
    def hangs(self) -> bool:
        return self.stalled_ms >= HUNG_MS

    def needs_probe(self, *, is_compared: bool) -> bool:
        """`is_compared` is True while the controller asks for reports."""
        unproven_ms = self._since_flush_ms if is_compared else self.stalled_ms
        return unproven_ms >= PROBE_AFTER_MS

    def facts(self, directory_id: DirectoryId, *, is_full: bool, has_room: bool) -> DiskFacts:
        used_ms = [each for each in self._samples_ms if each is not None]
        median_ms = _median(used_ms)
        mean_ms = sum(used_ms) // len(used_ms) if used_ms else 0
        return DiskFacts(
            directory_id,
            is_full=is_full,
            has_room=has_room,
            stalled_ms=self.stalled_ms,
            delays_writes=self._since_delayed_write_ms < BROKEN_MS,
            has_recent_flush=self._has_recent_flush,
            median_flush_ms=median_ms,
            mean_flush_ms=mean_ms,
            latest_flush_ms=self._latest_flush_ms,
        )


def _median(samples_ms: Iterable[int]) -> int:
    """Return the median over the whole window, in which a tick without a sample counts as 0."""
    slowest_first = sorted(samples_ms, reverse=True)
    middle = _WINDOW_TICKS // 2
    return slowest_first[middle] if len(slowest_first) > middle else 0
