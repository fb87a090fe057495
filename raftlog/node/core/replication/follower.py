"""The decisions of a follower: where to truncate, where to fetch next, and how long to back off.

A follower truncates only the records that differ from the leader's log. It never truncates to its
own high watermark, which may lag behind the acknowledged records. Before KIP-101, Kafka lost
records in that way.

Source: KIP-101, KIP-279, KIP-595.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, NodeId, Offset

BACKOFF_FIRST_MS: Final = 20

EpochEnds = Callable[[LeaderEpoch], tuple[LeaderEpoch, Offset]]


def truncation_offset(
    *,
    diverging_epoch: LeaderEpoch,
    diverging_end_offset: Offset,
    end_offset_for_epoch: EpochEnds,
    log_end_offset: Offset,
) -> Offset:
    """Return where to truncate the log after a fetch response with a diverging epoch.

    The diverging epoch is the leader's largest one that is not above the follower's last epoch,
    with its end offset. If the follower has this epoch too, it truncates to the smaller one of the
    two ends. Otherwise it truncates to the end of its largest epoch below, and fetches again.
    `end_offset_for_epoch` returns the follower's largest epoch not above the given one and its end
    offset, or (-1, -1).
    """
    own_epoch, own_end_offset = end_offset_for_epoch(diverging_epoch)
    if own_epoch == NO_LEADER_EPOCH:
        return min(diverging_end_offset, log_end_offset)
    if own_epoch != diverging_epoch:
        return min(own_end_offset, log_end_offset)
    return min(own_end_offset, diverging_end_offset, log_end_offset)


class OutOfRange(Enum):
    """What to do if the leader does not have the fetched offset."""

    TRUNCATE = "the leader's log is shorter, after an unclean election"
    START_AT = "the leader has deleted the next records: start again at its log start"
    RETRY = "the leader has the offset now"


class Repair(NamedTuple):
    action: OutOfRange
    offset: Offset


def repair_out_of_range(
    *, log_end_offset: Offset, leader_start_offset: Offset, leader_end_offset: Offset
) -> Repair:
    """Return what to do after OFFSET_OUT_OF_RANGE, given the range of the leader's log."""
    if leader_end_offset < log_end_offset:
        return Repair(OutOfRange.TRUNCATE, leader_end_offset)
    if leader_start_offset > log_end_offset:
        return Repair(OutOfRange.START_AT, leader_start_offset)
    return Repair(OutOfRange.RETRY, log_end_offset)


def backoff_ms(failures: int, *, wait_ms_max: int) -> int:
    """Return the exponential backoff after this many failures in a row.

    It doubles from BACKOFF_FIRST_MS up to `wait_ms_max`.
    """
    assert failures > 0
    return int(min(BACKOFF_FIRST_MS << min(failures - 1, 16), wait_ms_max))


@dataclass(slots=True, eq=False, kw_only=True)
class FollowerState:
    """One leader epoch of one partition on a follower. `leader` is -1 if there is none.

    Invariant: `high_watermark` is at most the log end. It moves back only if the log is truncated
    below it.
    """

    leader: NodeId
    leader_epoch: LeaderEpoch
    partition_epoch: int
    high_watermark: Offset

    def learn_high_watermark(
        self, leader_high_watermark: Offset, *, log_end_offset: Offset
    ) -> bool:
        """Adopt the leader's high watermark after an append. Return True if it has advanced.

        A new leader's high watermark may be lower than this follower's, which then stays as it is.
        """
        mark = min(leader_high_watermark, log_end_offset)
        if mark <= self.high_watermark:
            return False
        self.high_watermark = mark
        return True

    def truncated(self, offset: Offset) -> None:
        """Note that the log was truncated to `offset`."""
        self.high_watermark = min(self.high_watermark, offset)
