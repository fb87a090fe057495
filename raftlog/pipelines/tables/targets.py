"""Converts the columns of a table to the JSON that the codec takes, for one schema or for none."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.problems import Mismatch

from .columns import OF_RECORD, ORIGINAL_NAME, TOMBSTONE, WHOLE_VALUE
from .formats.types import BYTES, JSON, TEXTS, UNKNOWN, VALUE, Type, is_one_of
from .frame_schema import check_fits, stored_batch, template_of
from .json_texts import json_objects
from .origin import kind_of, shape_of
from .rows import json_rows, json_values

# For each width of float: the number of bits up to which it stores integers exactly.
EXACT_BITS: Final = {16: 11, 32: 24, 64: 53}


class Texts(NamedTuple):
    """The key or the value of each row, and the type that they have in the table."""

    rows: Sequence[bytes | None]
    type: Type


@dataclass(frozen=True)
class Target:
    """The type that a schema gives to keys or values.

    It is UNKNOWN without a schema. The methods raise InvalidArgument.
    """

    type: Type = UNKNOWN
    is_avro: bool = False
    # True without a schema, and for a schema of strings. Text and bytes then stay as they are.
    is_bare: bool = True
    frame: pa.Schema | None = None  # The columns of the frame from which the schema was derived.

    @classmethod
    def of(cls, schema: Any) -> Target:
        if schema is None:
            return cls()
        template = template_of(schema)
        frame = None if template is None else template.schema
        try:
            return cls(
                shape_of(schema).type,
                kind_of(schema) == "Avro",
                getattr(schema, "is_text", False),
                frame,
            )
        except Mismatch:  # A Protobuf schema has no message. The codec will report this error.
            return cls()

    def values(self, batch: pa.RecordBatch, schema: pa.Schema) -> Texts:
        """Return the value of each row.

        `schema` is that of the whole table, which has the metadata of the columns.
        """
        fields = [name for name in batch.schema.names if name not in OF_RECORD]
        if (
            fields == [VALUE]
            and not types.is_struct(self.type)
            and (self.type != UNKNOWN or not self.is_bare or _is_whole(schema))
        ):
            texts = self._texts(batch, VALUE)
            return Texts(
                [b"null" if text is None and not self.is_bare else text for text in texts],
                batch[VALUE].type,
            )

        selected = batch.select(fields)
        names = [_original_name(schema.field(name)) for name in fields]
        if self.frame is not None:
            # The rows of a topic may come from versions with wider types.
            if TOMBSTONE not in schema.names:
                check_fits(selected, self.frame)
            selected = stored_batch(selected, keeps_times=True)
        elif len(set(names)) == len(names):
            selected = selected.rename_columns(names)
        objects = json_objects(selected, self.type, is_avro=self.is_avro)
        return Texts(objects, pa.struct(selected.schema))

    def keys(self, batch: pa.RecordBatch, columns: Sequence[str]) -> Texts:
        """Return the key of each row.

        Several columns become the fields of the key. So does a single column, if the key schema has
        exactly one field.
        """
        first, *others = columns
        if others and self.is_bare:
            fields = zip(*(self._key_fields(batch, name) for name in columns), strict=True)
            return Texts(
                [exact_json.dumps(dict(zip(columns, row, strict=True))) for row in fields], UNKNOWN
            )
        if others:
            keys = batch.select(columns).to_struct_array()
        elif self._is_only_field(batch[first].type):
            keys = pa.StructArray.from_arrays(
                [batch[first]], self.type.names, mask=batch[first].is_null()
            )
        else:
            return Texts(self._simple_keys(batch, first), batch[first].type)
        return Texts(self._texts(pa.record_batch({first: keys}), first), keys.type)

    def _is_only_field(self, kind: Type) -> bool:
        is_object = types.is_struct(kind) or types.is_map(kind) or kind == JSON
        return types.is_struct(self.type) and self.type.num_fields == 1 and not is_object

    def _texts(self, batch: pa.RecordBatch, column: str) -> list[bytes | None]:
        if self.is_bare and is_one_of(batch[column].type, BYTES):
            return list(batch[column].to_pylist())
        if self.is_bare and batch[column].type == pa.string():  # Most keys. This is much faster.
            return list(batch[column].view(pa.binary()).to_pylist())
        if self.is_bare and self.type == UNKNOWN and types.is_integer(batch[column].type):
            return list(batch[column].cast(pa.string()).view(pa.binary()).to_pylist())
        wanted = pa.struct({column: self.type})
        rows = json_rows(batch.select([column]), wanted, is_avro=self.is_avro)
        values = [row[column] for row in rows]
        if self.is_bare:
            return [
                None if value is None else exact_json.text_of(value).encode() for value in values
            ]
        return [None if value is None else exact_json.dumps(value) for value in values]

    def _simple_keys(self, batch: pa.RecordBatch, column: str) -> list[bytes | None]:
        """Return the keys from one column, with one spelling for equal numbers.

        The other rows of a frame decide whether 1 is stored as 1.0 or 1.00. That must not change
        its key.
        """
        texts = self._texts(batch, column)
        array = _decoded(batch[column])
        kind = array.type
        if self.is_bare and types.is_decimal(kind):
            return [
                text.rstrip(b"0").removesuffix(b".") if text and b"." in text else text
                for text in texts
            ]
        if not (self.is_bare and types.is_floating(kind)):
            return texts
        for row, number in enumerate(array.cast(pa.float64()).to_pylist()):
            if number is not None and number.is_integer():
                if abs(number) >= 2 ** EXACT_BITS[kind.bit_width]:
                    raise InvalidArgument(
                        f"column {column}: the key {number} is a float that may be rounded; "
                        "use a column of integers or text"
                    )
                texts[row] = b"%d" % number
        return texts

    def _key_fields(self, batch: pa.RecordBatch, column: str) -> list[Any]:
        """Return one of several key columns as values of JSON.

        Its numbers are written as those of a simple key.
        """
        texts = self._simple_keys(batch, column)
        array = _decoded(batch[column])
        values = json_values(array)
        if not (types.is_floating(array.type) or types.is_decimal(array.type)):
            return values
        return [
            value if text is None or isinstance(value, str) else Raw(text)
            for text, value in zip(texts, values, strict=True)
        ]


def _decoded(array: pa.Array) -> pa.Array:
    """Decode a dictionary array, unless its values are strings or bytes."""
    is_number = types.is_dictionary(array.type) and not is_one_of(
        array.type.value_type, (*TEXTS, *BYTES)
    )
    return array.dictionary_decode() if is_number else array


def _original_name(field: pa.Field) -> str:
    """Return the name without the underscores that the reader has added.

    A column that the user has renamed keeps its new name.
    """
    marks = field.metadata or {}
    original: str = marks.get(ORIGINAL_NAME, field.name.encode()).decode(errors="replace")
    return original if original.rstrip("_") == field.name.rstrip("_") else str(field.name)


def _is_whole(schema: pa.Schema) -> bool:
    """True if the only field, `value`, is sent as it is, and not in a JSON object.

    Raises InvalidArgument.
    """
    field = schema.field(VALUE)
    marks = field.metadata or {}
    is_known_field = marks.get(ORIGINAL_NAME) == VALUE.encode()
    if is_known_field or not is_one_of(field.type, (*TEXTS, *BYTES)):
        return False
    if WHOLE_VALUE not in marks and TOMBSTONE in schema.names:
        raise InvalidArgument(
            f"the table no longer says whether the column {VALUE} is a field or the whole value; "
            "keep what was read in pyarrow, "
            f"or drop the column {TOMBSTONE} to send it as the whole value, "
            "with null as a tombstone"
        )
    return True
