"""Parses many byte strings at once, with numpy.

A malformed string raises no error. It is marked in `is_bad`, and its results are meaningless.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

LAST_SHIFT: Final = 63  # The tenth byte of a varint has only one bit.
LONG_BYTES_MIN: Final = 400  # Strings with a lower average size are copied faster by `take`.


class Cursor:
    """A position in each of several parts of `data`.

    The parts are in order, and do not overlap. `data` must not be empty.
    """

    def __init__(self, data: np.ndarray, starts: np.ndarray, ends: np.ndarray) -> None:
        self.data = data
        self.at = starts.astype(np.int64)
        self.ends = ends
        self.is_bad = np.zeros(len(starts), bool)
        self.passes = 1  # How often the loops around this cursor repeat what is read with it.

    @classmethod
    def over(cls, strings: pa.BinaryArray) -> Cursor:
        """Return a cursor at the start of each string. A null has no bytes."""
        _, offsets, data = strings.buffers()
        offsets = np.frombuffer(offsets, np.int32, len(strings) + 1, 4 * strings.offset)
        bounds = offsets.astype(np.int64)
        return cls(np.frombuffer(data or b"\0", np.uint8), bounds[:-1], bounds[1:])

    def __len__(self) -> int:
        return len(self.at)

    def among[T](self, indexes: np.ndarray, read: Callable[[Cursor], T], *, passes: int = 1) -> T:
        """Call `read` for only some of the strings. `passes` is how often the caller does so."""
        some = Cursor(self.data, self.at[indexes], self.ends[indexes])
        some.is_bad = self.is_bad[indexes]
        some.passes = self.passes * passes
        found = read(some)
        self.at[indexes] = some.at
        self.is_bad[indexes] = some.is_bad
        return found

    def numbers(self, allowed: range | None = None) -> np.ndarray:
        """Read a varint in zigzag encoding. One that is not `allowed` becomes 0."""
        byte = self.data.take(self.at, mode="clip")
        self.at += 1
        found = (byte & 0x7F).astype(np.uint64)
        longer = np.flatnonzero(byte > 0x7F)
        shift = 7
        while len(longer):
            byte = self.data.take(self.at[longer], mode="clip")
            self.at[longer] += 1
            found[longer] |= (byte & 0x7F).astype(np.uint64) << np.uint64(shift)
            if shift == LAST_SHIFT:
                self.is_bad[longer[byte > 1]] = True
                break
            longer = longer[byte > 0x7F]
            shift = shift + 7
        found = (found >> np.uint64(1)).view(np.int64) ^ -(found.view(np.int64) & 1)
        if allowed is not None:
            is_outside = (found < allowed.start) | (found >= allowed.stop)
            self.is_bad |= is_outside
            found[is_outside] = 0
        return found

    def fixed(self, size: int) -> np.ndarray:
        """Read a row of `size` bytes from each string."""
        found = self.data.take(self.at[:, None] + np.arange(size), mode="clip")
        self.at += size
        return found

    def skip(self, sizes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Skip `sizes` bytes. Return the starts and the sizes of what was skipped."""
        self.is_bad |= (sizes < 0) | (sizes > self.ends - self.at)
        starts = np.minimum(self.at, self.ends)
        sizes = np.where(self.is_bad, 0, sizes)
        self.at += sizes
        return starts, sizes

    def take(self, sizes: np.ndarray, is_null: np.ndarray | None = None) -> pa.BinaryArray:
        """Read `sizes` bytes from the strings."""
        starts, sizes = self.skip(sizes)
        # Lay an array over the data whose items alternate between the wanted bytes and the gaps.
        # Arrow can then copy the wanted bytes in one call, by taking every second item.
        bounds = np.full(2 * len(self) + 1, len(self.data), np.int32)
        bounds[:-1:2] = starts
        bounds[1::2] = starts + sizes
        has_nulls = is_null is not None and is_null.any()
        if not has_nulls and sizes.sum() > max(LONG_BYTES_MIN * len(self), len(self.data) // 2):
            return _without_gaps(self.data, bounds)
        with_gaps = pa.Array.from_buffers(
            pa.binary(), 2 * len(self), [None, pa.py_buffer(bounds), pa.py_buffer(self.data)]
        )
        return with_gaps.take(pa.array(np.arange(0, 2 * len(self), 2), mask=is_null))

    def strings(self) -> pa.StringArray:
        """Read a length, and then that many bytes of UTF-8."""
        found, wrong = as_text(self.take(self.numbers()))
        self.is_bad[wrong] = True
        return found.fill_null("") if wrong else found

    def is_complete(self) -> np.ndarray:
        """Return for each string whether it was as expected, and was read exactly to its end."""
        return ~self.is_bad & (self.at == self.ends)


def _without_gaps(data: np.ndarray, bounds: np.ndarray) -> pa.BinaryArray:
    """Copy every second part of `data`, beginning with the first.

    Arrow's `take` guesses the size of its result, and copies it again when it grows. A join
    computes the size first. For strings of 600 bytes, that takes 200 ns each instead of 350.
    """
    count = len(bounds) // 2
    validity = np.full(count // 4 + 1, 0b01010101, np.uint8)  # The gaps are nulls.
    buffers = [pa.py_buffer(each) for each in (validity, bounds, data)]
    with_gaps = pa.Array.from_buffers(pa.binary(), 2 * count, buffers)
    _, offsets, content = pc.binary_join_element_wise(with_gaps, b"").buffers()
    offsets = np.frombuffer(offsets, np.int32, len(bounds))[::2].copy()
    return pa.Array.from_buffers(pa.binary(), count, [None, pa.py_buffer(offsets), content])


def as_text(strings: pa.BinaryArray) -> tuple[pa.StringArray, list[int]]:
    """Return the bytes as text, and the indexes of those that are not UTF-8. These are null."""
    try:
        return strings.cast(pa.string()), []
    except pa.ArrowInvalid:
        found = strings.to_pylist()
    wrong = [
        index
        for index, data in enumerate(found)
        if data is not None and data.decode(errors="replace").encode() != data
    ]
    for index in wrong:
        found[index] = None
    return pa.array(found, pa.string()), wrong
