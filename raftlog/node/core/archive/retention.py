"""Decides how far the start of a tiered log moves.

Only the leader decides that. The followers adopt its start offset.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.ids import Offset
from raftlog.node.core.archive.segments import Part, RemotePartition
from raftlog.node.core.log.epochs import EpochCache

PARTS_PER_SLICE: Final = 200  # About a millisecond.


def start_after_deletions(
    remote: RemotePartition, epochs: EpochCache, *, start_offset: Offset, local_start_offset: Offset
) -> Offset:
    """Return the start offset of a log, given the remote segments that former leaders deleted.

    This replica may have missed those deletions. The start moves only over a recorded deletion. An
    offset that the archive merely lacks is not enough, because its records may only be unreachable.
    """
    if (
        start_offset >= local_start_offset
        or remote.part_at(start_offset, epochs, end_offset=local_start_offset) is not None
    ):
        return start_offset
    known = epochs.entries()
    # A replica forgets the epochs before its start, so everything before its first epoch is gone.
    ends = [] if epochs.start_offset is None else [epochs.start_offset]
    for epoch, deleted_end in remote.deleted_ends.items():
        if any(epoch == own for own, _ in known):
            # After an unclean election, the epoch ends earlier in this log.
            _, own_end = epochs.end_offset_for(epoch, local_start_offset)
            ends.append(min(deleted_end, own_end))

    # Never pass records that still exist, on the disk or in a remote segment.
    new_start = min(max(ends, default=start_offset), local_start_offset)
    next_start = remote.next_start(start_offset)
    if next_start is not None:
        new_start = min(new_start, next_start)
    return max(start_offset, new_start)


def start_after_retention(
    parts: list[Part], config: TopicConfig, *, local_bytes: int, now_ms: int
) -> Generator[None, None, Offset | None]:
    """Return the start offset after retention by time and size, or None if nothing expires.

    Works in slices.

    `parts` are adjacent from the log's start on, and `local_bytes` is the size of the records after
    them. A segment that overlaps the one before it counts as empty, so that no record counts twice.
    """
    left_bytes = local_bytes + sum(map(_own_bytes, parts))
    start_offset = None
    is_old = config.retention_ms >= 0
    for number, part in enumerate(parts, 1):
        left_bytes -= _own_bytes(part)
        is_old = is_old and is_expired(part, config, now_ms=now_ms)
        if not is_old and not 0 <= config.retention_bytes <= left_bytes:
            break
        start_offset = part.end_offset
        if number % PARTS_PER_SLICE == 0:
            yield
    return start_offset


def is_expired(part: Part, config: TopicConfig, *, now_ms: int) -> bool:
    """Return True if all records of a part are older than `retention.ms`."""
    return 0 <= config.retention_ms < now_ms - part.newest_ms


def _own_bytes(part: Part) -> int:
    segment = part.segment
    is_whole = part.start_offset == segment.start_offset and part.end_offset == segment.end_offset
    return segment.size_bytes if is_whole else 0
