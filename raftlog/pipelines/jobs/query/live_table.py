"""Keeps the rows of a topic in memory, and up to date: the source of a view, or a lookup.

The rows are those that the ordinary query would read now, but each key has only one. So if the
topic loses records that were read, or a migration changes its table, they are simply read again.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import lru_cache

import pyarrow as pa

from raftlog.base.ids import MIRROR_SOURCE_CONFIG
from raftlog.base.text.display import counted, size_text
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.clients.records.captured.definitions import Definition, places_text
from raftlog.clients.records.identity import mirror_configs
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.job_state.positions import Retention
from raftlog.pipelines.jobs.fields.watch import places_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Obstacle, PossibleLoss
from raftlog.pipelines.tables.changes.captured import checked_definition, has_other_producer
from raftlog.pipelines.tables.changes.completeness import deleted_start
from raftlog.pipelines.tables.changes.layout import EVENT_US, UNAVAILABLE
from raftlog.pipelines.tables.changes.newer_records import has_captured_records, has_newer_records
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.columns import ERROR, KEY, OF_RECORD, OFFSET, PARTITION
from raftlog.pipelines.tables.formats.places import Places
from raftlog.pipelines.tables.last_records import last_records_of
from raftlog.pipelines.tables.late_values import ReadAgain
from raftlog.pipelines.tables.scan import Scanner, Topic, count_of
from raftlog.pipelines.tables.split_keys import split_warning

from .losses import Losses
from .missing_keys import MissingKeys
from .options import BEYOND_MEMORY, Options
from .output import without_values
from .position import Facts, Position
from .query import Query
from .retention import refuse_expiring_table
from .step_header import dropped_by_query
from .stored_rows import ROW_ID
from .table_rows import ChangedRows, LatestRecords


class LiveTable:
    """Call `refresh` or `read_to` first, and `close` at the end. All raise ClientError."""

    def __init__(
        self, client: TableClient, name: str, query: Query, options: Options, events: Events
    ) -> None:
        self.topic = client.find(name)
        self.read_count = 0
        self.lacks_values = False  # As of the last `find_problem`.
        self.is_detached = False  # True while the query does not wait for its capture.
        self.version = 0  # It grows whenever the rows may have changed.
        self._newer: list[pa.RecordBatch] = []  # Events that the definition does not describe yet.
        self._client = client
        self._query = query
        self._options = options
        self._events = events
        self._warn_once = lru_cache(events.warn)
        self.has_changes = name.lower() in map(str.lower, options.latest_rows)
        self._retention = self._checked_retention()
        self._losses = Losses(client, options, None, events.warn)
        self.definition = self._checked_definition()
        if deletion := deleted_start(self.topic, self.topic.offsets, self.definition):
            events.warn(LogOnly(f"{name}: {deletion}"))
        self._reset()
        self._scanner = Scanner(client.session(), self.topic, events)
        self.close = self._scanner.close
        self._losses.at_start(self.position, self.topic, self._scanner)

    @property
    def schema(self) -> pa.Schema:
        """The columns for the query. It gets those such as `_offset` only if it names them.

        Otherwise the star of a join would write them as fields, or take them for the stream's.
        """
        stored = self.content.rows.schema
        hidden = [
            name
            for name in (*OF_RECORD, EVENT_US, UNAVAILABLE)
            if not (self._query.has_word(name) or (name == KEY and self._query.is_view))
        ]
        # A query that still uses such a column must fail, or its totals would stop growing.
        hidden += filter(self._query.may_need_values, self.content.gone)
        names = [name for name in stored.names if name not in (ROW_ID, *hidden)]
        # DuckDB needs a column, even for a count.
        return pa.schema(map(stored.field, names or [PARTITION]))

    @property
    def capture(self) -> str:
        """The name of its capture. It is empty without a definition."""
        return self.definition.capture if self.definition else ""

    @property
    def is_followed(self) -> bool:
        return self.definition is not None and self.definition.status == "followed"

    @property
    def has_checkpoints(self) -> bool:
        return bool(self.definition and self.definition.has_checkpoints) and not self.is_detached

    def is_mirror(self) -> bool:
        return bool(mirror_configs(self._client.brokers, self.topic.name).get(MIRROR_SOURCE_CONFIG))

    @property
    def awaited(self) -> str | None:
        """What the capture must still send until the rows are those of its table."""
        definition = self.definition
        if definition is None:
            return None
        if not definition.snapshot.is_read_at(self.position.offsets):
            return f"the snapshot of {definition.name}"
        if definition.is_repairing and not definition.has_right_values:
            return f"the corrected rows of {definition.name}"
        return f"the new columns of {definition.name}" if self._newer else None

    def needed_places(self) -> Places:
        """Return the fields that the query may name, unless a definition describes them."""
        if self.definition:
            return frozenset()
        fields = pa.struct(each for each in self.schema if each.name not in OF_RECORD)
        return self._query.needed_among(places_of(fields))

    @property
    def difference(self) -> str | None:
        """Why the topic differs from its captured table."""
        # To remove a capture ends the table on purpose, so that is only a warning.
        if (known := self.definition) and known.difference and known.status != "removed":
            return f"{self.topic.name} differs from the table {known.name}: {known.difference}"
        return None

    def find_problem(self) -> str | None:
        """Return why the rows differ from their captured table, or which values can't be read."""
        if self.difference:
            return self.difference
        bad = self.content.bad_rows()
        count = len(bad)
        self.lacks_values = count > 0
        if not count:
            return None
        (row,) = bad[:1].to_pylist()
        place = f"{self.topic.name}-{row[PARTITION]} at offset {row[OFFSET]}"
        self._warn_once(LogOnly(f"{place}: {row[ERROR]}"))
        return (
            f"values are missing in {counted(count, 'row')}, such as {place}: "
            f"{without_values(row[ERROR])}"
        )

    @property
    def unread(self) -> dict[int, range]:
        offsets = self.position.offsets
        return {n: range(offsets.get(n, 0), kept.stop) for n, kept in self.topic.offsets.items()}

    def refresh(self, bytes_max: int) -> None:
        """Read to the end of the topic. Raises Obstacle if the rows need more memory."""
        while True:
            self.find_ends()
            if self.read_to(_ends_of(self.topic), bytes_max):
                return

    def find_ends(self) -> None:
        self._found_ms = int(time.time() * 1000)
        self._move_to(self._client.find(self.topic.name))

    def read_to(self, ends: Mapping[int, int], bytes_max: int) -> bool:
        """Read up to offsets that `find_ends` has seen. Raises Obstacle, like `refresh`.

        Return False if the rows are not those that the table had there. Then try later offsets.
        """
        while True:
            try:
                is_read = self._read_records(ends, bytes_max)
                break
            except ReadAgain:
                self._rewind()
        known = self.definition
        self._newer = [raw for raw in self._newer if known and has_newer_records(raw, known)]
        return is_read and all(ends.get(n, 0) >= end for n, end in self._needed_ends.items())

    def _merge_partitions(self, read_before: Mapping[int, int]) -> None:
        """Leave one row for each key. A capture sees to that itself."""
        if len(self.topic.offsets) == 1 or self.definition or self._query.names_partition:
            return
        if self.content.keep_newest(f"not {self._is_before(read_before)}", self.topic.offsets):
            self._warn_once(split_warning(self.topic.name))

    def _is_before(self, offsets: Mapping[int, int]) -> str:
        """Return the condition that a row's record is before these offsets."""
        limits = [int(offsets.get(number, 0)) for number in sorted(self.topic.offsets)]
        return f"({OFFSET} < {limits}[{PARTITION} + 1])"

    def _reset(self) -> None:
        kind = ChangedRows if self.has_changes else LatestRecords
        self.content = kind(self._client, self.topic, self._query, self._options, self._events.warn)
        self.content.begin(self.definition)
        self._rewind()

    def _rewind(self) -> None:
        """Begin at the latest snapshot. Earlier events may have outdated keys and types."""
        self._newer = []
        self.missing_keys = MissingKeys(self.topic.name)
        self._needed_ends: Mapping[int, int] = {}  # Before these, compacted rows may be missing.
        firsts = self.definition.snapshot.start_offsets if self.definition else {}
        starts = {
            number: min(max(kept.start, firsts.get(number, 0)), kept.stop)
            for number, kept in self.topic.offsets.items()
        }
        self.position = Position(
            Facts(fingerprint="", source_id=str(self.topic.id), types=""), starts
        )
        self.version += 1

    def _read_records(self, ends: Mapping[int, int], bytes_max: int) -> bool:
        """Return False if the rows were dropped, and must be read again."""
        before = self.position
        unread = {n: range(before.offsets.get(n, 0), end) for n, end in ends.items()}
        if not count_of(unread):
            return self.keeps_definition()
        lasts = dict(before.last_records)
        with closing(self._scanner.chunks(unread)) as chunks:
            for raw in filter(len, (chunk.batch for chunk in chunks)):
                self._apply(raw)
                self.version += 1
                self.read_count += len(raw)
                lasts |= last_records_of(raw)
                self._check_size(bytes_max)
        self.content.flush()
        self._check_size(bytes_max)
        self._merge_partitions(before.offsets)
        self.content.deletes.clear()
        found = {number: self._scanner.epoch_before(number, end) for number, end in ends.items()}
        epochs = {**before.epochs, **{n: each for n, each in found.items() if each is not None}}
        self.position = Position(before.facts, ends, epochs, lasts)
        if ends == _ends_of(self.topic) or before.facts.caught_up_ms is None:
            self.position = self.position.with_facts(caught_up_ms=self._found_ms)
        # Compaction may have removed a key's record in favour of one after these offsets.
        # In a mirror, each marker looks like that, so a busy table would never be complete.
        is_first = before.facts.caught_up_ms is None
        has_gaps = self.has_checkpoints and self._scanner.is_compacted(unread)
        if has_gaps and (is_first or not self.is_mirror()):
            self._needed_ends = _ends_of(self._client.find(self.topic.name))
        with suppress(PossibleLoss):
            self._losses.after_reading(before, self.topic, unread, self._retention)
            self._losses.check_new_epochs(before, self.topic, epochs)
            return self.keeps_definition()
        self._reset()
        return False

    def _apply(self, raw: pa.RecordBatch) -> None:
        content = self.content
        content.apply(raw)
        if not self.definition:
            self.missing_keys.note(raw)
        if self.has_changes and self.definition and has_newer_records(raw, self.definition):
            self._newer.append(raw.drop_columns(["key", "value"]))
        is_denied = not self.definition and self._client.definitions.is_denied(self.topic.name)
        if is_denied and has_captured_records(raw):
            self._warn_once(
                f"without READ on {places_text(self.topic.name)}, the query can't follow "
                "migrations, and does not learn when a topic differs from its table"
            )
        declared = self._query.wanted_by_topic[self.topic.name].declaration.columns
        names = set(content.rows.schema.names) - {*OF_RECORD, EVENT_US, UNAVAILABLE} - content.gone
        needed = (
            each for each in filter(self._query.may_need_values, names) if (each,) not in declared
        )
        content.gone |= dropped_by_query(self._client, self.topic.name, raw, needed)
        for name in filter(self._query.may_need_values, content.gone):
            self._warn_once(
                f"the new records of {self.topic.name} lack {name}; "
                f"to read it in the old ones, write coalesce(NEW, {name})"
            )

    def _checked_retention(self) -> Retention:
        try:
            configs = self._client.topic_configs(self.topic.name)
        except NotAuthorized:
            if self._options.target:
                raise
            return Retention()  # --follow needs no right to see configs.
        refuse_expiring_table(self.topic.name, configs)
        return Retention.of(configs)

    def _move_to(self, topic: Topic) -> None:
        """Take the topic's new offsets, and drop the rows of records that the user has deleted."""
        try:
            self._losses.before_step(self.position, topic)
        except PossibleLoss as loss:
            self._events.gap(str(loss))  # The next start finds out what that means.
        if any(topic.offsets[n].start > kept.start for n, kept in self.topic.offsets.items()):
            self._retention = self._checked_retention()  # It may have changed since the start.
            self.content.rows.remove_where(
                self._is_before({n: at.start for n, at in topic.offsets.items()})
            )
            self.version += 1
        self.topic = topic

    def keeps_definition(self) -> bool:
        """Read the definition. Drop the rows and return False if it has changed their meaning."""
        old = self.definition
        new = self._client.definitions.of(self.topic.name)
        self.definition = None if new is None or has_other_producer(new, self.topic) else new
        if old and new and old.status != new.status:
            self._checked_definition()
        if _shape_of(self.definition) == _shape_of(old):
            return True
        self.topic = self._client.find(self.topic.name)
        self._reset()
        return False

    def _checked_definition(self) -> Definition | None:
        warnings: list[str] = []
        definition = checked_definition(self._client, self.topic, warnings.append)
        # While it has a capture, the report shows the table's state, and also when that ends.
        is_reported = definition is not None and definition.status != "removed"
        for warning in warnings:
            self._events.warn(LogOnly(warning) if is_reported else warning)
        return definition

    def _check_size(self, bytes_max: int) -> None:
        if self.content.rows.size_bytes > bytes_max:
            raise Obstacle(
                f"with the rows of {self.topic.name}, the tables need more than "
                f"{size_text(self._options.memory_bytes)} of memory; {BEYOND_MEMORY}"
            )


def _ends_of(topic: Topic) -> dict[int, int]:
    return {number: kept.stop for number, kept in topic.offsets.items()}


def _shape_of(definition: Definition | None) -> object:
    return definition and (
        definition.columns,
        definition.renamed_fields,
        definition.snapshot.number,
    )
