"""Validates the records of a produced batch without copying them.

`RecordScan` has the rules, and says what is wrong. It lets `skip_usual_records` pass over the
records that are plainly right, which are nearly all.

Source: https://kafka.apache.org/documentation/#record, and Kafka's LogValidator.
"""

from __future__ import annotations

from codecs import utf_8_decode
from types import FunctionType
from typing import TYPE_CHECKING, Final

from raftlog.base.errors import InvalidRecord, MalformedBatch
from raftlog.base.ids import NO_TIMESTAMP
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.protocol.record_fields import SMALL_NUMBERS, read_varint

if TYPE_CHECKING:
    from mypy_extensions import i64

STEP_ITEMS: Final = 1000  # Records and record headers in one step: about 1 ms, if not compiled.
UNUSUAL_RECORD_ITEMS: Final = 8  # An unusual record costs as much as this many usual ones.
UNUSUAL_HEADER_ITEMS: Final = 3
KEY_BYTES_PER_ITEM: Final = 64  # The keys of headers are decoded, so their bytes count as work.
KEY_STEP_BYTES: Final = STEP_ITEMS * KEY_BYTES_PER_ITEM
# The errors reported for one batch. More could make the response larger than the request.
RECORD_ERRORS_MAX: Final = 1000
UNBOUNDED_MS: Final = 2**72  # Beyond any timestamp that a record can encode.
INT32_VARINT_BYTES_MAX: Final = 5

# A length that leads beyond the end of any content. Compiled integers have 64 bits and wrap, so
# the loops read a byte, or compare the position, before they have added three of these.
BEYOND: Final = 2**48
# These tables are indexed by the first byte of a varint. A lookup is faster than bit operations.
# The size of a field with its length, if that has one byte. If it has two, add 64 times the second.
FIELD_BYTES: Final = tuple(
    BEYOND if byte & 1 else 1 + (byte >> 7) + (byte & 0x7F) // 2 for byte in range(0x100)
)
NULLABLE_FIELD_BYTES: Final = tuple(1 if byte == 1 else FIELD_BYTES[byte] for byte in range(0x100))


def skip_usual_records(
    content: bytes,
    start: i64,
    index: i64,
    end_index: i64,
    needs_keys: bool,
    lowest_delta_ms: int,
    highest_delta_ms: int,
) -> tuple[i64, i64, i64, int]:
    """Pass over the records from `index` on, the first of which is at `start`.

    Stop at `end_index`, after about STEP_ITEMS headers, or at a record that may break any rule.
    Return the position and the index of the next record, the number of headers that were passed,
    and the largest timestamp delta. That is `lowest_delta_ms` if no record was read.

    This is one flat loop, because a call would cost a fifth of a record's time.
    """
    key_bytes = FIELD_BYTES if needs_keys else NULLABLE_FIELD_BYTES
    largest_delta_ms = lowest_delta_ms
    allowed_delta: i64 = -1  # The last timestamp delta of one byte, as it is encoded.
    header_count: i64 = 0
    encoded_index: i64 = index * 2
    byte: i64
    second: i64
    at: i64
    end: i64
    try:
        for encoded_index in range(index * 2, end_index * 2, 2):
            # The length of the record, and one byte of attributes, which are unused.
            byte = content[start]
            if byte < 0x80:
                end = start + FIELD_BYTES[byte]
                at = start + 2
            elif (second := content[start + 1]) < 0x80:
                end = start + FIELD_BYTES[byte] + second * 64
                at = start + 3
            elif content[start + 2] < 0x80:
                end = end_of_long_field(content, start)
                at = start + 4
            else:
                break

            # The timestamp delta.
            byte = content[at]
            if byte == allowed_delta:
                at += 1
            else:
                if byte < 0x80:
                    delta_ms = SMALL_NUMBERS[byte]
                    allowed_delta = byte
                    at += 1
                else:
                    delta_ms, after = read_varint(content, at)
                    at = after
                if not lowest_delta_ms <= delta_ms <= highest_delta_ms:
                    break
                if delta_ms > largest_delta_ms:
                    largest_delta_ms = delta_ms

            # The offset delta.
            byte = content[at]
            if byte < 0x80:
                at += 1
            elif (second := content[at + 1]) < 0x80:
                byte += second * 0x80 - 0x80
                at += 2
            elif content[at + 2] < 0x80:
                byte += second * 0x80 + content[at + 2] * 0x4000 - 0x4080
                at += 3
            else:
                break
            if byte != encoded_index:
                break

            # The key.
            byte = content[at]
            if byte < 0x80:
                at += key_bytes[byte]
            else:
                at = end_of_long_field(content, at)

            # The value.
            byte = content[at]
            if byte < 0x80:
                at += NULLABLE_FIELD_BYTES[byte]
            elif (second := content[at + 1]) < 0x80:
                at += FIELD_BYTES[byte] + second * 64
            else:
                at = end_of_long_field(content, at)

            # The headers.
            byte = content[at]
            at += 1
            if byte:
                if byte >= 0x80 or byte & 1 or header_count >= STEP_ITEMS:
                    break
                header_count += byte >> 1
                at = _end_of_usual_headers(content, at, byte >> 1)

            if at != end:
                break
            start = end
        else:
            encoded_index = end_index * 2
    except IndexError, UnicodeDecodeError:
        pass
    return start, encoded_index >> 1, header_count, largest_delta_ms


