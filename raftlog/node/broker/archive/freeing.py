"""Makes room in the archive when the operator runs `raftlog cluster archive --free`.

It deletes old restore points, deleted topics and deleted records, but only those that its preview
has shown (see `previews.py`). Each leader frees its own partitions, and the archive coordinator
frees the deleted topics.

The oldest restore points are deleted first. Then everything is deleted that the remaining restore
points do not need. `History` decides that, as it does for regular deletions, and so also protects a
restore point that is still being recorded.

Regular deletions can't free a full store. They first renew the claim and write a progress report,
and a full store accepts no write. So this module deletes first, and the report follows.

There is one exception to `History`, for a store that has no room for a new restore point. The order
FREE also deletes the topics and records that the cluster has deleted after the newest restore
point. FREE_RESTORE_POINTS deletes that restore point once another one is recorded.

All coroutines raise RaftlogError.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Final

from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.base.ids import Offset, TopicId, TopicName
from raftlog.base.text.display import counted, iso_time, size_text
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.backup_scheduler import BackupScheduler
from raftlog.node.broker.archive.checks import KEYS_PER_SLICE
from raftlog.node.broker.archive.history import History
from raftlog.node.broker.archive.partition_progress import PartitionProgress
from raftlog.node.broker.archive.previews import Shown
from raftlog.node.broker.archive.removals import SEGMENTS_PER_STEP, Removals
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive import records, state
from raftlog.node.core.archive.backups import (
    BACKUPS,
    HEAD,
    Listing,
    Piece,
    Stamp,
    backup_key,
    head_stamps,
)
from raftlog.node.core.archive.objects import key_of, topic_of
from raftlog.node.core.archive.restore_points import RestorePointId
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState
from raftlog.node.storage.archive.archived_backups import get_head, list_backups
from raftlog.node.storage.archive.archived_cluster import note_keys, read_note
from raftlog.node.storage.archive.archived_restore_points import list_restore_points

KEYS_PER_STEP: Final = 1000
PREVIEW_BYTES_MAX: Final = 30_000  # With its last lines, a preview must fit into one answer.


@dataclass(kw_only=True)
class _Item:
    """One thing to delete, and its line in the preview.

    The `keys` are deleted first, in any order. Then follow the `later_keys`, and the `segments`.
    """

    text: str
    keys: list[str] = field(default_factory=list)
    later_keys: list[str] = field(default_factory=list)
    topic_id: TopicId | None = None  # This and the next are set for a deleted topic.
    deletion: state.Stamp | None = None
    name: ArchiveName | None = None
    segments: Sequence[RemoteSegment] = ()
    stamps: set[Stamp] = field(default_factory=set)
    end_offset: Offset = 0  # The deleted records end here.
    is_allowed: Callable[[], bool] = lambda: True


class Freeing:
    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        backups: BackupScheduler,
        removals: Removals,
        metadata: MetadataFollower,
    ) -> None:
        self._archive = archive
        self._replicas = replicas
        self._backups = backups
        self._removals = removals
        self._metadata = metadata

    async def preview(self) -> tuple[list[str], Shown]:
        """Return a line for each thing that `free` would delete, and what the lines stand for."""
        found, history = await self._items(None)
        items = _fitting(found)
        shown = Shown(
            newest_restore_point=history.oldest, metadata_stamp=await self._metadata_stamp()
        )
        for item in items:
            if item.topic_id is not None and item.deletion is not None:
                shown.deletions[item.topic_id] = item.deletion
            if item.name is not None:
                shown.add_records(item.name, item.end_offset)
                shown.stamps.setdefault(item.name, set()).update(item.stamps)
        lines = [item.text for item in items]
        if shown.newest_restore_point is not None and shown.is_needed_by(history):
            time = iso_time(shown.newest_restore_point.time_ms)
            lines.append(
                f"the newest restore point, {time}, which is older than some of these deletions"
            )
        if rest_count := len(found) - len(items):
            node_id = self._archive.settings.node_id
            lines.append(
                f"(broker {node_id} has {rest_count:,} more, "
                "which only the next run shows and gives up)"
            )
        return lines, shown

    async def free(self, shown: Shown | None, *, spares_restore_point: bool = False) -> list[str]:
        """Delete what a preview has shown, or all that one would show now. Return the lines.

        With `spares_restore_point`, everything that the newest restore point needs stays. The first
        broker that gets the order deletes the old restore points, because it also deletes records
        that they need.
        """
        items, _ = await self._items(shown, spares_restore_point=spares_restore_point)
        # Save the start offsets first. After a crash, no log may begin at deleted records.
        await self._replicas.checkpoint_log_starts()
        for item in items:
            await self._give_up(item)
        return [item.text for item in items]

    async def free_restore_points(self, shown: Shown | None) -> list[str]:
        """Give up only the old restore points."""
        items, _ = await self._old_restore_points(shown)
        for item in items:
            await self._give_up(item)
        return []

    # --- Finding ---

    async def _items(
        self,
        shown: Shown | None,
        *,
        spares_restore_point: bool = False,
    ) -> tuple[list[_Item], History]:
        """Return what to delete, and what the remaining restore points need.

        The restore points come first. So no restore point is left whose records are gone, except
        perhaps the newest.
        """
        archive = self._archive
        await self._require_own()
        await archive.topic.sync()
        items, history = await self._old_restore_points(shown)
        if archive.claim.is_coordinator:
            topics = await self._deleted_topics(history if spares_restore_point else None)
            items += [item for item in topics if shown is None or item.topic_id in shown.deletions]

        listings = await list_backups(archive.store)
        for partition in list(self._replicas.hosted()):
            if (backup := self._backups.of(partition)) is not None:
                progress = backup.progress
                start_offset = progress.partition.log.log_start_offset
                if spares_restore_point:
                    start_offset = history.needed_start(progress.name, start_offset)
                if shown is not None:
                    start_offset = min(start_offset, shown.end_offsets.get(progress.name, 0))
                items += self._deleted_segments(progress, start_offset)
                listing = listings.get(progress.name, {})
                # Without its head, it is unknown which pieces of a backup are needed. All stay.
                with suppress(ObjectDamaged, ObjectMissing):
                    items += await self._old_pieces(progress, listing, history, start_offset, shown)
            await asyncio.sleep(0)
        return items, history

    async def _old_restore_points(self, shown: Shown | None) -> tuple[list[_Item], History]:
        """Return the restore points to delete, and what the others need.

        The first restore point that needs nothing of the preview stays, and so do all later ones.
        So a mistake after the preview can still be undone. If there is no such restore point, only
        the newest readable one stays.
        """
        restore_points = await list_restore_points(self._archive.store)
        history = History(self._archive.store, self._metadata)
        if shown is not None:
            for place, restore_point_id in enumerate(restore_points):
                if (
                    shown.newest_restore_point is None
                    or restore_point_id >= shown.newest_restore_point
                ):
                    with suppress(ObjectDamaged, ObjectMissing):
                        await history.begin_at(restore_point_id)
                        if not shown.is_needed_by(history):
                            return _giving_up(restore_points[:place]), history
        for place in reversed(range(len(restore_points))):
            with suppress(ObjectDamaged):
                await history.begin_at(restore_points[place])
                return _giving_up(restore_points[:place]), history
        return [], history

    async def _metadata_stamp(self) -> state.Stamp:
        link = await self._archive.claim.own_link(must_be_witnessed=False)
        return state.Stamp(link.generation, link.number, self._metadata.image.offset)

    async def _deleted_topics(self, spared: History | None) -> list[_Item]:
        """Find the deleted topics, except those that `spared` needs.

        The notes of a topic are deleted last. Without them, a restore would take the remaining
        objects for a new topic.
        """
        store = self._archive.store
        image = self._metadata.image
        notes = await note_keys(store)
        # A topic that was deleted while the store was full has no note yet.
        deletions = dict.fromkeys(image.deletions, await self._metadata_stamp())
        for topic_id, own_keys in notes.items():
            if (deletion := await self._noted_deletion(own_keys[0])) is not None:
                deletions[topic_id] = deletion

        keys: dict[tuple[TopicName, TopicId], list[str]] = defaultdict(list)
        sizes: dict[TopicId, int] = defaultdict(int)
        count = 0
        async for stored in store.list(""):
            if (topic := topic_of(stored.key.removeprefix(BACKUPS))) is not None:
                _, topic_id = topic
                if topic_id in deletions and topic_id not in image.topic_names:
                    keys[topic].append(stored.key)
                    sizes[topic_id] += stored.size_bytes
            count += 1
            if count % KEYS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return [
            _Item(
                text=f"the deleted topic {name} ({size_text(sizes[topic_id])})",
                keys=keys[name, topic_id],
                later_keys=notes.get(topic_id, []),
                topic_id=topic_id,
                deletion=deletions[topic_id],
            )
            for name, topic_id in sorted(keys)
            if spared is None or not spared.needs_topic(deletions[topic_id])
        ]

    async def _noted_deletion(self, note_key: str) -> state.Stamp | None:
        """Return the stamp of a topic's deletion, or None if its note does not prove one.

        A topic that is only missing, as after a partial restore, must stay.
        """
        try:
            head = (await read_note(self._archive.store, note_key)).head
        except ObjectDamaged, ObjectMissing:
            return None
        return head.stamp if head.is_deleted else None

    def _deleted_segments(self, progress: PartitionProgress, start_offset: Offset) -> list[_Item]:
        finished = self._archive.topic.catalog.of(progress.name).finished
        early = takewhile(lambda segment: segment.start_offset < start_offset, finished)
        segments = [segment for segment in early if segment.end_offset <= start_offset]
        if not segments:
            return []
        size = size_text(sum(segment.size_bytes for segment in segments))
        end_offset = max(segment.end_offset for segment in segments)
        offsets = f"{segments[0].start_offset} to {end_offset - 1}"
        text = f"the deleted records of {progress.name}, offsets {offsets} ({size})"
        is_allowed = partial(_is_sure, progress)
        return [
            _Item(
                text=text,
                name=progress.name,
                segments=segments,
                end_offset=end_offset,
                is_allowed=is_allowed,
            )
        ]

    async def _old_pieces(
        self,
        progress: PartitionProgress,
        listing: Listing,
        history: History,
        start_offset: Offset,
        shown: Shown | None,
    ) -> list[_Item]:
        """Find a backup's objects with only deleted records, or only for old restore points."""
        stamps = head_stamps(listing)
        if not stamps:
            return []
        # A broker that has started on a full store has not read its head yet.
        newest = progress.head or await get_head(self._archive.store, progress.name, stamps[0])
        kept = newest
        needless: set[Stamp] = set()
        pieces = list(newest.pieces)
        if (first_head := history.first_needed_head(progress.name, newest.stamp)) is not None:
            if first_head != newest.stamp:
                kept = await get_head(self._archive.store, progress.name, first_head)
            named = {*kept.named(), *newest.named()}
            needless = {stamp for stamp, _ in listing if stamp < first_head} - named
            pieces += kept.pieces
        else:
            # All heads stay, and only the older ones name the records that were deleted earlier.
            pieces += await self._pieces_of(
                progress, [each for each in stamps if each < newest.stamp]
            )
        deleted = [piece for piece in pieces if piece.end_offset <= start_offset]
        needless |= {piece.stamp for piece in deleted}
        if shown is not None:
            needless &= shown.stamps.get(progress.name, set())
        objects = [(stamp, suffix) for stamp, suffix in sorted(listing) if stamp in needless]
        if not objects:
            return []

        size = size_text(sum(listing[each] for each in objects))
        # Delete the heads before their pieces, as a regular sweep does.
        heads = [
            backup_key(progress.name, stamp) + suffix for stamp, suffix in objects if suffix == HEAD
        ]
        rest = [
            backup_key(progress.name, stamp) + suffix for stamp, suffix in objects if suffix != HEAD
        ]
        text = f"the deleted and replaced records of {progress.name} ({size})"
        return [
            _Item(
                text=text,
                keys=heads,
                later_keys=rest,
                name=progress.name,
                stamps=needless,
                end_offset=max((piece.end_offset for piece in deleted), default=0),
                is_allowed=partial(_is_sure, progress),
            )
        ]

    async def _pieces_of(self, progress: PartitionProgress, stamps: Sequence[Stamp]) -> set[Piece]:
        """Return the pieces of those heads that can be read."""
        pieces: set[Piece] = set()
        for stamp in stamps:
            with suppress(ObjectDamaged, ObjectMissing):
                pieces.update((await get_head(self._archive.store, progress.name, stamp)).pieces)
        return pieces

    # --- Deleting ---

    async def _require_own(self) -> None:
        """Raise StoreError unless this cluster owns the archive.

        Unlike `Claim.confirm`, this does not wait for a renewal, which a full store would refuse.
        """
        if self._archive.settings.archive_read_only:
            raise StoreError("archive.read.only is set")
        await self._archive.claim.own_link(must_be_witnessed=False)

    async def _require_allowed(self, item: _Item) -> None:
        await self._require_own()
        if not item.is_allowed():
            raise StoreError("a partition has got another leader meanwhile: try again")

    async def _give_up(self, item: _Item) -> None:
        archive = self._archive
        name = item.name
        for keys in (item.keys, item.later_keys):
            for start in range(0, len(keys), KEYS_PER_STEP):
                await self._require_allowed(item)
                await archive.store.delete(keys[start : start + KEYS_PER_STEP])
        for start in range(0, len(item.segments), SEGMENTS_PER_STEP):
            assert name is not None
            some = item.segments[start : start + SEGMENTS_PER_STEP]
            await self._require_allowed(item)
            started = partial(
                records.updated,
                state=SegmentState.DELETE_STARTED,
                broker_id=archive.settings.node_id,
                now_ms=archive.clock.wall_ms(),
            )
            await archive.topic.append(name, [started(name, segment) for segment in some])
            await archive.delete_segments([key_of(name, segment) for segment in some])
            # Check again, because a deletion also succeeds on a drive that is not mounted.
            await self._require_own()
            await self._removals.forget(name, some)


def _fitting(items: list[_Item]) -> list[_Item]:
    """Return as many items as one preview can show."""
    size_bytes = 0
    for count, item in enumerate(items):
        size_bytes += len(item.text) + len('"",')
        if size_bytes > PREVIEW_BYTES_MAX:
            return items[:count]
    return items


def _is_sure(progress: PartitionProgress) -> bool:
    return progress.is_sure


def _giving_up(old: Sequence[RestorePointId]) -> list[_Item]:
    if not old:
        return []
    times = f"from {iso_time(old[0].time_ms)} to {iso_time(old[-1].time_ms)}"
    return [
        _Item(text=f"{counted(len(old), 'restore point')} {times}", keys=[each.key for each in old])
    ]
