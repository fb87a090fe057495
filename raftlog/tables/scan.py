"""Fetches the committed records of a topic between offsets, in Arrow batches whose keys and values
are still bytes.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.client.session import Session
from raftlog.ids import NO_LEADER_EPOCH, TopicId, TopicPartition
from raftlog.records.fetching.unpacking import Batches, Packed
from raftlog.records.reading.reader import READ_COMMITTED, Events, Reader
from raftlog.records.text.lines import Consumed

from .unpacking import unpack

Offsets: TypeAlias = Mapping[int, range]  # By partition.

ROWS_MAX: Final = 16_384  # The limit for one chunk.
BYTES_MAX: Final = 8 * 2**20  # A chunk ends with the batch that exceeds this size.


class Topic(NamedTuple):
    """A topic, and the offsets of its committed records at one moment.

    Its id is NO_UUID before Kafka 2.8.
    """

    name: str
    id: TopicId
    offsets: Offsets


class Chunk(NamedTuple):
    """Rows, and the offsets that they cover.

    There is no other row in these offsets, and the chunks of one reading leave no gap.

    Offsets without a row are those of aborted transactions, markers, compacted records, and records
    that were not selected.
    """

    batch: pa.RecordBatch
    offsets: Offsets


def count_of(offsets: Offsets) -> int:
    return sum(map(len, offsets.values()))


class Scanner:
    """Reads one topic. Call `close` at the end."""

    def __init__(self, session: Session, topic: Topic, events: Events) -> None:
        """Raises Unreachable."""
        self._topic = topic
        self._reader = Reader(session, [topic.name], events=events, isolation=READ_COMMITTED)
        # For each partition of the last reading: the offsets of each leader epoch.
        self._epochs: dict[int, dict[int, range]] = {}

    def close(self) -> None:
        self._reader.close()

    def epoch_before(self, partition: int, offset: int) -> int | None:
        """Return the leader epoch of the offset before this one, if the last call of `chunks` has
        read that.
        """
        return next(
            (
                epoch
                for epoch, offsets in self._epochs.get(partition, {}).items()
                if offset - 1 in offsets
            ),
            None,
        )

    def _note_epoch(self, batches: Batches) -> None:
        """Note the batch that was opened last. It may be a marker, or of an aborted transaction."""
        known = self._epochs.setdefault(batches.key.partition, {})
        if batches.leader_epoch != NO_LEADER_EPOCH:
            start = (
                known[batches.leader_epoch].start
                if batches.leader_epoch in known
                else min(batches.offset, batches.end_offset - 1)
            )
            known[batches.leader_epoch] = range(start, batches.end_offset)

    def chunks(
        self, offsets: Offsets, *, rows_max: int = ROWS_MAX, part_bytes: int | None = None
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
        parts: list[Packed | Consumed] = []
        ends: dict[int, int] = {}
        rows = size_bytes = 0
        for batches in self._reader.batches():
            for part in batches.packed(wanted[batches.key].stop):
                parts.append(part)
                self._note_epoch(batches)
                if isinstance(part, Packed):
                    ends[part.key.partition], rows, size_bytes = (
                        part.end,
                        rows + part.header.record_count,
                        size_bytes + len(part.content),
                    )
                else:
                    ends[part.partition], rows, size_bytes = (
                        part.offset + 1,
                        rows + 1,
                        size_bytes + len(part.key or b"") + len(part.value or b""),
                    )
                if rows >= rows_max or size_bytes >= BYTES_MAX:
                    yield from _cut(unpack(parts), covered, ends, rows_max, part_bytes)
                    parts = []
                    ends = {}
                    rows = 0
                    size_bytes = 0
            self._note_epoch(batches)
        if ends := {
            key.partition: each.stop
            for key, each in wanted.items()
            if covered[key.partition] < each.stop
        }:
            yield from _cut(unpack(parts), covered, ends, rows_max, part_bytes)


def _cut(
    batch: pa.RecordBatch,
    covered: dict[int, int],
    ends: Mapping[int, int],
    rows_max: int,
    part_bytes: int | None,
) -> Iterator[Chunk]:
    """Yield the batch in equal parts of at most `rows_max` rows, and advance `covered` to the
    `ends`.

    A part also ends after each `part_bytes` of keys and values.
    """
    count = max(1, -(-len(batch) // rows_max))
    starts = {len(batch) * index // count for index in range(count)}
    if part_bytes is not None:
        sizes = sum(
            pc.binary_length(batch[name]).fill_null(0).to_numpy() for name in ("key", "value")
        )
        starts.update(
            (np.flatnonzero(np.diff((np.cumsum(sizes) - sizes) // part_bytes)) + 1).tolist()
        )
    for start, end in pairwise([*sorted(starts), len(batch)]):
        part = batch[start:end]
        reached = (
            ends
            if end == len(batch)
            else dict(
                zip(
                    part["partition"].to_pylist(),
                    (part["offset"].to_numpy() + 1).tolist(),
                    strict=True,
                )
            )
        )
        yield Chunk(
            part,
            {partition: range(covered[partition], offset) for partition, offset in reached.items()},
        )
        covered.update(reached)
