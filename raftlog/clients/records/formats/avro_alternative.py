"""Decodes Avro to a second JSON form, which filters match as well as the printed one.

In that form, a value in a union never has the name of its branch, a uuid is in lower case, and a
small decimal has an exponent.
"""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from raftlog.clients.registry.formats.avro_types import AvroType

from .avro_logical import ExactNumber
from .avro_reader import Reader
from .avro_unions import Types
from .values import varint_at, zigzag

PLAIN_SCALE_MAX: Final = 6  # Python writes smaller numbers with an exponent.


class AlternativeReader(Reader):
    def _value(self, avro: AvroType, depth: int) -> Any:
        value = super()._value(avro, depth)
        if _is_uuid(avro):
            with suppress(ValueError):
                return str(UUID(value))
        if isinstance(self._types.logical[avro], ExactNumber):
            return str(Decimal(value))
        return value

    def _in_union(self, avro: AvroType, index: int, value: Any) -> Any:
        return value


def may_differ(root: AvroType, types: Types) -> bool:
    """True if `AlternativeReader` and `Reader` may return different values for this schema."""
    seen = {root}
    waiting = [root]
    while waiting:
        avro = waiting.pop()
        if _is_uuid(avro) or _may_be_small(avro, types) or _may_name_branch(avro, types):
            return True
        inner = {*avro.branches, *(field.type for field in avro.fields)}
        if avro.kind in ("array", "map"):
            inner.add(avro.items)
        waiting += inner - seen
        seen |= inner
    return False


def starts_with_length(data: bytes) -> bool:
    """True if the bytes begin with the length of the rest.

    Earlier releases wrote values of the schema "bytes" like this.
    """
    try:
        number, start = varint_at(data, 0)
    except IndexError, ValueError:
        return False
    return number > 0 and number == zigzag(len(data) - start)


def _is_uuid(avro: AvroType) -> bool:
    return avro.kind == "string" and avro.properties.get("logicalType") == "uuid"


def _may_be_small(avro: AvroType, types: Types) -> bool:
    return (
        isinstance(types.logical[avro], ExactNumber)
        and avro.properties.get("scale", 0) > PLAIN_SCALE_MAX
    )


def _may_name_branch(avro: AvroType, types: Types) -> bool:
    if avro.kind != "union":
        return False
    union = types.unions[avro]
    if not union.is_simple:
        return True
    # In a union of one type and null, a value gets the name of its branch only if it could be
    # mistaken for an object with such a name.
    for branch in avro.branches:
        one_field = {field.name: None for field in branch.fields}
        if branch.kind == "map" or union.named(one_field) is not None:
            return True
    return False
