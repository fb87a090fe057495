"""Reads the heads of a backup.

A head lists the pieces that make up a log, and holds no records. So a head that is missing or
damaged can be rebuilt from the manifests of the pieces.

Each coroutine raises StoreError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing
from raftlog.node.core.archive.backups import Head, Listing, Piece, Stamp, backup_key, head_stamps
from raftlog.node.core.archive.objects import MANIFEST, Manifest
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.storage.archive.archived_backups import get_head
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited
from raftlog.ops.restore.sources import Source


class Heads:
    """The heads of one partition's backup.

    `stamps` names the listed heads, oldest first. `notice` gets a line for each head that must be
    rebuilt.
    """

    def __init__(
        self,
        store: ObjectStore,
        name: ArchiveName,
        listing: Listing,
        *,
        notice: Callable[[str], None],
    ) -> None:
        self.stamps = head_stamps(listing)[::-1]
        self._store = store
        self._name = name
        self._notice = notice
        self._pieces = sorted(
            (stamp for stamp, suffix in listing if suffix == MANIFEST), reverse=True
        )

    async def get(self, stamp: Stamp) -> Head | None:
        try:
            return await get_head(self._store, self._name, stamp)
        except (ObjectMissing, ObjectDamaged) as error:
            self._notice(str(error))
            return await self._rebuild(stamp)

    async def after_last(self) -> Head | None:
        """Return a head for the pieces that are newer than all heads, or None.

        Such pieces may be from an interrupted upload. So call this only if a broker's report proves
        that they had a head.
        """
        if not self._pieces or (self.stamps and self.stamps[-1] > self._pieces[0]):
            return None
        self._notice("the newest head of its copy is missing")
        last = self._pieces[0]
        return await self._rebuild(last._replace(counter=last.counter + 1))

    async def before(self, stamp: Stamp | None) -> list[Head]:
        """Return the intact heads before `stamp`, or all if it is None, newest first."""
        found = []
        for older in reversed(self.stamps):
            with suppress(ObjectMissing, ObjectDamaged):
                if stamp is None or older < stamp:
                    found.append(await get_head(self._store, self._name, older))
        return found

    async def _rebuild(self, stamp: Stamp) -> Head | None:
        """Rebuild a head from the pieces that were uploaded before it, or return None.

        Begin with the newest piece, and add each older one that ends where the chain starts. Other
        pieces are skipped, because a newer piece replaces the older ones that it overlaps.
        """
        found: list[tuple[Stamp, RemoteSegment]] = []
        start_offset = None
        older = (
            each for each in self._pieces if each < stamp and each.generation == stamp.generation
        )
        for piece in older:
            segment = await self._described(piece)
            if segment is not None and start_offset in (None, segment.end_offset):
                found.append((piece, segment))
                start_offset = segment.start_offset
        if not found:
            return None

        found.reverse()
        epochs = EpochCache()
        for _, segment in found:
            for entry in segment.epochs:
                epochs.assign(*entry)
        _, first = found[0]
        _, last = found[-1]
        return Head(
            stamp=stamp,
            start_offset=first.start_offset,
            end_offset=last.end_offset,
            epochs=tuple(epochs.entries()),
            pieces=tuple(
                Piece(piece, segment.start_offset, segment.end_offset, segment.size_bytes)
                for piece, segment in found
            ),
            complete_ms=0,
            cut_ms=last.started_ms,
            renewed_ms=first.started_ms,
        )

    async def _described(self, piece: Stamp) -> RemoteSegment | None:
        with suppress(ObjectMissing, ObjectDamaged, ValueError):
            content = await get_limited(
                self._store, backup_key(self._name, piece) + MANIFEST, MANIFEST_BYTES_MAX
            )
            _, segment = Manifest.parse(content).described()
            return segment
        return None


def sources_of(name: ArchiveName, head: Head, epochs: EpochCache) -> Iterator[Source]:
    """Yield the pieces of a head, as far as their leader epochs agree with `epochs`.

    The sources are adjacent. A gap between two pieces comes from compaction, and is not a loss.
    """
    as_segment = RemoteSegment(b"", head.start_offset, head.end_offset, 0, 0, 0, head.epochs)
    end_offset = (
        as_segment.agreed_end(epochs, head.start_offset) if head.epochs else head.end_offset
    )
    start_offset = head.start_offset
    for piece in head.pieces:
        yield Source(
            backup_key(name, piece.stamp),
            min(start_offset, piece.start_offset),
            min(piece.end_offset, end_offset),
            piece.size_bytes,
            is_piece=True,
        )
        start_offset = piece.end_offset
    if start_offset < end_offset:
        yield Source(None, start_offset, end_offset, size_bytes=0, is_piece=True)
