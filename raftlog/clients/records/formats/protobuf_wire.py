"""Protobuf's tags and lengths, and what reader and writer need to know of a message type."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FieldDescriptor as F

from .problems import (
    CHARS_PER_VALUE,
    DEPTH_MAX,
    OBJECT_COST,
    Budget,
    Mismatch,
    ends_early,
    too_deep,
)
from .values import varint_at

VARINT, FIXED_64, LENGTH, GROUP, GROUP_END, FIXED_32 = range(6)  # The wire types.
MAP_KEY: Final = 1  # The field numbers in the entry of a map.
MAP_VALUE: Final = 2
ENTRY_COST: Final = 3  # A field with a tag takes as long as several simple values.
TYPE: Final = "@type"  # In JSON: the name of a message, where its fields do not tell it.
UNKNOWN: Final = "@unknown"  # In JSON: bytes that the schema does not explain, in base64.
KINDS: Final = {
    getattr(F, name): name.removeprefix("TYPE_").lower()
    for name in dir(F)
    if name.startswith("TYPE_")
}
FIXED: Final = {
    kind: struct.Struct(f"<{letter}")
    for kind, letter in {
        "float": "f",
        "double": "d",
        "fixed32": "I",
        "fixed64": "Q",
        "sfixed32": "i",
        "sfixed64": "q",
    }.items()
}
WIRE_TYPES: Final = {  # All others are VARINT.
    **{kind: FIXED_32 if layout.size == 4 else FIXED_64 for kind, layout in FIXED.items()},
    **dict.fromkeys(("string", "bytes", "message"), LENGTH),
    "group": GROUP,
}
GOOGLE: Final = "google.protobuf."
NULL_VALUE: Final = f"{GOOGLE}NullValue"
TEXTS: Final = ("Timestamp", "Duration", "FieldMask")  # Well-known types that are strings in JSON.
FREE_FORMS: Final = ("Struct", "Value", "ListValue")  # Those that are any JSON.
WRAPPER: Final = "wrapper"
MODULES: Final = {"Timestamp": "timestamp", "Duration": "duration", "FieldMask": "field_mask"}
# The well-known files. An Any may hold their types, even if the schema does not import them.
COMMON_FILES: Final = ("any", "duration", "empty", "field_mask", "struct", "timestamp", "wrappers")


class Field:
    """A field of a message type."""

    def __init__(self, descriptor: Any) -> None:
        self.name: str = f"[{descriptor.full_name}]" if descriptor.is_extension else descriptor.name
        self.json_name: str = self.name if descriptor.is_extension else descriptor.json_name
        self.number: int = descriptor.number
        self.kind: str = KINDS[descriptor.type]
        self.wire_type: int = WIRE_TYPES.get(self.kind, VARINT)
        self.message = descriptor.message_type
        self.enum = descriptor.enum_type
        self.is_repeated: bool = _has_label(descriptor, "repeated")
        self.is_required: bool = _has_label(descriptor, "required")
        self.is_map: bool = (
            self.is_repeated and self.message is not None and self.message.GetOptions().map_entry
        )
        self.is_packed: bool = descriptor.is_packed
        self.has_presence: bool = descriptor.has_presence
        self.oneof: str | None = descriptor.containing_oneof and descriptor.containing_oneof.name
        inner = self.message or self.enum
        self.type_name: str = self.kind if inner is None else inner.full_name
        # The length of the field's name and of its default in JSON.
        self.shown_chars = len(self.name) + (
            len(self.enum.values[0].name) if self.enum is not None else 0
        )
        self.takes_null = self.type_name in (NULL_VALUE, f"{GOOGLE}Value")


def _has_label(descriptor: Any, label: str) -> bool:
    """True if a field is `repeated` or `required`. Version 6 of protobuf has replaced `label`."""
    found = getattr(descriptor, f"is_{label}", None)
    if found is None:
        return bool(descriptor.label == getattr(F, f"LABEL_{label.upper()}"))
    return bool(found)


class Message:
    """A message type.

    `special` names the form of a well-known type in JSON, and is empty for others.
    """

    def __init__(self, descriptor: Any) -> None:
        self.name: str = descriptor.full_name
        own = [Field(field) for field in descriptor.fields]
        extensions = (
            descriptor.file.pool.FindAllExtensions(descriptor) if descriptor.is_extendable else ()
        )
        fields = own + [Field(field) for field in extensions]
        self.by_number = {field.number: field for field in fields}
        self.by_name = {field.json_name: field for field in fields} | {
            field.name: field for field in fields
        }
        self.always_shown = [field for field in own if not field.has_presence]
        self.required = [field for field in own if field.is_required]
        self.cost = 2 * OBJECT_COST + sum(
            1 + field.is_repeated + field.shown_chars // CHARS_PER_VALUE
            for field in self.always_shown
        )
        # The defaults of the single fields in `always_shown`. None until the reader needs them.
        self.defaults: dict[str, Any] | None = None
        self.special = ""
        short = self.name.removeprefix(GOOGLE)
        if descriptor.file.name == "google/protobuf/wrappers.proto":
            self.special = WRAPPER
        elif self.name.startswith(GOOGLE) and short in (*TEXTS, *FREE_FORMS, "Any"):
            original = _well_known(self.name)
            # A schema may use the name for something else.
            self.special = short if _shape(original) == _shape(descriptor) else ""


def _shape(descriptor: Any) -> list[tuple[object, ...]]:
    fields = map(Field, descriptor.fields)
    return [
        (
            field.name,
            field.number,
            field.type_name,
            field.is_repeated,
            field.is_map,
            field.has_presence,
        )
        for field in fields
    ]


def _well_known(name: str) -> Any:
    """Return the descriptor of a well-known type. Raises KeyError."""
    for file in COMMON_FILES:
        import_module(f"{GOOGLE}{file}_pb2")
    return descriptor_pool.Default().FindMessageTypeByName(name)


def text_type(special: str) -> Any:
    """Return the library's class for one of TEXTS, which converts it from and to its string."""
    return getattr(import_module(f"{GOOGLE}{MODULES[special]}_pb2"), special)


