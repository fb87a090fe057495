"""Keeps a table with upserts equal to its source, and follows the migrations of a captured table.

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
definition, builder.py chooses the columns.
"""

from __future__ import annotations

import time
from typing import Any, Final

import msgspec
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import Definition, places_text
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.tables.changes.captured import (
    by_field,
    gone_gap,
    gone_warning,
    has_other_producer,
    has_whole_snapshot,
)
from raftlog.pipelines.tables.changes.change import TRUNCATE
from raftlog.pipelines.tables.changes.layout import declared_kinds
from raftlog.pipelines.tables.changes.newer_records import has_captured_records, has_newer_records
from raftlog.pipelines.tables.changes.parsing import warn_of_deleted_start
from raftlog.pipelines.tables.scan import count_of

from ..bad_records.errors_table import retire_bad_records
from ..bad_records.unresolved import UnresolvedRecords
from ..output import Output
from ..stores.layout import Layout
from ..turns import LONG_TURN_RECORDS_MIN, Turn
from .builder import ChangeBuilder
from .erasure import erase
from .migrations import Migration, defined_layout, migration_between
from .rebuilding import NewerRecord, Rebuild

# The sinks of one process share a look at the definitions for this long.
DEFINITION_AGE_S_MAX: Final = 1.0
ERASE_INTERVAL_S: Final = 3600.0
GONE: Final = ("dropped", "renamed")
AWAITS_DEFINITION: Final = "the source has changed, and the capture has not described that yet"
AWAITS_SNAPSHOT: Final = "the snapshot of the source is not complete yet"
IS_REBUILDING: Final = "it is being built again from a new snapshot"
IS_PARTIAL: Final = (
    "the start of its snapshot was deleted before it was in the table, probably by retention; "
    "`raftlog jobs snapshot` makes a new one"
)
KEEPS_ROWS: Final = "until then, it keeps its earlier rows"


