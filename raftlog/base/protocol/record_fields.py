"""Reads the fields of records from the content of a batch.

Both builds compile this module, and readers load it alone: see `compiled.standalone`. So it must
not import anything from raftlog.
"""

from __future__ import annotations

from typing import Any, Final

# The limit for one record, as in librdkafka. An empty header has 2 bytes in a batch, and 80 in
# memory.
HEADERS_MAX: Final = 100_000
# The values of the varints of one byte. A lookup is faster than bit operations.
SMALL_NUMBERS: Final = tuple((byte >> 1) ^ -(byte & 1) for byte in range(0x80))
# A *run* is a list of records of one batch that were read together. It ends at either limit.
RUN_RECORDS_MAX: Final = 900
RUN_BYTES_MAX: Final = 1 << 18
MALFORMED: Final = "one of its records is malformed"


class BadRecord(Exception):
    """Says why a record is refused, although its fields can be read."""


def read_varint(content: bytes, position: int) -> tuple[int, int]:
    """Read a signed varint (zigzag).

    Return it and the position after it. Raises IndexError if it is cut off or too long.
    """
    try:
        byte = content[position]
    except ValueError:  # Compiled code raises it for a position that does not fit into 64 bits.
        raise IndexError from None
    position += 1
    if byte < 0x80:
        return (byte >> 1) ^ -(byte & 1), position
    number = byte & 0x7F
    shift = 7
    while True:
        byte = content[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1), position
        shift += 7
        if shift > 63:
            raise IndexError


def read_run(
    content: bytes,
    at: int,
    left: int,
    header: Any,
    wanted_start: int,
    wanted_end: int,
    fixed_ms: int | None,
    partition: tuple[str, int],
    record_type: Any,
) -> tuple[list[Any], int, int, str]:
    """Read the next run of a batch that has `left` more records from the position `at` on.

    Return the records with the wanted offsets, the new `at` and `left`, and a problem. If that is
    not empty, the records end before one that can't be read.

    `header` is the batch's `BatchHeader`, and `fixed_ms` replaces its records' timestamps. The
    records are named tuples of `record_type`, which has the fields of the clients' `Consumed`.

    This is one long function, because it runs for each record. It decodes varints of one or two
    bytes inline: `iterate_records` takes twice as long.
    """
    topic, number = partition
    base_offset: int = header.base_offset
    base_ms: int = header.base_timestamp_ms
    new: Any = tuple.__new__
    small = SMALL_NUMBERS
    last_start = at + RUN_BYTES_MAX
    run: list[Any] = []
    count = 0
    try:
        for count in range(1, min(left, RUN_RECORDS_MAX) + 1):  # noqa: B007
            # The length of the record.
            if (byte := content[at]) < 0x80:
                size = small[byte]
                at = at + 1
            elif not byte & 1 and (second := content[at + 1]) < 0x80:
                size = (byte - 0x80 >> 1) + (second << 6)
                at = at + 2
            else:
                size, at = read_varint(content, at)
            record_end = at + size

            # The timestamp delta. It follows one byte of attributes, which are unused.
            if (byte := content[at + 1]) < 0x80:
                delta_ms = small[byte]
                at = at + 2
            else:
                delta_ms, at = read_varint(content, at + 1)

            # The offset delta.
            if (byte := content[at]) < 0x80:
                delta = small[byte]
                at = at + 1
            elif not byte & 1 and (second := content[at + 1]) < 0x80:
                delta = (byte - 0x80 >> 1) + (second << 6)
                at = at + 2
            else:
                delta, at = read_varint(content, at)

            # The key.
            if (byte := content[at]) < 0x80:
                size = small[byte]
                at = at + 1
            else:
                size, at = read_varint(content, at)
            key = None
            if size >= 0:
                key = content[at : at + size]
                at = at + size

            # The value.
            if (byte := content[at]) < 0x80:
                size = small[byte]
                at = at + 1
            elif not byte & 1 and (second := content[at + 1]) < 0x80:
                size = (byte - 0x80 >> 1) + (second << 6)
                at = at + 2
            else:
                size, at = read_varint(content, at)
            value = None
            if size >= 0:
                value = content[at : at + size]
                at = at + size

            if content[at]:
                headers, at = read_headers(content, at)
            else:
                headers = []
                at = at + 1
            if at != record_end:
                raise IndexError

            offset = base_offset + delta
            if wanted_start <= offset < wanted_end:
                time_ms = base_ms + delta_ms if fixed_ms is None else fixed_ms
                run.append(
                    new(
                        record_type,
                        (topic, number, offset, time_ms, key, value, headers, "", "", (), False),
                    )
                )
            elif not base_offset <= offset < header.end_offset:
                raise BadRecord(
                    f"one of its records has the offset {offset}, which is outside the batch"
                )
            if at > last_start:
                break
    # Compiled code raises the last two for a position that does not fit into 64 bits.
    except IndexError, ValueError, OverflowError:
        return run, 0, 0, MALFORMED
    except BadRecord as error:
        return run, 0, 0, str(error)
    return run, at, left - count, ""


def read_headers(content: bytes, at: int) -> tuple[list[tuple[str, bytes | None]], int]:
    """Return the headers of a record, and the position after them.

    Raises IndexError, BadRecord.
    """
    count, at = read_varint(content, at)
    if count > HEADERS_MAX:
        raise BadRecord(f"one of its records has {count} headers, and the limit is {HEADERS_MAX}")
    headers: list[tuple[str, bytes | None]] = []
    for _ in range(count):
        size, at = read_varint(content, at)
        name_end = at + max(0, size)
        name = content[at:name_end].decode("utf-8", "replace")
        size, at = read_varint(content, name_end)
        value = None
        if size >= 0:
            value = content[at : at + size]
            at = at + size
        headers.append((name, value))
    if at > len(content):
        raise IndexError
    return headers, at
