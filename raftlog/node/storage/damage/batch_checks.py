"""Checks the batches of a read: their CRCs, and their offsets and epochs, which no CRC covers."""

from __future__ import annotations

from collections.abc import Generator, Iterator

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import NO_LEADER_EPOCH, Offset
from raftlog.base.protocol.batches import PREFIX_BYTES, BatchHeader, verify
from raftlog.node.core.log.epochs import NO_OFFSET, EpochCache
from raftlog.node.core.log.placeholders import is_missing
from raftlog.node.storage.damage.inspection import (
    BATCHES_PER_SLICE,
    MISSING_REASON,
    NEVER,
    has_known_epoch,
)


def ascending_batches(
    batches: Buffer, start_offset: Offset
) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Yield the batches of a read from `start_offset`, and check their CRCs and their order.

    Use this to iterate over a damaged log, which may have placeholders and unknown epochs. The
    checks ensure that a damaged length or offset can't make the caller loop or move backwards.

    Raises CorruptMessage, UnsupportedForMessageFormat.
    """
    view = memoryview(batches)
    position = 0
    next_offset = start_offset
    while position < len(view):
        header = verify(view, position)
        # The first batch may begin before `start_offset`, but it must reach that offset.
        first_new_offset = header.base_offset if position else header.last_offset
        if first_new_offset < next_offset:
            raise CorruptMessage(f"offset {header.base_offset} follows offset {next_offset - 1}")
        yield header, view[position : position + header.size_bytes]
        position += header.size_bytes
        next_offset = header.end_offset


class BatchCheck:
    """The check of one read. Each method raises CorruptMessage and UnsupportedForMessageFormat."""

    def __init__(self, batches: Buffer, start_offset: Offset, epochs: EpochCache) -> None:
        self.count = 0  # The number of batches that were checked.
        self.next_offset = start_offset
        # The first and the last place where a batch does not begin at the expected offset, each as
        # that offset and the batch's own. Only batches outside the read can confirm these.
        self.jumps: list[tuple[Offset, Offset]] = []
        self._view = memoryview(batches)
        self._position = 0
        self._epochs = epochs
        self._epoch = NO_LEADER_EPOCH  # The expected epoch of the batches below `_epoch_end`.
        self._epoch_end: Offset = NO_OFFSET

    @property
    def is_done(self) -> bool:
        return self._position >= len(self._view)

    def in_slices(self) -> Generator[None]:
        """Check all batches, and yield between slices so that other tasks can run."""
        self.advance(BATCHES_PER_SLICE)
        while not self.is_done:
            yield
            self.advance(BATCHES_PER_SLICE)

    def advance(self, count_max: int) -> None:
        """Check the next batches, at most `count_max`."""
        view = self._view
        for _ in range(count_max):
            if self._position >= len(view):
                return
            header = verify(view, self._position)
            if header.base_offset != self.next_offset:
                self._note_jump(header.base_offset)
            self.next_offset = header.base_offset + header.last_offset_delta + 1
            if header.leader_epoch != self._epoch or self.next_offset > self._epoch_end:
                self._check_epoch(header)
            if header.record_count == 0 and is_missing(header):
                raise CorruptMessage(MISSING_REASON)
            self._position += header.length + PREFIX_BYTES
            self.count += 1

    def _note_jump(self, base_offset: Offset) -> None:
        if base_offset < self.next_offset and self.count:
            raise CorruptMessage(f"offset {base_offset} follows offset {self.next_offset - 1}")
        self.jumps[1:] = [(self.next_offset, base_offset)]

    def _check_epoch(self, header: BatchHeader) -> None:
        if not has_known_epoch(header, self._epochs):
            raise CorruptMessage(
                f"the batch at offset {header.base_offset} has leader epoch {header.leader_epoch}"
            )
        later_starts = self._epochs.starts_between(header.last_offset, NEVER)
        self._epoch = header.leader_epoch
        self._epoch_end = later_starts[0] if later_starts else NEVER
