"""Reads and writes structures, given the names and types of their fields.

`schemas` gets the fields of API messages from kio. `declarations` gets those of records from
classes in this project. Readers raise one of `primitives.UNREADABLE`. Writers raise TypeError,
ValueError, AttributeError or struct.error for a value that does not fit its field.

Whatever contains arrays can also be read and written in steps, by generators that yield after every
few items. An array that is written may be an iterator. Its items are then computed step by step.
"""

from __future__ import annotations

import itertools
import struct
import typing
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from struct import Struct
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.protocol.primitives import (
    INT32,
    read_compact_string,
    read_size,
    read_string,
    read_tagged_count,
    read_uuid,
    read_uvarint,
    write_compact_string,
    write_size,
    write_string,
    write_tagged_fields,
    write_uuid,
    write_uvarint,
)

type Reader = Callable[[Buffer, int], tuple[Any, int]]
type Writer = Callable[[bytearray, Any], None]
type StepwiseReader = Callable[[Buffer, int, "ItemLimit"], Generator[None, None, tuple[Any, int]]]
type StepwiseWriter = Callable[[bytearray, Any], Iterator[None]]
# A step has the name of one field, or the names of several fields, and the reader for them.
type _Steps = Sequence[tuple[str | tuple[str, ...], Reader]]

FORMATS: Final[Mapping[str, str]] = {
    "bool": "?",
    "int8": "b",
    "int16": "h",
    "int32": "i",
    "int64": "q",
    "uint8": "B",
    "uint16": "H",
    "uint32": "I",
    "uint64": "Q",
    "float64": "d",
}
"""The types of a fixed size, by their formats in `struct`."""

NULL: Final = "null where the schema allows none"
ITEMS_PER_STEP: Final = 16  # Items without arrays of their own. This many take about 0.1 ms.
SHORT_MESSAGE_ITEMS_MAX: Final = 200  # In all its arrays. They take up to a millisecond.
# Shorter arrays of numbers have precompiled layouts. Most arrays are lists of replicas or ISRs.
ITEMS_OF_SMALL_ARRAYS: Final = 8
# KIP-893: a nullable structure begins with -1 if it is null, else with 1.
_NULL_STRUCTURE: Final = 0xFF


class Codec(NamedTuple):
    """How one type is read and written.

    `format` is the type's format in the `struct` module. It is empty if `struct` alone can't read
    the value.
    """

    read: Reader
    write: Writer
    format: str = ""
    read_in_steps: StepwiseReader | None = None  # Only if the type contains an array.
    write_in_steps: StepwiseWriter | None = None  # Only if it contains an array of structures.


class Field(NamedTuple):
    """One field of a structure.

    `default` is written if no value is given, and read if a tagged field is missing.
    """

    name: str
    codec: Codec
    default: Any = None
    tag: int | None = None


class ItemLimit:
    """Limits the total number of array items in the message that is being read."""

    __slots__ = ("_left", "_max")

    def __init__(self, items_max: int = 0) -> None:
        self.reset(items_max)

    def reset(self, items_max: int) -> None:
        self._left = self._max = items_max

    def take(self, count: int) -> None:
        """Count the items of one array. Raises ValueError if they exceed the limit."""
        self._left -= count
        if self._left < 0:
            raise ValueError(f"it has more than {self._max} items")


class NeedsSteps(Exception):
    """A message is too long for a `ShortMessage`, or has an array that is an iterator."""


class ShortMessage(bytearray):
    """A buffer for a message with few items. Writing more raises NeedsSteps, and uses no iterator.

    Most messages are short, and writing them in steps would take twice as long.
    """

    items_left = SHORT_MESSAGE_ITEMS_MAX


