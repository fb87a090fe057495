"""Compaction's two loops over records: one reads their keys, and one copies those that stay.

Both work in steps, and decode the usual varints inline, because they run for each record. A
record's *state* is one byte, so that the states of a batch can be counted and changed in bulk.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.errors import CorruptMessage
from raftlog.base.protocol.batches import BatchHeader, varint
from raftlog.base.protocol.record_fields import SMALL_NUMBERS, read_varint
from raftlog.base.protocol.record_scan import BEYOND, FIELD_BYTES, UNBOUNDED_MS

STEP_RECORDS: Final = 1000  # About a millisecond, if not compiled.

# The states of a record.
REMOVED: Final = 0  # It is superseded, or has no key.
VALUE: Final = 1
TOMBSTONE: Final = 2


class KeyReader:
    """Reads the keys of a batch. It accepts the same records as `partial_batches.place_records`."""

    def __init__(self, header: BatchHeader, content: bytes) -> None:
        """`content` has the decompressed records. Raises CorruptMessage."""
        self._header = header
        self._content = content
        self._start = 0
        self._lowest_delta = 0  # Of the next record's offset, as it is encoded.
        self.index = 0  # Of the next record.
        if header.record_count > len(content):
            raise self._malformed()
        self.states = bytearray([VALUE]) * header.record_count

    def step(self) -> list[bytes | None]:
        """Return the next keys, and set the states of their records. Raises CorruptMessage."""
        try:
            keys = self._read(min(self.index + STEP_RECORDS, self._header.record_count))
        except IndexError, OverflowError, ValueError:  # Compiled code raises all three.
            raise self._malformed() from None
        is_in_batch = self._lowest_delta <= 2 * (self._header.last_offset_delta + 1)
        if self._start > len(self._content) or not is_in_batch:
            raise self._malformed()
        return keys

    def _read(self, end_index: int) -> list[bytes | None]:
        content = self._content
        start = self._start
        lowest_delta = self._lowest_delta
        keys: list[bytes | None] = []
        for index in range(self.index, end_index):
            # The length of the record, and one byte of attributes, which are unused.
            byte = content[start]
            if byte < 0x80:
                end = start + FIELD_BYTES[byte]
                at = start + 2
            elif (second := content[start + 1]) < 0x80:
                end = start + FIELD_BYTES[byte] + second * 64
                at = start + 3
            else:
                end, at = _long_record(content, start)

            # The timestamp delta.
            if content[at] < 0x80:
                at += 1
            elif content[at + 1] < 0x80:
                at += 2
            else:
                _, at = read_varint(content, at)

            # The offset delta. It is negative if its encoding is odd.
            byte = content[at]
            if byte < 0x80:
                at += 1
            elif (second := content[at + 1]) < 0x80:
                byte += second * 0x80 - 0x80
                at += 2
            else:
                delta, at = read_varint(content, at)
                byte = delta * 2
            if byte != lowest_delta and (byte < lowest_delta or byte & 1):
                raise IndexError
            lowest_delta = byte + 2

            # The key.
            byte = content[at]
            if byte < 0x80 and (key_end := at + FIELD_BYTES[byte]) < end:
                keys.append(content[at + 1 : key_end])
                at = key_end
            else:
                at = self._read_unusual_key(keys, index, at)

            # The value.
            byte = content[at]
            if byte < 0x80:
                value_end = at + FIELD_BYTES[byte]
            elif (second := content[at + 1]) < 0x80:
                value_end = at + FIELD_BYTES[byte] + second * 64
            else:
                value_end = BEYOND
            if value_end > end:
                self._read_unusual_value(index, at, end)
            start = end

        self._start = start
        self._lowest_delta = lowest_delta
        self.index = end_index
        return keys

    def _read_unusual_key(self, keys: list[bytes | None], index: int, at: int) -> int:
        """Add a long or null key to `keys`, and return the position after it."""
        size, at = read_varint(self._content, at)
        if size < 0:
            keys.append(None)
            self.states[index] = REMOVED
            return at
        keys.append(self._content[at : at + size])
        return at + size

    def _read_unusual_value(self, index: int, at: int, record_end: int) -> None:
        size, at = read_varint(self._content, at)
        if at + max(size, 0) > record_end:
            raise IndexError
        if size < 0 and self.states[index] == VALUE:
            self.states[index] = TOMBSTONE

    def _malformed(self) -> CorruptMessage:
        return CorruptMessage(
            f"a record of the batch at offset {self._header.base_offset} is malformed"
        )


class RecordCopier:
    """Copies the records that are not REMOVED. `KeyReader` must have accepted the content."""

    def __init__(self, content: bytes, *, shift_ms: int) -> None:
        """`shift_ms` is added to the timestamp delta of each copy."""
        self._content = content
        self._shift_ms = shift_ms
        self._start = 0
        self.largest_delta_ms = -UNBOUNDED_MS  # Of the copied records, before the shift.

    def step(self, states: bytes) -> bytes:
        """Return the copies of the next records, which have these states."""
        content = self._content
        shift_ms = self._shift_ms
        start = self._start
        largest_delta_ms = self.largest_delta_ms
        known_delta = -1  # The last timestamp delta of one byte, as it is encoded.
        copies: list[bytes] = []
        for state in states:
            byte = content[start]
            if byte < 0x80:
                end = start + FIELD_BYTES[byte]
                at = start + 2
            elif (second := content[start + 1]) < 0x80:
                end = start + FIELD_BYTES[byte] + second * 64
                at = start + 3
            else:
                end, at = _long_record(content, start)

            if state:
                byte = content[at]
                if byte != known_delta:
                    if byte < 0x80:
                        known_delta = byte
                        delta_ms = SMALL_NUMBERS[byte]
                    else:
                        delta_ms, _ = read_varint(content, at)
                    if delta_ms > largest_delta_ms:
                        largest_delta_ms = delta_ms
                copies.append(self._shifted(at, end) if shift_ms else content[start:end])
            start = end
        self._start = start
        self.largest_delta_ms = largest_delta_ms
        return b"".join(copies)

    def _shifted(self, delta_start: int, end: int) -> bytes:
        content = self._content
        delta_ms, rest = read_varint(content, delta_start)
        attributes = content[delta_start - 1 : delta_start]
        body = attributes + varint(delta_ms + self._shift_ms) + content[rest:end]
        return varint(len(body)) + body


def _long_record(content: bytes, start: int) -> tuple[int, int]:
    """Return the end of a record, and the position of its timestamp delta."""
    size, at = read_varint(content, start)
    return at + size, at + 1
