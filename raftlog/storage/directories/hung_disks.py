"""Detects a log directory whose disk hangs.

A disk hangs if an operation waits for it, and no sync completes within the time limit. A slow disk
completes some syncs meanwhile. If the node has only one large sync under way, a small probe write
tells the two cases apart. An idle disk is never touched.

Time counts only while this process runs. After a pause of the process, operations may have
completed whose results were not read yet.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from typing import Final

from raftlog.background import OccasionalWork
from raftlog.config.node import Settings
from raftlog.environment import DiskWait, Environment, Files
from raftlog.errors import StorageError
from raftlog.protocol.health_report import HungDisk
from raftlog.storage.directories.directory import LogDirectory

HANG_MS_MIN: Final = 10_000  # Healthy disks of busy machines can stall for a few seconds.
PROBES_PER_LIMIT: Final = 3
STUCK_LIMITS: Final = 10  # One operation may take this many limits while the disk completes others.
HEARTBEATS_PER_LOOK_MAX: Final = 2  # A longer time between two looks counts as this much.
PROBE_FILE: Final = "raftlog-probe.tmp"

logger = logging.getLogger("raftlog.storage.hangs")  # Operators set its level by this name.


class HungDiskWatch:
    """Watches the log directories of a broker. Call `look` with each heartbeat."""

    def __init__(
        self, environment: Environment, settings: Settings, directories: Sequence[LogDirectory]
    ) -> None:
        self.hang: HungDisk | None = None
        self._files = environment.files
        self._clock = environment.clock
        # A leader waits as long for its own disk as for a follower.
        limit_ms = max(settings.replica_lag_time_max_ms, HANG_MS_MIN)
        self._disks = [
            _Disk(directory, environment.files, limit_ms=limit_ms) for directory in directories
        ]
        self._step_ms_max = HEARTBEATS_PER_LOOK_MAX * settings.broker_heartbeat_interval_ms
        self._looked_ms = self._clock.monotonic_ms()
        self._was_waiting = False

    def look(self) -> None:
        """Update `hang`."""
        try:
            waits = self._files.waits()
        except StorageError:  # A disk that reports errors does not hang.
            waits = []
        if not waits and not self._was_waiting:
            return
        self._was_waiting = bool(waits)
        passed_ms = self._passed_ms()
        for disk in self._disks:
            disk.look(waits, passed_ms=passed_ms)
        # All disks share the threads. So the others may only seem to hang, behind the first one.
        hangs = (HungDisk(disk.path, disk.waited_ms) for disk in self._disks if disk.hangs)
        self._report(max(hangs, key=lambda hang: hang.waited_ms, default=None))

    async def close(self) -> None:
        for disk in self._disks:
            await disk.probe.close()

    def _passed_ms(self) -> int:
        """Return how long this process has run since the last look."""
        before_ms = self._looked_ms
        self._looked_ms = self._clock.monotonic_ms()
        return min(self._looked_ms - before_ms, self._step_ms_max)

    def _report(self, hang: HungDisk | None) -> None:
        if hang is not None and self.hang is None:
            logger.warning(
                "the disk of %s hangs: an operation has waited for %d s. Until it works again, "
                "this broker leaves all partitions that have another replica in sync",
                hang.directory,
                hang.waited_ms // 1000,
            )
        elif hang is None and self.hang is not None:
            logger.info(
                "the disk of %s no longer hangs; its replicas catch up", self.hang.directory
            )
        self.hang = hang


class _Disk:
    """The operations that wait for one log directory."""

    def __init__(self, directory: LogDirectory, files: Files, *, limit_ms: int) -> None:
        self.path = directory.path
        self.probe = OccasionalWork(self._write_probe, f"probing the disk of {self.path}")
        self._directory = directory
        self._files = files
        self._limit_ms = limit_ms
        self._waited_ms: dict[DiskWait, int] = {}  # Since the look that saw each one first.
        self._stalled_ms = 0  # How long operations have waited, while no sync was completed.

    @property
    def waited_ms(self) -> int:
        return max(self._waited_ms.values(), default=0)

    @property
    def hangs(self) -> bool:
        """True if the whole disk has stalled for the limit, or one operation for much longer."""
        return self._stalled_ms >= self._limit_ms or self.waited_ms >= STUCK_LIMITS * self._limit_ms

    def look(self, waits: Sequence[DiskWait], *, passed_ms: int) -> None:
        before = self._waited_ms
        self._waited_ms = {}
        for wait in filter(self._is_own, waits):
            self._waited_ms[wait] = before[wait] + passed_ms if wait in before else 0
        is_still_waiting = any(wait in before for wait in self._waited_ms)
        # Reads and the size of the disk may come from memory. Only a sync proves that it works.
        has_synced = any(wait.has_synced for wait in before)
        if is_still_waiting and not has_synced:
            self._stalled_ms += passed_ms
        else:
            self._stalled_ms = 0
        if self._stalled_ms * PROBES_PER_LIMIT >= self._limit_ms:
            self.probe.wake()

    def _is_own(self, wait: DiskWait) -> bool:
        is_inside = f"{wait.path}/".startswith(f"{self.path.rstrip('/')}/")
        return is_inside and self._directory.failure is None

    async def _write_probe(self) -> None:
        path = f"{self.path}/{PROBE_FILE}"
        with contextlib.suppress(StorageError):  # The logs notice a failed disk themselves.
            await self._files.replace_later(path, b"probe\n")
            self._stalled_ms = 0
            await self._files.remove_later(path)
