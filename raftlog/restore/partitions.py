"""Decides what one restored partition has: its segments, its copy, or the segments and then the rest of the copy."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftlog.core.controller.recovery import EPOCHS_SKIPPED
from raftlog.core.log.epochs import EpochCache
from raftlog.core.log.producers import ProducerStates
from raftlog.core.tiering.copies import Head, Listing, Stamp
from raftlog.core.tiering.objects import key_of
from raftlog.core.tiering.progress import Position
from raftlog.core.tiering.segments import RemoteName
from raftlog.core.tiering.takes import Take
from raftlog.environment import ObjectStore
from raftlog.errors import ObjectDamaged, ObjectMissing
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.restore.downloads import Download, Downloads
from raftlog.restore.segments import Described, Lineage, Segments, rank
from raftlog.restore.transactions import ArchivedEnd
from raftlog.storage.archived_copies import list_copy, read_head

ATTEMPTS_MAX: Final = 3  # A running cluster may replace a copy while it is read.


class Kind(NamedTuple):
    """How a topic was archived, by its configs. `is_kept` is False if its copies are only checked."""

    is_tiered: bool
    is_compacted: bool
    is_excluded: bool
    is_kept: bool


@dataclass(slots=True)
class RestoredPartition:
    """The log of a partition from `start_offset` to `end_offset`, before the restore appends to it."""

    name: RemoteName
    segments: Segments
    position: Position | None
    is_excluded: bool = False
    lineage: Lineage | None = None
    copy: Download | None = None
    start_offset: Offset = 0
    end_offset: Offset = 0
    epoch_max: LeaderEpoch = NO_LEADER_EPOCH  # The highest one that the archive shows, also in records that are left out.
    losses: list[str] = field(default_factory=list)  # Why it lacks records that were archived.
    notices: list[str] = field(default_factory=list)

    @property
    def batches(self) -> Iterable[bytes]:
        return () if self.copy is None else self.copy

    @property
    def source(self) -> Literal["excluded", "tiered", "copy", "tiered and copy", "empty"]:
        if self.is_excluded:
            return "excluded"
        if self.lineage is None:
            return "empty" if self.copy is None else "copy"
        return "tiered" if self.copy is None else "tiered and copy"

    @property
    def lost_count(self) -> int | None:
        """The offsets after its end that are known to have been committed. None if no broker has reported on it."""
        return None if self.position is None or self.is_excluded else max(0, self.position.high_watermark - self.end_offset)

    @property
    def complete_ms(self) -> int:
        """It has all that was committed at this time. 0: unknown."""
        position = self.position
        reported_ms = position.complete_ms if position is not None and position.archived_end <= self.end_offset else 0
        return max(reported_ms, 0 if self.copy is None else self.copy.head.complete_ms)

    @property
    def handed_over(self) -> list[Described]:
        """The segments that the new cluster knows, and deletes in time. Those below the start may lie before a gap, and be all that is left."""
        return [each for each in self.segments.whole if self.lineage is not None and each.segment.end_offset > self.start_offset]

    @property
    def unused_keys(self) -> list[str]:
        """The keys of all other segments, without their suffixes."""
        return sorted(self.segments.keys - {key_of(self.name, each.segment) for each in self.handed_over})

    def archived_end(self) -> ArchivedEnd:
        if self.copy is not None:
            return ArchivedEnd(self.copy.producers, self.complete_ms, self.copy.head.cut_ms)
        if self.lineage is not None:
            return ArchivedEnd(self.lineage.producers(), self.complete_ms, self.lineage.last.started_ms)
        return ArchivedEnd(ProducerStates(), self.complete_ms, 0)

    def empty_at(self, offset: Offset) -> None:
        self.lineage = self.copy = None
        self.start_offset = self.end_offset = offset


async def choose(
    store: ObjectStore, downloads: Downloads, segments: Segments, listing: Listing, position: Position | None, kind: Kind, take: Take | None
) -> RestoredPartition:
    """Return a partition whose copy is downloaded. A damaged copy gives way to an older one, and is named in `losses`. Raises StoreError."""
    name, problems, missing_count = segments.name, list[str](), 0
    before: Stamp | None = None
    while True:
        found, head = RestoredPartition(name, segments, position, kind.is_excluded), None
        try:
            head = await read_head(store, name, listing, notice=problems.append, before=before)
            if head is not None and take is not None and head.stamp.generation < take.generation:
                problems.append("its copy is from before archive.claim=take, and may have the records of the other cluster")
                head = None if kind.is_tiered else head
            if _take(found, head, kind) and head is not None:
                found.copy = await downloads.get(name, head, after=found.lineage, is_kept=kind.is_kept)
        except (ObjectMissing, ObjectDamaged) as error:
            if isinstance(error, ObjectMissing) and (missing_count := missing_count + 1) < ATTEMPTS_MAX:
                listing = await list_copy(store, name)
            else:
                problems.append(str(error))
                before, listing = (before, {}) if head is None else (head.stamp, listing)
            continue
        if found.losses and (reason := _why_nothing_is_lost(found, kind)):
            found.notices += [*(each.problem for each in segments.damaged if each.problem in found.losses), f"it lacks some segments, {reason}"]
            found.losses = []
        elif found.losses and _is_end_unknown(segments) and position is not None and position.leader_epoch >= EPOCHS_SKIPPED:
            found.losses.append("if an earlier restore has accepted the loss of a segment whose manifest can't be used, delete that manifest")
        is_needed = not kind.is_excluded and not (kind.is_tiered and position is not None and position.archived_end <= found.end_offset)
        (found.losses if is_needed else found.notices).extend(dict.fromkeys(problems))
        _apply_position(found, NO_LEADER_EPOCH if head is None else head.stamp.leader_epoch)
        found.epoch_max = max(segments.epoch_max, *(stamp.leader_epoch for stamp, _ in listing), position.leader_epoch if position else -1)
        return found


def _take(found: RestoredPartition, head: Head | None, kind: Kind) -> bool:
    """Set the offsets and the segments. Return True if the copy is needed."""
    segments = found.segments
    if kind.is_excluded:
        found.empty_at(0 if head is None else head.end_offset)
        return False
    lineage = None
    if kind.is_tiered or (not kind.is_compacted and (head is None or _is_ahead(segments.lineage, head))):  # Then tiering was just switched.
        lineage = segments.lineage
        found.losses += segments.losses
        found.notices += segments.notices
    elif (unused := segments.lineage) is not None and unused.start_offset < unused.last.end_offset and (head is None or _is_ahead(unused, head)):
        found.losses.append(f"only its segments reach offset {unused.last.end_offset - 1}, and a compacted topic can't have segments")
    if lineage is not None and segments.losses and head is not None and not _is_ahead(lineage, head):
        lineage = None if max(head.start_offset, _known_start(found)) < lineage.start_offset else lineage  # The copy reaches across a gap.
    if lineage is not None:
        found.lineage, found.start_offset, found.end_offset = lineage, lineage.start_offset, lineage.last.end_offset
    if head is None:
        return False
    if lineage is not None:
        epochs, last = _epochs_of(head), (lineage.epochs.latest_epoch, found.end_offset)
        if (epochs.latest_epoch, head.end_offset) <= last:
            if not kind.is_tiered:  # The records that only the segments had were deleted with that switch.
                found.start_offset = max(found.start_offset, head.start_offset)
            return False
        if head.start_offset <= found.end_offset <= head.end_offset and epochs.epoch_at(found.end_offset - 1) in (NO_LEADER_EPOCH, last[0]):
            found.end_offset = head.end_offset
            return True
        if max(found.start_offset, 0 if found.position is None else found.position.start_offset) < head.start_offset:
            found.losses.append(f"its segments do not lead up to its copy, so the log would begin at {head.start_offset}")
    found.lineage, found.start_offset, found.end_offset = None, head.start_offset, head.end_offset
    return True


def _known_start(found: RestoredPartition) -> Offset:
    lineage = found.segments.lineage
    return max(0 if found.position is None else found.position.start_offset, 0 if lineage is None else lineage.epochs.entries()[0][1])


def _is_end_unknown(segments: Segments) -> bool:
    """Return True if the last segment may be one without a readable manifest. Nothing tells its end or its age: it may be newer than any report."""
    last_start = 0 if segments.lineage is None else segments.lineage.last.start_offset
    return any(each.segment is None and each.start_offset >= last_start for each in segments.damaged)


def _why_nothing_is_lost(found: RestoredPartition, kind: Kind) -> str | None:
    """Return why a partition needs none of the segments that are missing, damaged or left out, or None."""
    position, lineage, damaged = found.position, found.segments.lineage, found.segments.damaged
    if found.start_offset > _known_start(found) or _is_end_unknown(found.segments):
        return None
    if found.copy is not None and not _is_ahead(lineage, found.copy.head):
        end = _epochs_of(found.copy.head).latest_epoch, found.end_offset
        if all(each.start_offset < found.end_offset if each.segment is None else rank(each.segment) <= end for each in damaged):
            return "but its copy has all records"
    epochs = [0, *(rank(each.segment)[0] for each in damaged if each.segment is not None)]
    if lineage is not None:
        epochs.append(lineage.epochs.latest_epoch)
    if position is None or position.leader_epoch // EPOCHS_SKIPPED <= max(epochs) // EPOCHS_SKIPPED:
        return None
    needed_end = position.archived_end if kind.is_tiered else position.high_watermark
    return "which an earlier restore has left out" if needed_end <= max(found.end_offset, position.start_offset) else None


def _epochs_of(head: Head) -> EpochCache:
    epochs = EpochCache()
    for entry in head.epochs:
        epochs.assign(*entry)
    return epochs


def _is_ahead(lineage: Lineage | None, head: Head) -> bool:
    """Return True if the segments have records that the copy has not reached."""
    if lineage is None or lineage.last.end_offset <= head.start_offset:
        return False
    return (lineage.epochs.latest_epoch, lineage.last.end_offset) > (_epochs_of(head).latest_epoch, head.end_offset)


def _apply_position(found: RestoredPartition, copy_epoch: LeaderEpoch) -> None:
    """Hide the records that were deleted, and notice those that have left the archive."""
    epoch = max(copy_epoch, NO_LEADER_EPOCH if found.lineage is None else found.lineage.epochs.latest_epoch)
    if found.position is not None and found.position.leader_epoch // EPOCHS_SKIPPED < epoch // EPOCHS_SKIPPED:
        found.position = None  # It is from before an earlier restore, which has given the same offsets to other records.
    position = found.position
    if position is None:
        return
    if found.is_excluded:
        found.empty_at(max(found.end_offset, position.high_watermark))
        return
    if position.leader_epoch >= epoch and position.archived_end > max(found.end_offset, position.start_offset):
        found.losses.append(f"it was archived up to offset {position.archived_end - 1}, but its objects end before offset {found.end_offset}")
    found.start_offset = max(found.start_offset, position.start_offset)
    if found.start_offset > found.end_offset:
        found.empty_at(found.start_offset)
