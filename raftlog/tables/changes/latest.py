"""The table that results from a topic's changes, for `raftlog.read` and SQL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from contextlib import closing

import msgspec
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.records.reading.reader import Events
from raftlog.records.schemas.declared_types import Place
from raftlog.text.exact_json import dumps

from ..client import TableClient
from ..columns import ERROR
from ..declared import Wanted
from ..formats.types import JSON
from ..guessed import left_out
from ..scan import ROWS_MAX, Chunk, Scanner, Topic
from ..table import Cut, TopicTable, within
from ..usual_types import UsualType
from .arrow_rows import convert_rows, table_of
from .change import (
    NO_FORM,
    NO_HORIZON,
    PLAIN,
    Change,
    NetChanges,
    RowId,
    split_key_warning,
    unavailable_warning,
)
from .layout import ChangeLayout, Naming, declared_kinds, is_of_kind
from .parsing import ChangeParser, horizon_after, obstacle, warn_of_deleted_start


class LatestRows(TopicTable):
    """The newest row of each key. It is held in memory, because any record can add a column.

    As in any other topic's table, a value that does not fit is null, and its row has the reason.
    Guessed numbers with other values among them are JSON.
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
    ) -> None:
        """Read the selected records. Raises ClientError."""
        self.topic = topic
        self._declared = declared_kinds(wanted)
        self._parser = ChangeParser(client, topic.name, registry)
        self._parser.use(self._declared, has_fields=False)
        self._net = NetChanges()
        self._errors: dict[RowId, tuple[int, str]] = {}  # With the offset of the bad record.
        self._horizon = NO_HORIZON
        self._newest: list[Change] = []  # The last change with fields, for an empty table.
        self._kinds: dict[str, str] = {}  # The kind of each field, even of replaced rows.
        self._keyless_count = 0
        self._usual_types: dict[Place, UsualType] = {}
        with closing(Scanner(client.session(), topic, events)) as scanner:
            for raw, _ in scanner.chunks(cut.offsets):
                changes = self._parser.parse(within(raw, cut))
                self._horizon = horizon_after(self._horizon, changes, topic, events.warn)
                self._add(changes)
        self._rows = self._table(events)
        self.schema = self._rows.schema
        del self._net, self._errors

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

    def _table(self, events: Events) -> pa.Table:
        changes = list(NetChanges(self._net.rows.values(), horizon=self._horizon).rows.values())
        changes.sort(key=lambda change: (change.partition, change.offset))
        newest = list(map(msgspec.structs.replace, self._newest))
        layout = ChangeLayout(is_upsert=True).grown(changes or newest, Naming())
        # Without a schema, a value that has replaced a placeholder is not in its row's form.
        fields = {name for row in changes for name, value in row.row.items() if value is not None}
        fields -= {column.field for column in layout.columns}
        kept = {name: kind for name, kind in self._kinds.items() if name in fields}
        mixed = layout.mixed_fields(changes)
        layout = layout.declaring(kept | self._declared, Naming())
        for change in changes:
            offset, error = self._errors.get((change.partition, change.key or ""), (None, None))
            if offset == change.offset:
                change.error = error
            if change.error is not None:
                change.row = {}
                change.form = NO_FORM
        self._warn(changes, events)
        return self._converted(changes, layout, mixed)

    def _converted(self, changes: list[Change], layout: ChangeLayout, mixed: list[str]) -> pa.Table:
        """Return the rows, in which the `mixed` fields are JSON."""
        as_json = {
            column.name: _json_column(changes, column.field)
            for column in layout.columns
            if column.field in mixed
        }
        # The other values in those columns are errors only for a query that computes with them.
        parts = [
            msgspec.structs.replace(each, row={name: each.row.pop(name, None) for name in mixed})
            for each in (changes if mixed else ())
        ]
        kinds = {column.field: column.kind for column in layout.columns}
        odd = [_odd_value(part.row, kinds) for part in parts]
        for part, reason in convert_rows(parts, layout):
            part.error = reason
        for change, reason in convert_rows(changes, layout):
            change.error = reason
        errors = pa.array([change.error for change in changes], pa.string())
        for change, part, problem in zip(changes, parts, odd, strict=False):
            change.row |= part.row
            change.error = change.error or problem or part.error
        rows = table_of(changes, layout)
        all_errors = pa.array([change.error for change in changes], pa.string())
        self._narrow_rows = rows.append_column(ERROR, all_errors)
        for name, values in as_json.items():
            self._usual_types[(name,)] = UsualType.of(rows[name].type, is_json=True, may_quote=True)
            rows = rows.set_column(rows.schema.get_field_index(name), name, values)
        return rows.append_column(ERROR, errors)

    @property
    def usual_types(self) -> dict[Place, UsualType]:
        return self._usual_types

    @property
    def computed_schema(self) -> pa.Schema:
        return self._narrow_rows.schema

    def narrowed(self) -> TopicTable:
        for (name,), usual in self._usual_types.items():
            if usual.form == "number":
                index = self.schema.get_field_index(name)
                self._rows = self._rows.set_column(index, name, self._narrow_rows[name])
        self.schema = self._rows.schema
        return self

    def _warn(self, changes: list[Change], events: Events) -> None:
        name = self.topic.name
        warn_of_deleted_start(self.topic, events.warn)
        if self._keyless_count:
            events.warn(f"{name}: {self._keyless_count:,} records without a key are left out")
        if any(change.unavailable for change in changes):
            events.warn(unavailable_warning(name))
        for key, count in Counter(change.key or "" for change in changes).most_common(1):
            if count > 1:
                events.warn(split_key_warning(name, key))

    def chunks(self, cut: Cut, events: Events, *, is_decoded: bool = True) -> Generator[Chunk]:
        rows = self._rows
        if any(usual.is_computed for usual in self._usual_types.values()):
            rows = rows.drop_columns(ERROR).append_column(ERROR, self._narrow_rows[ERROR])
        for batch in rows.to_batches(ROWS_MAX):
            yield Chunk(batch, {})


def _odd_value(row: dict[str, object], kinds: dict[str, str]) -> str | None:
    """Return the reason for the first value that SQL does not compute with."""
    odd = (name for name, value in row.items() if not is_of_kind(value, kinds[name]))
    return next((f"the row {left_out(name, row[name])}" for name in odd), None)


def _json_column(changes: list[Change], field: str) -> pa.Array:
    values = (change.row.get(field) for change in changes)
    texts = [None if each is None or type(each) is bytes else dumps(each) for each in values]
    return pa.array(texts, pa.string()).cast(JSON)
