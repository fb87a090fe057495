"""Finds the schema of each key or value, and the shape that the schema gives it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.schemas.codec import (
    ID_SIZES,
    Codec,
    Format,
    IdInSubject,
    Part,
    Schema,
    SchemaId,
    Unconvertible,
    format_of,
    frame_of,
    header_of,
    prefix_of,
)

from .cursor import Cursor
from .formats.shapes import Shape
from .formats.types import UNKNOWN, Type

if TYPE_CHECKING:
    from .formats.avro import AvroShapes

ID_BYTES: Final = ID_SIZES[b"\0"]
DECLARED: Final = IdInSubject(-1, "")  # It stands for the declared schema.
FIRST_MESSAGE: Final = b"\0"  # In Confluent's format, this follows the id of a Protobuf schema.


class Origin(NamedTuple):
    """Where the schemas of keys or values come from.

    `codec` is None if the records are not expected to name a schema.
    """

    part: Part
    subject: str
    codec: Codec | None
    versions: tuple[SchemaId, ...] = ()  # Those of the subject, the newest first.
    declared: Format | None = None  # It decodes the values that have no prefix and are not JSON.

    def groups(
        self, raw: pa.RecordBatch
    ) -> Iterator[tuple[SchemaId | None, np.ndarray, pa.BinaryArray]]:
        """Yield each schema, the rows that have it, and their bytes without its id.

        None stands for no schema. Nulls are left out.
        """
        data = raw[self.part]
        is_left = data.is_valid().to_numpy(zero_copy_only=False)
        if self.declared is not None:
            is_bare = self._bare(raw, is_left)
            if is_bare.any():
                yield DECLARED, np.flatnonzero(is_bare), data.filter(is_bare)
                is_left = is_left & ~is_bare

        if self.codec is not None and is_left.any():
            cursor = Cursor.over(data)
            first = cursor.fixed(ID_BYTES)
            # The usual prefix is a zero byte and a schema id of four bytes. Rarely, the first byte
            # is 1 and a UUID follows, or a header names the schema.
            is_long = is_left & (cursor.at <= cursor.ends)
            is_rare = is_left & (has_header(raw, self.part) | (is_long & (first[:, 0] == 1)))
            is_usual = is_long & (first[:, 0] == 0) & ~is_rare
            numbers = np.ascontiguousarray(first[:, 1:]).view(">u4").ravel()
            for number in np.unique(numbers[is_usual]).tolist():
                rows = np.flatnonzero(is_usual & (numbers == number))
                rests = cursor.among(rows, lambda rest: rest.take(rest.ends - rest.at))
                yield IdInSubject(number, self.subject), rows, rests
            is_left = is_left & ~is_usual
            for schema_id, payloads in self._rare_groups(raw, np.flatnonzero(is_rare)).items():
                is_left[list(payloads)] = False
                yield schema_id, np.array(list(payloads)), pa.array(payloads.values(), pa.binary())

        if is_left.any():
            yield None, np.flatnonzero(is_left), data if is_left.all() else data.filter(is_left)

    def _rare_groups(
        self, raw: pa.RecordBatch, rows: np.ndarray
    ) -> dict[SchemaId, dict[int, bytes]]:
        """Find the schemas that a header or a UUID names."""
        found: dict[SchemaId, dict[int, bytes]] = defaultdict(dict)
        for row, data, headers in zip(
            rows.tolist(),
            raw[self.part].take(rows).to_pylist(),
            raw["headers"].take(rows).to_pylist(),
            strict=True,
        ):
            pairs = [(header["key"], header["value"]) for header in headers]
            frame = frame_of(data, self.part, pairs, self.subject)
            if frame is not None:
                found[frame.schema_id][row] = frame.payload
        return found

    def _bare(self, raw: pa.RecordBatch, is_valid: np.ndarray) -> np.ndarray:
        """Return for each record whether the declared schema decodes it."""
        data = raw[self.part]
        is_bare = is_valid & ~has_header(raw, self.part)
        rows = np.flatnonzero(pc.match_substring_regex(data, r"^\s*\{").fill_null(False))
        is_json = np.array([_is_json(text) for text in data.take(rows).to_pylist()], bool)
        is_bare[rows[is_json]] = False
        if self.codec is None:
            return is_bare
        # A prefix begins with two zero bytes, because schema ids are small. But so may an Avro
        # value without a prefix. Decide once for each distinct start.
        rows = np.flatnonzero(is_bare & np.asarray(pc.starts_with(data, "\0\0").fill_null(False)))
        has_prefix: dict[bytes, bool] = {}
        for row, value in zip(rows.tolist(), data.take(rows).to_pylist(), strict=True):
            start = value[:ID_BYTES]
            if start not in has_prefix:
                has_prefix[start] = self._has_prefix(value)
            is_bare[row] = not has_prefix[start]
        return is_bare

    def _has_prefix(self, value: bytes) -> bool:
        """True if a value's first bytes are a schema id, and not data of the declared schema."""
        frame = frame_of(value, self.part, (), self.subject)
        if frame is None:
            return False
        if frame.schema_id not in self.versions:
            with suppress(Unconvertible):
                self.value_of(DECLARED, value)
                return False
        return True

    def format(self, schema_id: SchemaId) -> Any:
        """Return a parsed schema. Raises Unconvertible, ClientError."""
        if schema_id == DECLARED:
            return self.declared
        assert self.codec is not None
        return self.codec.format(schema_id)

    def value_of(self, schema_id: SchemaId, payload: bytes) -> Any:
        """Decode one key or value with the codec. Raises Unconvertible, ClientError."""
        schema = self.format(schema_id)
        if schema_id == DECLARED:
            try:
                text = schema.to_json(
                    FIRST_MESSAGE + payload if kind_of(schema) == "Protobuf" else payload
                )
            except (Mismatch, BeyondLimit, RecursionError) as problem:
                raise Unconvertible(f"does not fit the declared schema: {problem}") from None
        else:
            assert self.codec is not None
            text = self.codec.decode(prefix_of(schema_id) + payload, self.part, (), self.subject)
        return text.decode() if getattr(schema, "is_text", False) else parsed(text)

    def shape(self, schema_id: SchemaId, message: Any = None) -> Shape:
        """Return the shape of a schema, with the names and defaults of its later versions.

        Raises Mismatch.
        """
        schema = self.format(schema_id)
        if kind_of(schema) == "Avro":
            return self.avro_shapes(schema_id).root
        if kind_of(schema) != "Protobuf":
            return shape_of(schema)
        from .formats.protobuf import protobuf_shape

        message = message or schema.typed({})[0]
        later = [
            each.types.named(message.name)
            for each in self._later(schema_id)
            if each.has_message(message.name)
        ]
        return protobuf_shape(message, schema.types, later)

    def avro_shapes(self, schema_id: SchemaId) -> AvroShapes:
        from .formats.avro import AvroShapes

        schema = self.format(schema_id)
        return AvroShapes(schema.root, schema.types, [each.root for each in self._later(schema_id)])

    def _later(self, schema_id: SchemaId) -> list[Any]:
        """Return the later versions of a schema that have its format, the oldest first."""
        if schema_id not in self.versions:
            return []
        kind = kind_of(self.format(schema_id))
        later = map(self.format, reversed(self.versions[: self.versions.index(schema_id)]))
        return [schema for schema in later if kind_of(schema) == kind]

    def is_spread(self, kind: Type) -> bool:
        """True if the fields of such a value are columns.

        A key, and a value without fields, is one column.
        """
        return self.part == "value" and types.is_struct(kind)


