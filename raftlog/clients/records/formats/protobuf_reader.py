"""Decodes Protobuf to the values of its JSON mapping.

Bytes that the mapping would lose or refuse are kept in the field `@unknown`.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any, Final

from raftlog.base.text.exact_json import shortest_single

from .problems import CHARS_PER_VALUE, DEPTH_MAX, Budget, Mismatch, ends_early, too_deep
from .protobuf_wire import (
    FIXED,
    FREE_FORMS,
    GROUP,
    LENGTH,
    MAP_KEY,
    MAP_VALUE,
    NULL_VALUE,
    TEXTS,
    TYPE,
    UNKNOWN,
    WRAPPER,
    Field,
    Message,
    Types,
    entries,
    text_type,
)
from .values import name_of_float, string_of, unzigzag, varint_at

NOTHING: Final = memoryview(b"")
TEXT_COST: Final = 20  # Formatting a well-known type takes as long as this many simple values.
TEXT_BYTES_MAX: Final = 100_000  # The largest FieldMask that is shown as one string.


class Reader:
    """Reads one record. Its methods raise Mismatch and BeyondLimit."""

    def __init__(self, types: Types, size_bytes: int) -> None:
        self._types = types
        self._budget = Budget(size_bytes)

    def message(self, message: Message, data: memoryview, depth: int = 1) -> Any:
        """Return the JSON value of one message."""
        if depth > DEPTH_MAX:
            raise too_deep()
        self._budget.spend(message.cost)
        contents, unknown = self._contents_by_number(message, data)
        if message.special == "Any" and not unknown:
            url = string_of(contents.get(1, [NOTHING])[-1])
            return self._any(url, contents.get(2, [NOTHING])[-1], depth)

        found: dict[str, Any] = {}
        for number in sorted(contents):
            field = message.by_number[number]
            given = contents[number]
            self._budget.spend(len(field.name) // CHARS_PER_VALUE)
            try:
                if field.is_map:
                    found[field.name] = self._map(self._types.of(field.message), given, depth)
                elif field.is_repeated:
                    found[field.name] = [self._value(field, content, depth) for content in given]
                elif field.message is not None:
                    found[field.name] = self._value(field, self._merged(given), depth)
                elif field.has_presence or _is_set(field, given[-1]):
                    found[field.name] = self._value(field, given[-1], depth)
            except Mismatch as problem:
                raise problem.inside(field.name) from None
        self._add_defaults(message, found, depth)
        if unknown:
            found[UNKNOWN] = _base64(unknown)

        if message.special in FREE_FORMS:
            return self._free_form(found, data)
        self._budget.spend(TEXT_COST if message.special in TEXTS else 0)
        return _special(message.special, found, data) if message.special else found

    def _add_defaults(self, message: Message, found: dict[str, Any], depth: int) -> None:
        """Add the fields without presence that the bytes leave out."""
        if message.defaults is None:
            message.defaults = {
                field.name: self._value(field, _default(field), depth)
                for field in message.always_shown
                if not field.is_repeated
            }
        for field in message.always_shown:
            if field.name in found:
                continue
            if field.is_map:
                found[field.name] = {}
            elif field.is_repeated:
                found[field.name] = []
            else:
                found[field.name] = message.defaults[field.name]

    def _contents_by_number(
        self, message: Message, data: memoryview
    ) -> tuple[dict[int, list[Any]], bytearray]:
        """Return the contents by field number, and the bytes of fields that the schema lacks."""
        contents: dict[int, list[Any]] = {}
        unknown = bytearray()
        chosen: dict[str, int] = {}  # The field that is set in each oneof.
        for number, wire_type, content, whole in entries(data, self._budget):
            field = message.by_number.get(number)
            if field is not None and wire_type == field.wire_type:
                # The last field of a oneof wins.
                if field.oneof is not None and chosen.setdefault(field.oneof, number) != number:
                    del contents[chosen[field.oneof]]
                    chosen[field.oneof] = number
                contents.setdefault(number, []).append(content)
            elif (
                field is not None
                and field.is_repeated
                and wire_type == LENGTH
                and field.wire_type != GROUP
            ):
                if content:
                    contents.setdefault(number, []).extend(self._unpacked(field, content))
            else:
                unknown += whole
        return contents, unknown

    def _unpacked(self, field: Field, data: memoryview) -> list[Any]:
        """Return the contents of a packed repeated field."""
        if field.kind in FIXED:
            size = FIXED[field.kind].size
            if len(data) % size:
                raise ends_early()
            # A float costs more, because finding its shortest digits takes time.
            self._budget.spend(len(data) // size * (3 if field.kind == "float" else 1))
            raw = bytes(data)  # Its slices are smaller than those of a memoryview.
            return [raw[place : place + size] for place in range(0, len(raw), size)]
        found = []
        place = 0
        try:
            while place < len(data):
                self._budget.spend(1)
                number, place = varint_at(data, place)
                found.append(number)
        except IndexError:
            raise ends_early() from None
        return found

    def _map(self, entry: Message, given: Sequence[memoryview], depth: int) -> dict[str, Any]:
        key_field = entry.by_number[MAP_KEY]
        value_field = entry.by_number[MAP_VALUE]
        found = {}
        for data in given:
            contents, _ = self._contents_by_number(entry, data)
            key = self._value(key_field, contents.get(MAP_KEY, [_default(key_field)])[-1], depth)
            values = contents.get(MAP_VALUE, [_default(value_field)])
            name = str(key).lower() if isinstance(key, bool) else str(key)
            found[name] = self._value(
                value_field,
                values[-1] if value_field.message is None else self._merged(values),
                depth,
            )
        return found

    def _value(self, field: Field, content: Any, depth: int) -> Any:
        kind = field.kind
        if kind == "string":
            return string_of(content)
        if field.message is not None:
            return self.message(self._types.of(field.message), content, depth + 1)
        if kind == "bytes":
            return _base64(content)
        if kind == "bool":
            return bool(content % 2**64)
        if kind in FIXED:
            (number,) = FIXED[kind].unpack(content)
            if isinstance(number, float):
                return name_of_float(shortest_single(number) if kind == "float" else number)
        else:
            bits = 64 if kind.endswith("64") else 32
            number = content % 2**bits
            if kind.startswith("sint"):
                number = unzigzag(number)
            elif not kind.startswith("uint") and number >> (bits - 1):
                number -= 2**bits
        if kind == "enum" and (named := field.enum.values_by_number.get(number)) is not None:
            self._budget.spend(len(named.name) // CHARS_PER_VALUE)
            return None if field.type_name == NULL_VALUE and not number else named.name
        return str(number) if kind.endswith("64") else number

    def _free_form(self, fields: dict[str, Any], data: memoryview) -> Any:
        """Return a Struct, Value or ListValue as its JSON, or as bytes if JSON can't express it."""
        value = next(iter(fields.values()), None)
        is_odd = isinstance(fields.get("number_value"), str) or fields.get("null_value") is not None
        if len(fields) == 1 and UNKNOWN not in fields and not is_odd and not is_escape(value):
            return value
        self._budget.spend(len(data) // CHARS_PER_VALUE)
        return {UNKNOWN: _base64(data)}

    def _merged(self, parts: Sequence[memoryview]) -> memoryview:
        """Join the parts of a message that occurs several times. Protobuf reads them as one."""
        if len(parts) == 1:
            return parts[0]
        # Charge for the copy, because each level of nesting may copy the bytes again.
        self._budget.spend(sum(map(len, parts)) // CHARS_PER_VALUE)
        return memoryview(b"".join(parts))

    def _any(self, url: str, data: memoryview, depth: int) -> dict[str, Any]:
        inner = self._types.named(url)
        if inner is None:
            return ({TYPE: url} if url or data else {}) | ({UNKNOWN: _base64(data)} if data else {})
        return with_type(url, inner, self.message(inner, data, depth + 1))


def with_type(name: str, message: Message, value: Any) -> dict[str, Any]:
    """Return a message with the name of its type, as an Any has it in JSON."""
    return {TYPE: name, **({"value": value} if message.special else value)}


def _special(special: str, fields: dict[str, Any], data: memoryview) -> Any:
    """Return the special JSON form of a well-known type.

    A value without such a form, like a Timestamp after the year 9999, keeps its fields.
    """
    if UNKNOWN in fields:
        return fields
    if special == WRAPPER:
        return fields["value"]
    assert special in TEXTS, special
    if len(data) > TEXT_BYTES_MAX:
        return fields
    library = text_type(special)
    arguments = {name: int(value) if name == "seconds" else value for name, value in fields.items()}
    known = library(**arguments)
    # Use the string only if it parses back to the same value.
    again = library()
    try:
        text = known.ToJsonString()
        again.FromJsonString(text)
    except ValueError, OverflowError:
        return fields
    return text if again == known else fields


def is_escape(value: Any) -> bool:
    """True for the form of a Struct, Value or ListValue that JSON can't express."""
    return isinstance(value, dict) and len(value) == 1 and UNKNOWN in value


def _default(field: Field) -> Any:
    if field.kind in FIXED:
        return bytes(FIXED[field.kind].size)
    return NOTHING if field.wire_type == LENGTH else 0


def _is_set(field: Field, content: Any) -> bool:
    return any(content) if field.kind in FIXED else bool(content)


def _base64(data: bytes | bytearray | memoryview) -> str:
    return base64.b64encode(data).decode()
