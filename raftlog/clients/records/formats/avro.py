"""Avro from and to JSON. A schema for plain strings converts the text itself, without quotes."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from raftlog.clients.registry.formats.avro import Avro as AvroSchema

from .avro_alternative import AlternativeReader, may_differ, starts_with_length
from .avro_reader import Reader
from .avro_unions import Types
from .avro_writer import Writer
from .values import Cell, json_of, parsed, size_of, string_of, varint, varint_at, zigzag


class Avro:
    """One Avro schema, as a `Format` of the codec."""

    def __init__(self, schema: str, references: Mapping[str, str]) -> None:
        """Raises ValueError if the schema is not valid."""
        self.root = AvroSchema(schema, references, is_new=False).root
        self.types = Types()
        self.is_text = self.root.kind == "string"
        # For the schema "bytes", Confluent's serializers leave out the length that Avro would have.
        self.is_bytes = self.root.kind == "bytes"

    def to_json(self, data: bytes) -> bytes:
        return self._read(Reader, data)

    def to_alternative_json(self, data: bytes) -> bytes:
        """Return the value in the second form that filters match."""
        return self._read(AlternativeReader, data)

    @cached_property
    def has_alternative_json(self) -> bool:
        """False if `to_alternative_json` is always the same as `to_json`."""
        return may_differ(self.root, self.types)

    def may_have_length(self, data: bytes) -> bool:
        """True if an earlier release may have written these bytes with their length before them.

        The length is then read as a part of the value.
        """
        return self.is_bytes and starts_with_length(data)

    def _read(self, reader: type[Reader], data: bytes) -> bytes:
        if self.is_bytes:
            data = varint(zigzag(len(data))) + data
        value = reader(self.types, data).whole(self.root)
        return str(value).encode() if self.is_text else json_of(value)

    def from_json(self, text: bytes, *, is_exact: bool = False) -> bytes:
        value = string_of(text) if self.is_text else parsed(text)
        data = Writer(self.types, len(text), is_exact=is_exact).whole(self.root, value)
        if not self.is_bytes:
            return data
        _, after_length = varint_at(data, 0)
        return data[after_length:]

    def from_cells(self, cells: Mapping[str, Cell]) -> bytes:
        return Writer(self.types, size_of(cells)).whole(self.root, dict(cells))
