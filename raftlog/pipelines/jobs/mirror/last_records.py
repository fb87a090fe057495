"""Finds the last record of partitions, which may be followed by any number of empty batches."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from raftlog.base.ids import Offset, TopicPartition
from raftlog.clients.admin.queries.fetch import FetchedPartition, FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.offsets import list_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.ranges import offsets_of, records_in
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.text.record_types import Consumed

from .source import Bounds, or_raise
from .target import LastRecord, Position

# The first limit is small, because the link may be slow. It grows while batches do not fit.
PARTITION_BYTES_FIRST: Final = 16 * 1024
RESPONSE_BYTES_MAX: Final = 2 * 1024 * 1024
# A leader returns empty responses while it reads from its archive.
WAIT_MS: Final = 500
SILENT_ROUNDS_MAX: Final = 20


@dataclass(slots=True)
class _Search:
    """A search backwards in growing steps, and then by bisection.

    `last` is the last record below `low`, and no record is at or after `high`. The offsets from
    `probe` to `next_offset` were read and have no record.
    """

    low: Offset
    high: Offset
    step: int = 1
    probe: Offset = 0
    next_offset: Offset = 0
    last: Consumed | None = None

    def choose_probe(self) -> None:
        if self.last is None:
            self.probe = max(self.low, self.high - self.step)
        else:
            self.probe = (self.low + self.high) // 2
        self.next_offset = self.probe

    def take(self, key: TopicPartition, fetched: FetchedPartition) -> bool:
        """Narrow the search. Return False if no whole batch was fetched. Raises ClientError."""
        batches = Batches(key, fetched.data, self.next_offset, broker=f"broker {fetched.leader}")
        records = deque(batches.checked(self.high), maxlen=1)
        if records:
            self.last = records[0]
            self.low = min(batches.offset, self.high)
        elif batches.offset >= self.high:
            self.high = self.probe
            self.step *= 16
        else:
            has_advanced = batches.offset > self.next_offset
            self.next_offset = batches.offset
            return has_advanced
        self.choose_probe()
        return True


def last_records(
    brokers: Brokers, offsets: Mapping[TopicPartition, range]
) -> dict[TopicPartition, Consumed | ClientError | None]:
    """Return the last record among the offsets of each partition, or None. Raises ClientError."""
    searches = {key: _Search(each.start, each.stop) for key, each in offsets.items()}
    for search in searches.values():
        search.choose_probe()
    errors: dict[TopicPartition, ClientError] = {}
    partition_bytes = PARTITION_BYTES_FIRST
    silent_count = 0

    while wanted := {
        key: search.next_offset
        for key, search in searches.items()
        if search.low < search.high and key not in errors
    }:
        limits = FetchLimits(partition_bytes, RESPONSE_BYTES_MAX, WAIT_MS)
        answered_count = 0
        for key, fetched in fetch_partitions(brokers, wanted, limits, retry_s=0).items():
            try:
                answered_count += searches[key].take(key, or_raise(fetched))
            except ClientError as error:
                errors[key] = error
        if answered_count < len(wanted):
            partition_bytes = min(4 * partition_bytes, RESPONSE_BYTES_MAX)
        silent_count = 0 if answered_count else silent_count + 1
        if silent_count == SILENT_ROUNDS_MAX:
            errors |= dict.fromkeys(wanted, ClientError("its leader sends no records"))
    return {key: errors.get(key) or search.last for key, search in searches.items()}


def has_copy(brokers: Brokers, key: TopicPartition, wanted: LastRecord) -> bool:
    """True if a partition has this record at any offset. Raises ClientError."""
    time_ms = max(wanted.timestamp_ms, 0)
    first = or_raise(list_offsets(brokers, {key: time_ms})[key])
    if first.offset < 0:
        return False
    offsets = range(first.offset, offsets_of(brokers, key, is_committed=True).stop)
    return any(
        record.timestamp_ms == time_ms and LastRecord.of(record).digest == wanted.digest
        for record in records_in(brokers, key, offsets)
    )


def is_prefix(source: Brokers, key: TopicPartition, position: Position, bounds: Bounds) -> bool:
    """True if the source still has the log that was copied up to a position. Raises ClientError."""
    last = position.last
    if position.offset > bounds.end:
        return False
    if last is None or last.offset < bounds.start:
        return True  # Retention has emptied an idle partition, so nothing can be compared.
    offsets = range(last.offset, last.offset + 1)
    found = or_raise(last_records(source, {key: offsets})[key])
    return found is not None and LastRecord.of(found) == last
