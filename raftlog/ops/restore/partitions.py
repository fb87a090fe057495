"""Decides which offsets one restored partition has, and where its records come from.

The partition starts at its start offset of the restore point, and has all records of the restore
point. Later records follow with --keep-later. Remote segments stay in the archive as long as
they are intact and contiguous. All other records are downloaded, from any object that has them.

`_Chooser.run` has the steps:

1. Choose the history of the log: its leader epochs and its end.
2. Decide which offsets the log must have, from the cut, the heads, the manifests and the reports.
3. Find the records of those offsets.

Step 2 comes before step 3 on purpose. A missing object then shows as a hole in the range, and can't
be mistaken for records that retention has deleted.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Literal, NamedTuple

from raftlog.base.environment import ObjectStore
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.base.text.display import counted
from raftlog.node.core.archive.backups import Head, Listing, Stamp
from raftlog.node.core.archive.objects import key_of
from raftlog.node.core.archive.progress import PartitionPosition
from raftlog.node.core.archive.restore_points import Cut, RestorePointId
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment
from raftlog.node.core.archive.takes import Take
from raftlog.node.core.controller.recovery import EPOCHS_SKIPPED
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.ops.restore.downloads import Download, Downloads, Wanted
from raftlog.ops.restore.heads import Heads, sources_of
from raftlog.ops.restore.histories import History, joined, overlaid
from raftlog.ops.restore.segments import Described, Lineage, Segments
from raftlog.ops.restore.sources import Source
from raftlog.ops.restore.transactions import ArchivedEnd


class Kind(NamedTuple):
    """How a topic is restored."""

    is_tiered: bool  # In the new cluster.
    is_excluded: bool
    is_kept: bool  # False if its downloads are only checked.
    tombstones_ms: int | None = None  # `delete.retention.ms`, if it is compacted.
    is_only_checked: bool = False  # Only the losses matter, so no intact object is read twice.


class Goal(NamedTuple):
    """The point to which a partition is restored.

    Without a cut, that is its last archived state.
    """

    restore_point: RestorePointId | None = None
    cut: Cut | None = None
    keeps_later: bool = True  # The records after the cut are restored, too.
    position: PartitionPosition | None = None  # From the last report of its leader.
    take: Take | None = None  # After `archive.claim=take`, it identifies the clone's segments.


@dataclass(slots=True)
class RestoredPartition:
    """A partition's log from `start_offset` to `end_offset`, before the restore appends to it."""

    name: ArchiveName
    segments: Segments
    position: PartitionPosition | None
    is_excluded: bool = False
    restore_point_end: Offset | None = None  # Where it ended at the restore point.
    lineage: Lineage | None = None  # The first part of the log, which stays in the archive.
    download: Download | None = None  # The rest, which goes to the disks.
    head: Head | None = None  # The newest head that is used.
    # The remote segments that the new cluster adopts. Its retention deletes them later.
    handed_over: list[Described] = field(default_factory=list)
    start_offset: Offset = 0
    end_offset: Offset = 0
    complete_ms: int = 0  # It has all that was committed at this time. 0: unknown.
    # The highest leader epoch in the archive, including the records that are left out.
    epoch_max: LeaderEpoch = NO_LEADER_EPOCH
    losses: list[str] = field(default_factory=list)  # Why it lacks records that were archived.
    notices: list[str] = field(default_factory=list)

    @property
    def batches(self) -> Iterable[bytes]:
        return () if self.download is None else self.download

    @property
    def source(self) -> Literal["excluded", "tiered", "copy", "tiered and copy", "empty"]:
        if self.is_excluded:
            return "excluded"
        used = [] if self.download is None else self.download.used
        has_pieces = any(source.is_piece for source in used)
        if self.lineage is not None or not all(source.is_piece for source in used):
            return "tiered and copy" if has_pieces else "tiered"
        return "copy" if has_pieces else "empty"

    @property
    def lost_count(self) -> int | None:
        """The offsets after its end that are known to have been committed.

        None if no broker has reported on it.
        """
        if self.position is None or self.is_excluded:
            return None
        return max(0, self.position.high_watermark - self.end_offset)

    @property
    def unused_keys(self) -> list[str]:
        """The keys of the segments that are not handed over, without their suffixes."""
        return sorted(
            self.segments.keys - {key_of(self.name, each.segment) for each in self.handed_over}
        )

    def archived_end(self) -> ArchivedEnd:
        uploads_ms = [
            each.segment.started_ms
            for each in self.segments.whole
            if each.segment.start_offset < self.end_offset
        ]
        cut_ms = max([*uploads_ms, 0 if self.head is None else self.head.cut_ms])
        if self.download is not None:
            return ArchivedEnd(self.download.producers, self.complete_ms, cut_ms)
        producers = ProducerStates() if self.lineage is None else self.lineage.producers()
        return ArchivedEnd(producers, self.complete_ms, cut_ms)

    def empty_at(self, offset: Offset) -> None:
        self.lineage = self.download = None
        self.start_offset = self.end_offset = offset


