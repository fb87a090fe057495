"""Watches the disks of the log directories. node/core/replication/disks.py has the rules."""

from __future__ import annotations

import contextlib
import logging
import os
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final

from raftlog.base.background import OccasionalWork
from raftlog.base.config.node import Settings
from raftlog.base.environment import DiskWait, Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import format_uuid
from raftlog.base.protocol.health_report import DiskReport, HungDisk
from raftlog.node.core.progress import TICK_MS, DiskFacts
from raftlog.node.core.replication.disks import DiskProgress
from raftlog.node.storage.directories.directory import LogDirectory

PROBE_FILE: Final = "raftlog-probe.tmp"
FLUSH_BUCKETS_S: Final = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0)
SLOW_FLUSH_S: Final = 0.1  # A longer flush is logged.
SLOW_FLUSH_LOG_PAUSE_MS: Final = 60_000  # The slow flushes within this time share one line.

logger = logging.getLogger(__name__)


class DiskWatch:
    """Watches all log directories of a broker. Call `start`, and then `tick` in each tick."""

    def __init__(
        self, files: Files, settings: Settings, directories: Sequence[LogDirectory]
    ) -> None:
        self.hang: HungDisk | None = None
        self._files = files
        self.disks = [
            WatchedDisk(directory, files, lag_ms_max=settings.replica_lag_time_max_ms)
            for directory in directories
        ]
        self._stop_observing: Callable[[], None] = lambda: None

    def start(self) -> None:
        self._stop_observing = self._files.observe(self)

    def abandon(self) -> None:
        self._stop_observing()
        for disk in self.disks:
            disk.probe.abandon()

    async def close(self) -> None:
        self.abandon()
        for disk in self.disks:
            await disk.probe.close()

    def flushed(self, path: str, duration_s: float) -> None:
        for disk in self.disks:
            if disk.holds(path):
                disk.note_flush(path, duration_s)

    def tick(self, *, is_compared: bool) -> None:
        """Let a tick pass. `is_compared` is True while the controller asks for reports."""
        try:
            waits = self._files.waits()
        except StorageError:  # A disk that reports errors does not hang.
            waits = []
        for disk in self.disks:
            disk.tick(waits, is_compared=is_compared)
        # All disks share the threads. So the others may only seem to hang, behind the first one.
        hangs = (
            HungDisk(os.path.abspath(disk.directory.path), disk.waited_ms)
            for disk in self.disks
            if disk.progress.hangs
        )
        self._set_hang(max(hangs, key=lambda hang: hang.waited_ms, default=None))

    @property
    def is_any_suspect(self) -> bool:
        return any(disk.is_suspect for disk in self._online)

    def facts(self) -> list[DiskFacts]:
        return [disk.facts() for disk in self._online]

    def reports(self) -> tuple[DiskReport, ...]:
        return tuple(disk.report() for disk in self._online)

    def hangs_at(self, path: str) -> bool:
        """True if this path is in a log directory whose disk hangs."""
        return any(disk.progress.hangs and disk.holds(path) for disk in self.disks)

    @property
    def _online(self) -> list[WatchedDisk]:
        return [disk for disk in self.disks if disk.directory.failure is None]

    def _set_hang(self, hang: HungDisk | None) -> None:
        if hang is not None and self.hang is None:
            logger.warning(
                "the disk of %s hangs: an operation has waited for %d s",
                hang.directory,
                hang.waited_ms // 1000,
            )
        elif hang is None and self.hang is not None:
            logger.info("the disk of %s no longer hangs", self.hang.directory)
        self.hang = hang


