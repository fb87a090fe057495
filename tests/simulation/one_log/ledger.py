"""What a log must contain. aiokafka writes and reads the batches."""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace
from functools import cache
from typing import Final, NamedTuple

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.record.util import calc_crc32c

from tests.simulation.cluster.operating.segments import CRC_END, HEADER, LENGTH_END

VALUE_BYTES: Final = 70  # Four batches fill a segment of 1 KiB.
REPEATED_KEY: Final = b"again"


class Violation(Exception):
    """A promise is broken. `check` names it."""

    def __init__(self, check: str, detail: object) -> None:
        super().__init__(f"{check}: {detail}")
        self.check = check


class Record(NamedTuple):
    offset: int
    timestamp_ms: int
    key: bytes
    value: bytes


class Batch(NamedTuple):
    start_offset: int
    end_offset: int
    epoch: int
    records: tuple[Record, ...]
    content: bytes


def filled_batch(offset: int, *, epoch: int, timestamp_ms: int, is_repeated: bool) -> Batch:
    """Return two records. Compaction removes them only if their key `is_repeated`."""
    builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 20)
    for delta in range(2):
        name = b"%d/%d" % (offset + delta, epoch)
        key = REPEATED_KEY if is_repeated else name
        builder.append(delta, timestamp_ms, key, name.ljust(VALUE_BYTES), [])
    content = builder.build()
    struct.pack_into(">qii", content, 0, offset, len(content) - LENGTH_END, epoch)
    return _parse(bytes(content))


def empty_batch(offsets: range, *, epoch: int) -> Batch:
    """Return what a mirror writes for a gap in its source."""
    start = (offsets.start, HEADER.size - LENGTH_END, epoch, 2)
    covered = (0, len(offsets) - 1, -1, -1, -1, -1, -1, 0)
    crc = calc_crc32c(HEADER.pack(*start, 0, *covered)[CRC_END:])
    return _parse(HEADER.pack(*start, crc, *covered))


def batches_in(content: bytes) -> list[Batch]:
    """Return the whole batches. Raises Violation for a wrong CRC."""
    batches = []
    while len(content) >= HEADER.size:
        size_bytes = LENGTH_END + int.from_bytes(content[8:LENGTH_END], "big")
        if not HEADER.size <= size_bytes <= len(content):
            break
        batches.append(_parse(content[:size_bytes]))
        content = content[size_bytes:]
    return batches


@cache
def _parse(content: bytes) -> Batch:
    offset, _, epoch, _, crc, _, delta, *_ = HEADER.unpack_from(content)
    if calc_crc32c(content[CRC_END:]) != crc:
        raise Violation("wrong record", f"the batch at offset {offset} differs from its CRC")
    batch = MemoryRecords(content).next_batch()
    records = () if batch.is_control_batch else batch
    found = tuple(Record(each.offset, each.timestamp, each.key, each.value) for each in records)
    return Batch(offset, offset + delta + 1, epoch, found, content)


@dataclass(frozen=True)
class Ledger:
    """An operation withdraws promises before it begins, and adds new ones after it has ended."""

    peer: tuple[Batch, ...] = ()  # The log of an intact replica.
    written: frozenset[Record] = frozenset()  # A reader may get these,
    required: frozenset[Record] = frozenset()  # and must not pass these.
    flushed_offset: int = 0
    deleted_offset: int = 0  # The start of the peer's log.

    @property
    def end_offset(self) -> int:
        return self.peer[-1].end_offset if self.peer else self.deleted_offset

    def appended(self, batch: Batch) -> Ledger:
        return replace(
            self,
            peer=(*self.peer, batch),
            written=self.written.union(batch.records),
            required=self.required.union(batch.records),
        )

    def flushed(self) -> Ledger:
        return replace(self, flushed_offset=self.end_offset)

    def truncated(self, offset: int) -> Ledger:
        return replace(
            self,
            peer=tuple(batch for batch in self.peer if batch.end_offset <= offset),
            required=frozenset(each for each in self.required if each.offset < offset),
            flushed_offset=min(self.flushed_offset, offset),
        )

    def emptied(self, offset: int) -> Ledger:
        return Ledger(written=self.written, deleted_offset=offset)

    def expired(self, time_ms: int) -> Ledger:
        kept = frozenset(each for each in self.required if each.timestamp_ms >= time_ms)
        return replace(self, required=kept)

    def compacted(self) -> Ledger:
        last = {record.key: record for record in sorted(self.required)}
        return replace(self, required=frozenset(last.values()))

    def check_read(self, offsets: range, batches: list[Batch]) -> None:
        """Check the batches with which a reader has passed `offsets`."""
        records = [record for batch in batches for record in batch.records]
        if records != sorted(set(records)) or not self.written.issuperset(records):
            raise Violation("wrong record", [record.offset for record in records])
        missed = [
            each.offset for each in self.required.difference(records) if each.offset in offsets
        ]
        if missed:
            raise Violation("records skipped", sorted(missed))
