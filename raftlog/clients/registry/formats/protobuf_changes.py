"""PURE. Compares two compiled Protobuf schemas by Confluent's rules.

The main rule is that a field number must keep a type with the same wire encoding.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
)

from raftlog.base.grouping import grouped
from raftlog.clients.registry.formats.limits import Work
from raftlog.clients.registry.formats.needs import Need, unmet

Field = FieldDescriptorProto

ENCODINGS: Final[Mapping[int, str]] = {  # Types with the same encoding can replace each other.
    **dict.fromkeys(
        (
            Field.TYPE_INT32,
            Field.TYPE_INT64,
            Field.TYPE_UINT32,
            Field.TYPE_UINT64,
            Field.TYPE_BOOL,
            Field.TYPE_ENUM,
        ),
        "varint",
    ),
    **dict.fromkeys((Field.TYPE_SINT32, Field.TYPE_SINT64), "signed varint"),
    **dict.fromkeys((Field.TYPE_STRING, Field.TYPE_BYTES), "text"),
    **dict.fromkeys((Field.TYPE_FIXED32, Field.TYPE_SFIXED32), "fixed 32"),
    **dict.fromkeys((Field.TYPE_FIXED64, Field.TYPE_SFIXED64), "fixed 64"),
    Field.TYPE_FLOAT: "float",
    Field.TYPE_DOUBLE: "double",
    **dict.fromkeys((Field.TYPE_MESSAGE, Field.TYPE_GROUP), "message"),
}
WHOLE_FILES: Final = ("", "")  # The first question, which compares the two files.
FIELD_STEPS: Final = 0.2


class Message(NamedTuple):
    """A message, with its name without the package."""

    descriptor: DescriptorProto
    name: str


def problems(
    old_files: Sequence[FileDescriptorProto], new_files: Sequence[FileDescriptorProto], work: Work
) -> list[str]:
    """Return why the new schema may not read data of the old one.

    The last file of each is the schema, the others are its imports.

    Raises ValueError if `work` is used up.
    """
    comparison = _Comparison(old_files, new_files, work)
    return [
        f"{path}: {problem}" if path else problem
        for path, problem in unmet(WHOLE_FILES, comparison.needs_of, work)
    ]


class _Comparison:
    """A question (see needs.py) is a pair of messages, by their full names with a leading dot."""

    def __init__(
        self,
        old_files: Sequence[FileDescriptorProto],
        new_files: Sequence[FileDescriptorProto],
        work: Work,
    ) -> None:
        self._old_file = old_files[-1]
        self._new_file = new_files[-1]
        self._work = work
        self._old = _by_name(old_files)
        self._new = _by_name(new_files)

    def needs_of(self, pair: tuple[str, str]) -> Iterator[Need]:
        if pair == WHOLE_FILES:
            return self._of_files()
        old_name, new_name = pair
        return self._of_fields(self._old[old_name].descriptor, self._new[new_name].descriptor)

    def _of_files(self) -> Iterator[Need]:
        old = self._old_file
        new = self._new_file
        if old.package != new.package:
            yield Need(
                problem=f"the package was {old.package or 'empty'} and is {new.package or 'empty'}"
            )
        kept = {name for name, _ in _messages("", new.message_type)}
        for name, message in _messages("", old.message_type):
            if message.options.map_entry:
                continue
            if name in kept:
                yield Need(name, [(_full_name(old, name), _full_name(new, name))])
            elif "." not in name or name.rpartition(".")[0] in kept:
                # The messages inside a removed message are not reported again.
                yield Need(problem=f"message {name} was removed")

    def _of_fields(self, old: DescriptorProto, new: DescriptorProto) -> Iterator[Need]:
        self._work.spend((len(old.field) + len(new.field)) * FIELD_STEPS)
        before = {field.number: field for field in old.field}
        after = {field.number: field for field in new.field}
        yield from (Need(problem=problem) for problem in _oneof_problems(old, new))
        for number, field in (before | after).items():
            if number in before and number in after:
                yield from self._of_field(before[number], field)
            elif field.label == Field.LABEL_REQUIRED:
                change = "added" if number in after else "removed"
                yield Need(problem=f"the required field {field.name} = {number} was {change}")

    def _of_field(self, old: FieldDescriptorProto, new: FieldDescriptorProto) -> Iterator[Need]:
        place = f"field {new.name} = {new.number}"
        before = self._old.get(old.type_name)
        after = self._new.get(new.type_name)
        was_map = before is not None and before.descriptor.options.map_entry
        is_map = after is not None and after.descriptor.options.map_entry
        encoding = ENCODINGS[old.type]
        if encoding != ENCODINGS[new.type] or was_map != is_map:
            yield Need(
                problem=(
                    f"{place} had the type {_name(old, is_map=was_map)} and has "
                    f"{_name(new, is_map=is_map)}"
                )
            )
        elif encoding != "message":
            was_list = old.label == Field.LABEL_REPEATED
            if was_list != (new.label == Field.LABEL_REPEATED) and encoding != "text":
                yield Need(
                    problem=(
                        f"{place} {'was' if was_list else 'is'} a list, "
                        "and numbers are encoded in another way there"
                    )
                )
            elif (
                old.label != new.label
                and encoding != "text"
                and not (old.HasField("oneof_index") or new.HasField("oneof_index"))
            ):
                yield Need(
                    problem=(
                        f"{place} {'was' if old.label == Field.LABEL_REQUIRED else 'is'} "
                        "required, and a number must keep its label"
                    )
                )
        elif before is not None and after is not None and (before.name == after.name or was_map):
            yield Need(f".{new.name}", [(old.type_name, new.type_name)])
        elif old.type_name != new.type_name:
            yield Need(problem=f"{place} had the type {old.type_name} and has {new.type_name}")


def _oneof_problems(old: DescriptorProto, new: DescriptorProto) -> Iterator[str]:
    """Compare the oneofs of two messages. A value has at most one field of each oneof."""
    before = _oneofs(old)
    after = _oneofs(new)
    kept = {field.number for field in new.field}
    former: dict[int, str] = {
        number: name for name, numbers in before.items() for number in numbers
    }
    known = {field.number for field in old.field}
    for name, numbers in before.items():
        lost = [number for number in numbers if number not in kept]
        if lost and (name in after or len(lost) < len(numbers)):
            yield f"oneof {name} lost the field {lost[0]}"
    for name, numbers in after.items():
        if len({former.get(number, str(number)) for number in numbers if number in known}) > 1:
            yield f"fields of oneof {name} could be set together before"


def _oneofs(message: DescriptorProto) -> dict[str, list[int]]:
    """Return the field numbers of each oneof, without the synthetic ones of proto3's `optional`."""
    return grouped(
        (message.oneof_decl[field.oneof_index].name, field.number)
        for field in message.field
        if field.HasField("oneof_index") and not field.proto3_optional
    )


def _name(field: FieldDescriptorProto, *, is_map: bool) -> str:
    if is_map:
        return "map"
    name: str = field.type_name or Field.Type.Name(field.type).removeprefix("TYPE_").lower()
    return name


def _by_name(files: Iterable[FileDescriptorProto]) -> dict[str, Message]:
    return {
        _full_name(file, name): Message(one, name)
        for file in files
        for name, one in _messages("", file.message_type)
    }


def _full_name(file: FileDescriptorProto, name: str) -> str:
    return f".{file.package}.{name}" if file.package else f".{name}"


def _messages(
    scope: str, messages: Iterable[DescriptorProto]
) -> Iterator[tuple[str, DescriptorProto]]:
    """Yield messages and their nested messages, with their names without the package."""
    for message in messages:
        yield f"{scope}{message.name}", message
        yield from _messages(f"{scope}{message.name}.", message.nested_type)
