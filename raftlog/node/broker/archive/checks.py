"""Checks that the store has the segments that the catalog lists.

The store may have been damaged, or replaced by an older or incomplete copy. All coroutines raise
StoreError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.replica_state import PlannedCheck, TieredReplicaState
from raftlog.node.core.archive.objects import INDEXES, LOG, MANIFEST, key_of, topic_folder
from raftlog.node.core.archive.owners import PREVIEW, RUN_TAKE
from raftlog.node.core.archive.segments import (
    ArchiveName,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.storage.archive.archived_segments import require_objects

# The delay of a check: an hour by default. If the store goes back that far, the claim is refused.
CHECK_INTERVALS: Final = 12
SEGMENTS_AT_ONCE: Final = 16
KEYS_PER_SLICE: Final = 200
READS_MAX: Final = 3  # Attempts, because a manifest may be damaged in transit.


class Incomplete(StoreError):
    """The store lacks a segment of one partition."""


async def sizes_below(archive: Archive, prefix: str) -> dict[str, int]:
    """Return the size of each object whose key begins with `prefix`."""
    sizes = {}
    async for stored in archive.store.list(prefix):
        sizes[stored.key] = stored.size_bytes
        if len(sizes) % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return sizes


async def lacking(
    archive: Archive,
    name: ArchiveName,
    segments: Sequence[RemoteSegment],
    sizes: Mapping[str, int] = EMPTY,
) -> list[RemoteSegment]:
    """Return the segments that a restore would find missing or damaged.

    Pass the `sizes` of a listing to save requests.
    """
    found = []
    for start in range(0, len(segments), SEGMENTS_AT_ONCE):
        some = segments[start : start + SEGMENTS_AT_ONCE]
        results = await asyncio.gather(
            *(_is_whole(archive, key_of(name, each), each.size_bytes, sizes) for each in some),
            return_exceptions=True,
        )
        for segment, result in zip(some, results, strict=True):
            if isinstance(result, BaseException):
                raise result
            if not result:
                found.append(segment)
    return found


async def _is_whole(archive: Archive, key: str, log_bytes: int, sizes: Mapping[str, int]) -> bool:
    for _ in range(READS_MAX):
        with suppress(ObjectMissing, ObjectDamaged):
            await require_objects(archive.store, key, log_bytes=log_bytes, listed_sizes=sizes)
            return True
        # On a drive that is not mounted, all objects seem to be missing.
        await archive.claim.require_archive()
    return False


async def has_records(
    archive: Archive, name: ArchiveName, segment: RemoteSegment, sizes: Mapping[str, int]
) -> bool:
    """Return True if a segment's `.log` is complete and not empty, ignoring its other objects."""
    key = key_of(name, segment) + LOG
    with suppress(ObjectMissing):
        return segment.size_bytes > 0 and (
            sizes.get(key) == segment.size_bytes
            or await archive.store.size(key) == segment.size_bytes
        )
    await archive.claim.require_archive()
    return False


async def require_all(
    archive: Archive, name: ArchiveName, segments: Sequence[RemoteSegment]
) -> None:
    """Raise Incomplete if the store lacks one of these segments that the catalog still lists."""
    for segment in segments:
        if not await lacking(archive, name, [segment]):
            continue
        # The leader may have deleted the segment during the check.
        remote = (await archive.topic.sync()).of(name)
        if remote.state_of(segment.id) is SegmentState.COPY_FINISHED:
            advice = (
                f"Put them back, or {RUN_TAKE} to upload the records again that are still on the "
                f"disks. {PREVIEW}"
            )
            raise Incomplete(
                f"the archive lacks objects of {key_of(name, segment)}, or they are damaged. "
                f"{advice}"
            )


def is_check_due(
    archive: Archive, tiered_state: TieredReplicaState, remote: RemotePartition
) -> bool:
    """Return True if the leader should check its segments now.

    This also plans the check, for `CHECK_INTERVALS` after an election or a change of the segments.
    """
    if (
        tiered_state.partition.leading is None
        or not remote.finished
        or archive.settings.archive_read_only
    ):
        return False
    now_ms = archive.clock.monotonic_ms()
    basis = (tiered_state.partition.leader_epoch, len(remote.finished) + remote.removal_count)
    if tiered_state.next_check is None and tiered_state.checked != basis:
        due_ms = now_ms + CHECK_INTERVALS * archive.settings.archive_interval_ms
        tiered_state.next_check = PlannedCheck(basis, due_ms)
    return tiered_state.next_check is not None and tiered_state.next_check.due_ms <= now_ms


async def check(archive: Archive, tiered_state: TieredReplicaState) -> None:
    """Look for all segments of a partition with one listing. Raises Incomplete."""
    await archive.claim.confirm()
    name = tiered_state.name
    # Take the segments before the listing, which may lack those that are uploaded later.
    segments = list(archive.topic.catalog.of(name).finished)
    suspects = []
    sizes = await sizes_below(
        archive, f"{topic_folder(name.topic, name.topic_id)}{name.partition}/"
    )
    for number, segment in enumerate(segments, 1):
        key = key_of(name, segment)
        is_listed = (
            sizes.get(key + LOG) == segment.size_bytes
            and sizes.get(key + INDEXES)
            and sizes.get(key + MANIFEST)
        )
        if not is_listed and segment.end_offset > tiered_state.partition.log.log_start_offset:
            suspects.append(segment)
        if number % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    await require_all(archive, name, suspects)
    if tiered_state.next_check is not None:
        tiered_state.checked = tiered_state.next_check.basis
        tiered_state.next_check = None
