"""Recognizes a *repeat*: a batch that has the same keys as an earlier one.

A consumer commits the same partitions again and again, so most batches of a coordinator's log
differ from an earlier one only in their values. One call of `struct` extracts everything but the
values from a batch, and one dictionary lookup compares it. No code runs for each record.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import Final

from raftlog.base.protocol.batches import HEADER_BYTES

# The total size of the learned batches. This bounds the memory for a log that has no repeats.
LEARNED_BYTES_MAX: Final = 1024 * 1024
RUN_BATCHES_MIN: Final = 4  # After this many batches of one shape, more are likely to follow.
# The head of a batch is its length, its attributes, its number of records, and the sizes at the
# start of its first record. It suggests where the keys are.
_HEAD: Final = struct.Struct(">8xi9xh34x10s")
_LENGTH_AND_ATTRIBUTES: Final = (8, 9, 10, 11, 21, 22)  # The positions of their bytes.
# The outline of a batch is its number of records, and its records without their values and headers.
_OUTLINE_START: Final = HEADER_BYTES - 4

# A shape describes batches with the same head. Its fields are:
# - the layout that extracts the outline of a batch,
# - the size of a batch,
# - its number of records,
# - the positions that `learn` got, relative to the start of the batch,
# - the last repeat of each outline, or b"" if there was none yet.
type _Shape = tuple[struct.Struct, int, int, list[int], dict[bytes, bytes]]


class SameKeyBatches:
    """Keeps the last repeat of each batch that it has learned.

    A repeat supersedes all records of the earlier repeats, so only the last one has to be read.

    An outline has the size of each record and of each key. So a batch with a known outline has its
    keys in the same places.
    """

    def __init__(self) -> None:
        self._shapes: dict[tuple[int, int, bytes], _Shape] = {}
        self._learned_bytes = 0

    def learn(self, batches: bytes, start: int, ends: Sequence[int]) -> None:
        """Remember the uncompressed batch at `start`.

        `ends` has two positions for each record: the end of its key, and its own end.
        """
        if not _HEAD.size <= ends[-1] - start <= LEARNED_BYTES_MAX - self._learned_bytes:
            return
        self._learned_bytes += ends[-1] - start
        head = _HEAD.unpack_from(batches, start)
        places = [end - start for end in ends]
        if head not in self._shapes:
            # For each record, take the bytes up to the end of its key, and skip the rest.
            sizes = tuple(end - begin for begin, end in pairwise((_OUTLINE_START, *places)))
            fields = ("%ds%dx" * (len(ends) // 2)) % sizes
            self._shapes[head] = (
                struct.Struct(f"{_OUTLINE_START}x{fields}"),
                places[-1],
                len(ends) // 2,
                places,
                {},
            )
        layout, _, _, known_places, repeats = self._shapes[head]
        if places == known_places:
            repeats.setdefault(b"".join(layout.unpack_from(batches, start)), b"")

    def take(self, batches: bytes, position: int, *, records_min: int) -> tuple[bytes, int, int]:
        """Take the repeats from `position` on.

        Stop when they have `records_min` records, or at a batch that is not a repeat.

        Return the last batch that was taken, the position after it, and the number of records.
        """
        shapes = self._shapes
        batch = b""
        count = 0
        previous = None
        same_count = 0
        try:
            while count < records_min:
                shape = shapes.get(_HEAD.unpack_from(batches, position))
                if shape is None:
                    break
                layout, size_bytes, record_count, _, repeats = shape
                outline = b"".join(layout.unpack_from(batches, position))
                if outline not in repeats:
                    break
                same_count = same_count + 1 if shape is previous else 1
                previous = shape
                if same_count == RUN_BATCHES_MIN and record_count == 1:
                    batch, record_count = _take_run(
                        batches, position, shape, count_max=records_min - count
                    )
                    position += record_count * size_bytes
                else:
                    repeats[outline] = batch = batches[position : position + size_bytes]
                    position += size_bytes
                count += record_count
        except struct.error:
            pass  # No whole batch is left.
        return batch, position, count

    def last(self) -> bytes:
        """Return the last repeats, in the order of the log.

        A batch begins with its big-endian offset, so sorting the bytes sorts by offset.
        """
        return b"".join(
            sorted(batch for *_, repeats in self._shapes.values() for batch in repeats.values())
        )


def _take_run(batches: bytes, start: int, shape: _Shape, *, count_max: int) -> tuple[bytes, int]:
    """Take the repeat of one record at `start`, and those of the same shape that follow it.

    Return the last one, and their number.

    No Python code runs for a single batch, so each takes 0.1 µs instead of 0.4 µs.
    """
    layout, size_bytes, _, _, repeats = shape
    count = min(count_max, (len(batches) - start) // size_bytes)
    # End the run before the first batch with another length or other attributes. A column has the
    # byte at one position of each batch.
    for place in _LENGTH_AND_ATTRIBUTES:
        column = batches[start + place : start + count * size_bytes : size_bytes]
        if column != column[:1] * count:
            count -= len(column.lstrip(column[:1]))
    outlines = struct.unpack_from(layout.format * count, batches, start)
    count = len(list(takewhile(repeats.__contains__, outlines)))
    taken = struct.unpack_from(f"{size_bytes}s" * count, batches, start)
    repeats.update(zip(outlines, taken, strict=False))
    return taken[-1], count
