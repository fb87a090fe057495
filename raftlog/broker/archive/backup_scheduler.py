"""Looks at each partition that this broker leads, and gives their copies turns. This works without `__remote_log_metadata`.

Schemas and transaction states are copied soon after they change, and have turns of their own. So have large pieces, which therefore
hold up no small ones. The uploads of tiered partitions need none of these turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from raftlog.background import BackgroundTasks
from raftlog.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.broker.archive.checks import Incomplete
from raftlog.broker.archive.partition_backup import Copy, Superseded
from raftlog.broker.archive.partition_progress import Led, Mode
from raftlog.broker.archive.replica_state import Tier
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
TRANSACTION_COPIES_PER_INTERVAL: Final = 100  # For the whole broker, besides the regular ones.
FAILED_TURN_MS: Final = 1000  # A turn that fails lasts so long, so that many partitions make few requests in an outage.


class Copies:
    """`has_news` is set when this broker leads another partition, or when a log begins later."""

    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        tiers: Mapping[Partition, Tier],
        schemas: SchemasFirst,
        disk_failed: Callable[[Partition, Exception], None],
    ) -> None:
        self.has_news = False
        self.work = BackgroundTasks()
        self._archive = archive
        self._replicas = replicas
        self._tiers = tiers
        self._schemas = schemas
        self._disk_failed = disk_failed
        self._copies: dict[Partition, Copy] = {}
        self._starts: dict[Partition, Offset] = {}
        self._busy: set[Copy] = set()
        self._retries: dict[Copy, tuple[int, int]] = {}  # The failures in a row, and the monotonic time of the next attempt.
        self._small, self._large = asyncio.Semaphore(SMALL_TURNS), asyncio.Semaphore(LARGE_TURNS)
        self._schema_turns, self._transaction_turns = asyncio.Semaphore(PROMPT_TURNS), asyncio.Semaphore(PROMPT_TURNS)
        self._healthy_ms: int | None = None  # The last wall time without a problem.

    def of(self, partition: Partition) -> Copy | None:
        """Return the copy of a partition, or None if this broker does not lead it."""
        copy = self._copies.get(partition)
        if copy is not None and copy.led.is_current:
            return copy
        if partition.leading is None or partition.name.topic == REMOTE_METADATA_TOPIC:
            return None
        archive = self._archive
        assumed_ms = archive.clock.wall_ms()
        if archive.problems and self._healthy_ms is not None:  # The former leader may have had the same problem, and records that were not due.
            assumed_ms = self._healthy_ms - int(archive.settings.archive_interval_ms * DUE_SHARE)
        copy = self._copies[partition] = Copy(archive, Led(archive, self._replicas, self._tiers, partition, assumed_ms=assumed_ms), self._schemas)
        copy.led.note_time()
        self.has_news = True
        return copy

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
        for number, partition in enumerate([each for each in self._replicas.hosted() if each.leading is not None], 1):
            if (copy := self.of(partition)) is not None:
                if self._starts.get(partition) != partition.log.earliest_offset:
                    self._starts[partition], self.has_news = partition.log.earliest_offset, True
                copy.is_urgent |= archive.is_stopping
                partition.log.keeps_tombstones = copy.keeps_tombstones
                copy.led.note_time()
                self._begin(copy)
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
        for partition in [each for each in self._copies if each.leading is None]:
            del self._copies[partition]
            partition.log.keeps_tombstones = False
            self._starts.pop(partition, None)
        for copy in [each for each in self._retries if not each.led.is_current]:
            self._succeeded(copy)
        if not self._retries:
            archive.succeeded(COPYING)

    async def run_promptly(self) -> None:
        """Copy each change of schemas, and now and then the transaction state that has waited for the longest time."""
        archive, next_ms = self._archive, 0
        while True:
            for topic in archive.settings.archive_schemas_topics:
                for copy in self._changed(topic):
                    copy.is_urgent = True
                    self._begin(copy)
            if archive.clock.monotonic_ms() >= next_ms:
                copy_of_states = max(self._changed(TRANSACTION_STATE_TOPIC), key=lambda each: each.led.unarchived_ms(), default=None)
                if copy_of_states is not None:
                    copy_of_states.is_urgent = True
                    self._begin(copy_of_states)
                    next_ms = archive.clock.monotonic_ms() + archive.settings.archive_interval_ms // TRANSACTION_COPIES_PER_INTERVAL
            await archive.clock.sleep_ms(min(PROMPT_MS, archive.settings.archive_interval_ms / 10))

    def _changed(self, topic: TopicName) -> Iterator[Copy]:
        for partition in self._replicas.partitions_of(topic).values():
            copy = self.of(partition)
            if copy is not None and copy.led.copied_end < partition.high_watermark and copy not in self._busy and copy.led.mode is Mode.COPIED:
                yield copy

    # --- Working ---

    def hurry(self, copy: Copy, end_offset: Offset) -> None:
        """Upload the records below an offset without waiting for the interval."""
        if copy not in self._busy:
            copy.is_urgent |= copy.led.copied_end < end_offset
            self._begin(copy)

    def _begin(self, copy: Copy) -> None:
        """Begin what is due, unless it is under way, or has failed a moment ago."""
        if self._archive.settings.archive_read_only or copy in self._busy:
            return
        if (copy not in self._retries or self._retries[copy][1] <= self._archive.clock.monotonic_ms()) and copy.is_due():
            self._busy.add(copy)
            self.work.spawn(self._do(copy), name=_work_on(copy))

    async def _do(self, copy: Copy) -> None:
        archive, partition, log = self._archive, copy.led.partition, copy.led.partition.log
        failure_count = self._retries.get(copy, (0, 0))[0] + 1
        try:
            while await self._take_turn(copy):
                pass
            failure_count = 0
            self._succeeded(copy)
            archive.succeeded(COPYING)
        except StoreError as error:
            if failure_count > QUIET_FAILURES:
                archive.failed(_work_on(copy) if isinstance(error, Superseded | NewerFormat | Incomplete) else COPYING, error)
        except CorruptMessage as error:
            archive.log_damaged(_work_on(copy), error)
        except (StorageError, KafkaStorageError) as error:
            if partition.log is log:
                self._disk_failed(partition, error)
        except Exception as error:
            archive.unexpected.note(COPYING, error)
        finally:
            self._busy.discard(copy)
            if failure_count:
                self._retries[copy] = (failure_count, archive.retry_ms(failure_count))

    async def _take_turn(self, copy: Copy) -> bool:
        """Return True if the copy needs another turn."""
        if copy.led.has_schemas:  # The others may hold their turns while they wait for the schemas.
            turns = self._schema_turns
        elif copy.is_large:
            turns = self._large
        else:
            turns = self._transaction_turns if copy.is_urgent and copy.led.name.topic == TRANSACTION_STATE_TOPIC else self._small
        async with turns:
            try:
                with self._archive.pace.uploading():
                    return copy.led.is_current and await copy.step(may_be_large=turns is self._large or turns is self._schema_turns)
            except StoreError:
                await asyncio.sleep(min(FAILED_TURN_MS, self._archive.look_ms) / 1000)
                raise

    def _succeeded(self, copy: Copy) -> None:
        if self._retries.pop(copy, None) is not None:
            self._archive.succeeded(_work_on(copy))


def _work_on(copy: Copy) -> str:
    return f"{COPYING} ({copy.led.name})"
