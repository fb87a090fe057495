"""The table that results from a topic's changes, for `raftlog.read` and SQL."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from functools import partial

import msgspec
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.declared_types import Place

from ..client import TableClient
from ..columns import ERROR
from ..declared import Wanted
from ..decoding import null_word_warner
from ..query_uses import name_in_query
from ..scan import ROWS_MAX, Chunk, Offsets, Scanner, Topic
from ..split_keys import VERSIONS, latest_of, split_warning
from ..table import Cut, TopicTable, within
from ..text_numbers import TextNumber
from ..traced_types import TracedType
from .arrow_rows import convert_rows, table_of
from .captured import by_field, columns_of
from .change import (
    DELETE,
    NO_FORM,
    NO_HORIZON,
    PLAIN,
    TOMBSTONE,
    Change,
    NetChanges,
    RowId,
    unavailable_warning,
)
from .completeness import check_latest
from .layout import ChangeLayout, Column, Naming, declared_kinds
from .meanings import meanings_of
from .open_decimals import NUMERIC_TEXT, doubles_warning, too_narrow, widened
from .parsing import ChangeParser, horizon_after, obstacle
from .plain_json import adapted, respell
from .text_columns import TextColumns


class LatestRows(TopicTable):
    """The newest row of each key. It is held in memory, because any record can add a column.

    As in any other topic's table, a value that does not fit is null, and its row has the reason.
    A captured table has the columns of its definition.
    """

    def __init__(
        self,
        client: TableClient,
        topic: Topic,
        cut: Cut,
        events: Events,
        *,
        registry: str | None,
        wanted: Wanted,
        way_to_accept: str | None = None,
    ) -> None:
        """Read the selected records. `way_to_accept` is for `check_latest`. Raises ClientError."""
        self.topic = topic
        self._query = wanted.query
        self._is_current = cut.until_ms is None  # An earlier state may have had other columns.
        self.definition = check_latest(
            client, topic, cut.offsets, events.warn, way_to_accept=way_to_accept
        )
        # A capture moves its keys itself.
        is_by_partition = cut.is_by_partition or self.definition is not None
        self._merges_keys = len(topic.offsets) > 1 and not is_by_partition
        self._deletes_ms: dict[RowId, int] = {}  # The time of each last delete, if it merges keys.
        self._declared = by_field(declared_kinds(wanted), self.definition)
        self._parser = ChangeParser(client, topic.name, registry)
        self._parser.use(self._declared, has_fields=False)
        self._parser.rename(self.definition.renamed_fields if self.definition else {})
        self._net = NetChanges()
        self._errors: dict[RowId, tuple[int, str]] = {}  # With the offset of the bad record.
        self._horizon = NO_HORIZON
        self._newest: list[Change] = []  # The last change with fields, for an empty table.
        self._kinds: dict[str, str] = {}  # The kind of each field, even of replaced rows.
        self._keyless_count = 0
        self._traced_types: dict[Place, TracedType] = {}
        with closing(Scanner(client.session(), topic, events)) as scanner:
            for raw, _ in scanner.chunks(self._needed_offsets(cut)):
                changes = self._parser.parse(within(raw, cut))
                self._horizon = horizon_after(self._horizon, changes, topic, events.warn)
                self._add(changes)
        self._rows = self._table(events, wanted)
        self.schema = self._rows.schema
        del self._net, self._errors, self._deletes_ms

    def _needed_offsets(self, cut: Cut) -> Offsets:
        """Begin at the latest snapshot, as a sink does. Earlier events may have outdated keys."""
        if self.definition is None or not self._is_current:
            return cut.offsets
        snapshot = self.definition.snapshot
        ends = {partition: kept.stop for partition, kept in self.topic.offsets.items()}
        # The partitions that are not read need not have their part of the snapshot.
        if not snapshot.is_read_at((snapshot.end_offsets or {}) | ends):
            return cut.offsets
        return {
            partition: range(max(each.start, snapshot.start_offsets.get(partition, 0)), each.stop)
            for partition, each in cut.offsets.items()
        }

    def _add(self, changes: list[Change]) -> None:
        count = len(self.topic.offsets)
        for change in changes:
            if (problem := obstacle(change, partition_count=count)) is not None:
                raise ClientError(
                    f"{self.topic.name} has no latest rows, because of partition "
                    f"{change.partition}, offset {change.offset}: {problem}"
                )
            if change.key is None:
                self._keyless_count += not change.truncates_all
            elif change.error is not None:
                self._errors[change.partition, change.key] = (change.offset, change.error)
                change.error = None
                change.op = PLAIN
                change.unavailable = ()
            elif change.form.kinds:
                self._newest = [change]
        for form in dict.fromkeys([change.form for change in changes]):
            self._kinds.update(form.kinds)
        self._net.add(changes)
        for change in changes if self._merges_keys else ():
            if change.op in (DELETE, TOMBSTONE) and change.key is not None:
                self._deletes_ms[change.partition, change.key] = change.timestamp_ms

    def _without_outdated(self, rows: dict[RowId, Change], events: Events) -> list[Change]:
        """Apply the rule for keys that are in several partitions."""
        if len(self.topic.offsets) > 1:
            times_ms = self._deletes_ms | {each: row.timestamp_ms for each, row in rows.items()}
            columns = [
                [key for _, key in times_ms],
                [partition for partition, _ in times_ms],
                list(times_ms.values()),
                [each in rows for each in times_ms],
            ]
            outdated = latest_of(pa.table(columns, schema=VERSIONS)).outdated
            if len(outdated):
                events.warn(split_warning(self.topic.name, is_merged=self._merges_keys))
            for each in outdated.to_pylist() if self._merges_keys else ():
                del rows[each["partition"], each["key"].decode()]
        return list(rows.values())

    def _table(self, events: Events, wanted: Wanted) -> pa.Table:
        rows = NetChanges(self._net.rows.values(), horizon=self._horizon).rows
        changes = self._without_outdated(rows, events)
        changes.sort(key=lambda change: (change.partition, change.offset))
        newest = list(map(msgspec.structs.replace, self._newest))
        layout = self._layout_for(changes, newest, wanted)
        # Without a schema, a value that has replaced a placeholder is not in its row's form.
        fields = {name for row in changes for name, value in row.row.items() if value is not None}
        fields -= {column.field for column in layout.columns}
        kept = {name: kind for name, kind in self._kinds.items() if name in fields}
        layout = layout.declaring(kept | self._declared, Naming())
        texts = TextColumns(self.topic.name, wanted.uses, wanted.option)
        self._traced_types |= texts.add(changes, layout)
        respell(changes, layout, null_word_warner(self.topic.name, events.warn))
        for change in changes:
            offset, error = self._errors.get((change.partition, change.key or ""), (None, None))
            if offset == change.offset:
                change.error = error
            if change.error is not None:
                change.row = {}
                change.form = NO_FORM
        self._warn(changes, events)
        narrow = too_narrow(layout, changes)
        layout = layout.replacing({each: widened(each, values) for each, values in narrow.items()})
        return self._converted(changes, layout)

    def _layout_for(
        self, changes: list[Change], newest: list[Change], wanted: Wanted
    ) -> ChangeLayout:
        """Return the columns. Remove the values of those that the source has dropped."""
        # A query may ask for the words, as in `price <> 'n/a'`.
        needed = {*wanted.uses.texts, *wanted.json_names}
        grown = partial(
            adapted,
            naming=Naming(),
            has_rows=False,
            keeps_words=lambda field: name_in_query((field,)) in needed,
        )
        layout = ChangeLayout(is_upsert=True, summaries={})
        if self.definition is None:
            return grown(layout, changes or newest).layout
        current = columns_of(self.definition)
        if not self._is_current:
            return _renamed(grown(layout, changes or newest).layout, current)
        fields = {column.field for column in current} | self._declared.keys()
        checked = self.definition.checked_offsets
        # The newest events may have a column that the capture has not described yet.
        newer = {each.form for each in changes if each.offset >= checked.get(each.partition, 0)}
        fields.update(*(form.kinds for form in newer))
        _keep_fields(changes, fields)
        # Rows from before a migration widen a type, until the capture has read them again.
        layout = grown(layout._replace(columns=current), changes).layout
        kept = (column for column in layout.columns if column.field in fields)
        return layout._replace(columns=tuple(kept))

    def _converted(self, changes: list[Change], layout: ChangeLayout) -> pa.Table:
        for change, reason in convert_rows(changes, layout):
            change.error = reason
        rows = table_of(changes, layout)
        self.meanings = meanings_of(self.definition, layout, rows, {}, self._query)
        errors = pa.array([change.error for change in changes], pa.string())
        for column in layout.columns:
            if column.arrow_kind == NUMERIC_TEXT:  # Only text holds these numbers.
                self._traced_types[(column.name,)] = TracedType("double")
        return rows.append_column(ERROR, errors)

    @property
    def traced_types(self) -> dict[Place, TracedType]:
        return self._traced_types

    def _warn(self, changes: list[Change], events: Events) -> None:
        name = self.topic.name
        if self._keyless_count:
            events.warn(f"{name}: {self._keyless_count:,} records without a key are left out")
        if any(change.unavailable for change in changes):
            events.warn(unavailable_warning(name))

    def chunks(self, cut: Cut, events: Events, *, is_decoded: bool = True) -> Generator[Chunk]:
        rows = self._rows
        for (name,), traced in self._traced_types.items():
            if (
                traced.is_computed
                and traced.name == "double"
                and not isinstance(traced, TextNumber)
            ):
                events.warn(doubles_warning(self.topic.name, name))
        for batch in rows.to_batches(ROWS_MAX):
            yield Chunk(batch, {})


def _renamed(layout: ChangeLayout, current: tuple[Column, ...]) -> ChangeLayout:
    """Give each column that the source still has its name there."""
    names = {column.field: column.name for column in current}
    columns: list[Column] = []
    for column in layout.columns:
        name = Naming().name_for(names.get(column.field, column.field), columns)
        columns.append(column._replace(name=name))
    return layout._replace(columns=tuple(columns))


def _keep_fields(changes: list[Change], fields: set[str]) -> None:
    for change in changes:
        if not change.row.keys() <= fields:
            change.row = {name: value for name, value in change.row.items() if name in fields}
            change.unavailable = tuple(name for name in change.unavailable if name in fields)
