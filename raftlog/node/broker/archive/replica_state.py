"""Tracks how much of one tiered replica is archived, and which local segments may be deleted.

The archive has all local records below `copied_end`. Only remote segments whose leader epochs match
this log count. `copied_end` can move back, for example after a truncation. So a deletion relies on
it only while `is_current` is true.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, NamedTuple

from raftlog.base.environment import Clock
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.merging import Limits
from raftlog.node.core.archive.retention import PARTS_PER_SLICE
from raftlog.node.core.archive.segments import ArchiveName, RemotePartition, RemoteSegment
from raftlog.node.core.archive.status import Stored
from raftlog.node.core.archive.waiting import Waiting
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads.upload_ranges import UploadRange


def archive_name(partition: Partition) -> ArchiveName:
    return ArchiveName(partition.name.topic, partition.topic_id, partition.name.partition)


class Retry(NamedTuple):
    """The backoff of one piece of work."""

    failure_count: int  # In a row.
    due_ms: int  # The monotonic time of the next attempt.


NO_RETRY: Final = Retry(failure_count=0, due_ms=0)


class PlannedCheck(NamedTuple):
    """The next comparison of a partition's segments with the store. See checks.py."""

    basis: object  # The state of the segments when the check was planned.
    due_ms: int  # By the monotonic clock.


class _Gap(NamedTuple):
    """Records that the archive lacks, although it has later ones."""

    offset: Offset
    deadline_ms: int  # From this monotonic time on, the gap is a problem.


@dataclass(slots=True)
class MergeState:
    """How far one leader has merged the small segments of its partition. See merges.py."""

    leading: LeaderState
    limits: Limits | None = None
    settled_offset: Offset = 0  # With these limits, nothing is left to do below it.
    searched: object = None  # The state of the segments in which the last search found nothing.
    unreadable: set[bytes] = field(default_factory=set)  # The ids of damaged segments.
    uploading_id: bytes | None = None  # It is unfinished, but must not be deleted.
    written: RemoteSegment | None = None  # Its sources wait for the end of the grace time.
    grace_end_ms: int = 0  # By the monotonic clock.


