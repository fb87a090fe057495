"""Turns the rows of a table into records.

The columns that the reader adds give a record its key, time, headers and partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import chain, islice, repeat
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.base.text.times import event_time_ms
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.codec import Part, Schema, SchemaId
from raftlog.clients.records.text.input_formats import Refuse
from raftlog.clients.records.text.record_types import (
    ANY_PARTITION,
    CHUNK_RECORDS,
    NOW,
    Chunk,
    Record,
    are_small,
    records_in,
)

from .columns import ERROR, KEY, OF_RECORD, PARTITION, RAW_VALUE, TIMESTAMP, TOMBSTONE
from .formats.respelling import corrected
from .formats.types import UNKNOWN, VALUE
from .frame_schema import derive_schema
from .origin import kind_of
from .protobuf_nulls import lost_null
from .record_columns import RecordParts, parts_of
from .row_forms import RowForms, Versions
from .rows import texts_of
from .targets import Target, Texts

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry

ROWS_PER_STEP: Final = 4096  # Only this many rows are Python objects at a time.
# The stored values of other extension types may mean anything.
EXTENSIONS: Final = ("arrow.json", "arrow.uuid")
RAW_VALUE_WINS: Final = (
    f"rows that do not fit have a {RAW_VALUE}. They are sent with these bytes, and changes to "
    "their fields are lost; set it to null in a row that you correct"
)

type Contents = Sequence[bytes | None]  # The key or the value of each row.


class _Step(NamedTuple):
    """The rows that are converted together."""

    columns: Mapping[str, Sequence[Any]]  # By field of `Record`.
    problem: tuple[int, str] | None  # The first row that can't be sent, and the reason.


@dataclass(frozen=True)
class Rows:
    """The rows of a table, and what all their records have in common. Raises InvalidArgument."""

    stream: pa.RecordBatchReader
    key_column: str | Sequence[str] | None = None
    key: bytes | None = None
    headers: Sequence[tuple[str, bytes | None]] = ()
    partition: int | None = None  # None keeps the partition of each row that keeps its key.
    warn: Callable[[str], None] = Events().warn
    time_column: str | None = None  # It has the records' times, instead of _timestamp.

    def __post_init__(self) -> None:
        names = self.stream.schema.names
        if len(set(names)) < len(names):
            raise InvalidArgument(f"the table has the column {max(names, key=names.count)!r} twice")
        for name in self._key_columns:
            if name not in names:
                raise InvalidArgument(
                    f"the table has no column {name!r} for the key; it has: {', '.join(names)}"
                )
        if self.time_column not in (None, *names):
            raise InvalidArgument(
                f"the table has no column {self.time_column!r} for the time; "
                f"it has: {', '.join(names)}"
            )
        if len(set(self._key_columns)) < len(self._key_columns):
            raise InvalidArgument("the key has a column twice")
        self._check_types(has_extensions=True)

    @property
    def has_partitions(self) -> bool:
        """True if records may have the partitions that their rows were read from."""
        return self.partition is None and PARTITION in self.stream.schema.names

    @property
    def is_from_topic(self) -> bool:
        """True if the table has columns which show that it was read from a topic."""
        return not {PARTITION, TOMBSTONE}.isdisjoint(self.stream.schema.names)

    @property
    def _key_columns(self) -> Sequence[str]:
        if isinstance(self.key_column, str):
            return [self.key_column]
        if self.key_column is None and self.key is None and KEY in self.stream.schema.names:
            return [KEY]
        return self.key_column or ()

    def with_derived_schema(self) -> tuple[Rows, Schema]:
        """Return the same rows, and an Avro schema that keeps their types.

        This reads the first batch. Raises ClientError.
        """
        first = list(islice(filter(len, self.stream), 1))
        stream = pa.RecordBatchReader.from_batches(self.stream.schema, chain(first, self.stream))
        schema = derive_schema(stream.schema, first[0] if first else None)
        return replace(self, stream=stream), schema

    def encoded(
        self,
        registry: SchemaRegistry,
        topic: str,
        schema: Path | Schema | None,
        refuse: Refuse | None = None,
        *,
        argument: str,
    ) -> Iterator[Record]:
        """Return the records in the schemas of a topic, see `SchemaRegistry.encode`.

        Raises ClientError, and so does the iterator.
        """

        def versions(
            part: Part, schema_id: SchemaId | None, *, may_be_older: bool
        ) -> Versions | None:
            if schema_id is None:
                return None
            is_from_topic = TOMBSTONE in self.stream.schema.names
            return Versions(registry, topic, part, schema_id, is_from_topic, may_be_older)

        # Check the types first, so that no schema is registered for a table that is refused.
        if isinstance(schema, Path):
            self._check_types(has_extensions=False)
        values = versions(
            "value", registry.id_for(topic, schema, argument=argument), may_be_older=schema is None
        )
        keys = versions("key", next(iter(registry.newest(topic, "key")), None), may_be_older=True)
        records = self.records(keys, values)
        if values is not None and kind_of(values.chosen.schema) == "Protobuf":
            records = self._with_checked_nulls(records, values.chosen.schema)
        return registry.encode(records, topic, schema, refuse, argument=argument, is_exact=True)

    def _with_checked_nulls(self, records: Iterator[Record], schema: Any) -> Iterator[Record]:
        """Yield the records, and raise ClientError at a null that Protobuf can't store.

        Rows that were read from a topic get only a warning. There, null can also mean that an older
        version of the schema lacks the field.
        """
        warned: set[str] = set()
        for record in records:
            path = None
            if record.value is not None and "value" not in record.as_bytes:
                path = lost_null(schema, record.value)
            if path and path not in warned:
                problem = (
                    f"column {path}: Protobuf reads null as 0, false or empty, "
                    "because this field has no presence"
                )
                if TOMBSTONE not in self.stream.schema.names:
                    raise ClientError(f"{problem}; fill the nulls, or make the field optional")
                self.warn(problem)
                warned.add(path)
            yield record

    def records(
        self, keys: Versions | None = None, values: Versions | None = None
    ) -> Iterator[Record]:
        """Return records whose values are JSON.

        Raises InvalidArgument, and the iterator raises ClientError.
        """
        return chain.from_iterable(map(_records_of, self._steps(keys, values)))

    def records_in_chunks(self) -> Iterator[Record]:
        """Like `records`, but a sender is faster with these. They do not serve a rejects file."""
        steps = self._steps(None, None)
        return records_in(
            chain.from_iterable(_chunks_of(step) or _records_of(step) for step in steps)
        )

    def _steps(self, keys: Versions | None, values: Versions | None) -> Iterator[_Step]:
        self._check_types(
            has_extensions=values is not None and values.chosen.target.frame is not None
        )
        warn_once = cache(self.warn)
        return (
            self._step_of(batch.slice(start, ROWS_PER_STEP), keys, values, warn_once)
            for batch in self.stream
            for start in range(0, len(batch), ROWS_PER_STEP)
        )

    def keys_and_values(self) -> tuple[list[bytes | None], list[bytes | None]]:
        """Return only these parts of the `records`, which is faster. Raises ClientError.

        The rows must have no raw keys, raw values or tombstones.
        """
        self._check_types(has_extensions=False)
        keys: list[bytes | None] = []
        values: list[bytes | None] = []
        for batch in self.stream:
            keys += self._keys(batch, Target()).rows
            values += Target().values(batch, self.stream.schema).rows
        return keys, values

    def _step_of(
        self,
        batch: pa.RecordBatch,
        key_versions: Versions | None,
        versions: Versions | None,
        warn: Callable[[str], None],
    ) -> _Step:
        values = RowForms(versions, lambda target: target.values(batch, self.stream.schema))
        keys = RowForms(key_versions, partial(self._keys, batch))
        own_keys = self._own_keys(batch, keys, key_versions)
        has_other_forms = any(
            each is not None and each.has_other_forms for each in (key_versions, versions)
        )
        parts = self._parts_of(batch, warn)
        if not set(batch.schema.names).issubset(OF_RECORD) and _has_any(parts.raw_values):
            raw_values = self._raw_values(batch, parts.raw_values, warn, has_schema=bool(versions))
            parts = parts._replace(raw_values=list(raw_values))
        forms = {"key": keys, "value": values}
        rows = range(len(batch))
        sent_keys, lines, as_bytes = self._contents(keys.texts.rows, values.texts.rows, parts)
        columns: dict[str, Sequence[Any]] = {
            "key": sent_keys,
            "value": _without_tombstones(lines, parts.are_tombstones),
            "headers": (
                [[*own, *self.headers] for own in parts.headers] if self.headers else parts.headers
            ),
            "partition": self._partitions(keys.texts.rows, own_keys, parts),
            "timestamp_ms": _filled(parts.times_ms, NOW),
            "line": _filled(lines, b""),
            "as_bytes": as_bytes,
        }
        if has_other_forms:
            columns["other_forms"] = [partial(_other_forms, forms, row) for row in rows]
        return _Step(columns, min(self._problems(lines, parts), key=itemgetter(0), default=None))

    def _raw_values(
        self,
        batch: pa.RecordBatch,
        kept: Contents,
        warn: Callable[[str], None],
        *,
        has_schema: bool,
    ) -> Iterator[bytes | None]:
        """Yield the bytes to send. In a row that fits, they only tell how values were written."""
        rows = Target().values(batch, self.stream.schema).rows
        errors = batch[ERROR].to_pylist() if ERROR in batch.schema.names else [None] * len(batch)
        for record, row, error in zip(kept, rows, errors, strict=True):
            if record and row and not isinstance(error, str) and (found := corrected(record, row)):
                yield None if has_schema else found
                continue
            if record is not None:
                warn(RAW_VALUE_WINS)
            yield record

    def _parts_of(self, batch: pa.RecordBatch, warn: Callable[[str], None]) -> RecordParts:
        parts = parts_of(batch, warn)
        if self.time_column is None:
            return parts
        try:
            texts = texts_of(batch[self.time_column])
            rows = zip(parts.times_ms, parts.are_tombstones, texts, strict=True)
            return parts._replace(
                times_ms=[
                    time_ms if is_tombstone and text is None else event_time_ms(text or "")
                    for time_ms, is_tombstone, text in rows
                ]
            )
        except ValueError as error:
            raise ClientError(f"column {self.time_column}: {error}") from None

    def _keys(self, batch: pa.RecordBatch, target: Target) -> Texts:
        if self._key_columns:
            return target.keys(batch, self._key_columns)
        return Texts([self.key] * len(batch), UNKNOWN)

    def _own_keys(
        self, batch: pa.RecordBatch, keys: RowForms, versions: Versions | None
    ) -> Sequence[bytes | None]:
        """Return the keys that the rows were read with."""
        if self._key_columns == [KEY]:
            return keys.texts.rows
        if not self.has_partitions or KEY not in batch.schema.names:
            return [None] * len(batch)
        return RowForms(versions, lambda target: target.keys(batch, [KEY])).texts.rows

    def _contents(
        self, keys: Contents, values: Contents, parts: RecordParts
    ) -> tuple[Contents, Contents, list[tuple[str, ...]]]:
        """Return the keys and values, with the raw ones in their place, and which ones are raw."""
        contents = {"key": list(keys), "value": list(values)}
        raw = {"key": parts.raw_keys, "value": parts.raw_values}
        if self.key_column is not None or not self._key_columns:
            del raw["key"]
        as_bytes: list[tuple[str, ...]] = [()] * len(keys)
        for part, column in raw.items():
            for row, content in enumerate(column if _has_any(column) else ()):
                if content is not None:
                    contents[part][row] = content
                    as_bytes[row] += (part,)
        return contents["key"], contents["value"], as_bytes

    def _partitions(self, keys: Contents, own_keys: Contents, parts: RecordParts) -> list[int]:
        """A row returns to the partition that it was read from only if its key is unchanged."""
        if not self.has_partitions:
            is_any = self.partition is None or self.partition < 0
            return [ANY_PARTITION if is_any else self.partition or 0] * len(keys)
        return [
            ANY_PARTITION if partition is None or partition < 0 or key != own_key else partition
            for key, own_key, partition in zip(keys, own_keys, parts.partitions, strict=True)
        ]

    def _problems(self, values: Contents, parts: RecordParts) -> Iterator[tuple[int, str]]:
        """Yield the rows that can't be sent, each with the reason."""
        for row, time_ms in enumerate(parts.times_ms if _has_any(parts.times_ms) else ()):
            if time_ms is not None and time_ms <= NOW:
                yield row, f"column {TIMESTAMP}: librdkafka can't send the timestamp {time_ms}"
        if any("\0" in name for name, _ in self.headers):
            yield 0, "librdkafka can't send a header with a zero byte in its name"
        reason = (
            f"column {VALUE}: null would be sent as a tombstone, "
            f"but {TOMBSTONE} is false in its row"
        )
        for row, value in enumerate(() if all(values) else values):
            if value is None and parts.are_tombstones[row] is False:
                yield row, reason

    def _check_types(self, *, has_extensions: bool) -> None:
        for field in self.stream.schema:
            _check_type(field, field.name, has_extensions=has_extensions)


