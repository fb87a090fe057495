"""PURE. The records of the topic `_schemas`, in Confluent's format.

Keys and values are JSON in one line, with their fields in a fixed order. A record replaces an older
one with the same key. A record without a value (a tombstone) deletes it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import UNSET, Struct, UnsetType

SCHEMA: Final = "SCHEMA"
CONFIG: Final = "CONFIG"
MODE: Final = "MODE"
# A soft deletion of all versions up to the one in the value.
DELETE_SUBJECT: Final = "DELETE_SUBJECT"
CLEAR_SUBJECT: Final = "CLEAR_SUBJECT"  # A permanent deletion of all versions.
CONTEXT: Final = "CONTEXT"
NOOP: Final = "NOOP"

# The magic byte of keys. It is 0 for all other types.
MAGIC: Final[Mapping[str, int]] = {SCHEMA: 1}
AVRO: Final = "AVRO"
NUMBER_MAX: Final = 2**31 - 1  # The highest id and version.


class Reference(Struct, frozen=True):
    """A version of another subject that a schema imports, and the name that it uses for it."""

    name: str
    subject: str
    version: int


class StoredSchema(Struct, frozen=True, rename="camel"):
    """One version of a subject. The fields are in the order in which Confluent writes them."""

    subject: str
    version: int
    id: int
    md5: str | UnsetType | None = UNSET
    schema_type: str | None = AVRO
    references: tuple[Reference, ...] | UnsetType | None = UNSET
    metadata: Any = UNSET
    rule_set: Any = UNSET
    schema: str = ""
    deleted: bool = False

    @property
    def kind(self) -> str:
        return self.schema_type or AVRO

    @property
    def needs(self) -> tuple[Reference, ...]:
        return self.references or ()


class Key(NamedTuple):
    """The key of a record. `subject` is None for the settings of all subjects."""

    kind: str
    subject: str | None = None
    version: int | None = None
    context: str | None = None


class _KeyFields(Struct):
    keytype: str
    subject: str | UnsetType | None = UNSET
    version: int | UnsetType | None = UNSET
    tenant: str | UnsetType = UNSET
    context: str | UnsetType | None = UNSET
    magic: int = 0


type Value = StoredSchema | dict[str, Any] | None

_KEY_DECODER: Final = msgspec.json.Decoder(_KeyFields)
_SCHEMA_DECODER: Final = msgspec.json.Decoder(StoredSchema)


def encode_key(key: Key) -> bytes:
    fields = _KeyFields(
        key.kind, key.subject or UNSET, key.version or UNSET, magic=MAGIC.get(key.kind, 0)
    )
    if key.kind == CONTEXT:
        fields.tenant = "default"
        fields.context = key.context
    return msgspec.json.encode(fields)


def encode_value(value: Value) -> bytes | None:
    return None if value is None else msgspec.json.encode(value)


def decode_key(data: bytes) -> Key:
    """Decode the key of a record. Raises ValueError if it is not a registry's key."""
    fields = _KEY_DECODER.decode(data)
    return Key(
        fields.keytype, fields.subject or None, fields.version or None, fields.context or None
    )


def decode_value(key: Key, data: bytes | None) -> Value:
    """Decode the value of a record, or return None for a tombstone. Raises ValueError."""
    if not data:  # Karapace deletes with an empty value.
        return None
    if key.kind == SCHEMA:
        return _SCHEMA_DECODER.decode(data)
    return msgspec.json.decode(data, type=dict[str, Any])
