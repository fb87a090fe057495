"""Reads one page of records from several partitions, merged by their timestamps.

Each partition is read in steps of some offsets, from its newest or its oldest end. The next record
of the page is chosen once the next record of every partition is known. If the time is up
before that, the page is unfinished, and a later call continues it.

The position of a page is a set of offsets, not a time. So the next page neither repeats nor skips a
record, even if the timestamps in a partition are out of order.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import merge
from itertools import islice
from typing import Any, Final, NamedTuple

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

    `is_unfinished` is true if the time was up before the page was full. `unplaced` then has the
    wanted records before which an unread one may belong. They are a part of `rest`.
    """

    records: list[Consumed]
    rest: dict[TopicPartition, tuple[int, int]]
    searched: int
    size_bytes: int
    is_unfinished: bool = False
    unplaced: Sequence[Consumed] = ()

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
        time_ms, partition = _time_and_partition(self.found[0])
        return (time_ms, partition) if self.is_newest_first else (-time_ms, -partition)

    def keep(self, count: int) -> None:
        """Keep only the next `count` records in memory. The others count as unread again."""
        while len(self.found) > count:
            offset = self.found.pop().offset
            if self.is_newest_first:
                self.end = offset + 1
            else:
                self.start = offset

    def rest(self) -> tuple[int, int]:
        """Return the offset range that is left, including records that are not on the page."""
        if not self.found:
            return self.start, self.end
        next_offset = self.found[0].offset
        if self.is_newest_first:
            return self.start, next_offset + 1
        return next_offset, self.end


def _time_and_partition(record: Consumed) -> tuple[int, int]:
    return record.timestamp_ms or 0, record.partition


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


class PageReader:
    """Reads the first `count` wanted records within `bounds` whose timestamps are in `times_ms`.

    `decode` converts a record before the filter sees it. `shorten` converts it before it is kept,
    because large records would fill the memory. With `on_skipped`, damaged records are reported to
    it and skipped. With `may_exceed`, the page also gets the following records that were read
    anyway.
    """

    def __init__(
        self,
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
        may_exceed: bool = False,
    ) -> None:
        self._count = count
        self._is_newest_first = is_newest_first
        self._is_committed = is_committed
        self._on_skipped = on_skipped
        self._may_exceed = may_exceed
        self._prepare = _Preparer(
            times_ms=times_ms, is_wanted=is_wanted, decode=decode, shorten=shorten
        ).prepare
        self._lanes = {
            key: Lane(start, end, is_newest_first=is_newest_first)
            for key, (start, end) in bounds.items()
        }
        share = max(STEP_MIN, 2 * count // max(len(bounds), 1))
        self._step = share if is_wanted is None else STEP_OF_SEARCH
        self._step_max = STEP_MAX
        self._records: list[Consumed] = []
        self._searched = 0
        self._size_bytes = 0

    def read(self, session: Session, *, seconds: float, keeps_order: bool = True) -> Found:
        """Continue the page for about this time, and return all that it has so far.

        Without `keeps_order`, the records that have no place yet are added when the time is up.
        Raises ClientError. The page can be continued after that, too.
        """
        deadline_s = time.monotonic() + seconds
        has_advanced = False  # Each call makes progress, however slow the cluster is.
        with Brokers(session) as brokers:
            while self._has_room(may_exceed=self._may_exceed):
                waiting = {key: lane for key, lane in self._lanes.items() if lane.is_waiting}
                is_late = has_advanced and time.monotonic() >= deadline_s
                if waiting and not self._has_room():
                    break
                if waiting and not is_late:
                    has_advanced |= self._read_step(brokers, waiting)
                elif waiting and keeps_order:
                    return self._unfinished()
                elif not self._place_next():
                    break
        return self._found()

    def _has_room(self, *, may_exceed: bool = False) -> bool:
        is_short = may_exceed or len(self._records) < self._count
        return is_short and self._size_bytes < PAGE_BYTES_MAX

    def _read_step(self, brokers: Brokers, lanes: Mapping[TopicPartition, Lane]) -> bool:
        """Read the next offsets of some lanes. Return False if the step was too large."""
        started_s = time.monotonic()
        before = {key: (lane.start, lane.end) for key, lane in lanes.items()}
        windows = {key: lane.next_window(self._step) for key, lane in lanes.items()}
        records = read_windows(
            brokers, windows, is_committed=self._is_committed, on_skipped=self._on_skipped
        )
        count = None
        try:
            count = self._fill(lanes, records)
        finally:
            if count is None:  # Undo the step, also after an error.
                for key, lane in lanes.items():
                    lane.start, lane.end = before[key]
                    lane.found.clear()

        if count is None:
            self._step = self._step_max = max(1, self._step // STEP_GROWTH**2)
            return False
        self._searched += count
        took_s = time.monotonic() - started_s
        self._step = min(next_step(self._step, seconds=took_s), self._step_max)
        return True

    def _fill(
        self, lanes: Mapping[TopicPartition, Lane], records: Iterable[Consumed]
    ) -> int | None:
        """Give each lane its wanted records. Return how many were read, or None if too large."""
        # A plain pair equals a TopicPartition, and is faster to create for each record.
        lanes_by_place: Mapping[tuple[str, int], Lane] = dict(lanes.items())
        prepare = self._prepare
        count = 0
        size_bytes = 0
        for record in records:
            count += 1
            size_bytes += size_of(record)
            # A step of one offset can't shrink, so it is always accepted.
            if size_bytes > STEP_BYTES_MAX and self._step > 1:
                return None
            if (shown := prepare(record)) is not None:
                lane = lanes_by_place[record.topic, record.partition]
                if lane.is_newest_first:
                    lane.found.appendleft(shown)
                else:
                    lane.found.append(shown)
        return count

    def _place_next(self) -> bool:
        """Move records to the page until a lane runs empty. Return False if no lane has any."""
        ready = [lane for lane in self._lanes.values() if lane.found]
        records = self._records
        while ready and self._size_bytes < PAGE_BYTES_MAX:
            found = (max(ready, key=Lane.order) if len(ready) > 1 else ready[0]).found
            records.append(found.popleft())
            self._size_bytes += size_of(records[-1])
            if not found or len(records) == self._count:
                break
        return bool(ready)

    def _unfinished(self) -> Found:
        room = self._count - len(self._records)
        for lane in self._lanes.values():
            lane.keep(room)
        waiting = (lane.found for lane in self._lanes.values())
        merged = merge(*waiting, key=_time_and_partition, reverse=self._is_newest_first)
        return self._found()._replace(is_unfinished=True, unplaced=list(islice(merged, room)))

    def _found(self) -> Found:
        rest = {key: lane.rest() for key, lane in self._lanes.items()}
        return Found(list(self._records), rest, self._searched, self._size_bytes)


def read_page(session: Session, bounds: Bounds, *, seconds: float, **options: Any) -> Found:
    """Read a page that is not continued, with the options of `PageReader`.

    If the time is too short, the records may be out of order. Raises ClientError.
    """
    return PageReader(bounds, **options).read(session, seconds=seconds, keeps_order=False)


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
