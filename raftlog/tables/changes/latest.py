"""The table that results from a topic's changes, for `raftlog.read` and SQL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from contextlib import closing

import msgspec
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.records.reading.reader import Events

from ..client import TableClient
from ..columns import ERROR
from ..declared import Wanted
from ..scan import ROWS_MAX, Chunk, Scanner, Topic
from ..table import Cut, TopicTable, within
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
from .layout import ChangeLayout, Naming, declared_kinds
from .parsing import ChangeParser, horizon_after, obstacle, warn_of_deleted_start


class LatestRows(TopicTable):
    """The newest row of each key. It is held in memory, because any record can add a column.

    As in any other topic's table, a value that does not fit is null, and its row has the reason.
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
        layout = layout.declaring(kept | self._declared, Naming())
        for change in changes:
            offset, error = self._errors.get((change.partition, change.key or ""), (None, None))
            if offset == change.offset:
                change.error = error
            if change.error is not None:
                change.row = {}
                change.form = NO_FORM
        for change, reason in convert_rows(changes, layout):
            change.error = reason
        self._warn(changes, events)
        errors = pa.array([change.error for change in changes], pa.string())
        return table_of(changes, layout).append_column(ERROR, errors)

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
        for batch in self._rows.to_batches(ROWS_MAX):
            yield Chunk(batch, {})
