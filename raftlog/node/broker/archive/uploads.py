"""The leader of a tiered partition uploads its log as remote segments, range by range.

A range begins where the archive ends, so segments overlap only after a failover. It ends with the
local segment. It ends earlier, at the last stable offset, if a restore point needs its records or
if they have waited for most of `archive.interval.ms`. So a quiet partition needs no roll. The wait
counts from the write, so records that a long transaction has held back are uploaded when it ends.

An upload has these steps:

1. Confirm the claim, flush the range to the local disk, and build its indexes.
2. Wait until the archive has the schemas.
3. Commit COPY_STARTED to `__remote_log_metadata`, so that any leader can find and delete the
   objects of a failed upload.
4. Write the objects, and check them.
5. Commit COPY_FINISHED. Only then may replicas delete their local segments.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Buffer
from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.base.ids import Offset
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.replica_state import TieredReplicaState
from raftlog.node.broker.archive.segment_objects import SegmentObjects, SegmentSource
from raftlog.node.core.archive import records
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.objects import key_of
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads.upload_ranges import (
    RangeChanged,
    UploadRange,
    content_of,
    upload_range,
)

UPLOADS_MAX: Final = 6  # At the same time. Each may hold a few parts of a multipart upload.
# Records wait for this share of `archive.interval.ms`. The rest is for the next check and the
# upload.
DUE_SHARE: Final = 0.7
REST_SHARE: Final = 0.1  # The pause before an upload of records that a transaction has held back.


class Uploads:
    """The uploads of all tiered partitions that this broker leads.

    `before_upload` is awaited after the end of a range is chosen. It raises StoreError if the range
    must not be archived yet.
    """

    def __init__(
        self, archive: Archive, files: SegmentObjects, before_upload: Callable[[], Awaitable[None]]
    ) -> None:
        self.before_upload = before_upload
        self._archive = archive
        self._files = files
        self._turns = asyncio.Semaphore(UPLOADS_MAX)

    def due_end(self, tiered_state: TieredReplicaState) -> Offset | None:
        """Return the end of the range that should be uploaded now, or None."""
        partition = tiered_state.partition
        log = partition.log
        settings = self._archive.settings
        if (
            partition.leading is None
            or not log.config.remote_storage_enable
            or log.config.remote_log_copy_disable
            or settings.archive_read_only
        ):
            return None
        start_offset = max(tiered_state.copied_end, log.local_start_offset)
        stable_offset = partition.last_stable_offset
        now_ms = self._archive.clock.wall_ms()
        if start_offset >= stable_offset:
            return None

        first, *later = log.segments.from_offset(start_offset)
        committed_ms = tiered_state.committed.since_ms(start_offset) or 0
        # After `raftlog cluster archive`, the records from before that command must not wait.
        is_ordered = self._archive.is_ordered(committed_ms)
        if not is_ordered and _is_delayed(
            log.config,
            age_ms=lambda: first.age_ms(now_ms) if first.size_bytes else now_ms,
            later_bytes=lambda: sum(each.size_bytes for each in later),
        ):
            return None
        # A closed segment is uploaded as soon as all its records are stable.
        if later and later[0].base_offset <= stable_offset:
            return later[0].base_offset
        if start_offset < tiered_state.wanted_end <= stable_offset:
            return stable_offset
        has_waited = self._has_waited(
            tiered_state,
            start_offset,
            committed_ms=committed_ms,
            now_ms=now_ms,
            is_ordered=is_ordered,
        )
        return stable_offset if has_waited else None

    def _has_waited(
        self,
        tiered_state: TieredReplicaState,
        offset: Offset,
        *,
        committed_ms: int,
        now_ms: int,
        is_ordered: bool,
    ) -> bool:
        """Return True if the stable records from `offset` on should not wait for the next roll."""
        stable_ms = tiered_state.stable.since_ms(offset)
        if is_ordered or self._archive.is_stopping or stable_ms is None:
            return True
        interval_ms = self._archive.settings.archive_interval_ms
        # A negative age means that the clock went back, so the real age is unknown.
        is_due = not 0 <= now_ms - stable_ms < interval_ms * DUE_SHARE
        # Long transactions that overlap release overdue records all the time, so pause in between.
        is_rested = abs(now_ms - tiered_state.uploaded_ms) >= interval_ms * REST_SHARE
        is_released = is_rested and now_ms - committed_ms >= interval_ms * DUE_SHARE
        return is_due or is_released

    async def upload_all(self, tiered_state: TieredReplicaState) -> None:
        """Upload ranges as long as one is due.

        Raises StoreError, KafkaStorageError, and CorruptMessage if the local log is damaged.
        """
        with suppress(RangeChanged):
            while True:
                async with self._turns:  # Other partitions get their turn between two ranges.
                    with self._archive.pace.uploading():
                        await tiered_state.update(await self._archive.topic.sync())
                        if self.due_end(tiered_state) is None:
                            return
                        if not await self._upload(tiered_state):
                            return

    async def _upload(self, tiered_state: TieredReplicaState) -> bool:
        """Upload the next range. Return False if there is nothing to upload."""
        archive = self._archive
        partition = tiered_state.partition
        log = partition.log
        leading = partition.leading

        def is_valid() -> bool:
            return (
                partition.leading is leading
                and partition.log is log
                and not log.segments.is_abandoned
                and log.config.remote_storage_enable
            )

        # While the store is down, nothing is read from the disk or written to the topic.
        await archive.claim.confirm()
        tiered_state.note_time(now_ms=archive.clock.wall_ms())
        end_offset = self.due_end(tiered_state)
        # A retry uses the same range and segment id, and so writes the same objects.
        found = tiered_state.pending if tiered_state.is_pending(leading) else None
        if found is None and end_offset is not None and is_valid():
            found = await self._upload_range(tiered_state, log, end_offset, is_valid)
        if found is None:
            return False
        tiered_state.pending = found
        tiered_state.pending_for = leading
        await self.before_upload()
        content = partial(content_of, log, found, is_valid=is_valid, pause=archive.pace.pause)
        catalog = await self._write_segment(tiered_state, found, content)

        end_before = tiered_state.copied_end
        await tiered_state.update(catalog)
        return tiered_state.copied_end > end_before

    async def _write_segment(
        self,
        tiered_state: TieredReplicaState,
        found: UploadRange,
        content: Callable[[], AsyncIterable[Buffer]],
    ) -> Catalog:
        """Commit COPY_STARTED, write the objects, and commit COPY_FINISHED. Return the catalog."""
        archive = self._archive
        name = tiered_state.name
        segment = found.segment
        key = key_of(name, segment)
        node_id = archive.settings.node_id
        if archive.topic.catalog.of(name).state_of(segment.id) is None:
            has_aborted = len(found.indexes.aborted) > 0
            added = records.added(name, segment, broker_id=node_id, has_aborted=has_aborted)
            await archive.topic.append(name, [added])
        known = archive.topic.catalog

        try:
            await archive.put_segment(key, name, found, content)
        except RangeChanged:
            tiered_state.pending = None
            raise
        except StoreError:
            with suppress(StoreError):
                await archive.topic.sync()
            if self._is_deleted(known, name, segment):
                # A later upload needs another id, because this deletion may reach the store late.
                tiered_state.pending = None
                await archive.claim.confirm()
                await archive.delete_segments([key])
            raise

        finished = records.updated(
            name,
            segment,
            SegmentState.COPY_FINISHED,
            broker_id=node_id,
            now_ms=archive.clock.wall_ms(),
        )
        catalog = await archive.topic.append(name, [finished])
        tiered_state.pending = None
        tiered_state.uploaded_ms = archive.clock.wall_ms()
        if self._is_deleted(known, name, segment):
            await archive.delete_segments([key])
        return catalog

    def _is_deleted(self, known: Catalog, name: ArchiveName, segment: RemoteSegment) -> bool:
        """Return True if a segment that `known` listed was deleted during its upload.

        The deletion may have come before the objects were written, so the uploader must delete
        them. A catalog that was replaced meanwhile proves nothing.
        """
        if self._archive.topic.catalog is not known:
            return False
        return known.of(name).state_of(segment.id) in (None, SegmentState.DELETE_STARTED)

    async def _upload_range(
        self,
        tiered_state: TieredReplicaState,
        log: Log,
        end_offset: Offset,
        is_valid: Callable[[], bool],
    ) -> UploadRange | None:
        """Read the next range of the log, and describe it as a remote segment.

        If compaction has left the range without a batch, it is extended into the next local
        segments.
        """
        start_offset = max(tiered_state.copied_end, log.local_start_offset)
        archive = self._archive
        if log.flusher.synced_offset < end_offset:
            # Otherwise the archive could have records that a power loss takes from all replicas.
            await log.sync_later()
        while True:
            producers = await self._producers_at(tiered_state, log, start_offset)
            found = await upload_range(
                log,
                producers,
                start_offset=start_offset,
                end_offset=end_offset,
                segment_id=archive.random.randbytes(16),
                now_ms=archive.clock.wall_ms(),
                is_valid=is_valid,
                pause=archive.pace.pause,
            )
            bases = log.segments.bases
            stable_offset = tiered_state.partition.last_stable_offset
            if found is not None or end_offset >= stable_offset:
                return found
            next_index = bisect_right(bases, end_offset)
            next_base = bases[next_index] if next_index < len(bases) else log.log_end_offset
            end_offset = min(stable_offset, next_base, log.log_end_offset)

    async def _producers_at(
        self, tiered_state: TieredReplicaState, log: Log, offset: Offset
    ) -> ProducerStates:
        """Return the state of the producers at the start of a range.

        The snapshot of the previous remote segment is preferred in two cases. In the middle of a
        local segment, it saves reading that segment from its start. And if the local snapshot has
        open transactions, compaction may have removed one of them together with its marker.
        """
        local = None
        if offset == log.segments.holding(offset).base_offset:
            local = await _local_producers(log, offset)
        if local is not None and not local.transactions.starts:
            return local
        if offset <= log.log_start_offset:
            return ProducerStates()
        remote = self._archive.topic.catalog.of(tiered_state.name)
        before = remote.part_at(offset - 1, log.epochs, end_offset=offset, is_whole=True)
        if before is not None:
            source = SegmentSource.of(tiered_state.name, before.segment)
            with suppress(ObjectDamaged, ObjectMissing):
                return await self._files.producers(source, await self._files.indexes(source))
        return await _local_producers(log, offset) if local is None else local


async def _local_producers(log: Log, offset: Offset) -> ProducerStates:
    producers = await log.producers_at(offset)
    if producers is None:
        raise RangeChanged(f"{log.topic_partition} has changed")
    return producers


def _is_delayed(
    config: TopicConfig, *, age_ms: Callable[[], int], later_bytes: Callable[[], int]
) -> bool:
    """Return True if both `remote.copy.lag.ms` and `.bytes` delay the upload of a segment.

    A setting without a limit is ignored. Source: KIP-1241.

    The local retention limits both, because no retention applies to a segment before its upload.
    """
    lag_ms = min(
        (limit for limit in (config.remote_copy_lag_ms, config.local_ms_max) if limit >= 0),
        default=-1,
    )
    lag_bytes = min(
        (limit for limit in (config.remote_copy_lag_bytes, config.local_bytes_max) if limit >= 0),
        default=-1,
    )
    if lag_ms == 0 or lag_bytes == 0 or (lag_ms < 0 and lag_bytes < 0):
        return False
    return not 0 < lag_ms <= age_ms() and not 0 < lag_bytes <= later_bytes()
