"""Keeps the columns and the snapshot in each table's description, which the writer publishes."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.captured.definitions import ColumnDefinition, Snapshot
from raftlog.clients.records.captured.values import ValueType
from raftlog.clients.records.identity import identity_of

from .catalog import Declaration, Table, Types
from .encodings import Encodings
from .hidden_columns import hidden_among
from .options import CaptureOptions
from .state import Description, State, TableState

# An event that commits while a survey runs may be newer than what it finds. The next one is sure.
SURVEYS_TO_CHECK: Final = 2
NUMBERS_PER_TABLE: Final = 10_000  # An `attnum` is at most 1,600.
CHILDREN_MAX: Final = 500  # They must fit one record. No query unites more.


class Descriptions:
    """The descriptions of one attempt. Methods raise ClientError and psycopg.Error.

    They do nothing for a capture that does not follow migrations.
    """

    def __init__(
        self,
        options: CaptureOptions,
        state: State,
        brokers: Brokers,
        types: Types,
        encodings: Encodings,
    ) -> None:
        self.time_zone = ""  # As of the last survey.
        self._options = options
        self._state = state
        self._brokers = brokers
        self._types = types
        self._encodings = encodings
        self._described: dict[str, Mapping[str, Declaration]] = {}
        # How many more surveys move the `checked_offsets` of a table. Moving them at each survey
        # would write a definition every few seconds.
        self._checks_left: dict[str, int] = {}
        self._surveyed_ends: dict[TopicName, dict[int, Offset]] = {}

    def note_survey_start(self) -> None:
        """Call this when the topics have the changes from before the survey, and no others."""
        self._surveyed_ends = {
            topic: self._state.end_offsets(topic) for topic in self._state.last_records
        }

    def note_events(self, known: TableState, types: Mapping[str, ValueType | None]) -> None:
        """Call this before events with these columns are written."""
        if known.description is None:
            return
        sent = [(name, each.name) for name, each in types.items() if each is not None]
        if sent != [(each.name, each.type) for each in known.description.columns]:
            self._checks_left[known.name] = SURVEYS_TO_CHECK

    def review(self, table: Table, *, has_changed: bool, is_current: bool) -> None:
        """Bring the description of a followed table up to date with a survey.

        Unless the survey `is_current`, the events from before it may be newer than its columns.
        """
        name = table.name
        if not self._state.follows_migrations:
            return
        known = self._state.tables[name]
        if known.description is None:
            self._adopt(known)
        if has_changed or self._described.get(name) != table.declarations:
            self._describe(table)
            self._checks_left[name] = SURVEYS_TO_CHECK
        self._describe_surroundings(table)
        if is_current and (checks_left := self._checks_left.pop(name, 0)):
            ends = self._surveyed_ends.get(known.topic, {})
            self._state.describe(name, checked_offsets=ends)
            if checks_left > 1 and ends != self._state.end_offsets(known.topic):
                self._checks_left[name] = checks_left - 1

    def begin_snapshot(self, table: Table, *, truncates: bool) -> int | None:
        """Describe the snapshot whose events come next, and return its number."""
        if not self._state.follows_migrations:
            return None
        known = self._state.tables[table.name]
        keys = [TopicPartition(known.topic, number) for number in range(known.partition_count)]
        bounds = bounds_of(self._brokers, keys, is_committed=False)
        starts = {key.partition: end for key, (_, end) in bounds.items()}
        snapshot = Snapshot(_next_number(known), truncates, starts)
        description = Description(snapshot, checked_offsets=starts)
        self._state.change_table(table.name, description=description)
        self._describe(table)
        self._describe_surroundings(table)
        self._checks_left.pop(table.name, None)
        return snapshot.number

    def _adopt(self, known: TableState) -> None:
        """Describe a table of an earlier release. Its whole topic counts as its snapshot."""
        is_complete = known.snapshot != "running"
        snapshot = Snapshot(
            _next_number(known),
            start_offsets=dict.fromkeys(range(known.partition_count), 0),
            end_offsets=self._state.end_offsets(known.topic) if is_complete else None,
        )
        self._state.change_table(known.name, description=Description(snapshot))

    def _describe_surroundings(self, table: Table) -> None:
        """Note what changes the answers to queries of the table, but none of its events."""
        children = {
            name: self._state.topic_of(name, prefix=self._options.prefix)
            for name in table.children[:CHILDREN_MAX]
        }
        self._state.describe(
            table.name,
            time_zone=self.time_zone,
            default_collation=table.default_collation,
            children=children,
        )

    def _describe(self, table: Table) -> None:
        known = self._state.tables[table.name]
        names = [each.name for each in table.columns]
        hidden = hidden_among(self._options, known, names).names
        fields = self._encodings.fields_of([name for name in names if name not in hidden])
        columns = tuple(
            ColumnDefinition(
                name=name,
                field=fields[name],
                type=self._types.of(oid, modifier).name,
                declared_type=table.declarations[name].type,
                is_nullable=table.declarations[name].is_nullable,
                number=table.root.oid * NUMBERS_PER_TABLE + table.declarations[name].number,
                base_type=table.declarations[name].item_type,
                labels=table.declarations[name].labels,
                collation=table.declarations[name].collation,
                casing=table.declarations[name].casing,
                is_deterministic=table.declarations[name].is_deterministic,
            )
            for name, oid, modifier in table.columns
            if name not in hidden
        )
        numbered = {table.declarations[name].number: field for name, field in fields.items()}
        renamed = {
            self._encodings.fields_of([name])[name]: numbered[number]
            for name, number in known.former_names.items()
            if number in numbered
        }
        omitted = (*(name for name in names if name in hidden), *table.unpublished)
        self._state.describe(table.name, columns=columns, omitted=omitted, renamed_fields=renamed)
        if (topic := identity_of(self._brokers, known.topic)) is not None:
            topic_id = str(UUID(topic.topic_id))
            self._state.describe(table.name, cluster_id=topic.cluster_id, topic_id=topic_id)
        self._described[table.name] = table.declarations


def _next_number(known: TableState) -> int:
    """Number a snapshot by the time, which also grows after a capture has lost its state."""
    last_number = 0 if known.description is None else known.description.snapshot.number
    return max(time.time_ns() // 1_000_000, last_number + 1)
