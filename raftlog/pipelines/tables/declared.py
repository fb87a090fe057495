"""Converts the types that the user has declared to Arrow types, for `read`, SQL and the sink."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.schemas.codec import Schema, format_of
from raftlog.clients.records.schemas.declared_types import (
    FORMS,
    SUBJECT,
    ColumnType,
    Declaration,
    Place,
    parse_declaration,
    parse_place,
    parse_type,
)

from .columns import KEY, OF_RECORD
from .formats.places import Places, covers, parts_of, simple_types, type_at, with_type_at
from .formats.types import DECIMAL_DIGITS_MAX, JSON, NO_FIELDS, UNKNOWN, VALUE, Type, fields_of
from .origin import shape_of
from .query_uses import TableUses, name_in_query

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry

SIMPLE: Final = {
    "boolean": pa.bool_(),
    "long": pa.int64(),
    "double": pa.float64(),
    "string": pa.string(),
    "binary": pa.binary(),
    "date": pa.date32(),
    "json": JSON,
}
AS_GIVEN: Final = (
    types.is_integer,
    types.is_timestamp,
    types.is_time,
    types.is_duration,
    types.is_float32,
)


def as_option(declaration: str) -> str:
    _, _, arguments = shell_command("raftlog", "--types", declaration).partition(" ")
    return arguments


def as_option_for_topic(topic: str, declaration: str) -> str:
    """Return the option for a command that reads several topics."""
    return as_option(f"{topic}:{declaration}")


def as_job_key(declaration: str) -> str:
    text = exact_json.dumps(declaration).decode()  # This is a string of TOML, too.
    return f"{text} in `types` of the job's file, and `raftlog jobs reload`"


def as_argument(declaration: str) -> str:
    return f"types={declaration!r}"


def as_option_of_sql(declaration: str) -> str:
    return shell_command("raftlog", "sql", "--types", declaration)


def option_for_keys(option: Callable[[str], str]) -> Callable[[str], str]:
    """Adapt `option` to keys: their decoder calls its field `value`, but the user writes `_key`."""
    return lambda declaration: option(KEY + declaration.removeprefix(VALUE))


@dataclass(frozen=True)
class Wanted:
    """What the user has declared, before a file or a registry was read.

    `option` formats a declaration as the user would write it, for the advice in messages.
    """

    declaration: Declaration = field(default_factory=Declaration)
    option: Callable[[str], str] = as_option_of_sql
    arrow_columns: Mapping[Place, Type] = field(default_factory=dict)
    json_names: frozenset[str] = frozenset()  # A query uses the fields with these names as JSON.
    uses: TableUses = field(default_factory=TableUses)
    query: str = ""  # The SQL that reads the table.

    def resolve(self, find_registry: Callable[[], SchemaRegistry | None]) -> Declared:
        """Load the declared schema, and convert all types to Arrow. Raises ClientError."""
        columns = {place: arrow_type(kind) for place, kind in self.declaration.columns.items()}
        columns |= self.arrow_columns
        for place in columns:
            if place[0] in OF_RECORD and place[0] != KEY:
                raise InvalidArgument(
                    f"{place[0]} is a column of every topic; "
                    f"only {KEY} and the fields of values have declared types"
                )
        schema = self.declaration.schema(find_registry)
        fields = NO_FIELDS if schema is None else _fields_of(schema)
        return Declared(columns, schema, fields, self.json_names, self.uses)


@dataclass(frozen=True)
class Declared:
    """The declared types of a topic. The schema also decodes the values without a prefix."""

    columns: Mapping[Place, Type] = field(default_factory=dict)
    schema: Schema | None = None
    schema_fields: Type = NO_FIELDS
    json_names: frozenset[str] = frozenset()
    uses: TableUses = field(default_factory=TableUses)

    def of_values(self) -> Declared:
        return replace(
            self, columns={place: kind for place, kind in self.columns.items() if place[0] != KEY}
        )

    def of_keys(self) -> Declared:
        return Declared(
            {(VALUE, *place[1:]): kind for place, kind in self.columns.items() if place[0] == KEY}
        )

    @property
    def places(self) -> Places:
        of_schema = (place for place, kind in simple_types(self.schema_fields) if kind != UNKNOWN)
        return frozenset([*self.columns, *of_schema])

    @property
    def has_fields(self) -> bool:
        """True if the values can't be text or bytes."""
        return self.schema is not None or any(place != (VALUE,) for place in self.columns)

    def is_used_as_json(self, place: Place) -> bool:
        """True if a query takes this field for JSON, and no type is declared for it."""
        return name_in_query(place) in self.json_names and not covers(self.places, place)

    def over(self, fields: Type) -> Type:
        """Return these fields with the declared types. Those that they lack are added."""
        fields = _overlaid(fields, self.schema_fields)
        # Outer places come first, so that they do not overwrite the types of their inner fields.
        for place in sorted(self.columns, key=len):
            fields = with_type_at(fields, place, self.columns[place])
        return fields


