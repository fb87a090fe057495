"""Finds nulls that Protobuf can't keep.

A field without presence is always read as a value, such as 0 or an empty list.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch
from raftlog.clients.records.formats.values import parsed

if TYPE_CHECKING:
    from raftlog.clients.records.formats.protobuf import Protobuf
    from raftlog.clients.records.formats.protobuf_wire import Message, Types

MAP_VALUE_FIELD: Final = 2  # The field number of the value in an entry of a Protobuf map.


def lost_null(schema: Protobuf, text: bytes) -> str | None:
    """Return the path of the first null in this JSON whose field has no presence."""
    try:
        return _lost_null(schema.types, *schema.typed(parsed(text))) if b"null" in text else None
    except Mismatch, BeyondLimit:  # The codec will report this error.
        return None


def _lost_null(known: Types, message: Message, value: Any) -> str | None:
    if not isinstance(value, dict) or message.special:
        return None
    for name, each in value.items():
        field = message.by_name.get(name)
        if field is None:
            continue
        if each is None and not field.has_presence and (field.is_repeated or not field.takes_null):
            return str(name)

        inner = field.message
        if field.is_map:
            inner = known.of(field.message).by_number[MAP_VALUE_FIELD].message
        if inner is None:
            continue
        if field.is_map and isinstance(each, dict):
            items = list(each.values())
        else:
            items = each if isinstance(each, list) else [each]
        for item in items:
            if found := _lost_null(known, known.of(inner), item):
                return f"{name}.{found}"
    return None
