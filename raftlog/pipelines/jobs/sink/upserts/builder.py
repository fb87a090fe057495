"""Builds changes from records, for a table with upserts or in PostgreSQL.

Each record is either applied to the main table, or is in the table of bad records. With upserts, a
bad record leaves the row of its key as it is. If only some of its values do not fit, it writes its
row without them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, compress
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import Definition
from raftlog.clients.records.schemas.declared_types import text_of_place
from raftlog.pipelines.tables.changes.change import PLAIN, TOMBSTONE, TRUNCATE, Change, RowId
from raftlog.pipelines.tables.changes.keyless import KeylessRows
from raftlog.pipelines.tables.changes.kinds import JSONB, TEXT
from raftlog.pipelines.tables.changes.layout import ChangeLayout, Column, declared_kinds
from raftlog.pipelines.tables.changes.parsing import horizon_after, obstacle, warn_of_deleted_start
from raftlog.pipelines.tables.changes.plain_json import Need, adapted, respell, type_of
from raftlog.pipelines.tables.columns import ERROR, KEY, OFFSET, PARTITION
from raftlog.pipelines.tables.decoding import null_word_warner
from raftlog.pipelines.tables.formats.json_values import surely_fit
from raftlog.pipelines.tables.formats.types import JSON, VALUE
from raftlog.pipelines.tables.sampling import sample_of
from raftlog.pipelines.tables.scan import ROWS_MAX
from raftlog.pipelines.tables.table import undecoded

from ..appends.advice import (
    NEW_TABLE,
    WrongGuess,
    add_until,
    cause_of,
    fractions_becoming_text,
    lost_spelling,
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
        forms = {change.form for change in changes}
        is_guessed = any(form.guessed for form in forms)
        is_plain = all(change.op in (PLAIN, TOMBSTONE) for change in changes) and (
            is_guessed or all(form.kinds.keys() <= self.declared.keys() for form in forms)
        )
        layout = ChangeLayout(
            self._output.options.upserts,
            summaries={},
            keeps_bytes=is_plain and self.table.may_keep_bytes(),
        )
        with_fields = _with_fields(changes)
        layout = self._first_layout(layout, with_fields or changes)
        if with_fields and is_guessed:
            layout = self._covering_topic(layout)
            self._cursor.skip_deleted_start()
        self._warn_of_new_names(layout)
        if self._output.options.upserts:
            warn_of_deleted_start(self._cursor.topic, self._output.warn_once)
        else:
            self._output.layout = self._output.layout._replace(first_copy=self._cursor.first_copy())
        self._output.restart(self._cursor.starts())
        self.adopt(layout.declaring(self.declared, self.table.NAMING))
        self.is_declared = True
        return True

    def _first_layout(self, layout: ChangeLayout, changes: list[Change]) -> ChangeLayout:
        found = adapted(layout, changes, self.table.NAMING, has_rows=False)
        self._warn_of_mixed(found.mixed)
        return found.layout

    def _covering_topic(self, layout: ChangeLayout) -> ChangeLayout:
        """Return a first layout whose guessed types hold all values that the topic has."""
        with self._cursor.chunks(self._cursor.topic.offsets) as chunks:
            for raw, _ in chunks:
                fields = {
                    each.field: JSON if each.is_declared else type_of(each)
                    for each in layout.columns
                }
                if not surely_fit(raw["value"], pa.struct(fields)):
                    layout = self._first_layout(layout, _with_fields(self._parser.parse(raw)))
        return layout

    def declare(self) -> None:
        if not self.is_declared:
            self._warn_of_new_names(self._output.changes_layout)
            self._refuse_lost_spelling()
            self._refuse_unknown_strings()
            self.adopt(self._output.changes_layout.declaring(self.declared, self.table.NAMING))
            self.is_declared = True

    def _refuse_unknown_strings(self) -> None:
        """A string of a change event or of a schema is JSON text, but one of plain JSON is not."""
        layout = self._output.changes_layout
        for column in () if layout.keeps_bytes else layout.columns:
            becomes_json = column.kind == TEXT and self.declared.get(column.field) == JSONB
            is_unknown = layout.summaries is None or column.is_declared
            if becomes_json and is_unknown and self._has_values(column):
                raise ClientError(
                    f"{self._output.store.place}: {column.field} can't become JSON, because the "
                    "table does not know whether its strings are JSON text already; "
                    f"leave out this type, or fill {NEW_TABLE}"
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

    def _warn_of_mixed(self, fields: list[str]) -> None:
        for field in fields:
            self._output.warn_once(several_types(self._output.store.place, (field,)))

    def _warn_of_new_names(self, layout: ChangeLayout) -> None:
        for field in sorted(self.declared.keys() - {column.field for column in layout.columns}):
            self._output.warn_once(
                f"{self._output.store.place}: a type is declared for {field}, "
                "which becomes a new column; check the spelling"
            )

    def adopt(self, layout: ChangeLayout) -> None:
        self.migrate(self._output.layout._replace(changes=layout))

    def migrate(self, layout: Layout, causes: Mapping[str, str] = {}) -> None:
        """Commit a layout, unless the table has it already. Raises Overtaken."""
        if self._output.store.state is not None and layout == self._output.layout:
            return
        is_later = self._output.store.state and layout.has_columns_of(self._output.layout)
        if self.stage is not None or is_later:  # The next commit of rows stores it.
            self.use(layout, keeps_rows=True)
            return
        self._output.commit()  # The changes in memory have the old layout.
        with self._output.writing():
            migration = migration_between(
                self._output.layout if self._output.store.state else Layout(), layout
            )
            self.use(layout, keeps_rows=self._output.store.state is not None)
            self.table.commit_layout(migration)
        self.warn_of(migration, causes)

    def warn_of(self, migration: Migration, causes: Mapping[str, str] = {}) -> None:
        for warning in migration.warnings(causes):
            self._output.warn(f"{self._output.store.place}: {warning}")

    def adapt(self, changes: list[Change]) -> Need | None:
        """Give the table the columns that these changes need, or return the type that it can't get.

        A copy keeps the columns of its definition.
        """
        if self.definition is not None or self._output.layout.origin is not None:
            self._drop_undefined(changes)
            return None
        found = adapted(
            self._output.changes_layout,
            changes,
            self.table.NAMING,
            stored=self.table.stored_numbers,
        )
        if found.refused:
            return found.refused[0]
        causes = {each.column.field: cause_of(each.value) for each in found.widened}
        self.migrate(self._output.layout._replace(changes=found.layout), causes)
        self._warn_of_mixed([field for field in found.mixed if field not in causes])
        respell(changes, found.layout, self._on_null_word)
        return None

    def _drop_undefined(self, changes: list[Change]) -> None:
        # Older records lose the fields that the definition lacks.
        fields = {column.field for column in self._output.changes_layout.columns}
        older = {form for form in {each.form for each in changes} if form.kinds.keys() - fields}
        for change in changes if older else ():
            if change.form in older:
                change.row = {name: change.row[name] for name in fields.intersection(change.row)}
                change.unavailable = tuple(name for name in change.unavailable if name in fields)

    # --- records ---

    def fitted(self, raw: pa.RecordBatch) -> list[Change]:
        """Return the changes of records, after the table has got the columns that they need.

        Raises WrongGuess if a column can't get the type that one of them needs.
        """
        changes = self._parser.parse(raw)
        if (need := self.adapt(changes)) is not None:
            raise self._wrong_guess(need)
        if self._output.options.upserts:
            layout = self._output.changes_layout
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
        try:
            changes = self.fitted(raw)
        except WrongGuess as error:
            return add_until(error, raw, self.add, self._cursor)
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
        for index in suspects:
            change = changes[index]
            problem = self.obstacle(change)
            if change.error is not None and change.record_id not in ahead:
                if self._output.options.stops_at_bad:
                    problem = f"it is a bad record: {change.error}"
                else:
                    bad.append(index)
            if problem is not None:
                self._buffer(raw[:index], changes[:index], bad)
                self._cursor.advance(raw[:index])
                self._output.commit()
                raise self.stop_at(change, problem)
        self._buffer(raw, changes, bad)
        return True

    def _wrong_guess(self, need: Need) -> WrongGuess:
        column = need.column
        return wrong_guess(
            self._output.layout,
            self._option,
            need.change,
            need.value,
            as_before=f"{text_of_place((column.field,))}={self.table.type_name_of(column)}",
            keeps_spelling=self.table.keeps_spelling(column),
        )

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
        changes = self._fitted_or_bad(raw)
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

    def _fitted_or_bad(self, raw: pa.RecordBatch) -> list[Change]:
        try:
            return self.fitted(raw)
        except WrongGuess as problem:
            if len(raw) > 1:
                return [
                    each for row in range(len(raw)) for each in self._fitted_or_bad(raw[row:][:1])
                ]
            (change,) = self._parser.parse(raw)
            change.error = str(problem)
            return [change]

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