class Types:
    """The message types of a schema and of its imports."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._messages: dict[Any, Message] = {}

    def of(self, descriptor: Any) -> Message:
        found = self._messages.get(descriptor)
        if found is None:
            found = self._messages[descriptor] = Message(descriptor)
        return found

    def named(self, url: str) -> Message | None:
        """Return the type with a full name, or with the URL of an Any."""
        _, _, name = url.rpartition("/")
        if name.isascii() and name.isprintable():
            with suppress(KeyError):
                return self.of(self._pool.FindMessageTypeByName(name))
            with suppress(KeyError):
                return self.of(_well_known(name)) if name.startswith(GOOGLE) else None
        return None


def entries(data: memoryview, budget: Budget) -> Iterator[tuple[int, int, Any, memoryview]]:
    """Yield number, wire type, content and all bytes of each field.

    The content is a number for VARINT, or else bytes. Raises Mismatch.
    """
    place = 0
    end = len(data)
    # The numbers of the open groups. A group is yielded as one field when it ends.
    groups: list[int] = []
    start = 0  # Where the current field begins.
    inner = 0  # Where the content of the outermost open group begins.
    try:
        while place < end:
            budget.spend(ENTRY_COST)
            before = place
            tag, place = varint_at(data, place)
            number = tag >> 3
            wire_type = tag & 7
            if not groups:
                start = before
            content: Any
            if not 0 < number < 2**29 or wire_type > FIXED_32:
                raise Mismatch("the bytes are not Protobuf: a tag is not valid")
            if wire_type == VARINT:
                content, place = varint_at(data, place)
            elif wire_type == GROUP:
                inner = inner if groups else place
                groups.append(number)
                if len(groups) > DEPTH_MAX:
                    raise too_deep()
            elif wire_type == GROUP_END:
                if not groups or groups.pop() != number:
                    raise Mismatch("the bytes are not Protobuf: a group ends that has not begun")
                wire_type = GROUP
                content = data[inner:before]
            else:
                if wire_type == LENGTH:
                    size, place = varint_at(data, place)
                else:
                    size = 8 if wire_type == FIXED_64 else 4
                content = data[place : place + size]
                place += size
            if place <= end and not groups:
                yield number, wire_type, content, data[start:place]
    except IndexError:
        raise ends_early() from None
    if place > end or groups:
        raise ends_early()
