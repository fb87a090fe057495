"""The log cleaner: compacts the logs whose `cleanup.policy` has `compact`.

It compacts one log at a time, the dirtiest first. On a full disk, `clean_early` runs beside that,
so that the offsets of groups do not wait for the round of a large topic.

Each replica compacts its own log, so replicas have equal records, but not equal bytes.
`cleaner-offset-checkpoint` says how far each log is clean.

The high watermark is checkpointed before a round, and the cleaned offset after it. So a crash never
hides the last record of a key, and an interrupted round is repeated.

Source: https://kafka.apache.org/documentation/#compaction, KIP-354 (maximum lag).
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from raftlog.base.background import lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import DiskFull, KafkaStorageError, RecordsDamaged, StorageError
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.protocol.health_report import BACKLOG_PARTITIONS_MAX, GrowingBacklog
from raftlog.node.core.log.backlog import BacklogTrend
from raftlog.node.storage.compaction.compaction_round import (
    INT64_MAX,
    Abandoned,
    CompactionRound,
    LogToClean,
    NoRoom,
    assess,
    has_lag_limit,
)
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager

LOGS_PER_SLICE: Final = 32  # Checked between two turns of the event loop.
BACKOFF_MS_MIN: Final = 10  # Also where log.cleaner.backoff.ms is 0: the cleaner must not spin.
BACKLOG_INTERVAL_MS: Final = 10_000  # How often the backlog is measured during a round.
NO_ROOM_PAUSE_MS: Final = 3_600_000  # Each failed attempt writes most of the free space.
EARLY_NO_ROOM_PAUSE_MS: Final = 15_000  # For `clean_early`, whose logs keep growing.
# The file of keys may take one of this many parts of the room that producers have. Other replicas
# on the same disk write theirs at the same time.
KEY_FILES_PER_FREE_SPACE: Final = 4

logger = logging.getLogger(__name__)


class _Candidate(NamedTuple):
    """A log that is due for compaction."""

    name: TopicPartition
    log: Log
    plan: LogToClean
    changes: int  # The value of `segments.changes` when the plan was made.


class LogCleaner:
    """Compacts `logs`.

    `stable_offset` returns the offset below which a log may be compacted, or None.

    `is_everywhere` returns whether all replicas have the records below that offset. Only then are
    tombstones and markers removed: a replica that missed them would keep a deleted key or an open
    transaction for ever.
    """

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        logs: LogManager,
        *,
        stable_offset: Callable[[TopicPartition], Offset | None],
        is_everywhere: Callable[[TopicPartition], bool],
    ) -> None:
        self._environment = environment
        self._settings = settings
        self._logs = logs
        self._stable_offset = stable_offset
        self._is_everywhere = is_everywhere
        # Logs that have kept tombstones or markers because they could not be purged yet. They get a
        # round as soon as purging is allowed, even without new records.
        self._postponed: set[Log] = set()
        # The log start offset at the last round of each log, and its next delete horizon.
        self._last_rounds: dict[Log, tuple[Offset, int]] = {}
        self.compacting: set[Log] = set()  # The logs whose round is running.
        self._uncleanable: set[Log] = set()
        self._key_file_failed_ms: dict[TopicPartition, int] = {}  # When that last happened.
        # For each log whose copy had no room: when that was, and how much was free.
        self._without_room: dict[Log, tuple[int, int]] = {}
        self._task: asyncio.Task[None] | None = None
        # The loop time from which the disk traffic so far is within the allowed rate.
        self._spent_s = 0.0
        self._backlog = BacklogTrend()
        self._dirtiest_names: tuple[str, ...] = ()

    @property
    def backlog_bytes(self) -> int:
        """The dirty bytes of the logs that are due for compaction, or are being compacted."""
        return self._backlog.size_bytes

    def growing_backlog(self) -> GrowingBacklog | None:
        growth = self._backlog.growth(now_ms=self._environment.clock.expiry_ms())
        if growth is None:
            return None
        return GrowingBacklog(
            size_bytes=self.backlog_bytes,
            grown_bytes=growth.size_bytes,
            duration_ms=growth.duration_ms,
            partitions=self._dirtiest_names,
            is_throttled=self._settings.log_cleaner_io_max_bytes_per_second < INT64_MAX,
        )

    @property
    def uncleanable_count(self) -> int:
        """The number of logs that are not compacted any more, because of an unexpected error."""
        return len(self._uncleanable)

    def uncleanable_names(self) -> list[TopicPartition]:
        return sorted(log.topic_partition for log in self._uncleanable)

    def start(self) -> None:
        if self._settings.log_cleaner_enable:
            self._task = asyncio.get_running_loop().create_task(
                lasting(self._run, "the log cleaner")
            )

    def reconfigure(self, settings: Settings) -> None:
        """Apply new settings from the next pause, round or chunk on."""
        self._settings = settings

    def abandon(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def close(self) -> None:
        """Stop. The next start completes or undoes a replacement that was begun."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            if not await self.clean_dirtiest():
                await self._environment.clock.sleep_ms(
                    max(self._settings.log_cleaner_backoff_ms, BACKOFF_MS_MIN)
                )

    async def clean_dirtiest(self) -> bool:
        """Compact the log that needs it most. Return False if none does, or if a disk failed."""
        found = await self._find_dirtiest()
        if found is None:
            return False
        measuring = asyncio.get_running_loop().create_task(
            lasting(self._measure_backlog, "the measurement of the cleaner's backlog")
        )
        try:
            return await self._try_round(found, logging.INFO)
        finally:
            measuring.cancel()

    async def clean_early(self, name: TopicPartition, log: Log) -> None:
        """Compact a log on a full disk now, if it has dirty segments or expired tombstones."""
        if not self._settings.log_cleaner_enable or not self._is_cleanable(name, log):
            return
        if log in self._uncleanable or self._waits_for_room(log, EARLY_NO_ROOM_PAUSE_MS):
            return
        try:
            plan = await self._assess(name, log, rolls=False, purges=True)
        except (StorageError, KafkaStorageError) as error:
            self._logs.log_failed(log, error)
            return
        if plan is not None:
            # This may happen every second, and the node's own log may be on the same disk.
            await self._try_round(_Candidate(name, log, plan, log.segments.changes), logging.DEBUG)

    def cleaned_offset(self, log: Log) -> Offset:
        """Return the offset below which a log is compacted."""
        return self._logs.cleaned_offsets.get(log.topic_partition, log.local_start_offset)

    def _is_cleanable(self, name: TopicPartition, log: Log) -> bool:
        return (
            log.config.compacts
            and not log.is_copied
            and not log.damage
            and self._logs.get(name) is log
        )

    async def _try_round(self, candidate: _Candidate, level: int) -> bool:
        """Run a round, and log its result at this level. Return False if the cleaner must pause."""
        name, log, plan, changes = candidate
        if log in self.compacting or changes != log.segments.changes:
            return False  # The plan may be out of date.
        self.compacting.add(log)
        try:
            await self._clean(name, log, plan, level)
        except RecordsDamaged:
            return False  # The repair comes first.
        except NoRoom, DiskFull:
            now_ms = self._environment.clock.monotonic_ms()
            if level > logging.DEBUG or log not in self._without_room:
                logger.warning("%s is not compacted until its disk has more room", log.directory)
            self._without_room[log] = (now_ms, self._free_bytes(log))
            return False
        except Abandoned:
            logger.debug("%s: the log was truncated while it was compacted", log.directory)
            return False
        except (StorageError, KafkaStorageError) as error:
            self._logs.log_failed(log, error)
            return False
        except Exception as error:
            self._give_up(log, f"{type(error).__name__}: {error}")
            logger.debug("compaction failed", exc_info=error)
        finally:
            self.compacting.remove(log)
        return True

    def _give_up(self, log: Log, problem: str) -> None:
        self._uncleanable.add(log)
        logger.error(
            "%s is not compacted any more until the next start: %s", log.directory, problem
        )

    async def _find_dirtiest(self) -> _Candidate | None:
        present = set(self._logs.logs.values())
        self._uncleanable &= present
        self._postponed &= present
        self._last_rounds = {log: last for log, last in self._last_rounds.items() if log in present}
        for log in self._without_room.keys() - present:
            del self._without_room[log]

        ready = [each for each in await self._due_logs(rolls=True) if not self._is_stuck(each.log)]
        return max(ready, key=lambda each: each.plan.ratio, default=None)

    async def _measure_backlog(self) -> None:
        """Keep the backlog up to date during a long round."""
        while True:
            await self._environment.clock.sleep_ms(BACKLOG_INTERVAL_MS)
            await self._due_logs(rolls=False)

    async def _due_logs(self, *, rolls: bool) -> list[_Candidate]:
        """Return the logs that are due for compaction, and note their backlog.

        With `rolls`, first close the active segments whose records are overdue.
        """
        due = []
        for count, (name, log) in enumerate(list(self._logs.logs.items())):
            if count % LOGS_PER_SLICE == 0:
                await asyncio.sleep(0)
            if not self._is_cleanable(name, log):
                continue
            try:
                plan = await self._assess(name, log, rolls=rolls)
            except (StorageError, KafkaStorageError) as error:
                self._logs.log_failed(log, error)
                continue
            if plan is not None:
                due.append(_Candidate(name, log, plan, log.segments.changes))

        size_bytes = sum(each.plan.dirty_bytes for each in due)
        self._backlog.note(size_bytes, now_ms=self._environment.clock.expiry_ms())
        dirtiest = heapq.nlargest(
            BACKLOG_PARTITIONS_MAX, due, key=lambda each: each.plan.dirty_bytes
        )
        self._dirtiest_names = tuple(str(each.name) for each in dirtiest)
        return due

    async def _assess(
        self, name: TopicPartition, log: Log, *, rolls: bool, purges: bool = False
    ) -> LogToClean | None:
        """Return what a round would do for this log, or None if that is too little.

        With `purges`, expired tombstones are reason enough for a round.
        """
        stable_offset = self._stable_offset(name)
        if stable_offset is None:
            return None
        if log.compaction_limit is not None:
            stable_offset = min(stable_offset, log.compaction_limit)
        # A new segment is of no use to a log that can't be compacted.
        if rolls and has_lag_limit(log) and not self._is_stuck(log):
            self._roll_if_overdue(log)
        plan = await assess(
            log,
            cleaned_offset=self.cleaned_offset(log),
            stable_offset=stable_offset,
            now_ms=self._environment.clock.trusted_wall_ms(log.config.min_compaction_lag_ms),
            may_purge=self._is_everywhere(name) and not log.keeps_tombstones,
        )
        # A full disk takes no records, so the log would never become dirty enough.
        directory = self._logs.directory_of(name)
        is_full = directory is not None and directory.is_full
        is_due = plan.dirty_bytes > 0 and (
            is_full
            or log in self.compacting
            or plan.is_overdue
            or plan.ratio > log.config.min_cleanable_dirty_ratio
        )
        is_due = is_due or ((purges or has_lag_limit(log)) and self._has_deleted_records(log, plan))
        return plan if is_due or (plan.may_purge and log in self._postponed) else None

    def _roll_if_overdue(self, log: Log) -> None:
        """Close the active segment of a quiet log, which no append does."""
        active = log.segments.active
        now_ms = self._environment.clock.wall_ms()
        age_ms = now_ms - (active.roll_timestamp_ms() or active.created_ms)
        # A producer of old timestamps must not get a new segment after each round.
        is_new = now_ms - active.created_ms < self._settings.log_cleaner_backoff_ms
        if age_ms > log.config.max_compaction_lag_ms and not is_new:
            log.roll()

    def _has_deleted_records(self, log: Log, plan: LogToClean) -> bool:
        """True if the clean part may have expired tombstones, or records below the log's start.

        That is unknown after a restart, so each log then gets one round.
        """
        start_offset, horizon_ms = self._last_rounds.get(log, (0, 0))
        now_ms = self._environment.clock.trusted_wall_ms(log.config.delete_retention_ms)
        has_new_start = log.local_start_offset > max(start_offset, log.segments.bases[0])
        return plan.clean_bytes > 0 and (has_new_start or horizon_ms <= now_ms)

    def _is_stuck(self, log: Log) -> bool:
        return log in self._uncleanable or self._waits_for_room(log)

    def _waits_for_room(self, log: Log, pause_ms: int = NO_ROOM_PAUSE_MS) -> bool:
        """True after `NoRoom`, until the pause is over or the free space has doubled."""
        if log not in self._without_room:
            return False
        since_ms, free_bytes = self._without_room[log]
        is_recent = self._environment.clock.monotonic_ms() < since_ms + pause_ms
        return is_recent and self._free_bytes(log) <= 2 * free_bytes

    def _free_bytes(self, log: Log) -> int:
        """Return the room for a copy. It has no limit if it is unknown, or the margin is off."""
        with contextlib.suppress(StorageError):  # The next write reports a broken disk.
            total_bytes, free_bytes, _ = self._environment.files.space(log.directory)
            if total_bytes and self._settings.log_dir_min_free_bytes:
                return free_bytes
        return INT64_MAX

    def _key_file_bytes_max(self, name: TopicPartition, log: Log) -> int:
        """Return the room for a file of keys. It only saves time, so it must not stop producers."""
        since_ms = self._environment.clock.monotonic_ms() - NO_ROOM_PAUSE_MS
        self._key_file_failed_ms = {
            each: at_ms for each, at_ms in self._key_file_failed_ms.items() if at_ms > since_ms
        }
        if name in self._key_file_failed_ms:
            return 0
        with contextlib.suppress(StorageError):
            total_bytes, free_bytes, _ = self._environment.files.space(log.directory)
            if total_bytes:
                room_bytes = free_bytes - self._settings.log_dir_min_free_bytes
                return room_bytes // KEY_FILES_PER_FREE_SPACE
        return INT64_MAX

    async def _clean(self, name: TopicPartition, log: Log, plan: LogToClean, level: int) -> None:
        started_ms = self._environment.clock.monotonic_ms()
        compaction = CompactionRound(
            log,
            plan,
            files=self._environment.files,
            clock=self._environment.clock,
            throttle=self,
            map_bytes_max=self._settings.log_cleaner_dedupe_buffer_size,
            free_bytes=lambda: self._free_bytes(log),
            key_file_bytes_max=self._key_file_bytes_max(name, log),
        )
        await self._checkpoint_committed(name)
        start_offset = log.local_start_offset
        clean_offset = await compaction.run()
        self._without_room.pop(log, None)
        if compaction.has_key_file_failed:
            self._key_file_failed_ms[name] = started_ms
            logger.warning(
                "%s is compacted in several rounds, because it has too many records for the free "
                "disk space or for log.cleaner.dedupe.buffer.size",
                log.directory,
            )
        self._last_rounds[log] = (start_offset, compaction.next_horizon_ms or INT64_MAX)
        if compaction.has_postponed:
            self._postponed.add(log)
        else:
            self._postponed.discard(log)
        await self._logs.checkpoint_cleaned(name, clean_offset)
        logger.log(
            level,
            "%s: compacted offsets %d to %d, %d bytes became %d, in %d ms",
            log.directory,
            plan.first_dirty_offset,
            clean_offset,
            compaction.bytes_before,
            compaction.bytes_after,
            self._environment.clock.monotonic_ms() - started_ms,
        )

    async def _checkpoint_committed(self, name: TopicPartition) -> None:
        """Checkpoint a high watermark that covers all records which the round may use.

        Otherwise the high watermark after a crash could be below the last record of a key, whose
        earlier records are gone. A consumer that reads up to the high watermark would miss the key.
        """
        stable_offset = self._stable_offset(name) or 0
        high_watermark = max(stable_offset, self._logs.high_watermarks.get(name, 0))
        await self._logs.checkpoint_high_watermarks({name: high_watermark})

    async def spend(self, size_bytes: int) -> None:
        """Wait until the disk traffic is within log.cleaner.io.max.bytes.per.second."""
        now_s = asyncio.get_running_loop().time()
        duration_s = size_bytes / self._settings.log_cleaner_io_max_bytes_per_second
        self._spent_s = max(self._spent_s, now_s) + duration_s
        if self._spent_s > now_s:
            await asyncio.sleep(self._spent_s - now_s)
