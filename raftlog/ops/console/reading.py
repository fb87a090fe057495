"""Reads one page of records from several partitions, merged by their timestamps.

Each partition is read in steps of some offsets, from its newest or its oldest end. The next record
of the page is chosen once the next record of every partition is known, or the time is up.

The position of a page is a set of offsets, not a time. So the next page neither repeats nor skips a
record, even if the timestamps in a partition are out of order.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import OFFSET_MAX
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.single_fetch import Skipped, read_windows
from raftlog.clients.records.record_reader.ranges import Bounds
from raftlog.clients.records.record_reader.windows import STEP_GROWTH, Unread
from raftlog.clients.records.text.record_types import Consumed

# Offsets that are read at once from each partition. One more step costs more than a few records.
STEP_MIN: Final = 20
STEP_MAX: Final = 50_000
STEP_OF_SEARCH: Final = 1000
STEP_S: Final = 0.2
# A step that reads more is given up, and repeated with fewer offsets.
STEP_BYTES_MAX: Final = 32_000_000
PAGE_BYTES_MAX: Final = 16_000_000  # A page of whole records ends when it has so many.
# CPU time that a list without a filter may spend on decoding. Later records are decoded when the
# user opens them.
DECODING_S_MAX: Final = 2.0
NOT_DECODED: Final = "open it to decode it: the records of this page take too long"


class Found(NamedTuple):
    """The records of a page.

    `rest` has the offset range that is left for later pages in each partition. `searched` counts
    all records that were read, and `size_bytes` only those of the page.
    """

    records: list[Consumed]
    rest: dict[TopicPartition, tuple[int, int]]
    searched: int
    size_bytes: int

    @property
    def is_complete(self) -> bool:
        return all(start >= end for start, end in self.rest.values())


class Lane(Unread):
    """One partition: its unread offsets, and the records that are read but not on the page yet."""

    def __init__(self, start: int, end: int, *, is_newest_first: bool) -> None:
        super().__init__(start, end, is_newest_first=is_newest_first)
        self.found: deque[Consumed] = deque()

    @property
    def is_waiting(self) -> bool:
        """True if more offsets must be read before the partition's next record is known."""
        return not self.found and self.start < self.end

    def order(self) -> tuple[int, int]:
        """Return the sort key of the next record. The lane with the greatest key comes first."""
        record = self.found[0]
        time_ms = record.timestamp_ms or 0
        if self.is_newest_first:
            return time_ms, record.partition
        return -time_ms, -record.partition

    def rest(self) -> tuple[int, int]:
        """Return the offset range that is left, including records that are not on the page."""
        if not self.found:
            return self.start, self.end
        next_offset = self.found[0].offset
        if self.is_newest_first:
            return self.start, next_offset + 1
        return next_offset, self.end


class _Preparer:
    """Decodes, filters and shortens the records of one page, and limits the time for decoding."""

    def __init__(
        self,
        *,
        times_ms: range | None,
        is_wanted: Callable[[Consumed], bool] | None,
        decode: Callable[[Consumed], Consumed] | None,
        shorten: Callable[[Consumed], Consumed] | None,
    ) -> None:
        self._times_ms = times_ms
        self._is_wanted = is_wanted
        self._decode = decode
        self._shorten = shorten
        self._decoding_s = 0.0

    def prepare(self, record: Consumed) -> Consumed | None:
        """Return the record as the page keeps it, or None if the filter rejects it."""
        if self._times_ms is not None and (
            record.timestamp_ms is None or record.timestamp_ms not in self._times_ms
        ):
            return None

        # A filter and a page of whole records need every record decoded.
        may_skip_decoding = self._is_wanted is None and self._shorten is not None
        if may_skip_decoding and self._decoding_s > DECODING_S_MAX:
            record = record._replace(value_problem=NOT_DECODED)
        elif self._decode is not None:
            started_s = time.thread_time()
            record = self._decode(record)
            self._decoding_s += time.thread_time() - started_s

        if self._is_wanted is not None and not self._is_wanted(record):
            return None
        return record if self._shorten is None else self._shorten(record)


