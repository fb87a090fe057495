"""Random Avro, Protobuf and JSON schemas, and values for them.

Names and values repeat often, so that branches and messages look alike.
"""

from __future__ import annotations

import json
import math
import struct
from random import Random
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

NAMES: Final = ("a", "b", "int", "string", "R1", "value")
TEXTS: Final = (
    "",
    "a",
    "ab",
    "7",
    "A",
    "int",
    "map",
    "null",
    "R1",
    "NaN",
    "2026-01-31",
    "1.50",
    "é\0\n",
    "\U0001f600",
    "@unknown",
    "@type",
)
DOUBLES: Final = (
    0.0,
    -0.0,
    0.1,
    7.0,
    2.0**-44,
    2.0**63,
    1e23,
    5e-324,
    1.7976931348623157e308,
    math.inf,
    -math.inf,
    math.nan,
)
PRIMITIVES: Final = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
LOGICAL: Final = {
    "int": ("date", "time-millis"),
    "long": (
        "time-micros",
        "timestamp-millis",
        "timestamp-micros",
        "timestamp-nanos",
        "local-timestamp-millis",
        "local-timestamp-micros",
    ),
    "string": ("uuid", "unheard-of"),
    "bytes": ("decimal",),
}


def integer(rng: Random, bits: int, *, is_signed: bool = True) -> int:
    least, end = (-(2 ** (bits - 1)), 2 ** (bits - 1)) if is_signed else (0, 2**bits)
    return rng.choice(
        (
            0,
            7,
            least,
            end - 1,
            rng.randrange(least, end),
            rng.randrange(least, end) >> rng.randrange(bits),
        )
    )


def fraction(rng: Random, *, is_single: bool) -> float:
    found = (
        struct.unpack("<f", rng.randbytes(4))[0]
        if is_single
        else struct.unpack("<d", rng.randbytes(8))[0]
    )
    usual = [each for each in DOUBLES if not is_single or not 1e38 < each < math.inf]
    return rng.choice(
        (math.nan if math.isnan(found) else found, rng.choice(usual), float(rng.randrange(2**40)))
    )


