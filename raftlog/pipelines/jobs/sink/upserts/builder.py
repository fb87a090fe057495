"""Builds changes from records, for a table with upserts or in PostgreSQL.

Each record is either applied to the main table, or is in the table of bad records. With upserts, a
bad record leaves the row of its key as it is. If only some of its values do not fit, it writes its
row without them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, compress
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import Definition
from raftlog.clients.records.formats.values import is_null_word
from raftlog.clients.records.schemas.declared_types import text_of_place
from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.change import PLAIN, TOMBSTONE, TRUNCATE, Change, RowId
from raftlog.pipelines.tables.changes.keyless import KeylessRows
from raftlog.pipelines.tables.changes.kinds import BIGINT, DOUBLE, JSONB, NUMBER, NUMERIC, TEXT
from raftlog.pipelines.tables.changes.layout import ChangeLayout, Column, declared_kinds, is_of_kind
from raftlog.pipelines.tables.changes.null_word_rows import UndecidedColumns, clear_null_words
from raftlog.pipelines.tables.changes.parsing import horizon_after, obstacle, warn_of_deleted_start
from raftlog.pipelines.tables.columns import ERROR, KEY, OFFSET, PARTITION
from raftlog.pipelines.tables.decoding import null_word_warner
from raftlog.pipelines.tables.formats.json_values import surely_fit
from raftlog.pipelines.tables.formats.misfits import declaration_of
from raftlog.pipelines.tables.formats.types import JSON, VALUE
from raftlog.pipelines.tables.sampling import sample_of
from raftlog.pipelines.tables.scan import ROWS_MAX
from raftlog.pipelines.tables.table import undecoded

from ..appends.advice import (
    fractions_becoming_text,
    lost_spelling,
    numbers_after_words,
    several_types,
    wrong_guess,
)
from ..bad_records.repair import Repair
from ..bad_records.replaced_records import RecordId, are_newest
from ..bad_records.rows import bad_rows
from ..options import Repaired
from ..output import Output
from ..stores.layout import Layout
from ..stores.store import RowsRefused
from .migrations import Migration, migration_between
from .table import ChangeTable, Stage

# A chunk is copied several times. With twice this size, page faults cost 5 % of the CPU time.
CHUNK_BYTES_MAX: Final = 4 * 2**20
FIRST_SAMPLE: Final = 100  # These records only order the first columns. Later ones can add more.
# The memory of a buffered change, in addition to the bytes of its record.
CHANGE_BYTES: Final = 400
FIELD_BYTES: Final = 80
# The guessed kinds that a later value can change.
CHECKED_TYPES: Final = {BIGINT: pa.int64(), NUMBER: pa.float64(), "boolean": pa.bool_()}
MAY_BE_OUTDATED: Final = (
    "it may be outdated: the topic no longer has it, or a later update has left out a large value"
)


def size_as_changes(raw: pa.RecordBatch, field_count: int) -> int:
    """Estimate the bytes that these records need as changes. `field_count` is for all rows."""
    record_bytes: int = raw["value"].nbytes + raw["key"].nbytes
    return record_bytes + CHANGE_BYTES * len(raw) + FIELD_BYTES * field_count


def _with_fields(changes: list[Change]) -> list[Change]:
    """Leave out the values without fields. Among objects they are bad, and get no column."""
    return [each for each in changes if each.form.kinds.keys() - {VALUE}]


class ChangeBuilder:
    """The public methods that `AppendBuilder` also has do the same as there."""

    chunk_limits = (ROWS_MAX, None)

    def __init__(self, output: Output, table: ChangeTable) -> None:
        self._output = output
        self._cursor = output.cursor
        self.table = table
        self._parser = table.parser
        self.declared = declared_kinds(output.options.types)
        self._option = output.options.types.option
        # Types are declared once. Otherwise, two sinks could undo each other's changes for ever.
        self.is_declared = False
        self.definition: Definition | None = None  # Only for upserts of a captured table.
        self.stage: Stage | None = None  # While it is filled, no layout is committed.
        # True if compaction has removed unread records since the sink last caught up.
        self.has_met_compaction = False
        self._on_null_word = null_word_warner(self._cursor.topic.name, output.warn)
        self._mixed_fields: set[str] = set()  # Those that have had a warning.
        self._text_fields: set[str] = set()  # Those with other text than words such as `n/a`.
        self._keyless_rows: KeylessRows | None = None  # None until a change needs them.
        self.bad_row_ids: Callable[[], Iterable[RowId]] = tuple  # A copy sets this.
        output.layout = Layout(may_widen=True, changes=ChangeLayout(output.options.upserts))
        output.write_parts = self._commit_rows
        output.cursor.chunk_bytes_max = CHUNK_BYTES_MAX

    # --- columns ---

    def resume(self, layout: Layout) -> None:
        self.use(layout)
        self.table.read_types()

    def use(self, layout: Layout, *, keeps_rows: bool = False) -> None:
        self._output.layout = layout
        columns = self._output.changes_layout.columns
        has_fields = bool(columns) and all(column.field != VALUE for column in columns)
        self._parser.use(self._output.changes_layout.declared, has_fields=has_fields)
        self._parser.rename(layout.origin.renamed_fields if layout.origin else {})
        self._parser.decodes_keys = self._output.changes_layout.decodes_keys
        origin = layout.origin
        self._parser.keyless_columns = origin.numbers if origin and not origin.key else {}
        if not keeps_rows:
            self._keyless_rows = None

    def create(self) -> bool:
        self._parser.use(self.declared, has_fields=False)
        changes = self._sample()
        if not changes:
            return False
        if (problem := self.obstacle(changes[0])) is not None:
            raise self.stop_at(changes[0], problem)
        with_fields = _with_fields(changes)
        clear_null_words(with_fields, ChangeLayout(self._output.options.upserts))
        layout = ChangeLayout(self._output.options.upserts).grown_for_all(
            with_fields or changes, self.table.NAMING, self._warn_of_mixed
        )
        if any(each.form.guessed for each in with_fields):
            layout = self._covering_topic(layout)
            self._cursor.skip_deleted_start()
        self._warn_of_new_names(layout)
        if self._output.options.upserts:
            warn_of_deleted_start(self._cursor.topic, self._output.warn_once)
        self._output.restart(self._cursor.starts())
        self.adopt(layout.declaring(self.declared, self.table.NAMING))
        self.is_declared = True
        return True

    def _covering_topic(self, layout: ChangeLayout) -> ChangeLayout:
        """Return a first layout whose guessed types hold all values that the topic has."""
        undecided = UndecidedColumns()
        with self._cursor.chunks(self._cursor.topic.offsets) as chunks:
            for raw, _ in chunks:
                fields = {each.field: CHECKED_TYPES.get(each.kind, JSON) for each in layout.columns}
                if not undecided.among(layout) and surely_fit(raw["value"], pa.struct(fields)):
                    continue
                changes = _with_fields(self._parser.parse(raw))
                clear_null_words(changes, layout)
                layout = layout.grown_for_all(
                    changes, self.table.NAMING, self._warn_of_mixed, has_table=False
                )
                undecided.add(changes, layout)
        self._text_fields |= undecided.texts
        return layout.replacing(undecided.as_numbers(layout))

    def declare(self) -> None:
        if not self.is_declared:
            self._warn_of_new_names(self._output.changes_layout)
            self._refuse_lost_spelling()
            changes = self._output.changes_layout.declaring(self.declared, self.table.NAMING)
            self.migrate(self._output.layout._replace(changes=changes), self._fields_to_quote())
            self.is_declared = True

    def _fields_to_quote(self) -> frozenset[str]:
        """Return the fields of plain JSON that become JSON, and may have stored strings.

        A string of a change event or of a schema is JSON text already. The table does not store
        where its strings came from, so a sample of the topic decides.
        """
        fields = frozenset(
            column.field
            for column in self._output.changes_layout.columns
            if column.kind in (TEXT, NUMBER, NUMERIC, DOUBLE)
            if self.declared.get(column.field) == JSONB
        )
        if not fields or self._output.layout.origin is not None:
            return frozenset()
        self._parser.use({}, has_fields=False)  # A declared field does not count as guessed.
        changes = self._sample()
        self.use(self._output.layout, keeps_rows=True)
        records = [each for each in changes if not each.error and each.op != TOMBSTONE]
        if not records:
            self._refuse_strings_of_unknown_origin(fields)
        if any(each.op != PLAIN for each in records):
            return frozenset()
        forms = {each.form for each in records}
        if any(form.kinds.keys() - form.guessed - form.named for form in forms):
            # A field that the sample lacks may be from an earlier schema.
            fields &= {field for form in forms for field in form.guessed}
        return fields.difference(*(form.kinds.keys() - form.guessed for form in forms))

    def _refuse_strings_of_unknown_origin(self, fields: Collection[str]) -> None:
        for column in self._output.changes_layout.columns:
            if column.field in fields and column.kind == TEXT and self._has_values(column):
                raise ClientError(
                    f"{self._output.store.place}: {column.field} can't become JSON yet, because "
                    "the topic has no record that shows whether its stored strings are JSON text; "
                    "repeat this when the topic has a record"
                )

    def _has_values(self, column: Column) -> bool:
        return self.table.has_column(column.name) and self.table.has_values(column.name)

    def _sample(self) -> list[Change]:
        sample = sample_of(self._cursor.scanner, self._cursor.topic.offsets, FIRST_SAMPLE)
        return [change for raw in sample for change in self._parser.parse(raw)]

    def _refuse_lost_spelling(self) -> None:
        declared = self._output.options.types.resolve(lambda: None)
        places = fractions_becoming_text(self._output.layout, declared)
        fields = {place[0] for place in places}
        for column in self._output.changes_layout.columns:
            if column.field not in fields or self.table.keeps_spelling(column):
                continue
            if self._has_values(column):
                raise lost_spelling(self._output.store.place, (column.field,))

    def _warn_of_mixed(self, column: Column) -> None:
        if column.field not in self.declared:
            self._mixed_fields.add(column.field)
            fix = self._option(declaration_of((column.field,), arrow_type(column.kind)))
            self._output.warn_once(
                several_types(self._output.store.place, column.field, "text", fix)
            )

    def _warn_of_new_names(self, layout: ChangeLayout) -> None:
        for field in sorted(self.declared.keys() - {column.field for column in layout.columns}):
            self._output.warn_once(
                f"{self._output.store.place}: a type is declared for {field}, "
                "which becomes a new column; check the spelling"
            )

    def adopt(self, layout: ChangeLayout) -> None:
        self.migrate(self._output.layout._replace(changes=layout))

    def migrate(self, layout: Layout, quoted: frozenset[str] = frozenset()) -> None:
        """Commit a layout, unless the table has it already. Raises Overtaken."""
        if self._output.store.state is not None and layout == self._output.layout:
            return
        if self.stage is not None:
            self.use(layout, keeps_rows=True)
            return
        self._output.commit()  # The changes in memory have the old layout.
        with self._output.writing():
            migration = migration_between(
                self._output.layout if self._output.store.state else Layout(), layout
            )
            self.use(layout, keeps_rows=self._output.store.state is not None)
            self.table.commit_layout(migration._replace(quoted=quoted))
        self.warn_of(migration)

    def warn_of(self, migration: Migration) -> None:
        for warning in migration.warnings():
            self._output.warn(f"{self._output.store.place}: {warning}")

    def _check_numbers_in_text(self, changes: list[Change]) -> dict[int, str]:
        """Return why the sink must stop, by the index of a change. Warn of numbers among text."""
        if self.definition is not None or self._output.layout.origin is not None:
            return {}
        stops = {}
        for column in self._output.changes_layout.texts_with_numbers(changes):
            if column.field in self._mixed_fields or not self.table.is_text(column.name):
                continue
            place = (column.field,)
            numbers = {
                index: each.row.get(column.field)
                for index, each in enumerate(changes)
                if each.op == PLAIN and each.form.kinds.get(column.field) in (BIGINT, NUMBER)
            }
            others = (each for index, each in enumerate(changes) if index not in numbers)
            if numbers and not self._has_text(column, others):
                stops[min(numbers)] = numbers_after_words(
                    self._output.layout,
                    self._option,
                    place,
                    numbers.values(),
                    type_name=self.table.type_name_of(column._replace(kind=NUMBER)),
                )
            else:
                self._output.warn_once(
                    f"{self._output.store.place}: the column {column.name} is text, "
                    "so its numbers are stored as text; for numbers among words such as 'n/a', "
                    f"continue with {self._option(declaration_of(place, pa.float64()))}"
                )
        return stops

    def _has_text(self, column: Column, changes: Iterable[Change]) -> bool:
        """True if these changes or the table have other text than words such as `n/a`."""
        if column.field in self._text_fields:
            return True
        values = (each.row.get(column.field) for each in changes)
        if all(each is None or is_null_word(each) for each in values):
            self._output.commit()  # The values in memory count, too.
            if self.table.has_column(column.name) and not self.table.has_text(column.name):
                return False
        self._text_fields.add(column.field)
        return True

    def grown(self, changes: list[Change]) -> ChangeLayout:
        """Return the layout for these changes. A copy keeps the columns of its definition."""
        if self.definition is None and self._output.layout.origin is None:
            clear_null_words(changes, self._output.changes_layout, self._on_null_word)
            layout = self._output.changes_layout.grown_for_all(
                changes, self.table.NAMING, self._warn_of_mixed
            )
            return self.table.with_exact_numbers(layout, changes, self.stage)
        # Older records lose the fields that the definition lacks.
        layout = self._output.changes_layout
        fields = {column.field for column in layout.columns}
        older = {form for form in {each.form for each in changes} if form.kinds.keys() - fields}
        for change in changes if older else ():
            if change.form in older:
                change.row = {name: change.row[name] for name in fields.intersection(change.row)}
                change.unavailable = tuple(name for name in change.unavailable if name in fields)
        return layout

    # --- records ---

    def fitted(self, raw: pa.RecordBatch) -> list[Change]:
        """Return the changes of records, after the table has got the columns that they need."""
        changes = self._parser.parse(raw)
        layout = self.grown(changes)
        if self._output.options.upserts:
            horizon = horizon_after(
                layout.horizon, changes, self._cursor.topic, self._output.warn_once
            )
            layout = layout._replace(
                horizon_us=horizon.time_us,
                horizon_partition=horizon.partition,
                decodes_keys=self._parser.decodes_keys,
            )
            for change in changes:
                if change.key is None and change.op in (PLAIN, TOMBSTONE):
                    change.error = change.error or "the record has no key, which --upsert needs"
        self.adopt(layout)
        self.table.prepare(changes, self.stage, self.adopt)
        if self._output.refused:
            for change in changes:
                if change.error is None and change.record_id in self._output.refused:
                    self._output.refused[change.record_id].mark(change)
        return changes

    def match_keyless(self, changes: list[Change]) -> None:
        """Find the rows that the next changes remove, if the source has no key."""
        if not self._parser.keyless_columns:
            return
        if self._keyless_rows is None:
            if self.stage is not None:
                self._keyless_rows = KeylessRows()
            elif any(each.old_digest or each.op == TRUNCATE for each in changes):
                self._keyless_rows = self._read_keyless_rows()
            else:
                return
        self._keyless_rows.match(changes)
        if any(each.old_digest and not each.old_key for each in changes):
            self._output.warn_once(
                f"{self._output.store.place} lacks a row that the source has updated or deleted; "
                "`raftlog jobs verify` compares the two"
            )

    def _read_keyless_rows(self) -> KeylessRows:
        self._output.commit()
        rows = KeylessRows()
        for part in self._output.store.tables([KEY]):
            rows.add(part[KEY].to_pylist())
        # The source also has the rows that the table has refused.
        rows.add(key for _, key in self.bad_row_ids())
        return rows

    def add(self, raw: pa.RecordBatch) -> bool:
        if self.table.take_whole(raw):
            return True
        changes = self.fitted(raw)
        stops = self._check_numbers_in_text(changes)
        self.match_keyless(changes)
        if self.has_met_compaction and any(change.unavailable for change in changes):
            self._output.warn_once(
                f"{self._output.store.place}: compaction may have removed unread records, "
                "and later updates leave out large values, so some rows may keep an outdated one. "
                "A snapshot corrects that, and REPLICA IDENTITY FULL in the source prevents it"
            )
        ahead = {
            (partition, offset)
            for partition, offsets in self._output.bad_ahead.items()
            for offset in offsets.tolist()
        }
        # The table of bad records has these already, so they must not be applied now.
        if ahead:
            for change in changes:
                if change.record_id in ahead:
                    change.error = change.error or "it is in the table of bad records"

        suspects = [index for index, each in enumerate(changes) if each.error or each.key is None]
        bad = []
        for index in sorted({*suspects, *stops}):
            change = changes[index]
            problem = self.obstacle(change)
            if index in stops:
                problem = stops[index]
            elif change.error is not None and change.record_id not in ahead:
                if self._output.options.stops_at_bad:
                    problem = f"it is a bad record: {change.error}"
                elif advice := self._wrong_guess(change):
                    problem = advice
                else:
                    bad.append(index)
            if problem is not None:
                self._buffer(raw[:index], changes[:index], bad)
                self._cursor.advance(raw[:index])
                self._output.commit()
                raise self.stop_at(change, problem)
        self._buffer(raw, changes, bad)
        return True

    def _wrong_guess(self, change: Change) -> str | None:
        """Return the advice if a guessed type can't hold a value of a plain record.

        After a change event, the table is reported as differing instead.
        """
        if change.op != PLAIN:
            return None
        columns = self._output.changes_layout.columns
        misfits = set(change.misfits)
        if not self._output.options.upserts and change.record_id in self._output.refused:
            # PostgreSQL refuses an appended row as a whole, so the change has no misfits.
            misfits = {
                field
                for field, _, kind, _, _ in columns
                if kind in CHECKED_TYPES and not is_of_kind(change.row.get(field), kind)
            }
        wrong = misfits.intersection(change.form.guessed)
        for column in columns:
            holds_any = column.kind in (TEXT, JSONB)
            if column.field in wrong and not holds_any and not column.is_declared:
                place = (column.field,)
                return wrong_guess(
                    self._output.layout,
                    self._option,
                    place,
                    for_all=pa.string(),
                    as_before=f"{text_of_place(place)}={self.table.type_name_of(column)}",
                    keeps_spelling=self.table.keeps_spelling(column),
                )
        return None

    def obstacle(self, change: Change) -> str | None:
        problem = obstacle(change, partition_count=len(self._cursor.topic.offsets))
        return (
            f"{problem}, or copy without --upsert"
            if problem and self._output.options.upserts
            else None
        )

    def stop_at(self, change: Change, problem: str) -> ClientError:
        return ClientError(
            f"stopped before {self._cursor.topic.name}-{change.partition}, offset {change.offset}: "
            f"{problem}"
        )

    def _buffer(self, raw: pa.RecordBatch, changes: list[Change], bad: Sequence[int] = ()) -> None:
        if bad:
            self._output.add_bad(self.bad_rows(raw.take(bad), [changes[index] for index in bad]))
        if changes:  # A chunk without records must not end the fast path of postgres/table.py.
            self._output.add(
                changes, size_as_changes(raw, sum([len(each.row) for each in changes]))
            )

    def bad_rows(self, raw: pa.RecordBatch, changes: Sequence[Change]) -> pa.RecordBatch:
        texts = [(change.error or "").encode(errors="backslashreplace") for change in changes]
        rows = pa.record_batch(undecoded(raw) | {ERROR: pa.array(texts, pa.string())})
        return bad_rows(rows, raw, self._cursor.topic_id)

    def _commit_rows(self, parts: list[Any]) -> int:
        try:
            return self.table.commit_parts(parts)
        except RowsRefused as refusal:
            self._output.refused |= refusal.reasons
            self._output.repeated_ends = (
                None if self._output.is_repairing else dict(self._cursor.offsets)
            )
            raise

    # --- repairs ---

    def repair(self) -> None:
        """Apply the bad records that fit the current columns. Raises Overtaken."""
        self._output.is_repairing = True
        repair = Repair(self._output.store, self._output.errors, self._cursor.topic_id)
        # An upsert may be applied twice, and one with misfits is in both tables without a repair.
        if not self._output.options.upserts:
            repair.finish_earlier()
        self._output.repaired = Repaired(added=self._output.repaired.added)
        newest = self._newest_of(repair) if self._output.options.upserts else None
        settled = [self._repair_part(raw, newest) for raw in repair.records()]
        self._output.commit()
        repair.remove(settled)

    def _repair_part(self, raw: pa.RecordBatch, newest: dict[RecordId, bool] | None) -> pa.Table:
        """Buffer the changes that fit. Return the records that are no longer bad."""
        self._cursor.events.polling()
        changes = self.fitted(raw)
        is_left = np.zeros(len(raw), bool)
        is_applied = np.zeros(len(raw), bool)
        for index, change in enumerate(changes):
            # False means that a later change has replaced the record, so it is discarded.
            is_newest = True if newest is None else newest.get(change.record_id)
            if is_newest is None:
                change.error = change.error or MAY_BE_OUTDATED
            if is_newest is False:
                continue
            if change.error:
                is_left[index] = True
            else:
                is_applied[index] = True
        self._buffer(raw.filter(is_applied), list(compress(changes, is_applied)))
        settled = raw.filter(~is_left)
        self._output.repaired_count += len(settled)
        self._output.commit_if_full()

        left = self.bad_rows(raw.filter(is_left), list(compress(changes, is_left)))
        self._output.repaired.note_left(left)
        return pa.table({PARTITION: settled["partition"], OFFSET: settled["offset"]})

    def _newest_of(self, repair: Repair) -> dict[RecordId, bool]:
        """Read the topic again from the first bad records, for `are_newest`."""
        bad: set[RecordId] = set()
        for raw in repair.records():
            bad.update(zip(raw["partition"].to_pylist(), raw["offset"].to_pylist(), strict=True))
        firsts = dict(sorted(bad, reverse=True))  # The lowest offset of each partition.
        wanted = {
            partition: range(
                max(first, self._cursor.starts()[partition]), self._cursor.offsets[partition]
            )
            for partition, first in firsts.items()
        }
        with self._cursor.chunks(wanted) as chunks:
            parts = (self._parser.parse(raw) for raw, _ in chunks)
            return are_newest(bad, chain.from_iterable(map(KeylessRows().match, parts)))
