"""A sink that reads records as changes. lake_table.py and postgres/table.py complete it.

It keeps the invariant of sink.py: each record is either applied to the main table, or is in the
table of bad records. With upserts, a bad record leaves the row of its key as it is. If only some of
its values do not fit, it writes its row without them.

A table with upserts must equal its topic. If the topic has replaced records that were applied, and
the user accepts that loss, the sink empties the table and fills it again.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import cache
from itertools import chain, compress
from typing import Any, ClassVar, Final

import numpy as np
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.jobs.runtime.work import PossibleLoss
from raftlog.tables.changes.arrow_rows import arrow_type
from raftlog.tables.changes.change import (
    PLAIN,
    TOMBSTONE,
    Change,
    Refusal,
    RowId,
    unavailable_warning,
)
from raftlog.tables.changes.kinds import BIGINT, NUMBER, TEXT
from raftlog.tables.changes.layout import ChangeLayout, Column, Naming, declared_kinds
from raftlog.tables.changes.null_word_rows import UndecidedColumns, clear_null_words
from raftlog.tables.changes.parsing import (
    ChangeParser,
    horizon_after,
    obstacle,
    warn_of_deleted_start,
)
from raftlog.tables.client import TableClient
from raftlog.tables.columns import ERROR, OFFSET, PARTITION
from raftlog.tables.declared import as_option
from raftlog.tables.decoding import null_word_warner
from raftlog.tables.formats.json_values import surely_fit
from raftlog.tables.formats.misfits import declaration_of
from raftlog.tables.formats.types import JSON, VALUE
from raftlog.tables.sampling import sample_of
from raftlog.tables.scan import ROWS_MAX, Offsets, Scanner
from raftlog.tables.table import undecoded

from ..bad_records.rows import REASONS_MAX, bad_rows, reasons_of
from .lacking_values import LackingValues
from ..source.last_records import last_records_of, replaced_partitions
from ..stores.layout import Layout
from .migrations import Migration, migration_between
from ..source.missed_deletes import MissedDeletes
from ..appends.reading import several_types
from ..bad_records.repair import Repair
from ..bad_records.replaced_records import RecordId, are_newest
from ..sink import Committed, Options, Repaired, Sink
from ..stores.store import LastRecord, RowsRefused, State, Store, wall_ms
from ..source.truncations import Truncation, retire_bad_records
from ..bad_records.unresolved import UnresolvedRecords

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


class ChangeSink(Sink):
    NAMING: ClassVar[Naming] = Naming()
    RETRIED: ClassVar[tuple[str, ...]] = ()  # How the reasons of retried bad records begin.
    # A chunk is copied several times. With twice this size, page faults cost 5 % of the CPU time.
    CHUNK_BYTES_MAX = 4 * 2**20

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
        super().__init__(client, topic, store, options, report=report, warn=warn)
        self._declared = declared_kinds(options.types)
        self._parser = ChangeParser(client, topic, options.registry)
        self._current = Layout(may_widen=True, changes=ChangeLayout(options.upserts))
        self._warn_once = cache(warn)
        self._on_null_word = null_word_warner(topic, warn)
        self._mixed_fields: set[str] = set()  # Those that have had a warning.
        self._missed = MissedDeletes(client, topic, self._warn_once)
        self._unresolved = UnresolvedRecords(client, self._parser, self.errors, self.RETRIED)
        self._lacking = LackingValues(self._rows_lacking, waits=not options.until_end)
        self._is_upsert = options.upserts
        self._is_repairing = False
        self._has_split_keys = False
        # True if compaction has removed unread records since the sink last caught up.
        self._has_met_compaction = False
        self._last_records: dict[int, LastRecord] = {}
        # Why the table has refused records of the last commit, by partition and offset.
        self._refused: dict[RecordId, Refusal] = {}
        # The end offsets of that commit. It is repeated only up to them, because newer records
        # could be refused in turn.
        self._repeated_ends: dict[int, int] | None = None

    @abstractmethod
    def _commit_layout(self, migration: Migration) -> None:
        """Create the table, or give it the columns of `_changes_layout`. Raises Overtaken."""

    @abstractmethod
    def _commit_changes(self, changes: list[Change]) -> None:
        """Apply changes, and commit them with `_state()`. Raises Overtaken."""

    @abstractmethod
    def _commit_empty(self) -> None:
        """Remove all rows, and commit that with `_state()`. Raises Overtaken."""

    @abstractmethod
    def _rows_lacking(self, names: Sequence[str], count: int) -> Iterable[tuple[RowId, list[str]]]:
        """Search the committed table. See `lacking_values.Search`."""

    def _prepare(self, changes: list[Change]) -> None:
        """Convert the values for the table, and set the error of the changes that do not fit."""

    # --- columns ---

    @property
    def _layout(self) -> Layout:
        return self._current

    @property
    def _changes_layout(self) -> ChangeLayout:
        assert self._current.changes is not None
        return self._current.changes

    @property
    def _chunk_limits(self) -> tuple[int, int | None]:
        return ROWS_MAX, None

    def _use(self, layout: Layout) -> None:
        self._current = layout
        columns = self._changes_layout.columns
        has_fields = bool(columns) and all(column.field != VALUE for column in columns)
        self._parser.use(self._changes_layout.declared, has_fields=has_fields)
        self._parser.rename(layout.origin.renamed_fields if layout.origin else {})
        self._parser.decodes_keys = self._changes_layout.decodes_keys

    def _create(self, scanner: Scanner) -> bool:
        self._parser.use(self._declared, has_fields=False)
        sample = sample_of(scanner, self._topic.offsets, FIRST_SAMPLE)
        changes = [change for raw in sample for change in self._parser.parse(raw)]
        if not changes:
            return False
        if (problem := self._obstacle(changes[0])) is not None:
            raise self._stop_at(changes[0], problem)
        with_fields = _with_fields(changes)
        clear_null_words(with_fields, ChangeLayout(self._is_upsert))
        layout = ChangeLayout(self._is_upsert).grown_for_all(
            with_fields or changes, self.NAMING, self._warn_of_mixed
        )
        if any(each.form.guessed for each in with_fields):
            layout = self._covering_topic(layout, scanner)
            self._skip_deleted_start()
        self._warn_of_new_names(layout)
        if self._is_upsert:
            warn_of_deleted_start(self._topic, self._warn_once)
        self._offsets = self._starts()
        self._last_records = {}
        self._missed.complete_ms = wall_ms()
        self._adopt(layout.declaring(self._declared, self.NAMING))
        self._is_declared = True
        return True

    def _covering_topic(self, layout: ChangeLayout, scanner: Scanner) -> ChangeLayout:
        """Return a first layout whose guessed types hold all values that the topic has."""
        undecided = UndecidedColumns()
        with closing(scanner.chunks(self._topic.offsets, bytes_max=self.CHUNK_BYTES_MAX)) as chunks:
            for raw, _ in chunks:
                fields = {each.field: CHECKED_TYPES.get(each.kind, JSON) for each in layout.columns}
                if not undecided.among(layout) and surely_fit(raw["value"], pa.struct(fields)):
                    continue
                changes = _with_fields(self._parser.parse(raw))
                clear_null_words(changes, layout)
                layout = layout.grown_for_all(
                    changes, self.NAMING, self._warn_of_mixed, has_table=False
                )
                undecided.add(changes, layout)
        return layout.replacing(undecided.as_numbers(layout))

    def _declare(self) -> None:
        if not self._is_declared:
            self._warn_of_new_names(self._changes_layout)
            self._adopt(self._changes_layout.declaring(self._declared, self.NAMING))
            self._is_declared = True

    def _warn_of_mixed(self, column: Column) -> None:
        if column.field not in self._declared:
            self._mixed_fields.add(column.field)
            fix = as_option(declaration_of((column.field,), arrow_type(column.kind)))
            self._warn_once(several_types(self._store.place, column.field, "text", fix))

    def _warn_of_new_names(self, layout: ChangeLayout) -> None:
        for field in sorted(self._declared.keys() - {column.field for column in layout.columns}):
            self._warn_once(
                f"{self._store.place}: a type is declared for {field}, "
                "which becomes a new column; check the spelling"
            )

    def _adopt(self, layout: ChangeLayout) -> None:
        self._migrate(self._current._replace(changes=layout))

    def _migrate(self, layout: Layout) -> None:
        """Commit a layout, unless the table has it already. Raises Overtaken."""
        if self._store.state is not None and layout == self._current:
            return
        self._commit()  # The changes in memory have the old layout.
        self._is_loaded = False
        migration = migration_between(self._current if self._store.state else Layout(), layout)
        self._use(layout)
        self._commit_layout(migration)
        self._is_loaded = True
        self._warn_of(migration)

    def _warn_of(self, migration: Migration) -> None:
        for warning in migration.warnings():
            self._events.warn(f"{self._store.place}: {warning}")

    def _warn_of_numbers_in_text(self, changes: list[Change]) -> None:
        forms = {change.form for change in changes}
        numbers = {
            field
            for form in forms
            for field in form.guessed
            if form.kinds.get(field) in (BIGINT, NUMBER) and field not in self._mixed_fields
        }
        for column in self._changes_layout.columns:
            if column.field in numbers and column.kind == TEXT and not column.is_declared:
                self._warn_once(
                    f"{self._store.place}: the column {column.name} is text, so its numbers are "
                    "stored as text; for numbers, fill a new table"
                    f" with {as_option(declaration_of((column.field,), pa.float64()))}"
                )

    def _grown(self, changes: list[Change]) -> ChangeLayout:
        self._warn_of_numbers_in_text(changes)
        clear_null_words(changes, self._changes_layout, self._on_null_word)
        return self._changes_layout.grown_for_all(changes, self.NAMING, self._warn_of_mixed)

    # --- replaced records ---

    def _check_positions(self, scanner: Scanner) -> None:
        checks_all = not self._are_positions_checked
        super()._check_positions(scanner)
        tails = {}
        for partition, kept in self._topic.offsets.items():
            last = self._last_records.get(partition)
            offset = self._offsets.get(partition, 0)
            # The client retries a short outage silently, so also check before any new records.
            is_due = offset < kept.stop or (checks_all and offset == kept.stop)
            if last is not None and last.offset in kept and is_due:
                tails[partition] = range(last.offset, offset)
        replaced = replaced_partitions(scanner, self._last_records, tails) if tails else []
        if not replaced:
            return
        self._commit()
        self._store.refresh(self._topic_id)  # Another sink may have accepted it already.
        for partition in replaced:
            self._report_replacement(
                f"{self._topic.name}-{partition}: the table's last record, at offset "
                f"{tails[partition].start}, was replaced, and perhaps earlier ones. "
                "The cluster may run on an earlier copy of its files"
            )
        for partition in replaced:
            del self._last_records[partition]
        self._rewind([])  # It is not known where the logs begin to differ.

    def _report_replacement(self, problem: str) -> None:
        place = self._store.place
        if not self._is_upsert:
            self._report_loss(problem)
        elif self._options.accepts_loss:
            self._events.warn(f"{problem}; emptying {place}, and filling it again from the topic")
        else:
            raise PossibleLoss(
                f"{problem}. Choose a new table, "
                f"or give --accept-loss, which empties {place} and fills it again from the topic"
            )

    def _rewind(self, found: Sequence[Truncation]) -> None:
        if self._is_upsert:
            self._start_empty()
            return
        for truncation in found:
            self._last_records.pop(truncation.partition, None)
        super()._rewind(found)

    def _start_empty(self) -> None:
        """Remove all rows, and continue at the start of the topic. Raises Overtaken."""
        self._is_loaded = False
        # The bad records go first. After a crash here, the next start finds the same problem.
        everything = [Truncation(partition, 0, "") for partition in self._topic.offsets]
        retire_bad_records(self.errors, self._topic_id, everything)
        warn_of_deleted_start(self._topic, self._warn_once)
        self._offsets = self._starts()
        self._truncations.begin(None)
        self._last_records = {}
        self._bad_ahead = {}
        self._refused = {}
        self._repeated_ends = None
        self._missed.complete_ms = wall_ms()
        self._use(self._layout._replace(changes=ChangeLayout(True, self._changes_layout.columns)))
        self._commit_empty()
        self._is_loaded = True

    # --- reading ---

    def _continue_from(self, state: State) -> None:
        super()._continue_from(state)
        self._missed.complete_ms = state.complete_ms
        self._last_records = dict(state.last_records)
        if state.topic_id is None:  # The topic is new, so its offsets are other records.
            self._refused = {}
        if self._is_upsert and self._is_of_other_topic(state):
            self._start_empty()

    def _unread(self) -> Offsets:
        unread = super()._unread()
        if (ends := self._repeated_ends) is None:
            return unread
        return {
            partition: range(each.start, min(each.stop, ends.get(partition, 0)))
            for partition, each in unread.items()
        }

    def _scan(self, scanner: Scanner) -> bool:
        if not super()._scan(scanner):
            return False
        if self._repeated_ends is not None:
            self._commit()
            self._repeated_ends = None
            self._refused = {}
            return False
        if self._is_upsert:
            self._missed.complete_ms = self._found_ms
            self._has_met_compaction = False
        return True

    def _check_compaction(self) -> None:
        self._has_met_compaction = self._is_upsert
        if self._is_upsert and (problem := self._missed.problem()) is not None:
            self._report_loss(problem)
            self._missed.complete_ms = wall_ms()

    def _fitted(self, raw: pa.RecordBatch) -> list[Change]:
        """Return the changes of records, after the table has got the columns that they need."""
        changes = self._parser.parse(raw)
        layout = self._grown(changes)
        if self._is_upsert:
            horizon = horizon_after(layout.horizon, changes, self._topic, self._warn_once)
            layout = layout._replace(
                horizon_us=horizon.time_us,
                horizon_partition=horizon.partition,
                decodes_keys=self._parser.decodes_keys,
            )
            for change in changes:
                if change.key is None and change.op in (PLAIN, TOMBSTONE):
                    change.error = change.error or "the record has no key, which --upsert needs"
        self._adopt(layout)
        self._prepare(changes)
        if self._refused:
            for change in changes:
                if change.error is None and change.record_id in self._refused:
                    self._refused[change.record_id].mark(change)
        return changes

    def _add(self, raw: pa.RecordBatch) -> bool:
        changes = self._fitted(raw)
        if self._has_met_compaction and any(change.unavailable for change in changes):
            self._warn_once(
                f"{self._store.place}: compaction may have removed unread records, and later "
                "updates leave out large values, so some rows may keep an outdated one. A snapshot "
                "corrects that, and REPLICA IDENTITY FULL in the source prevents it"
            )
        ahead = {
            (partition, offset)
            for partition, offsets in self._bad_ahead.items()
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
            problem = self._obstacle(change)
            if change.error is not None and change.record_id not in ahead:
                if self._options.stops_at_bad:
                    problem = f"it is a bad record: {change.error}"
                else:
                    bad.append(index)
            if problem is not None:
                self._buffer(raw[:index], changes[:index], bad)
                self._last_records |= last_records_of(raw[:index])
                self._offsets |= {each.partition: each.offset + 1 for each in changes[:index]}
                self._commit()
                raise self._stop_at(change, problem)
        self._buffer(raw, changes, bad)
        self._last_records |= last_records_of(raw)
        return True

    def _obstacle(self, change: Change) -> str | None:
        problem = obstacle(change, partition_count=len(self._topic.offsets))
        return f"{problem}, or copy without --upsert" if problem and self._is_upsert else None

    def _stop_at(self, change: Change, problem: str) -> ClientError:
        return ClientError(
            f"stopped before {self._topic.name}-{change.partition}, offset {change.offset}, "
            f"because {problem}"
        )

    def _buffer(self, raw: pa.RecordBatch, changes: list[Change], bad: Sequence[int] = ()) -> None:
        if bad:
            self._bad.append(self._bad_rows(raw.take(bad), [changes[index] for index in bad]))
            self._size_bytes += self._bad[-1].nbytes
        if changes:  # A chunk without records must not end the fast path of postgres/table.py.
            self._rows.append(changes)
            self._size_bytes += size_as_changes(raw, sum([len(each.row) for each in changes]))

    def _bad_rows(self, raw: pa.RecordBatch, changes: Sequence[Change]) -> pa.RecordBatch:
        texts = [(change.error or "").encode(errors="backslashreplace") for change in changes]
        rows = pa.record_batch(undecoded(raw) | {ERROR: pa.array(texts, pa.string())})
        return bad_rows(rows, raw, self._topic_id)

    # --- committing ---

    def _state(self) -> State:
        complete_ms = self._missed.complete_ms if self._is_upsert else 0
        state = super()._state()
        return state._replace(complete_ms=complete_ms, last_records=dict(self._last_records))

    def _has_changes_since(self, committed: State) -> bool:
        is_old = self._is_upsert and self._missed.is_worth_storing(committed.complete_ms)
        has_other_records = committed.last_records != self._last_records
        return is_old or has_other_records or super()._has_changes_since(committed)

    def _changes_of(self, part: Any) -> list[Change]:
        """Return the changes of a buffered part. Raises RowsRefused."""
        changes: list[Change] = part
        return changes

    def _commit_rows(self, parts: list[Any]) -> int:
        try:
            changes = list(chain.from_iterable(map(self._changes_of, parts)))
            self._commit_changes(changes)
        except RowsRefused as refusal:
            self._refused |= refusal.reasons
            self._repeated_ends = None if self._is_repairing else dict(self._offsets)
            raise
        return len([change for change in changes if change.error is None])

    # --- differences ---

    def _use_errors(self, errors: Store) -> None:
        super()._use_errors(errors)
        self._unresolved = UnresolvedRecords(self._client, self._parser, errors, self.RETRIED)

    def _reasons(self) -> list[str]:
        return list(filter(None, [self._unresolved.reason or self._lacking.reason]))

    def _review(self, scanner: Scanner) -> None:
        if self._is_upsert and self._store.state is not None:
            self._unresolved.update(scanner, self._topic, dict(self._store.state.offsets))
            # A capture that writes definitions gives the newest event of each key all values.
            if self._layout.origin is None:
                self._lacking.update(self._changes_layout, self._unresolved.row_ids)
            else:
                self._lacking.reason = None

    def _note_lacking_value(self) -> None:
        self._lacking.may_exist = True
        self._warn_once(unavailable_warning(self._store.place))

    def _note_committed(self, bad: pa.Table) -> None:
        self._unresolved.note_committed(bad)

    # --- repairs ---

    def _repair(self) -> None:
        """Apply the bad records that fit the current columns. Raises Overtaken."""
        self._is_repairing = True
        repair = Repair(self._store, self.errors, self._topic_id)
        # An upsert may be applied twice, and one with misfits is in both tables without a repair.
        if not self._is_upsert:
            repair.finish_earlier()
        self.repaired = Repaired(added=self.repaired.added)
        newest = self._newest_of(repair) if self._is_upsert else None
        settled = [self._repair_part(raw, newest) for raw in repair.records()]
        self._commit()
        repair.remove(settled)

    def _repair_part(self, raw: pa.RecordBatch, newest: dict[RecordId, bool] | None) -> pa.Table:
        """Buffer the changes that fit. Return the records that are no longer bad."""
        self._events.polling()
        changes = self._fitted(raw)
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
        self._repaired_count += len(settled)
        self._commit_if_full()

        left = self._bad_rows(raw.filter(is_left), list(compress(changes, is_left)))
        self.repaired.left += len(left)
        self.repaired.reasons += reasons_of(pa.table(left))
        del self.repaired.reasons[REASONS_MAX:]
        return pa.table({PARTITION: settled["partition"], OFFSET: settled["offset"]})

    def _newest_of(self, repair: Repair) -> dict[RecordId, bool]:
        """Read the topic again from the first bad records, for `are_newest`."""
        bad: set[RecordId] = set()
        for raw in repair.records():
            bad.update(zip(raw["partition"].to_pylist(), raw["offset"].to_pylist(), strict=True))
        firsts = dict(sorted(bad, reverse=True))  # The lowest offset of each partition.
        wanted = {
            partition: range(max(first, self._starts()[partition]), self._offsets[partition])
            for partition, first in firsts.items()
        }
        with closing(Scanner(self._client.session(), self._topic, self._events)) as scanner:
            parts = (self._parser.parse(raw) for raw, _ in scanner.chunks(wanted))
            return are_newest(bad, chain.from_iterable(parts))