class AvroSchema:
    """A random Avro schema, and values for it.

    Values have the form that fastavro takes, with the stored form of logical types and the name of
    each branch. Avro allows a `fixed_size_min` of 0, but fastavro refuses such a schema.
    """

    def __init__(self, rng: Random, *, fixed_size_min: int = 1) -> None:
        self._rng = rng
        self._fixed_size_min = fixed_size_min
        self._named: dict[str, Any] = {}
        self.schema = self._union(0) if rng.random() < 0.3 else self._record(0)
        self.text = json.dumps(self.schema)
        # fastavro refuses to write a `uuid` string that is not a UUID, but other writers do not.
        self.text_for_fastavro = self.text.replace(', "logicalType": "uuid"', "")

    def _type(self, depth: int) -> Any:
        kind = self._rng.choice(
            (
                "simple",
                "simple",
                "enum",
                "fixed",
                *(("record", "record", "array", "map", "union", "union") * (depth < 4)),
            )
        )
        if kind in ("record", "union"):
            return self._record(depth) if kind == "record" else self._union(depth)
        if kind in ("array", "map"):
            return {"type": kind, "items" if kind == "array" else "values": self._type(depth + 1)}
        if kind == "enum":
            return self._define(
                {"type": kind, "symbols": self._rng.sample(("A", "a", "ab", "int", "NaN"), 2)}
            )
        if kind == "fixed":
            decimal = {
                "size": 17,
                "logicalType": "decimal",
                "precision": 38,
                "scale": self._rng.choice((0, 2, 38)),
            }
            shortest = {"size": self._fixed_size_min}
            duration = {"size": 12, "logicalType": "duration"}
            details = self._rng.choice(({"size": 2}, shortest, duration, decimal))
            return self._define({"type": kind} | details)
        kind = self._rng.choice(PRIMITIVES)
        if kind not in LOGICAL or self._rng.random() < 0.5:
            return kind
        more = {"precision": 38, "scale": self._rng.choice((0, 2, 20))} if kind == "bytes" else {}
        return {"type": kind, "logicalType": self._rng.choice(LOGICAL[kind]), **more}

    def _define(self, schema: dict[str, Any]) -> dict[str, Any]:
        schema["name"] = f"R{len(self._named)}"
        self._named[schema["name"]] = schema
        return schema

    def _record(self, depth: int) -> dict[str, Any]:
        record = self._define({"type": "record"})
        names = (
            NAMES[:1]
            if self._rng.random() < 0.4
            else self._rng.sample(NAMES, self._rng.randrange(5))
        )
        record["fields"] = [
            {
                "name": name,
                "type": ["null", record["name"]]
                if self._rng.random() < 0.1
                else self._type(depth + 1),
            }
            for name in names
        ]
        return record

    def _union(self, depth: int) -> list[Any]:
        branches: dict[str, Any] = {}
        for _ in range(self._rng.randint(1, 7)):
            known = len(self._named)
            branch = self._type(depth + 1)
            if not isinstance(branch, list) and self._name_of(branch) not in branches:
                branches[self._name_of(branch)] = branch
            else:
                self._named = dict(list(self._named.items())[:known])
        return list(branches.values()) or ["null"]

    def _name_of(self, schema: Any) -> str:
        return schema if isinstance(schema, str) else schema.get("name", schema["type"])

    def value(self, schema: Any = None, depth: int = 0) -> Any:
        rng = self._rng
        schema = self.schema if schema is None else schema
        if isinstance(schema, list):
            branch = "null" if depth > 6 and "null" in schema else rng.choice(schema)
            return self._name_of(branch), self.value(branch, depth)
        schema = self._named.get(schema, {"type": schema}) if isinstance(schema, str) else schema
        if schema.get("logicalType") == "decimal":
            number = rng.choice((0, -128, 150, 10**38 - 1, 1 - 10**38, integer(rng, 120)))
            return number.to_bytes(
                schema.get("size") or (number if number >= 0 else ~number).bit_length() // 8 + 1,
                signed=True,
            )
        match schema["type"]:
            case "record":
                return {
                    field["name"]: self.value(field["type"], depth + 1)
                    for field in schema["fields"]
                }
            case "array":
                return [self.value(schema["items"], depth + 1) for _ in range(rng.randrange(3))]
            case "map":
                return {
                    rng.choice(NAMES + TEXTS): self.value(schema["values"], depth + 1)
                    for _ in range(rng.randrange(3))
                }
            case "enum":
                return rng.choice(schema["symbols"])
            case "fixed":
                return (
                    b"ab"
                    if schema["size"] == 2 and rng.random() < 0.5
                    else rng.randbytes(schema["size"])
                )
            case "int" | "long":
                return integer(rng, 32 if schema["type"] == "int" else 64)
            case "float" | "double":
                return fraction(rng, is_single=schema["type"] == "float")
        text = rng.choice(TEXTS)
        return {
            "null": None,
            "boolean": rng.random() < 0.5,
            "string": text,
            "bytes": text.encode(),
        }[schema["type"]]


SCALARS: Final = (
    "bool",
    "string",
    *(f"{kind}{bits}" for kind in ("int", "uint", "sint", "fixed", "sfixed") for bits in (32, 64)),
)
WELL_KNOWN: Final = (
    "Timestamp",
    "Duration",
    "FieldMask",
    "Struct",
    "Value",
    "ListValue",
    "Any",
    "Empty",
    "NullValue",
    "Int64Value",
    "FloatValue",
)
IMPORTS: Final = ("any", "duration", "empty", "field_mask", "struct", "timestamp", "wrappers")


def protobuf_schema(rng: Random) -> str:
    """Three messages with one in each, which may stand before or after the maps."""
    syntax = rng.choice(("proto2", "proto3"))
    plain = "optional " if syntax == "proto2" else ""
    types = (
        *SCALARS,
        "float",
        "double",
        "bytes",
        *("Color", "M0", "M1.Inner", "M2") * 2,
        *(f"google.protobuf.{name}" for name in WELL_KNOWN),
    )

    def message(name: str, *more: str) -> str:
        parts = list(more)
        for number, field in enumerate(
            rng.sample(("a", "b", "snake_case", "value", "c", "d"), rng.randrange(6)), 1
        ):
            kind = rng.choice(types)
            number = number * rng.choice((1, 1001))
            usual = f"{kind} {field} = {number};"
            forms = [
                plain + usual,
                plain + usual,
                f"optional {usual}",
                f"repeated {usual}",
                f"map<{rng.choice(SCALARS)}, {kind}> {field} = {number};",
            ]
            forms.append(f"oneof one_{field} {{ {usual} string other_{field} = {number + 100}; }}")
            forms += [f"repeated group G{field} = {number} {{ optional {usual} }}"] * (
                syntax == "proto2"
            )
            parts.append(rng.choice(forms))
        rng.shuffle(parts)
        return f"message {name} {{ {' '.join(parts)} }}"

    imports = "".join(f'import "google/protobuf/{name}.proto"; ' for name in IMPORTS)
    messages = "\n".join(message(f"M{index}", message("Inner")) for index in range(3))
    return (
        f'syntax = "{syntax}"; package shop; {imports}\n'
        f"enum Color {{ RED = 0; BLUE = 1; DARK = -1; }}\n{messages}"
    )


