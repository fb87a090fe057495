"""Tracks the records of one partition that a member of a share group has acquired.

Each acquired offset gets exactly one acknowledgement. A record that was handled gets the type that
the caller chooses. An offset without a record is a gap. All others are released, so that they are
delivered again: the records that were not reached, and those of a batch that can't be read.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import MAGIC_POSITION
from raftlog.base.protocol.letter_headers import NO_FAILURE, Failure
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.text.record_types import Consumed

GAP: Final = 0  # Types of acknowledgements. A gap is an offset without a record.
ACCEPTED: Final = 1
RELEASED: Final = 2
REJECTED: Final = 3
RENEWED: Final = 4
UNSTARTED: Final = -1  # Sent as RELEASED, with a flag that spares the attempt.
OFFSET_BYTES: Final = 8
LENGTH_END: Final = 12  # A batch begins with its offset and its length.


class Acknowledgement(NamedTuple):
    """Consecutive offsets with the same type of acknowledgement."""

    first: int
    end: int
    kind: int
    failure: Failure = NO_FAILURE


@dataclass(slots=True)
class Run:
    """Consecutive records that were handled, or that could not be read."""

    first: int
    end: int
    is_handled: bool


class Acquired:
    """The acquired records of one partition from one fetch.

    `ranges` has the first offset and the end of each acquired range, in order. The batches in
    `data` may also have records that other members have acquired.
    """

    def __init__(self, key: TopicPartition, data: bytes, ranges: Sequence[tuple[int, int]]) -> None:
        # The error of the first batch that could not be read.
        self.problem: ClientError | None = None
        self._key = key
        self._data = data
        self._ranges = ranges
        self._runs: list[list[Run]] = [[] for _ in ranges]
        self._index = 0  # The range of the current record.
        first_offset, _ = ranges[0]
        _, self._end_offset = ranges[-1]
        self._unread = first_offset  # Offsets before this one are in a run, or have no record.
        self._unacknowledged = first_offset

    def records(self) -> Iterator[Consumed]:
        """Yield the records. Call `handled` for each before the next one.

        A batch that can't be read is skipped, and its error is kept in `problem`. If reading
        stopped there, the records after it would be released each time, and use up their
        deliveries.
        """
        for data, end_offset in split_batches(self._data, self._end_offset):
            batches = Batches(self._key, data, self._unread)
            try:
                for record in batches.checked(self._end_offset):
                    first, end = self._ranges[self._index]
                    while record.offset >= end:
                        self._index += 1
                        first, end = self._ranges[self._index]
                    if record.offset >= first:
                        yield record
                if len(data) < _size_at(data, 0):
                    raise ClientError(
                        f"{self._key}: the batch at offset {self._unread} can't be read: "
                        "it is incomplete"
                    )
            except ClientError as error:
                self._note_unreadable(end_offset, error)
            self._unread = max(self._unread, end_offset)
        self._unread = self._end_offset

    def _note_unreadable(self, end_offset: int, error: ClientError) -> None:
        """Mark the acquired offsets that are unread before `end_offset` for release."""
        for (range_first, range_end), runs in zip(self._ranges, self._runs, strict=True):
            first = max(range_first, self._unread)
            end = min(range_end, end_offset)
            if first < end:
                runs.append(Run(first, end, is_handled=False))
                # Copy the error, because its traceback would keep the unpacked bytes in memory.
                self.problem = self.problem or ClientError(*error.args)

    def handled(self, record: Consumed) -> None:
        runs = self._runs[self._index]
        self._unread = record.offset + 1
        if runs and runs[-1].end == record.offset and runs[-1].is_handled:
            runs[-1].end += 1
        else:
            runs.append(Run(record.offset, record.offset + 1, is_handled=True))

    def hole_size(self) -> int:
        """If the acquired offsets had no record, return how many more are known to have none.

        Compaction leaves such holes.
        """
        end = self._end_offset
        if any(self._runs) or self._unread < end:
            return 0
        batches = Batches(self._key, self._data, end)
        try:
            following = next(batches.checked(), None)
        except ClientError:
            return 0
        return (batches.offset if following is None else following.offset) - end

    def renewals(self) -> list[Acknowledgement]:
        """Return what renews the locks of all offsets that are not acknowledged yet."""
        return self._until(self._end_offset, [(first, end, RENEWED) for first, end in self._ranges])

    def acknowledgements(self, kind: int, *, is_last: bool = True) -> list[Acknowledgement]:
        """Return the acknowledgements that no earlier call has returned.

        Handled records get the type `kind`. If `is_last`, those not reached are released.
        """
        found = []
        for (at, end), runs in zip(self._ranges, self._runs, strict=True):
            for run in runs:
                found.append((at, run.first, GAP))
                found.append((run.first, run.end, kind if run.is_handled else RELEASED))
                at = run.end
            unread = min(max(self._unread, at), end)
            found += [(at, unread, GAP), (unread, end, RELEASED)]
        end_offset = self._end_offset if is_last else self._unread
        new = self._until(end_offset, found)
        self._unacknowledged = end_offset
        return new

    def _until(self, end_offset: int, ranges: list[tuple[int, int, int]]) -> list[Acknowledgement]:
        """Cut the ranges to the unacknowledged offsets before `end_offset`."""
        cut = (
            Acknowledgement(max(first, self._unacknowledged), min(end, end_offset), kind)
            for first, end, kind in ranges
        )
        return [each for each in cut if each.first < each.end]


def _size_at(data: bytes, position: int) -> int:
    return LENGTH_END + int.from_bytes(data[position + OFFSET_BYTES : position + LENGTH_END])


def split_batches(data: bytes, end_offset: int) -> Iterator[tuple[bytes, int]]:
    """Yield each batch, and the offset of the next one.

    This reads only offsets and lengths, which the checksum does not cover. So it also works for a
    batch whose checksum is wrong.
    """
    position = 0
    while position < len(data):
        start = position
        position = position + _size_at(data, position)
        is_last = position + LENGTH_END > len(data)
        following = (
            end_offset if is_last else int.from_bytes(data[position : position + OFFSET_BYTES])
        )
        magic_at = position + MAGIC_POSITION
        if not is_last and data[magic_at : magic_at + 1] in (b"\0", b"\1"):
            # The next message has an old format, whose header has its last offset, not its first.
            following = int.from_bytes(data[start : start + OFFSET_BYTES]) + 1
        yield data[start:position], min(following, end_offset)
        if is_last:
            return
