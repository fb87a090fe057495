"""Converts Protobuf from and to JSON.

The JSON follows Protobuf's own mapping. It uses the field names of the schema, and includes fields
that have their default value.

A schema has several messages. A record begins with the place of its message, which Confluent calls
the message indexes. JSON means the first message that has its fields, unless `@type` names another.

A compiled schema has a message for the entries of each map, and confluent-kafka counts these. Java
counts only the messages that the text has. So a message after a map has two places, and one place
may mean two messages.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from raftlog.clients.registry.formats.protobuf import Protobuf as ProtobufSchema

from .problems import DEPTH_MAX, Mismatch, ends_early, quoted
from .protobuf_reader import Reader, with_type
from .protobuf_wire import TYPE, UNKNOWN, Message, Types
from .protobuf_writer import Writer, without_type
from .values import Cell, json_of, parsed, unzigzag, varint, varint_at, zigzag

Place = tuple[int, ...]  # The index of a message in the file, then those of the messages in it.

DECLARED: Final = re.compile(r"\bmessage\s+(\w+)")
UNDECIDED: Final = (
    "and the bytes do not tell which is meant; declare nested messages before the maps"
)
HAS_UNKNOWN: Final = f'"{UNKNOWN}": '.encode()


class Protobuf:
    """One Protobuf schema, as a `Format` of the codec."""

    def __init__(self, schema: str, references: Mapping[str, str]) -> None:
        """Raises ValueError if the schema is not valid."""
        found = ProtobufSchema(schema, references, is_new=False)
        file = _with_messages(found.files)
        self.types = Types(found.pool())
        # The message at each place, as confluent-kafka counts them.
        self._compiled = dict(_messages(file.message_type, (), file.package, None))
        text = schema if file is found.files[-1] else references.get(file.name, "")
        declared = set(DECLARED.findall(text)) or None  # None if the schema came compiled.
        # The same as Java counts them, with outer messages before nested ones.
        names = dict(_messages(file.message_type, (), file.package, declared))
        self._names = {place: names[place] for place in sorted(names, key=len)}
        self._places = {name: place for place, name in self._names.items()}
        self._compiled_places = {name: place for place, name in self._compiled.items()}

    def to_json(self, data: bytes) -> bytes:
        place, start = _place_at_start(data)
        _, text = self._read(place, memoryview(data)[start:])
        return text

    def has_message(self, name: str) -> bool:
        return name in self._places

    def message_of(self, fields: Mapping[str, Any]) -> str | None:
        """Return the name of the message that JSON with these fields means, or None."""
        if not self._places:
            return None
        message = self._meant(fields)
        has_all = all(name in message.by_name or name == UNKNOWN for name in fields)
        return message.name if has_all else None

    def names_in(self, data: bytes) -> list[str]:
        """Return the messages that the place at the start of a record may mean. Raises Mismatch."""
        place, _ = _place_at_start(data)
        return self._names_at(place)

    def _names_at(self, place: Place) -> list[str]:
        return list(
            dict.fromkeys(filter(None, (self._names.get(place), self._compiled.get(place))))
        )

    def _read(self, place: Place, data: memoryview) -> tuple[str, bytes]:
        """Return the name of the message and its JSON.

        If the place may mean two messages, the bytes must fit only one.
        """
        names = self._names_at(place)
        if not names:
            raise Mismatch(f"the schema has no message at the place {_dotted(place)}")
        readings: list[tuple[str, bytes]] = []
        for name in names:
            try:
                readings.append((name, self._json(self._named(name), data)))
            except Mismatch:
                if name == names[-1] and not readings:
                    raise
        if len(readings) > 1:
            readings = [(name, text) for name, text in readings if HAS_UNKNOWN not in text]
        if len(readings) != 1:
            for_java, for_confluent = names
            raise Mismatch(
                f"the place {_dotted(place)} is {for_java} for Java and {for_confluent} for "
                f"confluent-kafka, {UNDECIDED}"
            )
        return readings[0]

    def _json(self, message: Message, data: memoryview) -> bytes:
        value = Reader(self.types, len(data)).message(message, data)
        is_clear = not (isinstance(value, dict) and TYPE in value) and self._meant(value) is message
        return json_of(value if is_clear else with_type(message.name, message, value))

    def from_json(self, text: bytes, *, is_exact: bool = False) -> bytes:
        return self._written(parsed(text), is_exact=is_exact)

    def from_cells(self, cells: Mapping[str, Cell]) -> bytes:
        return self._written(dict(cells))

    def typed(self, value: Any) -> tuple[Message, Any]:
        """Return the message that a JSON value means, and the value without its `@type`.

        Raises Mismatch.
        """
        if isinstance(value, dict) and TYPE in value:
            _, _, name = str(value[TYPE]).rpartition("/")
            if name not in self._places:
                raise Mismatch(f"the schema has no message {quoted(value[TYPE])}", TYPE)
            message = self._named(name)
            return message, without_type(message, value)
        return self._meant(value), value

    def _written(self, value: Any, *, is_exact: bool = False) -> bytes:
        message, value = self.typed(value)
        data = Writer(self.types, is_exact=is_exact).message(message, value)
        place = self._place_of(message.name, data)
        indexes = (0,) if place == (0,) else (len(place), *place)
        return b"".join(varint(zigzag(index)) for index in indexes) + data

    def _place_of(self, name: str, data: bytes) -> Place:
        """Return a place from which these bytes are read as this message.

        confluent-kafka's place is preferred, unless Java would read it as another message.
        """
        in_text = self._places[name]
        compiled = self._compiled_places[name]
        if self._names.get(compiled, name) == name:
            return compiled
        with suppress(Mismatch):
            read_name, _ = self._read(in_text, memoryview(data))
            if read_name == name:
                return in_text
        raise Mismatch(
            f"{name} has the place {_dotted(in_text)} for Java and {_dotted(compiled)} for "
            f"confluent-kafka, {UNDECIDED}"
        )

    def _meant(self, value: Any) -> Message:
        """Return the message that a JSON value without `@type` means.

        That is the first message of the schema, unless it lacks a field of the value and `to_json`
        could have written the value for another message.
        """
        if not self._places:
            raise Mismatch("the schema has no message")
        first = self._named(self._names[(0,)] if (0,) in self._names else next(iter(self._places)))
        if first.special or not isinstance(value, dict):
            return first
        names = value.keys() - {UNKNOWN}
        lacking = next(
            (name for name in value if name in names and name not in first.by_name), None
        )
        if lacking is None:
            return first
        for message in self._by_field.get(lacking, ()):
            if all(name in message.by_name for name in names) and all(
                field.name in names for field in message.always_shown
            ):
                return message
        return first

    @cached_property
    def _by_field(self) -> dict[str, list[Message]]:
        found: dict[str, list[Message]] = {}
        for message in map(self._named, self._places):
            for name in () if message.special else message.by_name:
                found.setdefault(name, []).append(message)
        return found

    def _named(self, name: str) -> Message:
        message = self.types.named(name)
        assert message is not None, name
        return message


def _place_at_start(data: bytes) -> tuple[Place, int]:
    """Return the place that the first bytes name, and where the fields begin."""
    indexes = []
    try:
        count, start = varint_at(data, 0)
        if not 0 <= unzigzag(count) <= DEPTH_MAX:
            raise Mismatch("it does not begin with the place of a message")
        for _ in range(unzigzag(count)):
            index, start = varint_at(data, start)
            indexes.append(unzigzag(index))
    except IndexError:
        raise ends_early() from None
    return tuple(indexes) or (0,), start


def _dotted(place: Place) -> str:
    return ".".join(map(str, place))


def _with_messages(files: Sequence[Any]) -> Any:
    """Return the file that has the schema's messages.

    That is the last file. If it has only an `import public`, it is the imported file.
    """
    by_name = {file.name: file for file in files}
    file = files[-1]
    while not file.message_type and len(file.public_dependency) == 1:
        file = by_name[file.dependency[file.public_dependency[0]]]
    return file


def _messages(
    messages: Sequence[Any], outer: Place, scope: str, declared: Container[str] | None
) -> Iterator[tuple[Place, str]]:
    """Yield the place and the full name of each message, including nested ones.

    The entry message of a map takes a place only if it is in `declared`, or if that is None.
    """
    counted = (
        message
        for message in messages
        if declared is None or not message.options.map_entry or message.name in declared
    )
    for index, message in enumerate(counted):
        if not message.options.map_entry:
            name = f"{scope}.{message.name}".removeprefix(".")
            yield (*outer, index), name
            yield from _messages(message.nested_type, (*outer, index), name, declared)
