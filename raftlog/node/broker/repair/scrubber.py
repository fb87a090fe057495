"""Reads all files of this broker, to find damage before a reader needs them.

A regular scrub reads at a limited rate, and resumes at its saved position after a restart. A scrub
that the operator requests interrupts the regular one, and reads at full speed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

from raftlog.base.background import lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import Offset, TopicPartition
from raftlog.node.broker.repair.epoch_starts import EpochStarts
from raftlog.node.broker.repair.history import ScrubHistory, ScrubPosition
from raftlog.node.broker.repair.scheduler import RepairScheduler
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.storage.damage.inspection import CHUNK_BYTES, Pace
from raftlog.node.storage.damage.ranges import kept_since_ms
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.side_files.checkpoints import RebuiltFile
from raftlog.node.storage.side_files.file_damage import DamagedFile

# How often to check whether a scrub is due. The first check waits too, while the node warms up.
LOOK_INTERVAL_MS: Final = 600_000
SAVE_INTERVAL_MS: Final = 10_000  # A restart repeats at most this much of a scrub, and one segment.
KEPT_MS: Final = 7 * 86_400_000  # Damaged files are deleted this long after their repair.
LOG_COST_BYTES: Final = 64 * 1024  # The rate limit counts the small files of a log as this size.
# A regular scrub checks a little, and then sleeps. At the default rate, a slice takes about 0.1 ms.
# With slices of 1 MiB, a producer's p99 was eleven times as high as without a scrub.
SLICES_PER_S: Final = 128
BATCH_COST_BYTES: Final = 2048  # A smaller batch takes about as long to check as one of this size.

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Selection:
    """The partitions that a request selects."""

    topic: str = ""  # Empty: all.
    partition: int = -1  # -1: all.

    def has(self, name: TopicPartition) -> bool:
        return self.topic in ("", name.topic) and self.partition in (-1, name.partition)


class _Interrupted(Exception):
    """The operator has asked for a scrub."""


class Scrubber:
    """Scrubs all log directories in one task."""

    def __init__(
        self,
        environment: Environment,
        settings: Callable[[], Settings],
        *,
        logs: LogManager,
        hosted: HostedPartitions,
        scheduler: RepairScheduler,
        epoch_starts: EpochStarts,
        history: ScrubHistory,
    ) -> None:
        self.checked_bytes = 0  # Of the running scrub, or the last one.
        self.total_bytes = 0
        self.read_bytes = 0  # Since this process started.
        self.is_running = False
        self.finished_number = 0  # How many requested scrubs are done.
        # Checks the metadata log and the identity files, and returns the damaged ones.
        self.check_node_files: Callable[[], Awaitable[Iterable[DamagedFile]]] | None = None
        # The node's files that the last scrub could not repair.
        self.unrepaired_files: tuple[DamagedFile, ...] = ()
        self._files = environment.files
        self._clock = environment.clock
        self._settings = settings
        self._logs = logs
        self._hosted = hosted
        self._scheduler = scheduler
        self._epoch_starts = epoch_starts
        self._history = history
        self._requests: deque[Selection] = deque()
        self._requested = asyncio.Event()
        self._is_regular = False
        self._next_read_s = 0.0  # In the loop's time.
        self._saved_ms = 0
        self._started_ms = self._clock.wall_ms()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(lasting(self._run, "the scrub"))

    def request(self, selection: Selection) -> int:
        """Queue a scrub of these partitions.

        Return a number. The scrub is done when `finished_number` has reached it.
        """
        # Merge it with an equal request that still waits. The first one may be running, and may
        # have passed the new damage already.
        waiting = list(self._requests)[1:]
        if selection not in waiting:
            self._requests.append(selection)
        self._requested.set()
        return self.finished_number + len(self._requests)

    def abandon(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def close(self) -> None:
        self.abandon()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            await self._wait()
            self.is_running = True
            try:
                await self._scrub_requested()
                with contextlib.suppress(_Interrupted):
                    await self._scrub_due()
            finally:
                self.is_running = False
            await self._delete_kept_files()

    async def _wait(self) -> None:
        if self._requests:
            return
        self._requested.clear()
        interval_ms = min(
            self._settings().log_scrub_interval_ms or LOOK_INTERVAL_MS, LOOK_INTERVAL_MS
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(interval_ms / 1000):
                await self._requested.wait()

    async def _scrub_requested(self) -> None:
        self._is_regular = False
        while self._requests:
            await self._scrub(self._logs.online, self._requests[0])
            self._requests.popleft()
            self.finished_number += 1

    async def _scrub_due(self) -> None:
        self._is_regular = True
        due = [directory for directory in self._logs.online if self._is_due(directory)]
        if due:
            await self._scrub(due, Selection())

    def _is_due(self, directory: LogDirectory) -> bool:
        interval_ms = self._settings().log_scrub_interval_ms
        known = self._history.of(directory)
        age_ms = self._clock.wall_ms() - known.checked_ms
        # A time in the future comes from a wrong clock.
        is_recent = known.checked_ms >= 0 and 0 <= age_ms < interval_ms
        # Each process makes one attempt to adopt the segments that have no seal.
        must_adopt = known.checked_ms < self._started_ms and any(
            segment.seal is None
            for log in directory.logs.values()
            if len(log.segments) > 1
            for segment, _ in log.segments.rolled()
        )
        return interval_ms > 0 and (known.position is not None or not is_recent or must_adopt)

    # --- one scrub ---

    async def _scrub(self, directories: list[LogDirectory], selection: Selection) -> None:
        """Check the selected logs. A requested scrub also waits for their repairs."""
        is_complete = selection == Selection()  # Only such a scrub counts as a check of the disk.
        names = {
            directory: sorted(name for name in directory.logs if selection.has(name))
            for directory in directories
        }
        self.checked_bytes = 0
        self.total_bytes = await self._size_of(names)
        for directory in directories:
            await self._scrub_logs(directory, names[directory])
            if is_complete and directory.failure is None:
                await self._scrub_directory_files(directory)
        if is_complete:
            await self._scrub_node_files()

        if not self._is_regular:
            await self._scheduler.settled(
                [name for directory in directories for name in names[directory]]
            )
        if is_complete:
            for directory in directories:
                self._history.note_checked(directory)
        self.checked_bytes = self.total_bytes
        await self._history.save()

    async def _size_of(self, names: dict[LogDirectory, list[TopicPartition]]) -> int:
        size_bytes = 0
        for directory, in_directory in names.items():
            for number, name in enumerate(in_directory, 1):
                # A log may have been removed during a pause.
                if name in directory.logs:
                    size_bytes += directory.logs[name].segments.size_bytes
                if number % 500 == 0:
                    await asyncio.sleep(0)
        return size_bytes

    async def _scrub_logs(self, directory: LogDirectory, names: list[TopicPartition]) -> None:
        position = ScrubPosition()
        if self._is_regular:  # It continues where it was interrupted.
            position = self._history.of(directory).position or position
        resume_name = (position.topic, position.partition)
        for name in names:
            partition = self._hosted.by_name.get(name)
            if partition is None or directory.logs.get(name) is not partition.log:
                continue
            log = partition.log
            if name < resume_name:
                self.checked_bytes += log.segments.size_bytes
                continue
            start_offset = position.offset if name == resume_name else 0
            try:
                await self._scrub_log(directory, partition, start_offset)
            except (StorageError, KafkaStorageError) as error:
                self._logs.log_failed(log, error)

    async def _scrub_log(
        self, directory: LogDirectory, partition: Partition, offset: Offset
    ) -> None:
        log = partition.log
        name = partition.name
        await self._pace(LOG_COST_BYTES, is_read=False)

        # Segments are added and removed during the scrub, so the loop follows offsets. It stops at
        # the offset where the log ended when the scrub of this log began.
        end_offset = log.log_end_offset
        repeated_offset: Offset | None = None
        while not log.segments.is_abandoned:
            segment = log.segments.holding(offset)
            next_offset = log.offsets_of(segment).stop
            is_last = segment is log.segments.active or next_offset >= end_offset
            is_checked = await self._scrub_segment(directory, log, segment)
            # The cleaner may replace a segment faster than a regular scrub can read it. So the
            # scrub skips it after two attempts: the cleaner checks each segment that it replaces.
            has_tried_enough = self._is_regular and offset == repeated_offset
            if not is_checked and not has_tried_enough:
                repeated_offset = offset
                continue
            offset = next_offset
            await self._note_position(directory, ScrubPosition(name.topic, name.partition, offset))
            if is_last:
                break

        if not log.segments.is_abandoned:
            rebuilt = await log.rebuild_log_files()
            self._note_rebuilt(directory, rebuilt, name)
            if rebuilt or log.flusher.are_epochs_unknown:
                await log.flush()
        await self._epoch_starts.confirm(partition)
        self._scheduler.wake(name)

    async def _scrub_segment(self, directory: LogDirectory, log: Log, segment: Segment) -> bool:
        """Check one segment. Return False if it was replaced, so its successor is unchecked."""
        pace = self._regular_pace() if self._is_regular else Pace(self._pace)
        found = await log.inspect(segment, pace=pace)
        if found is None:
            return not segment.is_removed
        if log.is_new_damage(found):
            log.suspect(segment.base_offset, found.reason, is_confirmed=found.problem is not None)
            return True
        try:
            rebuilt = [file async for file in log.rebuild_segment_files(segment, found)]
        except StorageError:
            if segment.is_removed:
                return False  # Its files were deleted, which is not a disk failure.
            raise
        self._note_rebuilt(directory, rebuilt, log.topic_partition)
        if found.are_epochs_wrong:
            await log.flush()
        return True

    async def _scrub_directory_files(self, directory: LogDirectory) -> None:
        try:
            self._note_rebuilt(directory, await directory.rebuild_checkpoints())
        except StorageError as error:
            directory.fail(error)

    async def _scrub_node_files(self) -> None:
        found = [] if self.check_node_files is None else list(await self.check_node_files())
        self.unrepaired_files = tuple(file for file in found if not file.is_repaired)
        for file in found:
            online = self._logs.online
            # A file outside the log directories is recorded in the history of the first one.
            holders = [each for each in online if file.path.startswith(each.path)] or online
            if file.is_repaired and holders:
                self._history.note_repair(holders[0], "rebuilt", path=file.path, reason=file.reason)

    def _note_rebuilt(
        self,
        directory: LogDirectory,
        files: Iterable[RebuiltFile],
        name: TopicPartition | None = None,
    ) -> None:
        for file in files:
            logger.warning("%s was damaged, and is built again: %s", file.path, file.reason)
            self._history.note_repair(
                directory, "rebuilt", path=file.path, reason=file.reason, name=name
            )

    async def _note_position(self, directory: LogDirectory, position: ScrubPosition) -> None:
        if not self._is_regular:
            return
        self._history.note_position(directory, position)
        if self._clock.monotonic_ms() - self._saved_ms >= SAVE_INTERVAL_MS:
            self._saved_ms = self._clock.monotonic_ms()
            await self._history.save()

    def _regular_pace(self) -> Pace:
        wanted_bytes = self._settings().log_scrub_bytes_per_second // SLICES_PER_S
        slice_bytes = min(max(wanted_bytes, BATCH_COST_BYTES), CHUNK_BYTES)
        slice_batches = slice_bytes // BATCH_COST_BYTES
        return Pace(self._pace, slice_bytes=slice_bytes, slice_batches=slice_batches)

    async def _pace(self, size_bytes: int, batch_count: int = 0, *, is_read: bool = True) -> None:
        """Count checked bytes, and keep a regular scrub at its rate.

        Raises _Interrupted in a regular scrub if a scrub is requested, or scrubs are turned off.
        """
        if is_read:
            self.read_bytes += size_bytes
            self.checked_bytes = min(self.checked_bytes + size_bytes, self.total_bytes)
        if not self._is_regular:
            await asyncio.sleep(0)
            return
        now_s = asyncio.get_running_loop().time()
        start_s = max(self._next_read_s, now_s)
        cost_bytes = max(size_bytes, batch_count * BATCH_COST_BYTES)
        self._next_read_s = start_s + cost_bytes / self._settings().log_scrub_bytes_per_second
        if not self._requests:
            self._requested.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(start_s - now_s):
                    await self._requested.wait()
        if self._requests or not self._settings().log_scrub_interval_ms:
            raise _Interrupted

    # --- damaged files that were kept ---

    async def _delete_kept_files(self) -> None:
        """Delete the damaged files whose log was last repaired more than `KEPT_MS` ago.

        They stay while their log is not whole, because they may hold the only remains of records.
        """
        before_ms = self._clock.trusted_wall_ms() - KEPT_MS
        for directory in self._logs.online:
            for log in [log for log in directory.logs.values() if log.damage.kept_names]:
                if self._history.last_repair_ms(directory, log.topic_partition) < before_ms:
                    await self._delete_kept_in(log, before_ms)

    async def _delete_kept_in(self, log: Log, before_ms: int) -> None:
        for name in log.damage.kept_names:
            if kept_since_ms(name) < before_ms and not log.damage and not log.segments.is_abandoned:
                with contextlib.suppress(StorageError):
                    await self._files.remove_later(f"{log.directory}/{name}")
                    log.damage.kept_names = tuple(
                        kept for kept in log.damage.kept_names if kept != name
                    )
                    logger.info(
                        "%s/%s is deleted: the time to keep it is over", log.directory, name
                    )
