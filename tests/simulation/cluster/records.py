"""Reads record batches with another implementation than raftlog's: aiokafka."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from aiokafka.consumer.fetcher import READ_COMMITTED, PartitionRecords
from aiokafka.errors import CorruptRecordException
from aiokafka.record.memory_records import MemoryRecords

from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import TopicPartition

HEADER_BYTES = 61
CONTROL = 0x20  # An attribute of a batch.
ABORT = b"\0\0"  # The type in the key of a marker.


class Seen(NamedTuple):
    """One record as aiokafka read it."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None


def seen_in(batches: bytes) -> tuple[list[Seen], int]:
    """Return the records of whole batches, and the offset after the last batch or 0.

    Raises CorruptMessage.
    """
    records = []
    reader = MemoryRecords(batches)
    while reader.has_next():
        batch = reader.next_batch()
        if batch is None or not batch.validate_crc():
            raise CorruptMessage(
                f"aiokafka reports a damaged record batch after {len(records)} records"
            )
        records += [
            Seen(record.offset, record.timestamp, record.key, record.value) for record in batch
        ]
    return records, end_of(batches)


def committed_in(
    batches: bytes, aborted: Sequence[tuple[int, int]], position: int
) -> tuple[list[Seen], int]:
    """Return the committed records from `position` on, and the next position.

    `aborted` has the producer ids and first offsets of Fetch.

    Raises CorruptMessage.
    """
    reader = PartitionRecords(
        TopicPartition("", 0),
        MemoryRecords(batches),
        aborted,
        position,
        None,
        None,
        True,
        READ_COMMITTED,
    )
    try:
        records = [
            Seen(record.offset, record.timestamp, record.key, record.value) for record in reader
        ]
    except CorruptRecordException as error:
        raise CorruptMessage(f"aiokafka reports a damaged record batch: {error}") from None
    return records, max(position, end_of(batches))


def committed_of(batches: bytes) -> list[Seen]:
    """Return the records of whole batches, without aborted transactions and without markers.

    The batches must include the markers of the aborted transactions.
    """
    aborted = list[tuple[int, int]]()
    started = dict[int, int]()
    reader = MemoryRecords(batches)
    while (batch := reader.next_batch()) is not None:
        if batch.is_control_batch:
            start = started.pop(batch.producer_id, None)
            if start is not None and any(record.key[2:4] == ABORT for record in batch):
                aborted.append((batch.producer_id, start))
        elif batch.is_transactional:
            started.setdefault(batch.producer_id, batch.base_offset)
    return committed_in(batches, aborted, 0)[0]


def end_of(batches: bytes) -> int:
    """Return the offset after the last batch, from the batch headers alone."""
    position = end = 0
    while position + HEADER_BYTES <= len(batches):
        base = int.from_bytes(batches[position : position + 8], "big")
        length = int.from_bytes(batches[position + 8 : position + 12], "big")
        end = base + int.from_bytes(batches[position + 23 : position + 27], "big") + 1
        position += 12 + length
    return end


def last_sequences(batches: bytes) -> dict[int, tuple[int, int]]:
    """Return the last offset and sequence of each producer, from the batch headers alone."""
    position = 0
    found = dict[int, tuple[int, int]]()
    while position + HEADER_BYTES <= len(batches):
        header = batches[position : position + HEADER_BYTES]
        delta = int.from_bytes(header[23:27], "big")
        producer_id = int.from_bytes(header[43:51], "big", signed=True)
        if producer_id >= 0 and not header[22] & CONTROL:
            sequence = int.from_bytes(header[53:57], "big", signed=True)
            found[producer_id] = (
                int.from_bytes(header[:8], "big") + delta,
                (sequence + delta) % 2**31 if sequence >= 0 else -1,
            )
        position += 12 + int.from_bytes(header[8:12], "big")
    return found
