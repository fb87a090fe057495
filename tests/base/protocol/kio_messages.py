"""Random values for kio's messages, and the bytes that kio writes for them."""

from __future__ import annotations

import importlib
import io
import random
import uuid
from typing import Any

from kio.schema.errors import ErrorCode
from kio.serial import entity_reader, entity_writer

from raftlog.base.protocol.schemas import FieldSpec, MessageSchema, api_message

_INTEGERS = {"int8": 8, "int16": 16, "int32": 32, "int64": 64}
_CODES = tuple(ErrorCode)


def value_of(spec: FieldSpec, rng: random.Random) -> Any:
    """Return a random value for a field. Null, empty and default values are frequent."""
    if spec.tag is not None and rng.random() < 0.3:
        return spec.default
    if (
        spec.is_nullable
        and spec.kafka_type not in ("uuid", "datetime_i64")
        and spec.tag is None
        and rng.random() < 0.3
    ):
        return None
    if spec.is_array:
        return tuple(_one(spec, rng) for _ in range(rng.randrange(4)))
    return _one(spec, rng)


def _one(spec: FieldSpec, rng: random.Random) -> Any:
    if spec.struct is not None:
        return message(spec.struct, rng)
    kind = spec.kafka_type
    if kind in _INTEGERS:
        bits = _INTEGERS[kind] - 1
        return rng.choice((0, -1, 1, (1 << bits) - 1, -(1 << bits), rng.randrange(1 << bits)))
    if kind == "string":
        return "".join(rng.choice("aé→\U0001f600.-") for _ in range(rng.choice((0, 1, 5, 200))))
    if kind in ("bytes", "records"):
        return rng.randbytes(rng.choice((0, 1, 127, 128, 3000)))
    if kind == "uuid":
        return uuid.UUID(int=rng.choice((0, rng.getrandbits(128))))
    if kind == "datetime_i64":
        return rng.choice((-1 if spec.is_nullable else 0, 0, 1_700_000_000_123))
    return {
        "bool": lambda: rng.random() < 0.5,
        "error_code": lambda: rng.choice(_CODES),
        "timedelta_i32": lambda: rng.choice((-1, 0, 30_000, (1 << 31) - 1)),
        "timedelta_i64": lambda: rng.choice((-1, 0, 7 * 86_400_000)),
        "uint16": lambda: rng.randrange(1 << 16),
        "float64": lambda: rng.choice((0.0, -1.5, 1e300)),
    }[kind]()


def message(schema: MessageSchema, rng: random.Random) -> dict[str, Any]:
    """Return values for all fields of a message or structure."""
    return {name: value_of(spec, rng) for name, spec in schema.specs.items()}


def imported(entity: type) -> type:
    """Return a schema as an ordinary import makes it."""
    return getattr(importlib.import_module(entity.__module__), entity.__name__)


def kio_bytes(api_key: int, version: int, body: bytes, *, is_request: bool) -> bytes:
    """Return `body` after kio has read and written it."""
    entity_type = imported(api_message(api_key, is_request).version(version).entity)
    entity, size = entity_reader(entity_type)(body, 0)
    assert size == len(body)
    out = io.BytesIO()
    entity_writer(entity_type)(out, entity)
    return out.getvalue()


def plain(value: Any) -> Any:
    """Return fields as nested dicts, to compare them with the generated values."""
    if hasattr(value, "__dict__") and not isinstance(value, ErrorCode | uuid.UUID):
        return {name: plain(item) for name, item in vars(value).items()}
    if isinstance(value, dict):
        return {name: plain(item) for name, item in value.items()}
    if isinstance(value, tuple):
        return tuple(plain(item) for item in value)
    return value
