"""Tells a later restore where the partitions of this broker begin, and how far they are archived.

See `core/archive/progress.py`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftlog.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.broker.archive.backup_scheduler import BackupScheduler
from raftlog.broker.archive.partition_progress import Mode, PartitionProgress, is_excluded
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.core.archive.envelope import pack
from raftlog.core.archive.progress import (
    PROGRESS,
    VERSION,
    Entry,
    Progress,
    parse_key,
    progress_key,
)
from raftlog.errors import StoreError
from raftlog.ids import NO_NODE, REMOTE_METADATA_TOPIC, Offset

REPORTING: Final = "writing this broker's progress to the archive"
WRITES_PER_INTERVAL: Final = 3
# When records were deleted, or this broker leads other partitions.
WRITES_PER_INTERVAL_MAX: Final = 60
OBJECTS_KEPT: Final = 3


class ProgressWriter:
    def __init__(
        self, archive: Archive, replicas: ReplicaManager, backups: BackupScheduler
    ) -> None:
        self._archive = archive
        self._replicas = replicas
        self._backups = backups
        self._writing = asyncio.Lock()
        self._generation = 0
        # The counters of the reports that this broker may have written in this generation, in
        # order.
        self._counters: list[int] = []
        self._written_ms: int | None = None

    async def run(self) -> None:
        archive = self._archive
        failure_count = 0
        while True:
            await archive.clock.sleep_ms(archive.look_ms)
            is_new = (
                self._generation != archive.claim.generation
                or 0 < self._generation < archive.claim.generation_min
            )
            count = (
                WRITES_PER_INTERVAL_MAX if self._backups.has_news or is_new else WRITES_PER_INTERVAL
            )
            pause_ms = archive.settings.archive_interval_ms / count - archive.look_ms
            if (
                self._written_ms is not None
                and archive.clock.monotonic_ms() - self._written_ms < pause_ms
            ):
                continue
            try:
                await self.write()
                failure_count = 0
                archive.succeeded(REPORTING)
            except StoreError as error:
                failure_count = failure_count + 1
                self._backups.has_news = True
                if failure_count > QUIET_FAILURES:
                    archive.failed(REPORTING, error)

    async def finish(self) -> None:
        """Before a clean stop, try to write once more."""
        with suppress(StoreError):
            await self.write()

    async def write(self) -> None:
        """Raises StoreError."""
        async with self._writing:
            archive = self._archive
            node_id = self._archive.settings.node_id
            self._written_ms = archive.clock.monotonic_ms()
            generation = (await archive.claim.confirm()).generation
            if generation != self._generation:
                found = [parse_key(stored.key) async for stored in archive.store.list(PROGRESS)]
                self._generation, self._counters = (
                    generation,
                    sorted(each[2] for each in found if each and each[:2] == (generation, node_id)),
                )
            self._backups.has_news = False
            written_ms, (entries, starts) = archive.clock.wall_ms(), await self._entries()
            progress = Progress(
                generation=generation,
                node_id=node_id,
                written_ms=written_ms,
                entries=entries,
                moment=archive.history.newest,
                moment_holder=archive.history.holder,
            )
            counter = max(progress.written_ms, 1 + max(self._counters, default=0))
            try:
                await archive.put_checked(
                    progress_key(generation=generation, node_id=node_id, counter=counter),
                    pack(progress, version=VERSION),
                )
            except StoreError:
                self._generation = 0  # The object may be there, so the next attempt lists them.
                raise
            self._counters.append(counter)
            for partition_progress, start_offset in starts.items():
                partition_progress.reported_start = start_offset
            if old := self._counters[:-OBJECTS_KEPT]:
                await archive.store.delete(
                    [
                        progress_key(generation=generation, node_id=node_id, counter=each)
                        for each in old
                    ]
                )
                del self._counters[: len(old)]

    async def _entries(self) -> tuple[list[Entry], dict[PartitionProgress, Offset]]:
        """Return the entries, and the starts of the partitions that this broker leads."""
        entries = []
        starts = {}
        for number, partition in enumerate(list(self._replicas.hosted()), 1):
            if (entry := self._entry(partition)) is not None:
                entries.append(entry)
            if (backup := self._backups.of(partition)) is not None:
                starts[backup.progress] = partition.log.earliest_offset
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return entries, starts

    def _entry(self, partition: Partition) -> Entry | None:
        """The replicas of a partition without a leader report its start, because the objects of its
        last leader are deleted in time.
        """
        log, (topic, index) = partition.log, partition.name
        if (backup := self._backups.of(partition)) is not None:
            if backup.progress.mode is Mode.EXCLUDED and not log.config.remote_storage_enable:
                return None
            backup.progress.note_time()
            end_offset = backup.progress.archived_end()
            offsets = (log.earliest_offset, partition.high_watermark, end_offset)
            return Entry(
                partition.topic_id,
                index,
                partition.leader_epoch,
                *offsets,
                backup.progress.complete_ms(end_offset),
            )
        if (
            partition.following is None
            or partition.following.leader != NO_NODE
            or topic == REMOTE_METADATA_TOPIC
        ):
            return None
        if is_excluded(topic, self._archive.settings) and not log.config.remote_storage_enable:
            return None
        return Entry(
            partition.topic_id,
            index,
            log.epochs.latest_epoch,
            log.earliest_offset,
            partition.high_watermark,
            log.earliest_offset,
            0,
        )
