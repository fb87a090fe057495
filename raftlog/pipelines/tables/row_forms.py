"""The other encodings to try if a row does not fit its schema as it is.

These are the row without its absent fields, and the row in an older version of the schema.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.codec import Part, SchemaId, Unconvertible

from .absent_fields import Cell, as_absent, with_defaults, without_later_fields
from .origin import kind_of
from .targets import Target, Texts

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry


class Version(NamedTuple):
    id: SchemaId
    schema: Any
    target: Target


@dataclass
class Versions:
    """The schemas for the keys or the values of a topic.

    `is_from_topic` means that the table was read from a topic. There, a null may stand for a field
    that the record's schema version did not have. In other tables, a null is a real value. It may
    then be left out only for JSON Schema, whose optional fields need not allow null.
    """

    registry: SchemaRegistry
    topic: str
    part: Part
    chosen_id: SchemaId
    is_from_topic: bool
    may_be_older: bool  # False if the user has named the schema.

    @cached_property
    def chosen(self) -> Version:
        return self._version(self.chosen_id)

    @cached_property
    def older(self) -> list[Version]:
        """The other versions that may be used, the newest first. Raises ClientError."""
        if not (self.is_from_topic and self.may_be_older):
            return []
        found = []
        for schema_id in self.registry.versions(self.topic, self.part):
            if schema_id != self.chosen_id:
                with suppress(Unconvertible):
                    found.append(self._version(schema_id))
        return found

    @property
    def has_other_forms(self) -> bool:
        return self.is_from_topic or kind_of(self.chosen.schema) == "JsonSchema"

    def _version(self, schema_id: SchemaId) -> Version:
        schema = self.registry.codec.format(schema_id)
        return Version(schema_id, schema, Target.of(schema))


class RowForms:
    """The keys or the values of one batch.

    They are converted for another version only when a row needs it.
    """

    def __init__(self, versions: Versions | None, convert: Callable[[Target], Texts]) -> None:
        """Convert the batch for the chosen version. Raises InvalidArgument."""
        self._versions = versions
        self._convert = convert
        self.texts = convert(Target() if versions is None else versions.chosen.target)
        self._older_texts: dict[SchemaId, Texts | None] = {}

    def others(self, row: int) -> Iterator[tuple[SchemaId, bytes]]:
        """Yield other forms of a row with their schemas. The first one that fits is sent.

        Each means the same as the row, except the last, which has Avro's defaults in place of
        nulls. Raises ClientError.
        """
        versions = self._versions
        if versions is None or not versions.has_other_forms:
            return
        chosen = versions.chosen
        yield from _forms(chosen, self.texts, row)
        for version in versions.older:
            texts = self._texts_for(version)
            if texts is None:
                continue
            yield from _forms(version, texts, row)
            text = texts.rows[row]
            if _has_avro_fields(chosen) and _has_avro_fields(version) and text is not None:
                cell = Cell(text, texts.type)
                yield version.id, without_later_fields(cell, version.schema, chosen.schema)
        # This comes last, because the row would be read with the default in place of its null.
        text = self.texts.rows[row]
        if _has_avro_fields(chosen) and text is not None:
            yield chosen.id, with_defaults(Cell(text, self.texts.type), chosen.schema)

    def _texts_for(self, version: Version) -> Texts | None:
        if version.id not in self._older_texts:
            try:
                self._older_texts[version.id] = self._convert(version.target)
            except InvalidArgument:
                self._older_texts[version.id] = None
        return self._older_texts[version.id]


def _has_avro_fields(version: Version) -> bool:
    return version.target.is_avro and not version.target.is_bare


def _forms(version: Version, texts: Texts, row: int) -> Iterator[tuple[SchemaId, bytes]]:
    text = texts.rows[row]
    if text is None:
        return
    if version.target.is_bare:
        yield version.id, text
        return
    for form in as_absent(Cell(text, texts.type), version.schema):
        yield version.id, form
