"""Keeps the state of each table in step with its definition in the database.

There is one rule. If the stream can't continue a table, the table is no longer followed, and it
gets a new snapshot as soon as it can be captured. Any other change without events only warns.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec

from raftlog.text.shell import shell_command

from .catalog import Table, Types
from .database import Database, Survey
from .encodings import Encodings
from .events import Batch, TableEvents
from .options import CaptureOptions
from .pgoutput import Column, Lsn, Relation
from .requirements import Requirements
from .silent_changes import silent_changes
from .state import State, TableState

KEY_CHANGED = "its key has changed"


class FollowedTables:
    """The tables of one attempt. All methods change `state`, and raise errors of the database."""

    def __init__(
        self,
        options: CaptureOptions,
        state: State,
        database: Database,
        requirements: Requirements,
        encodings: Encodings,
        batch: Batch,
        say: Callable[[str], object],
    ) -> None:
        self.problems: dict[str, str] = {}  # By table, as of the last review.
        self._options = options
        self._state = state
        self._database = database
        self._requirements = requirements
        self._types = Types(database.connection)
        self._say = say
        self._advised: set[str] = set()
        self._new_events = partial(
            TableEvents,
            prefix=options.prefix,
            database=database.connection.info.dbname,
            encodings=encodings,
            batch=batch,
        )

    def review(self, survey: Survey) -> list[Table]:
        """Return the tables that need a snapshot. The stream must be at the survey's LSN."""
        self.problems = self._requirements.problems(survey)
        for name, known in self._state.tables.items():
            if known.is_followed:
                self._review_table(name, known, survey)
        followed_topics = {
            known.topic: name for name, known in self._state.tables.items() if known.is_followed
        }
        pending = []
        for name, table in survey.tables.items():
            owner = followed_topics.get(self._options.topic_of(name), name)
            if owner != name:
                self.problems.setdefault(name, f"{name}: {owner} has the same topic")
            if name not in self.problems and self._needs_snapshot(name):
                pending.append(table)
        return pending

    def _needs_snapshot(self, name: str) -> bool:
        known = self._state.tables.get(name)
        return known is None or not known.is_followed or known.snapshot != "done"

    def _review_table(self, name: str, known: TableState, survey: Survey) -> None:
        table = survey.tables.get(name)
        if table is None or table.root.oid != known.oid:
            self._database.unpublish(known.oid)
            is_wanted = self._options.wants(name)
            self._give_up(name, "it was dropped or renamed" if is_wanted else "it is not named")
        elif table.membership_oid != known.membership_oid or table.is_filtered:
            self._give_up(name, "its entry in the publication was changed")
        elif table.root.key != known.key or _may_have_new_order(known, table):
            self._give_up(name, KEY_CHANGED)
        elif table.shape != known.shape or known.truncated_lsn:
            self._compare(name, known, table, survey)

    def _compare(self, name: str, known: TableState, table: Table, survey: Survey) -> None:
        hidden = {*known.hidden, *self._excluded(name, [each.name for each in table.columns])}
        for change in silent_changes(
            known.shape,
            table,
            hidden=hidden,
            was_truncated=bool(known.truncated_lsn),
            is_empty=self._database.is_empty,
        ):
            self._state.warn(name, f"{change}, which can change rows without events")
        # Keep the TRUNCATE until a survey has begun after it, and so shows the new files.
        is_truncation_seen = known.truncated_lsn < survey.start_lsn
        truncated_lsn = 0 if is_truncation_seen else known.truncated_lsn
        self._state.change_table(name, shape=table.shape, truncated_lsn=truncated_lsn)

    def _give_up(self, name: str, reason: str) -> None:
        self._state.change_table(name, is_followed=False)
        self._say(f"{name}: {reason}, so its topic continues only with a new snapshot")

    def warnings(self) -> list[str]:
        warnings = []
        for name, known in self._state.tables.items():
            if known.is_followed and known.warnings:
                command = shell_command(
                    "raftlog", "jobs", "snapshot", names=[self._options.name, name]
                )
                warnings.append(f"{name}: {'; '.join(known.warnings)}. To copy it again: {command}")
        return warnings

    def take_requests(self, request_ids: Mapping[str, str]) -> None:
        for name, request_id in request_ids.items():
            known = self._state.tables.get(name)
            if known is not None and known.request_id != request_id:
                self._state.change_table(name, snapshot="requested", request_id=request_id)

    def begin_snapshot(self, table: Table, *, partition_count: int) -> TableEvents:
        """Follow a table as it is now, and return the events for its rows."""
        known = self._state.tables.get(table.name)
        assert table.membership_oid is not None
        begun = TableState(
            table.schema,
            table.table,
            self._options.topic_of(table.name),
            is_followed=True,
            snapshot="running",
            oid=table.root.oid,
            membership_oid=table.membership_oid,
            key=table.root.key,
            partition_count=partition_count,
            shape=table.shape,
            request_id="" if known is None else known.request_id,
        )
        # A column that was left out comes back only with a snapshot that the user has asked for.
        if known is not None and known.snapshot != "requested":
            hidden = tuple(name for name in known.hidden if name not in begun.key)
            begun = msgspec.structs.replace(begun, columns=known.columns, hidden=hidden)
        self._state.tables[table.name] = begun
        events = self._events(table.name, table.columns)
        self._state.change_table(table.name, key_form=events.key_form)
        return events

    def continue_snapshot(self, table: Table) -> TableEvents | None:
        """Return the events for the next rows, or None if the snapshot must begin."""
        known = self._state.tables.get(table.name)
        if known is None or not known.is_followed or known.snapshot != "running":
            return None
        if known.last_key is None:
            return None
        events = self._events(table.name, table.columns)
        return events if events.key_form == known.key_form else None

    def events_of(self, relation: Relation) -> TableEvents | None:
        name = self._name_of(relation.oid)
        if name is None:
            return None
        known = self._state.tables[name]
        has_key = relation.has_full_identity or bool(known.key)
        if has_key and relation.identity.issuperset(known.key):
            events = self._events(name, relation.columns)
            if events.key_form == known.key_form:
                return events
        self._give_up(name, KEY_CHANGED)
        return None

    def note_truncation(self, oid: int, lsn: Lsn) -> None:
        if (name := self._name_of(oid)) is not None:
            self._state.change_table(name, truncated_lsn=lsn)

    def _name_of(self, oid: int) -> str | None:
        tables = self._state.tables.items()
        return next((name for name, each in tables if each.is_followed and each.oid == oid), None)

    def _events(self, name: str, columns: Sequence[Column]) -> TableEvents:
        self._note_columns(name, tuple(column.name for column in columns))
        known = self._state.tables[name]
        types = {
            each: None if each in known.hidden else self._types.of(oid, modifier)
            for each, oid, modifier in columns
        }
        return self._new_events(known, types, on_placeholder=partial(self._note_placeholder, name))

    def _note_columns(self, name: str, columns: tuple[str, ...]) -> None:
        """Decide which columns are left out. One that was left out stays so under any name."""
        known = self._state.tables[name]
        hidden = {*known.hidden, *self._excluded(name, columns)}.difference(known.key)
        # The stream identifies columns only by name. If a hidden column is no longer at its index,
        # it may have been renamed, so each new name is hidden too.
        has_moved = any(
            column in hidden and columns[place : place + 1] != (column,)
            for place, column in enumerate(known.columns)
        )
        for column in columns:
            if has_moved and column not in (*known.columns, *hidden, *known.key):
                hidden.add(column)
                self._state.warn(
                    name, f"the column {column} is left out, because it may be an excluded one"
                )
        self._state.change_table(name, columns=columns, hidden=tuple(sorted(hidden)))

    def _excluded(self, name: str, columns: Sequence[str]) -> list[str]:
        return [column for column in columns if self._options.excludes(name, column)]

    def _note_placeholder(self, name: str, is_new_key: bool) -> None:
        if is_new_key:
            self._state.warn(name, "a row got a new key, and its event lacks a large value")
        if name not in self._advised:
            self._advised.add(name)
            self._say(
                f"{name}: updates have a placeholder for large values that they do not change; "
                "they have the values if it, and each partition, has REPLICA IDENTITY FULL"
            )


def _may_have_new_order(known: TableState, table: Table) -> bool:
    """True if a column of the key was altered during a snapshot, for example its collation."""
    return known.snapshot == "running" and any(
        column.name in known.key and table.shape.columns.get(number) != column
        for number, column in known.shape.columns.items()
    )