def has_header(raw: pa.RecordBatch, part: Part) -> np.ndarray:
    """Return for each record whether a header names the schema of its key or value."""
    headers = raw["headers"]
    names_schema = pc.equal(headers.flatten().field("key"), header_of(part))
    rows = pc.list_parent_indices(headers).filter(names_schema).to_numpy()
    found = np.zeros(len(raw), bool)
    found[rows] = True
    return found


def last_headers(raw: pa.RecordBatch, name: str) -> list[bytes | None]:
    """Return the last header with this name of each record. Equal ones are the same object."""
    headers = raw["headers"]
    if len(raw) == 1:  # Python is faster here than several calls of Arrow.
        return [{pair["key"]: pair["value"] for pair in headers[0].as_py() or ()}.get(name)]
    pairs = headers.flatten()
    is_named = pc.equal(pairs.field("key"), name)
    if not is_named.true_count:
        return [None] * len(raw)
    values = pairs.field("value").filter(is_named).dictionary_encode(null_encoding="encode")
    choices = [*values.dictionary.to_pylist(), None]
    indexes = np.full(len(raw), -1)
    indexes[pc.list_parent_indices(headers).filter(is_named).to_numpy()] = values.indices.to_numpy()
    return list(np.array(choices, object)[indexes].tolist())


def kind_of(schema: Format) -> str:
    """Return `Avro`, `Protobuf` or `JsonSchema`.

    `isinstance` would have to import these classes, which loads the packages of all three formats.
    """
    return type(schema).__name__


def shape_of(schema: Any, message: Any = None) -> Shape:
    """Return the type of a schema's values, or of one of its Protobuf messages.

    For a JSON Schema, this is only what it declares.
    """
    if kind_of(schema) == "Avro":
        from .formats.avro import AvroShapes

        return AvroShapes(schema.root, schema.types).root
    if kind_of(schema) == "Protobuf":
        from .formats.protobuf import protobuf_shape

        return protobuf_shape(message or schema.typed({})[0], schema.types)
    from .formats.json_schema import declared_type

    declared = declared_type(schema.root)
    return Shape(pa.struct([]) if declared == UNKNOWN else declared)


def binary_format(schema: Schema | None) -> Format | None:
    """Return the parsed schema, unless it is a JSON Schema, which decoding does not need."""
    return None if schema is None or schema.kind == "JSON" else format_of(schema)


def _is_json(data: bytes) -> bool:
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
    except ValueError, RecursionError:
        return False
    return True
