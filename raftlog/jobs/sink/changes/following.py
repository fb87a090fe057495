"""A sink with upserts that follows the migrations of a captured table.

There is one rule. **A copy has the columns of one definition, and the rows of one snapshot with
the changes since.** So:

- At a record that is newer than the definition, the sink waits for the next definition.
- If the definition has another snapshot, the sink waits until that is complete. It then builds the
  table again from there, in a stage. Rows, columns and offsets change in one commit.
- If it has only other columns, the capture vouches that no value has changed. The sink alters the
  table in place.
- If somebody has removed a column of the copy, the sink builds it again from the same snapshot.

Readers have the old copy meanwhile. A stage is never stored, so a crash begins it again. A copy
that has followed a definition waits while it can't read one. For any other table without a
definition, this class adds nothing to builder.py.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping
from contextlib import closing, nullcontext
from typing import Any, Final, Protocol

import msgspec
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.records.captured.definitions import Definition, places_text
from raftlog.tables.changes.captured import (
    by_field,
    gone_warning,
    has_other_producer,
    has_whole_snapshot,
)
from raftlog.tables.changes.change import Change, Refusal
from raftlog.tables.changes.layout import ChangeLayout, declared_kinds
from raftlog.tables.changes.parsing import warn_of_deleted_start
from raftlog.tables.scan import Offsets, Scanner, count_of

from ..bad_records.rows import ERRORS, REASONS_MAX, Reason, reasons_of
from .builder import ChangeSink
from ..bad_records.errors_table import find_bad_ahead
from ..source.last_records import last_records_of
from ..stores.layout import Layout
from .migrations import Migration, defined_layout, migration_between
from .newer_records import has_captured_records, has_newer_records
from ..bad_records.replaced_records import RecordId
from ..retries import OtherTableBehind
from ..sink import Committed
from ..stores.store import State, wall_ms

# The sinks of one process share a look at the definitions for this long.
DEFINITION_AGE_S_MAX: Final = 1.0
LONG_REBUILD_RECORDS_MIN: Final = 50_000  # Fewer take about as long as a turn of a pattern.
GONE: Final = ("dropped", "renamed")
AWAITS_DEFINITION: Final = "the source has changed, and the capture has not described that yet"
AWAITS_SNAPSHOT: Final = "the snapshot of the source is not complete yet"
IS_REBUILDING: Final = "it is being built again from a new snapshot"
IS_PARTIAL: Final = (
    "the start of its snapshot was deleted before it was in the table, probably by retention; "
    "`raftlog jobs snapshot` makes a new one"
)
HAS_NO_KEY: Final = (
    "the source table has no key; give it a primary key, and the capture copies it again, "
    "or fill a new table without --upsert"
)
KEEPS_ROWS: Final = "until then, it keeps its earlier rows"


class Stage(Protocol):
    """The next version of a table, which no reader sees before `commit`."""

    unfinished: str | None  # Why old rows remain after `commit`, so that another stage must follow.

    def add(self, changes: list[Change]) -> None: ...

    def prepare(self) -> Mapping[RecordId, Refusal]:
        """Do all that comes before the commit. Return the records that the table has refused."""

    def commit(self, state: State) -> None:
        """Replace the rows, the columns and the state of the table. Raises Overtaken."""

    def close(self) -> None: ...


class _NewerRecord(Exception):
    """A stage has met a record that needs a later definition."""


class CopySink(ChangeSink):
    _definition: Definition | None = None
    # The definition with which the sink has met a newer record. It is useless to read on with it.
    _outdated: Definition | None = None
    # The last definition, and the layout, that needed no change.
    _followed: tuple[Definition, Layout] | None = None
    _wait: str | None = None  # Why the sink does not read on.
    _stage: Stage | None = None
    _has_other_producer = False  # True if another program continues a removed capture's topic.
    _is_captured = False  # True once a record has shown that the topic should have a definition.

    @abstractmethod
    def _new_stage(self, migration: Migration) -> Stage:
        """Return an empty stage with the columns of `_changes_layout`."""

    @abstractmethod
    def _existing(self, names: Iterable[str]) -> set[str]:
        """Return those of these columns that the table has."""

    def _has_column(self, name: str) -> bool:
        return bool(self._existing([name]))

    @abstractmethod
    def _has_values(self, name: str) -> bool:
        """True if this column of the table is not null in some row."""

    def _take(self, raw: pa.RecordBatch) -> bool:
        """Buffer records that the definition describes."""
        return super()._add(raw)

    # --- the definition ---

    def _look_up(self, *, age_s_max: float = DEFINITION_AGE_S_MAX) -> Definition | None:
        if not self._is_upsert:
            return None
        found = self._client.definitions.of(self._topic.name, age_s_max=age_s_max)
        self._has_other_producer = found is not None and has_other_producer(found, self._topic)
        if self._has_other_producer:
            if age_s_max and self._layout.origin:  # The capture may just have started again.
                return self._look_up(age_s_max=0)
            found = None
        if found != self._definition:
            self._definition = found
            self._declared = by_field(declared_kinds(self._options.types), found)
            self._print_warnings()
        return found

    def _print_warnings(self) -> None:
        for warning in self._warnings():
            self._warn_once(warning)

    @property
    def _is_definition_denied(self) -> bool:
        return self._definition is None and self._client.definitions.is_denied(self._topic.name)

    def _warnings(self) -> list[str]:
        if self._is_captured and self._is_definition_denied:
            return [
                f"without READ on {places_text(self._topic.name)}, the sink can't follow "
                "migrations, and does not learn when a topic differs from its source"
            ]
        gone = self._definition and gone_warning(self._definition, holder="the copy")
        return [f"{self._store.place}: {gone}"] if gone else []

    @property
    def _is_source_gone(self) -> bool:
        return self._definition is not None and self._definition.status in GONE

    def _reasons(self) -> list[str]:
        reasons = super()._reasons()
        if self._is_source_gone:  # The copy has nothing to equal.
            return reasons
        if (origin := self._layout.origin) is not None and origin.is_partial:
            reasons = [IS_PARTIAL, *reasons]
        if (definition := self._definition) is None:
            return [*filter(None, [self._wait]), *reasons]
        own = self._wait or (None if definition.snapshot.is_complete else AWAITS_SNAPSHOT)
        # To remove a capture ends the copy on purpose, so that is only a warning.
        difference = "" if definition.status == "removed" else definition.difference
        return [*filter(None, [difference or own]), *reasons]

    @property
    def _is_waiting(self) -> bool:
        return self._wait is not None and not self._is_source_gone

    def _lag_records(self) -> int | None:
        lag = super()._lag_records()
        # The snapshot of a table that is gone stays incomplete, so the copy never takes its rows.
        return 0 if lag and self._wait is not None and self._is_source_gone else lag

    def _defined(self, definition: Definition) -> Layout:
        return defined_layout(self._layout, definition, self._declared, self.NAMING)

    def _starts_of(self, definition: Definition) -> dict[int, int]:
        starts = definition.snapshot.start_offsets
        return {
            partition: max(kept.start, starts.get(partition, 0))
            for partition, kept in self._topic.offsets.items()
        }

    def _is_ahead(self, definition: Definition) -> bool:
        """True if the topic ends before the snapshot begins, as a mirror's copy can."""
        starts = definition.snapshot.start_offsets
        return any(starts.get(n, 0) > kept.stop for n, kept in self._topic.offsets.items())

    def _is_behind(self, scanner: Scanner, definition: Definition) -> bool:
        """True if the table has records that are newer than the definition.

        That happens if the topic of the definitions has lost its last records.
        """
        checked = definition.checked_offsets
        unchecked = {
            n: range(max(kept.start, checked.get(n, 0)), min(kept.stop, self._offsets.get(n, 0)))
            for n, kept in self._topic.offsets.items()
        }
        with closing(scanner.chunks(unchecked, bytes_max=self.CHUNK_BYTES_MAX)) as chunks:
            return any(has_newer_records(raw, definition) for raw, _ in chunks)

    # --- columns ---

    def _create(self, scanner: Scanner) -> bool:
        has_records = count_of(self._topic.offsets) > 0
        definition = self._look_up(age_s_max=0 if has_records else DEFINITION_AGE_S_MAX)
        if definition is None:
            return super()._create(scanner)
        is_partial = not has_whole_snapshot(definition, self._topic)
        if is_partial:
            warn_of_deleted_start(self._topic, self._warn_once)
        layout = _with_origin(self._defined(definition), is_partial=is_partial)
        self._offsets = self._starts_of(definition)
        if definition.is_repairing or self._is_ahead(definition):
            layout = without_snapshot(layout)
            self._offsets = self._starts()
        self._last_records = {}
        self._missed.complete_ms = wall_ms()
        self._migrate(layout)
        return True

    def _declare(self) -> None:
        definition = self._look_up()
        if self._has_other_producer:
            self._migrate(self._layout._replace(origin=None))
        if definition is None:
            if self._layout.origin is None:
                super()._declare()
        elif not self._is_declared:
            for field in sorted(self._declared.keys() - {c.field for c in definition.columns}):
                self._warn_once(
                    f"{self._store.place}: a type is declared for {field}, "
                    f"but {definition.name} has no such column"
                )
            layout = self._changes_layout
            fields = {column.field for column in layout.columns}
            declared = {field: kind for field, kind in self._declared.items() if field in fields}
            self._adopt(layout.declaring(declared, self.NAMING))
            self._is_declared = True

    def _grown(self, changes: list[Change]) -> ChangeLayout:
        """Keep the columns of the definition. Older records lose the fields that it lacks."""
        if self._definition is None and self._layout.origin is None:
            return super()._grown(changes)
        layout = self._changes_layout
        fields = {column.field for column in layout.columns}
        older = {form for form in {each.form for each in changes} if form.kinds.keys() - fields}
        for change in changes if older else ():
            if change.form in older:
                change.row = {name: change.row[name] for name in fields.intersection(change.row)}
                change.unavailable = tuple(name for name in change.unavailable if name in fields)
        return layout

    def _migrate(self, layout: Layout) -> None:
        if self._stage is None:
            super()._migrate(layout)
        else:
            self._use(layout)

    def _start_empty(self) -> None:
        if self._look_up(age_s_max=0) is None:  # No capture may describe the new records.
            self._use(self._layout._replace(origin=None))
        self._use(without_snapshot(self._layout))
        self._outdated = None
        super()._start_empty()

    # --- reading ---

    def _continue_from(self, state: State) -> None:
        super()._continue_from(state)
        self._followed = None  # The table may have lost a column.

    def _scan(self, scanner: Scanner) -> bool:
        if self._definition is not None:
            self._wait = self._follow(scanner, self._definition)
        elif self._layout.origin is not None:
            # Only the definition tells a snapshot's truncation from one of the source.
            self._wait = _lacks_definition(self._topic.name)
        else:
            self._wait = None
        return self._wait is not None or super()._scan(scanner)

    def _add(self, raw: pa.RecordBatch) -> bool:
        if not self._is_captured and self._is_definition_denied and has_captured_records(raw):
            self._is_captured = True
            self._print_warnings()
        if self._definition is not None and has_newer_records(raw, self._definition):
            self._outdated = self._definition
            return False
        return self._take(raw)

    def _obstacle(self, change: Change) -> str | None:
        problem = super()._obstacle(change)
        return HAS_NO_KEY if problem and self._definition and not self._definition.key else problem

    def _follow(self, scanner: Scanner, definition: Definition) -> str | None:
        """Bring the table to this definition, or return why it must wait. Raises Overtaken."""
        if definition == self._outdated:
            return f"{AWAITS_DEFINITION}; {KEEPS_ROWS}"
        if self._followed == (definition, self._layout):
            return None
        layout = self._defined(definition)
        migration = migration_between(self._layout, layout)
        lost = self._lost_columns(migration)
        has_snapshot = self._has_snapshot(definition, migration) and not lost
        # The old values may not fit the new columns. Only a snapshot can end that.
        if definition.difference and not migration.only_adds:
            return definition.difference
        if definition.is_repairing and (migration.added or not has_snapshot):
            return f"{AWAITS_SNAPSHOT}; {KEEPS_ROWS}"
        ends = {partition: kept.stop for partition, kept in self._topic.offsets.items()}
        if has_snapshot and not migration.only_adds and self._is_behind(scanner, definition):
            self._outdated = definition
            return f"{AWAITS_DEFINITION}; {KEEPS_ROWS}"
        if has_snapshot:
            self._protect_own_columns(migration, rebuilds=False)
            self._migrate(layout)
        elif self._is_ahead(definition) or not definition.snapshot.is_read_at(ends):
            return f"{AWAITS_SNAPSHOT}; {KEEPS_ROWS}"
        else:
            self._protect_own_columns(migration, rebuilds=True)
            for name in lost:
                self._events.warn(
                    f"{self._store.place} has lost its column {name}; building the table again"
                )
            self._wait = IS_REBUILDING
            starts = self._starts_of(definition)
            is_long = sum(ends[n] - starts[n] for n in ends) >= LONG_REBUILD_RECORDS_MIN
            try:
                with self._turn.long() if is_long else nullcontext():
                    self._rebuild(scanner, definition, layout)
            except _NewerRecord:
                self._outdated = definition
                self._load()
                return f"{AWAITS_DEFINITION}; {KEEPS_ROWS}"
        self._followed = definition, self._layout
        return None

    def _has_snapshot(self, definition: Definition, migration: Migration) -> bool:
        """True if the rows of the table come from the snapshot of this definition."""
        if (origin := self._layout.origin) is not None:
            return origin.snapshot == definition.snapshot.number
        # The table was filled without a definition. It continues if it can, because retention and
        # compaction may have removed what it has read. It has no row from before the first offsets.
        snapshot = definition.snapshot
        is_whole_topic = not any(snapshot.start_offsets.values())
        has_same_columns = not migration.retyped and not definition.renamed_fields
        return (is_whole_topic or snapshot.is_read_at(self._offsets)) and has_same_columns

    def _lost_columns(self, migration: Migration) -> list[str]:
        """Return the columns that somebody has dropped or renamed, although the source has them."""
        existing = self._existing(column.name for pair in migration.kept for column in pair)
        return [new.name for old, new in migration.kept if not {old.name, new.name} & existing]

    def _protect_own_columns(self, migration: Migration, *, rebuilds: bool) -> None:
        """Raise ClientError if values in a column of the user would be lost. Raises Overtaken."""
        for name in filter(self._has_values, migration.taken_names(self._has_column)):
            self._store.refresh(self._topic_id)  # Another sink may have added the column.
            raise ClientError(
                f"{self._store.place}: the source now has a column {name}, which would overwrite "
                "the values in your own column of that name; rename or drop yours"
            )

    # --- building again ---

    def _rebuild(self, scanner: Scanner, definition: Definition, layout: Layout) -> None:
        """Replace the table with the snapshot and the changes since. Raises Overtaken."""
        is_partial = not has_whole_snapshot(definition, self._topic)
        if is_partial:
            self._report_loss(f"{self._topic.name}: {IS_PARTIAL}")
        layout = _with_origin(layout, is_partial=is_partial)
        self._commit()
        self._is_loaded = False  # After any error, the sink continues from the old copy.
        migration = migration_between(self._layout, layout)
        self._use(layout._replace(rewrite_count=layout.rewrite_count + 1))
        self._offsets = self._starts_of(definition)
        self._truncations.begin(None)
        self._last_records = {}
        self._missed.complete_ms = self._found_ms
        self._refused = {}
        self._repeated_ends = None
        self._bad_ahead = find_bad_ahead(self.errors, self._topic_id, self._offsets)

        with self._store.transaction():
            self._store.refresh(self._topic_id)
            with closing(self._new_stage(migration)) as stage:
                self._stage = stage
                try:
                    record_count, bad = self._fill(scanner, definition, stage)
                finally:
                    self._stage = None
                bad |= {place: each.reason for place, each in stage.prepare().items()}
                reasons = self._commit_bad_of(scanner, bad)
                stage.commit(self._state())
        self._warn_of(migration)
        if stage.unfinished:
            raise OtherTableBehind(stage.unfinished)
        self._is_loaded = True

        self._progress.copied_count += record_count
        self._lag_group.publish(self._topic, self._store.state)
        self._report(Committed(record_count - len(bad), len(bad), dict(self._offsets), reasons))
        self._store.tidy(self._events.warn)

    def _fill(
        self, scanner: Scanner, definition: Definition, stage: Stage
    ) -> tuple[int, dict[RecordId, str]]:
        """Read to the end of the topic. Return the number of records, and why some are bad."""
        unread = {n: range(self._offsets[n], kept.stop) for n, kept in self._topic.offsets.items()}
        record_count = 0
        bad = {}
        with closing(scanner.chunks(unread, bytes_max=self.CHUNK_BYTES_MAX)) as chunks:
            for raw, covered in chunks:
                if has_newer_records(raw, definition):
                    raise _NewerRecord
                changes = self._fitted(raw)
                for change in [each for each in changes if each.error or each.key is None]:
                    if (problem := self._obstacle(change)) is not None:
                        raise self._stop_at(change, problem)
                    if change.error is not None:
                        bad[change.record_id] = change.error
                stage.add(changes)
                record_count += len(changes)
                self._last_records |= last_records_of(raw)
                self._offsets |= {partition: each.stop for partition, each in covered.items()}
                self._truncations.follow(scanner, {each: self._offsets[each] for each in covered})
        return record_count, bad

    def _commit_bad_of(self, scanner: Scanner, bad: Mapping[RecordId, str]) -> list[Reason]:
        """Read the bad records again, and commit those that their table lacks."""
        known = {(n, offset) for n, found in self._bad_ahead.items() for offset in found.tolist()}
        wanted = bad.keys() - known
        reasons: list[Reason] = []
        with closing(scanner.chunks(_ranges_of(wanted), bytes_max=self.CHUNK_BYTES_MAX)) as chunks:
            for raw, _ in chunks:
                places = zip(raw["partition"].to_pylist(), raw["offset"].to_pylist(), strict=True)
                chosen = raw.filter(pa.array([each in wanted for each in places], pa.bool_()))
                changes = self._parser.parse(chosen)
                for change in changes:
                    change.error = bad[change.record_id]
                    if self._options.stops_at_bad:
                        raise self._stop_at(change, f"it is a bad record: {change.error}")
                if changes:
                    rows = pa.Table.from_batches([self._bad_rows(chosen, changes)], ERRORS)
                    self._commit_bad(rows)
                    reasons = (reasons + reasons_of(rows))[:REASONS_MAX]
        return reasons


def _lacks_definition(topic: str) -> str:
    places = places_text(topic)
    return (
        f"the sink no longer finds the table's definition in {places}. Let its user read that "
        f"topic, and in a mirror, copy that topic and allow DESCRIBE_CONFIGS on {topic}; "
        f"{KEEPS_ROWS}. If the definitions are gone for good, fill a new table"
    )


def without_snapshot(layout: Layout) -> Layout:
    """Return the layout of a table that must be built again before it gets any change."""
    return _with_origin(layout, snapshot=None)


def _with_origin(layout: Layout, **fields: Any) -> Layout:
    origin = layout.origin and msgspec.structs.replace(layout.origin, **fields)
    return layout._replace(origin=origin)


def _ranges_of(records: set[RecordId]) -> Offsets:
    firsts = dict(sorted(records, reverse=True))
    lasts = dict(sorted(records))
    return {partition: range(first, lasts[partition] + 1) for partition, first in firsts.items()}
