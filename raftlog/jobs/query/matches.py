"""Notices that a join or a filter no longer matches, although the query's fields still arrive.

The evidence is what this process has computed. The runtime keeps each gap in the job's reports.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.jobs.fields.watch import FIELDS_SHOWN_MAX
from raftlog.jobs.runtime.logged import LogOnly
from raftlog.pipeline.open_gaps import LAST_MS, as_gap
from raftlog.pipeline.problems import Cause, Problem
from raftlog.records.schemas.declared_types import Place
from raftlog.tables.columns import KEY, OF_RECORD, OFFSET, PARTITION
from raftlog.tables.formats.places import Places, values_at

from .live_table import LiveTable
from .query import Query
from .shares import RUN_MIN, Share, Span

ROWS: Final = ""  # In place of a column's name, it stands for the rows themselves.
KEPT_BYTES_MAX: Final = 8 * 2**20  # A larger backlog is judged only as a whole.
TRIALS_MAX: Final = 64  # In one check.
NEWEST_ROWS: Final = 256  # A view takes its trials from so many offsets of each partition.
TRIAL_TIME_SHARE: Final = 0.02  # Trials take at most this share of the time, on average.
TRIAL_S_MAX: Final = 0.25  # So much unused time is saved up for them.
SHORTFALL: Final = 0.75  # With less than this part of the usual hits, records are tried in parts.


@dataclass
class _Tally:
    """What the query has made of some records."""

    span: Span
    has_null_words: bool = False  # Fields arrive, but with a word such as n/a for a number.
    counts: Counter[str] = field(default_factory=Counter)  # By column, and for ROWS.
    hit_counts: Counter[str] = field(default_factory=Counter)
    filled: set[Place] = field(default_factory=set)  # The needed fields that had a value.

    def add(self, records: pa.Table, rows: pa.Table, needed: Places) -> None:
        self.counts[ROWS] += len(records)
        self.hit_counts[ROWS] += len(rows)
        self.filled.update(place for place in needed - self.filled if _has_value(records, place))
        names = set(records.column_names)
        for name, column in zip(rows.column_names, rows.columns, strict=True):
            # A field that is only passed on may be optional.
            is_absent = name in names and records[name].null_count and not self.has_null_words
            if name == KEY or not (is_absent or name in OF_RECORD):
                self.counts[name] += len(rows)
                self.hit_counts[name] += len(rows) - column.null_count


class MatchWatch:
    """Call `note` with the records of each step, and `check` when the query has caught up."""

    def __init__(self, query: Query, topic: str, warn: Callable[[str], None]) -> None:
        self.topic = topic
        self._query = query
        self._warn = warn
        self._shares: defaultdict[str, Share] = defaultdict(Share)
        self._optional: set[Place] = set()  # The query has had hits without these fields.
        self._open: dict[Span, Problem] = {}
        self._ended: deque[Problem] = deque(maxlen=FIELDS_SHOWN_MAX)
        self._table_ends: Mapping[int, int] = {}
        self._spare_s = TRIAL_S_MAX
        self._checked_s = time.monotonic()
        self.begin(frozenset())

    @property
    def problems(self) -> list[Problem]:
        return [*self._ended, *self._open.values()]

    def begin(self, needed: Places) -> None:
        """Drop the unchecked records. If one of the `needed` fields stops, that is another gap."""
        self._needed = needed
        self._tally: _Tally | None = None
        self._parts: list[tuple[pa.Table, np.ndarray]] = []
        self._size_bytes = 0
        self._has_null_words = False

    def note(
        self,
        records: pa.Table,
        times_ms: np.ndarray,
        rows: pa.Table | None,
        *,
        has_null_words: bool = False,
    ) -> None:
        """Take decoded records. With windows and in a view, no `rows` belong to them alone."""
        if not len(records) or not self._query.expects_matches(self.topic):
            return
        self._has_null_words |= has_null_words
        self._size_bytes += records.nbytes
        if self._size_bytes > KEPT_BYTES_MAX:
            self._parts = []
        self._parts.append((records, times_ms))
        if rows is not None:
            span = _span_of(records, times_ms)
            self._tally = self._tally or _Tally(span)
            self._tally.span = self._tally.span._replace(last_ms=span.last_ms)
            self._tally.has_null_words = self._has_null_words
            self._tally.add(records, rows, self._needed)

    def check_table(self, table: LiveTable) -> None:
        """Judge the newest rows of a view's table, unless the last trials took too long."""
        ends = table.position.offsets
        # Old rows show no usual share, because their partners may have arrived much later.
        self._table_ends = self._table_ends or ends
        is_due = ends != self._table_ends and self._spare_s > 0
        if is_due and self._query.expects_matches(self.topic):
            began_s = time.monotonic()
            starts = {
                number: max(self._table_ends.get(number, 0), end - NEWEST_ROWS)
                for number, end in ends.items()
            }
            records = table.rows_from(starts)
            self._table_ends = ends
            self.begin(table.needed_places())
            self.note(records, np.full(len(records), int(time.time() * 1000)), None)
            self._spare_s -= time.monotonic() - began_s
        self.check(ends)

    def check(self, ends: Mapping[int, int]) -> None:
        """Judge the noted records, which are before `ends`, and print each new gap."""
        now_s = time.monotonic()
        saved_s = TRIAL_TIME_SHARE * (now_s - self._checked_s)
        self._spare_s = min(TRIAL_S_MAX, self._spare_s + saved_s)
        self._checked_s = now_s
        for tally in self._tallies() if self._parts else ():
            self._count(tally)
            self._update_gaps(tally.span, ends)
        self.begin(self._needed)

    def _tallies(self) -> list[_Tally]:
        whole = self._tally
        if whole is None:
            return list(self._trials(is_single=True))
        # The matches may have stopped or returned in the middle of a backlog.
        if self._size_bytes <= KEPT_BYTES_MAX and self._falls_short(whole):
            parts = list(self._trials(is_single=False))
            if sum(each.counts[ROWS] for each in parts) == whole.counts[ROWS]:
                return parts
        return [whole]

    def _falls_short(self, tally: _Tally) -> bool:
        for name, count in tally.counts.items():
            expected = count * self._shares[name].usual
            if 0 < tally.hit_counts[name] <= min(SHORTFALL * expected, expected - RUN_MIN):
                return True
        return False

    def _trials(self, *, is_single: bool) -> Iterator[_Tally]:
        """Run the query over parts of the records, or over the first record of each part."""
        if self._spare_s <= 0:
            return
        records = pa.concat_tables(each for each, _ in self._parts)
        times_ms = np.concatenate([each for _, each in self._parts])
        by_time = np.argsort(times_ms, kind="stable")
        for indexes in np.array_split(by_time, min(TRIALS_MAX, len(by_time))):
            if is_single and self._spare_s <= 0:
                return
            began_s = time.monotonic()
            chosen = indexes[:1] if is_single else indexes
            part = records.take(chosen)
            rows = self._query.trial(self.topic, part)
            self._spare_s -= time.monotonic() - began_s
            if rows is not None:
                tally = _Tally(_span_of(part, times_ms[chosen]), self._has_null_words)
                tally.add(part, rows, self._needed)
                yield tally

    def _count(self, tally: _Tally) -> None:
        lacking = self._needed - tally.filled
        counts = +tally.counts
        if all(tally.hit_counts[name] for name in counts):
            self._optional |= lacking
        elif not (tally.has_null_words or lacking <= self._optional):
            return  # The rule for missing fields judges these records.
        for name, count in counts.items():
            self._shares[name].add(tally.span, count=count, hit_count=tally.hit_counts[name])

    def _update_gaps(self, latest: Span, ends: Mapping[int, int]) -> None:
        """The columns of one lookup stop at the same record, so they share a gap."""
        stopped: defaultdict[Span, list[str]] = defaultdict(list)
        for name, share in self._shares.items():
            if share.has_stopped and share.first_miss:
                stopped[share.first_miss].append(name)
        for first in self._open.keys() - stopped.keys():
            end = (
                latest.offset
                if latest.partition == first.partition
                else ends.get(first.partition, 0)
            )
            self._ended.append(_with_end(self._open.pop(first), end))
        for first in stopped.keys() - self._open.keys():
            self._open[first] = self._gap_of(first, stopped[first], len(ends))
            self._warn(LogOnly(self._open[first].detail))

    def _gap_of(self, first: Span, names: list[str], partition_count: int) -> Problem:
        topic = self.topic
        share = f"{self._shares[names[0]].usual:.0%}"
        figures: dict[str, int | str] = {"partition": first.partition, "offset": first.offset}
        if ROWS in names:
            detail = f"the query gave rows for {share} of the records, but gives none"
        else:
            figures["field"] = columns = ", ".join(names[:FIELDS_SHOWN_MAX])
            detail = f"{share} of the rows had a value in {columns}, but none has"
        detail += f" since about {topic}-{first.partition} at offset {first.offset}"
        if partition_count > 1:
            detail += ", and since the same time in the other partitions"
        now_ms = int(time.time() * 1000)
        since_ms = first.first_ms if 0 < first.first_ms < now_ms else now_ms
        problem = Problem(Cause.NO_MATCH, topic, detail, figures, since_ms)
        return as_gap(problem, first.partition, first.offset)


def _with_end(gap: Problem, end: int) -> Problem:
    figures = {**gap.figures, "end_offset": end, LAST_MS: int(time.time() * 1000)}
    return replace(gap, detail=f"{gap.detail}; that has ended near offset {end}", figures=figures)


def _span_of(records: pa.Table, times_ms: np.ndarray) -> Span:
    partition = records[PARTITION][0].as_py()
    return Span(partition, records[OFFSET][0].as_py(), int(times_ms.min()), int(times_ms.max()))


def _has_value(records: pa.Table, place: Place) -> bool:
    if place[0] in OF_RECORD or place[0] not in records.column_names:
        return False
    found = (values_at(chunk, place[1:]) for chunk in records[place[0]].chunks)
    return any(each.null_count < len(each) for each in found)
