"""The newest record of each key of a log: what compaction would leave, without waiting for it.

A coordinator's state depends on these records alone, and most of its log is superseded. So the
reader extracts only the key of each record, and decodes only the records that are left in the end.
That takes about 1 µs a record instead of 9 µs. A *repeat*, which is a batch with the same keys as
an earlier one, costs even less; see `same_key_batches.py`.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterator
from operator import attrgetter
from typing import Final

from msgspec import Struct

from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import Offset, ProducerId
from raftlog.base.protocol.batches import (
    COMPRESSION_MASK,
    CONTROL,
    HEADER_BYTES,
    NO_PRODUCER_ID,
    PREFIX_BYTES,
    READING_HEADER,
    TRANSACTIONAL,
    decode_batch,
    parse_header,
)
from raftlog.base.protocol.compression import decompress_bounded
from raftlog.base.protocol.control_records import ControlType, control_type_of
from raftlog.base.protocol.record_fields import read_varint
from raftlog.node.core.log.replay.same_key_batches import SameKeyBatches

RECORDS_PER_STEP: Final = 256  # This many records are read between two yields, in 0.3 ms at most.
# The limit for a decompressed batch: ten times the largest request.
CONTENT_BYTES_MAX: Final = 1 << 30


class KeyedRecord(Struct, frozen=True, order=True, gc=False):
    """The newest record of its key.

    `value` None is a tombstone. `producer_id` is set in an open transaction.

    A record without a key has an empty one.
    """

    offset: Offset
    key: bytes
    value: bytes | None
    producer_id: ProducerId = NO_PRODUCER_ID


# By key: the offset, and the bytes of the record after its key.
type _Records = dict[bytes, tuple[Offset, bytes]]


class LatestPerKey:
    """Reads a log from its start: `read` each part, then `finish`.

    The memory it takes grows with the number of keys, not with the log.

    The records of a transaction are kept apart until its end. If they are committed, a record of
    the same key that was written after them, outside of the transaction, stays the newest.
    """

    def __init__(self, start_offset: Offset = 0) -> None:
        self._records: _Records = {}  # In the order in which they took effect.
        self._pending: dict[ProducerId, _Records] = {}
        self._repeats = SameKeyBatches()
        # Set by `finish`: the newest records that are in repeats, in the order of the log.
        self._repeated: _Records = {}
        self.end_offset = start_offset  # The next batch to read.
        self.seen_count = 0

    def read(
        self, batches: bytes, *, content_bytes_max: int = CONTENT_BYTES_MAX
    ) -> Generator[None]:
        """Read the log's next whole batches.

        Yields after every RECORDS_PER_STEP records, and after each decompression.

        Raises:
            CorruptMessage: A batch is malformed.
            MessageTooLarge: A batch decompresses to more than the limit. The next call may begin
                with that batch.
        """
        return self._read(batches, self._repeats, content_bytes_max)

    def finish(self) -> Generator[None]:
        """Read the skipped repeats, at the end of the log. Raises CorruptMessage."""
        repeated = LatestPerKey()
        yield from repeated._read(self._repeats.last(), None, CONTENT_BYTES_MAX)
        self._repeats = SameKeyBatches()
        for number, (key, found) in enumerate(repeated._records.items(), 1):
            known_offset, _ = self._records[key]
            repeated_offset, _ = found
            if known_offset < repeated_offset:
                del self._records[key]
                self._repeated[key] = found
            if number % RECORDS_PER_STEP == 0:
                yield

    def _read(
        self, batches: bytes, repeats: SameKeyBatches | None, content_bytes_max: int
    ) -> Generator[None]:
        # This is one long function because a call for each batch or record would slow down the
        # loading of a coordinator.
        position = 0
        size_bytes = len(batches)
        left = RECORDS_PER_STEP
        unpack_header = READING_HEADER.unpack_from
        while size_bytes - position >= HEADER_BYTES:
            base_offset, length, attributes, last_offset_delta, record_count = unpack_header(
                batches, position
            )

            # Skip the repeats that begin here. Only batches without attributes can be repeats.
            if repeats is not None and not attributes:
                last, position, taken_count = repeats.take(batches, position, records_min=left)
                if taken_count:
                    base_offset, _, _, last_offset_delta, _ = unpack_header(last)
                    self.seen_count += taken_count
                    self.end_offset = base_offset + last_offset_delta + 1
                    left -= taken_count
                    while left <= 0:
                        left += RECORDS_PER_STEP
                        yield
                    continue

            # Find the batch's records: from `at` up to `end` in `content`.
            content = batches
            at = position + HEADER_BYTES
            end = position + PREFIX_BYTES + length
            if not at <= end <= size_bytes:
                raise CorruptMessage(
                    f"the record batch at offset {base_offset} has length {length}, which is wrong"
                )
            start = position
            position = end
            records = self._records
            if attributes:
                if attributes & CONTROL:
                    self._read_marker(memoryview(batches)[start:end])
                    record_count = 0
                elif attributes & TRANSACTIONAL:
                    records = self._pending.setdefault(parse_header(batches, start).producer_id, {})
                if attributes & COMPRESSION_MASK:
                    content = bytes(
                        decompress_bounded(
                            memoryview(batches)[at:end],
                            attributes & COMPRESSION_MASK,
                            size_bytes_max=content_bytes_max,
                        )
                    )
                    at = 0
                    end = len(content)
                    yield

            # Store each record under its key.
            unread = record_count
            former = None
            ends: list[int] = []
            try:
                while unread > 0:
                    # A record begins with its length, attributes, timestamp delta, offset delta
                    # and key length. Nearly all of these zigzag varints have one or two bytes.
                    # Decoding those here, without a call, is much faster.
                    if (byte := content[at]) < 0x80:
                        record_end = at + 1 + (byte >> 1)
                        at = at + 3
                    elif (second := content[at + 1]) < 0x80:
                        record_end = at + 2 + (second << 6 | byte >> 1 & 0x3F)
                        at = at + 4
                    else:
                        record_bytes, at = read_varint(content, at)
                        record_end = at + record_bytes
                        at = at + 2
                    while content[at - 1] > 0x7F:  # The timestamp, after the attributes.
                        at += 1
                    if (delta := content[at]) < 0x80:
                        delta >>= 1
                        at += 1
                    else:
                        delta, at = read_varint(content, at)
                    if not (byte := content[at]) & 0x81:
                        key_bytes = byte >> 1
                        at = at + 1
                    elif not byte & 1 and (second := content[at + 1]) < 0x80:
                        key_bytes = second << 6 | byte >> 1 & 0x3F
                        at = at + 2
                    elif byte == 1:  # The length -1: the record has no key.
                        key_bytes = 0
                        at = at + 1
                    else:
                        key_bytes, at = read_varint(content, at)
                    key_end = at + key_bytes
                    if not at <= key_end < record_end <= end:
                        raise IndexError
                    key = content[at:key_end]
                    former = records.pop(key, None)  # Reinserted, to keep the order of the log.
                    records[key] = (base_offset + delta, content[key_end:record_end])
                    ends += (key_end, record_end)
                    at = record_end
                    unread -= 1
                    left -= 1
                    if not left:
                        left = RECORDS_PER_STEP
                        yield
            except IndexError:
                raise CorruptMessage(
                    f"a record of the batch at offset {base_offset} is malformed"
                ) from None

            # The batch's last key has been seen before, so the batch is likely to be repeated.
            if former is not None and repeats is not None and not attributes and at == end:
                repeats.learn(batches, start, ends)
            self.seen_count += record_count
            self.end_offset = base_offset + last_offset_delta + 1

    def _read_marker(self, batch: memoryview) -> None:
        """Apply or forget the records of a transaction that has ended."""
        ended = self._pending.pop(parse_header(batch).producer_id, None)
        if not ended or control_type_of(decode_batch(batch)[0]) != ControlType.COMMIT:
            return
        for key, (offset, rest) in ended.items():
            if key not in self._records or self._records[key][0] < offset:
                self._records.pop(key, None)
                self._records[key] = (offset, rest)

    def pending(self) -> Iterator[KeyedRecord]:
        """Return the newest record of each key in each open transaction. Raises CorruptMessage."""
        return (
            record
            for producer_id, records in self._pending.items()
            for record in _opened(records, producer_id)
        )

    def survivors(self) -> Iterator[KeyedRecord]:
        """Return what is left outside of open transactions, in the order in which it took effect.

        Raises CorruptMessage.
        """
        return heapq.merge(
            _opened(self._records, NO_PRODUCER_ID),
            _opened(self._repeated, NO_PRODUCER_ID),
            key=attrgetter("offset"),
        )


def _opened(records: _Records, producer_id: ProducerId) -> Iterator[KeyedRecord]:
    """Yield the records with their decoded values. Raises CorruptMessage."""
    for key, (offset, rest) in records.items():
        try:
            value_bytes, at = read_varint(rest, 0)
            if at + value_bytes >= len(rest):  # The number of headers follows.
                raise IndexError
        except IndexError:
            raise CorruptMessage(f"the record at offset {offset} is malformed") from None
        value = None if value_bytes < 0 else rest[at : at + value_bytes]
        yield KeyedRecord(offset, key, value, producer_id)
