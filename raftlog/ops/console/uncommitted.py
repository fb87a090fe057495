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
DELETED: Final = "deleted"  # The record was held back, and is no longer in the log.
FETCH_BYTES: Final = 64 * 1024  # The matches of a search may be far apart.


class Uncommitted(NamedTuple):
    """`states` has ABORTED, HELD_BACK or DELETED by partition and offset, and no other records."""

    states: Mapping[tuple[int, int], str]
    held_from: Mapping[TopicPartition, int]  # The first offset that an open transaction hides.

    @property
    def note(self) -> str | None:
        """The note about an open transaction."""
        return transaction_note(self.held_from) if self.held_from else None


def find_uncommitted(
    brokers: Brokers,
    partitions: Collection[TopicPartition],
    records: Sequence[Consumed],
    held: Collection[tuple[int, int]] = (),
) -> Uncommitted:
    """Look at some records of one topic, and at its open transactions. Raises ClientError.

    `held` has the partitions and offsets of records that were held back when they were read. They
    stay so until their outcome is known.
    """
    edges = require(edges_of(brokers, list(partitions)))
    hidden = {key: each.stable_end for key, each in edges.items() if each.stable_end < each.end}
    keys = {key.partition: key for key in partitions}
    states = dict.fromkeys(held, HELD_BACK)
    decided: dict[TopicPartition, list[int]] = defaultdict(list)
    for partition, offset in (*held, *((each.partition, each.offset) for each in records)):
        if (key := keys.get(partition)) is None:
            continue
        if key in hidden and offset >= hidden[key]:
            states[partition, offset] = HELD_BACK
        elif offset >= edges[key].start:
            decided[key].append(offset)
        elif (partition, offset) in states:
            states[partition, offset] = DELETED

    for place, is_committed in _outcomes(brokers, decided).items():
        if is_committed:
            states.pop(place, None)
        else:
            states[place] = ABORTED
    return Uncommitted(states, hidden)


def _outcomes(
    brokers: Brokers, offsets: Mapping[TopicPartition, list[int]]
) -> dict[tuple[int, int], bool]:
    """Return, by partition and offset, whether a record is in a committed batch.

    Records that can't be read are left out. Raises ClientError.
    """
    outcomes = {}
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
                    else:
                        outcomes[key.partition, offset] = any(offset in batch for batch in kept)
        offsets = {} if left == offsets else left
    return outcomes
