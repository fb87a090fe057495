"""Finds the records in the files of a disk.

It knows Kafka's format, and imports nothing of raftlog.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from aiokafka.record.util import calc_crc32c

# Of a batch: base offset, length, leader epoch, magic, CRC, attributes, …, number of records.
HEADER: Final = struct.Struct(">qiibIhiqqqhii")
LENGTH_END: Final = 12  # The length counts from here.
CRC_END: Final = 21  # The CRC covers all from here.
LOG: Final = re.compile(r"([\w.-]+)-(\d+)/\d{20}\.log")
# Other stray logs do not count: nobody is told of them.
ASIDE: Final = re.compile(r"aside\+[^/]+-stray/\d{20}\.log")


class Stored(NamedTuple):
    offset: int
    value: bytes


class Content(NamedTuple):
    """The values of the records on one disk."""

    logs: dict[tuple[str, int], set[bytes]]  # By topic and partition.
    starts: dict[tuple[str, int], int]  # Where their first segments begin.
    aside: dict[str, set[bytes]]  # What replicas have truncated, by file.
    # Files of `aside` with that reason: their partition, and their first leader epoch.
    blamed_on_snapshot: dict[str, tuple[str, int]]


def content_of(files: Mapping[str, bytes]) -> Content:
    """Return what a disk holds.

    A log ends at its first damaged or missing batch. Internal topics are left out.
    """
    content = Content({}, {}, {}, {})
    ends: dict[tuple[str, int], int] = {}
    for path in sorted(path for path in files if not path.startswith("__")):
        if found := LOG.fullmatch(path):
            name = (found[1], int(found[2]))
            values = content.logs.setdefault(name, set())
            ends.setdefault(name, content.starts.setdefault(name, int(path[-24:-4])))
            for record in records_in(files[path]):
                if record.offset == ends[name]:
                    values.add(record.value)
                    ends[name] += 1
        elif ASIDE.fullmatch(path):
            content.aside[path] = {record.value for record in records_in(files[path])}
            if content.aside[path] and b"a metadata snapshot hides" in files.get(
                f"{path.partition('/')[0]}/aside.json", b""
            ):
                content.blamed_on_snapshot[path] = (
                    path.removeprefix("aside+").partition(".")[0],
                    HEADER.unpack_from(files[path])[2],
                )
    return content


def records_in(batches: bytes) -> Iterator[Stored]:
    """Yield the records of uncompressed batches, up to the first one that is damaged."""
    start = 0
    while start + HEADER.size <= len(batches):
        base_offset, length, _, magic, crc, *_, count = HEADER.unpack_from(batches, start)
        end = start + LENGTH_END + length
        if (
            magic != 2
            or not start + HEADER.size <= end <= len(batches)
            or calc_crc32c(batches[start + CRC_END : end]) != crc
        ):
            return
        position = start + HEADER.size
        for _ in range(count):
            size, position = _varint(batches, position)
            _, field = _varint(batches, position + 1)  # After the attributes: the timestamp.
            delta, field = _varint(batches, field)
            key_size, field = _varint(batches, field)
            value_size, field = _varint(batches, field + max(key_size, 0))
            yield Stored(base_offset + delta, batches[field : field + value_size])
            position += size
        start = end


def _varint(data: bytes, position: int) -> tuple[int, int]:
    """Return a number in zigzag encoding, and the position after it."""
    number = shift = 0
    while True:
        number |= (data[position] & 0x7F) << shift
        position = position + 1
        shift = shift + 7
        if data[position - 1] < 0x80:
            return (number >> 1) ^ -(number & 1), position
