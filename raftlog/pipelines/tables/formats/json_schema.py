"""The column types that a JSON Schema declares.

A type that the schema leaves open is UNKNOWN, and is later inferred from the records.
"""

from __future__ import annotations

from functools import reduce
from typing import Any, Final

import pyarrow as pa

from raftlog.clients.registry.formats.json_documents import REFERRING

from .types import DEPTH_MAX, FIELDS_MAX, JSON, UNKNOWN, Type, common_type

SIMPLE: Final = {
    "null": UNKNOWN,
    "boolean": pa.bool_(),
    "integer": pa.int64(),
    "number": pa.float64(),
    "string": pa.string(),
}
FORMATS: Final = {"date-time": pa.timestamp("us", "UTC"), "date": pa.date32()}
STEPS_MAX: Final = 5 * FIELDS_MAX  # References may multiply the parts of a schema.


def declared_type(root: Any) -> Type:
    """Return the type of a whole schema. Recursive, very deep or very large parts become JSON."""
    steps_left = STEPS_MAX

    def type_of(schema: Any, outer: tuple[int, ...]) -> Type:
        nonlocal steps_left
        steps_left -= 1
        if not isinstance(schema, dict):
            return UNKNOWN
        if id(schema) in outer or len(outer) > 2 * DEPTH_MAX or steps_left < 0:
            return JSON
        outer = (*outer, id(schema))
        given = schema.get("type", "object" if "properties" in schema else [])
        type_names = [given] if isinstance(given, str) else given
        own = [named(name, schema, outer) for name in type_names]
        others = [schema[keyword].target for keyword in REFERRING if keyword in schema]
        others += [
            each for keyword in ("allOf", "anyOf", "oneOf") for each in schema.get(keyword, ())
        ]
        return reduce(common_type, [*own, *(type_of(each, outer) for each in others)], UNKNOWN)

    def named(name: str, schema: dict[str, Any], outer: tuple[int, ...]) -> Type:
        if name == "array":
            return pa.list_(
                UNKNOWN if "prefixItems" in schema else type_of(schema.get("items"), outer)
            )
        if name == "string":
            return FORMATS.get(schema.get("format", ""), SIMPLE[name])
        if name != "object":
            return SIMPLE[name]
        has_item_schema = schema.get("additionalProperties") not in (None, True, False, {})
        if has_item_schema and "properties" not in schema and "patternProperties" not in schema:
            return pa.map_(pa.string(), type_of(schema["additionalProperties"], outer))
        return pa.struct(
            {field: type_of(each, outer) for field, each in schema.get("properties", {}).items()}
        )

    return type_of(root, ())
