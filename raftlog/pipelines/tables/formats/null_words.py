"""Among numbers or booleans, a word for "no value", such as `n/a`, is null."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.formats.values import NOT_FINITE_NAMES, is_null_word
from raftlog.clients.records.schemas.declared_types import ITEM

from .places import parts_of
from .types import UNKNOWN, Type, is_number


def has_null_words(kind: Type) -> bool:
    """True if such a word is null in a column of this type."""
    return is_number(kind) or types.is_boolean(kind)


def are_null_words(parts: Iterable[pa.Array | pa.ChunkedArray]) -> bool:
    """True if these strings have no other text. It stops reading at the first part that has."""
    return all(is_null_word(text) for part in parts for text in part.drop_null().unique().tolist())


def without_null_words(value: Any, kind: Type) -> Any:
    """Return a value of JSON with None for each such word where its type allows that."""
    if has_null_words(kind) and is_null_word(value):
        is_double = types.is_floating(kind) and value in NOT_FINITE_NAMES
        return value if is_double else None
    parts = parts_of(kind)
    item = parts.get(ITEM, UNKNOWN)
    if parts and type(value) is list:
        return [without_null_words(each, item) for each in value]
    if parts and type(value) is dict:
        return {
            name: without_null_words(each, parts.get(name, item)) for name, each in value.items()
        }
    return value
