"""Looks at each partition that this broker leads, and gives their copies turns.

This works without `__remote_log_metadata`.

Schemas and transaction states are copied soon after they change, and have turns of their own. So
have large pieces, which therefore hold up no small ones. The uploads of tiered partitions need none
of these turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from raftlog.background import BackgroundTasks
from raftlog.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.broker.archive.checks import Incomplete
from raftlog.broker.archive.partition_backup import PartitionBackup, Superseded
from raftlog.broker.archive.partition_progress import Mode, PartitionProgress
from raftlog.broker.archive.replica_state import TieredReplicaState
from raftlog.broker.archive.schemas import SchemasFirst
from raftlog.broker.archive.uploads import DUE_SHARE
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.core.archive.envelope import NewerFormat
from raftlog.errors import CorruptMessage, KafkaStorageError, StorageError, StoreError
from raftlog.ids import REMOTE_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, Offset, TopicName

COPYING: Final = "copying partitions to the archive"
SMALL_TURNS: Final = 12  # Each takes about 15 requests, one after the other.
LARGE_TURNS: Final = 3  # Each may hold a few parts of a multipart upload.
PROMPT_TURNS: Final = 2
PROMPT_MS: Final = 500  # Between two looks at schemas and transaction states.
TRANSACTION_BACKUPS_PER_INTERVAL: Final = 100  # For the whole broker, besides the regular ones.
# A turn that fails lasts so long, so that many partitions make few requests in an outage.
FAILED_TURN_MS: Final = 1000


class BackupScheduler:
    """`has_news` is set when this broker leads another partition, or when a log begins later."""

    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        tiered_states: Mapping[Partition, TieredReplicaState],
        schemas: SchemasFirst,
        disk_failed: Callable[[Partition, Exception], None],
    ) -> None:
        self.has_news = False
        self.work = BackgroundTasks()
        self._archive = archive
        self._replicas = replicas
        self._tiered_states = tiered_states
        self._schemas = schemas
        self._disk_failed = disk_failed
        self._backups: dict[Partition, PartitionBackup] = {}
        self._starts: dict[Partition, Offset] = {}
        self._busy: set[PartitionBackup] = set()
        # The failures in a row, and the monotonic time of the next attempt.
        self._retries: dict[PartitionBackup, tuple[int, int]] = {}
        self._small, self._large = asyncio.Semaphore(SMALL_TURNS), asyncio.Semaphore(LARGE_TURNS)
        self._schema_turns, self._transaction_turns = (
            asyncio.Semaphore(PROMPT_TURNS),
            asyncio.Semaphore(PROMPT_TURNS),
        )
        self._healthy_ms: int | None = None  # The last wall time without a problem.

    def of(self, partition: Partition) -> PartitionBackup | None:
        """Return the copy of a partition, or None if this broker does not lead it."""
        backup = self._backups.get(partition)
        if backup is not None and backup.progress.is_current:
            return backup
        if partition.leading is None or partition.name.topic == REMOTE_METADATA_TOPIC:
            return None
        archive = self._archive
        assumed_ms = archive.clock.wall_ms()
        # The former leader may have had the same problem, and records that were not due.
        if archive.problems and self._healthy_ms is not None:
            assumed_ms = self._healthy_ms - int(archive.settings.archive_interval_ms * DUE_SHARE)
        backup = self._backups[partition] = PartitionBackup(
            archive,
            PartitionProgress(
                archive, self._replicas, self._tiered_states, partition, assumed_ms=assumed_ms
            ),
            self._schemas,
        )
        backup.progress.note_time()
        self.has_news = True
        return backup

    # --- Looking ---

    async def run(self) -> None:
        archive = self._archive
        while True:
            await self.look_at_all()
            await archive.clock.sleep_ms(archive.look_ms)

    async def look_at_all(self) -> None:
        archive = self._archive
        if not archive.problems:
            self._healthy_ms = archive.clock.wall_ms()
        for number, partition in enumerate(
            [each for each in self._replicas.hosted() if each.leading is not None], 1
        ):
            if (backup := self.of(partition)) is not None:
                if self._starts.get(partition) != partition.log.earliest_offset:
                    self._starts[partition], self.has_news = partition.log.earliest_offset, True
                backup.is_urgent |= archive.is_stopping
                partition.log.keeps_tombstones = backup.keeps_tombstones
                backup.progress.note_time()
                self._begin(backup)
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
        for partition in [each for each in self._backups if each.leading is None]:
            del self._backups[partition]
            partition.log.keeps_tombstones = False
            self._starts.pop(partition, None)
        for backup in [each for each in self._retries if not each.progress.is_current]:
            self._succeeded(backup)
        if not self._retries:
            archive.succeeded(COPYING)

    async def run_promptly(self) -> None:
        """Copy each change of schemas, and now and then the transaction state that has waited for
        the longest time.
        """
        archive = self._archive
        next_ms = 0
        while True:
            for topic in archive.settings.archive_schemas_topics:
                for backup in self._changed(topic):
                    backup.is_urgent = True
                    self._begin(backup)
            if archive.clock.monotonic_ms() >= next_ms:
                backup_of_states = max(
                    self._changed(TRANSACTION_STATE_TOPIC),
                    key=lambda each: each.progress.unarchived_ms(),
                    default=None,
                )
                if backup_of_states is not None:
                    backup_of_states.is_urgent = True
                    self._begin(backup_of_states)
                    next_ms = (
                        archive.clock.monotonic_ms()
                        + archive.settings.archive_interval_ms // TRANSACTION_BACKUPS_PER_INTERVAL
                    )
            await archive.clock.sleep_ms(min(PROMPT_MS, archive.settings.archive_interval_ms / 10))

    def _changed(self, topic: TopicName) -> Iterator[PartitionBackup]:
        for partition in self._replicas.partitions_of(topic).values():
            backup = self.of(partition)
            if (
                backup is not None
                and backup.progress.copied_end < partition.high_watermark
                and backup not in self._busy
                and backup.progress.mode is Mode.COPIED
            ):
                yield backup

    # --- Working ---

    def hurry(self, backup: PartitionBackup, end_offset: Offset) -> None:
        """Upload the records below an offset without waiting for the interval."""
        if backup not in self._busy:
            backup.is_urgent |= backup.progress.copied_end < end_offset
            self._begin(backup)

    def _begin(self, backup: PartitionBackup) -> None:
        """Begin what is due, unless it is under way, or has failed a moment ago."""
        if self._archive.settings.archive_read_only or backup in self._busy:
            return
        if (
            backup not in self._retries
            or self._retries[backup][1] <= self._archive.clock.monotonic_ms()
        ) and backup.is_due():
            self._busy.add(backup)
            self.work.spawn(self._do(backup), name=_work_on(backup))

    async def _do(self, backup: PartitionBackup) -> None:
        archive, partition, log = (
            self._archive,
            backup.progress.partition,
            backup.progress.partition.log,
        )
        failure_count = self._retries.get(backup, (0, 0))[0] + 1
        try:
            while await self._take_turn(backup):
                pass
            failure_count = 0
            self._succeeded(backup)
            archive.succeeded(COPYING)
        except StoreError as error:
            if failure_count > QUIET_FAILURES:
                archive.failed(
                    _work_on(backup)
                    if isinstance(error, Superseded | NewerFormat | Incomplete)
                    else COPYING,
                    error,
                )
        except CorruptMessage as error:
            archive.log_damaged(_work_on(backup), error)
        except (StorageError, KafkaStorageError) as error:
            if partition.log is log:
                self._disk_failed(partition, error)
        except Exception as error:
            archive.unexpected.note(COPYING, error)
        finally:
            self._busy.discard(backup)
            if failure_count:
                self._retries[backup] = (failure_count, archive.retry_ms(failure_count))

    async def _take_turn(self, backup: PartitionBackup) -> bool:
        """Return True if the copy needs another turn."""
        # The others may hold their turns while they wait for the schemas.
        if backup.progress.has_schemas:
            turns = self._schema_turns
        elif backup.is_large:
            turns = self._large
        else:
            turns = (
                self._transaction_turns
                if backup.is_urgent and backup.progress.name.topic == TRANSACTION_STATE_TOPIC
                else self._small
            )
        async with turns:
            try:
                with self._archive.pace.uploading():
                    return backup.progress.is_current and await backup.step(
                        may_be_large=turns is self._large or turns is self._schema_turns
                    )
            except StoreError:
                await asyncio.sleep(min(FAILED_TURN_MS, self._archive.look_ms) / 1000)
                raise

    def _succeeded(self, backup: PartitionBackup) -> None:
        if self._retries.pop(backup, None) is not None:
            self._archive.succeeded(_work_on(backup))


def _work_on(backup: PartitionBackup) -> str:
    return f"{COPYING} ({backup.progress.name})"