def _overlaid(kind: Type, declared: Type) -> Type:
    if declared == UNKNOWN:
        return kind
    if declared.id != kind.id or not types.is_nested(declared):
        return declared
    if types.is_map(declared):
        kind = pa.map_(declared.key_type, kind.item_type)
    for step, part in parts_of(declared).items():
        kind = with_type_at(kind, (step,), _overlaid(type_at(kind, (step,)), part))
    return kind


def _fields_of(schema: Schema) -> Type:
    try:
        kind = shape_of(format_of(schema)).type
    except Mismatch as problem:
        raise InvalidArgument(f"the declared schema can't be used: {problem}") from None
    return kind if types.is_struct(kind) else pa.struct({VALUE: kind})


def arrow_type(kind: ColumnType) -> Type:
    if kind.item is not None:
        item = arrow_type(kind.item)
        return pa.list_(item) if kind.name == "list" else pa.map_(pa.string(), item)
    if kind.name == "decimal":
        return pa.decimal128(kind.precision, kind.scale)
    return pa.timestamp(kind.unit, "UTC") if kind.name == "timestamp" else SIMPLE[kind.name]


def wanted_in_python(given: Any) -> Wanted:
    """Parse the argument `types` of `raftlog.read`. Raises InvalidArgument."""
    texts = []
    columns: dict[Place, Type] = {}
    for each in given if isinstance(given, list | tuple) else [given]:
        if isinstance(each, str | os.PathLike):
            texts.append(each)
        elif isinstance(each, pa.Schema):
            columns |= {
                (column.name,): _supported(column.type)
                for column in each
                if column.name not in OF_RECORD
            }
        elif isinstance(each, Mapping) and all(isinstance(name, str) for name in each):
            columns |= {parse_place(name): _type_in_python(kind) for name, kind in each.items()}
        elif each is not None:
            raise InvalidArgument(
                f"types must be a dict of types by column, a pyarrow.Schema, or {FORMS}"
            )
    return Wanted(parse_declaration(texts), as_argument, columns)


def _type_in_python(kind: Any) -> Type:
    if isinstance(kind, pa.DataType):
        return _supported(kind)
    name = kind.__name__ if isinstance(kind, type) else str(kind)
    return arrow_type(parse_type(name))


def _supported(kind: Type) -> Type:
    """Return the column type for an Arrow type that the user gave. Raises InvalidArgument."""
    if types.is_struct(kind):
        return pa.struct({name: _supported(each) for name, each in fields_of(kind).items()})
    if types.is_map(kind):
        return pa.map_(_supported(kind.key_type), _supported(kind.item_type))
    if types.is_list(kind) or types.is_large_list(kind):
        return pa.list_(_supported(kind.value_type))
    if kind in (pa.large_string(), pa.string_view()):
        return pa.string()
    is_decimal = types.is_decimal128(kind) and 0 <= kind.scale <= DECIMAL_DIGITS_MAX
    if is_decimal or kind in SIMPLE.values() or any(test(kind) for test in AS_GIVEN):
        return kind
    raise InvalidArgument(f"a column can't be declared with the type {kind}")


def wanted_by_topic(
    texts: Sequence[str], *, read: Sequence[str], topics: Sequence[str]
) -> dict[str, Wanted]:
    """Group the values of --types by the topics that a query reads.

    A value that begins with `TOPIC:` is for that topic. Raises InvalidArgument.
    """
    by_topic: dict[str, list[str]] = {topic: [] for topic in read}
    for text in texts:
        topic, colon, rest = text.partition(":")
        is_subject = text.startswith(SUBJECT) and "=" not in rest
        if colon and topic in topics and not is_subject:
            by_topic.setdefault(topic, []).append(rest.strip())
        elif colon and "=" in rest and not {'"', "="} & set(topic):
            raise InvalidArgument(f"types are declared for the topic {topic}, which does not exist")
        elif len(read) > 1:
            raise InvalidArgument(
                f"the query reads several topics, so name one: {as_option_for_topic(read[0], text)}"
            )
        elif read:
            by_topic[read[0]].append(text)

    def option_for(topic: str) -> Callable[[str], str]:
        return as_option if len(read) == 1 else partial(as_option_for_topic, topic)

    return {topic: Wanted(parse_declaration(by_topic[topic]), option_for(topic)) for topic in read}
