"""How far the partitions of one broker are in the archive, for metrics and for `raftlog doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from raftlog.ids import TopicPartition


class Traffic(Struct):
    """The requests of one kind since the broker started."""

    count: int = 0
    size_bytes: int = 0
    error_count: int = 0


class Stored(NamedTuple):
    """Remote segments, or pieces of a copy."""

    segment_count: int = 0
    size_bytes: int = 0
    first_key: str = ""  # Only of strays.


class PartitionStatus(Struct, frozen=True, kw_only=True, gc=False):
    """A partition that this broker leads, and whose records are archived."""

    name: TopicPartition
    is_tiered: bool
    # For how long committed records have been waiting for the archive, at most: the most that can
    # be lost now.
    unarchived_ms: int
    # Otherwise that time is only an estimate, and records from before this broker's election may be
    # older.
    is_age_known: bool
    unarchived_bytes: int  # At most so many.
    is_held: bool  # Only a transaction keeps them back, or has done so until a moment ago.
    remote: Stored  # All that the archive has of it.
    # The part of that with records which the log lacks, as after an unclean election.
    strays: Stored


class Status(Struct, frozen=True, kw_only=True):
    """`problems` has the last error of each work that has not succeeded since."""

    partitions: tuple[PartitionStatus, ...]
    # False for a new keeper, which can't know since when changes of the metadata have waited.
    is_state_known: bool
    unrecorded_ms: int  # For how long changes have been waiting for a moment.
    is_claimed: bool  # False before the store has confirmed the claim, and while it refuses it.
    problems: Mapping[str, str]
    copies: Traffic
    fetches: Traffic
    deletes: Traffic

    @property
    def is_age_known(self) -> bool:
        """True if a restore would lack no more than this broker has counted."""
        return (
            self.is_claimed
            and self.is_state_known
            and all(partition.is_age_known for partition in self.partitions)
        )

    @property
    def unarchived_ms(self) -> int:
        return max((partition.unarchived_ms for partition in self.partitions), default=0)
