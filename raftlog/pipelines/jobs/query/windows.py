"""Computes each window that has new records again, from all its records.

Those of recent windows are in memory, and the others are read again. A window that retention has
cut is never computed again, because a smaller total would replace the right one.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.base.text.display import counted, iso_time, size_text
from raftlog.clients.records.librdkafka_producer.expiry import LIKELY_SECONDS
from raftlog.pipelines.job_state.open_gaps import GAPS_MAX, as_gap
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.columns import OFFSET, PARTITION, TIMESTAMP_TYPE
from raftlog.pipelines.tables.scan import Offsets, Scanner, Topic

from .grid import Grid
from .options import WINDOW_START, Options
from .output import Firsts, Output, Reasons
from .query import Earlier, Query, empty_table
from .retention import deleted_until_ms
from .source import Source
from .window_index import WindowIndex, by_window

# Beside the open window, those that were used last stay up to this size. It grows with each window
# that is read again, up to --memory. So only a query with late records holds many old windows.
CACHE_BYTES: Final = 24 * 2**20
CACHED_MIN: Final = 2  # Around its end, a window and the next one both get records.
WINDOW_BYTES_MIN: Final = 8192  # The Python objects of a window.
READ_OFFSETS_MAX: Final = 500_000  # The limit for windows that are read again together.
PARTS_MAX: Final = 32  # DuckDB is slow with many small parts.


@dataclass
class _Window:
    parts: list[pa.Table] = field(default_factory=list)
    firsts: dict[int, int] = field(default_factory=dict)
    failures: Reasons = field(default_factory=dict)  # The records that the last run left out.
    size_bytes: int = WINDOW_BYTES_MIN
    output_bytes: int = 0


class Windows:
    """A step calls `add` for its records, and then `compute`. All methods raise ClientError."""

    def __init__(
        self,
        client: TableClient,
        scanner: Scanner,
        source: Source,
        query: Query,
        output: Output,
        options: Options,
        *,
        warn: Callable[[str], None],
        on_wait: Callable[[], None],
    ) -> None:
        assert options.window_ms is not None
        self.grid = Grid.of(options.window_ms, options.time_zone)
        self.redone: list[int] = []  # The windows of the last `redo` that the source has whole.
        self.gaps: dict[int, Problem] = {}  # The latest windows of 1970, by their starts.
        self._bytes_max = options.memory_bytes
        self._client = client
        self._scanner = scanner
        self._source = source
        self._query = query
        self._output = output
        self._warn = warn
        self._on_wait = on_wait
        self._index = WindowIndex(client, scanner, self.grid)
        self._cached: dict[int, _Window] = {}  # By their starts. The last one was used last.
        self._cached_bytes = 0
        self._cache_bytes_max = CACHE_BYTES
        self._open_ms = -1  # The newest window that has begun. It is never evicted.
        self._new: defaultdict[int, list[pa.Table]] = defaultdict(list)
        self._new |= {start_ms: [] for start_ms in output.windows_ahead}
        self._starts: Sequence[int] = ()  # The first offsets for which `_oldest_ms` holds.
        self._oldest_ms = -1

    def add(self, records: pa.Table, times_ms: np.ndarray) -> Reasons:
        """Take decoded records. Return those that belong to no window."""
        reasons: Reasons = {}
        for start_ms, rows in by_window(times_ms, self.grid):
            if start_ms < 0:
                reasons |= _all_of([records.take(rows)], "it has no timestamp, so it has no window")
            else:
                self._new[start_ms].append(records.take(rows))
        return reasons

    def redo(self, starts_ms: Sequence[int]) -> None:
        """Make the next step compute these windows, although they have no new records."""
        self.redone = list(starts_ms)
        self._new |= {start_ms: [] for start_ms in starts_ms}

    def redone_records(self) -> Iterator[pa.RecordBatch]:
        return (raw for _, raw in self._index.records(self.redone))

    def compute(self, topic: Topic, step: Offsets, batches: Sequence[pa.RecordBatch]) -> Reasons:
        """Give the output the rows of each window with new records, and return the bad records.

        The step has read `batches` at its offsets.
        """
        reasons: Reasons = {}
        for start_ms in sorted(self._new.keys() & self._cached.keys()):
            reasons |= self._compute(start_ms, self._uncache(start_ms))
        self._evict()
        if self._new:
            before = {n: range(topic.offsets[n].start, each.start) for n, each in step.items()}
            reasons |= self._compute_others(topic, topic._replace(offsets=before))
        self._index.add(batches, step)
        return reasons

    def _compute_others(self, topic: Topic, before: Topic) -> Reasons:
        """Compute the windows that are not in memory. `before` has the offsets of earlier steps."""
        reasons: Reasons = {}
        self._index.cover(before, min(self._new))
        for starts_ms in self._groups(sorted(self._new)):
            known = self._output.recall(starts_ms)
            windows = {}
            for start_ms in starts_ms:
                firsts = known.get(start_ms, {})
                # A change must not add the rows of a part of a window.
                is_unknown = not firsts and start_ms in self.redone
                if is_cut(firsts, topic) or (is_unknown and start_ms < self._deleted_until(topic)):
                    self.redone = [each for each in self.redone if each != start_ms]
                    problem = f"retention has deleted records of its window {iso_time(start_ms)}"
                    reasons |= _all_of(self._new.pop(start_ms), f"{problem}, whose rows stay")
                    self._output.forget(start_ms)
                else:
                    windows[start_ms] = _Window(firsts=dict(firsts))
            self._warn_of_oldest(topic, windows.keys() - known.keys())
            for start_ms, raw in self._index.records(windows):
                records, _, misfits = self._source.decode(raw)
                reasons |= misfits
                self._extend(start_ms, windows[start_ms], records)
                self._cache_bytes_max += records.nbytes
            for start_ms in list(windows):
                reasons |= self._compute(start_ms, windows.pop(start_ms))
                self._evict()
        return reasons

    def _groups(self, starts_ms: Sequence[int]) -> Iterator[list[int]]:
        """Yield the windows that are read together, which saves requests."""
        group: list[int] = []
        count = 0
        for start_ms in starts_ms:
            if group and count + self._index.offset_count(start_ms) > READ_OFFSETS_MAX:
                yield group
                group = []
                count = 0
            group.append(start_ms)
            count += self._index.offset_count(start_ms)
        yield group

    def _deleted_until(self, topic: Topic) -> int:
        starts = [each.start for each in topic.offsets.values()]
        if any(starts) and starts != self._starts:
            self._oldest_ms = deleted_until_ms(self._client, self._scanner, topic)
            self._starts = starts
        return self._oldest_ms

    def _warn_of_oldest(self, topic: Topic, starts_ms: Collection[int]) -> None:
        """Warn of old windows without rows. Nothing tells whether retention has cut them."""
        if doubtful := [each for each in starts_ms if each < self._deleted_until(topic)]:
            self._warn(
                f"retention has deleted records of {topic.name} up to about "
                f"{iso_time(self._oldest_ms)}, so the window {iso_time(max(doubtful))} and earlier "
                "ones may be incomplete"
            )

    def _extend(self, start_ms: int, window: _Window, records: pa.Table) -> None:
        window.parts.append(records)
        window.size_bytes += records.nbytes
        if window.size_bytes > self._bytes_max + WINDOW_BYTES_MIN:
            raise Obstacle(
                f"the records of the window {iso_time(start_ms)} need more than "
                f"{size_text(self._bytes_max)} of memory. Raise --memory to continue. Or compute "
                "shorter windows, and add those up with an ordinary query and --latest"
            )
        numbers, rows = np.unique(records[PARTITION].to_numpy(), return_index=True)
        firsts = dict(zip(numbers.tolist(), records[OFFSET].take(rows).to_pylist(), strict=True))
        window.firsts = earliest(window.firsts, firsts)

    def _compute(self, start_ms: int, window: _Window) -> Reasons:
        self._on_wait()
        earlier = Earlier(sum(map(len, window.parts)), window.failures)
        for records in self._new.pop(start_ms):
            self._extend(start_ms, window, records)
        records = pa.concat_tables(window.parts or [empty_table(self._source.schema)])
        if records.column(0).num_chunks > PARTS_MAX:
            records = records.combine_chunks()
        window.parts = [records]
        rows, window.failures = self._query.run(records, earlier)
        if start_ms in LIKELY_SECONDS and len(rows) and window.firsts:
            self._note_seconds(start_ms, window, len(records))

        start = pa.scalar(start_ms * 1000, TIMESTAMP_TYPE)
        rows = rows.add_column(0, WINDOW_START, pa.repeat(start, len(rows)))
        window.output_bytes = self._output.replace(start_ms, rows, window.firsts)
        self._cached[start_ms] = window
        if self._open_ms < start_ms <= time.time() * 1000:
            self._open_ms = start_ms
        self._cached_bytes += window.size_bytes + window.output_bytes
        return window.failures

    def _note_seconds(self, start_ms: int, window: _Window, count: int) -> None:
        """The gap follows from the window alone, so it keeps its id after a restart."""
        topic = self._query.topic
        partition, offset = min(window.firsts.items())
        detail = (
            f"a window of 1970 has {counted(count, 'record')}, the first of them "
            f"{topic}-{partition} at offset {offset}"
        )
        if not self.gaps:
            self._warn(LogOnly(f"{detail}; are the timestamps in seconds, not milliseconds?"))
        figures = {"records": count, "partition": partition, "offset": offset}
        problem = Problem(Cause.TIME_IN_SECONDS, topic, detail, figures)
        self.gaps[start_ms] = as_gap(problem, start_ms)
        if len(self.gaps) > GAPS_MAX:
            del self.gaps[min(self.gaps)]

    def _uncache(self, start_ms: int) -> _Window:
        window = self._cached.pop(start_ms)
        self._cached_bytes -= window.size_bytes + window.output_bytes
        return window

    def _evict(self) -> None:
        kept = self._cached.get(self._open_ms, _Window())
        bytes_max = min(
            self._cache_bytes_max + kept.size_bytes + kept.output_bytes, self._bytes_max
        )
        while self._cached_bytes > bytes_max and len(self._cached) > CACHED_MIN:
            start_ms = next(each for each in self._cached if each != self._open_ms)
            self._uncache(start_ms)
            self._output.forget(start_ms)


def earliest(one: Firsts, other: Firsts) -> dict[int, int]:
    return {**one, **{n: min(offset, one.get(n, offset)) for n, offset in other.items()}}


def is_cut(firsts: Mapping[int, int], topic: Topic) -> bool:
    return any(
        first < topic.offsets.get(number, range(0)).start for number, first in firsts.items()
    )


def _all_of(parts: Sequence[pa.Table], reason: str) -> Reasons:
    return {
        place: reason
        for part in parts
        for place in zip(part[PARTITION].to_pylist(), part[OFFSET].to_pylist(), strict=True)
    }
