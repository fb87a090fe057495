"""Reads the files of a simulated disk, past its faults.

It knows Kafka's format, and shares no code with the nodes.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final, NamedTuple

from aiokafka.record.util import calc_crc32c

from raftlog.testing.simulation.memory_files import MemoryFiles, _Inode
from tests.simulation.cluster.operating.segments import CRC_END, HEADER, LENGTH_END

SEGMENT: Final = re.compile(r"\d{20}\.log")
MAGIC: Final = 2
# In a batch without records: they are missing, or given up.
PLACEHOLDER_TIMESTAMPS: Final = (-2, -3)


class Batch(NamedTuple):
    position: int
    start_offset: int
    end_offset: int
    content: bytes
    is_placeholder: bool

    @property
    def end_position(self) -> int:
        return self.position + len(self.content)


def batches_in(content: bytes) -> list[Batch]:
    """Return the batches up to the first one that is cut off or lacks its CRC."""
    batches = []
    position = 0
    while position + HEADER.size <= len(content):
        base_offset, length, _, magic, crc, _, delta, timestamp_ms, *_, count = HEADER.unpack_from(
            content, position
        )
        end = position + LENGTH_END + length
        if magic != MAGIC or not position + HEADER.size <= end <= len(content):
            break
        if calc_crc32c(content[position + CRC_END : end]) != crc:
            break
        is_placeholder = count == 0 and timestamp_ms in PLACEHOLDER_TIMESTAMPS
        batches.append(
            Batch(
                position,
                base_offset,
                base_offset + delta + 1,
                content[position:end],
                is_placeholder,
            )
        )
        position = end
    return batches


def size_of(batches: list[Batch]) -> int:
    return batches[-1].end_position if batches else 0


def is_dense(batches: list[Batch], offset: int) -> bool:
    """True if the first batch has `offset`, and each other one continues the one before it."""
    if batches and not batches[0].start_offset <= offset < batches[0].end_offset:
        return False
    return all(before.end_offset == after.start_offset for before, after in pairwise(batches))


def files_of(disk: MemoryFiles, partition: object) -> dict[str, _Inode]:
    """Return the files of a partition in any log directory, in the order of their paths."""
    middle = f"/{partition}/"
    return {
        path: disk._names[path] for path in sorted(path for path in disk._names if middle in path)
    }


def segments_of(disk: MemoryFiles, partition: object) -> dict[str, _Inode]:
    return {
        path: inode
        for path, inode in files_of(disk, partition).items()
        if SEGMENT.fullmatch(name_of(path))
    }


def name_of(path: str) -> str:
    return path.rpartition("/")[2]


def base_of(path: str) -> int:
    """Return the base offset of a segment's file."""
    return int(name_of(path).partition(".")[0])


def directory_of(path: str) -> str:
    """Return the log directory of a path."""
    return "/" + path.split("/")[1]


def checkpointed(disk: MemoryFiles, path: str, topic: str, partition: int) -> int:
    """Return the offset that a checkpoint has for a partition, or 0."""
    inode = disk._names.get(path)
    lines = bytes(inode.content).splitlines() if inode is not None else []
    for fields in map(bytes.split, lines):
        if (
            len(fields) == 3
            and fields[:2] == [topic.encode(), b"%d" % partition]
            and fields[2].isdigit()
        ):
            return int(fields[2])
    return 0
