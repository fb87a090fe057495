"""Reads a range of offsets from one partition. All functions raise ClientError."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.records.text.record_types import Consumed

from .unpacking import Batches

LIMITS: Final = FetchLimits(256 * 1024, 256 * 1024, wait_ms=100)


def offsets_of(brokers: Brokers, key: TopicPartition, *, is_committed: bool) -> range:
    return range(*bounds_of(brokers, [key], is_committed=is_committed)[key])


def records_in(
    brokers: Brokers, key: TopicPartition, offsets: range, *, is_committed: bool = True
) -> Iterator[Consumed]:
    offset = offsets.start
    progress_s = monotonic_s()
    while offset < offsets.stop:
        fetched = fetch_partitions(
            brokers, {key: offset}, LIMITS, retry_s=brokers.retry_s, is_committed=is_committed
        )[key]
        if isinstance(fetched, ClientError):
            raise Unreachable(f"can't read {key}: {fetched}")
        batches = Batches(key, fetched.data, offset, aborted=fetched.aborted)
        yield from batches.checked(offsets.stop)
        if batches.offset > offset:
            offset = batches.offset
            progress_s = monotonic_s()
        elif monotonic_s() - progress_s > brokers.timeout_s:
            raise Unreachable(f"can't read {key} at offset {offset}: a transaction may be open")
