"""A leader merges the small remote segments of its partition. `core/archive/merging.py` chooses them.

The sources are read from the archive, because their records may have left the disk. They are
deleted after a grace time, in which restores and other brokers may still read them, and only after
the merged segment was read back. Each step follows from the catalog, so a new leader continues.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final

from raftlog.broker.archive.archive import Archive
from raftlog.broker.archive.removals import SEGMENTS_PER_STEP, Removals
from raftlog.broker.archive.replica_state import MergeState, Tier
from raftlog.broker.archive.segment_objects import RemoteFiles, Source
from raftlog.core.archive import records
from raftlog.core.archive.merging import Limits, Step, merged_segment, next_step
from raftlog.core.archive.objects import BLOCK_BYTES, LOG, Indexes, key_of
from raftlog.core.archive.segments import RemoteSegment, SegmentState
from raftlog.environment import Buffer
from raftlog.errors import ObjectDamaged, ObjectMissing
from raftlog.slices import in_slices, others_run
from raftlog.storage.reads.upload_ranges import Extract, Joined

GRACE_INTERVALS: Final = 3
READS_AT_ONCE: Final = 4  # Small segments. Each takes three requests.


class Merges:
    """A broker merges one run of segments at a time."""

    def __init__(self, archive: Archive, files: RemoteFiles, removals: Removals) -> None:
        self._archive = archive
        self._files = files
        self._removals = removals
        self._turn = asyncio.Lock()
        self._searching = asyncio.Lock()

    def is_due(self, tier: Tier) -> bool:
        """Return True if `step` may have something to do."""
        state = self._state_of(tier)
        if state is None:
            return False
        if state.written is not None:
            return state.grace_end_ms <= self._archive.clock.monotonic_ms()
        return state.searched != self._basis(tier)

    def _state_of(self, tier: Tier) -> MergeState | None:
        """Return None unless this broker leads the partition, and may merge its segments.

        Brokers of earlier releases do not expect that segments are replaced. Merging came with
        the moments, so it waits until all brokers record those.
        """
        leading, config = tier.partition.leading, tier.partition.log.config
        is_uploaded = config.remote_storage_enable and not config.remote_log_copy_disable
        may_merge = self._archive.history.is_on and not self._archive.settings.archive_read_only
        if leading is None or not is_uploaded or not may_merge:
            tier.merging = None
        elif tier.merging is None or tier.merging.leading is not leading:
            tier.merging = MergeState(leading)
        return tier.merging

    def _limits(self, tier: Tier) -> Limits:
        interval_ms = self._archive.settings.archive_interval_ms
        return Limits.of(tier.partition.log.config, interval_ms=interval_ms)

    def _basis(self, tier: Tier) -> tuple[object, ...]:
        """Return a value that changes whenever a search might find something new."""
        remote = self._archive.topic.catalog.of(tier.name)
        return len(remote.finished), remote.removal_count, tier.partition.log.config

    async def step(self, tier: Tier) -> None:
        """Merge one run, begin the grace time of its sources, or delete them. Raises StoreError.

        Call it only if `is_due`, which is what waits for the end of the grace time.
        """
        archive, state = self._archive, self._state_of(tier)
        if state is None:
            return
        basis = self._basis(tier)
        step = await self._search(tier, state)
        if not step.sources:
            state.searched, state.written = basis, None
        elif step.merged is None:
            state.written = None
            async with self._turn:
                await self._merge(tier, state, step.sources)
        elif state.written != step.merged:
            grace_ms = GRACE_INTERVALS * archive.settings.archive_interval_ms
            state.written = step.merged
            state.grace_end_ms = archive.clock.monotonic_ms() + grace_ms
        else:
            async with self._turn:
                await self._delete_sources(tier, state, step.merged, step.sources)

    async def _search(self, tier: Tier, state: MergeState) -> Step:
        archive = self._archive
        limits = self._limits(tier)
        if limits != state.limits:
            state.limits, state.settled_offset = limits, 0
        search = next_step(
            archive.topic.catalog.of(tier.name),
            limits,
            offset=state.settled_offset,
            is_usable=lambda segment: self._is_usable(tier, state, segment),
        )
        # After a start all partitions are due at once. Their slices must not add up in one turn.
        async with self._searching:
            await others_run()
            step = await in_slices(search)
        # Until then, a new leader takes the last segments of its predecessor for unusable.
        if tier.partition.high_watermark >= state.leading.epoch_start_offset:
            state.settled_offset = step.settled_offset
        return step

    def _is_usable(self, tier: Tier, state: MergeState, segment: RemoteSegment) -> bool:
        """Return True if a segment has committed records of this leader's log, and is not being deleted."""
        partition, remote = tier.partition, self._archive.topic.catalog.of(tier.name)
        last_offset = segment.end_offset - 1
        return (
            self._state_of(tier) is state
            and segment.id not in state.unreadable
            and remote.state_of(segment.id) is SegmentState.COPY_FINISHED
            and not remote.is_marked(segment)
            and partition.log.earliest_offset <= last_offset < partition.high_watermark
            and partition.log.epochs.epoch_at(last_offset) == segment.epoch_at(last_offset)
        )

    # --- Merging ---

    async def _merge(self, tier: Tier, state: MergeState, sources: Sequence[RemoteSegment]) -> None:
        archive = self._archive
        await archive.claim.confirm()
        with archive.pace.uploading():
            joined = await self._join(tier, state, sources)
            await archive.topic.sync()
            if joined is None or not all(self._is_usable(tier, state, each) for each in sources):
                return
            segment = merged_segment(sources, chance=archive.random.randbytes(16))
            state.uploading_id = segment.id
            try:
                await self._upload(tier, joined.described(segment), joined.chunks)
            finally:
                state.uploading_id = None  # After a failure, it is deleted like any unfinished one.

    async def _join(self, tier: Tier, state: MergeState, sources: Sequence[RemoteSegment]) -> Joined | None:
        """Read the sources. Return None if one is damaged: it is then left out of all runs."""
        joined = Joined(sources[0].start_offset)
        for start in range(0, len(sources), READS_AT_ONCE):
            some = [Source.of(tier.name, each) for each in sources[start : start + READS_AT_ONCE]]
            results = await asyncio.gather(*map(self._read, some), return_exceptions=True)
            for source, result in zip(some, results, strict=True):
                try:
                    if isinstance(result, BaseException):
                        raise result
                    indexes, blocks = result
                    with self._files.checking(source, LOG):
                        await in_slices(joined.add(indexes, blocks), self._archive.pace.pause)
                except (ObjectDamaged, ObjectMissing):  # The read has reported it.
                    await self._archive.claim.require_archive()
                    state.unreadable.add(source.segment.id)
                    return None
        return joined

    async def _read(self, source: Source) -> tuple[Indexes, list[Buffer]]:
        indexes = await self._files.indexes(source)
        return indexes, [block async for block in self._files.uncached_blocks(source)]

    async def _upload(self, tier: Tier, found: Extract, chunks: Sequence[Buffer]) -> None:
        archive, name, segment = self._archive, tier.name, found.segment
        node_id, key = archive.settings.node_id, key_of(name, segment)
        has_aborted = len(found.indexes.aborted) > 0
        added = records.added(name, segment, broker_id=node_id, has_aborted=has_aborted)
        catalog = await archive.topic.append(name, [added])
        try:
            await archive.put_segment(key, name, found, _in_blocks(chunks))
            now_ms = archive.clock.wall_ms()
            finished = records.updated(name, segment, SegmentState.COPY_FINISHED, broker_id=node_id, now_ms=now_ms)
            await archive.topic.append(name, [finished])
        finally:
            # A later leader may have deleted it before its objects were written.
            is_deleted = catalog.of(name).state_of(segment.id) in (None, SegmentState.DELETE_STARTED)
            if is_deleted and archive.topic.catalog is catalog:
                await archive.claim.confirm()
                await archive.delete_segments([key])

    # --- Deleting ---

    async def _delete_sources(self, tier: Tier, state: MergeState, merged: RemoteSegment, sources: Sequence[RemoteSegment]) -> None:
        """Read the merged segment back, and then delete its sources in the order of their offsets.

        Kafka looks for an offset only in the last segment that begins at or before it. In another
        order, an earlier source would hide the merged segment.
        """
        archive = self._archive

        def is_allowed() -> bool:
            return self._is_usable(tier, state, merged)

        await archive.claim.confirm()
        if not await self._is_whole(Source.of(tier.name, merged)):
            await self._give_up(tier, state, merged, sources)
            return
        for start in range(0, len(sources), SEGMENTS_PER_STEP):
            await archive.topic.sync()
            if not is_allowed():
                break
            some = sources[start : start + SEGMENTS_PER_STEP]
            await self._removals.remove(tier.name, some, is_allowed=is_allowed)
        state.written = None

    async def _is_whole(self, source: Source) -> bool:
        self._files.forget(source)
        with suppress(ObjectDamaged, ObjectMissing):
            await self._files.indexes(source)
            async for _ in self._files.uncached_blocks(source):
                pass
            return True
        await self._archive.claim.require_archive()
        return False

    async def _give_up(self, tier: Tier, state: MergeState, merged: RemoteSegment, sources: Sequence[RemoteSegment]) -> None:
        """Keep the sources of a damaged merged segment. It goes if they still have all its records."""
        state.written = None
        if sum(source.size_bytes for source in sources) == merged.size_bytes:
            await self._removals.mark(tier.name, [merged])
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
            parts, size_bytes = [], 0
    if parts:
        yield b"".join(parts)
