"""The leader merges the small remote segments of its partition.

`node/core/archive/merging.py` chooses a run of segments, which are called the sources. A source is
deleted only when the merged segment is known to have its records:

1. Read the sources from the archive, because their records may have left the disk.
2. Upload the merged segment like any other.
3. Wait for a grace time, in which restores and other brokers may still read the sources.
4. Read the merged segment back, and then delete the sources.

The next step always follows from the catalog, so a new leader continues the work.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.slices import in_slices, others_run
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.removals import SEGMENTS_PER_STEP, Removals
from raftlog.node.broker.archive.replica_state import MergeState, TieredReplicaState
from raftlog.node.broker.archive.segment_objects import SegmentObjects, SegmentSource
from raftlog.node.core.archive import records
from raftlog.node.core.archive.merging import Limits, Step, merged_segment, next_step
from raftlog.node.core.archive.objects import BLOCK_BYTES, LOG, Indexes, key_of
from raftlog.node.core.archive.segments import RemoteSegment, SegmentState
from raftlog.node.storage.reads.upload_ranges import MergedSegment, UploadRange

GRACE_INTERVALS: Final = 3
READS_AT_ONCE: Final = 4  # Small segments. Each takes three requests.


class Merges:
    """A broker merges one run of segments at a time."""

    def __init__(self, archive: Archive, files: SegmentObjects, removals: Removals) -> None:
        self._archive = archive
        self._files = files
        self._removals = removals
        self._turn = asyncio.Lock()
        self._searching = asyncio.Lock()

    def is_due(self, tiered_state: TieredReplicaState) -> bool:
        """Return True if `step` may have something to do."""
        state = self._state_of(tiered_state)
        if state is None:
            return False
        if state.written is not None:
            return state.grace_end_ms <= self._archive.clock.monotonic_ms()
        return state.searched != self._basis(tiered_state)

    def _state_of(self, tiered_state: TieredReplicaState) -> MergeState | None:
        """Return the state of merging, or None if this broker may not merge the partition.

        Brokers of earlier releases do not expect segments to be replaced. Each release that records
        restore points does, so merging waits until all brokers record restore points.
        """
        leading = tiered_state.partition.leading
        config = tiered_state.partition.log.config
        is_uploaded = config.remote_storage_enable and not config.remote_log_copy_disable
        may_merge = self._archive.history.is_on and not self._archive.settings.archive_read_only
        if leading is None or not is_uploaded or not may_merge:
            tiered_state.merging = None
        elif tiered_state.merging is None or tiered_state.merging.leading is not leading:
            tiered_state.merging = MergeState(leading)
        return tiered_state.merging

    def _limits(self, tiered_state: TieredReplicaState) -> Limits:
        interval_ms = self._archive.settings.archive_interval_ms
        return Limits.of(tiered_state.partition.log.config, interval_ms=interval_ms)

    def _basis(self, tiered_state: TieredReplicaState) -> tuple[object, ...]:
        """Return a value that changes whenever a search might find something new."""
        remote = self._archive.topic.catalog.of(tiered_state.name)
        return len(remote.finished), remote.removal_count, tiered_state.partition.log.config

    async def step(self, tiered_state: TieredReplicaState) -> None:
        """Merge one run, begin the grace time of its sources, or delete them. Raises StoreError.

        Call this only if `is_due` is true, because only that method waits for the end of the grace
        time.
        """
        archive = self._archive
        state = self._state_of(tiered_state)
        if state is None:
            return
        basis = self._basis(tiered_state)
        step = await self._search(tiered_state, state)
        if not step.sources:
            state.searched = basis
            state.written = None
        elif step.merged is None:
            state.written = None
            async with self._turn:
                await self._merge(tiered_state, state, step.sources)
        elif state.written != step.merged:
            grace_ms = GRACE_INTERVALS * archive.settings.archive_interval_ms
            state.written = step.merged
            state.grace_end_ms = archive.clock.monotonic_ms() + grace_ms
        else:
            async with self._turn:
                await self._delete_sources(tiered_state, state, step.merged, step.sources)

    async def _search(self, tiered_state: TieredReplicaState, state: MergeState) -> Step:
        archive = self._archive
        limits = self._limits(tiered_state)
        if limits != state.limits:
            state.limits = limits
            state.settled_offset = 0
        search = next_step(
            archive.topic.catalog.of(tiered_state.name),
            limits,
            offset=state.settled_offset,
            is_usable=lambda segment: self._is_usable(tiered_state, state, segment),
        )
        # After a start all partitions are due at once. Their slices must not add up in one turn.
        async with self._searching:
            await others_run()
            step = await in_slices(search)
        # A new leader's high watermark may be too low at first, so that the last segments only seem
        # unusable. They must be searched again.
        if tiered_state.partition.high_watermark >= state.leading.epoch_start_offset:
            state.settled_offset = step.settled_offset
        return step

    def _is_usable(
        self, tiered_state: TieredReplicaState, state: MergeState, segment: RemoteSegment
    ) -> bool:
        """Return True if a segment has committed records of this log, and is not being deleted."""
        partition = tiered_state.partition
        remote = self._archive.topic.catalog.of(tiered_state.name)
        last_offset = segment.end_offset - 1
        return (
            self._state_of(tiered_state) is state
            and segment.id not in state.unreadable
            and remote.state_of(segment.id) is SegmentState.COPY_FINISHED
            and not remote.is_marked(segment)
            and partition.log.log_start_offset <= last_offset < partition.high_watermark
            and partition.log.epochs.epoch_at(last_offset) == segment.epoch_at(last_offset)
        )

    # --- Merging ---

    async def _merge(
        self, tiered_state: TieredReplicaState, state: MergeState, sources: Sequence[RemoteSegment]
    ) -> None:
        archive = self._archive
        await archive.claim.confirm()
        with archive.pace.uploading():
            joined = await self._join(tiered_state, state, sources)
            # During the read, sources may have been deleted, or the leadership may have ended.
            await archive.topic.sync()
            if joined is None:
                return
            if not all(self._is_usable(tiered_state, state, each) for each in sources):
                return
            segment = merged_segment(sources, random_bytes=archive.random.randbytes(16))
            state.uploading_id = segment.id
            try:
                await self._upload(tiered_state, joined.described(segment), joined.chunks)
            finally:
                state.uploading_id = None  # After a failure, it is deleted like any unfinished one.

    async def _join(
        self, tiered_state: TieredReplicaState, state: MergeState, sources: Sequence[RemoteSegment]
    ) -> MergedSegment | None:
        """Read the sources. Return None if one is damaged: it is then left out of all runs."""
        joined = MergedSegment(sources[0].start_offset)
        for start in range(0, len(sources), READS_AT_ONCE):
            some = [
                SegmentSource.of(tiered_state.name, each)
                for each in sources[start : start + READS_AT_ONCE]
            ]
            results = await asyncio.gather(*map(self._read, some), return_exceptions=True)
            for source, result in zip(some, results, strict=True):
                try:
                    if isinstance(result, BaseException):
                        raise result
                    indexes, blocks = result
                    with self._files.checking(source, LOG):
                        await in_slices(joined.add(indexes, blocks), self._archive.pace.pause)
                except ObjectDamaged, ObjectMissing:  # The read has reported it.
                    # On a drive that is not mounted, all objects seem to be missing.
                    await self._archive.claim.require_archive()
                    state.unreadable.add(source.segment.id)
                    return None
        return joined

    async def _read(self, source: SegmentSource) -> tuple[Indexes, list[Buffer]]:
        indexes = await self._files.indexes(source)
        return indexes, [block async for block in self._files.uncached_blocks(source)]

    async def _upload(
        self, tiered_state: TieredReplicaState, found: UploadRange, chunks: Sequence[Buffer]
    ) -> None:
        archive = self._archive
        name = tiered_state.name
        segment = found.segment
        node_id = archive.settings.node_id
        key = key_of(name, segment)
        has_aborted = len(found.indexes.aborted) > 0
        added = records.added(name, segment, broker_id=node_id, has_aborted=has_aborted)
        catalog = await archive.topic.append(name, [added])
        try:
            await archive.put_segment(key, name, found, lambda: _in_blocks(chunks))
            now_ms = archive.clock.wall_ms()
            finished = records.updated(
                name, segment, SegmentState.COPY_FINISHED, broker_id=node_id, now_ms=now_ms
            )
            await archive.topic.append(name, [finished])
        finally:
            # A later leader may have deleted it before its objects were written.
            segment_state = catalog.of(name).state_of(segment.id)
            is_deleted = segment_state in (None, SegmentState.DELETE_STARTED)
            if is_deleted and archive.topic.catalog is catalog:
                await archive.claim.confirm()
                await archive.delete_segments([key])

    # --- Deleting ---

    async def _delete_sources(
        self,
        tiered_state: TieredReplicaState,
        state: MergeState,
        merged: RemoteSegment,
        sources: Sequence[RemoteSegment],
    ) -> None:
        """Read the merged segment back, and then delete its sources in the order of their offsets.

        Kafka looks for an offset only in the last segment that begins at or before it. In another
        order, an earlier source would hide the merged segment.
        """
        archive = self._archive

        def is_allowed() -> bool:
            return self._is_usable(tiered_state, state, merged)

        await archive.claim.confirm()
        if not await self._is_whole(SegmentSource.of(tiered_state.name, merged)):
            await self._give_up(tiered_state, state, merged, sources)
            return
        for start in range(0, len(sources), SEGMENTS_PER_STEP):
            await archive.topic.sync()
            if not is_allowed():
                break
            some = sources[start : start + SEGMENTS_PER_STEP]
            await self._removals.remove(tiered_state.name, some, is_allowed=is_allowed)
        state.written = None

    async def _is_whole(self, source: SegmentSource) -> bool:
        """Return True if all objects of a segment can be read from the store, past the cache."""
        self._files.forget(source)
        with suppress(ObjectDamaged, ObjectMissing):
            await self._files.indexes(source)
            async for _ in self._files.uncached_blocks(source):
                pass
            return True
        await self._archive.claim.require_archive()
        return False

    async def _give_up(
        self,
        tiered_state: TieredReplicaState,
        state: MergeState,
        merged: RemoteSegment,
        sources: Sequence[RemoteSegment],
    ) -> None:
        """Keep the sources of a damaged merged segment.

        The merged segment is marked for deletion if the sources still have all its records.
        """
        state.written = None
        if sum(source.size_bytes for source in sources) == merged.size_bytes:
            await self._removals.mark(tiered_state.name, [merged])
        else:
            state.unreadable.add(merged.id)


async def _in_blocks(chunks: Sequence[Buffer]) -> AsyncIterator[Buffer]:
    """Join small chunks, because a store needs a system call for each."""
    parts: list[Buffer] = []
    size_bytes = 0
    for chunk in chunks:
        parts.append(chunk)
        size_bytes += len(chunk)
        if size_bytes >= BLOCK_BYTES:
            yield b"".join(parts)
            parts = []
            size_bytes = 0
    if parts:
        yield b"".join(parts)
