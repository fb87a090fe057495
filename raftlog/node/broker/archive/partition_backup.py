"""The leader keeps the backup of one partition that is not tiered.

A backup consists of pieces, which have the records, and of heads, which list the pieces. The newest
head counts. Pieces are written first and their head last, so a failed upload leaves the last backup
valid. `node/core/archive/backups.py` describes the objects.

A backup reaches to the high watermark. If it ended at the last stable offset, it could lack the
transaction marker of a record that has already replaced an older one in compaction.

Compaction runs while a log is read, and between two pieces. It can't have harmed a piece that has a
record at each offset. Two rules protect the other pieces:

1. No head is written before the backup has reached the high watermark as of the time when the piece
   was read. The records that replace the missing ones lie below that offset.
2. If compaction may have removed a tombstone or a marker since the earlier pieces were read, the
   whole log is uploaded again. This is called a renewal.

When tiered storage is switched on or off, the old form stays until the new one is complete. The
backup of a newly tiered partition is deleted after remote segments have had its records for the
grace time, and each of them was checked in the store. In the other direction, `removals.py` keeps
the segments until the backup has caught up.

A sweep deletes old objects. It deletes an object only if it is older than the head of the oldest
restore point, if that head does not list it, and if both have been true for the grace time. So a
former leader never deletes what its successor has written, and a restore that has read a head finds
its pieces.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.base.ids import INTERNAL_TOPICS, Offset
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.checks import require_all
from raftlog.node.broker.archive.partition_progress import Mode, PartitionProgress
from raftlog.node.broker.archive.schemas import SchemasFirst
from raftlog.node.broker.archive.uploads import DUE_SHARE
from raftlog.node.core.archive.backups import (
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
from raftlog.node.core.archive.objects import LOG
from raftlog.node.core.archive.owners import Link
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.archive.archived_backups import get_head, list_backup
from raftlog.node.storage.reads.upload_ranges import (
    RangeChanged,
    UploadRange,
    content_of,
    upload_range,
)

SMALL_BYTES: Final = 4 * 2**20  # Many pieces up to this size are uploaded at the same time.
# The size of a compacted log's pieces. A piece is read again if compaction changes it during its
# upload.
COMPACTED_BYTES: Final = 16 * 2**20
# The size of other pieces. This many new bytes are uploaded without waiting for the interval.
PIECE_BYTES: Final = 64 * 2**20
GRACE_INTERVALS: Final = 3
# What compaction has removed leaves the backup within this time: a day by default.
RENEWAL_INTERVALS: Final = 288
# A stray is an earlier backup that does not match the log. It may have records that the log has
# lost.
STRAYS_MAX: Final = 10
NO_STAMP: Final = Stamp(0, 0, 0)  # No object is older.
KEYS_PER_STEP: Final = 1000
# Remote segments. Each takes three requests, while other backups may be waiting for the turn.
CHECKS_PER_STEP: Final = 10

logger = logging.getLogger(__name__)


class Superseded(StoreError):
    """A later leader has written a head."""


class _Next(NamedTuple):
    """A range that was read for the next piece, and the draft's fields after its upload.

    It is kept after a failure, so that the retry writes the same objects.
    """

    stamp: Stamp
    found: UploadRange | None  # None if the range has no batch.
    end_offset: Offset
    needed_end: Offset
    purge_count: int | None
    is_cut: bool  # True if the size limit has ended the range early.


class _Sweep(NamedTuple):
    """A planned deletion of old objects."""

    first_head: Stamp  # The oldest head that is needed. Only older objects are deleted.
    due_ms: int  # The end of the grace time, by the monotonic clock.


@dataclass(slots=True, kw_only=True)
class _Draft:
    """The next head, while its pieces are being uploaded."""

    pieces: list[Piece]
    end_offset: Offset
    needed_end: Offset  # No head is written before the pieces reach this offset.
    # While the log's `purge_count` has this value, the log has all tombstones and markers that the
    # pieces need. None means unknown.
    purge_count: int | None
    renewed_ms: int
    is_renewal: bool = False
    advanced_ms: int = 0  # The monotonic time of its start, or of its last piece.
    next: _Next | None = None


class PartitionBackup:
    """The backup of one partition during one leader epoch.

    `BackupScheduler` calls `step` when `is_due`. The coroutines raise StoreError, KafkaStorageError
    and CorruptMessage.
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
        """Forget what the store has, so that the next step lists the backup again."""
        self.progress.head = None
        self.strays: tuple[Stray, ...] = ()
        self._generation = 0  # The claim's generation at the last `_load`, or 0 if one is needed.
        self._newest: Stamp | None = None  # The newest head, even if it is unusable.
        self._has_objects = False
        self._is_damaged = False
        # The end of a head that is whole and part of this log, but can't be continued.
        self._needed_end: Offset = 0
        self._draft: _Draft | None = None
        self._purge_count: int | None = None  # As in a draft, for the head.
        self._size_bytes = 0  # The total size of the head's pieces.
        self._changes = 0  # The log's count of segment changes when the backup began.
        self._written_ms = 0  # The monotonic time at which the head was written or adopted.
        self._sweep: _Sweep | None = None
        self._swept: Stamp | None = None  # The `first_head` of the last sweep.
        # The monotonic time from which the whole backup may be deleted.
        self._removal_ms: int | None = None
        self._removal_end: Offset = 0  # The remote segments must reach this offset first.
        self._checked_end: Offset = 0  # They were checked in the store up to this offset.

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
        if draft is None:
            return self._is_write_due()
        # A draft that needs records beyond the high watermark waits until they are committed.
        return not self.progress.partition.high_watermark <= draft.end_offset < draft.needed_end

    def reaches(self, offset: Offset) -> bool:
        """Return True if the backup has all local records below an offset."""
        is_usable = self._generation == self._archive.claim.generation and not self._is_damaged
        return offset <= max(
            self.progress.partition.log.local_start_offset,
            self.progress.copied_end if is_usable else 0,
        )

    @property
    def newest_stamp(self) -> Stamp | None:
        """The stamp of the newest head in the store, as far as is known."""
        return self._newest

    def unrecorded_head_ms(self) -> int:
        """Return for how long the newest head has been waiting for a restore point.

        The older heads are kept until a restore point refers to the newest one.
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
        """True if compaction must keep tombstones, so that a renewal does not restart endlessly.

        This stays true while the renewal fails, unless it makes no progress for
        `RENEWAL_INTERVALS`.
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
        """Return True if a new head should be written."""
        progress = self.progress
        head = self.progress.head
        clock = self._archive.clock
        due_ms = self._archive.settings.archive_interval_ms * DUE_SHARE
        if head is None and self._newest is not None:
            return True  # The newest head in the store is unusable.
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

        # There are no new records, but a new head may let the backup shrink.
        if head is None or clock.monotonic_ms() - self._written_ms < due_ms:
            return False
        return (
            head.start_offset < progress.partition.log.local_start_offset
            or self._is_outdated(head)
            or self._kept_strays() != self.strays
        )

    def _is_outdated(self, head: Head) -> bool:
        """Return True if the backup should be renewed, to drop records that the log has removed.

        That is so if it is more than twice as large as the log. A compacted log that has changed is
        also renewed after `RENEWAL_INTERVALS`.
        """
        log = self.progress.partition.log
        archive = self._archive
        log_bytes = log.segments.size_bytes
        if head.start_offset < log.local_start_offset:  # The next head drops some pieces anyway.
            kept = (piece for piece in head.pieces if piece.end_offset > log.local_start_offset)
            return sum(piece.size_bytes for piece in kept) > 2 * log_bytes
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
        """Return the strays that `archive.deleted.topics.retention.ms` still keeps."""
        retention_ms = self._archive.settings.archive_deleted_topics_retention_ms
        return self.strays and tuple(
            each
            for each in self.strays
            if not 0
            <= retention_ms
            <= self._archive.clock.trusted_wall_ms(retention_ms) - each.since_ms
        )

    def _grace_end_ms(self) -> int:
        return (
            self._archive.clock.monotonic_ms()
            + GRACE_INTERVALS * self._archive.settings.archive_interval_ms
        )

    def _is_sweep_due(self) -> bool:
        """Plan a sweep if one is needed, and return True if its grace time has ended.

        A sweep also checks the backup. So schemas get one regularly even if they do not change,
        because other uploads wait while their backup is damaged.
        """
        progress = self.progress
        if self._sweep is None and progress.head is not None:
            first = self._archive.history.first_needed_head(progress.name, progress.head.stamp)
            if progress.has_schemas or first not in (None, self._swept):
                self._sweep = _Sweep(first or NO_STAMP, self._grace_end_ms())
        return (
            self._sweep is not None
            and self._sweep.due_ms <= self._archive.clock.monotonic_ms()
            and self.progress.is_sure
        )

    def _is_removal_due(self) -> bool:
        """Return True if the whole backup has been needless for the grace time.

        It is needless if the partition is excluded, or if remote segments have its records. This
        call also starts and resets the grace time.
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
        """Return True if a backup that ends at this offset may be deleted."""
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
        """Return True if some remote segments that replace the backup are not checked yet."""
        return self.progress.mode is Mode.TIERED and self._checked_end < self._removal_end

    # --- The steps ---

    async def check(self) -> None:
        """Check that the store still has the backup.

        If it does not, `reaches` ignores the backup until the next step has loaded it again.
        """
        if (head := self.progress.head) is not None:
            listing = await list_backup(self._archive.store, self.progress.name)
            if (head.stamp, HEAD) not in listing or head.missing(listing) is not None:
                self._is_damaged = True

    async def step(self, *, may_be_large: bool) -> bool:
        """Do what is due, and upload at most one piece. Return True if another step is due."""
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
            return True  # The backup must be loaded again.

        if not self.progress.is_current or self.progress.mode is not Mode.COPIED:
            self._draft = None
            return False
        if self._draft is None:
            if not self._is_write_due():
                return False
            self._draft = self._plan()
        if self.is_large and not may_be_large:
            return True  # The scheduler calls again with a turn for large pieces.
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
        newest = stamps[0] if stamps else None
        own = (generation, progress.leading.leader_epoch)
        if newest is not None and (newest.generation, newest.leader_epoch) > own:
            raise Superseded(
                f"a later leader has written {backup_key(progress.name, newest)}{HEAD}"
            )
        head = await self._newest_head(stamps)
        # A drive that is not mounted looks empty.
        if head is None and (await archive.claim.confirm()).generation != generation:
            return
        self._counter = max([self._counter, *(stamp.counter for stamp, _ in listing)])
        self._generation = generation
        self._newest = newest
        self._has_objects = bool(listing)
        if head is not None and progress.is_current:
            self._adopt(head, listing, is_foreign=head.stamp.generation < link.taken_generation)

    async def _newest_head(self, stamps: list[Stamp]) -> Head | None:
        if not stamps:
            return None
        with suppress(ObjectDamaged):  # Read twice, because it may have been damaged in transit.
            return await get_head(self._archive.store, self.progress.name, stamps[0])
        try:
            return await get_head(self._archive.store, self.progress.name, stamps[0])
        except ObjectDamaged as error:
            logger.warning("copying %s to the archive again: %s", self.progress.name, error)
            return None

    def _adopt(self, head: Head, listing: Listing, *, is_foreign: bool) -> None:
        """Continue the backup of a head from the store if that is safe. Otherwise it is renewed.

        The head of an earlier owner is never continued. Its leader epochs may stand for other
        records, or a restore may have found it damaged.
        """
        progress = self.progress
        log = self.progress.partition.log
        self.strays = head.strays
        if progress.name.topic in INTERNAL_TOPICS and head.stamp.generation != self._generation:
            return  # A restore creates these logs itself.
        if is_foreign or not head.is_part_of(
            log.epochs, start_offset=log.local_start_offset, end_offset=log.log_end_offset
        ):
            if head.pieces:
                stray = Stray(self._archive.clock.wall_ms(), head.pieces)
                self.strays = (*head.strays, stray)[-STRAYS_MAX:]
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
        # The start is compared because a former leader may have had fewer records on its disk.
        elif (
            head.stamp.generation == self._generation
            and head.start_offset <= log.local_start_offset
        ):
            self._changes = log.segments.changes
            named = set(head.named())
            self._accept(head)
            if all(stamp in named for stamp, _ in listing):
                self._swept = head.stamp
        else:
            self._needed_end = head.end_offset  # A new leader's high watermark may be lower.

    def _accept(self, head: Head) -> None:
        self.progress.head = head
        self.strays = head.strays
        self._size_bytes = head.size_bytes
        self._newest = head.stamp
        self._has_objects = True
        self._written_ms = self._archive.clock.monotonic_ms()

    def _plan(self) -> _Draft:
        """Return a draft that continues the head, or that renews the backup."""
        head = self.progress.head
        self.is_urgent = False
        if head is None or self._is_outdated(head):
            return self._renewal()
        count = unmerged_count(head.pieces, size_bytes_max=PIECE_BYTES)
        if not count:
            return self._renewal()
        # Small pieces at the end are merged by uploading their records again.
        is_merging = count < len(head.pieces)
        return _Draft(
            pieces=list(head.pieces[:count]),
            end_offset=head.pieces[count].start_offset if is_merging else head.end_offset,
            needed_end=head.end_offset,
            purge_count=None if is_merging else self._purge_count,
            renewed_ms=head.renewed_ms,
        )

    def _renewal(self) -> _Draft:
        """Return a draft that uploads the log from its start.

        A first backup gets a head after each piece. A later one gets its head only when it reaches
        as far as the backup that it replaces.
        """
        head = self.progress.head
        if head is not None:
            needed_end = head.end_offset
        elif self._newest is None:
            needed_end = 0
        else:
            needed_end = max(self._needed_end, self.progress.partition.high_watermark)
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
        # The wall time avoids the keys of a crashed process, whose last write may still arrive.
        self._counter = max(self._counter + 1, self._archive.clock.wall_ms())
        return Stamp(self._generation, self.progress.leading.leader_epoch, self._counter)

    def _piece_bytes_max(self, *, may_be_large: bool) -> int:
        if not may_be_large:
            return SMALL_BYTES
        return COMPACTED_BYTES if self.progress.partition.log.config.compacts else PIECE_BYTES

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

        log.keep_tombstones(is_needed=self.keeps_tombstones)
        if draft.next is None:
            size_bytes_max = self._piece_bytes_max(may_be_large=may_be_large)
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
                lambda: content_of(log, found, is_valid=is_valid, pause=self._archive.pace.pause),
            )
            segment = found.segment
            draft.pieces.append(
                Piece(stamp, segment.start_offset, segment.end_offset, segment.size_bytes)
            )

        draft.end_offset = end_offset
        draft.needed_end = needed_end
        draft.purge_count = purge_count
        draft.next = None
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
        archive = self._archive
        progress = self.progress
        partition = progress.partition
        log = partition.log
        if draft.end_offset <= log.local_start_offset or not draft.pieces:
            # No earlier piece is needed, so the draft begins at the start of the log.
            draft.pieces = []
            draft.end_offset = log.local_start_offset
            draft.purge_count = log.purge_count
            draft.renewed_ms = archive.clock.wall_ms()
            self._changes = log.segments.changes

        progress.note_time()
        start_offset = draft.end_offset
        # Note the counts before the read, because compaction may run during it.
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
        end_offset = found.segment.end_offset if found is not None and is_cut else target
        needed_end = draft.needed_end
        lacks_offsets = (
            found is None or found.record_count < end_offset - found.segment.start_offset
        )
        if start_offset < end_offset and lacks_offsets:
            # Compaction has removed records, so the two rules at the top of this file apply.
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
        archive = self._archive
        progress = self.progress
        log = progress.partition.log
        start_offset = min(log.local_start_offset, draft.end_offset)
        head = Head(
            stamp=self._stamp(),
            start_offset=start_offset,
            end_offset=draft.end_offset,
            epochs=tuple(
                (epoch, offset)
                for epoch, offset in log.epochs.entries()
                if offset < draft.end_offset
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
        """Check in the store the next few remote segments that replace the backup.

        If the catalog has a gap, the grace time begins again.
        """
        archive = self._archive
        progress = self.progress
        log = self.progress.partition.log
        remote = (await archive.topic.sync()).of(progress.name)
        self._checked_end = max(
            self._checked_end,
            log.log_start_offset,
            0 if progress.head is None else progress.head.start_offset,
        )
        for _ in range(CHECKS_PER_STEP):
            if not self._needs_check():
                return
            part = remote.part_at(
                self._checked_end,
                log.epochs,
                end_offset=progress.partition.high_watermark,
                is_whole=True,
            )
            if part is None:
                self._removal_ms = None
                return
            await require_all(archive, progress.name, [part.segment])
            self._checked_end = part.end_offset

    async def _delete_needless(self) -> None:
        """Check that the backup is complete. Then delete all of it if that is due, or sweep it."""
        archive = self._archive
        progress = self.progress
        head = self.progress.head
        listing = await list_backup(archive.store, progress.name)
        newest = next(iter(head_stamps(listing)), None)
        lacks_piece = head is not None and head.missing(listing) is not None
        if newest != self._newest or lacks_piece:
            # The store differs from what this leader knows, so nothing is safe to delete.
            self._forget()
        # Ask again, because the configs may have changed during the listing.
        elif self._is_removal_due() and not self._needs_check():
            generation = self._generation
            end = self._stamp()
            end_offset = self._removal_end
            self._forget()
            objects = [(stamp, suffix) for stamp, suffix in listing if stamp < end]
            await self._delete(objects, generation, lambda: self._is_replaced(end_offset))
        elif self._sweep is not None and head is not None:
            first = self._sweep.first_head
            older = [(stamp, suffix) for stamp, suffix in listing if stamp < first]
            if older and (named := await self._named_by(first, head)) is not None:
                objects = [(stamp, suffix) for stamp, suffix in older if stamp not in named]
                await self._delete(objects, self._generation)
            self._sweep = None
            self._swept = first

    async def _named_by(self, first: Stamp, newest: Head) -> set[Stamp] | None:
        """Return the stamps of the objects that two heads need, or None if `first` is unreadable.

        The heads between the two need no other objects that are older than `first`.
        """
        try:
            oldest = (
                newest
                if first == newest.stamp
                else await get_head(self._archive.store, self.progress.name, first)
            )
        except ObjectDamaged, ObjectMissing:
            return None  # A restore finds its pieces without it, so they all stay.
        return {*oldest.named(), *newest.named()}

    async def _delete(
        self,
        objects: list[tuple[Stamp, str]],
        generation: int,
        is_allowed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Delete objects, heads first, so that each remaining head has its pieces.

        The claim, the leadership and `is_allowed` are checked again before each request.
        """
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
