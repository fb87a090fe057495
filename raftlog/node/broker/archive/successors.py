"""Lets a cluster with a read-only archive follow the merges of the archive's owner.

Such a cluster, a rehearsal of a restore, has the segments in its catalog as they were at the
restore. The owner may since have merged one and deleted it. The rehearsal then searches the store
for the merged segment, and puts that into its own catalog.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.ids import parse_uuid
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.checks import sizes_below
from raftlog.node.core.archive import records
from raftlog.node.core.archive.merging import contains, is_merged, sources_of
from raftlog.node.core.archive.objects import MANIFEST, Manifest, key_of, topic_folder
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited

SEGMENTS_PER_BATCH: Final = 50  # Each takes two records.
ID_CHARACTERS: Final = 22  # At the end of a segment's key.


async def replace_by_merged(archive: Archive, name: ArchiveName, missing: RemoteSegment) -> None:
    """Put a merged segment in place of a missing one, if the store has one. Raises StoreError."""
    manifest = await _find_merged(archive, name, missing)
    if manifest is None:
        return
    _, merged = manifest.described()
    node_id = archive.settings.node_id
    now_ms = archive.clock.wall_ms()

    def updated(segment: RemoteSegment, state: SegmentState) -> records.RemoteRecord:
        return records.updated(name, segment, state, broker_id=node_id, now_ms=now_ms)

    has_aborted = manifest.segment_indexes.transaction is not None
    added = records.added(name, merged, broker_id=node_id, has_aborted=has_aborted)
    catalog = await archive.topic.append(name, [added, updated(merged, SegmentState.COPY_FINISHED)])

    # Remove the sources from the catalog only after it has the merged segment.
    sources = sources_of(merged, catalog.of(name))
    states = (SegmentState.DELETE_STARTED, SegmentState.DELETE_FINISHED)
    for start in range(0, len(sources), SEGMENTS_PER_BATCH):
        some = sources[start : start + SEGMENTS_PER_BATCH]
        await archive.topic.append(
            name, [updated(each, state) for each in some for state in states]
        )


async def _find_merged(
    archive: Archive, name: ArchiveName, missing: RemoteSegment
) -> Manifest | None:
    """Return the manifest of the merged segment that contains a missing one, or None.

    Only the last readable merged segment that begins at or before the missing one is considered.
    """
    folder = f"{topic_folder(name.topic, name.topic_id)}{name.partition}/"
    start_of_key = key_of(name, missing)[:-ID_CHARACTERS]
    listed = await sizes_below(archive, folder)
    keys = [key.removesuffix(MANIFEST) for key in listed if key.endswith(MANIFEST)]
    for key in sorted(keys, reverse=True):
        if key[:-ID_CHARACTERS] > start_of_key:
            continue
        with suppress(ObjectDamaged, ObjectMissing, ValueError):
            if is_merged(parse_uuid(key[-ID_CHARACTERS:]).bytes):
                content = await get_limited(archive.store, key + MANIFEST, MANIFEST_BYTES_MAX)
                manifest = Manifest.parse(content)
                _, merged = manifest.described()
                return manifest if contains(merged, missing) else None
    return None
