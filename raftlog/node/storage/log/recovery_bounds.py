"""The offsets that bound the recovery of one log, and what they decide. loading.py applies them.

A bad batch is either a torn write of a crash, or damage. There are three results:

cut      The log ends before the batch. Intact batches after it in the same segment are saved in a
         `.damaged` file, if the disk has room. Later segments are removed, as in Kafka.
repair   The segment is written again with its intact batches. Readers can't pass the missing
         offsets until they are filled from another copy. See node/storage/damage/startup_repair.py.
keep     The files stay as they are. A read or the scrub reports the damage, and the broker repairs
         it.

Recovery begins at the first segment whose index is missing, or whose index of aborted transactions
is damaged. After a crash, it begins at the latest in the segment that reaches `recovery_point`,
after its flush mark if it has one. The first row that fits decides:

last stop  the bad batch is                                                   result
---------  -----------------------------------------------------------------  ------
clean      in the recovered part                                              repair
clean      in the active segment, and the last headers show it                repair
clean      elsewhere                                                          keep
crash      before the recovered part                                          keep
crash      below `torn_offset`                                                repair
crash      intact but for its base offset, and its neighbours prove that      repair
crash      elsewhere                                                          cut

A gap between two recovered segments comes from compaction, or from a segment that a crash has lost.
A seal records where a closed segment ends, see node/storage/segments/segment_checksums.py.

last stop  previous owner             the segment after the gap begins          result
---------  -------------------------  ----------------------------------------  ------
clean      any                        anywhere                                  keep
crash      any                        where the seal of the one before it ends  keep
crash      this release               at or below `valid_gaps_end`              keep
crash      this release               above `valid_gaps_end` otherwise          cut
crash      Kafka, an earlier release  anywhere                                  keep
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftlog.base.ids import Offset
from raftlog.node.storage.damage.ranges import OFFSET_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryBounds:
    """What the files of a log directory say about one log, and the offsets that follow from that.

    The fields have no order among each other, and may lie outside the log or be negative. They come
    from files that are written at different times, and each of these may be outdated or damaged. So
    only the derived offsets have invariants. After a crash, these are:

        flushed_offset <= recovery_point <= valid_gaps_end
        flushed_offset <= high_watermark
        flushed_offset <= torn_offset
        durable_offset <= torn_offset
        cleaned_offset <= valid_gaps_end

    A clean shutdown lifts `flushed_offset` and `torn_offset` above all records. `is_taken_over`
    does the same to `valid_gaps_end`.
    """

    clean_shutdown: bool = False
    is_taken_over: bool = False  # Apache Kafka or an earlier release has used the log last.
    recovery_point: Offset = 0  # The records below it were flushed.
    high_watermark: Offset | None = None
    durable_offset: Offset = 0  # A journal has proven that the records below it were on disk.
    log_start_offset: Offset = 0  # It may be below the first segment, as in a tiered log.
    is_start_unknown: bool = False  # The checkpoint of the log starts is missing or damaged.
    first_offset: Offset | None = None  # Where the first segment should begin, if that is known.
    cleaned_offset: Offset = 0  # The log is not known to be compacted beyond this offset.

    def __post_init__(self) -> None:
        # What is known to have been on disk is never cut as a torn write.
        assert self.flushed_offset <= self.torn_offset
        assert self.durable_offset <= self.torn_offset
        if self.clean_shutdown:
            assert self.torn_offset >= OFFSET_MAX
        else:
            # The stored leader epochs count only where no flush or truncation was under way.
            assert self.flushed_offset <= self.recovery_point
            assert self.high_watermark is None or self.flushed_offset <= self.high_watermark
        if not self.is_taken_over:
            # A gap among flushed or compacted records never cuts the log.
            assert self.recovery_point <= self.valid_gaps_end
            assert self.cleaned_offset <= self.valid_gaps_end

    @property
    def closed_offset(self) -> Offset | None:
        """Where the log ended at a clean shutdown, or None after a crash."""
        return self.recovery_point if self.clean_shutdown else None

    @property
    def flushed_offset(self) -> Offset:
        """The offset below which the records were on disk together with their leader epochs.

        A power loss during a truncation can leave zeros below the recovery point, but not below the
        high watermark.
        """
        if self.clean_shutdown:
            return OFFSET_MAX
        if self.high_watermark is None:
            return self.recovery_point
        return min(self.recovery_point, self.high_watermark)

    @property
    def torn_offset(self) -> Offset:
        """The offset from which a bad batch may be a torn write of a crash, and not damage.

        Between `flushed_offset` and this offset, the records were on disk, but the file of the
        leader epochs may lack their epochs.
        """
        return max(self.flushed_offset, self.durable_offset)

    @property
    def valid_gaps_end(self) -> Offset:
        """The offset up to which a gap may come from compaction, and does not come from a crash.

        After Apache Kafka or an earlier release, a gap is valid anywhere. Kafka saves its recovery
        points once a minute, and its cleaner's checkpoint after a round, so both can be older than
        a compaction.
        """
        return OFFSET_MAX if self.is_taken_over else max(self.recovery_point, self.cleaned_offset)


# For a log that no checkpoint describes. All its batches are checked.
NOTHING_STORED: Final = RecoveryBounds()
