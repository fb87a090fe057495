"""Finds nulls that Protobuf can't keep.

A field without presence is always read as a value, such as 0 or an empty list.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftlog.records.formats.problems import BeyondLimit, Mismatch
from raftlog.records.formats.values import parsed

if TYPE_CHECKING:
    from raftlog.records.formats.protobuf import Protobuf
    from raftlog.records.formats.protobuf_wire import Message, Types


def lost_null(schema: Protobuf, text: bytes) -> str | None:
    """Return the path of the first null in this JSON whose field has no presence."""
    try:
        return _lost_null(schema.types, *schema.typed(parsed(text))) if b"null" in text else None
    except (Mismatch, BeyondLimit):  # The codec will say so.
        return None


def _lost_null(known: Types, message: Message, value: Any) -> str | None:
    for name, each in value.items() if isinstance(value, dict) and not message.special else ():
        if (field := message.by_name.get(name)) is None:
            continue
        if each is None and not field.has_presence and (field.is_repeated or not field.takes_null):
            return str(name)
        inner = known.of(field.message).by_number[2].message if field.is_map else field.message
        items = (
            each.values()
            if field.is_map and isinstance(each, dict)
            else each
            if isinstance(each, list)
            else [each]
        )
        for item in () if inner is None else items:
            if found := _lost_null(known, known.of(inner), item):
                return f"{name}.{found}"
    return None