class SlowFlushLog:
    """Logs a slow flush of one disk at once, and sums up those that follow it closely."""

    def __init__(self) -> None:
        self._pause_left_ms = 0
        self._unlogged_count = 0
        self._longest = (0.0, "")  # The duration and the path, among those that were not logged.

    def note(self, path: str, duration_s: float) -> None:
        if self._pause_left_ms > 0:
            self._unlogged_count += 1
            self._longest = max(self._longest, (duration_s, path))
            return
        logger.info("a flush of %s took %.0f ms", path, 1000 * duration_s)
        self._pause_left_ms = SLOW_FLUSH_LOG_PAUSE_MS

    def tick(self) -> None:
        self._pause_left_ms = max(0, self._pause_left_ms - TICK_MS)
        if self._pause_left_ms or not self._unlogged_count:
            return
        duration_s, path = self._longest
        logger.info(
            "further flushes of more than %.0f ms in the last %d s: %d; "
            "the longest, of %s, took %.0f ms",
            1000 * SLOW_FLUSH_S,
            SLOW_FLUSH_LOG_PAUSE_MS // 1000,
            self._unlogged_count,
            path,
            1000 * duration_s,
        )
        self._pause_left_ms = SLOW_FLUSH_LOG_PAUSE_MS
        self._unlogged_count = 0
        self._longest = (0.0, "")


class WatchedDisk:
    """The operations that wait for one log directory, and the times of its flushes."""

    def __init__(self, directory: LogDirectory, files: Files, *, lag_ms_max: int) -> None:
        self.directory = directory
        self.progress = DiskProgress(lag_ms_max=lag_ms_max)
        self.probe = OccasionalWork(self._write_probe, f"probing the disk of {directory.path}")
        # The flushes per bucket, for the metrics. The last one counts all above the largest bucket.
        self.flush_counts = [0] * (len(FLUSH_BUCKETS_S) + 1)
        self.flush_total_s = 0.0
        self._slow_flushes = SlowFlushLog()
        self._files = files
        self._prefix = f"{directory.path.rstrip('/')}/"
        self._waited_ms: dict[DiskWait, int] = {}  # Since the tick that saw each one first.

    @property
    def waited_ms(self) -> int:
        return max(self._waited_ms.values(), default=0)

    @property
    def is_suspect(self) -> bool:
        may_be_suspect = self.directory.is_full or self.progress.may_be_suspect
        return may_be_suspect and self.facts().is_suspect

    def holds(self, path: str) -> bool:
        return f"{path}/".startswith(self._prefix)

    def note_flush(self, path: str, duration_s: float) -> None:
        if duration_s > SLOW_FLUSH_S:
            self._slow_flushes.note(path, duration_s)
        self.progress.note_flush(1000 * duration_s)
        self.flush_counts[bisect_left(FLUSH_BUCKETS_S, duration_s)] += 1
        self.flush_total_s += duration_s

    def tick(self, waits: Sequence[DiskWait], *, is_compared: bool) -> None:
        self._slow_flushes.tick()
        directory = self.directory
        is_online = directory.failure is None
        before = self._waited_ms
        self._waited_ms = {
            wait: before[wait] + TICK_MS if wait in before else 0
            for wait in waits
            if is_online and self.holds(wait.path)
        }
        self.progress.advance(waited_ms=self.waited_ms)
        if self.progress.was_slow_in_last_tick and any(
            not log.is_settled for log in directory.logs.values()
        ):
            self.progress.note_delayed_write()
        # A full disk keeps its last room for checkpoints, so it is not probed for a comparison.
        if is_online and self.progress.needs_probe(
            is_compared=is_compared and not directory.is_full
        ):
            self.probe.wake()

    def facts(self) -> DiskFacts:
        directory = self.directory
        return self.progress.facts(
            directory.id, is_full=directory.is_full, has_room=directory.has_room
        )

    def report(self) -> DiskReport:
        facts = self.facts()
        return DiskReport(
            os.path.abspath(self.directory.path),
            format_uuid(facts.directory_id),
            flush_ms=facts.median_flush_ms,
            stalled_ms=facts.stalled_ms,
            delays_writes=facts.delays_writes,
        )

    async def _write_probe(self) -> None:
        path = f"{self.directory.path}/{PROBE_FILE}"
        with contextlib.suppress(StorageError):  # The logs notice a failed disk themselves.
            await self._files.replace_later(path, b"probe\n")
            await self._files.remove_later(path)
