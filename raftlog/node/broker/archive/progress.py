"""Writes progress reports, which tell a restore where partitions begin and how far they reach.

`node/core/archive/progress.py` describes the format.

A partition's `reported_start` moves only after the store has a report with that start. Regular
deletions rely on this: a restore must be able to tell deleted records from lost ones. Old reports
are deleted only after a new one is written.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftlog.base.errors import StoreError
from raftlog.base.ids import NO_NODE, REMOTE_METADATA_TOPIC, NodeId, Offset
from raftlog.node.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.node.broker.archive.backup_scheduler import BackupScheduler
from raftlog.node.broker.archive.partition_progress import Mode, PartitionProgress, is_excluded
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive.envelope import pack
from raftlog.node.core.archive.progress import (
    PROGRESS,
    VERSION,
    Entry,
    Progress,
    parse_key,
    progress_key,
)

REPORTING: Final = "writing this broker's progress to the archive"
WRITES_PER_INTERVAL: Final = 3
# The rate after records were deleted, or after this broker became the leader of a partition.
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
            has_news = self._backups.has_news or is_new
            count = WRITES_PER_INTERVAL_MAX if has_news else WRITES_PER_INTERVAL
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
                failure_count += 1
                self._backups.has_news = True
                if failure_count > QUIET_FAILURES:
                    archive.failed(REPORTING, error)

    async def finish(self) -> None:
        """Before a clean stop, try to write once more."""
        with suppress(StoreError):
            await self.write()

    async def write(self) -> None:
        """Write a report, and delete this broker's old ones. Raises StoreError."""
        async with self._writing:
            archive = self._archive
            node_id = self._archive.settings.node_id
            self._written_ms = archive.clock.monotonic_ms()
            generation = (await archive.claim.confirm()).generation
            if generation != self._generation:
                self._counters = await self._stored_counters(generation, node_id)
                self._generation = generation

            # Clear the flag first, so that a change during the write causes another report.
            self._backups.has_news = False
            written_ms = archive.clock.wall_ms()
            entries, starts = await self._entries()
            progress = Progress(
                generation=generation,
                node_id=node_id,
                written_ms=written_ms,
                entries=entries,
                moment=archive.history.newest,
                moment_holder=archive.history.holder,
            )
            # The counter must grow even if the clock goes back.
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

    async def _stored_counters(self, generation: int, node_id: NodeId) -> list[int]:
        """Return the counters of one broker's reports of one generation, in order."""
        counters = []
        async for stored in self._archive.store.list(PROGRESS):
            if (parsed := parse_key(stored.key)) is not None:
                found_generation, found_node_id, counter = parsed
                if (found_generation, found_node_id) == (generation, node_id):
                    counters.append(counter)
        return sorted(counters)

    async def _entries(self) -> tuple[list[Entry], dict[PartitionProgress, Offset]]:
        """Return the entries, and the starts of the partitions that this broker leads."""
        entries = []
        starts = {}
        for number, partition in enumerate(list(self._replicas.hosted()), 1):
            if (entry := self._entry(partition)) is not None:
                entries.append(entry)
            if (backup := self._backups.of(partition)) is not None:
                starts[backup.progress] = partition.log.log_start_offset
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return entries, starts

    def _entry(self, partition: Partition) -> Entry | None:
        """Return what this broker reports about a partition, or None.

        Normally only the leader reports. If there is no leader, the followers report the start
        offset, because the last leader's reports are deleted after a while.
        """
        log = partition.log
        topic, index = partition.name
        if (backup := self._backups.of(partition)) is not None:
            if backup.progress.mode is Mode.EXCLUDED and not log.config.remote_storage_enable:
                return None
            backup.progress.note_time()
            end_offset = backup.progress.archived_end()
            offsets = (log.log_start_offset, partition.high_watermark, end_offset)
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
            log.log_start_offset,
            partition.high_watermark,
            log.log_start_offset,
            0,
        )
