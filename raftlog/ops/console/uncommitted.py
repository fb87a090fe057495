"""Finds the records of a page that a consumer of committed records does not get."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import edges_of, require
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.batch_fetcher.single_fetch import SILENCE_S_MAX, fetch
from raftlog.clients.records.batch_fetcher.unpacking import Batches, DamagedBatch
from raftlog.clients.records.reading_notes import transaction_note
from raftlog.clients.records.text.record_types import Consumed

ABORTED: Final = "aborted"
HELD_BACK: Final = "held back"  # The record is in an open transaction, or after one.
FETCH_BYTES: Final = 64 * 1024  # The matches of a search may be far apart.


class Uncommitted(NamedTuple):
    """`states` has ABORTED or HELD_BACK by partition and offset, and no other records."""

    states: Mapping[tuple[int, int], str]
    note: str | None  # About an open transaction.


def find_uncommitted(
    brokers: Brokers, partitions: Collection[TopicPartition], records: Sequence[Consumed]
) -> Uncommitted:
    """Look at some records of one topic, and at its open transactions. Raises ClientError."""
    edges = require(edges_of(brokers, list(partitions)))
    hidden = {key: each.stable_end for key, each in edges.items() if each.stable_end < each.end}
    states = {}
    decided: dict[TopicPartition, list[int]] = defaultdict(list)
    for record in records:
        key = TopicPartition(record.topic, record.partition)
        if key in hidden and record.offset >= hidden[key]:
            states[record.partition, record.offset] = HELD_BACK
        else:
            decided[key].append(record.offset)
    states |= dict.fromkeys(_aborted_among(brokers, decided), ABORTED)
    return Uncommitted(states, transaction_note(hidden) if hidden else None)


def _aborted_among(
    brokers: Brokers, offsets: Mapping[TopicPartition, list[int]]
) -> list[tuple[int, int]]:
    """Return the partitions and offsets that are in no committed batch. Raises ClientError."""
    aborted = []
    leaders = brokers.leaders({key.topic for key in offsets}) if offsets else None
    while offsets:
        fetched = fetch(
            brokers,
            {key: min(each) for key, each in offsets.items()},
            size_bytes=FETCH_BYTES,
            retry_s=SILENCE_S_MAX,
            leaders=leaders,
            is_committed=True,
        )
        left: dict[TopicPartition, list[int]] = {}
        for key, data in fetched.items():
            if not isinstance(data, Batches):
                continue  # For example, the records have just been deleted.
            with suppress(DamagedBatch):  # The page has its own note about damage.
                found = data.committed()
                kept = [range(head.base_offset, head.end_offset) for head, _ in found.batches]
                for offset in offsets[key]:
                    if offset >= found.end_offset:
                        left.setdefault(key, []).append(offset)
                    elif not any(offset in batch for batch in kept):
                        aborted.append((key.partition, offset))
        offsets = {} if left == offsets else left
    return aborted
