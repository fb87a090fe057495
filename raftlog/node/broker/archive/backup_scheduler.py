"""Decides when each partition that this broker leads is backed up, and limits the concurrency.

This works even while `__remote_log_metadata` is unavailable.

Each step of a backup needs a turn, which is a place in one of four semaphores. Schemas and
transaction states are backed up soon after they change, and have their own turns. Large pieces also
have their own, so they do not delay small ones. The uploads of tiered partitions need none of these
turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.errors import CorruptMessage, KafkaStorageError, StorageError, StoreError
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, Offset, TopicName
from raftlog.base.protocol import archive_report as problem_kinds
from raftlog.node.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.node.broker.archive.checks import Incomplete
from raftlog.node.broker.archive.partition_backup import PartitionBackup, Superseded
from raftlog.node.broker.archive.partition_progress import Mode, PartitionProgress
from raftlog.node.broker.archive.replica_state import NO_RETRY, Retry, TieredReplicaState
from raftlog.node.broker.archive.schemas import SchemasFirst
from raftlog.node.broker.archive.uploads import DUE_SHARE
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive.envelope import NewerFormat

COPYING: Final = "copying partitions to the archive"
SMALL_TURNS: Final = 12  # Each takes about 15 requests, one after the other.
LARGE_TURNS: Final = 3  # Each may hold a few parts of a multipart upload.
PROMPT_TURNS: Final = 2
PROMPT_MS: Final = 500  # Between two checks for new schemas and transaction states.
TRANSACTION_BACKUPS_PER_INTERVAL: Final = 100  # For the whole broker, besides the regular ones.
# A failed step keeps its turn for this long, so that many partitions make few requests in an
# outage.
FAILED_TURN_MS: Final = 1000


class BackupScheduler:
    """Owns a `PartitionBackup` for each partition that this broker leads, even a tiered one.

    `has_news` asks for an early progress report. It is set when this broker becomes the leader of a
    partition, and when the start of a log moves.
    """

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
        self._retries: dict[PartitionBackup, Retry] = {}
        self._small = asyncio.Semaphore(SMALL_TURNS)
        self._large = asyncio.Semaphore(LARGE_TURNS)
        self._schema_turns = asyncio.Semaphore(PROMPT_TURNS)
        self._transaction_turns = asyncio.Semaphore(PROMPT_TURNS)
        self._healthy_ms: int | None = None  # The last wall time without a problem.

    def of(self, partition: Partition) -> PartitionBackup | None:
        """Return the backup of a partition, or None if this broker does not lead it.

        Each leader epoch gets a new object. `__remote_log_metadata` has no backup.
        """
        backup = self._backups.get(partition)
        if backup is not None and backup.progress.is_current:
            return backup
        if partition.leading is None or partition.name.topic == REMOTE_METADATA_TOPIC:
            return None
        archive = self._archive
        assumed_ms = archive.clock.wall_ms()
        # The former leader may have had the same problem. Its records may then have waited since
        # the last healthy time, plus the usual delay before an upload.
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

    # --- Finding what is due ---

    async def run(self) -> None:
        archive = self._archive
        while True:
            await self.look_at_all()
            await archive.clock.sleep_ms(archive.look_ms)

    async def look_at_all(self) -> None:
        archive = self._archive
        if not archive.problems:
            self._healthy_ms = archive.clock.wall_ms()
        leaders = [each for each in self._replicas.hosted() if each.leading is not None]
        for number, partition in enumerate(leaders, 1):
            if (backup := self.of(partition)) is not None:
                if self._starts.get(partition) != partition.log.log_start_offset:
                    self._starts[partition] = partition.log.log_start_offset
                    self.has_news = True
                backup.is_urgent |= archive.is_stopping
                partition.log.keep_tombstones(is_needed=backup.keeps_tombstones)
                backup.progress.note_time()
                self._begin(backup)
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)

        # Forget the partitions that this broker has stopped leading.
        for partition in [each for each in self._backups if each.leading is None]:
            del self._backups[partition]
            partition.log.keep_tombstones(is_needed=False)
            self._starts.pop(partition, None)
        for backup in [each for each in self._retries if not each.progress.is_current]:
            self._succeeded(backup)
        if not self._retries:
            archive.succeeded(COPYING)

    async def run_promptly(self) -> None:
        """Back up schemas and transaction states without waiting for the interval.

        Each change of a schema topic is backed up at once. Transaction states are rate limited, and
        the partition that has waited longest goes first.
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
        """Start what is due for a backup, unless it is running or backing off."""
        if self._archive.settings.archive_read_only or backup in self._busy:
            return
        retry = self._retries.get(backup)
        if retry is not None and retry.due_ms > self._archive.clock.monotonic_ms():
            return
        if backup.is_due():
            self._busy.add(backup)
            self.work.spawn(self._do(backup), name=_work_on(backup))

    async def _do(self, backup: PartitionBackup) -> None:
        """Run steps while any is due, report the outcome, and back off after a failure."""
        archive = self._archive
        partition = backup.progress.partition
        log = partition.log
        # The attempt counts as a failure until it has succeeded.
        failure_count = self._retries.get(backup, NO_RETRY).failure_count + 1
        try:
            while await self._take_turn(backup):
                pass
            failure_count = 0
            self._succeeded(backup)
            archive.succeeded(COPYING)
        except StoreError as error:
            if failure_count > QUIET_FAILURES:
                if isinstance(error, Superseded | NewerFormat | Incomplete):
                    archive.failed(_work_on(backup), error, kind=problem_kinds.PARTITION)
                else:
                    archive.failed(COPYING, error)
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
                self._retries[backup] = Retry(failure_count, archive.retry_ms(failure_count))

    async def _take_turn(self, backup: PartitionBackup) -> bool:
        """Wait for a turn, and run one step. Return True if the backup needs another one."""
        # Schemas need their own turns, because other backups hold theirs while they wait for them.
        if backup.progress.has_schemas:
            turns = self._schema_turns
        elif backup.is_large:
            turns = self._large
        elif backup.is_urgent and backup.progress.name.topic == TRANSACTION_STATE_TOPIC:
            turns = self._transaction_turns
        else:
            turns = self._small
        may_be_large = turns is self._large or turns is self._schema_turns
        async with turns:
            try:
                with self._archive.pace.uploading():
                    # The leader epoch may have ended during the wait for the turn.
                    if not backup.progress.is_current:
                        return False
                    return await backup.step(may_be_large=may_be_large)
            except StoreError:
                await asyncio.sleep(min(FAILED_TURN_MS, self._archive.look_ms) / 1000)
                raise

    def _succeeded(self, backup: PartitionBackup) -> None:
        if self._retries.pop(backup, None) is not None:
            self._archive.succeeded(_work_on(backup))


def _work_on(backup: PartitionBackup) -> str:
    return f"{COPYING} ({backup.progress.name})"
