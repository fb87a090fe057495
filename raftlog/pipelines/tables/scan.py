"""Fetches the committed records of a topic between offsets, as Arrow batches.

Their keys and values are still bytes.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.ids import NO_LEADER_EPOCH, TopicId, TopicPartition
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.unpacking import Batches, Packed
from raftlog.clients.records.record_reader.reader import READ_COMMITTED, Events, Reader
from raftlog.clients.records.text.record_types import Consumed

from .unpacking import unpack, unpack_one_by_one

type Offsets = Mapping[int, range]  # By partition.

ROWS_MAX: Final = 16_384  # The limit for one chunk.
FEW_ROWS_MAX: Final = 10  # So few records are unpacked faster one by one.
BYTES_MAX: Final = 8 * 2**20  # A chunk ends with the batch that exceeds this size.
CELLS_MAX: Final = 2**21  # A batch of a table with very many columns has fewer rows.
# The limit for the bytes of a batch times the fields of a list's item, because each byte may be an
# item.
BYTE_CELLS_MAX: Final = 2**25


class Topic(NamedTuple):
    """A topic, and the offsets of its committed records at one moment.

    Its id is NO_UUID before Kafka 2.8.
    """

    name: str
    id: TopicId
    offsets: Offsets


class Chunk(NamedTuple):
    """Rows, and the offsets that they cover.

    These offsets have no other rows, and the chunks of one scan leave no gap between them.

    Offsets without a row are those of aborted transactions, markers, compacted records, and records
    that were not selected.
    """

    batch: pa.RecordBatch
    offsets: Offsets


def count_of(offsets: Offsets) -> int:
    return sum(map(len, offsets.values()))


def chunk_limits(column_count: int, item_width: int) -> tuple[int, int | None]:
    """Return the `rows_max` and `part_bytes` that limit the memory of a decoded chunk."""
    part_bytes = BYTE_CELLS_MAX // item_width if item_width > 1 else None
    return min(ROWS_MAX, CELLS_MAX // column_count), part_bytes


class Scanner:
    """Reads one topic. Call `close` at the end."""

    def __init__(self, session: Session, topic: Topic, events: Events) -> None:
        """Open a reader of committed records. Raises Unreachable."""
        self._topic = topic
        self._reader = Reader(session, [topic.name], events=events, isolation=READ_COMMITTED)
        # For each partition of the last scan: the offsets of each leader epoch.
        self._epochs: dict[int, dict[int, range]] = {}
        # The last offset that compaction may have removed, by partition.
        self._compacted_offsets: dict[int, int] = {}

    def close(self) -> None:
        self._reader.close()

    def epoch_before(self, partition: int, offset: int) -> int | None:
        """Return the leader epoch of `offset - 1`, if the last call of `chunks` has read it."""
        for epoch, offsets in self._epochs.get(partition, {}).items():
            if offset - 1 in offsets:
                return epoch
        return None

    def is_compacted(self, offsets: Offsets) -> bool:
        """True if the last call of `chunks` has met compaction at these offsets, or after them."""
        compacted = self._compacted_offsets
        return any(compacted.get(number, -1) >= each.start for number, each in offsets.items())

    def _note_batch(self, batches: Batches) -> None:
        """Record the epoch and the gaps of the batch that was opened last, even if it is hidden."""
        if batches.compacted_offset >= 0:
            self._compacted_offsets[batches.key.partition] = batches.compacted_offset
        known = self._epochs.setdefault(batches.key.partition, {})
        if batches.leader_epoch != NO_LEADER_EPOCH:
            if batches.leader_epoch in known:
                start = known[batches.leader_epoch].start
            else:
                start = min(batches.offset, batches.end_offset - 1)
            known[batches.leader_epoch] = range(start, batches.end_offset)

    def chunks(
        self,
        offsets: Offsets,
        *,
        rows_max: int = ROWS_MAX,
        bytes_max: int = BYTES_MAX,
        part_bytes: int | None = None,
    ) -> Generator[Chunk]:
        """Yield the records at these offsets, in the order of each partition.

        Raises ClientError, also if some were deleted.
        """
        wanted = {
            TopicPartition(self._topic.name, partition): each
            for partition, each in offsets.items()
            if each
        }
        self._reader.assign(
            {key: each.start for key, each in wanted.items()},
            {key: each.stop for key, each in wanted.items()},
            self._topic.id,
        )

        covered = {key.partition: each.start for key, each in wanted.items()}
        self._epochs = {}
        self._compacted_offsets = {}
        parts: list[Packed | Consumed] = []
        ends: dict[int, int] = {}
        rows = size_bytes = 0
        for batches in self._reader.batches():
            for part in batches.packed(wanted[batches.key].stop):
                parts.append(part)
                self._note_batch(batches)
                if isinstance(part, Packed):
                    ends[part.key.partition] = part.end
                    rows += part.header.record_count
                    size_bytes += len(part.content)
                else:
                    ends[part.partition] = part.offset + 1
                    rows += 1
                    size_bytes += len(part.key or b"") + len(part.value or b"")
                # A few rows too many would cut the chunk in two, and each chunk has a fixed cost.
                if rows >= rows_max - rows_max // 8 or size_bytes >= bytes_max:
                    yield from _cut(unpack(parts), covered, ends, rows_max, part_bytes)
                    parts = []
                    ends = {}
                    rows = 0
                    size_bytes = 0
            self._note_batch(batches)

        # The last chunk covers all remaining offsets, also those that have no record.
        ends = {
            key.partition: each.stop
            for key, each in wanted.items()
            if covered[key.partition] < each.stop
        }
        if ends:
            batch = unpack_one_by_one(parts) if rows <= FEW_ROWS_MAX else unpack(parts)
            yield from _cut(batch, covered, ends, rows_max, part_bytes)


def _cut(
    batch: pa.RecordBatch,
    covered: dict[int, int],
    ends: Mapping[int, int],
    rows_max: int,
    part_bytes: int | None,
) -> Iterator[Chunk]:
    """Yield the batch in equal parts of at most `rows_max` rows.

    A part also ends after each `part_bytes` of keys and values. `covered` advances to `ends`.
    """
    count = max(1, -(-len(batch) // rows_max))
    starts = {len(batch) * index // count for index in range(count)}
    if part_bytes is not None:
        sizes = sum(
            pc.binary_length(batch[name]).fill_null(0).to_numpy() for name in ("key", "value")
        )
        part_of_row = (np.cumsum(sizes) - sizes) // part_bytes
        starts.update((np.flatnonzero(np.diff(part_of_row)) + 1).tolist())

    for start, end in pairwise([*sorted(starts), len(batch)]):
        part = batch[start:end]
        if end == len(batch):
            reached = ends
        else:
            # The dict keeps the last row of each partition.
            next_offsets = (part["offset"].to_numpy() + 1).tolist()
            reached = dict(zip(part["partition"].to_pylist(), next_offsets, strict=True))
        offsets = {
            partition: range(covered[partition], offset) for partition, offset in reached.items()
        }
        yield Chunk(part, offsets)
        covered.update(reached)
