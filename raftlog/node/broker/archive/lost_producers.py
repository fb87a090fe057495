"""Rebuilds the producer state of a log's archived records, if the log has lost its snapshot.

Each remote segment has a producer snapshot as of its end. Replicas roll at different offsets, so
the local log may begin inside a remote segment. The batches between the last snapshot and the local
start are replayed from the archive.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

from raftlog.base.errors import (
    ObjectDamaged,
    ObjectMissing,
    ObjectUnreadable,
    OffsetOutOfRange,
    RecordsDamaged,
    StoreError,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.replica_state import TieredReplicaState
from raftlog.node.broker.archive.segment_objects import SegmentObjects, SegmentSource
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.core.archive.retention import start_after_deletions
from raftlog.node.core.archive.segments import Part
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.damage.intact_batches import BATCH_BYTES_MAX
from raftlog.node.storage.log.retention_reasons import GONE_FROM_ARCHIVE
from raftlog.node.storage.segments.markers import end_marker

REPLAYED_BYTES: Final = 64 * 1024  # The smallest batches of this size take 2 ms.
# How long an unusable object is retried. By default, no client retries a batch for longer.
PATIENCE_MS: Final = 300_000
UNUSABLE: Final = (ObjectDamaged, ObjectMissing, ObjectUnreadable)

logger = logging.getLogger(__name__)


class LostProducers:
    """Repairs the logs that have `lacks_archived_producers`."""

    def __init__(
        self, archive: Archive, files: SegmentObjects, archived_logs: ArchiveInterface
    ) -> None:
        self._archive = archive
        self._files = files
        self._archived_logs = archived_logs

    @staticmethod
    def is_due(tiered_state: TieredReplicaState) -> bool:
        """Return True if the producers should be read now.

        Damaged local segments are repaired first, because the producers of their batches count,
        too.
        """
        log = tiered_state.partition.log
        return log.lacks_archived_producers and (not log.damage.ranges or log.damage.has_no_copy)

    async def restore(self, tiered_state: TieredReplicaState) -> None:
        """Make one attempt. Raises StoreError, StorageError and KafkaStorageError."""
        partition = tiered_state.partition
        log = partition.log
        changes = log.segments.changes
        end_offset = log.segments.bases[0]
        remote = (await self._archive.topic.sync()).of(tiered_state.name)
        start_offset = start_after_deletions(
            remote,
            log.epochs,
            start_offset=log.log_start_offset,
            local_start_offset=log.local_start_offset,
        )
        partition.advance_start(start_offset, GONE_FROM_ARCHIVE)

        # The next attempt follows if records were deleted meanwhile, or if a segment needs a
        # repair.
        with suppress(OffsetOutOfRange, RecordsDamaged):
            producers = await self._producers_at(tiered_state, end_offset)
            snapshot = await in_slices(producers.to_snapshot())
            # The snapshot is void if the log has changed during the reads.
            if snapshot is None or partition.log is not log or changes != log.segments.changes:
                return
            if await log.restore_archived_producers(end_offset, snapshot):
                logger.warning(
                    "%s: the producers below offset %d were read from the archive",
                    partition.name,
                    end_offset,
                )
                tiered_state.unusable_since_ms = None
                partition.wake_everybody()

    async def _producers_at(
        self, tiered_state: TieredReplicaState, end_offset: Offset
    ) -> ProducerStates:
        found, parts = await self._last_snapshot(tiered_state, end_offset)
        is_complete = found is not None
        producers = ProducerStates() if found is None else found
        for part in parts:
            try:
                await self._replay(tiered_state, part, producers)
            except UNUSABLE as error:
                await self._give_up_or_raise(tiered_state, error)
                # Forget all producers. The part may have the marker of a transaction, which would
                # otherwise stay open for ever.
                producers = ProducerStates()
                is_complete = False
        if not is_complete:
            # Otherwise the replay would remove these transactions from the local indexes, and
            # consumers would take their archived records for committed.
            producers.reopen(
                tiered_state.partition.log.segments.aborted_between(end_offset, end_offset)
            )
        return producers

    async def _last_snapshot(
        self, tiered_state: TieredReplicaState, end_offset: Offset
    ) -> tuple[ProducerStates | None, list[Part]]:
        """Return the last usable snapshot up to an offset, and the parts between the two.

        The snapshot is None if the archive lacks the records before these parts.
        """
        log = tiered_state.partition.log
        parts: list[Part] = []
        while end_offset > log.log_start_offset:
            remote = self._archive.topic.catalog.of(tiered_state.name)
            found = remote.part_at(end_offset - 1, log.epochs, end_offset=end_offset)
            if found is None:
                _warn(tiered_state, f"the archive has no segment with offset {end_offset - 1}")
                return None, parts
            if found.segment.end_offset == end_offset:
                source = SegmentSource.of(tiered_state.name, found.segment)
                try:
                    indexes = await self._files.indexes(source)
                    return await self._files.producers(source, indexes), parts
                except UNUSABLE:
                    await self._archive.claim.require_archive()  # A drive may not be mounted.
            start_offset = max(found.segment.start_offset, log.log_start_offset)
            parts.insert(0, Part(found.segment, start_offset, end_offset))
            end_offset = start_offset
            await asyncio.sleep(0)
        return ProducerStates(), parts

    async def _replay(
        self, tiered_state: TieredReplicaState, part: Part, producers: ProducerStates
    ) -> None:
        offset = part.start_offset
        while offset < part.end_offset:
            found = await self._archived_logs.read(
                tiered_state.partition,
                offset,
                size_bytes_max=REPLAYED_BYTES,
                batch_bytes_max=BATCH_BYTES_MAX,
                end_offset=part.end_offset,
                is_committed=False,
            )
            if not len(found.batches):
                raise ObjectDamaged(
                    f"the archive has no batch of {tiered_state.name} at offset {offset}"
                )
            for header, batch in iterate_batches(found.batches):
                offset = header.end_offset
                if header.producer_id >= 0:
                    marker = end_marker(header, batch)
                    producers.update(
                        header, base_offset=header.base_offset, now_ms=0, marker=marker
                    )
            await asyncio.sleep(0)

    async def _give_up_or_raise(self, tiered_state: TieredReplicaState, error: StoreError) -> None:
        """Raise the error, unless it has lasted for `PATIENCE_MS`.

        A lost object must not block the producers of this partition for ever.
        """
        await self._archive.claim.require_archive()
        now_ms = self._archive.clock.monotonic_ms()
        if tiered_state.unusable_since_ms is None:
            tiered_state.unusable_since_ms = now_ms
        if now_ms - tiered_state.unusable_since_ms < PATIENCE_MS:
            raise error
        _warn(tiered_state, str(error))


def _warn(tiered_state: TieredReplicaState, reason: str) -> None:
    logger.warning(
        "%s: the producers of some archived records are forgotten: %s",
        tiered_state.partition.name,
        reason,
    )
