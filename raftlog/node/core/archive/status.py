"""How far the partitions of one broker are in the archive, for metrics and for `raftlog doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

from raftlog.base.ids import TopicPartition


class Traffic(Struct):
    """The requests of one kind since the broker started."""

    count: int = 0
    size_bytes: int = 0
    error_count: int = 0


class Stored(NamedTuple):
    """The number and size of remote segments, or of the pieces of a backup."""

    segment_count: int = 0
    size_bytes: int = 0
    first_key: str = ""  # Set only in `PartitionStatus.strays`.


class PartitionStatus(Struct, frozen=True, kw_only=True, gc=False):
    """A partition that this broker leads, and whose records are archived."""

    name: TopicPartition
    is_tiered: bool
    # The longest time for which a committed record may have been waiting for the archive. This is
    # the most that can be lost now.
    unarchived_ms: int
    # If False, that time is an estimate: records from before this broker's election may be older.
    is_age_known: bool
    unarchived_bytes: int  # An upper bound.
    is_held: bool  # Only an open or just ended transaction delays the upload of these records.
    remote: Stored  # Everything that the archive has of this partition.
    # The part of `remote` with records that the log lacks, as after an unclean election.
    strays: Stored


class Status(Struct, frozen=True, kw_only=True):
    """The archive's status on one broker.

    `problems` has the last error of each task that has not succeeded since.
    """

    partitions: tuple[PartitionStatus, ...]
    # False on a new archive coordinator, which can't know how long metadata changes have waited.
    is_state_known: bool
    unrecorded_ms: int  # For how long changes have been waiting for a restore point.
    is_claimed: bool  # False before the store has confirmed the claim, and while it refuses it.
    problems: Mapping[str, str]
    copies: Traffic  # Uploads. "Copy" is the word in Kafka's metrics.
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
