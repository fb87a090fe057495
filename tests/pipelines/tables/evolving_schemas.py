"""Random changes of Avro, Protobuf and JSON schemas.

The test offers each to the registry, which decides whether it is compatible.

A field keeps its number through all changes. So the expected rows need none of the reader's rules
for matching fields.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count
from random import Random
from typing import Any, ClassVar

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
WORDS = ("A", "B", "C")  # They are also the symbols of each enum, whose numbers are their indexes.


@dataclass(frozen=True)
class Field:
    number: int
    name: str
    kind: str
    alias: str = ""
    is_list: bool = False
    is_optional: bool = False
    fields: tuple[Field, ...] = ()  # Those of the kind `record`.


Fields = tuple[Field, ...]


class Dialect:
    SUFFIX: ClassVar[str]
    SUCCESSORS: ClassVar[dict[str, tuple[str, ...]]]  # The kinds that each kind may become.
    CHANGES: ClassVar[tuple[str, ...]] = (
        "add",
        "remove",
        "retype",
        "retype",
        "retype",
        "rename",
        "optional",
        "reorder",
    )

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self._numbers = count(1)

    def first(self) -> Fields:
        inner = (self._field(), self._field())
        return (
            *(self._field() for _ in range(4)),
            replace(self._field(), kind="record", fields=inner),
        )

    def _field(self) -> Field:
        number = next(self._numbers)
        return Field(
            number,
            f"f{number}",
            self.rng.choice(list(self.SUCCESSORS)),
            is_list=self.rng.random() < 0.2,
        )

    def changed(self, fields: Fields) -> Fields:
        chosen = self.rng.choice(fields)
        change = self.rng.choice(self.CHANGES)
        if chosen.kind == "record" and change in ("retype", "add", "remove"):
            successor = replace(chosen, fields=self.changed(chosen.fields))
        elif change == "add":
            return (*fields, self._field())
        elif change == "remove":
            return tuple(field for field in fields if field != chosen) or fields
        elif change == "reorder":
            return fields[::-1]
        else:
            successor = {
                "retype": replace(
                    chosen, kind=self.rng.choice(self.SUCCESSORS.get(chosen.kind) or [chosen.kind])
                ),
                "rename": replace(
                    chosen, name=f"{chosen.name}x", alias=chosen.alias or chosen.name
                ),
                "optional": replace(chosen, is_optional=True),
                "repeat": replace(chosen, is_list=True, is_optional=False),
            }[change]
        return tuple(successor if field == chosen else field for field in fields)

    def value(self, fields: Fields) -> dict[int, Any]:
        """Return a record by the numbers of its fields.

        Each simple value is a number from 0 to 2, or a fraction.
        """

        def one(field: Field) -> Any:
            if field.kind == "record":
                return self.value(field.fields)
            number = self.rng.randrange(2 if field.kind == "bool" else 3)
            return Decimal(number) + {
                "float": Decimal("0.5"),
                "double": Decimal("0.25"),
                "decimal4": Decimal("0.0001"),
            }.get(field.kind, 0)

        return {
            field.number: [one(field), one(field)] if field.is_list else one(field)
            for field in fields
        }

    def record(self, fields: Fields, value: dict[int, Any]) -> dict[str, Any]:
        """Return the JSON from which the codec encodes a value."""

        def one(field: Field, cell: Any) -> Any:
            if isinstance(cell, list):
                return [one(field, each) for each in cell]
            if field.kind == "record":
                return self.record(field.fields, cell)
            if field.kind in ("string", "bytes", "enum"):
                return self.word(field.kind, WORDS[int(cell)])
            if field.kind == "bool":
                return bool(cell)
            return int(cell) if cell == int(cell) else float(cell)

        return {field.name: one(field, value[field.number]) for field in fields}

    def word(self, kind: str, word: str) -> str:
        return word

    def default(self, field: Field) -> Any:
        """Return the value of a field in the records from before it was added."""
        return None

    def text(self, fields: Fields) -> str:
        raise NotImplementedError


class Avro(Dialect):
    SUFFIX = "avsc"
    SUCCESSORS: ClassVar = {
        "int": ("long", "float", "double", "numbers"),
        "long": ("float", "double", "timestamp"),
        "float": ("double",),
        "double": (),
        "string": ("bytes",),
        "bytes": ("string",),
        "decimal2": ("decimal4",),
        "enum": (),
        "timestamp": ("long",),
    }
    TYPES: ClassVar = {
        "decimal2": {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2},
        "decimal4": {"type": "bytes", "logicalType": "decimal", "precision": 12, "scale": 4},
        "timestamp": {"type": "long", "logicalType": "timestamp-millis"},
        "numbers": ["int", "double"],
    }
    # Each means 1.
    DEFAULTS: ClassVar = {
        "string": "B",
        "bytes": "B",
        "enum": "B",
        "decimal2": "\x64",
        "decimal4": "\x27\x10",
    }

    def default(self, field: Field) -> Any:
        if field.is_optional or field.kind == "record":
            return None
        return [] if field.is_list else 1

    def text(self, fields: Fields) -> str:
        return json.dumps(self._record("Row", fields))

    def _record(self, name: str, fields: Fields) -> dict[str, Any]:
        return {
            "type": "record",
            "name": name,
            "fields": [self._declaration(field) for field in fields],
        }

    def _declaration(self, field: Field) -> dict[str, Any]:
        kind: Any = self.TYPES.get(field.kind, field.kind)
        if field.kind == "record":
            kind = self._record(f"R{field.number}", field.fields)
        elif field.kind == "enum":
            kind = {"type": "enum", "name": f"E{field.number}", "symbols": WORDS}
        default: Any = self.DEFAULTS.get(field.kind, 1)
        if field.is_list:
            kind = {"type": "array", "items": kind}
            default = []
        if field.is_optional:
            kind = ["null", *(kind if isinstance(kind, list) else [kind])]
            default = None
        aliases = (
            [field.name[:end] for end in range(len(field.alias), len(field.name))]
            if field.alias
            else []
        )
        has_default = field.kind != "record" or field.is_optional
        return {"name": field.name, "type": kind, "aliases": aliases} | (
            {"default": default} if has_default else {}
        )


class Protobuf(Dialect):
    SUFFIX = "proto"
    CHANGES = (*Dialect.CHANGES, "repeat")
    VARINTS = ("int32", "int64", "uint32", "uint64", "bool", "enum")
    SUCCESSORS: ClassVar = {
        **dict.fromkeys(VARINTS, VARINTS),
        **{
            "sint32": ("sint64",),
            "fixed64": ("sfixed64",),
            "string": ("bytes",),
            "bytes": ("string",),
            "float": (),
            "double": (),
        },
    }

    def word(self, kind: str, word: str) -> str:
        return {"A": "QQ==", "B": "Qg==", "C": "Qw=="}[word] if kind == "bytes" else word

    def default(self, field: Field) -> Any:
        if field.is_list:
            return []
        if field.is_optional or field.kind == "record":
            return None
        return "" if field.kind in ("string", "bytes") else 0

    def text(self, fields: Fields) -> str:
        return (
            f'syntax = "proto3"; {self._message("Row", fields)} enum Word {{ A = 0; B = 1; C = 2; '
            f"}}"
        )

    def _message(self, name: str, fields: Fields) -> str:
        parts = [
            self._message(f"R{field.number}", field.fields)
            for field in fields
            if field.kind == "record"
        ]
        for field in fields:
            label = "repeated" if field.is_list else "optional" * field.is_optional
            kind = {"record": f"R{field.number}", "enum": "Word"}.get(field.kind, field.kind)
            parts.append(f"{label} {kind} {field.name} = {field.number};")
        return f"message {name} {{ {' '.join(parts)} }}"


class JsonSchema(Dialect):
    SUFFIX = "json"
    CHANGES = ("add", "retype", "retype", "optional", "reorder")
    SUCCESSORS: ClassVar = {
        "long": ("double",),
        "double": (),
        "string": (),
        "enum": ("string",),
        "bool": (),
    }
    TYPES: ClassVar = {"long": "integer", "double": "number", "bool": "boolean", "enum": "string"}

    def text(self, fields: Fields) -> str:
        return json.dumps(self._object(fields))

    def _object(self, fields: Fields) -> dict[str, Any]:
        return {
            "type": "object",
            "properties": {field.name: self._property(field) for field in fields},
            "additionalProperties": False,
        }

    def _property(self, field: Field) -> dict[str, Any]:
        kind = (
            self._object(field.fields)
            if field.kind == "record"
            else {"type": self.TYPES.get(field.kind, field.kind)}
        )
        if field.kind == "enum":
            kind["enum"] = WORDS
        if field.is_list:
            kind = {"type": "array", "items": kind}
        return {"oneOf": [{"type": "null"}, kind]} if field.is_optional else kind


def meaning_of(cell: Any) -> Any:
    """Return the number that a simple value of a table stands for."""
    if isinstance(cell, datetime):
        return (cell - EPOCH) // timedelta(milliseconds=1)
    if isinstance(cell, bytes):
        cell = cell.decode()
    return WORDS.index(cell) if cell in WORDS else cell
