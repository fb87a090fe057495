"""Copies a topic into a table, and its bad records into a second one.

Each record is in exactly one of them, because:
- rows are committed with their offsets, and only if no other sink has committed since those were read;
- new columns are committed before a record is called bad, so that two sinks agree on which records are;
- bad records are committed first, and those that a crash has left ahead of the main table are looked up and skipped;
- the main table's commit counts the bad records, so that the sink stops if their table has fewer;
- a column changes its type in one commit with all its rows.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.client.errors import ClientError, InvalidArgument, NotAuthorized, NotFound, Refused, Unreachable
from raftlog.ids import TopicId
from raftlog.records.reader import Events
from raftlog.records.registry import Failing

from .. import SAMPLE_DEFAULT
from ..client import TableClient
from ..columns import ERROR, OFFSET, PARTITION
from ..declared import Wanted
from ..sampling import sample_of
from ..scan import Offsets, Scanner
from . import INTERVAL_S_DEFAULT
from .bad_records import ERRORS, REASONS_MAX, Reason, bad_rows, reasons_of
from .column_choice import ColumnChoice
from .late_fields import WHOLE_VALUE_COLUMN
from .layout import Layout
from .partitions import PartitionField, check_partitions
from .reading import LayoutReader
from .repair import Repair
from .retyping import changes_between, retyped_rows
from .store import BUFFER_BYTES, Overtaken, State, Store
from .truncations import Position, Truncations, UnknownEpoch, positions_of, retire_bad_records

PAUSE_S: Final = 1.0  # The sink waits so long before it looks for new records, or tries again.
DOUBT_S: Final = 30.0  # A broker that has missed a change may lack the topic or its newest records. The sink believes it after this time.
BATCHES_MAX: Final = 1000  # The limit for one commit. Each batch needs memory besides its rows.
GROUP_MARK: Final = "raftlog sink"  # The metadata of the offsets that show the lag. It tells them from those of consumers.
MANY_SHARE: Final = 0.1  # From this share of a commit, its bad records are many.


@dataclass(frozen=True, kw_only=True)
class Options:
    """With `accepts_loss`, the sink continues after records were deleted before it read them, or replaced after that.

    With `repairs`, it then adds the bad records that fit now. That needs `until_end`.
    """

    until_end: bool = False
    interval_s: float = INTERVAL_S_DEFAULT
    group: str | None = None
    registry: str | None = None
    accepts_loss: bool = False
    types: Wanted = field(default_factory=Wanted)
    partition_by: tuple[PartitionField, ...] = ()
    stops_at_bad: bool = False
    repairs: bool = False


@dataclass(frozen=True)
class Committed:
    """One commit: the numbers of its rows and bad records, and the next offset of each partition."""

    rows: int
    errors: int
    offsets: Mapping[int, int]
    reasons: Sequence[Reason] = ()

    @property
    def has_many_errors(self) -> bool:
        return self.errors > 1 and self.errors >= MANY_SHARE * (self.rows + self.errors)


@dataclass
class Repaired:
    """The result of a repair: the numbers of records that were added and that stay bad, and the first reasons for these."""

    added: int = 0
    left: int = 0
    reasons: list[Reason] = field(default_factory=list)


class _Stopped(Exception):
    """The caller has asked the sink to stop."""


class _Doubt(ClientError):
    """This error counts only if it lasts for DOUBT_S."""


class _Watch(Events):
    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.is_stopped: Callable[[], bool] = lambda: False

    def polling(self) -> None:
        if self.is_stopped():
            raise _Stopped

    def gap(self, problem: str) -> None:
        raise _Doubt(problem)  # The next look at the topic finds what is missing.

    def warn(self, problem: str) -> None:
        self._warn(problem)


class Sink:
    """Copies one topic into one table. Call `run` once."""

    def __init__(
        self,
        client: TableClient,
        topic: str,
        store: Store,
        options: Options,
        *,
        report: Callable[[Committed], None],
        warn: Callable[[str], None],
    ) -> None:
        self._client, self._store, self._options, self._report = client, store, options, report
        self.errors = store.for_errors()
        store.on_loss = self.errors.on_loss = self._lose
        self._events = _Watch(warn)
        self._group = options.group or f"sink-{store.FORMAT}-{store.name}"
        self._topic = client.find(topic)
        self._end = self._topic  # With `until_end`, this is where the sink ends.
        self._former_ids: set[TopicId] = set()
        self._reader = LayoutReader(client, self._topic, store, options.registry)
        self._columns = ColumnChoice(self._reader, store, change=self._change, commit=self._commit, warn=warn)
        self._truncations = Truncations(client, topic, warn)
        self._is_compared = False  # True if the leaders have confirmed the positions since the tables were loaded.
        self._is_declared = False  # Types are declared once. Otherwise, two sinks could undo each other's changes for ever.
        self._repaired_count = 0  # It includes the rows that wait for their commit.
        self.repaired = Repaired()
        self._is_loaded = self._is_lag_hidden = False
        self._shown: State | None = None  # The group has its offsets since `_shown_s`.
        self._shown_s = 0.0
        self._due_s = 0.0  # The first commit is due as soon as the sink has caught up.
        self._refresh_due_s = time.monotonic() + options.interval_s
        self._offsets: dict[int, int] = {}  # The records before these are in the tables, or in the next two lists.
        self._rows: list[pa.RecordBatch] = []
        self._bad: list[pa.RecordBatch] = []
        self._size_bytes = 0
        self._done: dict[int, np.ndarray] = {}  # These later records are in the table of bad records already.

    def run(self, is_stopped: Callable[[], bool] = lambda: False) -> bool:
        """Copy until the end, which returns True, or until the sink is stopped. What was read is committed, also before a ClientError."""
        self._events.is_stopped = is_stopped
        try:
            return self._run()
        except (_Stopped, ClientError) as error:  # After any other exception, the rows may not match the offsets.
            with suppress(Overtaken):
                self._commit()
            if isinstance(error, ClientError):
                raise
            return False

    def _run(self) -> bool:
        failing_s: float | None = None
        doubting_s: float | None = None
        while True:
            try:
                with closing(Scanner(self._client.session(), self._topic, self._events)) as scanner:
                    while self._step(scanner):
                        failing_s = doubting_s = None
                        if self._options.until_end:
                            return True
                        self._pause()
            except Overtaken:
                self._is_loaded = False
                self._events.warn(f"{self._store.place}: another sink has written to it, or a table was set back; continuing from there")
            except NotAuthorized:
                raise
            except (Unreachable, Refused, Failing, _Doubt, UnknownEpoch) as error:
                now_s = time.monotonic()
                if failing_s is None:
                    self._events.warn(f"{error}; trying again")
                failing_s = failing_s or now_s
                doubting_s = doubting_s or now_s if isinstance(error, _Doubt | NotFound | UnknownEpoch) else None
                if now_s - (doubting_s or (failing_s if self._options.until_end else now_s)) > DOUBT_S:
                    raise
                with suppress(Overtaken):
                    self._commit()
                self._pause()

    def _pause(self) -> None:
        self._events.polling()
        time.sleep(min(PAUSE_S, self._options.interval_s))
        self._events.polling()

    def _step(self, scanner: Scanner) -> bool:
        """Read to the present end of the topic. Return False if it was created again, so that the scanner is of no use."""
        try:
            found = self._client.find(self._topic.name)
        except Refused:
            raise
        except ClientError as error:  # A partition has no leader, for example.
            raise Unreachable(str(error)) from None
        if found.id in self._former_ids:
            raise _Doubt(f"{found.name}: a broker still has the topic that was deleted")
        if found.id != self._topic.id:
            self._commit()
            self._former_ids.add(self._topic.id)
            self._topic, self._end, self._is_loaded = found, found, False
            return False
        self._topic = found
        if not self._is_loaded:
            self._load()
        if self._store.state is None and not self._create(scanner):
            return True
        self._declare()
        self._compare()
        while not self._scan(scanner):
            pass
        if self._options.until_end or time.monotonic() >= self._due_s:
            self._commit()
            self._refresh()
            self._show_lag()
        if self._options.repairs and self.errors.state is not None:
            self._repair()
        return True

    def _refresh(self) -> None:
        """Notice a table that was set back, also if no record is due for it. Call it after a commit. Raises Overtaken."""
        if not self._options.until_end and time.monotonic() >= self._refresh_due_s:
            self._is_loaded = False
            for store in (self.errors, self._store):
                store.refresh(self._topic_id)
                store.keep_acceptance()
            self._is_loaded, self._refresh_due_s = True, time.monotonic() + self._options.interval_s

    def _scan(self, scanner: Scanner) -> bool:
        """Add the unread records. Return False as soon as new columns need smaller chunks, or the offsets have moved back."""
        table = self._reader.table
        with closing(scanner.chunks(self._unread(), rows_max=table.rows_max, part_bytes=table.part_bytes)) as chunks:
            for raw, covered in chunks:
                if self._go_back(self._truncations.before_new_epochs(scanner, covered)):
                    return False
                try:
                    if not self._add(raw):
                        return False
                    self._offsets |= {partition: each.stop for partition, each in covered.items()}
                finally:  # Before a bad record, `_add` moves the offsets and raises.
                    self._truncations.follow(scanner, {partition: self._offsets[partition] for partition in covered})
                self._commit_if_full()
        return True

    def _compare(self) -> None:
        """Look for truncations in all partitions after a load, and later in those that have become too short."""
        if not self._is_compared:
            self._go_back(self._truncations.positions(self._topic.offsets))
            self._go_back({partition: each for partition, each in positions_of(self.errors.state).items() if partition in self._done})
            self._is_compared = True
        short = [partition for partition, kept in self._topic.offsets.items() if self._offsets.get(partition, 0) > kept.stop]
        self._go_back(self._truncations.positions(short))

    def _go_back(self, positions: Mapping[int, Position]) -> bool:
        """Return False if the logs still have these positions. Otherwise stop, or continue where they were cut off."""
        found = self._truncations.find(positions, accepts_loss=self._options.accepts_loss)
        if not found:
            return False
        self._commit()
        self._store.refresh(self._topic_id)  # Another sink may have gone back already.
        for truncation in found:
            self._lose(truncation.problem)
        self._is_loaded = False
        retire_bad_records(self.errors, self._topic_id, found)
        self._is_loaded = True
        for partition, end_offset, _ in found:
            self._offsets[partition] = min(self._offsets.get(partition, 0), end_offset)
            if partition in self._done:
                self._done[partition] = self._done[partition][self._done[partition] < end_offset]
        self._truncations.forget_moved(self._offsets)
        self._commit()
        return True

    def _commit_if_full(self) -> None:
        if self._size_bytes >= BUFFER_BYTES or len(self._rows) >= BATCHES_MAX:
            self._commit()

    @property
    def _topic_id(self) -> str:
        return str(self._topic.id)

    @property
    def _bad_count(self) -> int:
        return self.errors.state.bad_count if self.errors.state else 0

    def _load(self) -> None:
        """Continue after the last commit. The bad records are loaded first, because their table is created last."""
        self._rows, self._bad, self._size_bytes = [], [], 0
        for store in (self.errors, self._store):
            store.load(self._topic_id)
        if self._store.state is not None and self._store.state.bad_count > self._bad_count:
            self.errors.load(self._topic_id)  # Another sink may have committed to both tables meanwhile.
        state, ahead = self._store.state, self.errors.state
        if state is not None and state.layout == Layout():
            raise ClientError(f"{self._store.place} has the bad records of another table; choose another name")
        if ahead is not None and ahead.layout != Layout():
            raise ClientError(f"{self._store.place} needs {self.errors.place} for bad records, but that is another sink's table; choose another name")
        if state is None and ahead is not None:
            raise ClientError(f"{self.errors.place} has the bad records of an earlier table {self._store.place}; delete it, or choose another name")
        if state is not None:
            if state.topic_name not in (None, self._topic.name):
                raise ClientError(f"{self._store.place} has the records of the topic {state.topic_name}, not {self._topic.name}; choose a new table")
            if not state.offsets:
                problem = f"{self._topic.name} was deleted and created again, or this is not the cluster that {self._store.place} was filled from"
                self._lose(f"{problem}, so all its records would be added to the rows that are there")
            if state.bad_count > self._bad_count:
                problem = f"{self.errors.place} was set back or deleted, and has {self._bad_count} of {state.bad_count} bad records"
                self._lose(f"{problem}; the sink copies them again only if {self._store.place} is set back as far")
            self._repaired_count = max(state.repaired_count, ahead.repaired_count if ahead else 0)
            if self._repaired_count > state.repaired_count:
                self._store.refresh(self._topic_id)  # A repair may have committed to both tables meanwhile.
                problem = f"{self._store.place} was set back, and lacks {self._repaired_count - state.repaired_count} repaired records"
                self._lose(f"{problem}; they are bad records again if {self.errors.place} is set back as far")
            if self._options.partition_by not in ((), state.layout.partition_by):
                fields = " and ".join(map(str, state.layout.partition_by))
                made = f"is partitioned by {fields}" if fields else "was created without partitions"
                raise InvalidArgument(f"{self._store.place} {made}; --partition-by can't change an existing table, so leave it out or fill a new one")
            self._offsets = dict(state.offsets) or self._starts()
            self._truncations.begin(state)
            self._is_compared = False
            self._done = {
                partition: self.errors.offsets_from(self._topic_id, partition=partition, start=self._offsets.get(partition, 0)).to_numpy()
                for partition, offset in (ahead.offsets.items() if ahead else ())
                if offset > self._offsets.get(partition, 0)
            }
            self._reader.use(state.layout)
            for store in (self.errors, self._store):
                store.keep_acceptance()
        self._is_loaded = True

    def _starts(self) -> dict[int, int]:
        return {partition: each.start for partition, each in self._topic.offsets.items()}

    def _lose(self, problem: str) -> None:
        if not self._options.accepts_loss:
            raise ClientError(f"{problem}. Choose a new table, or continue with the records that exist with --accept-loss")
        self._events.warn(f"{problem}; continuing with the records that exist")

    def _unread(self) -> Offsets:
        """Return the offsets to read. Raises ClientError if records are lost."""
        unread = {}
        for partition, kept in self._topic.offsets.items():
            offset, name = self._offsets.setdefault(partition, 0), f"{self._topic.name}-{partition}"
            if offset < kept.start:
                self._commit()
                self._store.refresh(self._topic_id)  # Another sink may have copied the records that this one has missed.
                self._lose(f"{name}: offsets {offset} to {kept.start - 1} were deleted before they were in the table, probably by retention")
                offset = self._offsets[partition] = kept.start
            if offset > kept.stop:
                self._commit()
                raise _Doubt(f"{name} ends at offset {kept.stop}, but the table has its records up to {offset}; the partition has lost records")
            unread[partition] = range(offset, (self._end.offsets.get(partition, range(0)) if self._options.until_end else kept).stop)
        return unread

    def _create(self, scanner: Scanner) -> bool:
        """Create the table with the columns for a sample. Return False if there is no record to choose them by."""
        sample = sample_of(scanner, self._topic.offsets, SAMPLE_DEFAULT)
        layout = self._reader.first_layout(sample, self._options.types, self._events.warn)
        if layout is None:
            return False
        if self._options.repairs:
            self._events.warn(f"{self._store.place} does not exist, so it has no bad records to repair; creating a new table")
        self._offsets = self._starts()
        self._columns.create(layout._replace(partition_by=self._options.partition_by))
        self._is_declared = True
        return True

    def _declare(self) -> None:
        if not self._is_declared:
            self._columns.declare(self._options.types)
            self._is_declared = True

    def _state(self) -> State:
        layout = self._reader.layout
        epochs = self._truncations.epochs_at(self._offsets)
        return State(self._topic_id, dict(self._offsets), layout, self._topic.name, self._bad_count, self._repaired_count, epochs)

    def _change(self, layout: Layout) -> None:
        """Commit new columns. If a column changes, all rows are written again. Raises Overtaken."""
        self._commit()
        self._is_loaded = False
        changes = [] if self._store.state is None else changes_between(self._reader.layout, layout)
        if self._reader.layout.values.is_whole and not layout.values.is_whole:
            self._reader.use(layout._replace(rewrite_count=layout.rewrite_count + 1))
            self._events.warn(f"rewriting {self._store.place}: the values have fields now; earlier ones without fields stay in {WHOLE_VALUE_COLUMN}")
            self._store.rewrite(self._state(), self._reader.rows_with_fields)
        elif changes:
            self._reader.use(layout._replace(rewrite_count=layout.rewrite_count + 1))
            self._events.warn(f"rewriting {self._store.place}: {', '.join(map(str, changes))}")
            in_table = [change.named(self._store.column_name) for change in changes]
            self._store.rewrite(self._state(), partial(retyped_rows, in_table))
        else:
            self._reader.use(layout)
            check_partitions(layout.partition_by, self._reader.empty.schema)
            self._store.commit(self._state(), self._reader.empty)
        self._is_loaded = True

    def _add(self, raw: pa.RecordBatch) -> bool:
        """Decode records for the next commit. Raises ClientError at a record that the sink must not pass.

        Return False, and add no record, if new columns change the limits of a chunk.
        """
        for partition, offsets in self._done.items():
            raw = raw.filter(~((raw["partition"].to_numpy() == partition) & np.isin(raw["offset"].to_numpy(), offsets)))
        if not len(raw):
            return True
        fitted = self._columns.fit(raw)
        if fitted is None:
            return False
        rows, good = self._reader.sorted_out(fitted.rows)
        end, advice = fitted.conflict_row, "its schema has a type that the table's column can't hold"
        if self._options.stops_at_bad and len(good) < len(rows):
            end, advice = rows[ERROR].is_valid().index(True).as_py(), "it is a bad record"
        if end is None:
            self._keep(raw, rows, good)
            return True
        self._keep(raw[:end], *self._reader.sorted_out(rows[:end]))
        for partition, offset in zip(raw["partition"][:end].to_pylist(), raw["offset"][:end].to_pylist(), strict=True):
            self._offsets[partition] = offset + 1
        (row,) = rows.select([PARTITION, OFFSET, ERROR])[end : end + 1].to_pylist()
        raise ClientError(f"stopped before {self._topic.name}-{row[PARTITION]}, offset {row[OFFSET]}, because {advice}: {row[ERROR]}")

    def _keep(self, raw: pa.RecordBatch, rows: pa.RecordBatch, good: pa.RecordBatch) -> None:
        if len(good) < len(rows):
            self._bad.append(bad_rows(rows, raw, self._topic_id))
            self._size_bytes += self._bad[-1].nbytes
        self._rows.append(good)
        self._size_bytes += good.nbytes

    def _repair(self) -> None:
        """Move the bad records that fit now into the main table. Raises Overtaken."""
        repair = Repair(self._store, self.errors, self._topic_id)
        repair.finish_earlier()
        self.repaired = Repaired(added=self.repaired.added)
        added: list[pa.Table] = []
        for raw in repair.records():
            while len(raw):
                self._events.polling()
                fitted = self._columns.fit(raw[: self._reader.table.rows_max])
                if fitted is not None:
                    added.append(self._keep_repaired(fitted.rows))
                    raw = raw[len(fitted.rows) :]
        self._commit()
        repair.remove(added)

    def _keep_repaired(self, decoded: pa.RecordBatch) -> pa.Table:
        """Return the partitions and offsets of the rows that fit."""
        rows, good = self._reader.sorted_out(decoded)
        self._rows.append(good)
        self._size_bytes += good.nbytes
        self._repaired_count += len(good)
        self._commit_if_full()
        self.repaired.left += len(rows) - len(good)
        self.repaired.reasons += reasons_of(pa.table(rows.filter(rows[ERROR].is_valid())))
        del self.repaired.reasons[REASONS_MAX:]
        return pa.table(good.select([PARTITION, OFFSET]))

    def _commit(self) -> None:
        """Commit what was read, if anything. Raises Overtaken. After any error, the tables are loaded again."""
        before = self._store.state
        if not self._is_loaded or before is None:
            return
        is_needed = self._store.needs_commit or self.errors.needs_commit or before.repaired_count != self._repaired_count
        if before.offsets == self._offsets and before.bad_count <= self._bad_count and not is_needed:
            return  # An accepted loss of bad records is committed, too, so that the next start does not stop at it.
        self._is_loaded = False
        rows, bad = pa.Table.from_batches(self._rows, self._reader.empty.schema), pa.Table.from_batches(self._bad, ERRORS)
        self._rows, self._bad, self._size_bytes = [], [], 0
        if len(bad) or self.errors.needs_commit:
            self._store.refresh(self._topic_id)  # Another sink may have found columns for these records.
            if self.errors.state is None:
                self.errors.commit(State(self._topic_id, {}, Layout()), bad[:0])
            known = self.errors.state.offsets if self.errors.state else {}
            offsets = {partition: max(known.get(partition, 0), self._offsets.get(partition, 0)) for partition in {*known, *self._offsets}}
            removed_count = self.errors.state.repaired_count if self.errors.state else 0
            ahead = {partition: each.epoch for partition, each in positions_of(self.errors.state).items() if each.offset == offsets[partition]}
            epochs = ahead | self._truncations.epochs_at(offsets)
            self.errors.commit(State(self._topic_id, offsets, Layout(), None, self._bad_count + len(bad), removed_count, epochs), bad)
        self._store.commit(self._state(), rows)
        self.repaired.added += min(len(rows), self._repaired_count - before.repaired_count)
        self._is_loaded, self._due_s = True, time.monotonic() + self._options.interval_s
        committed = Committed(len(rows), len(bad), dict(self._offsets), reasons_of(bad))
        del rows, bad
        self._show_lag()
        self._report(committed)
        for store in (self._store, self.errors) if committed.errors else (self._store,):
            store.tidy(self._events.warn)

    def _show_lag(self) -> None:
        """Copy the table's offsets to a group. They are never read from there. An idle sink repeats this, so that they do not expire."""
        shown = self._store.state
        if shown is None or (shown is self._shown and time.monotonic() < self._shown_s + INTERVAL_S_DEFAULT):
            return
        self._shown, self._shown_s = shown, time.monotonic()
        try:
            self._client.commit_offsets(self._group, self._topic, shown.offsets, mark=GROUP_MARK)
            self._is_lag_hidden = False
        except ClientError as error:
            if not self._is_lag_hidden:
                self._events.warn(f"the group {self._group} does not show the lag: {error}")
            self._is_lag_hidden = True
