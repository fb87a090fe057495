"""PURE: turns the rows and changes of a table into records, and collects them for a commit."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from copy import copy
from typing import Final, NamedTuple

import msgspec

from raftlog.base.version import VERSION
from raftlog.clients.records.captured.definitions import SNAPSHOT_HEADER
from raftlog.clients.records.captured.placeholders import LITERALS_HEADER, apparent_placeholders
from raftlog.clients.records.captured.values import (
    COLUMNS_HEADER,
    PLACEHOLDER,
    Values,
    ValueType,
    converter_of,
)
from raftlog.clients.records.librdkafka_producer.partitioners import java_partition

from .encodings import Encodings, Envelope, Source
from .pgoutput import Fields, Lsn, Row, parse_row_change
from .state import TableState

type Headers = list[tuple[str, bytes | None]]
type Record = tuple[bytes | None, bytes | None, Headers | None]  # Key, value, headers.

# A batch is held twice, here and in the producer. This limit bounds the memory of a capture.
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
RECORD_OVERHEAD_BYTES: Final = 200


class Gap(NamedTuple):
    """An event in the batch that has placeholders. See large_values.py."""

    events: TableEvents
    xid: int
    message: bytes  # The UPDATE, as the stream has sent it.
    envelope: Envelope
    is_new_key: bool
    records: list[Record]
    place: int  # Its index in `records`.


class Boundary(NamedTuple):
    """A place in a batch that is between two database transactions."""

    lsn: Lsn
    counts: dict[tuple[str, int], int]  # The records before it, by topic and partition.


class Batch:
    """The records of the next Kafka transaction, by topic and partition."""

    def __init__(self) -> None:
        self.records: defaultdict[tuple[str, int], list[Record]] = defaultdict(list)
        self.size_bytes = 0
        self.gaps: list[Gap] = []
        # Only the first one is kept. Counting after each transaction would slow the capture down.
        self.boundary: Boundary | None = None
        self.xids: list[int] = []  # The database transactions that begin in it.
        # For erasure.py: the index of the last `t` in each partition of a topic, and the topics
        # that get an event with values which its row no longer has, each with True if it has a key.
        self.truncations: dict[str, list[int]] = {}
        self.stale_topics: dict[str, bool] = {}
        self.changed_topics: set[str] = set()  # Those that get an UPDATE or a DELETE.
        # The time of capture that new events get, in the three units of an envelope.
        self.now_ms = self.now_us = self.now_ns = 0

    def set_time(self, now_ns: int) -> None:
        self.now_ns = now_ns
        self.now_us = now_ns // 1000
        self.now_ms = now_ns // 1_000_000

    @property
    def is_full(self) -> bool:
        return self.size_bytes >= BATCH_BYTES_MAX

    def end(self, lsn: Lsn) -> Boundary:
        """Return the present end, which must be between two transactions."""
        return Boundary(lsn, {key: len(records) for key, records in self.records.items()})

    def clear(self) -> None:
        self.boundary = None
        self.xids.clear()
        self.records.clear()
        self.truncations.clear()
        self.stale_topics.clear()
        self.changed_topics.clear()
        self.size_bytes = 0


class Moment(NamedTuple):
    """The transaction or the snapshot from which an event comes."""

    time_us: int
    xid: int | None  # None in a snapshot.
    commit_lsn: Lsn  # It grows from one transaction to the next, unlike the LSNs of changes.


class TableEvents:
    """Adds the events of one table to a batch, for as long as the table has these columns.

    `columns` has all columns in their order, with None for those that are left out.
    `on_placeholder` is called for each event that lacks a value, with True if its key is new.
    With `notes_gaps`, such an event first becomes a gap of the batch.
    `on_label` is called for the values of enums. See `converter_of`.
    """

    def __init__(
        self,
        table: TableState,
        columns: Mapping[str, ValueType | None],
        *,
        prefix: str,
        database: str,
        encodings: Encodings,
        batch: Batch,
        on_placeholder: Callable[[bool], object],
        on_label: Callable[[int, str], object],
        notes_gaps: bool = False,
    ) -> None:
        shown = {name: each for name, each in columns.items() if each is not None}
        self._encoding = encodings.of(table.topic, shown, table.key)
        self.key_form = self._encoding.key_form
        self.table = table
        self.shown = tuple(shown)
        self._notes_gaps = notes_gaps
        self._text_fields: Fields = [(name if name in shown else None, None) for name in columns]
        self._prefix = prefix
        self._database = database
        self._batch = batch
        self._on_placeholder = on_placeholder
        fields = self._encoding.fields
        self.fields: Fields = [
            (None, None)
            if each is None
            else (fields[name], converter_of(each, encodings.format, on_label))
            for name, each in columns.items()
        ]
        self._types = {fields[name]: each for name, each in shown.items()}
        self._suspects = [
            field
            for field, each in self._types.items()
            if each.delimiter is not None or each.kind in ("bytea", "json", "jsonb")
        ]
        type_names = msgspec.json.encode({name: each.name for name, each in self._types.items()})
        self._headers: Headers = [(COLUMNS_HEADER, type_names)]
        self._overhead_bytes = RECORD_OVERHEAD_BYTES + len(type_names)
        self._key_of: Callable[[Row], bytes | None] = self._encoding.key if table.key else _no_key
        self._places = [(table.topic, number) for number in range(table.partition_count)]
        # The changes of a transaction share one Source, because each is encoded at once.
        self._moment = Moment(0, None, 0)
        self._source = self.source(self._moment, 0)

    def add_row(self, values: Values, source: Source) -> None:
        """Add a row of a snapshot."""
        assert len(values) == len(self.fields)
        row: Row = {}
        for (field, convert), text in zip(self.fields, values):  # noqa: B905 (`strict` is slower.)
            if field is not None:
                row[field] = text if convert is None or text is None else convert(text)
        self._add(self._key_of(row), "r", None, row, source, self._headers)

    def add_change(self, message: bytes, moment: Moment, lsn: Lsn) -> None:
        """Add an INSERT, UPDATE or DELETE."""
        change = parse_row_change(message, self.fields)
        if moment is self._moment:
            source = self._source
            source.lsn = lsn
            source.sequence = f'["{moment.commit_lsn}","{lsn}"]'
        else:
            self._moment = moment
            source = self._source = self.source(moment, lsn)
        if not change.is_insert:
            self._batch.changed_topics.add(self.table.topic)
        before = change.old
        after = change.new
        if after is None:
            assert before is not None
            self._delete(before, source, [])
            return

        lacking = self._fill(after, before, change.unchanged) if change.unchanged else ()
        headers = self._headers
        if self._suspects or PLACEHOLDER in after.values():  # This saves most events a call.
            headers = self._with_literals(headers, after, lacking)
        key = self._key_of(after)
        old_key = key
        if before is not None:
            old_key = self._key_of(before)
            self._note_stale_values()
        if old_key == key:
            old_row = before if change.is_old_whole else None
            op = "c" if change.is_insert else "u"
            records = self._add(key, op, old_row, after, source, headers)
        else:
            # The old key may be in another partition, so the row is deleted there and created here.
            assert before is not None
            self._delete(before, source, [("__debezium.newkey", key)])
            old_row = None
            op = "c"
            headers = [*headers, ("__debezium.oldkey", old_key)]
            records = self._add(key, op, old_row, after, source, headers)
        if not lacking:
            return
        if not self._notes_gaps or key is None:
            self._on_placeholder(old_key != key)
            return
        batch = self._batch
        times = (batch.now_ms, batch.now_us, batch.now_ns)
        envelope = Envelope(old_row, after, copy(source), None, op, *times)
        assert moment.xid is not None
        gap = Gap(self, moment.xid, message, envelope, old_key != key, records, len(records) - 1)
        batch.gaps.append(gap)

    def texts_of(self, gap: Gap) -> Row:
        """Return PostgreSQL's text of each value that the event has, by column."""
        change = parse_row_change(gap.message, self._text_fields)
        texts = change.new
        assert texts is not None
        for column in change.unchanged:
            texts[column] = None if change.old is None else change.old[column]
            if texts[column] is None:
                del texts[column]
        return texts

    def fill_gap(self, gap: Gap, texts: Row) -> bool:
        """Give an event the values that it lacks. Return False if one has another type now."""
        after = gap.envelope.after
        assert after is not None
        dropped = []
        for (column, _), (field, convert) in zip(self._text_fields, self.fields, strict=True):
            if column is None or field is None or after[field] != self._types[field].placeholder:
                continue
            if column not in texts:
                dropped.append(field)
                continue
            text = texts[column]
            try:
                after[field] = text if convert is None or text is None else convert(text)
            except ValueError, IndexError:
                return False
        key, old_value, headers = gap.records[gap.place]
        value = self._encoding.value(gap.envelope)
        others = [each for each in headers or () if each[0] != LITERALS_HEADER]
        gap.records[gap.place] = (key, value, self._with_literals(others, after, dropped))
        self._batch.size_bytes += len(value) - len(old_value or b"")
        return True

    def leave_gap(self, gap: Gap) -> None:
        self._on_placeholder(gap.is_new_key)

    def add_truncation(self, source: Source, *, snapshot_number: int | None = None) -> None:
        """Add an event to each partition, so that it is in order with the events of every key."""
        key = self._encoding.truncation_key
        headers = self._headers
        if snapshot_number is not None:
            headers = [*headers, (SNAPSHOT_HEADER, b"%d" % snapshot_number)]
        elif not self.table.key:
            self._note_stale_values()
        self._batch.truncations[self.table.topic] = [
            len(self._batch.records[each]) for each in self._places
        ]
        for partition in range(len(self._places)):
            self._add(key, "t", None, None, source, headers, partition)

    def source(self, moment: Moment, lsn: Lsn) -> Source:
        time_us, xid, commit_lsn = moment
        return Source(
            VERSION,
            "postgresql",
            self._prefix,
            time_us // 1000,
            "true" if xid is None else "false",
            self._database,
            f'["{commit_lsn}","{lsn}"]',
            time_us,
            time_us * 1000,
            self.table.schema,
            self.table.table,
            xid,
            lsn,
        )

    def _fill(self, after: Row, before: Row | None, unchanged: list[str]) -> list[str]:
        """Copy unchanged values from the old row. Return the fields that need the placeholder."""
        lacking = []
        for field in unchanged:
            # A large value is never NULL, so None means that the old row does not have it.
            after[field] = None if before is None else before[field]
            if after[field] is None:
                after[field] = self._types[field].placeholder
                lacking.append(field)
        return lacking

    def _with_literals(self, headers: Headers, row: Row, lacking: Collection[str] = ()) -> Headers:
        """Add a header if real values of the row look like the placeholder."""
        apparent = apparent_placeholders(row, self._suspects)
        literals = [field for field in apparent if field not in lacking]
        return [*headers, (LITERALS_HEADER, msgspec.json.encode(literals))] if literals else headers

    def _delete(self, before: Row, source: Source, headers: Headers) -> None:
        key = self._key_of(before)
        event_headers = self._with_literals(self._headers + headers, before)
        records = self._add(key, "d", before, None, source, event_headers)
        if key is not None:
            # This tombstone lets compaction remove the key.
            records.append((key, None, headers or None))
            self._batch.size_bytes += RECORD_OVERHEAD_BYTES
        else:
            self._note_stale_values()

    def _note_stale_values(self) -> None:
        self._batch.stale_topics[self.table.topic] = bool(self.table.key)

    def _add(
        self,
        key: bytes | None,
        op: str,
        before: Row | None,
        after: Row | None,
        source: Source,
        headers: Headers,
        partition: int | None = None,
    ) -> list[Record]:
        """Add an event, by default to the partition of its key. Return that partition's records."""
        if key is None and self.table.key:
            # Avro's keys have no NULL. The row comes with its next key, or with a snapshot.
            return []
        batch = self._batch
        value = self._encoding.value(
            Envelope(before, after, source, None, op, batch.now_ms, batch.now_us, batch.now_ns)
        )
        if partition is None:
            count = len(self._places)
            partition = 0 if count == 1 or key is None else java_partition(key, count)
        records = batch.records[self._places[partition]]
        records.append((key, value, headers))
        batch.size_bytes += len(value) + self._overhead_bytes
        return records


def _no_key(_row: Row) -> None:
    return None
