"""Derives an Avro schema from a frame.

Any Avro reader can use the schema. Its property `raftlog.frame` keeps the frame's own types.

That property is `{"version": 1, "arrow": BASE64}`, with an Arrow IPC stream that is called the
template. It has no rows, only the names, types and categories of the columns, in field order.
"""

from __future__ import annotations

import base64
import json
from typing import Any, Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.codec import Schema

from .columns import OF_RECORD
from .formats.nested_casts import cast_array
from .formats.types import DEPTH_MAX, FIELDS_MAX, Type
from .frame_values import avro_names, from_stored, to_stored
from .origin import kind_of

PROPERTY: Final = "raftlog.frame"
VERSION: Final = 1
NAMESPACE: Final = "raftlog"
CATEGORIES_BYTES_MAX: Final = 16_384  # More categories are kept only if their order matters.
# Prefixes of the field metadata that is kept. Polars marks Categorical and Enum with `_PL_`.
KEPT_METADATA: Final = (b"ARROW:extension:", b"_PL_")
CONVERSION_ERRORS: Final = (ValueError, ArithmeticError, pa.ArrowException)

SIMPLE: Final[dict[Type, Any]] = {
    pa.bool_(): "boolean",
    pa.int32(): "int",
    pa.int64(): "long",
    pa.float32(): "float",
    pa.float64(): "double",
    pa.string(): "string",
    pa.binary(): "bytes",
    pa.date32(): {"type": "int", "logicalType": "date"},
    pa.time32("ms"): {"type": "int", "logicalType": "time-millis"},
    pa.time64("us"): {"type": "long", "logicalType": "time-micros"},
}
UNITS: Final = {"ms": "millis", "us": "micros", "ns": "nanos"}


def derive_schema(schema: pa.Schema, first: pa.RecordBatch | None) -> Schema:
    """Return the schema for the fields of a table.

    The categories are taken from `first`, the table's first batch. Raises InvalidArgument.
    """
    fields = [_kept_field(field) for field in schema if field.name not in OF_RECORD]
    columns = [_without_rows(field, first) for field in fields]
    template = pa.record_batch(columns, schema=pa.schema(fields, _pandas_metadata(schema, fields)))
    stored = stored_batch(template).schema
    for field, own in zip(stored, fields, strict=True):
        if _depth_of(field.type) > DEPTH_MAX:
            raise InvalidArgument(
                f"column {own.name}: a derived schema can't have more than {DEPTH_MAX} nested types"
            )
    has_nested = any(types.is_nested(field.type) for field in stored)
    if has_nested and _field_count(pa.struct(stored)) > FIELDS_MAX:
        raise InvalidArgument(
            f"a derived schema with nested types can't have more than {FIELDS_MAX:,} fields"
        )

    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, template.schema) as writer:
        writer.write_batch(template)
    mark = {"version": VERSION, "arrow": base64.b64encode(sink.getvalue()).decode()}
    # Read the template back, so that no schema is registered whose template is unreadable.
    if _template_in(mark) is None:
        raise InvalidArgument(
            "Arrow can't store the types of this table in a schema; "
            "convert its columns of extension types"
        )
    return Schema("AVRO", json.dumps(_record(pa.struct(stored), NAMESPACE) | {PROPERTY: mark}), {})


def template_of(schema: Any) -> pa.RecordBatch | None:
    """Return the frame of a derived schema, without rows.

    Return None for other schemas, and if the property is damaged or newer.
    """
    mark = schema.root.properties.get(PROPERTY) if kind_of(schema) == "Avro" else None
    if not isinstance(mark, dict) or mark.get("version") != VERSION:
        return None
    return _template_in(mark)


def _template_in(mark: dict[str, Any]) -> pa.RecordBatch | None:
    try:
        template = pa.ipc.open_stream(base64.b64decode(mark["arrow"])).read_next_batch()
        template.validate(full=True)
    except (*CONVERSION_ERRORS, KeyError, TypeError, OSError, StopIteration):
        return None
    return template


def stored_batch(batch: pa.RecordBatch, *, keeps_times: bool = False) -> pa.RecordBatch:
    """Return columns with the names and types that they have in a derived schema, see `to_stored`.

    Raises InvalidArgument.
    """
    columns = []
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        try:
            columns.append(to_stored(column, keeps_times=keeps_times))
        except CONVERSION_ERRORS as error:
            raise InvalidArgument(f"column {name}: {error}") from None
    if not columns:
        return batch
    return pa.record_batch(columns, names=avro_names(batch.schema.names, reserved=OF_RECORD))