def end_of_long_field(content: bytes, at: i64) -> i64:
    """Return the end of a field whose length has two or three bytes, or a position BEYOND."""
    end: i64 = at + FIELD_BYTES[content[at]]
    second: i64 = content[at + 1]
    if second < 0x80:
        return end + second * 64
    third: i64 = content[at + 2]
    if third < 0x80:
        return end + 1 + (second - 0x80) * 64 + third * 8192
    return BEYOND


_IS_COMPILED: Final = not isinstance(end_of_long_field, FunctionType)


def _is_ascii(content: bytes, at: i64, end: i64) -> bool:
    byte: i64
    while at < end:
        byte = content[at]
        if byte >= 0x80:
            return False
        at += 1
    return True


def _end_of_usual_headers(content: bytes, at: i64, count: i64) -> i64:
    """Return the position after the headers.

    Raises IndexError if one is unusual, and UnicodeDecodeError if its key is not UTF-8.
    """
    byte: i64
    key_at: i64
    while count:
        count -= 1
        byte = content[at]
        if byte < 0x80:
            key_at = at + 1
            at += FIELD_BYTES[byte]
        elif content[at + 1] < 4:  # A key of 256 bytes or more is unusual.
            key_at = at + 2
            at = end_of_long_field(content, at)
        else:
            raise IndexError
        byte = content[at]  # This also proves that the key ends within the content.
        # Decoding a key takes 50 ns. A loop over 11 bytes takes 15 ns if compiled, else 500 ns.
        if not (_IS_COMPILED and _is_ascii(content, key_at, at)):
            content[key_at:at].decode()
        at = at + NULLABLE_FIELD_BYTES[byte] if byte < 0x80 else end_of_long_field(content, at)
    if at > len(content):
        raise IndexError
    return at


