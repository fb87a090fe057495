"""Encodes values of Protobuf's JSON mapping, or the cells of a CSV, as Protobuf."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC
from typing import Any, Final

from raftlog.base.system.clocks import with_local_zone
from raftlog.base.text.times import fraction_of, parse_moment

from .problems import DEPTH_MAX, Mismatch, is_not, lacks_zone, quoted, too_deep
from .protobuf_reader import is_escape
from .protobuf_wire import (
    FIXED,
    FREE_FORMS,
    GROUP,
    GROUP_END,
    LENGTH,
    MAP_KEY,
    MAP_VALUE,
    TEXTS,
    TYPE,
    UNKNOWN,
    WRAPPER,
    Field,
    Message,
    Types,
    text_type,
)
from .values import (
    Cell,
    boolean_of,
    float_of,
    integer_of,
    parsed,
    structure_of,
    time_text_of,
    utf_8_of,
    varint,
    zigzag,
)

RANGES: Final = {
    **{
        f"{kind}{bits}": range(-(2 ** (bits - 1)), 2 ** (bits - 1))
        for kind in ("int", "sint", "sfixed")
        for bits in (32, 64)
    },
    **{f"{kind}{bits}": range(2**bits) for kind in ("uint", "fixed") for bits in (32, 64)},
}
BYTES: Final = ("bytes", "google.protobuf.BytesValue")
WRAPPED_VALUE: Final = 1  # The number of the only field of a wrapper type.
BELOW_NANOSECONDS: Final = re.compile(r"[.,][0-9]{9}0*[1-9]")
KINDS_OF_VALUE: Final = {
    type(None): "null_value",
    bool: "bool_value",
    str: "string_value",
    dict: "struct_value",
    list: "list_value",
}


class Writer:
    """Writes one record. Its methods raise Mismatch and BeyondLimit."""

    def __init__(self, types: Types, *, is_exact: bool = False) -> None:
        self._is_exact = is_exact
        self._types = types

    def message(self, message: Message, value: Any, depth: int = 1) -> bytes:
        if depth > DEPTH_MAX:
            raise too_deep()
        given = (
            self._fields_of_special(message, value, depth)
            if message.special
            else structure_of(value, dict, message.name)
        )
        parts: dict[int, bytes] = {}
        chosen: dict[str, str] = {}  # The field that is set in each oneof.
        for name, each in given.items():
            field = message.by_name.get(name)
            if name == UNKNOWN:
                continue
            if field is None:
                raise Mismatch(f"{message.name} has no such field", name)
            if _is_missing(field, each):
                continue
            try:
                written = self._field(field, each, depth)
            except Mismatch as problem:
                # A word such as NA that does not fit the type means that the field is not set.
                if type(each) is Cell and each.may_be_null and not field.is_required:
                    continue
                raise problem.inside(name) from None
            if field.number in parts:
                raise Mismatch("the field is given under both of its names", name)
            if field.oneof is not None and chosen.setdefault(field.oneof, name) != name:
                raise Mismatch(
                    f"{chosen[field.oneof]} is given too, "
                    f"and only one field of {field.oneof} may be",
                    name,
                )
            parts[field.number] = written

        unknown = _bytes_of(given.get(UNKNOWN, ""))
        for field in message.required:
            if field.number not in parts:
                raise Mismatch(f"it is missing, and {message.name} requires it", field.name)
        return b"".join(parts[number] for number in sorted(parts)) + unknown

    def _field(self, field: Field, value: Any, depth: int) -> bytes:
        """Return all entries of a field, with their tags."""
        if not field.is_repeated:
            content = self._content(field, value, depth)
            is_default = not field.has_presence and (
                not content if field.wire_type == LENGTH else not any(content)
            )
            return b"" if is_default else _tagged(field, content)
        contents = []
        place: Any = None
        if field.is_map:
            entry = self._types.of(field.message)
            keys = entry.by_number[MAP_KEY]
            values = entry.by_number[MAP_VALUE]
            pairs = structure_of(value, dict, "map").items()
        else:
            pairs = enumerate(structure_of(value, list, f"repeated {field.type_name}"))
        try:
            for place, each in pairs:
                if field.is_map:
                    key = _tagged(keys, self._content(keys, Cell(place), depth))
                    contents.append(key + _tagged(values, self._content(values, each, depth)))
                else:
                    contents.append(self._content(field, each, depth))
        except Mismatch as problem:
            raise problem.inside(place) from None
        if field.is_packed and contents:
            packed = b"".join(contents)
            return varint(field.number << 3 | LENGTH) + varint(len(packed)) + packed
        return b"".join(_tagged(field, content) for content in contents)

    def _content(self, field: Field, value: Any, depth: int) -> bytes:
        kind = field.kind
        if kind == "string":
            return utf_8_of(value)
        if field.message is not None:
            return self.message(self._types.of(field.message), value, depth + 1)
        if kind == "bytes":
            return _bytes_of(value)
        if kind == "bool":
            return varint(boolean_of(value, kind))
        if kind in ("float", "double"):
            return FIXED[kind].pack(float_of(value, kind, is_exact=self._is_exact))
        number = (
            _enum_number(field, value) if kind == "enum" else integer_of(value, RANGES[kind], kind)
        )
        if kind in FIXED:
            return FIXED[kind].pack(number)
        return varint(zigzag(number) if kind.startswith("sint") else number % 2**64)

    def _fields_of_special(self, message: Message, value: Any, depth: int) -> Mapping[str, Any]:
        """Return the fields of a well-known type that is given in its special JSON form."""
        special = message.special
        if special in FREE_FORMS:
            if type(value) is Cell:
                value = _json_or_text(value)
            if is_escape(value):
                return dict(value)
            if special == "Value":
                return {KINDS_OF_VALUE.get(type(value), "number_value"): value}
            if special == "Struct":
                return {"fields": structure_of(value, dict, message.name)}
            return {"values": structure_of(value, list, message.name)}
        if special == WRAPPER and not isinstance(value, dict):
            wrapped = message.by_number[WRAPPED_VALUE]
            # Check the value here. Its error then names no inner field, and a cell with NA is not
            # taken for 0.
            self._content(wrapped, value, depth)
            return {"value": str(value) if wrapped.kind == "string" else value}
        if special in TEXTS and isinstance(value, str):
            return _fields_of_text(message, value, is_exact=self._is_exact)
        fields: dict[str, Any] = structure_of(value, dict, message.name)
        if special != "Any" or TYPE not in fields:
            return fields
        url = utf_8_of(fields[TYPE]).decode()
        inner = self._types.named(url)
        if inner is not None:
            return {
                "type_url": url,
                "value": self.message(inner, without_type(inner, fields), depth + 1),
            }
        if fields.keys() - {TYPE, UNKNOWN}:
            raise Mismatch(f"the schema and its imports have no message {quoted(url)}", TYPE)
        return {"type_url": url, "value": fields.get(UNKNOWN, "")}


def without_type(message: Message, fields: Mapping[str, Any]) -> Any:
    """Return the message within an object that has `@type`."""
    if not message.special:
        return {name: each for name, each in fields.items() if name != TYPE}
    if fields.keys() != {TYPE, "value"}:
        raise Mismatch(f"{message.name} needs the fields {TYPE} and value, and no others")
    return fields["value"]


def _is_missing(field: Field, value: Any) -> bool:
    if type(value) is Cell:
        # The word NULL is valid base64, so a field of bytes would accept it.
        is_null = value.is_null or (
            value.may_be_null and field.type_name in BYTES and not field.is_required
        )
        return is_null and not (field.is_required and field.wire_type == LENGTH)
    return value is None and (field.is_repeated or not field.takes_null)


def _json_or_text(cell: Cell) -> Any:
    try:
        return parsed(str(cell))
    except Mismatch:
        return str(cell)


def _fields_of_text(message: Message, text: str, *, is_exact: bool) -> dict[str, Any]:
    if is_exact and BELOW_NANOSECONDS.search(text):
        raise Mismatch(
            f"{quoted(text)} is not of type {message.name}: "
            "its seconds have more than 9 digits after the point"
        )
    known = text_type(message.special)()
    try:
        known.FromJsonString(str(text))
    except ValueError, OverflowError:
        if message.special != "Timestamp":
            raise is_not(text, message.name) from None
        try:  # As databases and spreadsheets write times.
            moment = parse_moment(time_text_of(text))
            known.FromDatetime(
                (moment if moment.tzinfo else with_local_zone(moment)).astimezone(UTC)
            )
            known.nanos = int(fraction_of(text)[:9].ljust(9, "0"))
        except ValueError, OverflowError, OSError:
            raise Mismatch(
                f"{quoted(text)} is not of type {message.name}, such as 2026-01-31T12:00:00Z"
            ) from None
        if is_exact and moment.tzinfo is None:
            raise lacks_zone(text, message.name) from None
    if message.special == "FieldMask":
        return {"paths": list(known.paths)}
    return {"seconds": known.seconds, "nanos": known.nanos}


def _enum_number(field: Field, value: Any) -> int:
    if value is None and field.takes_null:
        return 0
    if isinstance(value, str) and value.isidentifier():
        named = field.enum.values_by_name.get(str(value))
        if named is not None:
            return int(named.number)
    try:
        return integer_of(value, RANGES["int32"], field.type_name)
    except Mismatch:
        raise is_not(value, field.type_name) from None


def _bytes_of(value: Any) -> bytes:
    if isinstance(value, bytes):  # The message in an Any.
        return value
    if type(value) is Cell and (from_hex := value.from_hex) is not None:
        return from_hex
    if isinstance(value, str):
        with suppress(ValueError):
            text = "".join(value.split()).rstrip("=")
            return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    raise is_not(value, "bytes, in base64")


def _tagged(field: Field, content: bytes) -> bytes:
    tag = varint(field.number << 3 | field.wire_type)
    if field.wire_type == GROUP:
        return tag + content + varint(field.number << 3 | GROUP_END)
    return tag + varint(len(content)) + content if field.wire_type == LENGTH else tag + content