def _records_of(step: _Step) -> Iterator[Record]:
    fields = [
        step.columns[name] if name in step.columns else repeat(Record._field_defaults[name])
        for name in Record._fields
    ]
    # Unlike `Record` itself, this runs no Python code for each row.
    records = map(tuple.__new__, repeat(Record), zip(*fields, strict=False))
    return records if step.problem is None else _until_problem(records, *step.problem)


def _chunks_of(step: _Step) -> list[Chunk]:
    """Return no chunks unless the rows are small, and differ only in their keys and values."""
    shared = dict(step.columns)
    keys, values, _ = shared.pop("key"), shared.pop("value"), shared.pop("line")
    if (
        step.problem is not None
        or not all(values)
        or not are_small(values)
        or keys.count(None) not in (0, len(keys))
        or any(column.count(column[0]) < len(column) for column in shared.values())
    ):
        return []
    rest = {name: column[0] for name, column in shared.items()}
    cuts = (slice(start, start + CHUNK_RECORDS) for start in range(0, len(keys), CHUNK_RECORDS))
    return [
        Chunk(Record(keys[cut.start], values[cut.start], **rest), keys[cut], values[cut])
        for cut in cuts
    ]


def _has_any(column: Sequence[object]) -> bool:
    return column.count(None) < len(column)


