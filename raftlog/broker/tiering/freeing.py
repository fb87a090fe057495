"""Makes room in the archive on the operator's order: gives up old moments, deleted topics and deleted records.

Usually each deletion follows a write that tells a later restore about it. A full store takes no
write, so this deletes first, and the regular work tells afterwards. The command first spares all
that the newest moment needs. If that is not enough, this moment lacks what was deleted from the
cluster after it, until the next one is recorded.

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
from raftlog.broker.tiering.removals import SEGMENTS_PER_STEP, Removals
from raftlog.core.tiering import records
from raftlog.core.tiering.copies import COPIES, HEAD, Listing, Stamp, copy_key, head_stamps
from raftlog.core.tiering.moments import Cut, Moment, MomentId
from raftlog.core.tiering.objects import key_of, topic_of
from raftlog.core.tiering.segments import RemoteName, RemoteSegment, SegmentState
from raftlog.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.ids import Offset, TopicId, TopicName
from raftlog.storage.archived_cluster import note_keys, read_note
from raftlog.storage.archived_copies import get_head, list_copies
from raftlog.storage.archived_moments import list_moments, read_moment
from raftlog.text.display import counted, iso_time, size_text

KEYS_PER_STEP: Final = 1000


@dataclass(kw_only=True)
class _Item:
    """One thing to give up. A store deletes the `keys` in any order, and the rest follows."""

    text: str
    keys: list[str] = field(default_factory=list)
    later_keys: list[str] = field(default_factory=list)
    name: RemoteName | None = None
    segments: Sequence[RemoteSegment] = ()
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

    async def preview(self) -> list[str]:
        """Return a line for each thing that `free` would give up."""
        return [item.text for item in await self._items(with_moments=self._archive.claim.is_keeper)]

    async def free(self, *, spares_moment: bool = False) -> list[str]:
        """Give up all that `preview` names, and return its lines.

        With `spares_moment`, all that the newest moment needs stays. The first broker that gets
        the order gives up the old moments, because it deletes records of theirs.
        """
        items = await self._items(with_moments=True, spares_moment=spares_moment)
        await self._replicas.checkpoint_log_starts()
        for item in items:
            await self._give_up(item)
        return [item.text for item in items]

    async def free_moments(self) -> list[str]:
        """Give up only the moments before the newest one."""
        items, _ = await self._old_moments()
        for item in items if self._archive.claim.is_keeper else ():
            await self._give_up(item)
        return []

    # --- Finding ---

    async def _items(self, *, with_moments: bool, spares_moment: bool = False) -> list[_Item]:
        """The moments come first, so that none is left whose records are gone, except the newest."""
        archive = self._archive
        await self._require_own()
        await archive.topic.sync()
        old_moments, kept = await self._old_moments()
        if spares_moment and kept is None:
            return []
        items = old_moments if with_moments else []
        if archive.claim.is_keeper:
            items += await self._deleted_topics(kept if spares_moment else None)
        cuts = {} if kept is None else kept.cuts_by_partition()
        listings = await list_copies(archive.store)
        for partition in list(self._replicas.hosted()):
            if (copy := self._copies.of(partition)) is not None:
                led = copy.led
                cut = cuts.get((led.name.topic_id, led.name.partition))
                start_offset = led.partition.log.earliest_offset
                if spares_moment:
                    start_offset = min(start_offset, 0 if cut is None else cut.start_offset)
                items += self._deleted_segments(led, start_offset)
                # Without its head, nothing tells which pieces of a copy are needed. All stay.
                with suppress(ObjectDamaged, ObjectMissing):
                    items += await self._old_pieces(led, listings.get(led.name, {}), cut, start_offset)
            await asyncio.sleep(0)
        return items

    async def _old_moments(self) -> tuple[list[_Item], Moment | None]:
        """Return what to give up, and the moment that stays: the newest one that can be read."""
        moments = await list_moments(self._archive.store)
        for place in reversed(range(len(moments))):
            with suppress(ObjectDamaged):
                kept = await read_moment(self._archive.store, moments[place])
                return _giving_up(moments[:place]), kept
        return [], None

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
        return [_Item(text=text, name=led.name, segments=segments, is_allowed=is_allowed)]

    async def _old_pieces(self, led: Led, listing: Listing, cut: Cut | None, start_offset: Offset) -> list[_Item]:
        """Find the objects of a copy that only old moments need, and the pieces with only deleted records."""
        stamps = head_stamps(listing)
        if not stamps:
            return []
        # A broker that has started on a full store has not read its head yet.
        kept = newest = led.head or await get_head(self._archive.store, led.name, stamps[0])
        if cut is not None and cut.head is not None and cut.head < newest.stamp:
            kept = await get_head(self._archive.store, led.name, cut.head)
        named = {*kept.named(), *newest.named()}
        needless: set[Stamp] = {stamp for stamp, _ in listing if stamp < kept.stamp} - named
        for piece in (*kept.pieces, *newest.pieces):
            if piece.end_offset <= start_offset:
                needless.add(piece.stamp)
        objects = [(stamp, suffix) for stamp, suffix in sorted(listing) if stamp in needless]
        if not objects:
            return []
        size = size_text(sum(listing[each] for each in objects))
        heads = [copy_key(led.name, stamp) + suffix for stamp, suffix in objects if suffix == HEAD]
        rest = [copy_key(led.name, stamp) + suffix for stamp, suffix in objects if suffix != HEAD]
        text = f"the deleted and replaced records of {led.name} ({size})"
        return [_Item(text=text, keys=heads, later_keys=rest, is_allowed=partial(_is_sure, led))]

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


def _is_sure(led: Led) -> bool:
    return led.is_sure


def _giving_up(old: Sequence[MomentId]) -> list[_Item]:
    if not old:
        return []
    times = f"from {iso_time(old[0].time_ms)} to {iso_time(old[-1].time_ms)}"
    return [_Item(text=f"{counted(len(old), 'moment')} {times}", keys=[each.key for each in old])]
