"""Chooses which of a connection's batches are opened, if their topic does not require it.

A producer with a bug usually writes all batches of a codec wrongly, so the first ones are opened.
Later, the work for each opened batch decides how much is skipped before the next. So the sample is
the same small share of the broker's work, whatever the batches look like.

Work is an estimate of the instructions of a node that is not compiled: see `scripts/bench quick`.
"""

from __future__ import annotations

from typing import Final

from raftlog.protocol.batches import COMPRESSION_MASK

FIRST_BATCHES: Final = 4  # For each codec.
# About 1,000 records. After a batch with more work, the remaining first batches are not opened.
FIRST_BATCH_WORK_MAX: Final = 7_000_000

BATCH_WORK: Final = 50_000
ITEM_WORK: Final = 7_000  # For a record or a record header.
BYTE_WORK: Final = (1, 30, 10, 10, 20)  # For a decompressed byte, by codec.

# Appending a batch costs as much as appending this many more bytes.
BATCH_OVERHEAD_BYTES: Final = 100_000
SKIPPED_BYTES_PER_WORK: Final = 400


class Sampler:
    """The state of one connection."""

    __slots__ = ("_is_suspect", "skip_bytes")

    def __init__(self) -> None:
        # By codec: how much to skip. -n means that n of the first batches are still to be opened.
        self.skip_bytes = [-FIRST_BATCHES] * (COMPRESSION_MASK + 1)
        self._is_suspect = False

    def skips(self, codec: int, size_bytes: int) -> bool:
        """Count a batch, and return True if it need not be opened.

        After False, no batch of the codec is skipped until `opened` is called.
        """
        left_bytes = self.skip_bytes[codec] - size_bytes - BATCH_OVERHEAD_BYTES
        if left_bytes >= 0:
            self.skip_bytes[codec] = left_bytes
            return True
        if self.skip_bytes[codec] > 0:
            self.skip_bytes[codec] = 0
        return False

    def opened(self, codec: int, work: int) -> None:
        """Note that a batch was opened and accepted."""
        if self.skip_bytes[codec] < -1 and work <= FIRST_BATCH_WORK_MAX:
            self.skip_bytes[codec] += 1
        elif not self._is_suspect:
            self.skip_bytes[codec] = work * SKIPPED_BYTES_PER_WORK

    def suspect(self) -> None:
        """Skip no more batches, because one was malformed."""
        self._is_suspect = True
        self.skip_bytes = [0] * len(self.skip_bytes)


def opening_work(codec: int, *, content_bytes: int, item_count: int) -> int:
    """Estimate the work for opening a batch with this many records and record headers."""
    return BATCH_WORK + content_bytes * BYTE_WORK[codec] + item_count * ITEM_WORK