def _filled[T](column: Sequence[T | None], default: T) -> Sequence[T | None]:
    """Return the column with `default` for each null. Most have only nulls, or none."""
    if all(column):
        return column
    return [each or default for each in column] if any(column) else [default] * len(column)


def _without_tombstones(values: Contents, are_tombstones: Sequence[bool | None]) -> Contents:
    if not any(are_tombstones):
        return values
    return [None if is_gone else each for each, is_gone in zip(values, are_tombstones, strict=True)]


def _until_problem(records: Iterator[Record], row: int, reason: str) -> Iterator[Record]:
    yield from islice(records, row)
    raise ClientError(reason)


def _other_forms(
    forms: Mapping[str, RowForms], row: int, part: str
) -> Iterator[tuple[SchemaId, bytes]]:
    return forms[part].others(row)


def _check_type(field: pa.Field, column: str, *, has_extensions: bool) -> None:
    """Raise InvalidArgument for an unsupported extension type, or a struct with a repeated name."""
    kind = field.type.value_type if types.is_dictionary(field.type) else field.type
    extension = getattr(kind, "extension_name", None)
    if not extension:
        # An extension type whose package is not imported has its name only in the metadata.
        metadata = field.metadata or {}
        extension = metadata.get(b"ARROW:extension:name", b"").decode(errors="replace")
    if extension and extension not in EXTENSIONS and not has_extensions:
        raise InvalidArgument(
            f"column {column}: the type {extension} is not supported without a derived schema; "
            "convert it, for example to text"
        )
    if types.is_struct(kind) and len(set(kind.names)) < kind.num_fields:
        raise InvalidArgument(
            f"column {column}: a struct has the field "
            f"{max(kind.names, key=kind.names.count)!r} twice"
        )
    for index in range(kind.num_fields):
        _check_type(kind.field(index), column, has_extensions=has_extensions)