class Copy:
    """A table with upserts. It calls the builder as far as the definition allows."""

    # The definition with which the sink has met a newer record. It is useless to read on with it.
    _outdated: Definition | None = None
    # The last definition, and the layout, that needed no change.
    _followed: tuple[Definition, Layout] | None = None
    _wait: str | None = None  # Why the sink does not read on.
    _erase_due_s = 0.0
    _has_other_producer = False  # True if another program continues a removed capture's topic.
    _is_captured = False  # True once a record has shown that the topic should have a definition.

    def __init__(self, output: Output, builder: ChangeBuilder) -> None:
        self._output = output
        self._cursor = output.cursor
        self.builder = builder
        self.table = table = builder.table
        self.unresolved = UnresolvedRecords(
            self._cursor.client,
            table.parser,
            lambda: output.errors,
            output.options.command_for("repair"),
        )
        builder.bad_row_ids = self.unresolved.row_ids

    # --- the definition ---

    def _look_up(self, *, age_s_max: float = DEFINITION_AGE_S_MAX) -> Definition | None:
        found = self._cursor.client.definitions.of(self._cursor.topic.name, age_s_max=age_s_max)
        self._has_other_producer = found is not None and has_other_producer(
            found, self._cursor.topic
        )
        if self._has_other_producer:
            if age_s_max and self._output.layout.origin:  # The capture may just have started again.
                return self._look_up(age_s_max=0)
            found = None
        if found != self.builder.definition:
            self.builder.definition = found
            self.builder.declared = by_field(declared_kinds(self._output.options.types), found)
            self._print_warnings()
        return found

    def _print_warnings(self) -> None:
        for warning in self.warnings():
            self._output.warn_once(warning)

    @property
    def _is_definition_denied(self) -> bool:
        return self.builder.definition is None and self._cursor.client.definitions.is_denied(
            self._cursor.topic.name
        )

    def _defined(self, definition: Definition) -> Layout:
        return defined_layout(
            self._output.layout, definition, self.builder.declared, self.table.NAMING
        )

    def _starts_of(self, definition: Definition) -> dict[int, int]:
        starts = definition.snapshot.start_offsets
        return {
            partition: max(kept.start, starts.get(partition, 0))
            for partition, kept in self._cursor.topic.offsets.items()
        }

    def _is_ahead(self, definition: Definition) -> bool:
        """True if the topic ends before the snapshot begins, as a mirror's copy can."""
        starts = definition.snapshot.start_offsets
        return any(starts.get(n, 0) > kept.stop for n, kept in self._cursor.topic.offsets.items())

    def _is_behind(self, definition: Definition) -> bool:
        """True if the table has records that are newer than the definition.

        That happens if the topic of the definitions has lost its last records.
        """
        checked = definition.checked_offsets
        unchecked = {
            n: range(
                max(kept.start, checked.get(n, 0)), min(kept.stop, self._cursor.offsets.get(n, 0))
            )
            for n, kept in self._cursor.topic.offsets.items()
        }
        with self._cursor.chunks(unchecked) as chunks:
            return any(has_newer_records(raw, definition) for raw, _ in chunks)

    # --- the status ---

    def warnings(self) -> list[str]:
        if self._is_captured and self._is_definition_denied:
            return [
                f"without READ on {places_text(self._cursor.topic.name)}, the sink can't follow "
                "migrations, and does not learn when a topic differs from its source"
            ]
        gone = self.builder.definition and gone_warning(self.builder.definition, holder="the copy")
        return [f"{self._output.store.place}: {gone}"] if gone else []

    def gap(self) -> Problem | None:
        """Return the gap of a table that is gone. A table that returns is copied again."""
        return gone_gap(self.builder.definition, self._cursor.topic)

    @property
    def _is_source_gone(self) -> bool:
        return self.builder.definition is not None and self.builder.definition.status in GONE

    def reasons(self) -> list[str]:
        """Return why the table differs from its source, apart from its lag and its bad records.

        It is called for each report, so it only looks at what `review` has found.
        """
        reasons = list(filter(None, [self.table.lacking.reason]))
        if self._is_source_gone:  # The copy has nothing to equal.
            return reasons
        if (origin := self._output.layout.origin) is not None and origin.is_partial:
            reasons = [IS_PARTIAL, *reasons]
        if (definition := self.builder.definition) is None:
            return [*filter(None, [self._wait]), *reasons]
        own = self._wait or (None if definition.snapshot.is_complete else AWAITS_SNAPSHOT)
        # To remove a capture ends the copy on purpose, so that is only a warning.
        difference = "" if definition.status == "removed" else definition.difference
        return [*filter(None, [difference or own]), *reasons]

    @property
    def is_waiting(self) -> bool:
        """True if the last scan has left records unread on purpose. They count as lag."""
        return self._wait is not None and not self._is_source_gone

    @property
    def has_ended(self) -> bool:
        """True if it waits for the snapshot of a table that is gone, which stays incomplete."""
        return self._wait is not None and self._is_source_gone

    def review(self) -> None:
        """Find out whether the committed table differs. It is called before and after reading."""
        if self._output.store.state is not None:
            self.unresolved.update(
                self._cursor.scanner, self._cursor.topic, dict(self._output.store.state.offsets)
            )
            # A capture that writes definitions gives the newest event of each key all values.
            if self._output.layout.origin is None:
                self.table.lacking.update(self._output.changes_layout, self.unresolved.row_ids)
            else:
                self.table.lacking.reason = None

    def erase_if_due(self) -> None:
        """Call this after `review`. Raises Overtaken."""
        if time.monotonic() >= self._erase_due_s:
            definition = self.builder.definition
            starts = definition.snapshot.start_offsets if definition and not self._wait else {}
            erase(self._output, self.unresolved.record_ids(starts))
            self._erase_due_s = time.monotonic() + ERASE_INTERVAL_S

    def skip_erased(self) -> None:
        """Skip the unread records that the capture has deleted, because a `t` follows them."""
        definition = self.builder.definition
        if definition and has_whole_snapshot(definition, self._cursor.topic):
            for partition, loss in self._cursor.removed_unread().items():
                self._cursor.seek(partition, loss.resume_offset)

    # --- starting ---

    def create(self) -> bool:
        has_records = count_of(self._cursor.topic.offsets) > 0
        definition = self._look_up(age_s_max=0 if has_records else DEFINITION_AGE_S_MAX)
        if definition is None:
            return self.builder.create()
        is_partial = not has_whole_snapshot(definition, self._cursor.topic)
        if is_partial:
            warn_of_deleted_start(self._cursor.topic, self._output.warn_once)
        layout = _with_origin(self._defined(definition), is_partial=is_partial)
        starts = self._starts_of(definition)
        if definition.is_repairing or self._is_ahead(definition):
            layout = without_snapshot(layout)
            starts = self._cursor.starts()
        self._output.restart(starts)
        self.builder.migrate(layout)
        return True

    def declare(self) -> None:
        definition = self._look_up()
        if self._has_other_producer:
            self.builder.migrate(self._output.layout._replace(origin=None))
        if definition is None:
            if self._output.layout.origin is None:
                self.builder.declare()
        elif not self.builder.is_declared:
            for field in sorted(
                self.builder.declared.keys() - {c.field for c in definition.columns}
            ):
                self._output.warn_once(
                    f"{self._output.store.place}: a type is declared for {field}, "
                    f"but {definition.name} has no such column"
                )
            layout = self._output.changes_layout
            fields = {column.field for column in layout.columns}
            declared = {
                field: kind for field, kind in self.builder.declared.items() if field in fields
            }
            self.builder.adopt(layout.declaring(declared, self.table.NAMING))
            self.builder.is_declared = True

    def resume(self, layout: Layout) -> None:
        self.builder.resume(layout)
        self._followed = None  # The table may have lost a column.

    def start_empty(self) -> None:
        """Remove all rows, and continue at the start of the topic. Raises Overtaken."""
        layout = without_snapshot(self._output.layout)
        if self._look_up(age_s_max=0) is None:  # No capture may describe the new records.
            layout = layout._replace(origin=None)
        self._outdated = None
        with self._output.writing():
            # The bad records go first. After a crash here, the next start finds the same problem.
            retire_bad_records(
                self._output.errors,
                self._cursor.topic_id,
                dict.fromkeys(self._cursor.topic.offsets, 0),
            )
            warn_of_deleted_start(self._cursor.topic, self._output.warn_once)
            self._output.restart(self._cursor.starts())
            changes = self._output.changes_layout._replace(
                horizon_us=0, horizon_partition=-1, decodes_keys=None
            )
            self.builder.use(layout._replace(changes=changes))
            self.table.commit_empty()
        self._output.clear_gap()

    # --- reading ---

    def follow(self, turn: Turn) -> bool:
        """Bring the table to its definition. Return False if the sink must not read on."""
        if self.builder.definition is not None:
            self._wait = self._follow(self.builder.definition, turn)
        elif self._output.layout.origin is not None:
            # Only the definition tells a snapshot's truncation from one of the source.
            self._wait = _lacks_definition(self._cursor.topic.name)
        else:
            self._wait = None
        return self._wait is None

    def add(self, raw: pa.RecordBatch) -> bool:
        if not self._is_captured and self._is_definition_denied and has_captured_records(raw):
            self._is_captured = True
            self._print_warnings()
        if self.builder.definition is not None and has_newer_records(raw, self.builder.definition):
            self._outdated = self.builder.definition
            return False
        return self.builder.add(raw)

    def note_caught_up(self) -> None:
        self._cursor.complete_ms = self._cursor.found_ms
        self.builder.has_met_compaction = False

    def _follow(self, definition: Definition, turn: Turn) -> str | None:
        """Bring the table to this definition, or return why it must wait. Raises Overtaken."""
        if definition == self._outdated:
            return f"{AWAITS_DEFINITION}; {KEEPS_ROWS}"
        if self._followed == (definition, self._output.layout):
            return None
        layout = self._defined(definition)
        migration = migration_between(self._output.layout, layout)
        lost = self._lost_columns(migration)
        has_snapshot = self._has_snapshot(definition, migration) and not lost
        # The old values may not fit the new columns. Only a snapshot can end that.
        if definition.difference and not (definition.has_right_values or migration.only_adds):
            return definition.difference
        if definition.is_repairing and (migration.added or not has_snapshot):
            return f"{AWAITS_SNAPSHOT}; {KEEPS_ROWS}"
        ends = {partition: kept.stop for partition, kept in self._cursor.topic.offsets.items()}
        if has_snapshot and not migration.only_adds and self._is_behind(definition):
            self._outdated = definition
            return f"{AWAITS_DEFINITION}; {KEEPS_ROWS}"
        if has_snapshot:
            self.table.protect_own_columns(migration, rebuilds=False)
            self.builder.migrate(layout)
        elif self._is_ahead(definition) or not definition.snapshot.is_read_at(ends):
            return f"{AWAITS_SNAPSHOT}; {KEEPS_ROWS}"
        else:
            self.table.protect_own_columns(migration, rebuilds=True)
            for name in lost:
                self._output.warn(
                    f"{self._output.store.place} has lost its column {name}; "
                    "building the table again"
                )
            self._rebuild(definition, layout, turn)
        self._followed = definition, self._output.layout
        return None

    def _has_snapshot(self, definition: Definition, migration: Migration) -> bool:
        """True if the rows of the table come from the snapshot of this definition."""
        if migration.dropped and not definition.key:  # The keys of its rows cover that column.
            return False
        if (origin := self._output.layout.origin) is not None:
            return origin.snapshot == definition.snapshot.number
        # The table was filled without a definition. It continues if it can, because retention and
        # compaction may have removed what it has read. It has no row from before the first offsets.
        snapshot = definition.snapshot
        is_whole_topic = not any(snapshot.start_offsets.values())
        has_same_columns = not migration.retyped and not definition.renamed_fields
        return (is_whole_topic or snapshot.is_read_at(self._cursor.offsets)) and has_same_columns

    def _lost_columns(self, migration: Migration) -> list[str]:
        """Return the columns that somebody has dropped or renamed, although the source has them."""
        existing = self.table.existing(column.name for pair in migration.kept for column in pair)
        return [new.name for old, new in migration.kept if not {old.name, new.name} & existing]

    def rebuild_after(self, problem: str, turn: Turn) -> bool:
        """Build the table again from the topic. Return False if that could lose rows or values."""
        output = self._output
        try:
            self.table.protect_own_columns(
                migration_between(output.layout, output.layout), rebuilds=True
            )
        except ClientError:
            return False
        if (definition := self.builder.definition) is None:
            is_whole = self._fit_whole_topic()
        else:
            is_whole = (
                has_whole_snapshot(definition, self._cursor.topic) and not definition.is_repairing
            )
        if is_whole:
            output.warn_once(f"{problem}; building {output.store.place} again from the topic")
            self._rebuild(definition, output.layout, turn)
        return is_whole

    def _fit_whole_topic(self) -> bool:
        """Add the columns that a stage needs. Return False unless the topic has each row whole."""
        if any(self._cursor.starts().values()):
            return False
        with self._cursor.chunks(self._cursor.topic.offsets) as chunks:
            for raw, _ in chunks:
                changes = self.table.parser.parse(raw)
                if any(each.unavailable or each.error or each.op == TRUNCATE for each in changes):
                    return False
                if self.builder.adapt(changes):
                    return False
        return not self._output.changes_layout.horizon_us

    def _rebuild(self, definition: Definition | None, layout: Layout, turn: Turn) -> None:
        """Replace the table with the snapshot and the changes since. Raises Overtaken."""
        self._wait = IS_REBUILDING
        starts = self._starts_of(definition) if definition else self._cursor.starts()
        record_count = sum(kept.stop - starts[n] for n, kept in self._cursor.topic.offsets.items())
        if record_count >= LONG_TURN_RECORDS_MIN:
            turn.prolong()
        if is_partial := definition is not None and not has_whole_snapshot(
            definition, self._cursor.topic
        ):
            self._output.report_loss(f"{self._cursor.topic.name}: {IS_PARTIAL}")
        try:
            Rebuild(self._output, self.builder).run(
                _with_origin(layout, is_partial=is_partial), starts
            )
        except NewerRecord:
            self._outdated = definition
            raise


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
