"""Makes room in the archive on the operator's order: gives up old moments, deleted topics and deleted records.

Usually each deletion follows a write that tells a later restore about it. A full store takes no
write, so this deletes first, and the regular work tells afterwards. The command first spares all
that the newest moment needs. If that is not enough, this moment lacks what was deleted from the
cluster after it, until the next one is recorded.

An order gives up only what its preview has shown: see `previews.py`.
Each leader frees its partitions, and the keeper the deleted topics.
Each coroutine raises RaftlogError.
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

from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.broker.tiering.archive import Archive
from raftlog.broker.tiering.checks import KEYS_PER_SLICE
from raftlog.broker.tiering.copies import Copies
from raftlog.broker.tiering.led import Led
from raftlog.broker.tiering.previews import Shown
from raftlog.broker.tiering.removals import SEGMENTS_PER_STEP, Removals
from raftlog.core.tiering import records
from raftlog.core.tiering.copies import COPIES, HEAD, Listing, Stamp, copy_key, head_stamps
from raftlog.core.tiering.moments import Moment, MomentId
from raftlog.core.tiering.objects import key_of, topic_of
from raftlog.core.tiering.segments import RemoteName, RemoteSegment, SegmentState
from raftlog.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.ids import Offset, TopicId, TopicName
from raftlog.storage.archived_cluster import note_keys, read_note
from raftlog.storage.archived_copies import get_head, list_copies
from raftlog.storage.archived_moments import list_moments, read_moment
from raftlog.text.display import counted, iso_time, size_text

KEYS_PER_STEP: Final = 1000
PREVIEW_BYTES_MAX: Final = 30_000  # With its last lines, a preview must fit into one answer.


@dataclass(kw_only=True)
class _Item:
    """One thing to give up. A store deletes the `keys` in any order, and the rest follows."""

    text: str
    keys: list[str] = field(default_factory=list)
    later_keys: list[str] = field(default_factory=list)
    topic_id: TopicId | None = None  # It is set for a deleted topic.
    name: RemoteName | None = None
    segments: Sequence[RemoteSegment] = ()
    stamps: set[Stamp] = field(default_factory=set)
    end_offset: Offset = 0  # The deleted records end here.
    is_allowed: Callable[[], bool] = lambda: True


class Freeing:
    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        copies: Copies,
        removals: Removals,
        metadata: MetadataFollower,
    ) -> None:
        self._archive = archive
        self._replicas = replicas
        self._copies = copies
        self._removals = removals
        self._metadata = metadata

    async def preview(self) -> tuple[list[str], Shown]:
        """Return a line for each thing that `free` would give up, and what the lines stand for."""
        found, newest = await self._items(None)
        items = _fitting(found)
        shown = Shown(newest_moment=None if newest is None else newest.id)
        for item in items:
            if item.topic_id is not None:
                shown.topics.add(item.topic_id)
            if item.name is not None:
                shown.add_records(item.name, item.end_offset)
                shown.stamps.setdefault(item.name, set()).update(item.stamps)
        lines = [item.text for item in items]
        if newest is not None and shown.is_needed_by(newest):
            lines.append(f"the newest moment, {iso_time(newest.id.time_ms)}, which has some of this")
        if rest_count := len(found) - len(items):
            node_id = self._archive.settings.node_id
            lines.append(f"(broker {node_id} has {rest_count:,} more, which only the next run shows and gives up)")
        return lines, shown

    async def free(self, shown: Shown | None, *, spares_moment: bool = False) -> list[str]:
        """Give up what a preview has shown, or else all that one would show now. Return the lines.

        With `spares_moment`, all that the newest moment needs stays. The first broker that gets
        the order gives up the old moments, because it deletes records of theirs.
        """
        items, _ = await self._items(shown, spares_moment=spares_moment)
        await self._replicas.checkpoint_log_starts()
        for item in items:
            await self._give_up(item)
        return [item.text for item in items]

    async def free_moments(self, shown: Shown | None) -> list[str]:
        """Give up only the old moments."""
        items, _ = await self._old_moments(shown)
        for item in items:
            await self._give_up(item)
        return []

    # --- Finding ---

    async def _items(self, shown: Shown | None, *, spares_moment: bool = False) -> tuple[list[_Item], Moment | None]:
        """Return what to give up, and the oldest moment that stays.

        The moments come first, so that none is left whose records are gone, except the newest.
        """
        archive = self._archive
        await self._require_own()
        await archive.topic.sync()
        items, kept = await self._old_moments(shown)
        if spares_moment and kept is None:
            return [], None
        if archive.claim.is_keeper:
            topics = await self._deleted_topics(kept if spares_moment else None)
            items += [item for item in topics if shown is None or item.topic_id in shown.topics]
        cuts = {} if kept is None else kept.cuts_by_partition()
        listings = await list_copies(archive.store)
        heads = {} if kept is None else await self._first_heads(kept, given_up={key for item in items for key in item.keys})
        for partition in list(self._replicas.hosted()):
            if (copy := self._copies.of(partition)) is not None:
                led = copy.led
                key = (led.name.topic_id, led.name.partition)
                cut = cuts.get(key)
                start_offset = led.partition.log.earliest_offset
                if spares_moment:
                    start_offset = min(start_offset, 0 if cut is None else cut.start_offset)
                if shown is not None:
                    start_offset = min(start_offset, shown.end_offsets.get(led.name, 0))
                items += self._deleted_segments(led, start_offset)
                # A copy that no moment has yet may be needed by one that is under way.
                if not spares_moment or key in heads:
                    # Without its head, nothing tells which pieces of a copy are needed. All stay.
                    with suppress(ObjectDamaged, ObjectMissing):
                        items += await self._old_pieces(led, listings.get(led.name, {}), heads.get(key), start_offset, shown)
            await asyncio.sleep(0)
        return items, kept

    async def _old_moments(self, shown: Shown | None) -> tuple[list[_Item], Moment | None]:
        """Return what to give up, and the oldest moment that stays.

        That is the first one since the preview that needs nothing of it, so that a later mistake
        can still be undone. Otherwise it is the newest one that can be read.
        """
        moments = await list_moments(self._archive.store)
        for place, moment_id in enumerate(moments):
            if shown is not None and (shown.newest_moment is None or moment_id >= shown.newest_moment):
                with suppress(ObjectDamaged, ObjectMissing):
                    kept = await read_moment(self._archive.store, moment_id)
                    if not shown.is_needed_by(kept):
                        return _giving_up(moments[:place] + await self._needing(shown, moments[place + 1 : -1])), kept
        for place in reversed(range(len(moments))):
            with suppress(ObjectDamaged):
                kept = await read_moment(self._archive.store, moments[place])
                return _giving_up(moments[:place]), kept
        return [], None

    async def _needing(self, shown: Shown, moments: Sequence[MomentId]) -> list[MomentId]:
        """A moment that was under way during the preview may have a partition that the one before it lacks."""
        found: list[MomentId] = []
        for moment_id in moments:
            with suppress(ObjectDamaged, ObjectMissing):
                if shown.is_needed_by(await read_moment(self._archive.store, moment_id)):
                    found.append(moment_id)
        return found

    async def _first_heads(self, kept: Moment, *, given_up: set[str]) -> dict[tuple[TopicId, int], Stamp]:
        """Return the oldest head of each copy that this moment has, or a later one whose key is not `given_up`."""
        heads = {(cut.topic_id, cut.partition): cut.head for cut in kept.cuts if cut.head is not None}
        for moment_id in await list_moments(self._archive.store):
            if moment_id > kept.id and moment_id.key not in given_up:
                with suppress(ObjectDamaged, ObjectMissing):
                    for cut in (await read_moment(self._archive.store, moment_id)).cuts:
                        if cut.head is not None:
                            heads.setdefault((cut.topic_id, cut.partition), cut.head)
        return heads

    async def _deleted_topics(self, spared: Moment | None) -> list[_Item]:
        """A topic that was deleted while the store was full has no note yet.

        A note goes last. A restore would take the objects that are left without it for a new topic.
        """
        store, image = self._archive.store, self._metadata.image
        notes = await note_keys(store)
        noted = {topic_id for topic_id, keys in notes.items() if await self._is_deleted(keys[0], spared)}
        keys: dict[tuple[TopicName, TopicId], list[str]] = defaultdict(list)
        sizes: dict[TopicId, int] = defaultdict(int)
        count = 0
        async for stored in store.list(""):
            if (topic := topic_of(stored.key.removeprefix(COPIES))) is not None:
                _, topic_id = topic
                is_deleted = topic_id in noted or (spared is None and topic_id in image.deletions)
                if is_deleted and topic_id not in image.topic_names:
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
            )
            for name, topic_id in sorted(keys)
        ]

    async def _is_deleted(self, note_key: str, before: Moment | None) -> bool:
        """A topic that is only missing, as after a partial restore, stays for ever."""
        try:
            head = (await read_note(self._archive.store, note_key)).head
        except (ObjectDamaged, ObjectMissing):
            return False
        if before is None:
            return head.is_deleted
        deletion = (head.stamp.generation, head.stamp.offset)
        return head.is_deleted and deletion <= (before.id.generation, before.metadata_offset)

    def _deleted_segments(self, led: Led, start_offset: Offset) -> list[_Item]:
        finished = self._archive.topic.catalog.of(led.name).finished
        early = takewhile(lambda segment: segment.start_offset < start_offset, finished)
        segments = [segment for segment in early if segment.end_offset <= start_offset]
        if not segments:
            return []
        size = size_text(sum(segment.size_bytes for segment in segments))
        end_offset = max(segment.end_offset for segment in segments)
        offsets = f"{segments[0].start_offset} to {end_offset - 1}"
        text = f"the deleted records of {led.name}, offsets {offsets} ({size})"
        is_allowed = partial(_is_sure, led)
        return [_Item(text=text, name=led.name, segments=segments, end_offset=end_offset, is_allowed=is_allowed)]

    async def _old_pieces(self, led: Led, listing: Listing, first_head: Stamp | None, start_offset: Offset, shown: Shown | None) -> list[_Item]:
        """Find the objects of a copy that only old moments need, and the pieces with only deleted records."""
        stamps = head_stamps(listing)
        if not stamps:
            return []
        # A broker that has started on a full store has not read its head yet.
        kept = newest = led.head or await get_head(self._archive.store, led.name, stamps[0])
        if first_head is not None and first_head < newest.stamp:
            kept = await get_head(self._archive.store, led.name, first_head)
        named = {*kept.named(), *newest.named()}
        needless: set[Stamp] = {stamp for stamp, _ in listing if stamp < kept.stamp} - named
        deleted = [piece for piece in (*kept.pieces, *newest.pieces) if piece.end_offset <= start_offset]
        needless |= {piece.stamp for piece in deleted}
        if shown is not None:
            needless &= shown.stamps.get(led.name, set())
        objects = [(stamp, suffix) for stamp, suffix in sorted(listing) if stamp in needless]
        if not objects:
            return []
        size = size_text(sum(listing[each] for each in objects))
        heads = [copy_key(led.name, stamp) + suffix for stamp, suffix in objects if suffix == HEAD]
        rest = [copy_key(led.name, stamp) + suffix for stamp, suffix in objects if suffix != HEAD]
        text = f"the deleted and replaced records of {led.name} ({size})"
        return [
            _Item(
                text=text,
                keys=heads,
                later_keys=rest,
                name=led.name,
                stamps=needless,
                end_offset=max((piece.end_offset for piece in deleted), default=0),
                is_allowed=partial(_is_sure, led),
            )
        ]

    # --- Deleting ---

    async def _require_own(self) -> None:
        """A full store takes no renewal of the claim, so this does not wait for one."""
        if self._archive.settings.archive_read_only:
            raise StoreError("archive.read.only is set")
        await self._archive.claim.own_link(must_be_witnessed=False)

    async def _require_allowed(self, item: _Item) -> None:
        await self._require_own()
        if not item.is_allowed():
            raise StoreError("a partition has got another leader meanwhile: try again")

    async def _give_up(self, item: _Item) -> None:
        archive, name = self._archive, item.name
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
            await self._require_own()  # A drive that is not mounted has no objects either.
            await self._removals.forget(name, some)


def _fitting(items: list[_Item]) -> list[_Item]:
    """Return as many items as one preview can show."""
    size_bytes = 0
    for count, item in enumerate(items):
        size_bytes += len(item.text) + len('"",')
        if size_bytes > PREVIEW_BYTES_MAX:
            return items[:count]
    return items


def _is_sure(led: Led) -> bool:
    return led.is_sure


def _giving_up(old: Sequence[MomentId]) -> list[_Item]:
    if not old:
        return []
    times = f"from {iso_time(old[0].time_ms)} to {iso_time(old[-1].time_ms)}"
    return [_Item(text=f"{counted(len(old), 'moment')} {times}", keys=[each.key for each in old])]
