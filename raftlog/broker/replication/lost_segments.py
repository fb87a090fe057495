"""Turns what a start has found missing into damage, which the repair then heals from other replicas.

This happens before any replica gets its role. A leader that lacked segments would make its followers
lose them, too.
"""

from __future__ import annotations

import logging
from typing import Final

from raftlog.config.topic import TopicConfig
from raftlog.core.log.placeholders import Placeholder, placeholders
from raftlog.environment import Environment
from raftlog.ids import Offset
from raftlog.storage.damage.ranges import DamagedRange
from raftlog.storage.indexes import RELATIVE_OFFSET_MAX
from raftlog.storage.log import Log
from raftlog.storage.repairs import SegmentRepairs

REMOVED: Final = "segments were removed while the node was stopped"
SHORTENED: Final = "the end of the log was lost while the node was stopped"
OUTDATED: Final = "the log comes from an old copy of the disk, and may have keys that were deleted since"

logger = logging.getLogger(__name__)


async def close_lost_start(log: Log, environment: Environment, *, start_offset: Offset, is_only_replica: bool) -> None:
    """The log began at `start_offset` when the node stopped. Raises StorageError."""
    offsets = range(start_offset, log.segments.bases[0])
    if not offsets or log.earliest_offset >= offsets.stop:
        return
    if is_only_replica:  # Operators remove the oldest segments to free a disk, and readers then begin later.
        logger.error(
            "%s: %s, and there is no other replica: offsets %d to %d are lost", log.topic_partition, REMOVED, offsets.start, offsets.stop - 1
        )
        return
    log.log_start_offset = max(offsets.start, log.earliest_offset)
    log.damage.confirm(offsets, REMOVED)
    await log.save_damage()
    await SegmentRepairs(log, environment.files, environment.clock).insert_missing(offsets)


def close_lost_middle(log: Log) -> None:
    """Suspect each segment that ends before the next one begins. This reads the end of each. Raises StorageError."""
    for segment, end_offset in log.segments.rolled():
        if segment.locate_end(end_offset)[1] < end_offset:
            log.damage.add(DamagedRange(start_offset=segment.base_offset, end_offset=end_offset, reason=REMOVED))


async def close_lost_end(log: Log, environment: Environment, *, end_offset: Offset) -> None:
    """Keep the lost offsets of the only replica, so that new records do not get them again. Raises StorageError, KafkaStorageError.

    With other replicas, the log fetches its end again as a follower.
    """
    offsets = range(log.log_end_offset, min(end_offset, log.log_end_offset + RELATIVE_OFFSET_MAX))
    if not offsets:
        return
    logger.error(
        "%s: %s, and there is no other replica: offsets %d to %d are missing", log.topic_partition, SHORTENED, offsets.start, offsets.stop - 1
    )
    for batch in placeholders(Placeholder.MISSING, offsets, log.epochs, timestamp_ms=environment.clock.wall_ms()):
        log.append_as_follower(batch)
    log.damage.confirm(offsets, SHORTENED)
    await log.save_damage()
    await log.flush()


def close_exchanged(log: Log) -> None:
    """Doubt the segments that have another size than their checksums name: they may be older versions."""
    for segment, end_offset in log.segments.rolled():
        if segment.layout is not None and segment.layout.size_bytes < segment.size_bytes:  # An inspection finds shorter ones.
            reason = f"{segment.path()} has {segment.size_bytes} bytes, and had {segment.layout.size_bytes} when the node stopped"
            log.damage.add(DamagedRange(start_offset=segment.base_offset, end_offset=end_offset, reason=reason, is_doubtful=True, is_confirmed=True))
            log.damage.replay_from(segment.base_offset)


def forget_layouts(log: Log) -> None:
    """Apache Kafka or an earlier release has run, and may have compacted the segments. Raises StorageError."""
    for segment, _ in log.segments.rolled():
        if segment.layout is not None:
            segment.layout = None
            segment.write_checksums()


async def close_outdated(log: Log, config: TopicConfig) -> None:
    """Let a compacted log from an old copy of a disk be copied again. Raises StorageError.

    The other replicas may have removed the tombstones and markers that it lacks.
    """
    if config.compacts and log.log_start_offset < log.log_end_offset:
        outdated = DamagedRange(
            start_offset=log.log_start_offset,
            end_offset=log.log_end_offset,
            reason=OUTDATED,
            is_doubtful=True,
            is_outdated=True,
            is_confirmed=True,
        )
        log.damage.add(outdated)
        await log.save_damage()
