"""Validates the records of a produced batch without copying them.

Source: https://kafka.apache.org/documentation/#record, and what Kafka's LogValidator accepts.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.errors import MalformedBatch
from raftlog.ids import NO_TIMESTAMP
from raftlog.protocol.batches import BatchHeader, read_varint

STEP_ITEMS: Final = 250  # Records and record headers in one step. They take about 1 ms.
# The errors reported for one batch. More could make the response larger than the request.
RECORD_ERRORS_MAX: Final = 1000
UNBOUNDED_MS: Final = 2**72  # Beyond any timestamp that a record can encode.
INT32_VARINT_BYTES_MAX: Final = 5


class RecordScan:
    """One pass over the records of a batch. The attributes are complete when `steps` has ended.

    Kafka ignores the offset deltas of uncompressed records, and the lengths of compressed ones.
    `is_exact` checks both in all batches, because compaction relies on them.
    """

    def __init__(
        self,
        header: BatchHeader,
        *,
        is_exact: bool,
        needs_keys: bool,
        oldest_ms: int,
        newest_ms: int,
    ) -> None:
        self.header = header
        self._is_exact = is_exact
        self._needs_keys = needs_keys
        self._oldest_ms = oldest_ms
        self._newest_ms = newest_ms
        self.item_count = 0  # The records and record headers that were read.
        self.largest_ms = NO_TIMESTAMP
        self.keyless_count = 0
        self.keyless: list[int] = []  # The indexes of the first such records.
        self.out_of_range_count = 0
        self.out_of_range: list[tuple[int, int]] = []  # Their indexes and timestamps.

    def steps(self, content: bytes) -> Iterator[None]:
        """Read the decompressed records, and yield after each STEP_ITEMS. Raises MalformedBatch.

        This is one long function, because it runs for each record. It decodes the usual varints
        inline.
        """
        header = self.header
        is_compressed = header.compression != 0
        checks_offsets = self._is_exact or is_compressed
        checks_lengths = self._is_exact or not is_compressed
        largest_ms = -UNBOUNDED_MS
        allowed_delta = -1  # The last encoded timestamp delta that was in range, if it is one byte.
        items_left = STEP_ITEMS
        index = at = 0
        try:
            for index in range(header.record_count):
                # The length of the record. An odd first byte means a negative number.
                byte = content[at]
                if not byte & 0x81:
                    size = byte >> 1
                    at += 1
                elif not byte & 1 and content[at + 1] < 0x80:
                    size = (byte - 0x80 >> 1) + content[at + 1] * 64
                    at += 2
                else:
                    size, at = _read_int(content, at)
                    if size < 0:
                        raise self._malformed(index, f"has the length {size}")
                end = at + size

                # The timestamp delta. It follows one byte of attributes, which are unused.
                byte = content[at + 1]
                if byte == allowed_delta:
                    at += 2
                else:
                    delta_ms, at = read_varint(content, at + 1)
                    time_ms = header.base_timestamp_ms + delta_ms
                    largest_ms = max(largest_ms, time_ms)
                    if not self._oldest_ms <= time_ms <= self._newest_ms:
                        self._note_out_of_range(index, time_ms)
                    elif byte < 0x80:
                        allowed_delta = byte

                # The offset delta.
                byte = content[at]
                if byte < 0x80 and byte == index * 2:
                    at += 1
                elif (
                    byte >= 0x80
                    and content[at + 1] < 0x80
                    and byte - 0x80 + content[at + 1] * 0x80 == index * 2
                ):
                    at += 2
                else:
                    delta, at = _read_int(content, at)
                    if delta != index and checks_offsets:
                        raise self._malformed(index, f"has the offset delta {delta}")

                # The key.
                byte = content[at]
                if byte & 1 and self._needs_keys:
                    self._note_keyless(index)
                if byte == 1 or not byte & 0x81:
                    at += 1 + (byte >> 1)
                else:
                    at = _skip_bytes(content, at)

                # The value.
                byte = content[at]
                if not byte & 0x81:
                    at += 1 + (byte >> 1)
                elif not byte & 1 and content[at + 1] < 0x80:
                    at += 2 + (byte - 0x80 >> 1) + content[at + 1] * 64
                else:
                    at = _skip_bytes(content, at)

                # The headers. One record may have millions.
                if content[at] == 0:
                    at += 1
                else:
                    count, at = _read_int(content, at)
                    if count < 0:
                        raise self._malformed(index, f"has {count} headers")
                    for _ in range(count):
                        if content[at] & 1:
                            raise self._malformed(index, "has a header with a null key")
                        at = _skip_bytes(content, _skip_bytes(content, at))
                        items_left -= 1
                        if items_left == 0:
                            items_left = STEP_ITEMS
                            self.item_count += STEP_ITEMS
                            yield

                if at != end and checks_lengths:
                    raise self._malformed(index, "has a length that does not match its fields")
                items_left -= 1
                if items_left == 0:
                    items_left = STEP_ITEMS
                    self.item_count += STEP_ITEMS
                    yield
        except IndexError:
            raise self._malformed(index, "is missing, cut off or has an invalid varint") from None
        finally:
            self.item_count += STEP_ITEMS - items_left

        if at > len(content):
            raise self._malformed(header.record_count - 1, "is cut off")
        if at < len(content):
            raise MalformedBatch(
                f"the record batch has {len(content) - at} bytes after its "
                f"{header.record_count} records"
            )
        self.largest_ms = largest_ms

    def _note_keyless(self, index: int) -> None:
        self.keyless_count += 1
        if self.keyless_count <= RECORD_ERRORS_MAX:
            self.keyless.append(index)

    def _note_out_of_range(self, index: int, time_ms: int) -> None:
        if time_ms != NO_TIMESTAMP:
            self.out_of_range_count += 1
            if self.out_of_range_count <= RECORD_ERRORS_MAX:
                self.out_of_range.append((index, time_ms))

    def _malformed(self, index: int, problem: str) -> MalformedBatch:
        return MalformedBatch(f"record {index} of a batch of {self.header.record_count} {problem}")


def _skip_bytes(content: bytes, at: int) -> int:
    """Return the position after a key or a value. Any negative length means null."""
    byte = content[at]
    if byte < 0x80:
        return at + 1 if byte & 1 else at + 1 + (byte >> 1)
    size, at = _read_int(content, at)
    return at + max(size, 0)


def _read_int(content: bytes, at: int) -> tuple[int, int]:
    """Like `read_varint`, for 32 bits. Like Kafka, it ignores the higher bits of a fifth byte."""
    number, end = read_varint(content, at)
    if end - at < INT32_VARINT_BYTES_MAX:
        return number, end
    if end - at > INT32_VARINT_BYTES_MAX:
        raise IndexError
    return (number & 0x7FFFFFFF if number >= 0 else number | -0x80000000), end
