"""Refuses or restores the types that DuckDB changes when it exports a result to Arrow."""

from __future__ import annotations

import re
from typing import Any, Final

import pyarrow as pa

from raftlog.clients.connection.errors import InvalidArgument

from .formats.types import JSON, Type

LOST_IN_ARROW: Final = re.compile(
    r"\b(?:UHUGEINT|BIGNUM|BIT|VARIANT|TIME WITH TIME ZONE)(?:[,)\[]|$)|\bUNION\("
)


def check_exportable(relation: Any) -> None:
    """Raise InvalidArgument if Arrow would get other values than a column has."""
    for name, kind in zip(relation.columns, relation.types, strict=True):
        if LOST_IN_ARROW.search(str(kind)):
            raise InvalidArgument(
                f"the column {name} has the type {kind}, which the output can't keep; "
                "cast it to varchar"
            )


def with_json(kind: Type, sql_type: Any) -> Type:
    """Return the Arrow type with JSON wherever the DuckDB type has JSON.

    DuckDB exports JSON as plain strings. The keys of a map stay strings.
    """
    if str(sql_type) == "JSON":
        return JSON
    if not pa.types.is_nested(kind) or "JSON" not in str(sql_type):
        return kind
    inner = [child for _, child in sql_type.children]
    if pa.types.is_struct(kind):
        return pa.struct(
            [
                field.with_type(with_json(field.type, child))
                for field, child in zip(kind, inner, strict=True)
            ]
        )
    if pa.types.is_map(kind):
        _, item_type = inner
        return pa.map_(kind.key_type, with_json(kind.item_type, item_type))
    return pa.list_(with_json(kind.value_type, inner[0]))