class Structure:
    """One version of a structure.

    Its plain fields come first, in order. In a flexible version, the tagged fields follow.
    """

    def __init__(self, fields: Sequence[Field], *, flexible: bool) -> None:
        plain = [field for field in fields if field.tag is None]
        tagged = sorted((field.tag, field) for field in fields if field.tag is not None)
        self._flexible = flexible
        self._steps = tuple(_steps(plain))
        self._stepwise_readers = {
            field.name: field.codec.read_in_steps
            for field in plain
            if field.codec.read_in_steps is not None
        }
        self._writers = tuple((field.name, field.codec.write, field.default) for field in plain)
        self._stepwise_writers = {
            field.name: field.codec.write_in_steps
            for field in plain
            if field.codec.write_in_steps is not None
        }
        self.reads_in_steps = bool(self._stepwise_readers)
        self.writes_in_steps = bool(self._stepwise_writers)
        self._tagged = {tag: (field.name, field.codec.read) for tag, field in tagged}
        self._tagged_writers = tuple(
            (tag, field.name, field.codec.write, field.default, _encoded_default(field))
            for tag, field in tagged
        )
        self._tagged_defaults = {field.name: field.default for _, field in tagged}

    def read_fields_in_steps(
        self, values: dict[str, Any], buffer: Buffer, offset: int, limit: ItemLimit
    ) -> Generator[None, None, int]:
        """As `read_fields`, but yield after every few items of an array."""
        for names, read in self._steps:
            if type(names) is not str:
                found, offset = read(buffer, offset)
                values.update(zip(names, found, strict=True))
            elif names in self._stepwise_readers:
                read_in_steps = self._stepwise_readers[names]
                values[names], offset = yield from read_in_steps(buffer, offset, limit)
            else:
                values[names], offset = read(buffer, offset)
        # Only the tagged fields remain.
        return self.read_fields(values, buffer, offset, steps=())

    def read_fields(
        self, values: dict[str, Any], buffer: Buffer, offset: int, *, steps: _Steps | None = None
    ) -> int:
        """Add the fields at `offset` to `values` by name, and return the offset after them.

        If `steps` is given, read only those plain fields.
        """
        for names, read in self._steps if steps is None else steps:
            if type(names) is str:
                values[names], offset = read(buffer, offset)
            else:
                found, offset = read(buffer, offset)
                values.update(zip(names, found, strict=True))
        if not self._flexible:
            return offset

        values.update(self._tagged_defaults)
        if buffer[offset] == 0:
            return offset + 1
        count, offset = read_tagged_count(buffer, offset)
        for _ in range(count):
            tag, offset = read_uvarint(buffer, offset)
            size, offset = read_uvarint(buffer, offset)
            end = offset + size
            if tag in self._tagged:
                name, read = self._tagged[tag]
                values[name], offset = read(buffer, offset)
                if offset != end:
                    raise ValueError(
                        f"tagged field {name} does not have the {size} bytes that it should have"
                    )
            offset = end  # This also skips a field with an unknown tag.
        if offset > len(buffer):
            raise IndexError
        return offset

    def write_fields(self, out: bytearray, get: Callable[[str, Any], Any]) -> None:
        """Write all fields.

        `get(name, default)` returns their values. A tagged field that has its default is left out.
        """
        for name, write, default in self._writers:
            value = get(name, default)
            try:
                write(out, value)
            except (TypeError, ValueError, AttributeError) as error:
                raise type(error)(f"{name}={value!r:.100}: {error}") from error
        if self._tagged_writers:
            self._write_tagged(out, get)
        elif self._flexible:
            out.append(0)

    def write_fields_in_steps(
        self, out: bytearray, get: Callable[[str, Any], Any]
    ) -> Iterator[None]:
        """As `write_fields`, but yield after every few items of an array."""
        for name, write, default in self._writers:
            if name in self._stepwise_writers:
                yield from self._stepwise_writers[name](out, get(name, default))
            else:
                write(out, get(name, default))
        if self._tagged_writers:
            self._write_tagged(out, get)
        elif self._flexible:
            out.append(0)

    def _write_tagged(self, out: bytearray, get: Callable[[str, Any], Any]) -> None:
        tagged: dict[int, Buffer] = {}
        for tag, name, write, default, encoded_default in self._tagged_writers:
            value = get(name, default)
            if value is not None and value != default:
                encoded = type(out)()
                write(encoded, value)
                # Compare the bytes, too: the value may be a list where the default is a tuple.
                if encoded != encoded_default:
                    tagged[tag] = encoded
        write_tagged_fields(out, tagged)


def _steps(fields: Sequence[Field]) -> list[tuple[str | tuple[str, ...], Reader]]:
    """Return the steps that read the fields. Adjacent fields of a fixed size share one step."""
    steps: list[tuple[str | tuple[str, ...], Reader]] = []
    for is_fixed, group in itertools.groupby(fields, key=lambda field: field.codec.format != ""):
        neighbours = list(group)
        if is_fixed and len(neighbours) > 1:
            layout = Struct(">" + "".join(field.codec.format for field in neighbours))
            steps.append((tuple(field.name for field in neighbours), _layout_reader(layout)))
        else:
            steps += [(field.name, field.codec.read) for field in neighbours]
    return steps


def _layout_reader(layout: Struct) -> Reader:
    unpack_from = layout.unpack_from
    size = layout.size
    return lambda buffer, offset: (unpack_from(buffer, offset), offset + size)


def _encoded_default(field: Field) -> bytes:
    out = bytearray()
    if field.default is not None:
        field.codec.write(out, field.default)
    return bytes(out)


