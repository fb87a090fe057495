"""Reads and writes a declared record whose arrays may have thousands of items, in steps.

The generators yield how many items they have handled since their last yield. Only the arrays that
are plain fields of the record itself are split. The bytes are the same as with `Layout`.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Generator
from typing import Annotated, Any, Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.protocol.declarations import Layout, Stored, codec_of, declared_fields
from raftlog.base.protocol.primitives import read_size, write_size
from raftlog.base.protocol.structures import NULL, Codec, Field, Structure, without_none

ITEMS_PER_PART: Final = 100

_ENCODED: Final = Codec(lambda buffer, offset: (None, offset), bytearray.extend)


class _Array(NamedTuple):
    """A field that is stored as an array."""

    item: Codec
    is_nullable: bool
    stored: Stored | None


class _Plan(NamedTuple):
    """The plain fields of a layout, and a structure that takes its arrays already encoded."""

    plain: list[tuple[str, Codec | _Array]]
    whole: Structure


def write_in_steps[T](layout: Layout[T], out: bytearray, value: T) -> Generator[int]:
    """Append the record to `out`. The layout's version must have all of its fields."""
    plan = _plan(layout)
    encoded: dict[str, bytearray] = {}
    for name, array in plan.plain:
        if not isinstance(array, _Array):
            continue
        items = getattr(value, name)
        if array.stored is not None:
            yield len(items)
            items = array.stored.dump(items)
        if items is None and not array.is_nullable:
            raise ValueError(NULL)
        content = bytearray()
        count = 0
        for item in items or ():
            array.item.write(content, item)
            count += 1
            yield 1
        size = bytearray()
        write_size(size, -1 if items is None else count, flexible=layout.is_flexible)
        encoded[name] = size + content
    plan.whole.write_fields(out, lambda name, _: encoded.get(name) or getattr(value, name))


def read_in_steps[T](layout: Layout[T], buffer: Buffer, offset: int) -> Generator[int, None, T]:
    """Return the record at `offset`. Raises one of `primitives.UNREADABLE`."""
    plan = _plan(layout)
    values = layout.absent_values()
    for name, field in plan.plain:
        if not isinstance(field, _Array):
            values[name], offset = field.read(buffer, offset)
            continue
        count, offset = read_size(buffer, offset, flexible=layout.is_flexible)
        if count < 0 and not field.is_nullable:
            raise ValueError(NULL)
        items = []
        for _ in range(count):
            item, offset = field.item.read(buffer, offset)
            items.append(item)
            yield 1
        found = None if count < 0 else tuple(items)
        values[name] = found if field.stored is None else (yield from _load(field.stored, found))
    # Without steps, this reads only the tagged fields.
    layout.read_fields(values, buffer, offset, steps=())
    return layout.cls(**values)


def _load(stored: Stored, items: tuple[Any, ...] | None) -> Generator[int, None, Any]:
    """Convert the items of an array. A dict or a set is put together from parts."""
    if items is None or len(items) <= ITEMS_PER_PART:
        return stored.load(items)
    first = stored.load(items[:ITEMS_PER_PART])
    if not isinstance(first, dict | frozenset):
        return stored.load(items)
    whole: Any = first if isinstance(first, dict) else set(first)
    for start in range(ITEMS_PER_PART, len(items), ITEMS_PER_PART):
        yield ITEMS_PER_PART
        whole.update(stored.load(items[start : start + ITEMS_PER_PART]))
    return type(first)(whole)


@functools.cache
def _plan(layout: Layout[Any]) -> _Plan:
    flexible = layout.is_flexible
    plain: list[tuple[str, Codec | _Array]] = []
    fields = []
    for name, hint, default, versions in declared_fields(layout.cls):
        if not versions.since <= layout.version <= versions.until:
            continue
        codec = codec_of(hint, layout.version, flexible=flexible)
        if versions.tag is None:
            array = _array_of(hint, layout)
            plain.append((name, array or codec))
            codec = codec if array is None else _ENCODED
        fields.append(Field(name, codec, default, versions.tag))
    return _Plan(plain, Structure(fields, flexible=flexible))


def _array_of(hint: Any, layout: Layout[Any]) -> _Array | None:
    """Return how a field with this annotation is stored, or None if it is not an array."""
    stored = None
    if typing.get_origin(hint) is Annotated and isinstance(hint.__metadata__[0], Stored):
        stored = hint.__metadata__[0]
        hint = stored.kind
    kind, is_nullable = without_none(hint)
    if typing.get_origin(kind) is not tuple:
        return None
    item = codec_of(typing.get_args(kind)[0], layout.version, flexible=layout.is_flexible)
    return _Array(item, is_nullable, stored)
