"""The files of a journal, version 1. The manual describes them in internals/node-files.md."""

from __future__ import annotations

import re
import struct
import uuid
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple
from zlib import crc32

from raftlog.base.environment import Buffer
from raftlog.base.ids import Offset, TopicId
from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.storage.side_files.checkpoints import TAG_BITS, tag_of

# Apache Kafka does not start with a directory that is not named like a partition.
FOLDER: Final = "raftlog-journal"
VERSION: Final = 1
JOURNAL_NAME: Final = re.compile(r"(?P<generation>[0-9a-f]{16})\.v(?P<version>\d+)")
TICKET_NAME: Final = re.compile(r"raftlog-journal-(?P<number>[0-9a-f]{16})\.tmp")
# An empty file beside the journal. A copy that lacks it has left out the tickets, too.
CANARY: Final = "canary.tmp"
BLOCK_BYTES: Final = 4096  # Each commit begins a block, so a torn one harms no earlier one.
_SERIAL_BITS: Final = 64 - TAG_BITS  # The low part of a ticket's number.

_FRAME: Final = struct.Struct(">QII")  # The generation, then the size and the CRC of the body.
_BODY: Final = struct.Struct(">QQI")  # As in `Commit`. The entries follow.
_ENTRY: Final = struct.Struct(">QqII")  # As in `Entry`, with the size of the bytes that follow.
COMMIT_HEADER_BYTES: Final = _FRAME.size + _BODY.size
ENTRY_HEADER_BYTES: Final = _ENTRY.size


class Entry(NamedTuple):
    """Bytes that were appended to a segment."""

    ticket: int
    base_offset: int
    position: int
    content: Buffer

    def end_offset(self) -> Offset:
        return max(header.end_offset for _, header in iterate_headers(self.content))


class Commit(NamedTuple):
    """What one flush of the journal has saved."""

    sequence: int
    first_needed: int  # The segments have all commits before this one on disk.
    journal_bytes: int
    entries: Iterable[Entry]


def journal_name(generation: int) -> str:
    return f"{generation:016x}.v{VERSION}"


def ticket_number(serial: int, topic_id: TopicId) -> int:
    """Return a number that ties a ticket to its topic. Those of release 0.5.0 are only serial."""
    tag = topic_id.int % (1 << TAG_BITS)
    return (tag << _SERIAL_BITS) + serial % (1 << _SERIAL_BITS)


def topic_tag_of(ticket: int) -> str:
    """Return the tag that a checkpoint has for the topic of this ticket."""
    return tag_of(uuid.UUID(int=ticket >> _SERIAL_BITS))


def ticket_name(number: int) -> str:
    """Every release removes a `.tmp` file when it opens the log, and so revokes the ticket."""
    return f"raftlog-journal-{number:016x}.tmp"


def encode(commit: Commit, generation: int) -> bytes:
    """Return a commit as whole blocks."""
    parts: list[Buffer] = [_BODY.pack(commit.sequence, commit.first_needed, commit.journal_bytes)]
    for ticket, base_offset, position, content in commit.entries:
        parts += (_ENTRY.pack(ticket, base_offset, position, len(content)), content)
    body = b"".join(parts)
    padding = bytes(-(_FRAME.size + len(body)) % BLOCK_BYTES)
    return b"".join((_FRAME.pack(generation, len(body), crc32(body)), body, padding))


def decode(blocks: memoryview, generation: int) -> Commit | None:
    """Return the commit that begins here, or None if there is no intact one.

    The generation is random, so no record can imitate a commit.
    """
    if len(blocks) < COMMIT_HEADER_BYTES:
        return None
    stated_generation, size_bytes, crc = _FRAME.unpack_from(blocks)
    body = blocks[_FRAME.size : _FRAME.size + size_bytes]
    if stated_generation != generation or size_bytes < _BODY.size or crc32(body) != crc:
        return None
    sequence, first_needed, journal_bytes = _BODY.unpack_from(body)
    return Commit(sequence, first_needed, journal_bytes, _entries(body[_BODY.size :]))


def _entries(rest: memoryview) -> Iterator[Entry]:
    while rest:
        ticket, base_offset, position, size_bytes = _ENTRY.unpack_from(rest)
        end = _ENTRY.size + size_bytes
        yield Entry(ticket, base_offset, position, rest[_ENTRY.size : end])
        rest = rest[end:]
