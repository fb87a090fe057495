"""Finds the offsets after which a partition has only transaction markers and aborted records.

Many clients commit the offset after their last record, so they never pass those.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers, Leaders
from raftlog.clients.connection.errors import ClientError

from .fetch import FetchedPartition, FetchLimits, fetch_partitions

type Position = tuple[TopicPartition, int]

MIB: Final = 1024 * 1024
# Each producer whose transaction has ended after the last record adds one marker of 78 bytes.
MARKERS_MAX: Final = 100
ONE_MARKER: Final = FetchLimits(partition_bytes_max=128, response_bytes_max=8 * MIB)


class Search(NamedTuple):
    """How far to look for a committed record after each position."""

    limits: FetchLimits
    fetches_max: int


PAST_MARKERS: Final = Search(FetchLimits(8192, 8 * MIB), fetches_max=1)
# An aborted transaction may have any size. Beyond this search, its records count as lag.
PAST_ABORTED: Final = Search(FetchLimits(MIB, 8 * MIB), fetches_max=64)


def before_last_markers(
    brokers: Brokers,
    positions: Iterable[Position],
    ends: Mapping[TopicPartition, int],
    *,
    leaders: Leaders | None = None,
) -> set[Position]:
    """Return the positions that have offsets, but no committed record, between them and the end.

    A partition that can't be read has none. For example, the user may lack the right.
    """
    behind = {(key, offset) for key, offset in positions if 0 <= offset < ends.get(key, 0)}
    found: set[Position] = set()
    with suppress(ClientError):
        near = {(key, offset) for key, offset in behind if ends[key] - offset <= MARKERS_MAX}
        found |= _without_records(brokers, near, ends, PAST_MARKERS, leaders)
        # Most groups that lag have records to read. Only the end of their partition is fetched.
        behind -= found
        aborted = _ending_in_abort(brokers, {key: ends[key] for key, _ in behind}, leaders)
        far = {(key, offset) for key, offset in behind if key in aborted}
        found |= _without_records(brokers, far, ends, PAST_ABORTED, leaders)
    return found


def _ending_in_abort(
    brokers: Brokers, ends: Mapping[TopicPartition, int], leaders: Leaders | None
) -> set[TopicPartition]:
    """Return the partitions whose last offset belongs to an aborted transaction."""
    lasts = {key: end - 1 for key, end in ends.items()}
    return {
        key for key, each in _fetch(brokers, lasts, ONE_MARKER, leaders).items() if each.aborted
    }


def _without_records(
    brokers: Brokers,
    positions: Iterable[Position],
    ends: Mapping[TopicPartition, int],
    search: Search,
    leaders: Leaders | None,
) -> set[Position]:
    """Return those of the positions after which the search finds the end, and no record."""
    # Begin with the highest offset of each partition. A record after it is after the others, too.
    untested = grouped(sorted(positions))
    tested_from = dict(ends)
    found: set[Position] = set()
    while untested:
        ranges = {key: range(rest.pop(), tested_from[key]) for key, rest in untested.items()}
        passed = _empty_ranges(brokers, ranges, search, leaders)
        for key in passed:
            tested_from[key] = ranges[key].start
            found.add((key, ranges[key].start))
        untested = {key: untested[key] for key in passed if untested[key]}
    return found


def _empty_ranges(
    brokers: Brokers,
    ranges: Mapping[TopicPartition, range],
    search: Search,
    leaders: Leaders | None,
) -> set[TopicPartition]:
    """Return the partitions that have no committed record in their range of offsets."""
    empty = set()
    offsets = {key: each.start for key, each in ranges.items()}
    for _ in range(search.fetches_max):
        fetched = _fetch(brokers, offsets, search.limits, leaders)
        asked, offsets = offsets, {}
        for key, each in fetched.items():
            reached = _after_hidden(each, range(asked[key], ranges[key].stop))
            if reached is not None and reached >= ranges[key].stop:
                empty.add(key)
            elif reached is not None:
                offsets[key] = reached
        if offsets == asked:
            break
    return empty


def _fetch(
    brokers: Brokers,
    offsets: Mapping[TopicPartition, int],
    limits: FetchLimits,
    leaders: Leaders | None,
) -> dict[TopicPartition, FetchedPartition]:
    """Return the committed batches of the partitions that can be read."""
    if not offsets:
        return {}
    found = fetch_partitions(
        brokers, offsets, limits, retry_s=0, leaders=leaders, is_committed=True
    )
    return {key: each for key, each in found.items() if isinstance(each, FetchedPartition)}


def _after_hidden(fetched: FetchedPartition, offsets: range) -> int | None:
    """Return the offset after the fetched batches, or None if one at `offsets` is committed."""
    # These imports take long, and most groups never get here.
    from raftlog.base.errors import RaftlogError
    from raftlog.base.protocol.aborts import Aborts
    from raftlog.base.protocol.batches import MAGIC, MAGIC_POSITION, iterate_headers

    data = fetched.data
    if len(data) > MAGIC_POSITION and data[MAGIC_POSITION] != MAGIC:
        return None
    aborts = Aborts(fetched.aborted)
    reached = offsets.start
    try:
        for _, header in iterate_headers(data):
            if not aborts.is_hidden(header):
                return None
            reached = header.end_offset
            if reached >= offsets.stop:
                break
    except RaftlogError:
        return None
    return reached
