"""Decides how far the start of a tiered log moves.

Only its leader does that; the followers take over its start.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from raftlog.config.topic import TopicConfig
from raftlog.core.archive.segments import Part, RemotePartition
from raftlog.core.log.epochs import EpochCache
from raftlog.ids import Offset

PARTS_PER_SLICE: Final = 200  # About a millisecond.


def start_after_deletions(
    remote: RemotePartition, epochs: EpochCache, *, start_offset: Offset, local_start_offset: Offset
) -> Offset:
    """Return where a log begins whose replica may have missed that a former leader deleted
    segments.

    That the archive lacks an offset is no reason to move on: its records might only be out of
    reach. There must be a deletion.
    """
    if (
        start_offset >= local_start_offset
        or remote.part_at(start_offset, epochs, end_offset=local_start_offset) is not None
    ):
        return start_offset
    known = epochs.entries()
    ends = [known[0][1]] if known else []  # A replica forgets the epochs before its start.
    for epoch, deleted_end in remote.deleted_ends.items():
        # After an unclean election, the epoch ends earlier in this log.
        if any(epoch == own for own, _ in known):
            ends.append(min(deleted_end, epochs.end_offset_for(epoch, local_start_offset)[1]))
    next_start = remote.next_start(start_offset)
    return max(
        start_offset,
        min(
            max(ends, default=start_offset),
            local_start_offset if next_start is None else next_start,
            local_start_offset,
        ),
    )


def start_after_retention(
    parts: list[Part], config: TopicConfig, *, local_bytes: int, now_ms: int
) -> Generator[None, None, Offset | None]:
    """Return the end of the first parts that are too old or too much, or None. Works in slices.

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
    """Return True if all records of a part are older than `retention.ms`.

    Those without a timestamp count from their upload.
    """
    segment = part.segment
    newest_ms = segment.max_timestamp_ms if segment.max_timestamp_ms >= 0 else segment.started_ms
    return 0 <= config.retention_ms < now_ms - newest_ms


def _own_bytes(part: Part) -> int:
    segment = part.segment
    return (
        segment.size_bytes
        if (part.start_offset, part.end_offset) == (segment.start_offset, segment.end_offset)
        else 0
    )
