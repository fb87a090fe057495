"""Finds the offsets after which a partition has only transaction markers.

Many clients commit the offset after their last record, so they never pass those markers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers, Leaders
from raftlog.clients.connection.errors import ClientError

from .fetch import FetchedPartition, FetchLimits, fetch_partitions

type Position = tuple[TopicPartition, int]

# Each producer whose transaction has ended after the last record adds one marker of 78 bytes.
MARKERS_MAX: Final = 100
FETCH_LIMITS: Final = FetchLimits(partition_bytes_max=8192, response_bytes_max=8 * 1024 * 1024)


def before_last_markers(
    brokers: Brokers,
    positions: Iterable[Position],
    ends: Mapping[TopicPartition, int],
    *,
    leaders: Leaders | None = None,
) -> set[Position]:
    """Return the positions that have markers, but no record, between them and the end.

    A partition that can't be read has none. For example, the user may lack the right.
    """
    near = {
        (key, offset) for key, offset in positions if 0 < ends.get(key, 0) - offset <= MARKERS_MAX
    }
    # Begin with the highest offset of each partition. A record after it is after the others, too.
    untested = grouped(sorted(near))
    found: set[Position] = set()
    with suppress(ClientError):
        while untested:
            offsets = {key: rest.pop() for key, rest in untested.items()}
            fetched = fetch_partitions(brokers, offsets, FETCH_LIMITS, retry_s=0, leaders=leaders)
            passed = [
                key
                for key, each in fetched.items()
                if isinstance(each, FetchedPartition) and _has_only_markers(each.data, ends[key])
            ]
            found.update((key, offsets[key]) for key in passed)
            untested = {key: untested[key] for key in passed if untested[key]}
    return found


def _has_only_markers(data: bytes, end_offset: int) -> bool:
    """True if the batches reach this offset, and all before it are markers."""
    # These imports take long, and most groups never get here.
    from raftlog.base.errors import RaftlogError
    from raftlog.base.protocol.batches import MAGIC, MAGIC_POSITION, iterate_headers

    if len(data) <= MAGIC_POSITION or data[MAGIC_POSITION] != MAGIC:
        return False
    with suppress(RaftlogError):
        for _, header in iterate_headers(data):
            if not header.is_control:
                return False
            if header.end_offset >= end_offset:
                return True
    return False
