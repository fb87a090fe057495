"""Decodes the keys or the values of records into columns whose types are fixed.

The records of a batch are grouped by schema. Each group first goes through a vectorized fast path,
if its format has one. What that path can't read is decoded one record at a time. At the end, the
rows are put back into their original order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch, is_not
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.schemas.codec import SchemaId, Unconvertible

from .cursor import Cursor, as_text
from .duckdb_times import YEARS_MAX, has_times, rows_beyond_sql
from .formats.json_values import FastObjects, json_shape
from .formats.misfits import explained
from .formats.nested_casts import cast_array
from .formats.places import Places, simple_types, with_simple_types
from .formats.shapes import (
    NO_SKIPS,
    Columns,
    NullWord,
    Problems,
    Skips,
    UnfitValue,
    is_respelled,
    same,
    struct_shape,
)
from .formats.types import NO_FIELDS, VALUE, Type, stored, struct_of, unmixed
from .origin import DECLARED, Origin, kind_of, last_headers
from .typed_records import TYPES_HEADER, types_in, with_bytes

SCHEMAS_KEPT_MAX: Final = 100
WARNINGS_KEPT_MAX: Final = 10_000

# Why records do not fit, by their row. Each completes "the value …", and may be a Misfit.
type Reasons = dict[int, str]
# This reason is no error. The record fits, but only its bytes can give back its values.
KEPT: Final = "has a value in another form than its column"
# The result is a mask of the payloads that were read, their columns, and their problems.
type FastPath = Callable[[pa.BinaryArray], tuple[np.ndarray, pa.StructArray, Problems]]


class Piece(NamedTuple):
    """The columns of some records, whose places in their batch are `rows`.

    The problems are by index in `rows`.
    """

    rows: np.ndarray
    columns: pa.StructArray
    problems: Problems
    schema_fields: Type = NO_FIELDS


class Plan(NamedTuple):
    """How the records with one schema become columns."""

    fields_of: Callable[[Any], Any]  # It converts a value to a dict of fields.
    columns: Columns
    fast: FastPath | None
    schema_fields: Type


class Decoder:
    """Decodes the keys or the values of one topic into the fields of a struct."""

    def __init__(
        self,
        origin: Origin,
        kind: Type,
        *,
        is_whole: bool,
        has_fields: bool = True,
        declared: Places = frozenset(),
        option: Callable[[str], str] | None = None,
        is_for_sql: bool = False,
        skips: Skips = NO_SKIPS,
        on_null_word: Callable[[str], None] | None = None,
    ) -> None:
        """Prepare to decode into the struct type `kind`.

        Args:
            is_whole: Records without a schema are text or bytes, and not JSON.
            option: Formats a type declaration, for the advice about a value that does not fit.
            on_null_word: Gets the reason why a word such as `n/a` has become null.
        """
        # False if the one column is the whole value, also with a schema.
        self.has_fields = has_fields and not is_whole
        self.type = with_simple_types(kind, unmixed)
        self._kind = kind
        self._origin = origin
        self._is_whole = is_whole
        self._declared = declared
        self._option = option
        self._skips = skips
        self._on_null_word = on_null_word
        self._time_columns = [
            index for index, field in enumerate(kind) if is_for_sql and has_times(field.type)
        ]
        self._has_bytes = any(each == pa.binary() for _, each in simple_types(kind))
        self._json = Columns(json_shape(kind), kind, declared, skips, is_json=True)
        self._objects: FastPath | None = None
        with suppress(ValueError):
            self._objects = FastObjects(kind, declared, skips).read
        self.schema_count = 0  # It grows when a record has a schema that was not used recently.
        self._plan = lru_cache(SCHEMAS_KEPT_MAX)(self._make_plan)

    def decode(self, raw: pa.RecordBatch) -> tuple[list[pa.Array], Reasons]:
        """Return the columns, and why records do not fit them.

        Raises ClientError if the registry does not answer.
        """
        reasons: Reasons = {}
        # The header of the types matters here only because it says that bytes are base64.
        headers = last_headers(raw, TYPES_HEADER) if self._has_bytes else []
        headers = headers if any(headers) else []
        pieces = [
            piece
            for group in self._origin.groups(raw)
            for piece in self._pieces(*group, headers, reasons)
            if len(piece.rows)
        ]

        # For each row of the batch, find its index in the concatenated pieces. -1 becomes null.
        places = np.full(len(raw), -1)
        start = 0
        for rows, _, problems, schema_fields in pieces:
            places[rows] = np.arange(start, start + len(rows))
            start += len(rows)
            for index, problem in problems.items():
                explain = partial(explained, problem, columns=self._kind, schema=schema_fields)
                if isinstance(problem, NullWord) and self._on_null_word is not None:
                    self._on_null_word(explain(option=None))
                reason = KEPT if is_respelled(problem) else explain(option=self._option)
                reasons[int(rows[index])] = reason
        found = pa.concat_arrays(
            [piece.columns for piece in pieces] or [pa.array([], stored(self.type))]
        )
        if len(pieces) != 1 or start < len(raw):
            found = found.take(pa.array(places, mask=places < 0))

        columns = [
            cast_array(column, field.type)
            for column, field in zip(found.flatten(), self.type, strict=True)
        ]
        for index in self._time_columns:
            columns[index] = self._within_sql(columns[index], self.type[index].name, reasons)
        return columns, reasons

    def first_with_schema(self, raw: pa.RecordBatch) -> int | None:
        """Return the index of a record that names a schema, if there is one."""
        groups = self._origin.groups(raw)
        return next(
            (int(rows[0]) for schema_id, rows, _ in groups if schema_id not in (None, DECLARED)),
            None,
        )

    def _within_sql(self, column: pa.Array, name: str, reasons: Reasons) -> pa.Array:
        """Replace the times that DuckDB can't compute with by null, and give each row a reason."""
        rows = rows_beyond_sql(column)
        if not len(rows):
            return column
        problem = Mismatch(f"SQL has no times that are more than {YEARS_MAX:,} years from 1970")
        unfit = UnfitValue(problem, name, {} if pa.types.is_nested(column.type) else "")
        reason = explained(
            unfit, columns=pa.struct({name: pa.string()}), schema=NO_FIELDS, option=self._option
        )
        for row in rows.tolist():
            if reasons.get(row, KEPT) is KEPT:
                reasons[row] = reason
        indexes = np.arange(len(column))
        return column.take(pa.array(indexes, mask=np.isin(indexes, rows)))

    def _pieces(
        self,
        schema_id: SchemaId | None,
        rows: np.ndarray,
        payloads: pa.BinaryArray,
        headers: Sequence[bytes | None],
        reasons: Reasons,
    ) -> Iterator[Piece]:
        """Yield the columns of records with one schema.

        Records that can't be decoded at all only get a reason.
        """
        if schema_id is None and self._is_whole:
            yield self._whole(rows, payloads)
            return
        if schema_id is None and self._origin.part == "key":
            reasons |= dict.fromkeys(rows.tolist(), "was not written with a schema registry")
            return
        try:
            plan = self._plan(schema_id, None)
        except Unconvertible as problem:
            reasons |= dict.fromkeys(rows.tolist(), str(problem))
            return
        if plan.fast is not None and not headers:
            with suppress(pa.ArrowInvalid):
                is_read, columns, problems = plan.fast(payloads)
                yield Piece(rows[is_read], columns, problems, plan.schema_fields)
                payloads = payloads.filter(~is_read)
                rows = rows[~is_read]
        yield from self._one_by_one(
            schema_id, rows.tolist(), payloads.to_pylist(), headers, reasons
        )

    def _whole(self, rows: np.ndarray, payloads: pa.BinaryArray) -> Piece:
        """Decode records without a schema into a single column."""
        kind = self.type[0].type
        column, wrong = (payloads, []) if kind == pa.binary() else as_text(payloads)
        not_text = Mismatch("it is not UTF-8")
        problems: Problems = {
            row: UnfitValue(not_text, VALUE, payloads[row].as_py()) for row in wrong
        }
        if kind in (pa.binary(), pa.string()):
            return Piece(rows, struct_of([column], self.type, len(rows)), problems)
        # The type is declared.
        columns, unfit = self._json.of(
            [{VALUE: _json_or_text(text)} for text in column.to_pylist()]
        )
        return Piece(rows, columns, problems | unfit)

    def _one_by_one(
        self,
        schema_id: SchemaId | None,
        rows: Sequence[int],
        payloads: Sequence[bytes],
        headers: Sequence[bytes | None],
        reasons: Reasons,
    ) -> Iterator[Piece]:
        schema = None if schema_id is None else self._origin.format(schema_id)
        by_message: dict[Any, dict[int, Any]] = defaultdict(dict)
        for row, payload in zip(rows, payloads, strict=True):
            try:
                if schema_id is None:
                    value = parsed(payload)
                    if headers:
                        value = with_bytes(value, types_in(headers[row]), self._kind)
                else:
                    value = self._origin.value_of(schema_id, payload)
                message = None
                if schema is not None and kind_of(schema) == "Protobuf":
                    message, value = schema.typed(value)
                fields = {} if value is None else self._plan(schema_id, message).fields_of(value)
                if type(fields) is not dict:
                    raise is_not(value, "object")
                by_message[message][row] = fields
            except Unconvertible as problem:
                reasons[row] = str(problem)
            except (Mismatch, BeyondLimit) as problem:
                reasons[row] = f"does not fit the columns: {problem}"
        for message, by_row in by_message.items():
            plan = self._plan(schema_id, message)
            columns, problems = plan.columns.of(list(by_row.values()))
            yield Piece(np.array(list(by_row)), columns, problems, plan.schema_fields)

    def _make_plan(self, schema_id: SchemaId | None, message: Any) -> Plan:
        """Return the plan for a schema, or for one Protobuf message. Raises Unconvertible."""
        if schema_id is None:
            return Plan(same, self._json, self._objects, NO_FIELDS)
        schema = self._origin.format(schema_id)
        self.schema_count += 1
        try:
            shape = self._origin.shape(schema_id, message)
        except Mismatch as problem:
            raise Unconvertible(
                f"can't be converted with its schema {schema_id}: {problem}"
            ) from None
        is_spread = self._origin.is_spread(shape.type)
        fields_of = shape.parse if is_spread else lambda value: {VALUE: value}
        fields = shape if is_spread else struct_shape({VALUE: shape})
        if kind_of(schema) == "JsonSchema":
            return Plan(fields_of, self._json, self._objects if is_spread else None, fields.type)
        fast = (
            self._avro_path(schema_id, is_spread=is_spread) if kind_of(schema) == "Avro" else None
        )
        columns = Columns(fields, self._kind, self._declared, self._skips)
        return Plan(fields_of, columns, fast, fields.type)

    def _avro_path(self, schema_id: SchemaId, *, is_spread: bool) -> FastPath | None:
        """Return the vectorized reader for an Avro schema, or None if it has none."""
        from .formats.avro_columns import Unsupported, reader_of

        root = self._origin.format(schema_id).root
        if root.kind == "bytes":  # Such a value is written without Avro's length prefix.
            return None
        if not (is_spread or self.type.names == [VALUE]):
            return None
        shapes = self._origin.avro_shapes(schema_id)
        kind = self._kind if is_spread else self._kind[0].type
        drops_fields = is_spread and self._skips.outer
        if drops_fields:  # Avro can't skip a field without reading it.
            kind = pa.struct({each.name: each.type for each in (*shapes.root.type, *kind)})
        try:
            reader = reader_of(root, kind, shapes)
        except Unsupported:
            return None

        def read(payloads: pa.BinaryArray) -> tuple[np.ndarray, pa.StructArray, Problems]:
            cursor = Cursor.over(payloads)
            columns = (
                reader(cursor) if is_spread else struct_of([reader(cursor)], self.type, len(cursor))
            )
            if drops_fields:
                kept = [columns.field(name) for name in self.type.names]
                columns = struct_of(kept, stored(self.type), len(columns))
            is_read = cursor.is_complete()
            return is_read, columns if is_read.all() else columns.filter(is_read), {}

        return read


def null_word_warner(topic: str, warn: Callable[[str], None]) -> Callable[[str], None]:
    """Return an `on_null_word` that warns once of each word in each field."""
    return lru_cache(WARNINGS_KEPT_MAX)(
        lambda reason: warn(f"{topic}: a value {reason}; the topic keeps the original")
    )


def decoded_values(decode: Callable[[bytes], Any], payloads: pa.BinaryArray) -> list[Any]:
    """Decode the payloads, and skip those that fail. The reader reports them later."""
    found = []
    for payload in payloads.to_pylist():
        try:  # noqa: SIM105  # `suppress` would add half to the time.
            found.append(decode(payload))
        except Mismatch, BeyondLimit, Unconvertible:
            pass
    return found


def _json_or_text(text: str | None) -> Any:
    try:
        return None if text is None else parsed(text)
    except Mismatch, BeyondLimit:
        return text
