"""PURE: turns the rows and changes of a table into records, and collects them for a commit."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from raftlog.records.sending.partitioners import java_partition
from raftlog.version import VERSION

from .encodings import Encodings, Envelope, Row, Source
from .pgoutput import Lsn, RowChange, Values
from .state import TableState
from .values import COLUMNS_HEADER, ValueType, converter_of

Headers: TypeAlias = list[tuple[str, bytes | None]]
Record: TypeAlias = tuple[bytes | None, bytes | None, Headers | None]  # Key, value, headers.

# A batch is held twice, here and in the producer. This limit bounds the memory of a capture.
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
RECORD_OVERHEAD_BYTES: Final = 200


class Batch:
    """The records of the next Kafka transaction, by topic and partition."""

    def __init__(self) -> None:
        self.records: defaultdict[tuple[str, int], list[Record]] = defaultdict(list)
        self.size_bytes = 0
        self.now_ns = 0  # The time of capture that new events get.

    @property
    def is_full(self) -> bool:
        return self.size_bytes >= BATCH_BYTES_MAX

    def clear(self) -> None:
        self.records.clear()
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
    ) -> None:
        shown = {name: each for name, each in columns.items() if each is not None}
        self._encoding = encodings.of(table.topic, shown, table.key)
        self.key_form = self._encoding.key_form
        self._table = table
        self._prefix = prefix
        self._database = database
        self._batch = batch
        self._on_placeholder = on_placeholder
        fields = self._encoding.fields
        self._fields = [fields.get(name) for name in columns]
        self._types = list(columns.values())
        self._has_hidden = len(shown) < len(columns)
        self._converters = [
            (fields[name], convert)
            for name, each in shown.items()
            if (convert := converter_of(each, encodings.format)) is not None
        ]
        type_names = msgspec.json.encode({fields[name]: each.name for name, each in shown.items()})
        self._headers: Headers = [(COLUMNS_HEADER, type_names)]
        self._overhead_bytes = RECORD_OVERHEAD_BYTES + len(type_names)

    def add_row(self, values: Values, source: Source) -> None:
        """Add a row of a snapshot."""
        row = self._row(values)
        self._add(self._key(row), self._value("r", None, row, source), self._headers)

    def add_change(self, change: RowChange, moment: Moment) -> None:
        """Add an INSERT, UPDATE or DELETE."""
        source = self.source(moment, change.lsn)
        before = None if change.old is None else self._row(change.old)
        if change.new is None:
            assert before is not None
            self._delete(before, source, [])
            return

        after = self._row(change.new)
        is_whole = not change.unchanged or self._fill(after, before, change.unchanged)
        key = self._key(after)
        old_key = key if before is None else self._key(before)
        if not is_whole:
            self._on_placeholder(old_key != key)
        if old_key == key:
            old_row = before if change.is_old_whole else None
            op = "c" if change.is_insert else "u"
            self._add(key, self._value(op, old_row, after, source), self._headers)
            return

        # The old key may be in another partition, so the row is deleted there and created here.
        assert before is not None
        self._delete(before, source, [("__debezium.newkey", key)])
        headers = [*self._headers, ("__debezium.oldkey", old_key)]
        self._add(key, self._value("c", None, after, source), headers)

    def add_truncation(self, source: Source) -> None:
        """Add an event to each partition, so that it is in order with the events of every key."""
        value = self._value("t", None, None, source)
        for partition in range(self._table.partition_count):
            record = (self._encoding.truncation_key, value, self._headers)
            self._batch.records[self._table.topic, partition].append(record)
            self._batch.size_bytes += len(value) + self._overhead_bytes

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
            self._table.schema,
            self._table.table,
            xid,
            lsn,
        )

    def _row(self, values: Values) -> Row:
        assert len(values) == len(self._fields)
        row: dict[Any, Any] = dict(zip(self._fields, values))  # noqa: B905 (`strict` is slower.)
        if self._has_hidden:
            del row[None]
        for field, convert in self._converters:
            text = row[field]
            if text is not None:
                row[field] = convert(text)
        return row

    def _fill(self, after: Row, before: Row | None, unchanged: list[int]) -> bool:
        """Copy unchanged values from the old row. Return False if one needs the placeholder."""
        is_whole = True
        for index in unchanged:
            field = self._fields[index]
            value_type = self._types[index]
            if field is None or value_type is None:
                continue
            # A large value is never NULL, so None means that the old row does not have it.
            after[field] = None if before is None else before[field]
            if after[field] is None:
                after[field] = value_type.placeholder
                is_whole = False
        return is_whole

    def _delete(self, before: Row, source: Source, headers: Headers) -> None:
        key = self._key(before)
        self._add(key, self._value("d", before, None, source), self._headers + headers)
        if key is not None:
            self._add(key, None, headers or None)  # This tombstone lets compaction remove the key.

    def _key(self, row: Row) -> bytes | None:
        return self._encoding.key(row) if self._table.key else None

    def _value(self, op: str, before: Row | None, after: Row | None, source: Source) -> bytes:
        now_ns = self._batch.now_ns
        now_us = now_ns // 1000
        envelope = Envelope(before, after, source, None, op, now_us // 1000, now_us, now_ns)
        return self._encoding.value(envelope)

    def _add(self, key: bytes | None, value: bytes | None, headers: Headers | None) -> None:
        count = self._table.partition_count
        partition = 0 if count == 1 or key is None else java_partition(key, count)
        self._batch.records[self._table.topic, partition].append((key, value, headers))
        self._batch.size_bytes += len(value or b"") + len(key or b"") + self._overhead_bytes