class RecordScan:
    """One pass over the records of a batch. The attributes are complete after the last `step`.

    Kafka ignores the offset deltas of uncompressed records, and the lengths of compressed ones.
    This scan checks both in all batches, because consumers and compaction rely on them.
    """

    def __init__(
        self,
        header: BatchHeader,
        content: bytes,
        *,
        needs_keys: bool,
        oldest_ms: int,
        newest_ms: int,
        start: int = 0,
        checks_offsets: bool = True,
        record_bytes_max: int = BEYOND,
    ) -> None:
        """`content` has the decompressed records, from `start` on.

        `record_bytes_max` limits the length that each record states.
        """
        self.header = header
        self.content = content  # It may be taken away between two steps, and given back.
        self._record_bytes_max = record_bytes_max
        self._checks_offsets = checks_offsets
        self._needs_keys = needs_keys
        self._oldest_ms = oldest_ms
        self._newest_ms = newest_ms
        self._at = start
        self._index = 0
        # A record may have millions of headers, so a step can end inside it.
        self._headers_left = 0
        self._record_end = 0
        # The part of the last header's key that is still to be decoded.
        self._key_at = 0
        self._key_end = 0
        self.item_count = 0  # The work so far, counted in usual records and headers.
        self.largest_ms = -UNBOUNDED_MS
        self.keyless_count = 0
        self.keyless: list[int] = []  # The indexes of the first such records.
        self.out_of_range_count = 0
        self.out_of_range: list[tuple[int, int]] = []  # Their indexes and timestamps.

    def step(self) -> bool:
        """Read about STEP_ITEMS records and headers. True if there are more.

        Raises MalformedBatch, or InvalidRecord if a record is too large.
        """
        count = self.header.record_count
        item_count_max = self.item_count + STEP_ITEMS
        try:
            while self._index < count:
                if self.item_count >= item_count_max:
                    return True
                if self._headers_left:
                    self._read_header()
                elif not self._skip_usual(item_count_max - self.item_count):
                    self._read_record()
        except IndexError:
            raise self._malformed("is missing, cut off or has an invalid varint") from None

        extra_bytes = len(self.content) - self._at
        if extra_bytes:
            raise MalformedBatch(
                f"the record batch has {extra_bytes} bytes after its {count} records"
            )
        return False

    def _skip_usual(self, count_max: int) -> bool:
        """Pass over usual records. True if there was any."""
        base_ms = self.header.base_timestamp_ms
        at, index, header_count, largest_delta_ms = skip_usual_records(
            self.content,
            self._at,
            self._index,
            min(self._index + count_max, self.header.record_count),
            self._needs_keys,
            self._oldest_ms - base_ms,
            self._newest_ms - base_ms,
        )
        if index == self._index:
            return False
        if at - self._at > self._record_bytes_max:
            self._check_sizes(index - self._index)
        self.item_count += index - self._index + header_count
        self.largest_ms = max(self.largest_ms, base_ms + largest_delta_ms)
        self._at = at
        self._index = index
        return True

    def _check_sizes(self, count: int) -> None:
        """Check the sizes of the next records, whose lengths are known to be readable."""
        self.item_count += count
        at = self._at
        for _ in range(count):
            size, at = read_varint(self.content, at)
            self._check_size(size)
            at += size

    def _check_size(self, size: int) -> None:
        if size > self._record_bytes_max:
            raise InvalidRecord(
                f"a record takes {size} bytes when decompressed: "
                f"more than max.decompressed.message.bytes {self._record_bytes_max}"
            )

    def _read_record(self) -> None:
        """Read any record, up to its headers. Raises IndexError, MalformedBatch."""
        content = self.content
        self.item_count += UNUSUAL_RECORD_ITEMS
        size, at = _read_int(content, self._at)
        if size < 0:
            raise self._malformed(f"has the length {size}")
        self._check_size(size)
        self._record_end = at + size

        # Skip one byte of attributes, which are unused.
        delta_ms, at = read_varint(content, at + 1)
        self._note_time(self.header.base_timestamp_ms + delta_ms)
        delta, at = _read_int(content, at)
        if delta != self._index and self._checks_offsets:
            raise self._malformed(f"has the offset delta {delta}")
        if content[at] & 1 and self._needs_keys:
            self._note_keyless()
        at = _skip_bytes(content, at)  # The key.
        at = _skip_bytes(content, at)  # The value.

        self._headers_left, self._at = _read_int(content, at)
        if self._headers_left < 0:
            raise self._malformed(f"has {self._headers_left} headers")
        if not self._headers_left:
            self._end_record()

    def _read_header(self) -> None:
        """Read the next header, or the next part of a long key."""
        content = self.content
        if self._key_at == self._key_end:
            if content[self._at] & 1:
                raise self._malformed("has a header with a null key")
            key_bytes, self._key_at = _read_int(content, self._at)
            self._key_end = self._key_at + key_bytes
            self._at = _skip_bytes(content, self._key_end)

        end = min(self._key_end, self._key_at + KEY_STEP_BYTES)
        try:
            _, decoded_bytes = utf_8_decode(content[self._key_at : end], None, end == self._key_end)
        except UnicodeDecodeError:  # Kafka stores such a key, but Python's consumers stop at it.
            raise self._malformed("has a header whose key is not UTF-8") from None
        self.item_count += UNUSUAL_HEADER_ITEMS + decoded_bytes // KEY_BYTES_PER_ITEM
        self._key_at += decoded_bytes
        if self._key_at == self._key_end:
            self._headers_left -= 1
            if not self._headers_left:
                self._end_record()

    def _end_record(self) -> None:
        if self._at > len(self.content):
            raise self._malformed("is cut off")
        if self._at != self._record_end:
            raise self._malformed("has a length that does not match its fields")
        self._index += 1

    def _note_keyless(self) -> None:
        self.keyless_count += 1
        if self.keyless_count <= RECORD_ERRORS_MAX:
            self.keyless.append(self._index)

    def _note_time(self, time_ms: int) -> None:
        self.largest_ms = max(self.largest_ms, time_ms)
        if not self._oldest_ms <= time_ms <= self._newest_ms and time_ms != NO_TIMESTAMP:
            self.out_of_range_count += 1
            if self.out_of_range_count <= RECORD_ERRORS_MAX:
                self.out_of_range.append((self._index, time_ms))

    def _malformed(self, problem: str) -> MalformedBatch:
        return MalformedBatch(
            f"record {self._index} of a batch of {self.header.record_count} {problem}"
        )


def _skip_bytes(content: bytes, at: int) -> int:
    """Return the position after a key or a value. Only the length -1 means null."""
    size, at = _read_int(content, at)
    if size < -1:  # Kafka takes it for null too, but librdkafka stops at it.
        raise IndexError
    return at + max(size, 0)


def _read_int(content: bytes, at: int) -> tuple[int, int]:
    """Like `read_varint`, for 32 bits. Kafka ignores higher bits, but other clients do not."""
    number, end = read_varint(content, at)
    if end - at > INT32_VARINT_BYTES_MAX or not -0x80000000 <= number <= 0x7FFFFFFF:
        raise IndexError
    return number, end