def read_page(
    session: Session,
    bounds: Bounds,
    *,
    count: int,
    is_newest_first: bool,
    times_ms: range | None = None,
    is_wanted: Callable[[Consumed], bool] | None = None,
    decode: Callable[[Consumed], Consumed] | None = None,
    shorten: Callable[[Consumed], Consumed] | None = None,
    is_committed: bool = False,
    on_skipped: Callable[[Skipped], object] | None = None,
    seconds: float,
    may_exceed: bool = False,
) -> Found:
    """Read the first `count` wanted records within `bounds` whose timestamps are in `times_ms`.

    After `seconds`, it returns what it has found. `decode` converts a record before the filter sees
    it. `shorten` converts it before it is kept, because large records would fill the memory. With
    `on_skipped`, damaged records are reported to it and skipped. With `may_exceed`, the page also
    gets the following records that were read anyway. Raises ClientError.
    """
    deadline_s = time.monotonic() + seconds
    step = max(STEP_MIN, 2 * count // max(len(bounds), 1)) if is_wanted is None else STEP_OF_SEARCH
    lanes = {
        key: Lane(start, end, is_newest_first=is_newest_first)
        for key, (start, end) in bounds.items()
    }
    records: list[Consumed] = []
    searched = 0
    page_bytes = 0
    step_max = STEP_MAX
    prepare = _Preparer(
        times_ms=times_ms, is_wanted=is_wanted, decode=decode, shorten=shorten
    ).prepare

    with Brokers(session) as brokers:
        while (len(records) < count or may_exceed) and page_bytes < PAGE_BYTES_MAX:
            waiting = {key: lane for key, lane in lanes.items() if lane.is_waiting}
            if waiting and len(records) >= count:
                break
            started_s = time.monotonic()
            # If all steps so far were too large, continue past the deadline to make progress.
            must_retry = step_max < STEP_MAX and not searched
            if waiting and (started_s < deadline_s or must_retry):
                read = read_step(
                    brokers,
                    waiting,
                    step,
                    prepare,
                    is_committed=is_committed,
                    on_skipped=on_skipped,
                )
                if read is None:
                    step = step_max = max(1, step // STEP_GROWTH**2)
                else:
                    searched += read
                    step = min(next_step(step, seconds=time.monotonic() - started_s), step_max)
                continue

            ready = [lane for lane in lanes.values() if lane.found]
            if not ready:
                break
            # Which lanes wait and which are ready changes only when one of them runs empty.
            while page_bytes < PAGE_BYTES_MAX:
                found = (max(ready, key=Lane.order) if len(ready) > 1 else ready[0]).found
                records.append(found.popleft())
                page_bytes += size_of(records[-1])
                if not found or len(records) == count:
                    break
    return Found(records, {key: lane.rest() for key, lane in lanes.items()}, searched, page_bytes)


def read_step(
    brokers: Brokers,
    lanes: Mapping[TopicPartition, Lane],
    step: int,
    prepare: Callable[[Consumed], Consumed | None],
    *,
    is_committed: bool,
    on_skipped: Callable[[Skipped], object] | None,
) -> int | None:
    """Read the next offsets of some lanes.

    Return the number of records, or None if they are too large and nothing has changed.
    """
    before = {key: (lane.start, lane.end) for key, lane in lanes.items()}
    # A plain pair equals a TopicPartition, and is faster to create for each record.
    lanes_by_place: Mapping[tuple[str, int], Lane] = dict(lanes.items())
    count = 0
    size_bytes = 0
    windows = {key: lane.next_window(step) for key, lane in lanes.items()}
    for record in read_windows(brokers, windows, is_committed=is_committed, on_skipped=on_skipped):
        count += 1
        size_bytes += size_of(record)
        # Undo the step. A step of one offset can't shrink, so it is always accepted.
        if size_bytes > STEP_BYTES_MAX and step > 1:
            for key, lane in lanes.items():
                lane.start, lane.end = before[key]
                lane.found.clear()
            return None
        if (shown := prepare(record)) is not None:
            lane = lanes_by_place[record.topic, record.partition]
            if lane.is_newest_first:
                lane.found.appendleft(shown)
            else:
                lane.found.append(shown)
    return count


def next_step(step: int, *, seconds: float) -> int:
    """Grow the step after a fast read and shrink it after a slow one, to meet the deadline."""
    if seconds < STEP_S:
        return min(step * STEP_GROWTH, STEP_MAX)
    return max(step // 2, STEP_MIN) if seconds > 2 * STEP_S else step


def size_of(record: Consumed) -> int:
    size_bytes = len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers:  # `sum` is slow for the many records without headers.
        size_bytes += len(name) + len(value or b"")
    return size_bytes


def encode_offsets(offsets: Mapping[TopicPartition, int]) -> str:
    """Encode offsets for a URL, such as `0.1200-3.17` for partitions 0 and 3."""
    return "-".join(f"{key.partition}.{offset}" for key, offset in sorted(offsets.items()))


def decode_offsets(text: str) -> dict[int, int]:
    """Parse the result of `encode_offsets`. Raises ValueError."""
    pairs = (part.split(".") for part in text.split("-"))
    return {int(partition): min(int(offset), OFFSET_MAX) for partition, offset in pairs}