def without_none(kind: Any) -> tuple[Any, bool]:
    """Split the type `X | None` into X and whether None is allowed."""
    if typing.get_origin(kind) in (UnionType, typing.Union):
        (inner,) = (part for part in typing.get_args(kind) if part is not NoneType)
        return inner, True
    return kind, False


# --- codecs ---------------------------------------------------------------------------------------


def primitive(kafka_type: str, *, flexible: bool) -> Codec:
    """Return the codec of a type, given Kafka's name for it. Strings and bytes may be null."""
    if kafka_type == "string":
        if flexible:
            return Codec(read_compact_string, write_compact_string)
        return Codec(read_string, write_string)
    if kafka_type in ("bytes", "records"):
        return _bytes(flexible=flexible)
    if kafka_type == "uuid":
        return Codec(read_uuid, write_uuid)
    layout = Struct(">" + FORMATS[kafka_type])
    unpack_from = layout.unpack_from
    pack = layout.pack
    size = layout.size

    def read(buffer: Buffer, offset: int) -> tuple[Any, int]:
        return unpack_from(buffer, offset)[0], offset + size

    def write(out: bytearray, value: Any) -> None:
        out += pack(value)

    return Codec(read, write, FORMATS[kafka_type])


def converted(
    codec: Codec,
    *,
    load: Callable[[Any], Any] | None = None,
    dump: Callable[[Any], Any] | None = None,
) -> Codec:
    """Wrap a codec: `load` converts a value after reading, and `dump` before writing."""
    read = codec.read
    write = codec.write

    def read_converted(buffer: Buffer, offset: int) -> tuple[Any, int]:
        value, offset = read(buffer, offset)
        return load(value) if load is not None else value, offset

    def write_converted(out: bytearray, value: Any) -> None:
        write(out, dump(value) if dump is not None else value)

    return Codec(
        read if load is None else read_converted, write if dump is None else write_converted
    )


def required(codec: Codec) -> Codec:
    """Wrap a codec so that it raises ValueError for null."""
    read_nullable = codec.read
    write_nullable = codec.write

    def read(buffer: Buffer, offset: int) -> tuple[Any, int]:
        found = read_nullable(buffer, offset)
        if found[0] is None:
            raise ValueError(NULL)
        return found

    def write(out: bytearray, value: Any) -> None:
        if value is None:
            raise ValueError(NULL)
        write_nullable(out, value)

    return Codec(read, write)


def nullable_structure(codec: Codec) -> Codec:
    """Wrap the codec of a structure so that the structure may be null (KIP-893)."""

    def read(buffer: Buffer, offset: int) -> tuple[Any, int]:
        if buffer[offset] == _NULL_STRUCTURE:
            return None, offset + 1
        return codec.read(buffer, offset + 1)

    def write(out: bytearray, value: Any) -> None:
        if value is None:
            out.append(_NULL_STRUCTURE)
        else:
            out.append(1)
            codec.write(out, value)

    def read_in_steps(
        buffer: Buffer, offset: int, limit: ItemLimit
    ) -> Generator[None, None, tuple[Any, int]]:
        if buffer[offset] == _NULL_STRUCTURE or codec.read_in_steps is None:
            return read(buffer, offset)
        return (yield from codec.read_in_steps(buffer, offset + 1, limit))

    def write_in_steps(out: bytearray, value: Any) -> Iterator[None]:
        if value is None or codec.write_in_steps is None:
            write(out, value)
        else:
            out.append(1)
            yield from codec.write_in_steps(out, value)

    return Codec(read, write, read_in_steps=read_in_steps, write_in_steps=write_in_steps)


def _bytes(*, flexible: bool) -> Codec:
    def read(buffer: Buffer, offset: int) -> tuple[bytes | None, int]:
        size, offset = read_size(buffer, offset, flexible=flexible)
        if size < 0:
            return None, offset
        end = offset + size
        if end > len(buffer):
            raise IndexError
        return bytes(buffer[offset:end]), end

    def write(out: bytearray, value: Buffer | None) -> None:
        write_size(out, -1 if value is None else len(value), flexible=flexible)
        out += value or b""

    return Codec(read, write)


def array(item: Codec, *, flexible: bool, nullable: bool, limit: ItemLimit | None = None) -> Codec:
    """Return the codec of an array, which is read as a tuple."""
    return Codec(
        _array_reader(item, flexible=flexible, nullable=nullable, limit=limit),
        _array_writer(item.write, flexible=flexible, nullable=nullable),
    )


