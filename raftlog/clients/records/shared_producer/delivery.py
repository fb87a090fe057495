"""The records of one call, divided by partition, and their results."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.librdkafka_producer.partitioners import chosen_partition
from raftlog.clients.records.librdkafka_producer.topics import Topic
from raftlog.clients.records.text.record_types import ANY_PARTITION, Record

from .waiting import Waiter

TIMED_OUT: Final = -192  # librdkafka's codes, so that all senders report the same errors.
NO_SUCH_PARTITION: Final = -190
BATCH_HEADER_BYTES: Final = 61
# Estimates for the lengths and deltas. A batch that turns out to be too large is split.
RECORD_OVERHEAD_BYTES: Final = 20
HEADER_OVERHEAD_BYTES: Final = 4

_numbers: Final = itertools.count()


class Format(NamedTuple):
    """What all records of a batch have in common."""

    acks: str | int
    compression: str


@dataclass(eq=False, slots=True)
class Piece:
    """Records of one delivery for one partition. They fit into a batch."""

    delivery: Delivery
    partition: int
    indexes: list[int]
    size_bytes: int = 0
    must_be_alone: bool = False  # It was in a batch that a broker has refused.


class Delivery:
    """The records of one call, and their results by index.

    A record is acknowledged if the delivery is done and `errors` does not have it. Even then its
    offset can be None, as with acks=0.
    """

    def __init__(
        self,
        topic: Topic,
        records: Sequence[Record],
        waiter: Waiter,
        *,
        format: Format,
        partitioner: str,
        timestamp_ms: int,
        deadline_s: float,
        sticky_seed: int = 0,
    ) -> None:
        self.topic = topic
        self.records = records
        self.waiter = waiter
        self.format = format
        self.partitioner = partitioner
        self.timestamp_ms = timestamp_ms  # For the records that have none.
        self.deadline_s = deadline_s
        self.sticky_seed = sticky_seed  # It chooses the partition of the records without keys.
        self.number = next(_numbers)
        self.pieces: list[Piece] = []  # Those that are placed, but not queued yet.

        self.partitions: list[int | None] = [None] * len(records)
        self.offsets: list[int | None] = [None] * len(records)
        self.last_offsets: dict[int, int | None] = {}  # By partition.
        self.errors: dict[int, int] = {}  # The error code of each failed record.
        self.cause: Exception | None = None  # Why they have failed, if the codes do not say it.
        self.is_done = False  # None of its records is sent any more.
        self._unanswered_count = len(records)

    def place(self, indexes: Iterable[int]) -> None:
        """Choose the partitions of these records, and add them to `pieces`."""
        count = self.topic.limits.partition_count
        size_bytes_max = self.topic.batch_bytes_max - BATCH_HEADER_BYTES
        latest = {piece.partition: piece for piece in self.pieces} if self.pieces else {}
        sticky = None
        records = self.records
        for index in indexes:
            record = records[index]
            partition = record.partition
            if partition == ANY_PARTITION or (partition >= count and record.is_copy):
                chosen = chosen_partition(record.key, count, self.partitioner)
                if chosen is None:
                    if sticky is None:
                        sticky = self.topic.any_partition(self.sticky_seed)
                    chosen = sticky
                partition = chosen
            size_bytes = RECORD_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"")
            for name, value in record.headers:
                size_bytes += HEADER_OVERHEAD_BYTES + _size_of_name(name) + len(value or b"")
            piece = latest.get(partition)
            if piece is None or piece.size_bytes + size_bytes > size_bytes_max:
                piece = latest[partition] = Piece(self, partition, [])
                self.pieces.append(piece)
            piece.indexes.append(index)
            piece.size_bytes += size_bytes

    def is_wanted(self, now_s: float) -> bool:
        """True if its records may still be sent."""
        return not self.is_done and now_s < self.deadline_s

    def acknowledge(self, piece: Piece, base_offset: int | None) -> None:
        if self.is_done:
            return
        for delta, index in enumerate(piece.indexes):
            self.partitions[index] = piece.partition
            if base_offset is not None:
                self.offsets[index] = base_offset + delta
        self.last_offsets[piece.partition] = self.offsets[piece.indexes[-1]]
        self._count_answer(piece)

    def refuse(self, piece: Piece, code: int) -> None:
        if not self.is_done:
            self.errors.update(dict.fromkeys(piece.indexes, code))
            self._count_answer(piece)

    def _count_answer(self, piece: Piece) -> None:
        self._unanswered_count -= len(piece.indexes)
        self.is_done = self._unanswered_count == 0

    def give_up(self, cause: Exception | None) -> None:
        """Fail the records that have no answer."""
        if self.is_done:
            return
        for index, partition in enumerate(self.partitions):
            if partition is None:
                self.errors.setdefault(index, TIMED_OUT)
        self.cause = cause
        self.is_done = True


def _size_of_name(name: str) -> int:
    """Raise InvalidArgument here, where a bad name fails no other call."""
    try:
        return len(name.encode())
    except UnicodeError:
        raise InvalidArgument(f"the header name {name!r} is not valid Unicode") from None
