"""Finds what `archive.claim=take` would give up, so that a command can show it first.

Nothing here changes the archive. All coroutines raise RaftlogError.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress

from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.base.ids import INTERNAL_TOPICS, NO_NODE, REMOTE_METADATA_TOPIC
from raftlog.base.text.display import counted, iso_time, size_text
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.checks import KEYS_PER_SLICE, sizes_below
from raftlog.node.broker.replication.partitions.read_types import LATEST_TIMESTAMP_MS
from raftlog.node.core.archive.objects import LOG, MANIFEST, Manifest, key_of, topic_folder
from raftlog.node.core.archive.owners import NOT_FOUND, may_take_back, tokens_of
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.archive.archived_backups import list_backups, read_head
from raftlog.node.storage.archive.archived_cluster import read_owner, read_state
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited

logger = logging.getLogger(__name__)


async def take_losses(archive: Archive, image: MetadataImage) -> list[str]:
    """Return a line for each thing that would be given up."""
    owner = await read_owner(archive.store)
    if owner is None:
        raise archive.claim.refused(NOT_FOUND, is_missing=True)
    tokens = tokens_of(image)
    cluster_id = archive.claim.cluster_id
    lines = []
    if may_take_back(owner, tokens, cluster_id):
        lines.append(f"the backup of the restored cluster {owner.cluster_id}, which has not run")
    elif owner.cluster_id != cluster_id:
        return []  # The override would have no effect.
    is_of_clone = owner.cluster_id == cluster_id and owner.token not in tokens
    if is_of_clone:
        until = iso_time(owner.written_ms)
        lines.append(f"all that only the other copy of this cluster has archived, until {until}")
        lines += await _unknown_topics(archive, image)
        lines += await _longer_backups(archive, image)
    await archive.topic.sync()
    for topic in image.topics.values():
        for index in topic.partitions:
            name = ArchiveName(topic.name, topic.topic_id, index)
            if topic.name != REMOTE_METADATA_TOPIC:
                lines += await _of_segments(archive, name, is_of_clone=is_of_clone)
    return lines


async def _unknown_topics(archive: Archive, image: MetadataImage) -> list[str]:
    """Return a line for each topic that the archive's newest state has and this cluster lacks."""
    state = await read_state(
        archive.store,
        notice=logger.debug,
        only=lambda topic_id: topic_id not in image.topic_names,
    )
    names = sorted(state.image.topics.keys() - INTERNAL_TOPICS)
    return [f"{name}: this cluster lacks the topic. It stays in the archive" for name in names]


async def _longer_backups(archive: Archive, image: MetadataImage) -> list[str]:
    """Return a line for each backup that ends later than its partition in this cluster."""
    lines = []
    backups = await list_backups(archive.store)
    for name in sorted(backups):
        topic = image.topic_by_id(name.topic_id)
        partition = None if topic is None else topic.partitions.get(name.partition)
        if topic is None or partition is None or partition.leader == NO_NODE:
            continue
        with suppress(ObjectDamaged, ObjectMissing):  # A restore can't use such a backup either.
            head = await read_head(archive.store, name, backups[name], notice=logger.debug)
            ends = await archive.topic.offsets(topic, [name.partition], LATEST_TIMESTAMP_MS)
            if head is not None and head.end_offset > ends[name.partition]:
                lines.append(f"{name}: the offsets {ends[name.partition]} to {head.end_offset - 1}")
    return lines


async def _of_segments(archive: Archive, name: ArchiveName, *, is_of_clone: bool) -> list[str]:
    """Return lines on the remote segments that only the store has, and on those that it lacks."""
    known = list(archive.topic.catalog.of(name).finished)
    if not known and not is_of_clone:
        return []
    folder = f"{topic_folder(name.topic, name.topic_id)}{name.partition}/"
    sizes = await sizes_below(archive, folder)
    missing: list[RemoteSegment] = []
    for number, segment in enumerate(known, 1):
        key = key_of(name, segment)
        # Leave only the manifests of unknown segments in `sizes`.
        sizes.pop(key + MANIFEST, None)
        if sizes.get(key + LOG) != segment.size_bytes:
            missing.append(segment)
        if number % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    lines = await _unknown_segments(archive, name, sizes) if is_of_clone else []
    if missing:
        offsets = f"{missing[0].start_offset} and {missing[-1].end_offset - 1}"
        lines.append(
            f"{name}: {counted(len(missing), 'segment')} between the offsets {offsets}, "
            "which the store lacks. Only the records on the leader's disk are uploaded again"
        )
    return lines


async def _unknown_segments(
    archive: Archive, name: ArchiveName, sizes: Mapping[str, int]
) -> list[str]:
    """Return a line on the segments that this cluster does not know.

    The caller has removed the manifests of all known segments from `sizes`.
    """
    keys = [key.removesuffix(MANIFEST) for key in sizes if key.endswith(MANIFEST)]
    if not keys:
        return []
    size_bytes = sum(sizes.get(key + LOG, 0) for key in keys)
    amount = f"{size_text(size_bytes)} in {counted(len(keys), 'segment')}"
    with suppress(ObjectDamaged, ObjectMissing, ValueError):
        first = await _described(archive, min(keys))
        last = await _described(archive, max(keys))
        return [f"{name}: the offsets {first.start_offset} to {last.end_offset - 1} ({amount})"]
    return [f"{name}: {amount}"]


async def _described(archive: Archive, key: str) -> RemoteSegment:
    content = await get_limited(archive.store, key + MANIFEST, MANIFEST_BYTES_MAX)
    _, segment = Manifest.parse(content).described()
    return segment
