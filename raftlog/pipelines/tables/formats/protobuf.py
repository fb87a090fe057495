"""The column types of Protobuf.

A recursive message, and the well-known types that can hold any value, become JSON in the form that
`raftlog consume` prints.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple

import pyarrow as pa

from raftlog.clients.records.formats.problems import is_not
from raftlog.clients.records.formats.protobuf_reader import Reader
from raftlog.clients.records.formats.protobuf_wire import NULL_VALUE, WRAPPER, Field, Message, Types
from raftlog.clients.records.formats.values import integer_of, json_of, parsed

from .connect_decimals import with_struct_decimal
from .evolution import Changes, Default
from .json_values import json_shape
from .shapes import Shape, double_of, list_shape, map_shape, single_of
from .simple_values import Convert, lenient_parser
from .times import TIME, TIMES
from .types import DEPTH_MAX, FIELDS_MAX, JSON, Type, integers_of

NANOSECONDS: Final = integers_of(pa.int64())


def _duration_of(value: Any) -> int:
    if isinstance(value, str):
        nanoseconds = int(Decimal(value.removesuffix("s")).scaleb(9))
        if nanoseconds in NANOSECONDS:
            return nanoseconds
    raise is_not(value, "duration[ns]")


def _count_parser(kind: Type) -> Convert:
    parse = lenient_parser(kind)
    return lambda value: parse(int(value))


# A later version may make an integer a Timestamp. Protobuf does not tell the integer's unit, so it
# is checked like that of a declared time. Otherwise milliseconds would become a time in 1970.
COUNTED_TIMES: Final = {kind: _count_parser(kind) for kind in TIMES if pa.types.is_timestamp(kind)}
SIMPLE: Final = {
    "string": Shape(pa.string()),
    "bytes": Shape(pa.binary(), base64.b64decode),
    # The keys of maps are strings in JSON.
    "bool": Shape(pa.bool_(), lambda value: value in (True, "true")),
    "float": Shape(pa.float32(), single_of),
    "double": Shape(pa.float64(), double_of),
    **{
        f"{kind}{bits}": Shape(pa.type_for_alias(f"int{bits}"), int, others=COUNTED_TIMES)
        for kind in ("int", "sint", "sfixed")
        for bits in (32, 64)
    },
    **{
        f"{kind}{bits}": Shape(pa.type_for_alias(f"uint{bits}"), int, others=COUNTED_TIMES)
        for kind in ("uint", "fixed")
        for bits in (32, 64)
    },
}
WELL_KNOWN: Final = {
    "Timestamp": Shape(TIME, TIMES[TIME], others=TIMES),
    "Duration": Shape(pa.duration("ns"), _duration_of),
    "FieldMask": json_shape(pa.string()),
}
# A later version can change a field between an enum and one of these types.
VARINTS: Final = ("int32", "int64", "uint32", "uint64", "bool")
# The types in each group have the same wire encoding.
ENCODED_ALIKE: Final = (
    {*VARINTS, "enum"},
    {"sint32", "sint64"},
    {"fixed32", "sfixed32"},
    {"fixed64", "sfixed64"},
    {"string", "bytes"},
)


class Later(NamedTuple):
    """The messages that later versions of the schema have at one place, the oldest first.

    The list ends before the first version that lacks the place. `is_newest` is then False.
    """

    versions: tuple[Message, ...] = ()
    is_newest: bool = False


def protobuf_shape(root: Message, known: Types, later: Sequence[Message] = ()) -> Shape:
    """Return the shape of a message. `later` has its later versions, the oldest first."""
    return _Shapes(known).of_message(root, (), Later(tuple(later), is_newest=bool(later)))


class _Shapes:
    def __init__(self, known: Types) -> None:
        self._known = known
        self._fields_left = FIELDS_MAX

    def of_message(self, message: Message, outer: tuple[Message, ...], later: Later) -> Shape:
        if message.special == WRAPPER:
            # A wrapper, such as Int32Value, has its value in the field with the number 1.
            return _wrapped(SIMPLE[message.by_number[1].kind])
        has_too_many_fields = outer and len(message.by_number) > self._fields_left
        if message.special or message in outer or len(outer) > DEPTH_MAX or has_too_many_fields:
            return WELL_KNOWN.get(message.special, Shape(JSON))
        self._fields_left -= len(message.by_number)
        outer = (*outer, message)
        kept: dict[str, str] = {}
        removed: dict[str, str] = {}
        shapes: dict[str, Shape] = {}
        for field in message.by_number.values():
            successors = _successors(field, later.versions)
            is_kept = len(successors) == len(later.versions)
            newest = successors[-1] if successors else field
            if is_kept:
                kept[field.name] = newest.name
            else:
                removed[field.name] = newest.name
            shapes[field.name] = self._of_field(
                field, outer, successors, is_newest=is_kept and later.is_newest
            )
        defaults = (
            self._defaults(later.versions[-1], set(kept.values()), outer) if later.is_newest else {}
        )
        shape = Changes.of(kept, removed, defaults).shape(shapes)
        return with_struct_decimal(message.name, shape)

    def _defaults(
        self, newest: Message, kept: set[str], outer: tuple[Message, ...]
    ) -> dict[str, Default]:
        """Return the defaults of the fields that the newest version has added.

        A field without presence is 0, false or empty in the records of an earlier version.
        """
        added = [field for field in newest.always_shown if field.name not in kept]
        if not added or newest.special:
            return {}
        empty = parsed(json_of(Reader(self._known, 0).message(newest, memoryview(b""))))
        shapes = {field.name: self._of_field(field, outer, [], is_newest=False) for field in added}
        return {name: Default(shape, empty[name]) for name, shape in shapes.items()}

    def _of_field(
        self,
        field: Field,
        outer: tuple[Message, ...],
        successors: Sequence[Field],
        *,
        is_newest: bool,
    ) -> Shape:
        messages = tuple(
            self._known.of(each.message) for each in successors if each.message is not None
        )
        if field.is_map:
            key, item = (self._known.of(field.message).by_number[number] for number in (1, 2))
            key_shape = self._of_field(key, outer, _successors(key, messages), is_newest=False)
            return map_shape(
                key_shape,
                self._of_field(item, outer, _successors(item, messages), is_newest=is_newest),
            )
        if field.message is not None:
            later = Later(messages, is_newest and len(messages) == len(successors))
            shape = self.of_message(self._known.of(field.message), outer, later)
        else:
            shape = _simple_shape(field, successors[-1] if successors else field)
        return list_shape(shape) if field.is_repeated else shape


def _successors(field: Field, versions: Sequence[Message]) -> list[Field]:
    """Return the fields with this number in the later versions, until one has removed it."""
    found = []
    for message in versions:
        if field.number not in message.by_number:
            break
        successor = message.by_number[field.number]
        if successor.name != field.name and not _reads(successor, field):
            break  # The number was reused for another field.
        field = successor
        found.append(field)
    return found


def _reads(newer: Field, older: Field) -> bool:
    kinds = {newer.kind, older.kind}
    return len(kinds) == 1 or any(kinds <= group for group in ENCODED_ALIKE)


def _simple_shape(field: Field, newest: Field) -> Shape:
    """Return the shape of a field that is not a message.

    An enum is encoded as a number. The newest version decides whether its column has names or
    numbers.
    """
    if field.type_name == NULL_VALUE:
        return Shape(JSON)
    if field.kind != "enum" and (newest.kind != "enum" or field.kind not in VARINTS):
        return SIMPLE[field.kind]

    def number_of(value: Any) -> int:
        named = field.enum.values_by_name.get(value) if field.kind == "enum" else None
        return int(value if named is None else named.number)

    def name_of(value: Any) -> str:
        named = None
        if newest.kind == "enum" and number_of(value) in integers_of(pa.int32()):
            named = newest.enum.values_by_number.get(number_of(value))
        # A number that the schema does not name keeps its digits.
        return str(value if named is None else named.name)

    if newest.kind in VARINTS:
        return Shape(pa.int32(), number_of, others={pa.string(): name_of})
    numbers = {kind: partial(_in_range, kind, number_of) for kind in (pa.int32(), pa.int64())}
    return Shape(pa.string(), name_of, others=numbers)


def _in_range(kind: Type, number_of: Convert, value: Any) -> int:
    return integer_of(number_of(value), integers_of(kind), str(kind))


def _wrapped(shape: Shape) -> Shape:
    """Return the shape of a wrapper message, whose value has this shape."""

    def unwrapped(parse: Convert, value: Any) -> Any:
        # The codec returns an object if the wrapper has fields that the schema does not know.
        if isinstance(value, dict):
            raise is_not(value, str(shape.type))
        return parse(value)

    others = {kind: partial(unwrapped, parse) for kind, parse in shape.others.items()}
    return Shape(shape.type, partial(unwrapped, shape.parse), others=others)
