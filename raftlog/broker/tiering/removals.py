"""A leader applies the retention to its tiered log, and deletes the remote segments that nobody needs.

The start of the log moves first. A segment is deleted only if it lies below the start, if tiering was turned off, or if its upload never
finished and other segments have its records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain, islice, takewhile
from typing import Final

from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.broker.tiering.archive import Archive
from raftlog.broker.tiering.tier import Tier
from raftlog.core.tiering import records
from raftlog.core.tiering.objects import key_of
from raftlog.core.tiering.retention import PARTS_PER_SLICE, is_expired, start_after_deletions, start_after_retention
from raftlog.core.tiering.segments import Part, RemoteName, RemotePartition, RemoteSegment, SegmentState
from raftlog.slices import in_slices

SEGMENTS_PER_STEP: Final = 100  # Their records fit one batch.
REMOVALS_MAX: Final = 4  # Partitions at the same time.


def some_segments(remote: RemotePartition) -> list[RemoteSegment]:
    """Return the segments for one step of removing all of them."""
    return list(islice(chain((segment for segment, _ in remote.unfinished.values()), remote.finished), SEGMENTS_PER_STEP))


class Removals:
    def __init__(self, archive: Archive, replicas: ReplicaManager) -> None:
        self._archive = archive
        self._replicas = replicas
        self._turns = asyncio.Semaphore(REMOVALS_MAX)

    async def move_start(self, tier: Tier, remote: RemotePartition, *, applies_retention: bool) -> None:
        """Move the start past the segments that a former leader has deleted, and past those that are too old or too much."""
        partition, log = tier.partition, tier.partition.log
        leading, config, now_ms = partition.leading, log.config, self._archive.clock.trusted_wall_ms()
        partition.advance_start(start_after_deletions(remote, log.epochs, start_offset=log.earliest_offset, local_start_offset=log.log_start_offset))
        if not applies_retention or not config.deletes or self._replicas.is_cut_off:
            return
        found = remote.parts_from(log.earliest_offset, log.epochs, end_offset=partition.high_watermark)
        if config.retention_bytes < 0:  # Then the young segments do not matter.
            found = takewhile(lambda part: is_expired(part, config, now_ms=now_ms), found)
        parts: list[Part] = []
        while some := list(islice(found, PARTS_PER_SLICE)):
            parts += some
            await asyncio.sleep(0)
        if not parts:
            return
        local_bytes = sum(
            segment.size_bytes for segment in log.segments.from_offset(parts[-1].end_offset) if segment.base_offset >= parts[-1].end_offset
        )
        start_offset = await in_slices(start_after_retention(parts, config, local_bytes=local_bytes, now_ms=now_ms))
        if start_offset is not None and partition.leading is leading and partition.log is log and log.config is config:
            partition.advance_start(start_offset)

    def needless(self, tier: Tier, remote: RemotePartition) -> list[RemoteSegment]:
        """Return some segments that the leader may delete."""
        log = tier.partition.log
        if tier.partition.leading is None or self._replicas.is_cut_off or self._archive.settings.archive_read_only:
            return []
        if doomed := tier.doomed(remote):  # Even if tiering is on again: no local segment is deleted until their state is certain.
            return doomed
        is_off = not log.config.remote_storage_enable and log.config.remote_log_delete_on_disable
        early = takewhile(lambda segment: is_off or segment.start_offset < log.earliest_offset, remote.finished)
        found = list(islice((segment for segment in early if is_off or segment.end_offset <= log.earliest_offset), SEGMENTS_PER_STEP))
        # Its uploader may still finish such a segment, and replicas may then rely on it. So others must have its records.
        found += (
            segment
            for segment, state in remote.unfinished.values()
            if is_off or state is SegmentState.DELETE_STARTED or segment.end_offset <= max(tier.copied_end, log.earliest_offset)
        )
        return found[:SEGMENTS_PER_STEP]

    async def remove_needless(self, tier: Tier) -> None:
        """Raises StoreError."""
        archive = self._archive
        while True:
            async with self._turns:
                await archive.claim.confirm()
                await self._replicas.checkpoint_log_starts()
                catalog = await archive.topic.sync()
                await tier.update(catalog)
                if not (segments := self.needless(tier, catalog.of(tier.name))):
                    return
                tier.removing, tier.removing_for = segments, tier.partition.leading
                await self.remove(tier.name, segments)

    async def remove(self, name: RemoteName, segments: Sequence[RemoteSegment]) -> None:
        """Delete at most SEGMENTS_PER_STEP segments. No broker chooses them for a read once their objects begin to go. Raises StoreError."""
        archive = self._archive
        remote = archive.topic.catalog.of(name)
        if fresh := [segment for segment in segments if remote.state_of(segment.id) is not SegmentState.DELETE_STARTED]:
            await self._note(name, fresh, SegmentState.DELETE_STARTED)
        await archive.claim.confirm()
        await archive.delete_segments([key_of(name, segment) for segment in segments])
        await archive.claim.confirm()  # A drive that is not mounted has no objects either.
        await self._note(name, segments, SegmentState.DELETE_FINISHED)

    async def forget(self, name: RemoteName, segments: Sequence[RemoteSegment]) -> None:
        """Take at most SEGMENTS_PER_STEP segments of a lost archive out of the catalog. Raises StoreError."""
        await self._note(name, segments, SegmentState.DELETE_STARTED)
        await self._note(name, segments, SegmentState.DELETE_FINISHED)

    async def _note(self, name: RemoteName, segments: Sequence[RemoteSegment], state: SegmentState) -> None:
        node_id, now_ms = self._archive.settings.node_id, self._archive.clock.wall_ms()
        await self._archive.topic.append(name, [records.updated(name, segment, state, broker_id=node_id, now_ms=now_ms) for segment in segments])
