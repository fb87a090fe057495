"""Reads one page of records: the newest or the oldest ones of some partitions that match a filter,
in the order of their times.

What is left on both sides of a page is told by offsets, so the next page neither repeats a record
nor leaves one out, also if the records of a partition are not in the order of their times.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from raftlog.admin.queries.offsets import OFFSET_MAX
from raftlog.client.brokers import Brokers
from raftlog.client.session import Session
from raftlog.ids import TopicPartition
from raftlog.records.fetching.single_fetch import Skipped, read_windows
from raftlog.records.reading.ranges import Bounds
from raftlog.records.reading.windows import STEP_GROWTH, Unread
from raftlog.records.text.lines import Consumed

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
    """The records of a page, and the offsets between which nothing was read or shown yet.

    `searched` counts all records that were read.
    """

    records: list[Consumed]
    rest: dict[TopicPartition, tuple[int, int]]
    searched: int

    @property
    def is_complete(self) -> bool:
        return all(start >= end for start, end in self.rest.values())


class Lane(Unread):
    """One partition: what was read of it and not taken yet, and which offsets are left."""

    def __init__(self, start: int, end: int, *, is_newest_first: bool) -> None:
        super().__init__(start, end, is_newest_first=is_newest_first)
        self.found: deque[Consumed] = deque()

    @property
    def is_waiting(self) -> bool:
        """True if its next record is not known."""
        return not self.found and self.start < self.end

    def order(self) -> tuple[int, int]:
        """The greater comes first."""
        time_ms = self.found[0].timestamp_ms or 0
        return (
            (time_ms, self.found[0].partition)
            if self.is_newest_first
            else (-time_ms, -self.found[0].partition)
        )

    def rest(self) -> tuple[int, int]:
        """The offsets that are left, with those of records that were read and not taken."""
        if not self.found:
            return self.start, self.end
        return (
            (self.start, self.found[0].offset + 1)
            if self.is_newest_first
            else (self.found[0].offset, self.end)
        )


def read_page(
    session: Session,
    bounds: Bounds,
    *,
    count: int,
    is_newest_first: bool,
    is_wanted: Callable[[Consumed], bool] | None = None,
    decode: Callable[[Consumed], Consumed] | None = None,
    shorten: Callable[[Consumed], Consumed] | None = None,
    is_committed: bool = False,
    on_skipped: Callable[[Skipped], object] | None = None,
    seconds: float,
) -> Found:
    """Read the first `count` wanted records between these offsets.

    Stops after some seconds with what was found. Raises ClientError.

    `decode` converts a record before it is looked at, and `shorten` before it is kept, because
    large records would fill the memory. With `on_skipped`, damaged records are reported to it and
    left out.
    """
    deadline_s = time.monotonic() + seconds
    step = max(STEP_MIN, 2 * count // max(len(bounds), 1)) if is_wanted is None else STEP_OF_SEARCH
    lanes = {
        key: Lane(start, end, is_newest_first=is_newest_first)
        for key, (start, end) in bounds.items()
    }
    records: list[Consumed] = []
    searched = page_bytes = 0
    decoding_s = 0.0
    step_max = STEP_MAX

    def kept(record: Consumed) -> Consumed | None:
        nonlocal decoding_s
        is_late = is_wanted is None and shorten is not None and decoding_s > DECODING_S_MAX
        shown = record._replace(value_problem=NOT_DECODED) if is_late else record
        if decode is not None and not is_late:
            decoding_s -= time.thread_time()
            shown = decode(record)
            decoding_s += time.thread_time()
        if is_wanted is not None and not is_wanted(shown):
            return None
        return shown if shorten is None else shorten(shown)

    with Brokers(session) as brokers:
        while len(records) < count and page_bytes < PAGE_BYTES_MAX:
            waiting = {key: lane for key, lane in lanes.items() if lane.is_waiting}
            started_s = time.monotonic()
            if waiting and (started_s < deadline_s or (step_max < STEP_MAX and not searched)):
                read = read_step(
                    brokers, waiting, step, kept, is_committed=is_committed, on_skipped=on_skipped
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
            records.append(max(ready, key=Lane.order).found.popleft())
            page_bytes += size_of(records[-1])
    return Found(records, {key: lane.rest() for key, lane in lanes.items()}, searched)


def read_step(
    brokers: Brokers,
    lanes: Mapping[TopicPartition, Lane],
    step: int,
    kept: Callable[[Consumed], Consumed | None],
    *,
    is_committed: bool,
    on_skipped: Callable[[Skipped], object] | None,
) -> int | None:
    """Read the next offsets of some lanes.

    Return the number of records, or None if they are too large and nothing has changed.
    """
    before = {key: (lane.start, lane.end) for key, lane in lanes.items()}
    count = size_bytes = 0
    windows = {key: lane.next_window(step) for key, lane in lanes.items()}
    for record in read_windows(brokers, windows, is_committed=is_committed, on_skipped=on_skipped):
        count += 1
        size_bytes += size_of(record)
        if size_bytes > STEP_BYTES_MAX and step > 1:
            for key, lane in lanes.items():
                lane.start, lane.end = before[key]
                lane.found.clear()
            return None
        if (shown := kept(record)) is not None:
            lane = lanes[TopicPartition(record.topic, record.partition)]
            (lane.found.appendleft if lane.is_newest_first else lane.found.append)(shown)
    return count


def next_step(step: int, *, seconds: float) -> int:
    """More offsets after a quick step, fewer after a slow one, so that a search can end in time."""
    if seconds < STEP_S:
        return min(step * STEP_GROWTH, STEP_MAX)
    return max(step // 2, STEP_MIN) if seconds > 2 * STEP_S else step


def size_of(record: Consumed) -> int:
    size_bytes = len(record.key or b"") + len(record.value or b"")
    return (
        size_bytes + sum(len(name) + len(value or b"") for name, value in record.headers)
        if record.headers
        else size_bytes
    )


def encode_offsets(offsets: Mapping[TopicPartition, int]) -> str:
    """Offsets as a part of an address: `0.1200-3.17`."""
    return "-".join(f"{key.partition}.{offset}" for key, offset in sorted(offsets.items()))


def decode_offsets(text: str) -> dict[int, int]:
    """Raises ValueError."""
    pairs = (part.split(".") for part in text.split("-"))
    return {int(partition): min(int(offset), OFFSET_MAX) for partition, offset in pairs}
