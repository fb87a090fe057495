"""Debezium's envelope, and how a table's keys and envelopes become bytes. JSON is here, too."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from raftlog.clients.records.captured.values import CONVERTERS, Format, ValueType

from .pgoutput import Row

# In a key, Debezium escapes these differently from msgspec. The bytes choose the partition.
ESCAPED_BY_JAVA: Final = re.compile(r"\\\\|\\u[0-9a-f]{4}|[\U00010000-\U0010ffff]")
BACKSLASH: Final = ord("\\")


class Source(msgspec.Struct, gc=False):
    """Where and when a change happened. The names are Debezium's."""

    version: str
    connector: str
    name: str
    ts_ms: int
    snapshot: str
    db: str
    sequence: str
    ts_us: int
    ts_ns: int
    schema: str
    table: str
    txId: int | None
    lsn: int
    xmin: int | None = None
    origin: str | None = None
    origin_lsn: int | None = None


class Envelope(msgspec.Struct, gc=False):
    """One event. Its times say when it was captured."""

    before: Row | None
    after: Row | None
    source: Source
    transaction: None
    op: str
    ts_ms: int
    ts_us: int
    ts_ns: int


class Encoding(Protocol):
    """The format of one table with fixed columns."""

    fields: Mapping[str, str]  # The name that each column has in a row.
    truncation_key: bytes
    # Describes how keys are encoded. If it changes, a row's key may get other bytes, and so
    # another partition.
    key_form: str

    value: Callable[[Envelope], bytes]

    def key(self, row: Row) -> bytes | None: ...


class Encodings(Protocol):
    format: Format

    def of(self, topic: str, columns: Mapping[str, ValueType], key: Sequence[str]) -> Encoding:
        """Return the encoding of a table. Raises ClientError."""

    def fields_of(self, columns: Iterable[str]) -> Mapping[str, str]:
        """Return the name that each column has in a row."""

    def close(self) -> None: ...


class JsonEncodings:
    format: Format = "json"

    def of(self, topic: str, columns: Mapping[str, ValueType], key: Sequence[str]) -> Encoding:
        return _JsonEncoding(columns, key)

    def fields_of(self, columns: Iterable[str]) -> Mapping[str, str]:
        return {name: name for name in columns}

    def close(self) -> None:
        pass


class _JsonEncoding:
    truncation_key = b"{}"

    def __init__(self, columns: Mapping[str, ValueType], key: Sequence[str]) -> None:
        self.fields: Mapping[str, str] = {name: name for name in columns}
        self.key_form = ", ".join(f"{name} {_form_of(columns[name])}" for name in key)
        self._key = key
        self._encode = msgspec.json.Encoder().encode
        self.value: Callable[[Envelope], bytes] = self._encode

    def key(self, row: Row) -> bytes:
        key = self._encode({name: row[name] for name in self._key})
        if key.isascii() and BACKSLASH not in key:
            return key
        return ESCAPED_BY_JAVA.sub(_as_in_java, key.decode()).encode()


def _form_of(value_type: ValueType) -> str:
    """Return a name that is the same for types with the same JSON, such as integer and bigint."""
    convert = CONVERTERS.get(value_type.kind)
    if convert is int:
        return "integer"
    is_text = convert is None and value_type.kind != "bpchar"
    return "text" if is_text and value_type.delimiter is None else value_type.name


def _as_in_java(found: re.Match[str]) -> str:
    text = found[0]
    if text.startswith("\\"):
        return text[:2] + text[2:].upper()
    digits = text.encode("utf-16-be").hex().upper()
    return rf"\u{digits[:4]}\u{digits[4:]}"