def check_fits(batch: pa.RecordBatch, frame: pa.Schema) -> None:
    """Raise InvalidArgument for a value that could be written, but not read back.

    Avro's types are wider than those of the `frame` from which the schema was derived.
    """
    kinds = dict(zip(frame.names, frame.types, strict=True))
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if kinds.get(name, column.type) == column.type:
            continue
        try:
            stored = cast_array(to_stored(column), to_stored(pa.nulls(0, kinds[name])).type)
        except CONVERSION_ERRORS:  # The codec will report this error.
            continue
        try:
            from_stored(stored, kinds[name])
        except CONVERSION_ERRORS as error:
            raise InvalidArgument(
                f"column {name}: the schema was derived for the type {kinds[name]} ({error}); "
                "derive it again"
            ) from None


def _kept_field(field: pa.Field) -> pa.Field:
    """Return a field as the template stores it.

    Arrow's IPC format can't store categories of an extension type, such as the intervals of
    `pandas.cut`, so these become plain values.
    """
    if types.is_dictionary(field.type) and isinstance(field.type.value_type, pa.BaseExtensionType):
        return pa.field(field.name, field.type.value_type)
    return field.with_metadata(
        {
            key: value
            for key, value in (field.metadata or {}).items()
            if key.startswith(KEPT_METADATA)
        }
    )


def _pandas_metadata(schema: pa.Schema, fields: list[pa.Field]) -> dict[str, str] | None:
    """Return only the pandas metadata that describes column types, such as Int64.

    The rest changes from frame to frame, so each frame would register a new schema version.
    """
    names = {field.name for field in fields if field.type == schema.field(field.name).type}
    columns = [
        column
        for column in (schema.pandas_metadata or {}).get("columns", ())
        if column.get("field_name") in names
    ]
    kept = [column | {"name": column["field_name"]} for column in columns]
    return {"pandas": json.dumps({"index_columns": [], "columns": kept})} if kept else None


def _without_rows(field: pa.Field, first: pa.RecordBatch | None) -> pa.Array:
    """Return an empty column that has the categories of the first batch.

    An empty slice would keep the buffers with the values.
    """
    kind = field.type
    if first is None or not types.is_dictionary(kind):
        return pa.nulls(0, kind)
    categories = to_stored(first[field.name].dictionary).drop_null()
    if categories.nbytes > CATEGORIES_BYTES_MAX and not kind.ordered:
        return pa.nulls(0, kind)
    copied = from_stored(pa.concat_arrays([categories]), kind.value_type)
    return pa.DictionaryArray.from_arrays(
        pa.nulls(0, kind.index_type), copied, ordered=kind.ordered
    )


def _record(struct: Type, namespace: str) -> dict[str, Any]:
    """Return the Avro record for a struct.

    All fields are optional, so that later frames may have more or fewer columns. The record's full
    name depends only on its place in the schema.
    """
    fields = [
        {
            "name": field.name,
            "type": _optional(field.type, f"{namespace}.{field.name}"),
            "default": None,
        }
        for field in struct
    ]
    return {"type": "record", "name": "Row", "namespace": namespace, "fields": fields}


def _optional(kind: Type, namespace: str) -> list[Any]:
    return ["null"] if types.is_null(kind) else ["null", _avro_type(kind, namespace)]


def _avro_type(kind: Type, namespace: str) -> Any:
    if types.is_struct(kind):
        return _record(kind, namespace)
    if types.is_map(kind):
        return {"type": "map", "values": _optional(kind.item_type, namespace)}
    if types.is_list(kind):
        return {"type": "array", "items": _optional(kind.value_type, namespace)}
    if types.is_decimal(kind):
        return {
            "type": "bytes",
            "logicalType": "decimal",
            "precision": kind.precision,
            "scale": kind.scale,
        }
    if types.is_timestamp(kind):
        return {
            "type": "long",
            "logicalType": f"{'' if kind.tz else 'local-'}timestamp-{UNITS[kind.unit]}",
        }
    return SIMPLE[kind]


def _inner_types(kind: Type) -> list[Type]:
    if types.is_map(kind):
        return [kind.item_type]
    return [kind.field(index).type for index in range(kind.num_fields)]


def _depth_of(kind: Type) -> int:
    return max((1 + _depth_of(inner) for inner in _inner_types(kind)), default=0)


def _field_count(kind: Type) -> int:
    own = kind.num_fields if types.is_struct(kind) else 0
    return own + sum(map(_field_count, _inner_types(kind)))
