"""The cells of the sweep: each kind of file that a real directory has, with each kind of damage."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.base.protocol.batches import iterate_headers
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.simulation.damage.lived import COMPACTED, PLAIN, Disk

# The byte of each field of a batch in which a bit flips.
BATCH_FIELDS: Final = {
    "high base offset": 5,
    "low base offset": 7,
    "high length": 9,
    "low length": 11,
    "leader epoch": 15,
    "magic": 16,
    "crc": 19,
    "attributes": 22,
    "last offset delta": 26,
    "max timestamp": 39,
    "producer id": 50,
    "record count": 60,
    "records": 70,
}
ANY_FILE: Final = ("zeroed block", "cut", "emptied", "missing", "older", "read error")
# These belong to the quorum, and have a sweep of their own.
OF_THE_QUORUM: Final = re.compile(
    r"__cluster_metadata-0/|^(meta\.properties|raftlog-directory\.json|bootstrap\.checkpoint)$"
)


@dataclass(frozen=True)
class Cell:
    path: str  # Relative to the log directory.
    damage: str

    def __str__(self) -> str:
        return f"{self.path}: {self.damage}"


def cells_of(disk: Disk) -> Iterator[Cell]:
    """Yield the cells for the first, a middle and the last file of each kind."""
    kinds: dict[str, list[str]] = {}
    for path, content in sorted(disk.items()):
        relative = path.split("/", 2)[2]
        is_internal = "/" in relative and not relative.startswith((f"{PLAIN}/", f"{COMPACTED}/"))
        if content and not is_internal and not OF_THE_QUORUM.search(relative):
            kinds.setdefault(re.sub(r"\d{20}", "N", relative), []).append(relative)
    for paths in kinds.values():
        for path in dict.fromkeys((paths[0], paths[len(paths) // 2], paths[-1])):
            yield from (Cell(path, damage) for damage in _damages_of(path))


def _damages_of(path: str) -> list[str]:
    if path.endswith(".log"):
        return [
            *(
                f"{field} of the {which} batch"
                for field in BATCH_FIELDS
                for which in ("middle", "last")
            ),
            "cut between batches",
            *ANY_FILE,
        ]
    return [*(f"bit at {percent} %" for percent in (0, 20, 40, 60, 80, 95, 100)), *ANY_FILE]


def damage(files: MemoryFiles, directory: str, cell: Cell, older: Disk) -> range:
    """Damage the file in place, as a disk does.

    Return the positions of the bytes that are affected.
    """
    path = f"{directory}/{cell.path}"
    if not files.exists(path):
        return range(0)
    content = bytearray(files.read(path))
    whole = range(len(content))
    if cell.damage == "missing" or (cell.damage == "older" and path not in older):
        files.remove(path)
        return whole
    if cell.damage == "read error":
        _make_unreadable(files, path)
        return whole
    changed, positions = _changed(content, cell.damage, older.get(path, b""))
    inode = files._names[path]
    inode.content = bytearray(changed)
    inode.durable = bytearray(changed)
    return positions


def _changed(content: bytearray, kind: str, older: bytes) -> tuple[bytes, range]:
    size = len(content)
    if kind == "older":
        return older, range(len(older) if content.startswith(older) else 0, size)
    if kind in ("cut", "emptied", "cut between batches"):
        starts = (
            [position for position, _ in iterate_headers(content)]
            if kind == "cut between batches"
            else []
        )
        if starts:
            end = starts[len(starts) // 2]
        elif kind == "cut":
            end = size * 2 // 3
        else:
            end = 0
        return content[:end], range(end, size)
    if kind == "zeroed block":
        block = range(size // 3, min(size // 3 + 512, size))
        content[block.start : block.stop] = bytes(len(block))
        return content, block
    if kind.startswith("bit at"):
        position = (size - 1) * int(kind.split()[2]) // 100
    else:
        field, _, which = kind.removesuffix(" batch").partition(" of the ")
        starts = [position for position, _ in iterate_headers(content)]
        position = starts[-1 if which == "last" else len(starts) // 2] + BATCH_FIELDS[field]
    content[position] ^= 1
    return content, range(position, position + 1)


def _make_unreadable(files: MemoryFiles, path: str) -> None:
    """Let reads of this very file fail, until it is replaced or written again."""
    inode = files._names[path]
    content = bytes(inode.content)

    def on_operation(operation: str, used_path: str) -> None:
        if used_path == path and files._names.get(path) is inode:
            if operation == "read" and inode.content.startswith(content):
                raise StorageError(f"can't read {path}: Input/output error")
            if operation == "truncate":  # The disk then gives the file other blocks.
                files.on_operation = None

    files.on_operation = on_operation
