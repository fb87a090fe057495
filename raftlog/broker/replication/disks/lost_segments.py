"""Turns what a start has found missing into damage, which the repair then heals from other
replicas.

This happens before any replica gets its role. A leader that lacked segments would make its
followers lose them, too.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final

from raftlog.config.topic import TopicConfig
from raftlog.core.log.placeholders import Placeholder, placeholders
from raftlog.environment import Environment
from raftlog.errors import StorageError
from raftlog.ids import NO_UUID, RESERVED_UUIDS_MAX, LeaderEpoch, Offset, TopicId
from raftlog.storage.damage.ranges import DamagedRange
from raftlog.storage.directories.directory import LogDirectory
from raftlog.storage.directories.segment_counts import first_offset_in, may_end_before
from raftlog.storage.log.log import Log
from raftlog.storage.log.repairs import SegmentRepairs
from raftlog.storage.segments.indexes import RELATIVE_OFFSET_MAX
from raftlog.storage.side_files import checkpoints

FLIPPED_BITS_MAX: Final = 12  # Two characters of an id. Two random ids differ in about 60 bits.
REMOVED: Final = "segments were removed while the node was stopped"
SHORTENED: Final = "the end of the log was lost while the node was stopped"
FALSE_EPOCH: Final = "the last batch has a leader epoch that the partition has not had"
OUTDATED: Final = (
    "the log comes from an old copy of the disk, and may have keys that were deleted since"
)

# Operators set its level by this name.
logger = logging.getLogger("raftlog.broker.replication.lost_segments")


def correct_topic_id(log: Log, topic_id: TopicId) -> None:
    """Give a log its topic's id if one of its files has that, or differs in a few bits.

    Otherwise it would count as another topic's.
    """
    if log.overruled_topic_id != NO_UUID and topic_id == log.topic_id:
        log.restore_topic_id(topic_id)
    elif log.overruled_topic_id == topic_id:
        # An operator has edited partition.metadata, to give the log to this topic.
        log.set_topic_id(topic_id)
    flipped_bits = (log.topic_id.int ^ topic_id.int).bit_count()
    if (
        0 < flipped_bits <= FLIPPED_BITS_MAX
        and topic_id.int.bit_length() > 64
        and log.topic_id.int >= RESERVED_UUIDS_MAX
    ):
        log.restore_topic_id(topic_id)


def forget_layouts(log: Log) -> None:
    """Apache Kafka or an earlier release has run, and may have compacted the segments.

    Raises StorageError.
    """
    for segment, _ in log.segments.rolled():
        if segment.layout is not None:
            segment.layout = None
            segment.write_checksums()


def doubt_exchanged(log: Log) -> None:
    """Doubt the segments that are larger than their checksums say: they may be older versions.

    An inspection finds shorter ones.
    """
    for segment, end_offset in log.segments.rolled():
        if segment.layout is not None and segment.layout.size_bytes < segment.size_bytes:
            reason = (
                f"{segment.path()} has {segment.size_bytes} bytes, "
                f"and had {segment.layout.size_bytes} when the node stopped"
            )
            log.damage.doubt(range(segment.base_offset, end_offset), reason)


def close_false_epoch(log: Log, *, leader_epoch: LeaderEpoch) -> None:
    """Let the repair correct a last batch whose epoch no leader has had.

    `leader_epoch` is that of the partition. Raises StorageError.

    After a crash, the newest epochs come from the batches, where no CRC covers them. With a false
    one, no leader would answer this replica's fetches, and its log would count as the most complete
    one.
    """
    if log.epochs.latest_epoch <= leader_epoch:
        return
    _, start_offset = log.epochs.entries()[-1]
    segment = log.segments.holding(start_offset)
    last = segment.last_header()
    if last is None or last.base_offset > start_offset or last.end_offset != log.log_end_offset:
        return  # Several batches have that epoch, so they are not damaged.
    # If the batch began an epoch, the earlier one is wrong, too. Then the log diverges from the
    # leader's, and fetches it again.
    log.epochs.truncate_from_end(start_offset)
    if not len(log.epochs):
        log.epochs.assign(0, start_offset)
    log.flusher.forget_epochs()
    log.damage.add(
        DamagedRange(
            start_offset=segment.base_offset, end_offset=log.log_end_offset, reason=FALSE_EPOCH
        )
    )


def may_have_lost(directory: LogDirectory, log: Log) -> bool:
    name = log.topic_partition
    return (
        name in directory.logs_missing_segments
        or name in directory.former_ends
        or log.earliest_offset < log.log_start_offset
    )


@dataclass(frozen=True, kw_only=True)
class LostSegments:
    """Compares one log with the checkpoints of its directory.

    Each method raises StorageError and KafkaStorageError.
    """

    environment: Environment
    directory: LogDirectory
    log: Log
    config: TopicConfig
    is_only_replica: bool
    can_be_repaired: bool  # All other replicas can send intact batches.

    async def close_lost_segments(self) -> None:
        """Close the offsets before the last segment that are gone."""
        log = self.log
        if self.config.compacts:  # The layout of each segment says where the next one begins.
            # After a crash, the stored start may be older than a deletion by the retention.
            if self.directory.was_closed_cleanly or not self.config.deletes:
                await self._close_lost_start(log.earliest_offset)
            else:
                await self._close_unexplained_start()
        elif log.topic_partition in self.directory.logs_missing_segments:
            self._suspect_short_segments()
            await self._close_lost_start(
                first_offset_in(self.directory.logs_missing_segments[log.topic_partition])
            )
        else:
            await self._close_unexplained_start()

    async def _close_unexplained_start(self) -> None:
        """No checkpoint counts the first segments, but the leader epochs say that they existed."""
        if self.is_only_replica or self.config.remote_storage_enable:
            return
        start_offset = self.log.epochs.start_offset
        if self.log.damage.is_start_unexplained and start_offset is not None:
            await self._close_lost_start(start_offset)

    def _suspect_short_segments(self) -> None:
        """This reads the end of each segment."""
        for segment, end_offset in self.log.segments.rolled():
            if may_end_before(segment, end_offset):
                self.log.damage.add(
                    DamagedRange(
                        start_offset=segment.base_offset, end_offset=end_offset, reason=REMOVED
                    )
                )
                # Their aborted transactions may be gone, too.
                self.log.damage.replay_from(segment.base_offset)

    async def _close_lost_start(self, start_offset: Offset) -> None:
        log = self.log
        offsets = range(start_offset, log.segments.bases[0])
        if not offsets or log.earliest_offset >= offsets.stop:
            return
        # Operators remove the oldest segments to free a disk, and readers then begin later.
        if self.is_only_replica:
            logger.error(
                "%s: %s, and there is no other replica: offsets %d to %d are lost",
                log.topic_partition,
                REMOVED,
                start_offset,
                offsets.stop - 1,
            )
            log.damage.lost_start = offsets
            return
        log.log_start_offset = max(start_offset, log.earliest_offset)
        log.damage.confirm(offsets, REMOVED)
        log.damage.replay_from(offsets.start)
        await log.save_damage()
        await SegmentRepairs(log, self.environment.files, self.environment.clock).insert_missing(
            offsets
        )

    async def close_lost_end(self) -> bool:
        """Let the log end where its checkpoints say. Return True if it now says what it lacks.

        New records then do not get the lost offsets again. A log with other replicas fetches its
        end as a follower instead, after a crash, or if some offsets were not committed: no replica
        may send these.
        """
        log = self.log
        name = self.log.topic_partition
        end_offset = self.directory.former_ends.get(name)
        if end_offset is None or end_offset - log.log_end_offset > RELATIVE_OFFSET_MAX:
            return False
        is_committed = (
            self.directory.was_closed_cleanly
            and self.directory.high_watermarks.get(name) == end_offset
        )
        if not self.is_only_replica and not (is_committed and self.can_be_repaired):
            return False

        offsets = range(log.log_end_offset, end_offset)
        logger.error(
            "%s: %s: offsets %d to %d are missing", name, SHORTENED, offsets.start, end_offset - 1
        )
        try:  # The file still has the epochs of the lost end.
            epochs = checkpoints.read_epochs(
                self.environment.files, f"{log.directory}/{checkpoints.LEADER_EPOCHS}", log.topic_id
            )
        except StorageError:
            epochs = log.epochs
        for batch in placeholders(
            Placeholder.MISSING, offsets, epochs, timestamp_ms=self.environment.clock.wall_ms()
        ):
            log.append_as_follower(batch)
        log.damage.confirm(offsets, SHORTENED)
        log.damage.replay_from(offsets.start)
        await log.save_damage()
        await log.flush()
        return True

    def doubt_old_copy(self) -> None:
        """Let a compacted log from an old copy of a disk be copied again.

        The other replicas may have removed the tombstones and markers that it lacks.
        """
        if self.config.compacts and not self.is_only_replica:
            self.log.damage.doubt(
                range(self.log.log_start_offset, self.log.log_end_offset),
                OUTDATED,
                is_outdated=True,
            )