def stepwise_array(
    item: Codec, *, flexible: bool, nullable: bool, limit: ItemLimit, has_structures: bool
) -> Codec:
    """Return the codec of an array that can also be read and written in steps."""
    codec = array(item, flexible=flexible, nullable=nullable, limit=limit)
    reader = _stepwise_reader(item, flexible=flexible, nullable=nullable)
    writer = _stepwise_writer(item, flexible=flexible, nullable=nullable)
    return codec._replace(read_in_steps=reader, write_in_steps=writer if has_structures else None)


def _array_reader(
    item: Codec, *, flexible: bool, nullable: bool, limit: ItemLimit | None
) -> Reader:
    # An item without a fixed size takes at least one byte.
    size_of_item = struct.calcsize(">" + item.format) or 1
    read_item = item.read
    layouts = []
    if item.format:
        layouts = [Struct(f">{count}{item.format}") for count in range(ITEMS_OF_SMALL_ARRAYS)]

    def read(buffer: Buffer, offset: int) -> tuple[tuple[Any, ...] | None, int]:
        # The count nearly always has one byte. It is read inline, because a call of read_size
        # would take half the time of reading a small array.
        if flexible and buffer[offset] < 0x80:
            count = buffer[offset] - 1
            offset = offset + 1
        else:
            count, offset = read_size(buffer, offset, flexible=flexible)
        if count < 0:
            if not nullable:
                raise ValueError(NULL)
            return None, offset

        # The count comes from the peer. Check it before any memory or time is spent on the items.
        if count * size_of_item > len(buffer) - offset:
            raise IndexError
        if limit is not None:
            limit.take(count)

        if item.format:
            layout = (
                layouts[count]
                if count < ITEMS_OF_SMALL_ARRAYS
                else Struct(f">{count}{item.format}")
            )
            return layout.unpack_from(buffer, offset), offset + layout.size
        items = []
        for _ in range(count):
            value, offset = read_item(buffer, offset)
            items.append(value)
        return tuple(items), offset

    return read


def _array_writer(write_item: Writer, *, flexible: bool, nullable: bool) -> Writer:
    def write(out: bytearray, items: Any) -> None:
        if items is None and not nullable:
            raise ValueError(NULL)
        try:
            size = -1 if items is None else len(items)
        except TypeError:  # An iterator has no length.
            if type(out) is ShortMessage:
                raise NeedsSteps from None
            items = list(items)
            size = len(items)
        if type(out) is ShortMessage:
            out.items_left -= size
            if out.items_left < 0:
                raise NeedsSteps
        if flexible:
            write_uvarint(out, size + 1)
        else:
            out += INT32.pack(size)
        for value in items or ():
            write_item(out, value)

    return write


def _stepwise_reader(item: Codec, *, flexible: bool, nullable: bool) -> StepwiseReader:
    read_whole = _array_reader(item, flexible=flexible, nullable=nullable, limit=None)

    def read_in_steps(
        buffer: Buffer, start: int, limit: ItemLimit
    ) -> Generator[None, None, tuple[Any, int]]:
        count, offset = read_size(buffer, start, flexible=flexible)
        if count > len(buffer) - offset:
            raise IndexError
        limit.take(max(count, 0))
        if count <= 0 or item.format:  # One call of `struct` reads all numbers.
            return read_whole(buffer, start)

        items = []
        for number in range(1, count + 1):
            if item.read_in_steps is None:
                value, offset = item.read(buffer, offset)
            else:
                value, offset = yield from item.read_in_steps(buffer, offset, limit)
            items.append(value)
            if item.read_in_steps is not None or number % ITEMS_PER_STEP == 0:
                yield
        return tuple(items), offset

    return read_in_steps


def _stepwise_writer(item: Codec, *, flexible: bool, nullable: bool) -> StepwiseWriter:
    write_item = item.write
    write_item_in_steps = item.write_in_steps
    write_whole = _array_writer(write_item, flexible=flexible, nullable=nullable)

    def write_in_steps(out: bytearray, items: Any) -> Iterator[None]:
        is_computed = hasattr(items, "__next__")
        # Each such item may take long.
        is_item_a_step = is_computed or write_item_in_steps is not None
        if not items or not (is_item_a_step or len(items) > ITEMS_PER_STEP):
            write_whole(out, items)
            return

        start = len(out)
        count = 0
        for value in items:
            if write_item_in_steps is None:
                write_item(out, value)
            else:
                yield from write_item_in_steps(out, value)
            count += 1
            if is_item_a_step or count % ITEMS_PER_STEP == 0:
                yield
        # The count precedes the items, but that of an iterator is known only now.
        size = bytearray()
        write_size(size, count, flexible=flexible)
        out[start:start] = size

    return write_in_steps
