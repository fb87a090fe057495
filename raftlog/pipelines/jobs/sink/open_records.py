"""Finds the bad records that a sink reports. The job's runtime leaves out the dismissed ones.

A record counts while the table of bad records has it for the present topic, with two exceptions:
- It is before `State.open_from`, so an earlier release has added it.
- bad_records/unresolved.py follows it, and has found it resolved.
An unresolved change event counts, whichever release has added it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.grouping import grouped
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.pipelines.job_state.bad_records import (
    BadRecords,
    RepairMode,
    count_of,
    offsets_from,
    table_id_of,
)
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.tables.columns import ERROR, OFFSET, PARTITION
from raftlog.pipelines.tables.declared import Wanted

from .bad_records.errors_table import REPLACED
from .bad_records.rows import REASONS_MAX, reasons_of, without_values
from .bad_records.unresolved import REASON_CHARS_MAX, RELOAD_S, UnresolvedRecords
from .output import Output
from .stores.store import TOPIC_ID

type Arrays = dict[int, Any]  # A sorted array of offsets for each partition.

COLUMNS: Final = [PARTITION, OFFSET, TOPIC_ID]
NO_OFFSETS: Final = np.empty(0, np.int64)
RELOAD_SHARE_MAX: Final = 0.02  # Reloading takes at most this share of the sink's time.


class OpenRecords:
    """The `problem` of one sink. A table without bad records is never read for it."""

    def __init__(self, output: Output, unresolved: UnresolvedRecords | None) -> None:
        self.problem: BadRecords | None = None
        self.is_counted = False  # True once `problem` includes the records of earlier runs.
        self._output = output
        self._unresolved = unresolved
        self._reasons: Counter[str] = Counter()  # The most frequent ones, without values.
        self._own: Arrays = {}
        self._stored: Arrays = {}  # Also the records whose offsets the topic has reused.
        # The topic id and the counts of the table of bad records that the arrays are for.
        self._known: tuple[str, int, int] | None = None
        self._reload_due_s = 0.0
        self._followed: set[tuple[int, int]] = set()  # The unresolved ones that `problem` has.

    def forget(self) -> None:
        """Call it when the tables are loaded again, because they may have been set back."""
        self._known = None

    def note_committed(self, bad: pa.Table) -> None:
        """Take the bad records of a commit, so that their table need not be read again."""
        if self._unresolved:
            self._unresolved.note_committed(bad)
        if not len(bad):
            return
        if self._known is not None:
            topic_id, bad_count, removed_count = self._known
            self._known = topic_id, bad_count + len(bad), removed_count
        self._add([bad.select([*COLUMNS, ERROR])])
        self._decide()

    def update(self) -> None:
        """Call it after `UnresolvedRecords.update`. Raises Unreachable."""
        output = self._output
        known = (output.cursor.topic_id, output.bad_count, output.removed_count)
        # The user may have deleted records, or made their table readable again.
        may_change = self.problem is not None or not self.is_counted
        is_due = may_change and time.monotonic() >= self._reload_due_s
        if known != self._known or is_due:
            self._reload()
            self._known = known
            self._decide()
        elif self._unresolved and self._unresolved.followed_ids() != self._followed:
            self._decide()

    def _reload(self) -> None:
        errors = self._output.errors
        started_s = time.monotonic()
        try:
            parts = errors.tables([*COLUMNS, ERROR]) if errors.state else ()
            self._add(parts, replaces=True)
            self.is_counted = True
        except Unreachable:
            raise
        except ClientError as error:  # That is no reason to hold back the good records.
            self._output.warn_once(f"earlier bad records can't be counted: {error}")
        duration_s = time.monotonic() - started_s
        self._reload_due_s = started_s + max(RELOAD_S, duration_s / RELOAD_SHARE_MAX)

    def _add(self, parts: Iterable[pa.Table], *, replaces: bool = False) -> None:
        topic_id = self._output.cursor.topic_id
        own: list[Arrays] = []
        reused: list[Arrays] = []
        reasons = Counter[str]() if replaces else self._reasons
        for rows in parts:
            if len(set(rows.column_names) - {ERROR}) < len(COLUMNS):
                raise ClientError(f"{self._output.errors.place} lacks one of {', '.join(COLUMNS)}")
            reasons += _reasons_in(rows, topic_id)
            rows = rows.select(range(len(COLUMNS)))
            own.append(_offsets_in(rows, topic_id))
            reused.append(_offsets_in(rows, REPLACED + topic_id))
        self._reasons = Counter(dict(reasons.most_common(REASONS_MAX)))
        self._own = _merged([{} if replaces else self._own, *own])
        self._stored = _merged([{} if replaces else self._stored, *own, *reused])

    def _decide(self) -> None:
        output = self._output
        starts = output.errors.state.open_from if output.errors.state else None
        found: Arrays = {} if starts is None else dict(offsets_from(self._own, starts))
        events: Arrays = {}
        if self._unresolved:
            self._followed = self._unresolved.followed_ids()
            event_ids = self._unresolved.event_ids()
            events = _arrays_of(event_ids)
            resolved_ids = self._unresolved.ever_followed - self._followed
            found = _merged([_without(found, _arrays_of(resolved_ids | event_ids)), events])
        if not count_of(found):
            self.problem = None
            return
        self.problem = BadRecords(
            Cause.BAD_RECORDS,
            output.store.place,
            (self._unresolved.reason if self._unresolved else None) or self._detail(found),
            {"records": count_of(found)},
            table_id=table_id_of(output.store.public_place, output.cursor.topic_id),
            stored=self._stored,
            unresolved=found,
            wrong=events,
            repair_mode=self._repair_mode(),
            source=output.cursor.topic.name,
        )

    def _detail(self, found: Arrays) -> str:
        number = min(number for number, each in found.items() if len(each))
        text = (
            f"it lacks {counted(count_of(found), 'record')}, which {self._output.errors.place} "
            f"has, such as {self._output.cursor.topic.name}-{number} at offset "
            f"{found[number][-1]}"
        )
        for reason, count in self._reasons.most_common(1):
            stored_count = count_of(self._own)
            share = "All" if count >= stored_count else f"{count:,} of the {stored_count:,}"
            text += f". {share} records there have this reason: {reason[:REASON_CHARS_MAX]}"
        return f"{text}. The column {ERROR} has the details"

    def _repair_mode(self) -> RepairMode:
        options = self._output.options
        others = (options.registry, options.group, options.stops_at_bad, options.partition_by)
        if any(others) or options.types.declaration != Wanted().declaration:
            return None
        return "upsert" if options.upserts else "append"


def _reasons_in(rows: pa.Table, topic_id: str) -> Counter[str]:
    counts = Counter[str]()
    if ERROR in rows.column_names:
        chosen = rows.filter(pc.equal(rows[TOPIC_ID], topic_id)).drop_null()
        for reason in reasons_of(chosen.rename_columns([*COLUMNS, ERROR])):
            counts[without_values(reason.text)] += reason.record_count
    return counts


def _offsets_in(rows: pa.Table, topic_id: str) -> Arrays:
    chosen = rows.filter(pc.equal(rows[TOPIC_ID], topic_id)).drop_null()
    partitions = chosen.column(0).to_numpy()  # Its name depends on the table's format.
    offsets = chosen[OFFSET].to_numpy()
    return {number: offsets[partitions == number] for number in np.unique(partitions).tolist()}


def _arrays_of(records: Iterable[tuple[int, int]]) -> Arrays:
    return {number: np.sort(offsets) for number, offsets in grouped(records).items()}


def _merged(parts: Iterable[Arrays]) -> Arrays:
    arrays = grouped(pair for part in parts for pair in part.items())
    # The stable sort takes linear time for offsets that are already in order.
    return {number: np.sort(np.concatenate(each), kind="stable") for number, each in arrays.items()}


def _without(offsets: Arrays, others: Arrays) -> Arrays:
    return {n: each[~np.isin(each, others.get(n, NO_OFFSETS))] for n, each in offsets.items()}
