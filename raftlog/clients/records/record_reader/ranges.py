"""Finds the offsets between which a reader reads."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.offsets import (
    LATEST,
    OFFSET_MAX,
    VIEW_RETRY_S,
    Edges,
    OffsetChoice,
    edges_of,
    known_offsets,
    require,
)
from raftlog.clients.connection.brokers import Brokers

# The first offset and the end of each partition.
type Bounds = Mapping[TopicPartition, tuple[int, int]]

# A commit returns before its markers are written. A reader that starts just then waits this long
# for the transaction to end, so that it gets those records.
TRANSACTION_WAIT_S: Final = 2.0
TRANSACTION_POLL_S: Final = 0.05


class Wanted(NamedTuple):
    """Which range to look up."""

    start: OffsetChoice | None  # None if a group decides where to start.
    last: int = 0  # Read this number of records before the end. It overrides `start`.
    is_committed: bool = False  # A partition ends before its first open transaction.
    ends_now: bool = False  # Records that arrive from now on are not in the range.
    follows: bool = False


class Range(NamedTuple):
    """What to read. A partition without an end is read until the reader has caught up."""

    # Empty if the reader begins with the `last` records, or where its group has stopped.
    starts: Mapping[TopicPartition, int]
    ends: Mapping[TopicPartition, int]
    bounds: Bounds  # Where to look for the `last` records.
    last: int
    empty: frozenset[TopicPartition]  # The partitions that had nothing to read at the lookup.
    # The offset from which an open transaction hid the records of a partition at the lookup.
    hidden: Mapping[TopicPartition, int]


def find_range(brokers: Brokers, partitions: Sequence[TopicPartition], wanted: Wanted) -> Range:
    """Look up the offsets. Raises ClientError."""
    awaits_transactions = wanted.is_committed and not wanted.follows
    if wanted.start is None:
        hidden = _hidden_from_group(brokers, partitions) if awaits_transactions else {}
        return Range(starts={}, ends={}, bounds={}, last=0, empty=frozenset(), hidden=hidden)

    edges = require(edges_of(brokers, partitions, time_ms=wanted.start.time_ms))
    if awaits_transactions:
        edges = _after_transactions(brokers, edges)
    bounds = {
        key: (each.start, each.stable_end if wanted.is_committed else each.end)
        for key, each in edges.items()
    }
    starts = {key: _start_in(each, wanted.start, wanted) for key, each in edges.items()}
    return Range(
        starts={} if wanted.last else starts,
        ends={key: end for key, (_, end) in bounds.items()} if wanted.ends_now else {},
        bounds=bounds,
        last=wanted.last,
        empty=frozenset(key for key, (_, end) in bounds.items() if starts[key] >= end),
        hidden=_hidden(edges) if awaits_transactions else {},
    )


def _start_in(edges: Edges, start: OffsetChoice, wanted: Wanted) -> int:
    if wanted.last:
        return edges.start
    if wanted.is_committed and start.to_offset == OFFSET_MAX:
        # The records of an open transaction are new when it commits.
        return edges.stable_end
    return start.offset_in(None, start=edges.start, end=edges.end, at_time=edges.at_time)


def _hidden_from_group(
    brokers: Brokers, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, int]:
    """Errors are left to the member, which waits for its leaders and explains a refusal."""
    return _hidden(_after_transactions(brokers, _known_edges(brokers, partitions)))


def still_hidden(brokers: Brokers, ends: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Return those of a reader's ends at which a transaction is still open. Raises ClientError."""
    return dict(_hidden(_known_edges(brokers, list(ends))).items() & ends.items())


def _known_edges(
    brokers: Brokers, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, Edges]:
    found = edges_of(brokers, partitions, retry_s=VIEW_RETRY_S)
    return {key: each for key, each in found.items() if isinstance(each, Edges)}


def _after_transactions(
    brokers: Brokers, edges: Mapping[TopicPartition, Edges]
) -> dict[TopicPartition, Edges]:
    """Wait briefly for the open transactions, and return the edges with the new stable ends."""
    found = dict(edges)
    deadline_s = monotonic_s() + TRANSACTION_WAIT_S
    while (hidden := _hidden(found)) and monotonic_s() < deadline_s:
        time.sleep(TRANSACTION_POLL_S)
        for key, end in known_offsets(brokers, list(hidden), LATEST, is_committed=True).items():
            found[key] = found[key]._replace(stable_end=end)
    return found


def _hidden(edges: Mapping[TopicPartition, Edges]) -> dict[TopicPartition, int]:
    return {key: each.stable_end for key, each in edges.items() if each.stable_end < each.end}
