"""Detects segments that were removed while the node was stopped.

`raftlog-segments-checkpoint` has one number, the "mark", for each log with several segments. The
mark is the base offset of the first segment, times a million, plus the number of segments below the
recovery point. As one number, the two values stay consistent through a crash.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from raftlog.errors import StorageError
from raftlog.ids import Offset
from raftlog.storage.log.log import Log
from raftlog.storage.segments.segment import Segment
from raftlog.storage.segments.segment_files import DELETED, LOG_SUFFIX, file_name
from raftlog.storage.segments.stray_indexes import lost_bases_of

# A mark is `first_offset * COUNTS + count`.
COUNTS: Final = 1_000_000


def mark_of(log: Log, recovery_point: Offset) -> int:
    """Return the mark of a log.

    Segments below the log start offset do not count, because they hold only deleted records.
    """
    bases = log.segments.bases
    first_offset = bases[max(0, bisect_right(bases, log.log_start_offset) - 1)]
    return first_offset * COUNTS + min(_count(log, first_offset, recovery_point), COUNTS - 1)


def first_offset_in(mark: int) -> Offset:
    """Return where the first segment began."""
    return mark // COUNTS


def _count(log: Log, start_offset: Offset, end_offset: Offset) -> int:
    return max(0, log.segments.count_below(end_offset) - log.segments.count_below(start_offset))


def lacks_segments(
    log: Log,
    mark: int,
    *,
    recovery_point: Offset,
    names: Iterable[str] | None,
    cleaned_offset: Offset = 0,
) -> bool:
    """True if a log has lost segments before its last one.

    After a crash, `names` are the log's files before it was opened. The mark may then be older than
    a deletion by the node, but the files of that deletion are still there. After a clean shutdown,
    `names` is None.

    Below `cleaned_offset`, compaction has left gaps.
    """
    first_offset, count = divmod(mark, COUNTS)
    bases = [name.removesuffix(f".log{DELETED}") for name in names or ()]
    deleted = sum(base.isdecimal() and int(base) >= first_offset for base in bases)
    if not log.segments.size_bytes:
        # The log is empty. A follower that fell behind begins again above its former end, and so
        # above the recovery point. That is not a loss. Exactly at the recovery point a loss is
        # assumed, and the leader's log start offset can disprove it.
        former_start = max(first_offset, log.earliest_offset)
        return not deleted and former_start < log.log_end_offset <= recovery_point

    missing = count - _count(log, first_offset, recovery_point) - deleted
    if log.log_end_offset >= recovery_point:
        return missing > 0

    # The end of the log is lost, too. That explains one missing segment after a clean shutdown,
    # and any number after a crash during a truncation.
    lacks_first = not deleted and log.segments.bases[0] > first_offset
    return (
        lacks_first
        or (names is None and missing > 1)
        or (missing > 0 and _has_gap(log, max(first_offset, cleaned_offset)))
    )


def mark_by_stray_indexes(log: Log) -> int | None:
    """Return a mark for a log whose stray indexes show that it lost its first segments, or None.

    After a crash, the checkpoint may be older than those segments. Without this check, the log
    would simply begin later. As the leader, it would make the other replicas delete those records.
    """
    first_offset = log.segments.bases[0]
    lost_bases = [base for base in lost_bases_of(log.damage.stray_indexes) if base < first_offset]
    if not lost_bases or log.earliest_offset >= first_offset:
        return None
    start_offset = lost_bases[max(0, bisect_right(lost_bases, log.earliest_offset) - 1)]
    return start_offset * COUNTS + min(len(log.segments) + 1, COUNTS - 1)


def has_unexplained_start(log: Log, names: Iterable[str]) -> bool:
    """True if a log's first segment begins above both its stored start and its leader epochs.

    `names` are its files before it was opened after a crash. The files of a segment that the node
    has deleted stay until the new start is stored. A tiered log begins earlier without a loss.
    """
    first_offset = log.segments.bases[0]
    epochs_offset = log.epochs.start_offset
    if epochs_offset is None or max(epochs_offset, log.earliest_offset) >= first_offset:
        return False
    deleted = (name for name in names if name.endswith(LOG_SUFFIX + DELETED))
    return not any(name < file_name(first_offset, LOG_SUFFIX) for name in deleted)


def _has_gap(log: Log, start_offset: Offset) -> bool:
    """True if a segment after `start_offset` ends before the next one begins.

    This reads the end of each segment.
    """
    later = ((segment, end) for segment, end in log.segments.rolled() if end > start_offset)
    return any(may_end_before(segment, end) for segment, end in later)


def may_end_before(segment: Segment, offset: Offset) -> bool:
    """True unless the segment's last batches are read, and reach `offset`. May block."""
    try:
        _, end_offset = segment.locate_end(offset)
    except StorageError:  # A bad block is damage to one log, and no failure of the whole disk.
        return True
    return end_offset < offset
