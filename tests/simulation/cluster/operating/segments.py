"""Finds the records in the files of a disk.

It knows Kafka's format, and imports nothing of raftlog.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple
from zlib import crc32

from aiokafka.record.util import calc_crc32c

# Of a batch: base offset, length, leader epoch, magic, CRC, attributes, …, number of records.
HEADER: Final = struct.Struct(">qiibIhiqqqhii")
LENGTH_END: Final = 12  # The length counts from here.
CRC_END: Final = 21  # The CRC covers all from here.
LOG: Final = re.compile(r"([\w.-]+)-(\d+)/\d{20}\.log")
# Other stray logs do not count: nobody is told of them.
ASIDE: Final = re.compile(r"aside\+[^/]+-stray/\d{20}\.log")
# Of a commit in a journal: generation, size, CRC. Of an entry: ticket, segment, position, size.
FRAME: Final = struct.Struct(">QII")
ENTRY: Final = struct.Struct(">QqII")
FIRST_ENTRY: Final = 20
BLOCK_BYTES: Final = 4096
TICKET: Final = re.compile(r"(.+)/raftlog-journal-(\w+)\.tmp")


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
    files = _with_journal(files)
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


def _with_journal(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the files with the records that a power cut has left only in the journal."""
    logs = {int(found[2], 16): found[1] for found in map(TICKET.fullmatch, files) if found}
    restored = dict(files)
    for journal in (files[path] for path in files if path.startswith("raftlog-journal/")):
        for ticket, base_offset, position, data in sorted(_entries_in(journal)):
            path = f"{logs.get(ticket)}/{base_offset:020}.log"
            old = restored.get(path, b"")
            if position <= len(old):
                restored[path] = old[:position] + data + old[position + len(data) :]
    return restored


def _entries_in(journal: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    for start in range(FRAME.size, len(journal), BLOCK_BYTES):
        _, size, crc = FRAME.unpack_from(journal, start - FRAME.size)
        body = journal[start : start + size]
        rest = body[FIRST_ENTRY:] if crc32(body) == crc else b""
        while rest:
            ticket, base_offset, position, size = ENTRY.unpack_from(rest)
            yield ticket, base_offset, position, rest[ENTRY.size : ENTRY.size + size]
            rest = rest[ENTRY.size + size :]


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
