"""The ways in which a file of a disk in memory can be damaged."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.testing.simulation.memory_files import MemoryFiles

BLOCK_BYTES: Final = 128  # The files are small, so a block is, too.

# The position of the last byte of each field in a record batch.
BATCH_FIELDS: Final = {
    "base offset": 7,
    "length": 11,
    "leader epoch": 15,
    "magic": 16,
    "crc": 20,
    "attributes": 22,
    "last offset delta": 26,
    "base timestamp": 34,
    "max timestamp": 42,
    "producer id": 50,
    "producer epoch": 52,
    "sequence": 56,
    "record count": 60,
    "records": 64,
}
_TEXT_FIELD: Final = re.compile(rb'([\w.]+)"?[:=] ?["\[{]*(.)')


def batch_positions(content: bytes) -> list[int]:
    positions = []
    position = 0
    while position < len(content):
        positions.append(position)
        position += 12 + int.from_bytes(content[position + 8 : position + 12])
    return positions


def has_batches(path: str) -> bool:
    return path.endswith((".log", ".checkpoint"))


def field_positions(path: str, content: bytes) -> dict[str, int]:
    """Return a byte of each field: of the last batch, or of each value in a text file."""
    if has_batches(path):
        last = batch_positions(content)[-1]
        return {name: last + position for name, position in BATCH_FIELDS.items()}
    return {match[1].decode(): match.start(2) for match in _TEXT_FIELD.finditer(content)}


def flipped(content: bytes, position: int, bit: int = 0) -> bytes:
    return content[:position] + bytes([content[position] ^ 1 << bit]) + content[position + 1 :]


def zeroed(content: bytes, position: int) -> bytes:
    block = content[position : position + BLOCK_BYTES]
    return content[:position] + bytes(len(block)) + content[position + len(block) :]


@contextlib.contextmanager
def undisturbed(files: MemoryFiles) -> Iterator[None]:
    """Use a disk without its injected faults."""
    hook = files.on_operation
    files.on_operation = None
    try:
        yield
    finally:
        files.on_operation = hook


def overwrite(files: MemoryFiles, path: str, content: bytes) -> None:
    """Change a file in place, as the disk would. A node that has it open sees the change."""
    file = files.open(path)
    file.write_at(0, [content])
    file.truncate(len(content))
    file.sync()


def make_unreadable(files: MemoryFiles, path: str) -> None:
    """Let all reads of a file fail, until another file takes its place."""
    inode = files._names[path]
    hook = files.on_operation

    def fail(operation: str, used_path: str) -> None:
        if operation == "read" and files._names.get(used_path) is inode:
            raise StorageError(f"can't read {used_path}: Input/output error")
        if hook is not None:
            hook(operation, used_path)

    files.on_operation = fail
