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
    unarchived_ms: int  # For how long committed records have been waiting for the archive, at most: the most that can be lost now.
    unarchived_bytes: int  # At most so many.
    is_held: bool  # Only an open transaction keeps them back.
    remote: Stored  # All that the archive has of it.
    strays: Stored  # The part of that with records which the log lacks, as after an unclean election.


class Status(Struct, frozen=True, kw_only=True):
    """`problems` has the last error of each work that has not succeeded since."""

    partitions: tuple[PartitionStatus, ...]
    problems: Mapping[str, str]
    copies: Traffic
    fetches: Traffic
    deletes: Traffic

    @property
    def unarchived_ms(self) -> int:
        return max((partition.unarchived_ms for partition in self.partitions), default=0)
