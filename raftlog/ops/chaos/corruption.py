"""Damages committed batches in the files of one node, as a bad disk would.

The node may be running.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from itertools import cycle
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.batches import CRC_START, HEADER_BYTES, iterate_headers

from .cluster import stored_offsets

BLOCK_BYTES: Final = 4096


class Target(NamedTuple):
    """The committed batches at the start of a segment."""

    path: Path
    batches: list[range]  # Their positions in the file.
    is_whole_segment: bool  # The segment is closed, and all of it is committed.


def committed_segments(data: Path, topic: str) -> dict[str, list[Target]]:
    """Return the segments of each partition that have batches below the stored high watermark.

    Other replicas have these batches, too. Consumers have usually read them.
    """
    found = {}
    for name, high_watermark in stored_offsets(data / "replication-offset-checkpoint").items():
        if name.rpartition("-")[0] == topic:
            paths = sorted((data / name).glob("*.log"))
            targets = (_target(path, high_watermark, is_closed=path != paths[-1]) for path in paths)
            found[name] = [target for target in targets if target.batches]
    return {name: targets for name, targets in found.items() if targets}


def _target(path: Path, high_watermark: int, *, is_closed: bool) -> Target:
    try:
        headers = list(iterate_headers(path.read_bytes()))
    except OSError, RaftlogError:  # The node is changing the file.
        headers = []
    batches = [
        range(position, position + header.size_bytes)
        for position, header in headers
        if header.end_offset <= high_watermark
    ]
    return Target(path, batches, is_whole_segment=is_closed and len(batches) == len(headers))


def corrupt(segments: Mapping[str, list[Target]], rng: random.Random) -> list[str]:
    """Damage one segment of each partition, in varying ways. Return a line for each."""
    lines = []
    kinds = cycle(rng.sample(KINDS, len(KINDS)))
    for (name, targets), kind in zip(sorted(segments.items()), kinds, strict=False):
        whole = [target for target in targets if target.is_whole_segment]
        target = rng.choice(whole if whole and kind is _cut else targets)
        with target.path.open("r+b") as file:
            lines.append(f"{name}/{target.path.name}: {kind(file, target, rng)}")
    return lines


def _flip_in_records(file: BinaryIO, target: Target, rng: random.Random) -> str:
    batch = rng.choice(target.batches)
    position = rng.choice(batch[HEADER_BYTES:] or batch)
    _flip(file, position, rng)
    return f"flipped a bit in a record, at byte {position}"


def _flip_in_header(file: BinaryIO, target: Target, rng: random.Random) -> str:
    """Flip a bit in one of the header fields that the CRC does not cover."""
    position = rng.choice(rng.choice(target.batches)[:CRC_START])
    _flip(file, position, rng)
    return f"flipped a bit in a header, at byte {position}"


def _zero_block(file: BinaryIO, target: Target, rng: random.Random) -> str:
    end = target.batches[-1].stop
    position = rng.randrange(0, end, BLOCK_BYTES)
    file.seek(position)
    file.write(bytes(min(BLOCK_BYTES, end - position)))
    return f"zeroed the block at byte {position}"


def _cut(file: BinaryIO, target: Target, rng: random.Random) -> str:
    if not target.is_whole_segment:  # The rest of the file may be the only copy of new records.
        return _zero_block(file, target, rng)
    batch = rng.choice(target.batches)
    position = rng.choice((batch.start, rng.choice(batch)))
    file.truncate(position)
    return f"cut the file at byte {position}"


def _flip(file: BinaryIO, position: int, rng: random.Random) -> None:
    file.seek(position)
    (byte,) = file.read(1)
    file.seek(position)
    file.write(bytes([byte ^ (1 << rng.randrange(8))]))


KINDS: Final[tuple[Callable[[BinaryIO, Target, random.Random], str], ...]] = (
    _flip_in_records,
    _flip_in_header,
    _zero_block,
    _cut,
)