class TieredReplicaState:
    """The archive's view of one tiered replica, as of the last `update`."""

    def __init__(self, partition: Partition, *, now_ms: int) -> None:
        self.partition = partition
        self.name = archive_name(partition)
        self.copied_end: Offset = 0  # The archive has all local records below it.
        self.wanted_end: Offset = 0  # A restore point waits for the records below it.
        self.committed = Waiting(now_ms)
        # A restarted broker can't know how long records have waited, so it uploads them at once.
        self.stable = Waiting(None)
        # The ends of this log while it was in the ISR. No leader had committed more at these times.
        self.in_sync = Waiting(None)
        self.uploaded_ms = 0  # The wall time at which this broker has finished its last upload.
        self.retries: dict[str, Retry] = {}  # By the kind of work.
        # An upload that has started, and the leadership under which it is retried after a failure.
        self.pending: UploadRange | None = None
        self.pending_for: LeaderState | None = None
        self.merging: MergeState | None = None
        # The state of the segments that was last compared with the store. See checks.py.
        self.checked: object = None
        self.next_check: PlannedCheck | None = None
        self.counted: tuple[object, Stored, Stored] | None = None  # See status.py.
        self.unusable_since_ms: int | None = None  # The time is monotonic. See lost_producers.py.
        self._gap: _Gap | None = None
        self._basis: tuple[object, ...] = ()  # What `_state` returned when `copied_end` was reset.

    def _state(self, remote: RemotePartition) -> tuple[object, ...]:
        """Return what `copied_end` depends on, besides new segments.

        A deletion below the local start changes nothing.
        """
        partition = self.partition
        log = self.partition.log
        removal_count = (
            remote.removal_count
            if max(remote.deleted_ends.values(), default=0) > log.local_start_offset
            else None
        )
        return (
            log,
            partition.rewind_count,
            remote if remote.finished else None,
            removal_count,
            remote.mark_count,
        )

    async def update(self, catalog: Catalog) -> None:
        """Move `copied_end` to the end of the remote segments that continue this log's start.

        The segments must follow each other without a gap, and this log must contain each of them
        completely.
        """
        await self._recall_epochs(catalog.of(self.name))
        while True:
            # Read both again in each slice, because they may have been replaced during the wait.
            remote = catalog.of(self.name)
            log = self.partition.log
            if self._basis != self._state(remote) or self.copied_end < log.local_start_offset:
                self._basis = self._state(remote)
                self.copied_end = log.local_start_offset
            for _ in range(PARTS_PER_SLICE):
                part = remote.part_at(
                    self.copied_end,
                    log.epochs,
                    end_offset=self.partition.high_watermark,
                    is_whole=True,
                )
                if part is None:
                    return
                self.copied_end = part.end_offset
            await asyncio.sleep(0)

    async def _recall_epochs(self, remote: RemotePartition) -> None:
        """Rebuild the leader epochs of archived records from their segments, if they are lost.

        A damaged `leader-epoch-checkpoint` is rebuilt from the local batches only. Without the
        older epochs, a restore would begin with those batches.
        """
        log = self.partition.log
        known_offset = log.epochs.start_offset
        if known_offset is None or known_offset <= log.log_start_offset:
            return
        older: list[tuple[LeaderEpoch, Offset]] = []
        end_offset = log.log_start_offset
        for number, part in enumerate(
            remote.parts_from(end_offset, log.epochs, end_offset=known_offset), 1
        ):
            older.append((part.segment.epoch_at(part.start_offset), part.start_offset))
            older += (
                (epoch, offset)
                for epoch, offset in part.segment.epochs
                if part.start_offset < offset < part.end_offset
            )
            end_offset = part.end_offset
            if number % PARTS_PER_SLICE == 0:
                await asyncio.sleep(0)

        # Give up if the segments have a gap, or if the epochs have changed during a wait.
        if end_offset != known_offset or log.epochs.start_offset != known_offset:
            return
        known = log.epochs.entries()
        log.epochs.clear()
        for epoch, offset in (*older, *known):
            if epoch != NO_LEADER_EPOCH:
                log.epochs.assign(epoch, offset)
        log.epochs.truncate_from_start(log.log_start_offset)

    def is_current(self, catalog: Catalog) -> bool:
        """Return True if nothing since the last `update` could have moved `copied_end` back."""
        return self._basis == self._state(catalog.of(self.name))

    def is_pending(self, leading: LeaderState | None) -> bool:
        """Return True if this leadership has a failed upload that is still the next one."""
        if self.pending is None or self.pending_for is not leading:
            return False
        segment = self.pending.segment
        return segment.start_offset <= self.copied_end < segment.end_offset

    def note_time(self, *, now_ms: int) -> None:
        """Note the high watermark and the last stable offset at this wall time.

        Followers do this, too, because they may become the leader.
        """
        self.committed.note(
            self.partition.high_watermark, archived_end=self.copied_end, now_ms=now_ms
        )
        self.stable.note(
            self.partition.last_stable_offset, archived_end=self.copied_end, now_ms=now_ms
        )

    def note_in_sync(self, *, now_ms: int) -> None:
        """Note that this replica is in the ISR at this wall time."""
        self.in_sync.note(
            self.partition.log.log_end_offset, archived_end=self.copied_end, now_ms=now_ms
        )

    def unarchived_ms(self, now_ms: int) -> int:
        """Return for how long committed records have been waiting for the archive, at most.

        A restarted broker counts from its start.
        """
        since_ms = self.committed.since_ms(self.copied_end)
        if since_ms is None or self.copied_end >= self.partition.high_watermark:
            return 0
        return max(0, now_ms - since_ms)

    # --- The local retention ---

    def may_trim(self, catalog: Catalog, *, now_ms: int) -> bool:
        """Return True if the first local segment is archived, and beyond the local retention.

        `now_ms` is wall time.
        """
        log = self.partition.log
        if (
            len(log.segments) < 2
            or log.is_copied
            or not log.config.remote_storage_enable
            or not self.is_current(catalog)
        ):
            return False
        is_safe = _first_segment_end(log) <= min(self.copied_end, log.flusher.recovery_point)
        return is_safe and is_beyond_local(log, now_ms=now_ms)

    def note_gap(self, catalog: Catalog, *, until_ms: int) -> None:
        """Note a new gap in the archive, and give the leader until this monotonic time to fill it.

        The leader fills the gap if it still has the records.
        """
        if not self._has_gap(catalog):
            self._gap = None
        elif self._gap is None or self._gap.offset != self.copied_end:
            self._gap = _Gap(self.copied_end, until_ms)

    def is_blocked(self, catalog: Catalog, clock: Clock) -> bool:
        """Return True if a lasting gap in the archive makes this follower keep an old segment."""
        is_lasting = (
            self._gap is not None
            and self._gap.offset == self.copied_end
            and self._gap.deadline_ms <= clock.monotonic_ms()
        )
        return (
            is_lasting
            and self._has_gap(catalog)
            and is_beyond_local(
                self.partition.log,
                now_ms=clock.trusted_wall_ms(self.partition.log.config.local_ms_max),
            )
        )

    def _has_gap(self, catalog: Catalog) -> bool:
        """Return True if the archive lacks part of this follower's first segment, but has more."""
        log = self.partition.log
        remote = catalog.of(self.name)
        end_offset = self.partition.high_watermark
        if (
            self.partition.leading is not None
            or len(log.segments) < 2
            or not log.config.remote_storage_enable
            or not self.is_current(catalog)
        ):
            return False
        if self.copied_end >= _first_segment_end(log):
            return False
        next_start = remote.next_start(self.copied_end)
        if next_start is None or next_start > end_offset:
            return False
        # There is no gap if this follower has only not yet replicated the whole remote segment.
        part = remote.part_at(self.copied_end, log.epochs, end_offset=end_offset)
        only_lags = part is not None and part.end_offset == end_offset < part.segment.end_offset
        return not only_lags

    def holders_of_oldest(self, catalog: Catalog) -> list[RemoteSegment]:
        """Return the remote segments that have the records of the first local segment.

        Call this only if `may_trim` is true.
        """
        log = self.partition.log
        parts = catalog.of(self.name).parts_from(
            log.local_start_offset,
            log.epochs,
            end_offset=self.partition.high_watermark,
            is_whole=True,
        )
        return [
            part.segment
            for part in takewhile(lambda part: part.start_offset < _first_segment_end(log), parts)
        ]

    def roll_if_expired(self, *, now_ms: int) -> bool:
        """Roll the only segment if it is beyond the local retention, so that it can be deleted.

        Return True if it was rolled. Raises KafkaStorageError.
        """
        log = self.partition.log
        is_uploaded = log.config.remote_storage_enable and not log.config.remote_log_copy_disable
        if not (
            is_uploaded
            and len(log.segments) == 1
            and log.segments.active.size_bytes
            and is_beyond_local(log, now_ms=now_ms)
        ):
            return False
        log.roll()
        return True


def _first_segment_end(log: Log) -> Offset:
    """Return the end offset of the first local segment. The log must have at least two."""
    return log.segments.bases[1]


def is_beyond_local(log: Log, *, now_ms: int) -> bool:
    """Return True if the first segment is beyond the local retention.

    This trusts the time index. Call `check_first_age` before a deletion.
    """
    first = log.segments.holding(0)
    ms_max = log.config.local_ms_max
    if _is_beyond_local_size(log):
        return True
    return ms_max >= 0 and (first.size_bytes == 0 or first.age_ms(now_ms) > ms_max)


def _is_beyond_local_size(log: Log) -> bool:
    rest_bytes = log.segments.size_bytes - log.segments.holding(0).size_bytes
    return 0 <= log.config.local_bytes_max <= rest_bytes


async def check_first_age(log: Log) -> None:
    """Verify the first segment's age against its batches, unless the size decides anyway.

    A damaged time index would send young records off the disk. An operator who then turns tiered
    storage off expects them there.
    """
    if not _is_beyond_local_size(log):
        with suppress(StorageError):  # An unreadable segment may go: the archive has its records.
            await log.segments.holding(0).check_newest()
