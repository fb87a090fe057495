"""The records of one partition that a member of a share group has acquired, and the acknowledgements for them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftlog.client.errors import ClientError
from raftlog.ids import TopicPartition

from .text import Consumed
from .unpacking import Batches

GAP: Final = 0  # Types of acknowledgements. A gap is an offset without a record.
ACCEPTED: Final = 1
RELEASED: Final = 2
REJECTED: Final = 3


@dataclass(slots=True)
class Run:
    """Consecutive records that were handled, or that could not be read."""

    first: int
    end: int
    is_handled: bool


class Acquired:
    """`ranges` has the first offset and the end of each acquired range, in order. The batches may also have records of other members."""

    def __init__(self, key: TopicPartition, data: bytes, ranges: Sequence[tuple[int, int]]) -> None:
        self.problem: ClientError | None = None  # That of the first batch that could not be read.
        self._batches, self._ranges = Batches(key, data, ranges[0][0]), ranges
        self._runs: list[list[Run]] = [[] for _ in ranges]
        self._index = 0  # The range of the current record.
        self._unread = ranges[0][0]  # Offsets before this one are in a run, or have no record.

    def records(self) -> Iterator[Consumed]:
        """Yield the records. Call `handled` for each before the next one.

        A batch that can't be read is left out. The records after it would otherwise use up their deliveries with it.
        """
        batches, ranges = self._batches, self._ranges
        while True:
            try:
                for record in batches.checked(ranges[-1][1]):
                    while record.offset >= ranges[self._index][1]:
                        self._index += 1
                    if record.offset >= ranges[self._index][0]:
                        yield record
            except ClientError as error:
                self.problem = self.problem or ClientError(*error.args)  # The traceback would keep the unpacked bytes.
                if batches.end_offset <= batches.offset:  # Its end is not known.
                    return
                for (first, end), runs in zip(ranges, self._runs, strict=True):
                    if (first := max(first, batches.offset, self._unread)) < (end := min(end, batches.end_offset)):
                        runs.append(Run(first, end, is_handled=False))
                batches.offset = batches.end_offset
            else:
                self._unread = ranges[-1][1]
                return

    def handled(self, record: Consumed) -> None:
        runs, self._unread = self._runs[self._index], record.offset + 1
        if runs and runs[-1].end == record.offset and runs[-1].is_handled:
            runs[-1].end += 1
        else:
            runs.append(Run(record.offset, record.offset + 1, is_handled=True))

    def acknowledgements(self, kind: int) -> list[dict[str, Any]]:
        """Return the batches of a ShareAcknowledge: `kind` for the handled records, and a release for the others."""
        found = []
        for (at, end), runs in zip(self._ranges, self._runs, strict=True):
            for run in runs:
                found += [(at, run.first, GAP), (run.first, at := run.end, kind if run.is_handled else RELEASED)]
            unread = min(max(self._unread, at), end)
            found += [(at, unread, GAP), (unread, end, RELEASED)]
        return [{"first_offset": first, "last_offset": end - 1, "acknowledge_types": [kind]} for first, end, kind in found if first < end]
