"""The records of one partition that a member of a share group has acquired, and the
acknowledgements for them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftlog.client.errors import ClientError
from raftlog.ids import TopicPartition
from raftlog.protocol.batches import MAGIC_POSITION
from raftlog.records.fetching.unpacking import Batches
from raftlog.records.text.lines import Consumed

GAP: Final = 0  # Types of acknowledgements. A gap is an offset without a record.
ACCEPTED: Final = 1
RELEASED: Final = 2
REJECTED: Final = 3
OFFSET_BYTES: Final = 8
LENGTH_END: Final = 12  # A batch begins with its offset and its length.


@dataclass(slots=True)
class Run:
    """Consecutive records that were handled, or that could not be read."""

    first: int
    end: int
    is_handled: bool


class Acquired:
    """`ranges` has the first offset and the end of each acquired range, in order.

    The batches may also have records of other members.
    """

    def __init__(self, key: TopicPartition, data: bytes, ranges: Sequence[tuple[int, int]]) -> None:
        # The error of the first batch that could not be read.
        self.problem: ClientError | None = None
        self._key = key
        self._data = data
        self._ranges = ranges
        self._runs: list[list[Run]] = [[] for _ in ranges]
        self._index = 0  # The range of the current record.
        self._unread = ranges[0][0]  # Offsets before this one are in a run, or have no record.

    def records(self) -> Iterator[Consumed]:
        """Yield the records. Call `handled` for each before the next one.

        A batch that can't be read is left out. The records after it would otherwise use up their
        deliveries with it.
        """
        ranges = self._ranges
        for data, end_offset in _split(self._data, ranges[-1][1]):
            batches = Batches(self._key, data, self._unread)
            try:
                for record in batches.checked(ranges[-1][1]):
                    while record.offset >= ranges[self._index][1]:
                        self._index += 1
                    if record.offset >= ranges[self._index][0]:
                        yield record
                if len(data) < _size_at(data, 0):
                    raise ClientError(
                        f"{self._key}: the batch at offset {self._unread} can't be read: "
                        "it is incomplete"
                    )
            except ClientError as error:
                for (first, end), runs in zip(ranges, self._runs, strict=True):
                    if (first := max(first, self._unread)) < (end := min(end, end_offset)):
                        runs.append(Run(first, end, is_handled=False))
                        # The traceback would keep the unpacked bytes.
                        self.problem = self.problem or ClientError(*error.args)
            self._unread = max(self._unread, end_offset)
        self._unread = ranges[-1][1]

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
        if any(self._runs) or self._unread < (end := self._ranges[-1][1]):
            return 0
        batches = Batches(self._key, self._data, end)
        try:
            following = next(batches.checked(), None)
        except ClientError:
            return 0
        return (batches.offset if following is None else following.offset) - end

    def acknowledgements(self, kind: int) -> list[dict[str, Any]]:
        """Return the batches of a ShareAcknowledge: `kind` for the handled records, and a release
        for the others.
        """
        found = []
        for (at, end), runs in zip(self._ranges, self._runs, strict=True):
            for run in runs:
                found += [
                    (at, run.first, GAP),
                    (run.first, at := run.end, kind if run.is_handled else RELEASED),
                ]
            unread = min(max(self._unread, at), end)
            found += [(at, unread, GAP), (unread, end, RELEASED)]
        return [
            {"first_offset": first, "last_offset": end - 1, "acknowledge_types": [kind]}
            for first, end, kind in found
            if first < end
        ]


def _size_at(data: bytes, position: int) -> int:
    return LENGTH_END + int.from_bytes(data[position + OFFSET_BYTES : position + LENGTH_END])


def _split(data: bytes, end_offset: int) -> Iterator[tuple[bytes, int]]:
    """Yield each batch, and the offset of the next one.

    The checksum covers neither offset nor length, so they also serve for a damaged batch.
    """
    position = 0
    while position < len(data):
        start = position
        position = position + _size_at(data, position)
        is_last = position + LENGTH_END > len(data)
        following = (
            end_offset if is_last else int.from_bytes(data[position : position + OFFSET_BYTES])
        )
        if not is_last and data[position + MAGIC_POSITION : position + MAGIC_POSITION + 1] in (
            b"\0",
            b"\1",
        ):
            # An old format has the offset of its last record.
            following = int.from_bytes(data[start : start + OFFSET_BYTES]) + 1
        yield data[start:position], min(following, end_offset)
        if is_last:
            return
