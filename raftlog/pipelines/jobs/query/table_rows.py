"""Applies records to the rows of a table, as `--latest` and `--latest-rows` read them.

The rows are in DuckDB, with only the columns that the query may use. No types are stored: a start
reads the whole topic, and so does a record that changes the type of such a column. So the types
are those of an ordinary query. A stream can't read everything again, and needs `Widening` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.records.captured.definitions import Definition
from raftlog.clients.records.schemas.declared_types import Place
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.changes.arrow_rows import convert_rows, table_of, table_of_whole
from raftlog.pipelines.tables.changes.captured import by_field, columns_of
from raftlog.pipelines.tables.changes.change import (
    DELETE,
    NO_HORIZON,
    PLAIN,
    TOMBSTONE,
    Change,
    NetChanges,
    RowId,
    completed,
)
from raftlog.pipelines.tables.changes.layout import (
    EVENT_US,
    UNAVAILABLE,
    ChangeLayout,
    Naming,
    declared_kinds,
)
from raftlog.pipelines.tables.changes.meanings import Meanings, meanings_of
from raftlog.pipelines.tables.changes.open_decimals import NUMERIC_TEXT, too_narrow, widened
from raftlog.pipelines.tables.changes.parsing import ChangeParser, horizon_after, obstacle
from raftlog.pipelines.tables.changes.plain_json import adapted, respell
from raftlog.pipelines.tables.changes.text_columns import TextColumns
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.columns import ERROR, KEY, OFFSET, PARTITION, TIMESTAMP
from raftlog.pipelines.tables.decoding import Decoder, null_word_warner
from raftlog.pipelines.tables.formats.nested_casts import cast_rows
from raftlog.pipelines.tables.formats.places import new_places
from raftlog.pipelines.tables.late_values import ReadAgain
from raftlog.pipelines.tables.scan import Topic
from raftlog.pipelines.tables.split_keys import VERSIONS, latest_of
from raftlog.pipelines.tables.table import NO_TIME, TopicTable
from raftlog.pipelines.tables.text_numbers import (
    traits_of,
)
from raftlog.pipelines.tables.traced_types import TracedType
from raftlog.pipelines.tables.unpacking import unpack

from .options import Options
from .query import Query
from .stored_rows import ROW_ID, StoredRows

ALWAYS_KEPT: Final = (PARTITION, OFFSET, TIMESTAMP, ERROR, EVENT_US)
ROW_TIMES: Final = pa.schema({ROW_ID: pa.binary(), TIMESTAMP: pa.timestamp("ms", "UTC")})
WHOLE_ROWS_MIN: Final = 100  # Fewer events are faster one by one than as columns.
PENDING_BYTES_MAX: Final = 8 * 2**20  # Storing rows scans the table, so several chunks share that.


class TableRows:
    """`apply` raises ClientError. After ReadAgain, it has no rows, and needs all records again."""

    def __init__(
        self,
        client: TableClient,
        topic: Topic,
        query: Query,
        options: Options,
        warn: Callable[[str], None],
    ) -> None:
        # The id of a row consists of its partition and its key.
        self.rows = StoredRows(query.database, f"table {query.tables.index(topic.name)}")
        self._may_have_errors = False
        self.meanings: Meanings = {}
        self.traced_types: Mapping[Place, TracedType] = {}
        self.deletes: list[pa.Table] = []  # The ROW_TIMES of deletes, for `keep_newest`.
        self.gone: set[str] = set()  # The columns that only earlier records have.
        self._client = client
        self._topic = topic
        self._may_use = cache(query.may_use)
        self._has_word = query.has_word
        self._check_times = query.check_times
        self._wanted = query.wanted_by_topic[topic.name]
        self._options = options
        self._warn = warn

    def begin(self, definition: Definition | None) -> None:
        """Give the empty table the columns that are known without records."""
        raise NotImplementedError

    def apply(self, raw: pa.RecordBatch) -> None:
        """Take the next records. `rows` may lack them until `flush`."""
        raise NotImplementedError

    def flush(self) -> None:
        """Store the rows that `apply` has held back. Raises like `apply`."""

    def _replace(self, removed: pa.Array, rows: pa.Table, ids: pa.Array) -> None:
        """Remove the rows with the distinct ids `removed`, and add `rows` under `ids`."""
        names = [name for name in rows.column_names if name in ALWAYS_KEPT or self._may_use(name)]
        rows = rows.select(names).append_column(ROW_ID, ids)
        if rows.schema != self.rows.schema:
            had_rows = len(self.rows) > 0
            self.rows.reset(rows.schema)
            if had_rows:
                raise ReadAgain
        self._check_times(self._topic.name, rows)
        self.rows.remove_distinct(removed)
        self.rows.add(rows)
        self._may_have_errors |= rows[ERROR].null_count < len(rows)

    def bad_rows(self) -> pa.Table:
        """Return the partition, offset and error of each row that lacks values."""
        if not self._may_have_errors:
            return pa.table({})
        found = self.rows.select([PARTITION, OFFSET, ERROR], f"{ERROR} is not null")
        self._may_have_errors = len(found) > 0
        return found

    def keep_newest(self, is_new: str, partitions: Collection[int]) -> int:
        """Remove each row whose key has a later record in another partition. Return their count.

        It compares only the keys of the new rows and of the `deletes`.
        """
        new = self.rows.select(ROW_TIMES.names, is_new).cast(ROW_TIMES)
        changed = pa.concat_tables([new, *self.deletes])
        if len(changed) * len(partitions) < len(self.rows):
            keys = _keys_of(changed).combine_chunks()
            ids = [pc.binary_join_element_wise(b"%d" % n, keys, b" ") for n in partitions]
            rows = self.rows.find(ROW_TIMES.names, pa.concat_arrays(ids)).cast(ROW_TIMES)
        else:
            rows = self.rows.select(ROW_TIMES.names).cast(ROW_TIMES)
        rows = rows.filter(pc.is_in(_keys_of(rows), _keys_of(changed), skip_nulls=True))
        # A row is later than the deletes in its own partition, so it comes after them.
        versions = [_versions(each, is_row=False) for each in self.deletes]
        outdated = latest_of(pa.concat_tables([*versions, _versions(rows, is_row=True)])).outdated
        self.rows.remove(outdated[ROW_ID])
        return len(outdated)


class Choice(NamedTuple):
    """The columns that the records of a table have needed so far."""

    table: TopicTable
    values: Decoder
    traits: object  # How the query computes with its text.
    surprises: list[bool]  # For each decoded batch: True if it may need other columns.


class LatestRecords(TableRows):
    """The last record of each key in each partition, and all records without a key."""

    def begin(self, definition: Definition | None) -> None:
        self._find_registry = cache(partial(self._client.registry, self._options.registry))
        self._samples: list[pa.RecordBatch] = []  # The records that have decided the types.
        self._choice = self._choice_for([])
        self.apply(unpack([]))

    def apply(self, raw: pa.RecordBatch) -> None:
        prefixes = raw["partition"].cast(pa.string()).cast(pa.binary())
        ids = pc.binary_join_element_wise(prefixes, raw["key"], b" ")
        last = {each or index: index for index, each in enumerate(ids.to_pylist())}
        is_last = np.isin(np.arange(len(raw)), list(last.values()))
        is_row = pc.or_(raw["value"].is_valid(), raw["key"].is_null())
        latest = raw.append_column(ROW_ID, ids).filter(pc.and_(is_row, is_last))
        rows = self._decoded(latest)
        # A start must find the query's fields, even if only replaced or deleted rows had them.
        superseded = raw.filter(pc.and_not(is_row, is_last))
        if len(superseded) and self._decoded(superseded, is_superseded=True).schema != rows.schema:
            rows = self._decoded(latest)
        self._replace(ids.unique(), pa.Table.from_batches([rows]), latest[ROW_ID])
        versions = pa.table([ids, raw["timestamp_ms"]], schema=ROW_TIMES)
        self.deletes.append(versions.filter(pc.invert(is_row)))

    def _decoded(self, raw: pa.RecordBatch, *, is_superseded: bool = False) -> pa.RecordBatch:
        known = self._choice
        schema_count = known.values.schema_count
        known.surprises.clear()
        rows = known.table.decoded(raw)
        is_known = self._samples and known.values.schema_count == schema_count
        is_usual = is_known and not any(known.surprises) and rows[ERROR].null_count == len(rows)
        if not is_usual and len(raw) and self._learns_from(raw, is_superseded=is_superseded):
            rows = self._choice.table.decoded(raw)
        return rows

    def _learns_from(self, raw: pa.RecordBatch, *, is_superseded: bool) -> bool:
        """Choose the types again with these records. Return True if they have changed."""
        known = self._choice
        choice = self._choice_for([*self._samples, raw])
        schemas = [each.table.schema for each in (known, choice)]
        if self._samples and schemas[0] == schemas[1] and choice.traits == known.traits:
            return False
        added = new_places(*map(pa.struct, schemas))
        if is_superseded and not any(self._has_word(place[-1]) for place in added):
            return False  # A stray value that was corrected must not decide a type.
        self._samples.append(raw)
        self._choice = choice
        self.traced_types = choice.table.traced_types
        return True

    def _choice_for(self, samples: Sequence[pa.RecordBatch]) -> Choice:
        is_named = self._options.registry is not None
        keys, values = self._client.surveys(self._topic, self._find_registry, is_named=is_named)
        declared = self._wanted.resolve(self._find_registry)
        keys.declare(declared.of_keys())
        values.declare(declared.of_values())
        for raw in samples:
            values.add(raw)
            keys.add(raw)
            values.is_structured |= values.has_mostly_fields
        decoder = values.decoder(option=self._wanted.option, is_for_sql=True, warn=self._warn)
        self.gone |= {place[0] for place in values.removed() if len(place) == 1}
        table = TopicTable(
            self._client.session(),
            self._topic,
            keys=keys.decoder(is_for_sql=True),
            values=decoder,
            numbers=values.text_numbers(decoder.type, self._wanted.option),
        )
        traits = {at: traits_of(each) for at, each in values.traced(decoder.type).items()}
        choice = Choice(table, decoder, traits, [])
        learns_from = values.learner(decoder.type)
        table.on_decoded = lambda *decoded: choice.surprises.append(learns_from(*decoded))
        return choice


class ChangedRows(TableRows):
    """The table that results from change events. A captured one has its definition's columns."""

    def begin(self, definition: Definition | None) -> None:
        declared = by_field(declared_kinds(self._wanted), definition)
        self._parser = ChangeParser(self._client, self._topic.name, self._options.registry)
        self._parser.use(declared, has_fields=False)
        self._parser.rename(definition.renamed_fields if definition else {})
        columns = columns_of(definition) if definition else ()
        self._definition = definition
        self._texts = TextColumns(self._topic.name, self._wanted.uses, self._advice)
        self._defined = {column.field for column in columns}
        self._layout = ChangeLayout(is_upsert=True, columns=columns, summaries={})
        self._layout = self._layout.declaring(declared, Naming())
        self._unused = {each.field for each in self._layout.columns if not self._may_use(each.name)}
        if self._may_use(UNAVAILABLE):  # This column tells about all fields.
            self._unused.clear()
        self._horizon = NO_HORIZON
        self._on_null_word = null_word_warner(self._topic.name, self._warn)
        self._pending: list[pa.Table] = []  # Whole rows that are not stored yet, oldest first.
        self._upsert([], ())

    def apply(self, raw: pa.RecordBatch) -> None:
        if len(raw) >= WHOLE_ROWS_MIN and self._applies_whole_rows(raw):
            return
        self.flush()
        changes = self._parser.parse(raw)
        self._horizon = horizon_after(self._horizon, changes, self._topic, self._warn)
        for change in changes:
            self._check(change)
        net = NetChanges(changes, horizon=self._horizon)
        for number in net.truncated:
            self.rows.remove_where(f"{PARTITION} = {number}")
        if net.truncated_before != NO_HORIZON:
            self.rows.remove_where(f"{EVENT_US} < {net.truncated_before.time_us}")
        self._upsert(list(net.rows.values()), [*net.deleted, *net.rows])
        deletes = [each for each in changes if each.op in (DELETE, TOMBSTONE) and each.key]
        ids = _ids((each.partition, each.key) for each in deletes)
        self.deletes.append(
            pa.table([ids, [each.timestamp_ms for each in deletes]], schema=ROW_TIMES)
        )

    def _applies_whole_rows(self, raw: pa.RecordBatch) -> bool:
        """Apply plain inserts and updates as columns. Return False if any event needs more care."""
        if self._horizon != NO_HORIZON:
            return False
        whole = self._parser.parse_whole_rows(raw, self._unused)
        if whole is None or not self._layout.fits(whole.form, Naming()):
            return False
        rows = table_of_whole(raw, whole, self._layout_for([]))
        if rows is None:
            return False
        self._pending.append(rows)
        if sum(each.nbytes for each in self._pending) >= PENDING_BYTES_MAX:
            self.flush()
        return True

    def flush(self) -> None:
        if not self._pending:
            return
        rows = pa.concat_tables(self._pending)
        self._pending = []
        rows = rows.append_column(ERROR, pa.nulls(len(rows), pa.string()))
        ids = pc.binary_join_element_wise(rows[PARTITION].cast(pa.string()), rows[KEY], " ")
        distinct = ids.unique()
        if len(distinct) < len(ids):
            rows = rows[::-1].take(pc.index_in(distinct, ids[::-1]))
        self._replace(distinct, rows, distinct)

    def _check(self, change: Change) -> None:
        if problem := obstacle(change, partition_count=len(self._topic.offsets)):
            raise Obstacle(
                f"{self._topic.name}-{change.partition} at offset {change.offset}: {problem}"
            )
        if change.error is not None:  # As in the ordinary query, it becomes a row of nulls.
            change.op = PLAIN
            change.row = {}
            change.misfits = (ERROR,)

    def _upsert(self, changes: list[Change], removed: Iterable[RowId]) -> None:
        layout = self._layout_for(changes)
        names = {column.field: column.name for column in layout.columns}
        for change in changes:
            change.row = {field: change.row.get(field) for field in names}
        for change, reason in convert_rows(changes, layout):
            change.error = reason
        changes = self._completed(changes, names)
        errors = pa.array([change.error for change in changes], pa.string())
        rows = table_of(changes, layout).append_column(ERROR, errors)
        ids = _ids((each.partition, each.key) for each in changes)
        self._replace(_ids(removed).unique(), rows, ids)

    def _replace(self, removed: pa.Array, rows: pa.Table, ids: pa.Array) -> None:
        # All rows must pass here. A product would round the digits that its meaning does not know.
        self.meanings = meanings_of(
            self._definition, self._layout, rows, self.meanings, self._wanted.query
        )
        super()._replace(removed, rows, ids)

    def _layout_for(self, changes: list[Change]) -> ChangeLayout:
        """Widen the columns for these changes, and return those that the query may use."""
        is_needed = {*self._wanted.uses.texts, *self._wanted.json_names}.__contains__
        layout, changed, _, _ = adapted(
            self._layout,
            changes,
            Naming(),
            has_rows=len(self.rows) > 0,
            converts_cells=True,
            keeps_words=is_needed,
        )
        numbers = self._texts.add(changes, layout, changed)
        respell(changes, layout, self._on_null_word)
        narrow = too_narrow(layout, changes)
        self._layout = layout.replacing({each: widened(each, narrow[each]) for each in narrow})
        used = tuple(
            each
            for each in self._layout.columns
            if self._may_use(each.name)
            # A declared column that the captured table lacks would be null in every row.
            if each.field in self._defined or not self._defined
        )
        self.traced_types = {
            (each.name,): TracedType("double") for each in used if each.arrow_kind == NUMERIC_TEXT
        } | dict(numbers)
        return layout._replace(columns=used)

    def _advice(self, declaration: str) -> str:
        return self._options.with_new(self._wanted.option(declaration))

    def _completed(self, changes: list[Change], names: Mapping[str, str]) -> list[Change]:
        """Take the large values that updates have left out from the rows that they replace."""
        lacking = [
            n for n, each in enumerate(changes) if not names.keys().isdisjoint(each.unavailable)
        ]
        if not lacking:
            return changes
        ids = _ids((changes[n].partition, changes[n].key) for n in lacking)
        earlier = cast_rows(self.rows.find(self.rows.schema.names, ids), self.rows.schema)
        rows = earlier.take(pc.index_in(ids, earlier[ROW_ID].combine_chunks())).to_pylist()
        for n, row in zip(lacking, rows, strict=True):
            changes[n] = completed(changes[n], {field: row.get(names[field]) for field in names})
            if fields := names.keys() & changes[n].unavailable:
                changes[n].error = f"an update has left out {min(fields)}; a snapshot fills it"
        return changes


def _ids(rows: Iterable[tuple[int, str | None]]) -> pa.Array:
    return pa.array([f"{partition} {key}" for partition, key in rows], pa.string())


def _keys_of(versions: pa.Table) -> pa.ChunkedArray:
    return pc.list_element(pc.split_pattern(versions[ROW_ID], " ", max_splits=1), 1)


def _versions(times: pa.Table, *, is_row: bool) -> pa.Table:
    """Convert ROW_TIMES to the versions of split_keys.py, with the column ROW_ID."""
    times = times.filter(times[ROW_ID].is_valid())  # A record without a key has no id.
    prefixes = pc.list_element(pc.split_pattern(times[ROW_ID], " ", max_splits=1), 0)
    columns = [
        _keys_of(times),
        prefixes.cast(pa.string()).cast(pa.int32()),
        times[TIMESTAMP].cast(pa.int64()).fill_null(NO_TIME),
        pa.repeat(is_row, len(times)),
    ]
    return pa.table(columns, schema=VERSIONS).append_column(ROW_ID, times[ROW_ID])
