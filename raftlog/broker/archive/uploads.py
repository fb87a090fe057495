"""A leader copies its log to the archive, range by range.

A range begins where the archive ends, so that segments overlap only after a failover. It ends with
the local segment, or, if a moment needs its records or they have waited for most of
`archive.interval.ms`, at the last stable offset. So a quiet partition needs no roll. The time
counts from their write, so records that a transaction has held back are uploaded when it ends.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from raftlog.broker.archive.archive import Archive
from raftlog.broker.archive.replica_state import TieredReplicaState
from raftlog.broker.archive.segment_objects import SegmentObjects, Source
from raftlog.config.topic import TopicConfig
from raftlog.core.archive import records
from raftlog.core.archive.objects import key_of
from raftlog.core.archive.segments import SegmentState
from raftlog.core.log.producers import ProducerStates
from raftlog.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.ids import Offset
from raftlog.storage.log.log import Log
from raftlog.storage.reads.upload_ranges import RangeChanged, UploadRange, content_of, upload_range

UPLOADS_MAX: Final = 6  # At the same time. Each may hold a few parts of a multipart upload.
# Records wait for this share of `archive.interval.ms`. The rest is for the next check and the
# upload.
DUE_SHARE: Final = 0.7
REST_SHARE: Final = 0.1  # The pause before an upload of records that a transaction has held back.


class Uploads:
    """`before_upload` is awaited after the end of a range is chosen, and raises StoreError if the
    range must not be archived yet.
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
        partition, log, settings = (
            tiered_state.partition,
            tiered_state.partition.log,
            self._archive.settings,
        )
        if (
            partition.leading is None
            or not log.config.remote_storage_enable
            or log.config.remote_log_copy_disable
            or settings.archive_read_only
        ):
            return None
        start_offset, stable_offset, now_ms = (
            max(tiered_state.copied_end, log.log_start_offset),
            partition.last_stable_offset,
            self._archive.clock.wall_ms(),
        )
        if start_offset >= stable_offset:
            return None
        later = log.segments.from_offset(start_offset)
        committed_ms = tiered_state.committed.since_ms(start_offset) or 0
        is_ordered = self._archive.is_ordered(committed_ms)
        if not is_ordered and _is_delayed(
            log.config,
            age_ms=lambda: later[0].age_ms(now_ms) if later[0].size_bytes else now_ms,
            later_bytes=lambda: sum(each.size_bytes for each in later[1:]),
        ):
            return None
        if len(later) > 1 and later[1].base_offset <= stable_offset:
            return later[1].base_offset
        if start_offset < tiered_state.wanted_end <= stable_offset:
            return stable_offset
        stable_ms = tiered_state.stable.since_ms(start_offset)
        if is_ordered or self._archive.is_stopping or stable_ms is None:
            return stable_offset
        interval_ms = settings.archive_interval_ms
        is_due = not 0 <= now_ms - stable_ms < interval_ms * DUE_SHARE
        # Long transactions that overlap release overdue records all the time.
        is_rested = abs(now_ms - tiered_state.uploaded_ms) >= interval_ms * REST_SHARE
        is_released = is_rested and now_ms - committed_ms >= interval_ms * DUE_SHARE
        return stable_offset if is_due or is_released else None

    async def upload_all(self, tiered_state: TieredReplicaState) -> None:
        """Upload ranges as long as one is due.

        Raises StoreError, KafkaStorageError, and CorruptMessage if the local log is damaged.
        """
        with suppress(RangeChanged):
            while True:
                async with self._turns:  # Other partitions get their turn between two ranges.
                    with self._archive.pace.uploading():
                        await tiered_state.update(await self._archive.topic.sync())
                        if self.due_end(tiered_state) is None or not await self._upload(
                            tiered_state
                        ):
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
        found = tiered_state.pending if tiered_state.is_pending(leading) else None
        if found is None and end_offset is not None and is_valid():
            found = await self._upload_range(tiered_state, log, end_offset, is_valid)
        if found is None:
            return False
        tiered_state.pending = found
        tiered_state.pending_for = leading
        await self.before_upload()
        segment = found.segment
        node_id = archive.settings.node_id
        if archive.topic.catalog.of(tiered_state.name).state_of(segment.id) is None:
            await archive.topic.append(
                tiered_state.name,
                [
                    records.added(
                        tiered_state.name,
                        segment,
                        broker_id=node_id,
                        has_aborted=len(found.indexes.aborted) > 0,
                    )
                ],
            )
        known = archive.topic.catalog

        def is_deleted() -> bool:
            """Return True if the segment was deleted during the upload, perhaps before its objects
            were written.
            """
            return archive.topic.catalog is known and known.of(tiered_state.name).state_of(
                segment.id
            ) in (None, SegmentState.DELETE_STARTED)

        try:
            await archive.put_segment(
                key_of(tiered_state.name, segment),
                tiered_state.name,
                found,
                content_of(log, found, is_valid=is_valid, pause=archive.pace.pause),
            )
        except RangeChanged:
            tiered_state.pending = None
            raise
        except StoreError:
            with suppress(StoreError):
                await archive.topic.sync()
            if is_deleted():
                # A later upload needs another id, because this deletion may be late.
                tiered_state.pending = None
                await archive.claim.confirm()
                await archive.delete_segments([key_of(tiered_state.name, segment)])
            raise
        finished = records.updated(
            tiered_state.name,
            segment,
            SegmentState.COPY_FINISHED,
            broker_id=node_id,
            now_ms=archive.clock.wall_ms(),
        )
        catalog = await archive.topic.append(tiered_state.name, [finished])
        tiered_state.pending, tiered_state.uploaded_ms = None, archive.clock.wall_ms()
        if is_deleted():
            await archive.delete_segments([key_of(tiered_state.name, segment)])
        before = tiered_state.copied_end
        await tiered_state.update(catalog)
        return tiered_state.copied_end > before

    async def _upload_range(
        self,
        tiered_state: TieredReplicaState,
        log: Log,
        end_offset: Offset,
        is_valid: Callable[[], bool],
    ) -> UploadRange | None:
        """Describe the next range.

        It reaches into the next segments if compaction has left it without a batch.
        """
        start_offset = max(tiered_state.copied_end, log.log_start_offset)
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
            end_offset = min(
                stable_offset, *bases[bisect_right(bases, end_offset) :][:1], log.log_end_offset
            )

    async def _producers_at(
        self, tiered_state: TieredReplicaState, log: Log, offset: Offset
    ) -> ProducerStates:
        """In the middle of a local segment, the last upload's snapshot saves reading that segment
        from its start.

        It also knows better which transactions are open: compaction may have removed one of a local
        snapshot, with its marker.
        """
        local = (
            await _local_producers(log, offset)
            if offset == log.segments.holding(offset).base_offset
            else None
        )
        if local is not None and not local.transactions.starts:
            return local
        if offset <= log.earliest_offset:
            return ProducerStates()
        if (
            before := self._archive.topic.catalog.of(tiered_state.name).part_at(
                offset - 1, log.epochs, end_offset=offset, is_whole=True
            )
        ) is not None:
            source = Source.of(tiered_state.name, before.segment)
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
    """Return True if `remote.copy.lag.ms` and `.bytes` both keep a segment back.

    One without a limit does not count. Source: KIP-1241.

    Both end with the local retention, because no retention applies to a segment until it is
    uploaded.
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
