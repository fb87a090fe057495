"""The ways in which a disk damages a file.

A harm is drawn first, so that its victims are known before it is done.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.simulation.cluster.damage.stored import Batch, size_of

FLIP: Final = "flipped bit"
ZEROS: Final = "zeroed block"
CUT: Final = "cut file"
MISSING: Final = "missing file"
UNREADABLE: Final = "unreadable block"
KINDS: Final = (FLIP, ZEROS, CUT, MISSING, UNREADABLE)
CHANGES: Final = (FLIP, ZEROS)  # A read succeeds, and returns wrong bytes.
GONE: Final = "loss of all files"  # Only a segment has several.

BLOCK_BYTES: Final = 128  # The segments are small, too.
HEADER_BYTES: Final = 61
RECORDS: Final = "records"
FIELDS: Final = {
    "base offset": range(8),
    "length": range(8, 12),
    "leader epoch": range(12, 16),
    "magic": range(16, 17),
    "crc": range(17, 21),
    "attributes": range(21, 23),
    "last offset delta": range(23, 27),
    "base timestamp": range(27, 35),
    "max timestamp": range(35, 43),
    "producer id": range(43, 51),
    "producer epoch": range(51, 53),
    "base sequence": range(53, 57),
    "record count": range(57, 61),
}
# Each field, and more often those that the CRC does not cover.
TARGETS: Final = (*FIELDS, *("base offset", "length", "leader epoch", RECORDS) * 3)
LOW_BYTE_SHARE: Final = 0.6  # A small change of a number is harder to notice.


@dataclass(frozen=True)
class Harm:
    kind: str
    positions: range
    bit: int = 0
    field: str = ""  # Of a batch, for a flipped bit.

    def __str__(self) -> str:
        where = f" in {self.field}" if self.field else ""
        return f"{self.kind}{where} at bytes {self.positions.start} to {self.positions.stop - 1}"

    def strikes(self, batch: Batch) -> bool:
        return batch.position < self.positions.stop and self.positions.start < batch.end_position

    def moves_inside_gap(self, batches: list[Batch], offsets: range) -> bool:
        """True if a batch of a segment with these offsets gets others, and keeps its order."""
        if self.field != "base offset":
            return False
        [place] = (place for place, batch in enumerate(batches) if self.strikes(batch))
        batch = batches[place]
        bytes_after = batch.position + FIELDS[self.field].stop - self.positions.stop
        start_offset = batch.start_offset ^ (1 << (8 * bytes_after + self.bit))
        end_offset = start_offset + batch.end_offset - batch.start_offset
        lowest = batches[place - 1].end_offset if place else offsets.start
        highest = offsets.stop if batch is batches[-1] else batches[place + 1].start_offset
        return lowest <= start_offset and end_offset <= highest

    def removed_paths(self, disk: MemoryFiles, path: str) -> list[str]:
        if self.kind == GONE:
            return [other for other in disk._names if other.rpartition(".")[0] + ".log" == path]
        return [path] if self.kind == MISSING else []

    def do(self, disk: MemoryFiles, path: str) -> None:
        """Damage the file, in the page cache and on the disk."""
        inode = disk._names[path]
        start = self.positions.start
        stop = self.positions.stop
        if self.kind in (MISSING, GONE):
            for removed in self.removed_paths(disk, path):
                disk._set_name(removed, None)
        elif self.kind == FLIP:
            inode.content[start] ^= 1 << self.bit
        elif self.kind == ZEROS:
            inode.content[start:stop] = bytes(stop - start)
        elif self.kind == CUT:
            del inode.content[start:]
        else:
            inode.unreadable = self.positions
        inode.writes.clear()
        inode.durable = bytearray(inode.content)
        inode.zero_copy_bytes = min(inode.zero_copy_bytes, start)
        write_back(disk, path.rpartition("/")[0], only_names=True)


def write_back(disk: MemoryFiles, directory: str, *, only_names: bool = False) -> None:
    """Bring a directory to disk, as the system may do at any time.

    No fault of the node strikes here.
    """
    hook = disk.on_operation
    disk.on_operation = None
    if only_names:
        disk.sync_directory(directory)
    else:
        disk.sync_tree(directory)
    disk.on_operation = hook


def flip_in(batch: Batch, field: str, rng: random.Random) -> Harm:
    places = FIELDS.get(field, range(HEADER_BYTES, len(batch.content))) or FIELDS["crc"]
    place = places[-1] if rng.random() < LOW_BYTE_SHARE else rng.choice(places)
    position = batch.position + place
    return Harm(FLIP, range(position, position + 1), rng.randrange(8), field)


def of_segment(batches: list[Batch], rng: random.Random) -> Harm:
    """Draw a harm for a segment with these batches."""
    kind = rng.choice((*KINDS, GONE, FLIP, FLIP, FLIP))
    batch = rng.choice((batches[0], batches[-1], rng.choice(batches), rng.choice(batches)))
    if kind == FLIP:
        return flip_in(batch, rng.choice(TARGETS), rng)
    if kind == CUT and rng.random() < 0.5:
        return Harm(CUT, range(batch.position, size_of(batches)))
    return of_file(size_of(batches), rng, kind=kind)


def of_file(size_bytes: int, rng: random.Random, *, kind: str = "") -> Harm:
    """Draw a harm for a file that is not empty."""
    kind = kind or rng.choice((*KINDS, FLIP))
    position = rng.randrange(size_bytes)
    if kind == FLIP:
        return Harm(FLIP, range(position, position + 1), rng.randrange(8))
    if kind == CUT:
        return Harm(CUT, range(position, size_bytes))
    if kind in (MISSING, GONE):
        return Harm(kind, range(size_bytes))
    start = position - position % BLOCK_BYTES
    if kind == UNREADABLE:
        # The whole block is bad, also behind the end of the file. An append to it writes it again.
        return Harm(UNREADABLE, range(start, start + BLOCK_BYTES))
    return Harm(kind, range(start, min(start + BLOCK_BYTES, size_bytes)))
