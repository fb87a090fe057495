"""Marks the records that are missing at startup as damage, to be repaired from other replicas.

This happens before any replica gets its role. A leader that silently lacked segments would make its
followers lose them too.

To "close" offsets means to mark them as damaged, so that readers can't skip them unnoticed. To
"doubt" offsets means to close them until the whole log has been replicated again.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_UUID, RESERVED_UUIDS_MAX, LeaderEpoch, TopicId
from raftlog.node.core.log.placeholders import Placeholder, placeholders
from raftlog.node.storage.damage.ranges import DamagedRange
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import SegmentReplacer
from raftlog.node.storage.segments.indexes import index_end
from raftlog.node.storage.side_files import checkpoints

# The bits in two characters of an id. Two random ids differ in about 60 bits.
FLIPPED_BITS_MAX: Final = 12
REMOVED: Final = "segments were removed while the node was stopped"
UNLIKE_SEAL: Final = "the segment differs from its recorded size or end"
SHORTENED: Final = "the end of the log was lost while the node was stopped"
FALSE_EPOCH: Final = "the last batch has a leader epoch that the partition has not had"
OUTDATED: Final = (
    "the log comes from an old copy of the disk, and may have keys that were deleted since"
)

logger = logging.getLogger(__name__)


def correct_topic_id(log: Log, topic_id: TopicId) -> None:
    """Correct the topic id of a log, so that it is not taken for the log of another topic.

    The id is corrected if one of the log's files has `topic_id`, or if the log's id differs from it
    in only a few bits.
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


def close_false_epoch(log: Log, *, leader_epoch: LeaderEpoch) -> None:
    """Mark the last batch as damaged if its leader epoch is newer than the partition's.

    After a crash, the newest epochs are read from the batches, where no CRC covers them. With a
    false epoch, no leader would answer this replica's fetches, and its log would count as the most
    complete one in an election.

    `leader_epoch` is that of the partition. Raises StorageError.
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
    """True if the log may have lost records at its start, at its end or in between."""
    name = log.topic_partition
    return name in directory.broken_chains or name in directory.findings.former_ends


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

    async def close_broken_chain(self) -> None:
        """Close the segments that differ from their seals, and give each hole a segment."""
        log = self.log
        first_offset = self.directory.broken_chains.get(log.topic_partition, log.segments.bases[0])
        if first_offset is None:
            is_tiered = self.config.remote_storage_enable
            first_offset = log.segments.bases[0] if is_tiered else log.log_start_offset
        chain = log.check_chain(first_offset)
        for hole in chain.holes:
            if self._is_empty(hole):
                await self._close_hole(hole)
            else:
                log.suspect(hole.start, UNLIKE_SEAL)
        for link in chain.resized:
            log.suspect(link.base_offset, UNLIKE_SEAL)

    def _is_empty(self, hole: range) -> bool:
        """False if batches may reach into the hole. A new segment there would cut them off."""
        if hole.stop == self.log.segments.bases[0]:
            return True
        try:
            _, end_offset = self.log.segments.holding(hole.start).locate_end(hole.stop)
        except StorageError:  # A bad block is damage to one log, and no failure of the whole disk.
            return False
        return end_offset <= hole.start

    async def _close_hole(self, offsets: range) -> None:
        log = self.log
        # Operators remove the oldest segments to free a disk, and readers then begin later.
        if self.is_only_replica and offsets.stop == log.segments.bases[0]:
            logger.error(
                "%s: %s, and there is no other replica: offsets %d to %d are lost",
                log.topic_partition,
                REMOVED,
                offsets.start,
                offsets.stop - 1,
            )
            log.damage.lost_start = offsets
            return
        log.include_lost_records(offsets.start)
        log.damage.confirm(offsets, REMOVED)
        log.damage.replay_from(offsets.start)
        await log.save_damage()
        replacer = SegmentReplacer(log, self.environment.files, self.environment.clock)
        await replacer.insert_missing(offsets)

    async def close_lost_end(self) -> bool:
        """Fill a lost end of the log with placeholders, and mark it as damaged.

        The log then ends where its checkpoints say, so new records do not reuse the lost offsets.
        Return False if the log was left as it is.

        If there are other replicas, this needs a clean shutdown, and all lost offsets must have
        been committed. Otherwise it is possible that no replica can send them for the repair, so
        this replica fetches its end again as a follower.
        """
        log = self.log
        name = self.log.topic_partition
        end_offset = self.directory.findings.former_ends.get(name)
        if end_offset is None or end_offset >= index_end(log.log_end_offset):
            return False
        is_committed = (
            self.directory.findings.was_closed_cleanly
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
        """Mark a compacted log from a stale clone of a disk, so that it is replicated again.

        It may lack tombstones and transaction markers that the other replicas have already removed.
        """
        if self.config.compacts and not self.is_only_replica:
            self.log.damage.doubt(
                range(self.log.local_start_offset, self.log.log_end_offset),
                OUTDATED,
                is_outdated=True,
            )
