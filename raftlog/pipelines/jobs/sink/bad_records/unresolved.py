"""Finds the bad records that make a table with upserts differ from its source.

A bad record is unresolved until a later record of its key, a truncation or a repair resolves it, or
the user deletes it from the table of bad records. A record with a placeholder resolves nothing: it
may stand for a value that only the bad record had.

Only a database's change event makes the table wrong, because other topics have no source table to
equal. Their records are followed only if the sink tries them again. A record without a key belongs
to no row, and is left out.

Nothing is stored for this. A sink that starts reads its bad records, and then the topic from each
one until it is resolved.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.pipelines.tables.changes.change import DELETE, TRUNCATE, Change, RowId
from raftlog.pipelines.tables.changes.keyless import KeylessRows
from raftlog.pipelines.tables.changes.parsing import ChangeParser, are_events
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.columns import ERROR, OFFSET, PARTITION
from raftlog.pipelines.tables.scan import Scanner, Topic

from ..stores.store import TOPIC_ID, Store
from .rows import records_of
from .stored_reasons import depends_on_other_rows

RELOAD_S: Final = 60.0  # The sink notices this soon that the user has deleted bad records.
REASON_CHARS_MAX: Final = 300
KEY_CHARS_MAX: Final = 100


class _Bad(NamedTuple):
    offset: int
    timestamp_ms: int
    reason: str
    is_event: bool
    is_retried: bool  # True if the sink tries it again by itself.
    is_newest: bool = True  # False once a record with a placeholder has followed it.

    @property
    def is_followed(self) -> bool:
        """True if the topic is searched for the record that resolves it."""
        return self.is_event or self.is_retried


class _Partition:
    """The unresolved records of one partition."""

    def __init__(self) -> None:
        self.records: dict[str, _Bad] = {}  # By key.
        self.end = 0  # The topic was searched for later records up to this offset.
        self.compacted: set[int] = set()  # The offsets of those that the topic no longer has.
        self.keyless_rows = KeylessRows()  # The bad ones, and those that the search has passed.

    def counted(self) -> dict[str, _Bad]:
        """Leave out what compaction has removed, unless only placeholders are left of its key."""
        return {
            key: bad
            for key, bad in self.records.items()
            if bad.offset not in self.compacted or not bad.is_newest
        }

    def add(self, key: str, bad: _Bad) -> None:
        if key not in self.records or self.records[key].offset < bad.offset:
            self.records[key] = bad

    def keep(self, offsets: Iterable[int]) -> None:
        kept = set(offsets)
        self.records = {name: bad for name, bad in self.records.items() if bad.offset in kept}

    def offsets(self) -> list[int]:
        return [bad.offset for bad in self.records.values()]

    def followed_offsets(self) -> list[int]:
        return [bad.offset for bad in self.records.values() if bad.is_followed]


class UnresolvedRecords:
    """The unresolved records of one sink. The methods raise ClientError."""

    def __init__(
        self,
        client: TableClient,
        parser: ChangeParser,
        errors: Callable[[], Store],
        repair_advice: str,
    ) -> None:
        # Why the table differs. It stays as it is during a search, which may resolve any record.
        self.reason: str | None = None
        self.ever_followed: set[tuple[int, int]] = set()  # Also the resolved records.
        self._client = client
        self._parser = parser
        self._errors = errors
        self._repair_advice = repair_advice
        self._partitions: dict[int, _Partition] = {}
        # The topic id and the counts of the table of bad records that `_partitions` is for.
        self._known: tuple[str, int, int] | None = None
        self._reload_due_s = 0.0

    def _current_reason(self) -> str | None:
        events = [
            (number, key, bad)
            for number, partition in self._partitions.items()
            for key, bad in partition.counted().items()
            if bad.is_event
        ]
        if not events:
            return None
        number, key, bad = events[0]
        return (
            f"it lacks {counted(len(events), 'row')} whose newest record is bad, or values of "
            f"theirs. {self._errors().place} has the records, such as one with the key "
            f"{key[:KEY_CHARS_MAX]} in partition {number}, offset {bad.offset}: {bad.reason}. "
            "Correct the rows in the source, or the column in the copy and retry them with "
            f"{self._repair_advice}"
        )

    def row_ids(self) -> set[RowId]:
        return {(number, key) for number, each in self._partitions.items() for key in each.records}

    def record_ids(self, starts: dict[int, int]) -> set[tuple[int, int]]:
        """Return the partitions and offsets of the unresolved records from `starts` on."""
        return {
            (number, offset)
            for number, partition in self._partitions.items()
            for offset in partition.offsets()
            if offset >= starts.get(number, 0)
        }

    def event_ids(self) -> set[tuple[int, int]]:
        return self._ids_of(lambda bad: bad.is_event)

    def followed_ids(self) -> set[tuple[int, int]]:
        return self._ids_of(lambda bad: bad.is_followed)

    def to_retry(self) -> set[tuple[int, int]]:
        """Return the partitions and offsets of the records that the sink may try again."""
        return self._ids_of(lambda bad: bad.is_newest and bad.is_retried)

    def _ids_of(self, is_wanted: Callable[[_Bad], bool]) -> set[tuple[int, int]]:
        return {
            (number, bad.offset)
            for number, partition in self._partitions.items()
            for bad in partition.counted().values()
            if is_wanted(bad)
        }

    def note_committed(self, bad: pa.Table) -> None:
        """Take the bad records of a commit, so that their table need not be read again."""
        if self._known is not None and len(bad):
            topic_id, bad_count, repaired_count = self._known
            self._known = topic_id, bad_count + len(bad), repaired_count
            self._add(bad)
            self.reason = self._current_reason()

    def update(self, scanner: Scanner, topic: Topic, ends: dict[int, int]) -> None:
        """Search the topic up to the main table's offsets, which are `ends`."""
        state = self._errors().state
        known = (str(topic.id), *((state.bad_count, state.repaired_count) if state else (0, 0)))
        is_rewound = any(each.end > ends.get(n, 0) for n, each in self._partitions.items())
        if known != self._known or is_rewound:
            self._known = None
            self._partitions = {}
            self.ever_followed = set()
            for rows in self._rows(topic, None):
                self._add(rows)
            self._known = known
            self._reload_due_s = time.monotonic() + RELOAD_S
        elif self.reason is not None and time.monotonic() >= self._reload_due_s:
            self._forget_deleted(topic)
            self._reload_due_s = time.monotonic() + RELOAD_S
        for number, partition in self._partitions.items():
            if partition.end < ends.get(number, 0) and partition.followed_offsets():
                self._search(scanner, topic, number, ends[number])
        self.reason = self._current_reason()

    def _rows(self, topic: Topic, columns: list[str] | None) -> Iterable[pa.Table]:
        if self._errors().state is None:
            return
        for rows in self._errors().tables(columns):
            own = rows.filter(pc.equal(rows[TOPIC_ID], str(topic.id)))
            yield own.rename_columns({self._errors().column_name(PARTITION): PARTITION})

    def _add(self, rows: pa.Table) -> None:
        reasons = rows[ERROR].to_pylist()
        # `records_of` leaves out the records with certain errors.
        plain = rows.set_column(rows.column_names.index(ERROR), ERROR, pa.repeat("", len(rows)))
        raw = records_of(plain)
        changes = self._parser.parse(raw)
        for change, reason, is_event in zip(
            changes, reasons, are_events(raw, changes), strict=True
        ):
            if change.key is None or (change.is_keyless and change.op == DELETE):
                continue
            bad = _Bad(
                change.offset,
                change.timestamp_ms,
                reason[:REASON_CHARS_MAX],
                is_event=is_event,
                is_retried=depends_on_other_rows(reason),
            )
            if bad.is_followed:
                self.ever_followed.add(change.record_id)
            partition = self._partitions.setdefault(change.partition, _Partition())
            partition.add(change.key, bad)
            if change.is_keyless:  # Retention may delete its record before the source its row.
                partition.keyless_rows.add([change.key])

    def _forget_deleted(self, topic: Topic) -> None:
        offsets: dict[int, list[int]] = {number: [] for number in self._partitions}
        for rows in self._rows(topic, [PARTITION, OFFSET, TOPIC_ID]):
            for row in rows.to_pylist():
                offsets.setdefault(row[PARTITION], []).append(row[OFFSET])
        for number, partition in self._partitions.items():
            partition.keep(offsets[number])

    def _search(self, scanner: Scanner, topic: Topic, number: int, end: int) -> None:
        partition = self._partitions[number]
        start = max(partition.end, min(partition.followed_offsets()))
        first_kept = topic.offsets.get(number, range(0)).start
        # Compaction removes a record only after a later one of its key, which may be gone too.
        # Retention says nothing about later records, so its records stay unresolved.
        if start < first_kept and not self._is_only_compacted(topic):
            start = first_kept
        unseen = {offset for offset in partition.followed_offsets() if start <= offset < end}
        for raw in _records_after(scanner, number, partition, range(max(start, first_kept), end)):
            for change in partition.keyless_rows.match(self._parser.parse(raw)):
                unseen.discard(change.offset)
                self._resolve(partition, change)
        partition.compacted |= unseen
        if partition.compacted and end >= topic.offsets.get(number, range(0)).stop:
            partition.records = partition.counted()  # No later record is left to be found.
            partition.compacted.clear()
        partition.end = end

    def _resolve(self, partition: _Partition, change: Change) -> None:
        if change.op == TRUNCATE and change.error is None:
            partition.keep(offset for offset in partition.offsets() if offset > change.offset)
            if change.truncates_all:
                for other in self._partitions.values():
                    times_ms = {bad.offset: bad.timestamp_ms for bad in other.records.values()}
                    other.keep(each for each in times_ms if times_ms[each] >= change.timestamp_ms)
        elif change.key is not None:
            if change.old_key is not None:
                partition.records.pop(change.old_key, None)
            bad = partition.records.get(change.key)
            if bad is None or bad.offset >= change.offset:
                return
            if change.unavailable:
                partition.records[change.key] = bad._replace(is_newest=False)
            else:
                del partition.records[change.key]

    def _is_only_compacted(self, topic: Topic) -> bool:
        try:
            return keeps_every_key(self._client.topic_configs(topic.name).get)
        except NotAuthorized:
            return False


def _records_after(
    scanner: Scanner, number: int, partition: _Partition, offsets: range
) -> Iterator[pa.RecordBatch]:
    """Yield the records at these offsets, but skip ahead while none before them is unresolved."""
    start = offsets.start
    while start < offsets.stop:
        with closing(scanner.chunks({number: range(start, offsets.stop)})) as chunks:
            start = offsets.stop
            for raw, covered in chunks:
                yield raw
                first_unresolved = min(partition.followed_offsets(), default=offsets.stop)
                if first_unresolved > covered[number].stop:
                    start = first_unresolved
                    break
