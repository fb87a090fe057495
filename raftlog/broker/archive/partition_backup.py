"""A leader keeps the copy of one partition. `core/archive/backups.py` describes the objects.

A copy reaches to the high watermark. At the last stable offset it could lack the marker of a record
that has already replaced an older one.

Compaction runs while a log is read, and between two pieces. It can't have harmed a piece that has a
record at each offset. For other pieces there are two rules. No head is written before the copy has
reached the high watermark as of that reading, because the records that replace the missing ones lie
below it. And if compaction may have removed a tombstone or a marker since the earlier pieces were
read, the log is copied again from its start: a renewal.

A change of tiering waits for the other side. The copy of a newly tiered partition goes when remote
segments have had its records for the grace time, and the store has shown each of them. In the other
direction, `removals.py` keeps the segments until the copy has caught up.

An object is deleted only if it is older than the head of the oldest moment, if that head does not
name it, and if that has been so for the grace time. So a former leader never deletes what its
successor has written, and a restore that has read a head finds its pieces.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.broker.archive.archive import Archive
from raftlog.broker.archive.checks import require_all
from raftlog.broker.archive.partition_progress import Mode, PartitionProgress
from raftlog.broker.archive.schemas import SchemasFirst
from raftlog.broker.archive.uploads import DUE_SHARE
from raftlog.core.archive.backups import (
    HEAD,
    Head,
    Listing,
    Piece,
    Stamp,
    Stray,
    backup_key,
    head_stamps,
    unmerged_count,
)
from raftlog.core.archive.objects import LOG
from raftlog.core.archive.owners import Link
from raftlog.core.log.producers import ProducerStates
from raftlog.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.ids import INTERNAL_TOPICS, Offset
from raftlog.storage.archive.archived_backups import get_head, list_backup
from raftlog.storage.reads.upload_ranges import RangeChanged, UploadRange, content_of, upload_range

SMALL_BYTES: Final = 4 * 2**20  # Many pieces up to this size are uploaded at the same time.
# A piece is read again if compaction changes it during its upload.
COMPACTED_BYTES: Final = 16 * 2**20
PIECE_BYTES: Final = 64 * 2**20  # So many new bytes do not wait for the interval.
GRACE_INTERVALS: Final = 3
# What compaction has removed leaves the copy within this time: a day by default.
RENEWAL_INTERVALS: Final = 288
STRAYS_MAX: Final = 10
NO_STAMP: Final = Stamp(0, 0, 0)  # No object is older.
KEYS_PER_STEP: Final = 1000
# Remote segments. Each takes three requests, while other copies may wait for the turn.
CHECKS_PER_STEP: Final = 10

logger = logging.getLogger("raftlog.broker.tiering.copy")  # Operators set its level by this name.


class Superseded(StoreError):
    """A later leader has written a head."""


class _Next(NamedTuple):
    """A range that was read, and what its draft is like with it.

    After a failure the same objects are written again.
    """

    stamp: Stamp
    found: UploadRange | None  # None if the range has no batch.
    end_offset: Offset
    needed_end: Offset
    purge_count: int | None
    is_cut: bool  # By the limit of its size.


@dataclass(slots=True, kw_only=True)
class _Draft:
    """What the next head will name."""

    pieces: list[Piece]
    end_offset: Offset
    needed_end: Offset  # No head is written before the pieces reach this offset.
    # While the log has this count, it has all tombstones and markers that the pieces need. None:
    # unknown.
    purge_count: int | None
    renewed_ms: int
    is_renewal: bool = False
    advanced_ms: int = 0  # The monotonic time of its start, or of its last piece.
    next: _Next | None = None


class PartitionBackup:
    """The copy of a partition, for one leader epoch.

    The coroutines raise StoreError, KafkaStorageError and CorruptMessage.
    """

    def __init__(
        self, archive: Archive, progress: PartitionProgress, schemas: SchemasFirst
    ) -> None:
        self.progress = progress
        self.is_urgent = False  # New records do not wait for the interval.
        self._archive = archive
        self._schemas = schemas
        self._counter = 0
        self._forget()

    def _forget(self) -> None:
        """Forget what the store has, so that the next step looks again."""
        self.progress.head = None
        self.strays: tuple[Stray, ...] = ()
        self._generation = 0
        self._newest: Stamp | None = None  # The newest head, even if it is of no use.
        self._has_objects = False
        self._is_damaged = False
        # The end of a head that is whole and part of this log, but can't be continued.
        self._needed_end: Offset = 0
        self._draft: _Draft | None = None
        self._purge_count: int | None = None  # As in a draft, for the head.
        self._size_bytes = self._changes = self._written_ms = 0
        # A head, and the monotonic time from which on the objects before it may go.
        self._sweep: tuple[Stamp, int] | None = None
        self._swept: Stamp | None = None  # The last head before which nothing needless is left.
        # The monotonic time from which on the whole copy may go.
        self._removal_ms: int | None = None
        self._removal_end: Offset = 0  # The remote segments must reach it for that.
        self._checked_end: Offset = 0  # So far the store has shown them since that time.

    # --- What is due ---

    def is_due(self) -> bool:
        """Return True if `step` has something to do."""
        if (
            not self._generation
            or self._generation != self._archive.claim.generation
            or self._is_damaged
        ):
            return True
        if self._is_sweep_due() or self._is_removal_due():
            return True
        if self.progress.mode is not Mode.COPIED:
            return False
        draft = self._draft
        return (
            self._is_write_due()
            if draft is None
            else not self.progress.partition.high_watermark <= draft.end_offset < draft.needed_end
        )

    def reaches(self, offset: Offset) -> bool:
        """Return True if the copy has all local records below an offset."""
        is_usable = self._generation == self._archive.claim.generation and not self._is_damaged
        return offset <= max(
            self.progress.partition.log.log_start_offset,
            self.progress.copied_end if is_usable else 0,
        )

    @property
    def newest_stamp(self) -> Stamp | None:
        """The stamp of the newest head in the store, as far as is known."""
        return self._newest

    def unrecorded_head_ms(self) -> int:
        """Return for how long the newest head has been waiting for a moment.

        The older heads stay until one has it.
        """
        recorded = self.progress.recorded
        if not self._generation or self._newest == (None if recorded is None else recorded.head):
            return 0
        return max(1, self._archive.clock.monotonic_ms() - self._written_ms)

    @property
    def is_large(self) -> bool:
        """True if the next piece is large."""
        return (
            self._draft is not None
            and self.progress.bytes_from(self._draft.end_offset) > SMALL_BYTES
        )

    @property
    def keeps_tombstones(self) -> bool:
        """True during a renewal, which might otherwise have to begin again and again.

        Its failures do not end that, unless they last very long.
        """
        draft = self._draft
        archive = self._archive
        if draft is None or not draft.is_renewal:
            return False
        return (
            archive.clock.monotonic_ms() - draft.advanced_ms
            < RENEWAL_INTERVALS * archive.settings.archive_interval_ms
        )

    def _is_write_due(self) -> bool:
        progress = self.progress
        head = self.progress.head
        clock = self._archive.clock
        due_ms = self._archive.settings.archive_interval_ms * DUE_SHARE
        if head is None and self._newest is not None:
            return True
        if (
            head is not None
            and progress.has_schemas
            and head.stamp.leader_epoch != progress.leading.leader_epoch
        ):
            return True  # Other uploads wait for a head of this leader.
        if (end_offset := progress.copied_end) < progress.partition.high_watermark:
            since_ms = progress.committed.since_ms(end_offset)
            if since_ms is None or self._archive.is_ordered(since_ms):
                return True
            return (
                self.is_urgent
                or not 0 <= clock.wall_ms() - since_ms < due_ms
                or progress.bytes_from(end_offset) >= PIECE_BYTES
            )
        if head is None or clock.monotonic_ms() - self._written_ms < due_ms:
            return False
        return (
            head.start_offset < progress.partition.log.log_start_offset
            or self._is_outdated(head)
            or self._kept_strays() != self.strays
        )

    def _is_outdated(self, head: Head) -> bool:
        """Return True if the copy has records that the log no longer has: many, or for a long time."""
        log = self.progress.partition.log
        archive = self._archive
        log_bytes = log.segments.size_bytes
        if head.start_offset < log.log_start_offset:  # The next head drops some pieces anyway.
            return (
                sum(
                    piece.size_bytes
                    for piece in head.pieces
                    if piece.end_offset > log.log_start_offset
                )
                > 2 * log_bytes
            )
        if self._size_bytes > 2 * log_bytes:
            return True
        is_compacted = log.config.compacts and (
            self._changes != log.segments.changes or self._size_bytes > log_bytes
        )
        return (
            is_compacted
            and abs(archive.clock.wall_ms() - head.renewed_ms)
            >= RENEWAL_INTERVALS * archive.settings.archive_interval_ms
        )

    def _kept_strays(self) -> tuple[Stray, ...]:
        retention_ms = self._archive.settings.archive_deleted_topics_retention_ms
        return self.strays and tuple(
            each
            for each in self.strays
            if not 0 <= retention_ms <= self._archive.clock.trusted_wall_ms() - each.since_ms
        )

    def _grace_end_ms(self) -> int:
        return (
            self._archive.clock.monotonic_ms()
            + GRACE_INTERVALS * self._archive.settings.archive_interval_ms
        )

    def _is_sweep_due(self) -> bool:
        """Schemas are checked regularly even if they do not change, because other uploads wait
        while their copy is damaged.
        """
        progress = self.progress
        if self._sweep is None and progress.head is not None:
            first = self._archive.history.first_needed_head(progress.name, progress.head.stamp)
            if progress.has_schemas or first not in (None, self._swept):
                self._sweep = (first or NO_STAMP, self._grace_end_ms())
        return (
            self._sweep is not None
            and self._sweep[1] <= self._archive.clock.monotonic_ms()
            and self.progress.is_sure
        )

    def _is_removal_due(self) -> bool:
        """Return True if the partition has been excluded for the grace time, or if its remote
        segments have had the records so long.
        """
        progress = self.progress
        if progress.head is not None:
            self._removal_end = progress.copied_end
        elif self._removal_ms is None:  # Older heads may be of use, and their ends are unknown.
            self._removal_end = progress.partition.last_stable_offset
        is_kept = bool(self._kept_strays()) or self._archive.history.needs_backup(
            progress.name, self._newest
        )
        if not self._has_objects or is_kept or not self._is_replaced(self._removal_end):
            self._removal_ms = None
            return False
        if self._removal_ms is None:
            self._removal_ms = self._grace_end_ms()
            self._checked_end = 0
        return self._removal_ms <= self._archive.clock.monotonic_ms() and progress.is_sure

    def _is_replaced(self, end_offset: Offset) -> bool:
        """Return True if a copy that ends at this offset may be deleted."""
        progress = self.progress
        tiered_state = self.progress.tiered_state
        if progress.mode is not Mode.TIERED:
            return progress.mode is Mode.EXCLUDED
        return (
            tiered_state is not None
            and tiered_state.is_current(self._archive.topic.catalog)
            and progress.tiered_end() >= end_offset
        )

    def _needs_check(self) -> bool:
        """Return True if the store has not yet shown all remote segments that replace the copy."""
        return self.progress.mode is Mode.TIERED and self._checked_end < self._removal_end

    # --- The steps ---

    async def check(self) -> None:
        """Make sure that the store still has the copy.

        Otherwise it counts for nothing until the next step has looked again.
        """
        if (head := self.progress.head) is not None:
            listing = await list_backup(self._archive.store, self.progress.name)
            self._is_damaged |= (head.stamp, HEAD) not in listing or head.missing(
                listing
            ) is not None

    async def step(self, *, may_be_large: bool) -> bool:
        """Do what is due, with one piece at most. Return True if more should follow at once."""
        # While the store is down, nothing is read from the disk.
        link = await self._archive.claim.confirm()
        if link.generation != self._generation or self._is_damaged:
            await self._load(link)
        if self._is_removal_due() and self._needs_check():
            await self._check_segments()
            return True
        if self._is_sweep_due() or self._is_removal_due():
            await self._delete_needless()
        if not self._generation:
            return True
        if not self.progress.is_current or self.progress.mode is not Mode.COPIED:
            self._draft = None
            return False
        if self._draft is None:
            if not self._is_write_due():
                return False
            self._draft = self._plan()
        if self.is_large and not may_be_large:
            return True
        try:
            return await self._continue(self._draft, may_be_large=may_be_large)
        except RangeChanged:
            self._draft.next = None
            return False

    async def _load(self, link: Link) -> None:
        """Find out what the store has, and whether this log can continue it."""
        archive = self._archive
        progress = self.progress
        generation = link.generation
        self._forget()
        listing = await list_backup(archive.store, progress.name)
        stamps = head_stamps(listing)
        if stamps and stamps[0][:2] > (generation, progress.leading.leader_epoch):
            raise Superseded(
                f"a later leader has written {backup_key(progress.name, stamps[0])}{HEAD}"
            )
        head = await self._newest_head(stamps)
        # A drive that is not mounted looks empty.
        if head is None and (await archive.claim.confirm()).generation != generation:
            return
        self._counter = max([self._counter, *(stamp.counter for stamp, _ in listing)])
        self._generation, self._newest, self._has_objects = (
            generation,
            stamps[0] if stamps else None,
            bool(listing),
        )
        if head is not None and progress.is_current:
            self._adopt(head, listing, is_foreign=head.stamp.generation < link.taken_generation)

    async def _newest_head(self, stamps: list[Stamp]) -> Head | None:
        if not stamps:
            return None
        with suppress(ObjectDamaged):  # It may have been damaged on its way.
            return await get_head(self._archive.store, self.progress.name, stamps[0])
        try:
            return await get_head(self._archive.store, self.progress.name, stamps[0])
        except ObjectDamaged as error:
            logger.warning("copying %s to the archive again: %s", self.progress.name, error)
            return None

    def _adopt(self, head: Head, listing: Listing, *, is_foreign: bool) -> None:
        """The head of an earlier owner is never continued.

        Its epochs may mean other records, or a restore may have found it damaged.
        """
        progress = self.progress
        log = self.progress.partition.log
        self.strays = head.strays
        if progress.name.topic in INTERNAL_TOPICS and head.stamp.generation != self._generation:
            return  # A restore creates these logs itself.
        if is_foreign or not head.is_part_of(
            log.epochs, start_offset=log.log_start_offset, end_offset=log.log_end_offset
        ):
            if head.pieces:
                self.strays = (*head.strays, Stray(self._archive.clock.wall_ms(), head.pieces))[
                    -STRAYS_MAX:
                ]
                logger.warning(
                    "the archive has records of %s that the log may have lost. "
                    "The pieces up to %s stay for archive.deleted.topics.retention.ms",
                    progress.name,
                    backup_key(progress.name, head.pieces[-1].stamp) + LOG,
                )
        elif (piece := head.missing(listing)) is not None:
            logger.warning(
                "copying %s to the archive again: %s is missing or incomplete",
                progress.name,
                backup_key(progress.name, piece.stamp) + LOG,
            )
        elif (
            head.stamp.generation == self._generation and head.start_offset <= log.log_start_offset
        ):
            # A former leader may have had less on disk.
            self._changes, named = log.segments.changes, set(head.named())
            self._accept(head)
            if all(stamp in named for stamp, _ in listing):
                self._swept = head.stamp
        else:
            self._needed_end = head.end_offset  # A new leader's high watermark may be lower.

    def _accept(self, head: Head) -> None:
        self.progress.head = head
        self.strays = head.strays
        self._size_bytes = head.size_bytes
        self._newest, self._has_objects, self._written_ms = (
            head.stamp,
            True,
            self._archive.clock.monotonic_ms(),
        )

    def _plan(self) -> _Draft:
        head = self.progress.head
        self.is_urgent = False
        if (
            head is None
            or self._is_outdated(head)
            or not (count := unmerged_count(head.pieces, size_bytes_max=PIECE_BYTES))
        ):
            return self._renewal()
        is_merging = count < len(head.pieces)
        return _Draft(
            pieces=list(head.pieces[:count]),
            end_offset=head.pieces[count].start_offset if is_merging else head.end_offset,
            needed_end=head.end_offset,
            purge_count=None if is_merging else self._purge_count,
            renewed_ms=head.renewed_ms,
        )

    def _renewal(self) -> _Draft:
        """A first copy gets a head after each piece.

        A later one gets its head when it is no worse than the former.
        """
        head = self.progress.head
        partition = self.progress.partition
        needed_end = (
            head.end_offset
            if head is not None
            else 0
            if self._newest is None
            else max(self._needed_end, partition.high_watermark)
        )
        now_ms = self._archive.clock.monotonic_ms()
        return _Draft(
            pieces=[],
            end_offset=0,
            needed_end=needed_end,
            purge_count=None,
            renewed_ms=0,
            is_renewal=True,
            advanced_ms=now_ms,
        )

    def _stamp(self) -> Stamp:
        # A write of a process that has died may still arrive.
        self._counter = max(self._counter + 1, self._archive.clock.wall_ms())
        return Stamp(self._generation, self.progress.leading.leader_epoch, self._counter)

    async def _continue(self, draft: _Draft, *, may_be_large: bool) -> bool:
        """Add a piece to the draft, and write its head if it is complete."""
        progress = self.progress
        log = self.progress.partition.log

        def is_valid() -> bool:
            return (
                progress.is_current
                and progress.mode is Mode.COPIED
                and progress.partition.log is log
                and not log.segments.is_abandoned
            )

        log.keeps_tombstones = self.keeps_tombstones
        if draft.next is None:
            size_bytes_max = (
                SMALL_BYTES
                if not may_be_large
                else COMPACTED_BYTES
                if log.config.compacts
                else PIECE_BYTES
            )
            draft.next = await self._read(draft, size_bytes_max, is_valid)
            if draft.next is None:
                self._draft = self._renewal()
                return True
        stamp, found, end_offset, needed_end, purge_count, is_cut = draft.next
        if found is not None:
            if not progress.has_schemas and progress.name.topic not in INTERNAL_TOPICS:
                await self._schemas.wait()
            self._has_objects = True  # Even if no head follows.
            await self._archive.put_segment(
                backup_key(progress.name, stamp),
                progress.name,
                found,
                content_of(log, found, is_valid=is_valid, pause=self._archive.pace.pause),
            )
            draft.pieces.append(
                Piece(
                    stamp,
                    found.segment.start_offset,
                    found.segment.end_offset,
                    found.segment.size_bytes,
                )
            )
        draft.end_offset, draft.needed_end, draft.purge_count, draft.next = (
            end_offset,
            needed_end,
            purge_count,
            None,
        )
        draft.advanced_ms = self._archive.clock.monotonic_ms()
        if end_offset < needed_end:
            return end_offset < progress.partition.high_watermark
        if is_valid():
            await self._write_head(draft)
        self.is_urgent |= is_cut
        return is_cut

    async def _read(
        self, draft: _Draft, size_bytes_max: int, is_valid: Callable[[], bool]
    ) -> _Next | None:
        """Read the next range of a draft. Return None if it does not fit the earlier pieces."""
        archive, progress, partition, log = (
            self._archive,
            self.progress,
            self.progress.partition,
            self.progress.partition.log,
        )
        if draft.end_offset <= log.log_start_offset or not draft.pieces:
            draft.pieces, draft.end_offset, draft.purge_count = (
                [],
                log.log_start_offset,
                log.purge_count,
            )
            draft.renewed_ms = archive.clock.wall_ms()
            self._changes = log.segments.changes
        progress.note_time()
        start_offset = draft.end_offset
        changes = log.segments.changes
        purge_count = log.purge_count
        target = max(start_offset, partition.high_watermark)
        if log.flusher.synced_offset < target:
            # Otherwise the archive could have records that a power loss takes from all replicas.
            await log.sync_later()
        found = await upload_range(
            log,
            ProducerStates(),
            start_offset=start_offset,
            end_offset=target,
            segment_id=archive.random.randbytes(16),
            now_ms=archive.clock.wall_ms(),
            is_valid=is_valid,
            pause=archive.pace.pause,
            size_bytes_max=size_bytes_max,
        )
        is_cut = (
            found is not None
            and found.segment.size_bytes >= size_bytes_max
            and found.segment.end_offset < target
        )
        end_offset, needed_end = (
            found.segment.end_offset if found is not None and is_cut else target,
            draft.needed_end,
        )
        if start_offset < end_offset and (
            found is None or found.record_count < end_offset - found.segment.start_offset
        ):
            if draft.purge_count != log.purge_count:
                return None
            # A former leader may have compacted up to the start of this leader epoch.
            needed_end = max(
                needed_end,
                progress.leading.epoch_start_offset,
                target if changes == log.segments.changes else partition.high_watermark,
            )
        # No compaction had reached beyond the range when it was chosen.
        is_untouched = not is_cut and target >= progress.leading.epoch_start_offset
        return _Next(
            self._stamp(),
            found,
            end_offset,
            needed_end,
            purge_count if is_untouched else draft.purge_count,
            is_cut,
        )

    async def _write_head(self, draft: _Draft) -> None:
        archive, progress, start_offset = (
            self._archive,
            self.progress,
            min(self.progress.partition.log.log_start_offset, draft.end_offset),
        )
        head = Head(
            stamp=self._stamp(),
            start_offset=start_offset,
            end_offset=draft.end_offset,
            epochs=tuple(
                entry
                for entry in progress.partition.log.epochs.entries()
                if entry[1] < draft.end_offset
            ),
            pieces=tuple(piece for piece in draft.pieces if piece.end_offset > start_offset),
            complete_ms=progress.complete_ms(draft.end_offset),
            cut_ms=archive.clock.wall_ms(),
            renewed_ms=draft.renewed_ms,
            strays=self._kept_strays(),
        )
        await archive.put_checked(backup_key(progress.name, head.stamp) + HEAD, head.encode())
        self._draft = None
        self._purge_count = draft.purge_count
        self._accept(head)

    async def _check_segments(self) -> None:
        """Look in the store for the next remote segments that replace the copy.

        If the catalog has a gap, the grace time begins again.
        """
        archive = self._archive
        progress = self.progress
        log = self.progress.partition.log
        remote = (await archive.topic.sync()).of(progress.name)
        self._checked_end = max(
            self._checked_end,
            log.earliest_offset,
            0 if progress.head is None else progress.head.start_offset,
        )
        for _ in range(CHECKS_PER_STEP):
            if not self._needs_check():
                return
            if (
                part := remote.part_at(
                    self._checked_end,
                    log.epochs,
                    end_offset=progress.partition.high_watermark,
                    is_whole=True,
                )
            ) is None:
                self._removal_ms = None
                return
            await require_all(archive, progress.name, [part.segment])
            self._checked_end = part.end_offset

    async def _delete_needless(self) -> None:
        """Check that the copy is whole, and delete old objects, or all if the copy is no longer
        needed.
        """
        archive = self._archive
        progress = self.progress
        head = self.progress.head
        listing = await list_backup(archive.store, progress.name)
        if next(iter(head_stamps(listing)), None) != self._newest or (
            head is not None and head.missing(listing) is not None
        ):
            self._forget()
        elif self._is_removal_due() and not self._needs_check():
            generation = self._generation
            end = self._stamp()
            end_offset = self._removal_end
            self._forget()
            await self._delete(
                [each for each in listing if each[0] < end],
                generation,
                lambda: self._is_replaced(end_offset),
            )
        elif self._sweep is not None and head is not None:
            first = self._sweep[0]
            older = [each for each in listing if each[0] < first]
            if older and (named := await self._named_by(first, head)) is not None:
                await self._delete(
                    [each for each in older if each[0] not in named], self._generation
                )
            self._sweep = None
            self._swept = first

    async def _named_by(self, first: Stamp, newest: Head) -> set[Stamp] | None:
        """Return the objects that two heads need.

        Those between them need no other older ones. Return None if the first can't be read.
        """
        try:
            oldest = (
                newest
                if first == newest.stamp
                else await get_head(self._archive.store, self.progress.name, first)
            )
        except (ObjectDamaged, ObjectMissing):
            return None  # A restore finds its pieces without it, so they all stay.
        return {*oldest.named(), *newest.named()}

    async def _delete(
        self,
        objects: list[tuple[Stamp, str]],
        generation: int,
        is_allowed: Callable[[], bool] = lambda: True,
    ) -> None:
        """The heads go first, so that each head that is left has its pieces."""
        archive = self._archive
        for is_head in (True, False):
            keys = [
                backup_key(self.progress.name, stamp) + suffix
                for stamp, suffix in sorted(objects)
                if (suffix == HEAD) is is_head
            ]
            for start in range(0, len(keys), KEYS_PER_STEP):
                if (
                    (await archive.claim.confirm()).generation != generation
                    or not self.progress.is_sure
                    or not is_allowed()
                ):
                    return
                await archive.store.delete(keys[start : start + KEYS_PER_STEP])