def fill(rng: Random, message: Any, depth: int = 0) -> Any:
    """Give a Protobuf message random values."""
    descriptor = message.DESCRIPTOR
    if descriptor.full_name == "google.protobuf.Any":
        inner = descriptor.file.pool.FindMessageTypeByName(
            rng.choice(("shop.M2", "google.protobuf.Duration", "google.protobuf.Value"))
        )
        message.type_url = (
            f"type.googleapis.com/{rng.choice((inner.full_name, inner.full_name, 'other.Type'))}"
        )
        message.value = (
            fill(rng, GetMessageClass(inner)(), 3).SerializeToString() if depth < 3 else b""
        )
        return message
    for field in descriptor.fields:
        if rng.random() < 0.3 or (field.message_type is not None and depth > 3):
            continue
        held = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            key, value = field.message_type.fields
            for each in {
                _scalar(rng, key): None for _ in range(rng.randrange(2 if depth > 2 else 3))
            }:
                if value.message_type is None:
                    held[each] = _scalar(rng, value)
                else:
                    fill(rng, held[each], depth + 1)
        elif field.is_repeated:
            for _ in range(rng.randrange(3)):
                held.append(_scalar(rng, field)) if field.message_type is None else fill(
                    rng, held.add(), depth + 1
                )
        elif field.message_type is None:
            setattr(message, field.name, _scalar(rng, field))
        else:
            held.SetInParent()
            fill(rng, held, depth + 1)
    return message


def _scalar(rng: Random, field: Any) -> Any:
    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_STRING:
            return (
                rng.choice(TEXTS).encode()
                if field.type == FieldDescriptor.TYPE_BYTES
                else rng.choice(TEXTS)
            )
        case FieldDescriptor.CPPTYPE_BOOL:
            return rng.random() < 0.5
        case FieldDescriptor.CPPTYPE_ENUM:
            is_open = not field.enum_type.is_closed and field.file.package != "shop"
            return rng.choice([*field.enum_type.values_by_number, *[9] * is_open])
        case FieldDescriptor.CPPTYPE_FLOAT | FieldDescriptor.CPPTYPE_DOUBLE:
            return fraction(rng, is_single=field.cpp_type == FieldDescriptor.CPPTYPE_FLOAT)
        case FieldDescriptor.CPPTYPE_INT32 | FieldDescriptor.CPPTYPE_UINT32:
            return integer(rng, 32, is_signed=field.cpp_type == FieldDescriptor.CPPTYPE_INT32)
    return integer(rng, 64, is_signed=field.cpp_type == FieldDescriptor.CPPTYPE_INT64)


def json_schema(rng: Random, depth: int = 0) -> dict[str, Any]:
    kind = rng.choice(
        (
            "null",
            "boolean",
            "integer",
            "number",
            "string",
            *(("object", "object", "array", "anyOf") * (depth < 3)),
        )
    )
    if kind == "anyOf":
        return {kind: [json_schema(rng, depth + 1) for _ in range(3)]}
    if kind == "object":
        properties = {name: json_schema(rng, depth + 1) for name in rng.sample(NAMES, 3)}
        return {
            "type": kind,
            "properties": properties,
            "required": list(properties),
            "additionalProperties": False,
        }
    return (
        {"type": kind, "items": json_schema(rng, depth + 1)} if kind == "array" else {"type": kind}
    )


def json_value(rng: Random, schema: dict[str, Any]) -> Any:
    match schema.get("type"):
        case None:
            return json_value(rng, rng.choice(schema["anyOf"]))
        case "object":
            return {name: json_value(rng, each) for name, each in schema["properties"].items()}
        case "array":
            return [json_value(rng, schema["items"]) for _ in range(rng.randrange(3))]
        case "number":
            return found if math.isfinite(found := fraction(rng, is_single=False)) else 1.5
    return {
        "null": None,
        "boolean": rng.random() < 0.5,
        "integer": integer(rng, 64),
        "string": rng.choice(TEXTS),
    }[schema["type"]]
