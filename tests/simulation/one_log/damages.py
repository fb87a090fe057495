"""Each single damage that the files of a log can get."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.simulation.cluster.damage import harms, stored
from tests.simulation.cluster.damage.harms import CUT, FLIP, GONE, MISSING, Harm
from tests.simulation.cluster.damage.wounds import CHECKPOINTS, SIDE_FILES

# The field of a batch, the byte in it, and the bit.
FLIPS: Final = (
    ("base offset", -1, 0),
    ("base offset", -1, 2),
    ("base offset", 3, 0),
    ("length", -1, 3),
    ("leader epoch", -1, 0),
    ("crc", -1, 0),
)


@dataclass(frozen=True)
class Damage:
    path: str
    harm: Harm

    def __str__(self) -> str:
        return f"{stored.name_of(self.path)}: {self.harm}, bit {self.harm.bit}"

    @property
    def strikes_records(self) -> bool:
        return self.path.endswith(".log")

    def do(self, disk: MemoryFiles) -> None:
        self.harm.do(disk, self.path)


@dataclass(frozen=True)
class Leftovers:
    """The files of a first copy that a second one has not deleted, as with `rsync -a`."""

    files: Mapping[str, bytes] = field(repr=False)
    strikes_records = False

    def __str__(self) -> str:
        return f"leftovers {[stored.name_of(path).lstrip('0') for path in self.files]}"

    def do(self, disk: MemoryFiles) -> None:
        for path, content in self.files.items():
            disk.replace(path, content)


def damages_of(files: Mapping[str, bytes]) -> Iterator[Damage]:
    for path, content in files.items():
        if path.endswith(".log"):
            yield from (Damage(path, harm) for harm in _of_segment(content))
        elif content and path.endswith((*SIDE_FILES, *CHECKPOINTS)):
            middle = len(content) // 2
            yield Damage(path, Harm(MISSING, range(len(content))))
            yield Damage(path, Harm(CUT, range(middle, len(content))))
            yield Damage(path, Harm(FLIP, range(middle, middle + 1)))


def _of_segment(content: bytes) -> Iterator[Harm]:
    yield Harm(MISSING, range(len(content)))
    yield Harm(GONE, range(len(content)))
    for batch in stored.batches_in(content):
        yield Harm(CUT, range(batch.position, len(content)))
        yield Harm(CUT, range(batch.end_position - 1, len(content)))
        for name, byte, bit in FLIPS:
            position = batch.position + harms.FIELDS[name][byte]
            yield Harm(FLIP, range(position, position + 1), bit, name)