async def choose(
    store: ObjectStore,
    downloads: Downloads,
    segments: Segments,
    listing: Listing,
    kind: Kind,
    goal: Goal,
) -> RestoredPartition:
    """Return a partition whose local records are downloaded. Raises StoreError."""
    return await _Chooser(store, downloads, segments, listing, kind, goal).run()


class LaterRecords(NamedTuple):
    """What the archive has of a partition after its cut."""

    partition: RestoredPartition  # As with --keep-later, but without records until `download`.
    offsets: range
    uploads_ms: list[int]  # When objects with these offsets were uploaded.
    download: Callable[[Offset], Awaitable[None]]  # Gets the records from this offset on.


async def find_later(
    store: ObjectStore,
    downloads: Downloads,
    segments: Segments,
    listing: Listing,
    kind: Kind,
    goal: Goal,
) -> LaterRecords:
    """Return what a goal that keeps later records has after its cut. Raises StoreError."""
    kind = kind._replace(is_tiered=False, is_kept=True)
    return await _Chooser(store, downloads, segments, listing, kind, goal).find_later()


class _Chooser:
    """Fills in one RestoredPartition."""

    def __init__(
        self,
        store: ObjectStore,
        downloads: Downloads,
        segments: Segments,
        listing: Listing,
        kind: Kind,
        goal: Goal,
    ) -> None:
        self._found = RestoredPartition(segments.name, segments, goal.position, kind.is_excluded)
        # Missing or damaged objects. They count as losses only if records are lost.
        self._problems: list[str] = []
        self._heads = Heads(store, segments.name, listing, notice=self._problems.append)
        self._downloads = downloads
        self._segments = segments
        self._listing = listing
        self._kind = kind
        self._goal = goal
        # A leader after the restore point has lost records of the restore point.
        self._has_diverged = False
        # The former cluster has deleted the records below this offset, perhaps after the restore
        # point.
        self._deleted_end: Offset = 0

    async def run(self) -> RestoredPartition:
        history, heads = await self._decide()
        if not self._found.is_excluded:
            await self._find_records(history, heads, self._found.start_offset)
        return self._found

    async def find_later(self) -> LaterRecords:
        found = self._found
        history, heads = await self._decide()
        offsets = range(max(found.start_offset, found.restore_point_end or 0), found.end_offset)
        restore_point = self._goal.restore_point
        generation = 0 if restore_point is None else restore_point.generation
        uploads = [
            *((head.cut_ms, head.end_offset) for head in heads),
            *(
                (segment.started_ms, segment.end_offset)
                for segment in self._segments.described(generation=generation)
            ),
        ]
        uploads_ms = [time_ms for time_ms, end_offset in uploads if end_offset - 1 in offsets]
        found.complete_ms = self._complete_ms()
        return LaterRecords(found, offsets, uploads_ms, partial(self._find_records, history, heads))

    async def _decide(self) -> tuple[History, list[Head]]:
        """Take steps 1 and 2. Return the history of the log, and the heads to use."""
        found = self._found
        position = self._goal.position
        stamp_epochs = (stamp.leader_epoch for stamp, _ in self._listing)
        found.epoch_max = max(
            self._segments.epoch_max,
            *stamp_epochs,
            NO_LEADER_EPOCH if position is None else position.leader_epoch,
        )

        # 1. Choose the history of the log.
        heads = await self._read_heads()
        history = await self._choose_history(heads)
        found.epoch_max = max(found.epoch_max, history.last_epoch)
        if (
            position is not None
            and position.leader_epoch // EPOCHS_SKIPPED < history.last_epoch // EPOCHS_SKIPPED
        ):
            # The report is older than an earlier restore, which has reused its offsets for other
            # records. Each restore skips EPOCHS_SKIPPED leader epochs or more, which shows this.
            found.position = None

        # 2. Decide which offsets it must have.
        if found.is_excluded:
            self._leave_empty(history)
        else:
            self._set_range(history, heads)
        return history, heads

    async def _find_records(
        self, history: History, heads: Sequence[Head], start_offset: Offset
    ) -> None:
        """Take step 3, from an offset on. Each offset that no object has is a loss."""
        found = self._found
        found.start_offset = start_offset
        await self._fill(history.epochs(), heads)
        found.head = heads[-1] if heads else None
        found.complete_ms = self._complete_ms()
        self._report_problems()

    def _report_problems(self) -> None:
        """Name the damaged objects: as the causes of a loss, or as notices if nothing is lost."""
        found = self._found
        # After a loss, the start may have moved past the damaged segments.
        first_offset = 0 if found.losses else found.start_offset
        problems = dict.fromkeys([*self._problems, *self._segments.problems_from(first_offset)])
        if found.losses:
            found.losses += problems
        else:
            found.notices += problems

    def _leave_empty(self, history: History) -> None:
        """Start an excluded partition at its highest known offset, so that no offset is reused."""
        position = self._found.position
        cut = self._goal.cut
        ends = (
            history.end_offset,
            0 if position is None else position.high_watermark,
            0 if cut is None else cut.end_offset,
        )
        self._found.empty_at(max(ends))

    # --- Which log ---

    async def _read_heads(self) -> list[Head]:
        """Return the heads to use, oldest first.

        With a cut, these are the head of the restore point and, if later records are kept, the
        later ones. Without a cut, it is the newest head.
        """
        goal = self._goal
        heads = [
            head
            for stamp in self._wanted_heads()
            if (head := await self._heads.get(stamp)) is not None
        ]
        known_end = max(
            [0 if goal.cut is None else goal.cut.end_offset, *(head.end_offset for head in heads)]
        )
        # If the leader has reported more records than all objects show, the newest head is lost.
        if (
            goal.keeps_later
            and goal.position is not None
            and goal.position.archived_end > max(known_end, self._segments.end_offset)
        ):
            rebuilt = await self._heads.after_last()
            if rebuilt is not None:
                heads.append(rebuilt)

        # A head from before a take may belong to the clone. Prefer segments, if there are any.
        if (
            goal.cut is None
            and heads
            and goal.take is not None
            and heads[-1].stamp.generation < goal.take.generation
        ):
            if self._segments.whole:
                return []
            self._found.losses.append(
                "its copy is from before archive.claim=take, "
                "and may have the records of the other cluster"
            )
        return heads

    def _wanted_heads(self) -> list[Stamp]:
        cut = self._goal.cut
        restore_point = self._goal.restore_point
        if cut is None or restore_point is None:
            return self._heads.stamps[-1:]
        stamps = []
        if cut.head is not None and cut.is_copied and cut.start_offset < cut.end_offset:
            stamps.append(cut.head)
        if self._goal.keeps_later:
            # The heads of earlier owners may have records that a restore has cut off.
            own = (
                stamp
                for stamp in self._heads.stamps
                if stamp.generation >= restore_point.generation
            )
            stamps += (stamp for stamp in own if cut.head is None or stamp > cut.head)
        return stamps

    async def _choose_history(self, heads: Sequence[Head]) -> History:
        """Return the restore point's history, extended by the best later one that contains it.

        A later history that lacks records of the restore point is never used, because the group
        offsets of the restore point rely on those records.
        """
        cut = self._goal.cut
        restore_point = self._goal.restore_point
        at_restore_point = History((), 0) if cut is None else History(cut.epochs, cut.end_offset)
        if not self._goal.keeps_later:
            return at_restore_point

        generation = 0 if cut is None or restore_point is None else restore_point.generation
        # A head has the epochs of the whole log, and so have the indexes of an intact segment.
        candidates = [History(head.epochs, head.end_offset) for head in heads]
        of_segments = await self._segments.newest_history(
            generation=generation, base=at_restore_point
        )
        if of_segments is not None:
            candidates.append(of_segments)
        fitting = [each for each in candidates if each.continues(at_restore_point)]
        later = max(fitting, key=lambda each: each.rank, default=at_restore_point)
        self._deleted_end = later.start_offset if later is not at_restore_point else 0

        # A damaged segment has only its own epochs. It must still extend the log, or its loss would
        # go unnoticed.
        damaged = self._segments.damaged_ranges(generation=generation)
        for last in sorted(damaged, key=lambda each: each.rank):
            if last.rank > later.rank and last.continues(at_restore_point):
                later = overlaid(later, last)

        segments = self._segments.described(generation=generation)
        known = [*candidates, *(History(each.epochs, each.end_offset) for each in segments)]
        rejected = (each for each in known if not each.continues(at_restore_point))
        self._has_diverged = bool(at_restore_point.entries) and any(
            each.last_epoch > later.last_epoch for each in rejected
        )
        return joined(at_restore_point, later, [each.entries for each in known])

    def _set_range(self, history: History, heads: Sequence[Head]) -> None:
        """Set the offsets that the log must have.

        It starts at the start of the cut, or else at the last known log start offset. It ends where
        the history ends, or where the leader has reported that the archive ends.
        """
        found = self._found
        cut = self._goal.cut
        position = self._found.position
        if cut is None and heads and not (self._kind.is_tiered and self._segments.whole):
            self._deleted_end = max(self._deleted_end, heads[-1].start_offset)
        elif cut is None:
            # A backup has only the records that were on the disk. Segments may start earlier.
            self._deleted_end = min(self._deleted_end, self._segments.known_start)
        found.end_offset = history.end_offset
        if position is not None:
            self._deleted_end = max(self._deleted_end, position.start_offset)
            # The newest objects may all be gone. Only the report then shows that loss.
            if (
                self._goal.keeps_later
                and position.leader_epoch >= history.last_epoch
                and not self._has_diverged
            ):
                found.end_offset = max(found.end_offset, position.archived_end)
        found.start_offset = self._deleted_end if cut is None else cut.start_offset
        found.end_offset = max(found.end_offset, found.start_offset)
        found.restore_point_end = None if cut is None else cut.end_offset
        self._report_other_histories(history)

    def _report_other_histories(self, history: History) -> None:
        """Add a notice if archived records are left out because their history has diverged."""
        found = self._found
        if self._has_diverged:
            found.notices.append(
                "after the restore point, a leader has lost records of it. They are restored, "
                "and that leader's later records are left out"
            )
            return
        if self._goal.cut is not None:
            return
        if others := self._segments.disagreeing(history.epochs(), found.start_offset):
            offsets = f"{others.start} to {others.stop - 1}"
            found.notices.append(
                f"the archive also has other records at the offsets {offsets}, "
                "which a later leader did not have. They are left out"
            )

    # --- Its records ---

    async def _fill(self, epochs: EpochCache, heads: Sequence[Head]) -> None:
        """Leave the first records in their remote segments if possible, and download the rest."""
        found = self._found
        kind = self._kind
        segments = self._segments
        await segments.verify(start_offset=found.start_offset, end_offset=found.end_offset)
        heads = _without_outdated(heads, kind.tombstones_ms)
        # The first source of an offset wins. The head of the restore point comes first, because
        # later heads may be more compacted.
        sources = [source for head in heads for source in sources_of(found.name, head, epochs)]
        sources += segments.sources(epochs, end_offset=found.end_offset)

        holes = []
        if kind.is_tiered:
            if self._missing_start(sources):
                sources += await self._spares(heads, epochs)
            # Start after a hole at the beginning, so that the later segments need no download.
            if hole := self._missing_start(sources):
                holes.append(hole)
                found.start_offset = hole.stop
            found.lineage = await segments.lineage(
                epochs, start_offset=found.start_offset, end_offset=found.end_offset
            )

        local_offset = (
            found.start_offset if found.lineage is None else found.lineage.last.end_offset
        )
        if local_offset < found.end_offset:
            holes += await self._download(local_offset, epochs, heads, sources)

        found.losses += self._losses(holes)
        if self._goal.keeps_later:
            found.losses += segments.unknown_ends(found.end_offset)
        if kind.is_tiered:
            found.handed_over = [
                each for each in segments.whole if self._is_handed_over(each.segment, local_offset)
            ]

    async def _download(
        self,
        start_offset: Offset,
        epochs: EpochCache,
        heads: Sequence[Head],
        sources: Sequence[Source],
    ) -> list[range]:
        """Download the log from an offset to its end, and return its holes."""
        found = self._found
        kind = self._kind
        needed = [source for source in sources if source.end_offset > start_offset]
        wanted = Wanted(
            start_offset=start_offset,
            end_offset=found.end_offset,
            epochs=epochs,
            sources=needed,
            spares=lambda: self._spares(heads, epochs),
            after=found.lineage,
        )
        if kind.is_only_checked:
            download = await self._downloads.check(wanted)
        else:
            download = await self._downloads.get(found.name, wanted, is_kept=kind.is_kept)
        found.download = download
        self._problems += download.problems
        self._fit_to(download)
        has_used_spares = not set(needed).issuperset(download.used)
        if kind.tombstones_ms is not None and has_used_spares:
            found.losses.append(
                "some of its records come from an older copy, "
                "so keys that were deleted since then may be back"
            )
        return download.holes

    def _missing_start(self, sources: Sequence[Source]) -> range:
        """Return the offsets before the first source."""
        found = self._found
        starts = [
            source.start_offset for source in sources if source.end_offset > found.start_offset
        ]
        first_offset = min(
            (start for start in starts if start < found.end_offset), default=found.start_offset
        )
        return range(found.start_offset, first_offset)

    async def _spares(self, heads: Sequence[Head], epochs: EpochCache) -> list[Source]:
        """Return the pieces of older heads, as a fallback for missing or damaged objects.

        These pieces may have been merged since, or replaced by segments.
        """
        take = self._goal.take
        older = await self._heads.before(heads[0].stamp if heads else None)
        own = (head for head in older if take is None or head.stamp.generation >= take.generation)
        return list(
            dict.fromkeys(
                source for head in own for source in sources_of(self._found.name, head, epochs)
            )
        )

    def _fit_to(self, download: Download) -> None:
        """Shrink the log, so that it neither starts nor ends with a hole."""
        found = self._found
        found.end_offset = download.end_offset
        if (
            found.lineage is None
            and download.holes
            and download.holes[0].start == found.start_offset < found.end_offset
        ):
            found.start_offset = download.holes[0].stop
        if not download.ages and not download.used:
            found.download = None
            found.end_offset = (
                found.start_offset if found.lineage is None else found.lineage.last.end_offset
            )

    def _losses(self, holes: Iterable[range]) -> Iterator[str]:
        """Name the holes.

        Records that were written and deleted after the restore point are no loss.
        """
        found = self._found
        for hole in holes:
            is_later = found.restore_point_end is not None and hole.start >= found.restore_point_end
            start_offset = max(hole.start, self._deleted_end) if is_later else hole.start
            if start_offset < hole.stop:
                yield f"the archive lacks the offsets {start_offset} to {hole.stop - 1}"
        if found.download is not None and found.download.aborted_count:
            found.notices.append(
                f"the restore aborts {counted(found.download.aborted_count, 'transaction')} "
                "that may reach into a gap"
            )

    def _is_handed_over(self, segment: RemoteSegment, local_offset: Offset) -> bool:
        """Return True if the new cluster may rely on a remote segment.

        This includes segments whose records were downloaded, unless the download has added abort
        markers at a hole. The indexes of later segments do not contain those markers.
        """
        download = self._found.download
        is_same = download is None or not download.aborted_count
        return segment.end_offset <= (self._found.end_offset if is_same else local_offset)

    def _complete_ms(self) -> int:
        """Return the time up to which the log is known to have all committed records, or 0."""
        found = self._found
        restore_point = self._goal.restore_point
        times_ms = [0]
        if (
            restore_point is not None
            and found.restore_point_end is not None
            and found.restore_point_end <= found.end_offset
        ):
            times_ms.append(restore_point.time_ms)
        if (
            found.position is not None
            and found.position.archived_end <= found.end_offset
            and self._goal.keeps_later
        ):
            times_ms.append(found.position.complete_ms)
        if (
            found.head is not None
            and found.head.end_offset <= found.end_offset
            and self._goal.keeps_later
        ):
            times_ms.append(found.head.complete_ms)
        return max(times_ms)


def _without_outdated(heads: Sequence[Head], tombstones_ms: int | None) -> Sequence[Head]:
    """Drop the heads whose records could bring deleted keys back.

    Suppose the whole log was uploaded again, `delete.retention.ms` or more after the previous head.
    Compaction may then have removed a key together with its tombstone. The earlier heads still have
    the key, and no later head would delete it.
    """
    first = 0
    for place, (before, head) in enumerate(pairwise(heads), 1):
        if (
            tombstones_ms is not None
            and head.renewed_ms != before.renewed_ms
            and head.cut_ms - before.cut_ms >= tombstones_ms
        ):
            first = place
    return heads[first:]
