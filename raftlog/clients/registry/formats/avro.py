"""PURE. Avro schemas.

The canonical text is the one that Avro for Java writes, so that all registries recognize the same
schema.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Container, Mapping
from typing import Any, Final

import msgspec

from raftlog.clients.registry.formats import ParsedSchema
from raftlog.clients.registry.formats.avro_changes import problems
from raftlog.clients.registry.formats.avro_types import (
    BITS,
    CONTAINERS,
    FLOATS,
    PRIMITIVES,
    AvroField,
    AvroType,
    TypeReader,
    check_defaults,
)
from raftlog.clients.registry.formats.limits import (
    JsonReader,
    Work,
    checked_size,
    refusing_deep_nesting,
)

FIELD: Final = ("name", "type", "doc", "default", "order", "aliases")
# The first properties in the normalized form.
LOGICAL: Final = ("logicalType", "precision", "scale")
# Matches a comment, or a string (group 1). Strings are matched so that `//` inside them is kept.
COMMENT: Final = re.compile(r'("(?:[^"\\]++|\\.)*+"?)|//[^\n]*|/\*.*?(?:\*/|\Z)', re.DOTALL)
RESOLVED: Final = "resolved"


class Avro:
    """A parsed Avro schema.

    `root` is its type. `types` has all named types by full name, including those of the references.
    """

    @refusing_deep_nesting()
    def __init__(self, text: str, references: Mapping[str, str], *, is_new: bool = True) -> None:
        """Raises ValueError. Names and defaults are checked only if the schema `is_new`."""
        self._size_bytes = checked_size(text, references)
        source = JsonReader(is_new=is_new)
        reader = TypeReader()
        for needed in references.values():
            reader.read(_json_of(needed, source), is_strict=False)
        self._referred = frozenset(reader.types)
        self.root = reader.read(_json_of(text, source), is_strict=is_new)
        self.types = reader.types
        self.extra_bytes = reader.names_bytes
        for again in reader.repeated:
            if _outline(again) != _outline(self.types[again.name]):
                raise ValueError(f"the type {again.name} is defined twice, in different ways")
        if is_new:
            work = Work("checking the defaults", self._size_bytes)
            for name, kind in self.types.items():
                if name not in self._referred:
                    check_defaults(kind, work)
        self.text = _compact(_Writer(self._referred).type(self.root, ""))
        self._fingerprint = b""

    @refusing_deep_nesting()
    def normalized(self) -> str:
        """Return the text with properties and aliases in the order of their names."""
        return _compact(_Writer(self._referred, normalize=True).type(self.root, ""))

    @refusing_deep_nesting()
    def fingerprint(self) -> bytes:
        """Return a digest that ignores the order of properties.

        It is also the same whether a type is defined inline or in a reference.
        """
        if not self._fingerprint:
            writer = _Writer(self.types, normalize=True)
            digest = hashlib.sha256(msgspec.json.encode(writer.type(self.root, "")))
            seen = {self.root}
            waiting = [self.root]
            while waiting:
                kind = waiting.pop()
                if kind.name:
                    digest.update(msgspec.json.encode(writer.definition(kind, "")))
                for inner in kind.inner():
                    if inner not in seen:
                        seen.add(inner)
                        waiting.append(inner)
            self._fingerprint = digest.digest()
        return self._fingerprint

    def problems_reading(self, older: ParsedSchema) -> list[str]:
        assert isinstance(older, Avro)
        return problems(
            reader=self.root,
            writer=older.root,
            work=Work("the comparison", self._size_bytes + older._size_bytes),
        )

    @refusing_deep_nesting()
    def formatted(self, name: str) -> str:
        return _compact(_Writer(()).type(self.root, "")) if name == RESOLVED else self.text


class _Writer:
    """Writes types as JSON in Java's order.

    A named type is defined where it is first used, unless it is `known`.
    """

    def __init__(self, known: Container[str], *, normalize: bool = False) -> None:
        self._known = known
        self._normalize = normalize
        self._written: set[str] = set()

    def type(self, kind: AvroType, space: str) -> Any:
        if kind.name:
            if kind.name in self._known or kind.name in self._written:
                is_local = kind.space == space and kind.short_name not in PRIMITIVES
                return kind.short_name if is_local else kind.name
            return self.definition(kind, space)
        if kind.kind == "union":
            return [self.type(branch, space) for branch in kind.branches]
        inner = (
            {CONTAINERS[kind.kind]: self.type(kind.items, space)} if kind.kind in CONTAINERS else {}
        )
        more = inner | self._properties(kind.properties) if kind.source else None
        return {"type": kind.kind, **more} if more else kind.kind

    def definition(self, kind: AvroType, space: str) -> dict[str, Any]:
        self._written.add(kind.name)
        source = kind.source
        inner = kind.space
        found: dict[str, Any] = {"type": source["type"], "name": kind.short_name}
        if inner != space:
            found["namespace"] = inner
        if source.get("doc") is not None and (source["doc"] or not self._normalize):
            found["doc"] = source["doc"]
        if kind.kind == "record":
            found["fields"] = []
            # A comprehension would take one more level of Python's stack.
            for field in kind.fields:
                found["fields"].append(self._field(field, self.type(field.type, inner)))
        elif kind.kind == "enum":
            found |= {
                name: source[name]
                for name in ("symbols", "default")
                if source.get(name) is not None
            }
        else:
            found["size"] = kind.size

        properties = self._properties(kind.properties)
        if not self._normalize and "default" in source:  # `null` counts as a property.
            properties = {
                name: value
                for name, value in source.items()
                if name in properties or name == "default"
            }
        aliases = source.get("aliases")
        if self._normalize:
            aliases = [_relative_alias(alias, inner) for alias in sorted(set(kind.aliases))]
        return found | properties | ({"aliases": aliases} if aliases else {})

    def _field(self, field: AvroField, kind: Any) -> dict[str, Any]:
        source = field.source
        found = {"name": field.name, "type": kind}
        if source.get("doc") is not None:
            found["doc"] = source["doc"]
        if field.has_default:
            found["default"] = self._default(field)
        if source.get("order") is not None and source["order"].lower() != "ascending":
            found["order"] = source["order"].lower()
        aliases = (sorted(set(field.aliases)) or None) if self._normalize else source.get("aliases")
        if aliases is not None:
            found["aliases"] = aliases
        return found | self._properties(
            {name: value for name, value in source.items() if name not in FIELD}
        )

    def _default(self, field: AvroField) -> Any:
        value = field.default
        if not self._normalize:
            return value
        is_whole = (
            field.type.kind in FLOATS and type(value) is int and value.bit_length() <= BITS["long"]
        )
        return float(value) if is_whole else _sorted(value)

    def _properties(self, properties: dict[str, Any]) -> dict[str, Any]:
        if not self._normalize or not properties:
            return properties
        first = LOGICAL if properties.get("logicalType") == "decimal" else LOGICAL[:1]
        return {
            name: _sorted(properties[name])
            for name in (*first, *sorted(properties))
            if name in properties
        }


def _relative_alias(alias: str, space: str) -> str:
    """Return the full name of an alias as it is written inside the namespace `space`."""
    alias_space, _, short_name = alias.rpartition(".")
    if alias_space == space:
        return short_name
    # A leading dot marks a name without a namespace.
    return alias if "." in alias else f".{alias}"


def _json_of(text: str, source: JsonReader) -> Any:
    try:
        return source.read(text)
    except json.JSONDecodeError:  # Avro for Java allows comments.
        return source.read(COMMENT.sub(lambda found: found[1] or " ", text))


def _outline(kind: AvroType) -> Any:
    """Return the parts that must be equal in two definitions of the same name."""

    def outline(one: AvroType) -> Any:
        return one.name or (one.kind, one.properties, [outline(inner) for inner in one.inner()])

    fields = [
        (field.name, outline(field.type), field.has_default, field.default) for field in kind.fields
    ]
    return kind.kind, kind.properties, kind.source.get("symbols"), kind.source.get("size"), fields


def _sorted(value: Any) -> Any:
    if isinstance(value, (dict, list)):
        return msgspec.Raw(msgspec.json.encode(value, order="sorted"))
    return value


def _compact(schema: Any) -> str:
    return msgspec.json.encode(schema).decode()
