"""Appends changes to a table in PostgreSQL, or applies them by key.

If the database refuses a row, the transaction is rolled back. The sink then reads the records
again, and treats that one as a bad record.

A backlog of inserts and updates that lack no value takes a fast path: each chunk is converted
column by column, without a `Change` for each record. The records are kept until the commit. If a
row is refused, a column's type has changed, or another chunk of the commit can't take the fast
path, all records are parsed again into changes.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.jobs.capture.connections import reason_of
from raftlog.jobs.runtime.work import PossibleLoss
from raftlog.records.captured.definitions import Definition
from raftlog.tables.changes.change import NO_HORIZON, Change, Refusal, RowId, split_key_warning
from raftlog.tables.changes.layout import UNAVAILABLE
from raftlog.tables.columns import KEY, OFFSET, PARTITION
from raftlog.tables.scan import Offsets, Scanner
from raftlog.text.display import counted

from ..changes.builder import size_as_changes
from ..changes.following import CopySink
from ..source.last_records import last_records_of, replaced_partitions
from ..stores.layout import Layout
from ..changes.migrations import Migration
from ..changes.newer_records import has_newer_records
from .columns import Columns, ensure_index, ensure_unavailable_index
from .constraints import (
    advice_for_emptying,
    refuse_foreign_keys,
    refuse_source_table,
    refuse_unfilled_columns,
)
from .locks import TableLock
from .rows import rows_of_chunk, wanted_columns
from .stage import PostgresStage
from .store import NAMING, PostgresStore, quote
from .text import Unfit
from .writer import CONFLICTING, REFERENCES, UNMATCHED, StillReferenced, Writer
from ..bad_records.repair import Repair
from ..bad_records.replaced_records import RecordId
from ..stores.store import LastRecord, Overtaken, RowsRefused, State

# For fewer records, the fast path costs more than it saves.
BACKLOG_RECORDS_MIN: Final = 500
RETRY_PAUSE_S_MIN: Final = 1.0
RETRY_PAUSE_S_MAX: Final = 300.0


class _Converted(NamedTuple):
    """A chunk on the fast path: its records, and their rows for columns of these `types`."""

    raw: pa.RecordBatch
    rows: pa.Table
    types: Mapping[str, str]


class _NeedsChanges(Exception):
    """The fast path has failed and written no row. The records must be parsed into changes."""


class PostgresSink(CopySink):
    NAMING = NAMING
    RETRIED = (CONFLICTING, UNMATCHED)
    _store: PostgresStore
    # The types of the table's columns in the last transaction. The user may change them any time.
    _types: Mapping[str, str] = {}
    # The delete that a foreign key has refused, by partition. The next scan ends before it.
    _held: Mapping[int, StillReferenced] = {}
    _retry_due_s = 0.0  # See `_review`.
    _retry_pause_s = RETRY_PAUSE_S_MIN

    # --- the fast path ---

    def _continue_from(self, state: State) -> None:
        super()._continue_from(state)
        self._types = self._store.base_types()

    def _take(self, raw: pa.RecordBatch) -> bool:
        converted = self._convert(raw) if self._may_take_fast_path(len(raw)) else None
        if converted is None:
            return super()._take(raw)
        self._rows.append(converted)
        self._size_bytes += size_as_changes(raw, len(raw) * len(self._changes_layout.columns))
        self._size_bytes += raw["headers"].nbytes  # Unlike changes, the chunk keeps them.
        self._last_records |= last_records_of(raw)
        return True

    def _may_take_fast_path(self, record_count: int) -> bool:
        # The fast path can't skip records: those known to be bad, or older than a truncation.
        if self._refused or self._bad_ahead or self._changes_layout.horizon != NO_HORIZON:
            return False
        if self._rows:  # A commit takes the fast path with all its chunks, or with none.
            return isinstance(self._rows[-1], _Converted)
        return record_count >= BACKLOG_RECORDS_MIN

    def _convert(self, raw: pa.RecordBatch) -> _Converted | None:
        layout = self._changes_layout
        if any(column.name not in self._types for column in layout.columns):
            return None
        whole = self._parser.parse_whole_rows(raw)
        if whole is None or not layout.fits(whole.form, NAMING):
            return None
        try:
            return _Converted(raw, rows_of_chunk(raw, whole, layout, self._types), self._types)
        except Unfit:
            return None

    def _commit_rows(self, parts: list[Any]) -> int:
        if parts and all(isinstance(part, _Converted) for part in parts):
            with suppress(_NeedsChanges):
                self._store.write(self._state(), partial(self._write_converted, parts))
                return sum(len(part.raw) for part in parts)
        return super()._commit_rows(parts)

    def _changes_of(self, part: Any) -> list[Change]:
        if not isinstance(part, _Converted):
            return super()._changes_of(part)
        changes = self._parser.parse(part.raw)
        # How deeply JSON may be nested depends on the stack, so a record can fail only now.
        if reasons := {each.record_id: Refusal(each.error) for each in changes if each.error}:
            raise RowsRefused(reasons)
        return changes

    def _write_converted(self, parts: list[_Converted]) -> None:
        writer = self._new_writer()
        if any(part.types != writer.types for part in parts):
            raise _NeedsChanges
        if not writer.try_whole_rows(pa.concat_tables(part.rows for part in parts)):
            raise _NeedsChanges
        self._warn_of_rows(writer)

    # --- columns ---

    def _new_stage(self, migration: Migration) -> PostgresStage:
        return PostgresStage(self._store, self._changes_layout, migration, self._events.warn)

    def _existing(self, names: Iterable[str]) -> set[str]:
        with self._store.transaction():
            return self._store.column_types().keys() & names

    def _has_values(self, name: str) -> bool:
        query = f"SELECT 1 FROM {self._store.sql_name} WHERE num_nonnulls({quote(name)}) = 1"
        with self._store.transaction():
            return bool(self._store.database.run(f"{query} LIMIT 1"))

    def _rebuild(self, scanner: Scanner, definition: Definition, layout: Layout) -> None:
        super()._rebuild(scanner, definition, layout)
        self._types = self._store.base_types()

    def _commit_layout(self, migration: Migration) -> None:
        self._store.write(self._state(), partial(self._alter, migration))

    def _alter(self, migration: Migration) -> None:
        store = self._store
        layout = self._changes_layout
        wanted = wanted_columns(layout)
        is_new = not store.column_types()
        if store.state is None and not is_new:
            refuse_source_table(store, self._client.definitions.of(self._topic.name))
        with Columns(store, migration, self._events.warn).migrated(wanted, keeps_values=True):
            if store.state is None and layout.is_upsert:
                self._add_key(is_primary=is_new)
            ensure_index(store, migration.new_key)
        if layout.is_upsert:
            refuse_foreign_keys(store)
        if self._layout.origin is not None:
            refuse_unfilled_columns(store, wanted)
        self._types = store.base_types()

    def _add_key(self, *, is_primary: bool) -> None:
        run = self._store.database.run
        table = self._store.sql_name
        if run("SELECT 1 FROM pg_partitioned_table WHERE partrelid = to_regclass($1)", table):
            raise ClientError(
                f"{self._store.place} is partitioned, so it can't have the unique key that "
                "--upsert needs; choose an ordinary table"
            )
        if not is_primary:
            TableLock(self._store.database, table).take()
        constraint = "PRIMARY KEY" if is_primary else "UNIQUE"
        run(f"ALTER TABLE {table} ADD {constraint} ({KEY}, {PARTITION})")

    # --- rows ---

    def _rows_lacking(self, names: Sequence[str], count: int) -> list[tuple[RowId, list[str]]]:
        if not self._has_column(UNAVAILABLE):  # The next commit adds it again.
            return []
        query = (
            f"SELECT {PARTITION}, {KEY}, {UNAVAILABLE} FROM {self._store.sql_name} "
            f"WHERE {UNAVAILABLE} && $1::text[] LIMIT $2"
        )
        with self._store.transaction():
            ensure_unavailable_index(self._store)
            # Because of the LIMIT, the planner may expect a scan to end early.
            self._store.database.run("SET LOCAL enable_seqscan = off")
            rows = self._store.database.run(query, list(names), count)
        return [((partition, key), lacking) for partition, key, lacking in rows]

    def _commit_empty(self) -> None:
        # Unlike TRUNCATE, this follows foreign keys and fires the triggers of rows.
        def delete() -> None:
            advice = advice_for_emptying(self._store)
            try:
                self._store.database.run(f"DELETE FROM {self._store.sql_name}")
            except REFERENCES as error:
                if advice is None:
                    raise
                raise ClientError(f"{self._store.place}: {reason_of(error)}. {advice}") from None

        self._held = {}
        self._store.write(self._state()._replace(records_ahead={}), delete)

    def _report_replacement(self, problem: str) -> None:
        try:
            super()._report_replacement(problem)
        except PossibleLoss as loss:
            with self._store.transaction():
                advice = advice_for_emptying(self._store)
            if advice is None or not self._is_upsert:
                raise
            raise PossibleLoss(f"{loss}. {advice}") from None

    def _commit_changes(self, changes: list[Change]) -> None:
        self._store.write(self._state(), partial(self._write, changes))

    def _write(self, changes: list[Change]) -> None:
        if not changes:
            return
        writer = self._new_writer()
        try:
            writer.apply_in_order(changes)
        except StillReferenced as error:
            if self._is_repairing:
                raise
            self._held = {**self._held, error.change.partition: error}
            # Even without a refused row, this rolls back and makes the sink read the records again.
            raise RowsRefused(writer.refused) from None
        if writer.refused:
            raise RowsRefused(writer.refused)
        self._warn_of_rows(writer)

    def _new_writer(self) -> Writer:
        layout = self._changes_layout
        names = {column.name for column in layout.columns}
        if self._layout.origin and names - self._existing(names):
            raise Overtaken  # After the next load, the sink builds the table again.
        self._store.ensure_columns(wanted_columns(layout))  # Somebody may have dropped one.
        if layout.is_upsert:
            refuse_foreign_keys(self._store)
        writer = Writer(self._store, layout)
        writer.looks_for_split_keys = len(self._offsets) > 1 and not self._has_split_keys
        self._types = writer.types
        return writer

    def _warn_of_rows(self, writer: Writer) -> None:
        if writer.has_unavailable:
            self._note_lacking_value()
        if writer.split_key is not None:
            self._has_split_keys = True
            self._events.warn(split_key_warning(self._store.place, writer.split_key))

    # --- conflicts ---

    def _unread(self) -> Offsets:
        unread = dict(super()._unread())
        for partition in self._held.keys() & unread.keys():
            offsets = unread[partition]
            end = min(offsets.stop, self._held[partition].change.offset)
            unread[partition] = range(offsets.start, end)
        return unread

    def _scan(self, scanner: Scanner) -> bool:
        """At a held delete, write all that the other copy may need, and raise StillReferenced."""
        complete_ms = self._missed.complete_ms
        is_done = super()._scan(scanner)
        if not is_done or not self._held:
            return is_done
        self._missed.complete_ms = complete_ms  # The scan has not reached the end of the topic.
        self._commit()
        self._retry_all(scanner)
        error, *_ = self._held.values()
        self._held = {}
        self._write_ahead(scanner)
        raise error

    def _write_ahead(self, scanner: Scanner) -> None:
        """Write the rows of the unread records, because a child may refer to one of them.

        The offsets stay, so these records are later applied in order, like any others.
        """

        def write(changes: list[Change]) -> None:
            self._new_writer().write_ahead(changes)

        with closing(scanner.chunks(self._unread(), bytes_max=self.CHUNK_BYTES_MAX)) as chunks:
            for raw, _ in chunks:
                if self._definition is not None and has_newer_records(raw, self._definition):
                    return
                changes = self._parser.parse(raw)
                self._adopt(self._grown(changes))
                ahead = self._records_ahead()
                for partition, last in last_records_of(raw).items():
                    # An earlier attempt may have written more.
                    if partition not in ahead or ahead[partition].offset < last.offset:
                        ahead[partition] = last
                state = self._state()._replace(records_ahead=ahead)
                self._is_loaded = False
                self._store.write(state, partial(write, changes))
                self._is_loaded = True

    def _records_ahead(self) -> dict[int, LastRecord]:
        """Return the last records of `_write_ahead` that the offsets have not passed."""
        stored = self._store.state.records_ahead if self._store.state else {}
        return {n: last for n, last in stored.items() if last.offset >= self._offsets.get(n, 0)}

    def _state(self) -> State:
        return super()._state()._replace(records_ahead=self._records_ahead())

    def _check_positions(self, scanner: Scanner) -> None:
        """Also check that the topic still has the records whose rows were written ahead."""
        super()._check_positions(scanner)
        if not (ahead := self._records_ahead()):
            return
        # Another sink may have written ahead since this step has looked at the topic.
        kept = self._find_topic().offsets
        lost = [n for n, last in ahead.items() if n not in kept or last.offset >= kept[n].stop]
        tails = {
            n: range(last.offset, last.offset + 1)
            for n, last in ahead.items()
            if last.offset in kept.get(n, ())
        }
        lost = lost or replaced_partitions(scanner, ahead, tails)
        if not lost:
            return
        self._commit()
        self._store.refresh(self._topic_id)  # Another sink may have accepted it already.
        for partition in lost:
            self._report_replacement(
                f"{self._topic.name}-{partition}: the table has rows up to offset "
                f"{ahead[partition].offset}, but the cluster has lost that record, "
                "and perhaps earlier ones"
            )
        self._start_empty()

    @property
    def awaits_other_tables(self) -> bool:
        return bool(self._unresolved.to_retry())

    def _review(self, scanner: Scanner) -> None:
        """Also try the rows again that have conflicted with others, with exponential backoff.

        A row can arrive before its parent, or before another partition releases its unique value.
        """
        super()._review(scanner)
        if not self._unresolved.to_retry():
            self._retry_pause_s = RETRY_PAUSE_S_MIN
            return
        is_due = self._options.until_end or time.monotonic() >= self._retry_due_s
        # A buffered record may be newer than a bad one.
        if is_due and self._progress.read_s is not None and not self._rows:
            self._retry_all(scanner)
            self._retry_due_s = time.monotonic() + self._retry_pause_s
            self._retry_pause_s = min(2 * self._retry_pause_s, RETRY_PAUSE_S_MAX)

    def _retry_all(self, scanner: Scanner) -> None:
        """Repeat while that helps, because each row may be the parent of another."""
        super()._review(scanner)
        while (records := self._unresolved.to_retry()) and self._retry(records):
            super()._review(scanner)

    def _retry(self, records: set[RecordId]) -> bool:
        """Move the bad records that the table takes now. Return False if none. Raises Overtaken."""
        repair = Repair(self._store, self.errors, self._topic_id)
        applied = []
        self._is_loaded = False
        with self._store.transaction():
            self._store.refresh(self._topic_id)
            writer = self._new_writer()
            for raw in repair.records():
                changes = [each for each in self._parser.parse(raw) if each.record_id in records]
                changes = [each for each in changes if each.error is None]
                writer.apply_in_order(changes)
                applied += [each for each in changes if each.record_id not in writer.refused]
            if applied:
                self._repaired_count += len(applied)
                self._store.write(self._state(), lambda: None)
                places = {
                    PARTITION: [each.partition for each in applied],
                    OFFSET: [each.offset for each in applied],
                }
                repair.remove([pa.table(places)])
        self._is_loaded = True
        if applied:
            self._events.warn(
                f"{self._store.place}: applied {counted(len(applied), 'bad record')}, "
                "whose conflict with other rows has ended"
            )
        return bool(applied)
