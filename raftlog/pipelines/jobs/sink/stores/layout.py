"""The layout of a table: its columns, and the types with which records are decoded for them.

The layout is stored in the table, so that every sink decodes records in the same way.

A sink reads all versions of the stored form. Version 1 lacks declared types, partitions,
`may_widen` and `rewrite_count`. Version 3 adds `changes`, and version 4 adds `origin` and
`held_as`. Version 5 adds the summaries of plain JSON, the types of schemas, and `keeps_bytes`. Only
a new table can have summaries. All others stay at version 4, which earlier releases read.
"""

from __future__ import annotations

import base64
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.codec import Part, Schema
from raftlog.clients.records.schemas.declared_types import Place as Place
from raftlog.pipelines.tables.changes.layout import ChangeLayout
from raftlog.pipelines.tables.columns import HEADERS, KEY
from raftlog.pipelines.tables.declared import Declared
from raftlog.pipelines.tables.formats.places import parts_of, type_at, with_fallback, with_type_at
from raftlog.pipelines.tables.formats.rule import Change, Field, Source, decide
from raftlog.pipelines.tables.formats.summary import Form, Summary
from raftlog.pipelines.tables.formats.types import (
    DECIMAL_DIGITS_MAX,
    FIELDS_MAX,
    JSON,
    MIXED,
    NESTED_FIELDS_MAX,
    NO_FIELDS,
    UNKNOWN,
    VALUE,
    Type,
    common_type,
    fields_of,
    finished,
)
from raftlog.pipelines.tables.lake_partitions import PartitionField
from raftlog.pipelines.tables.rows import texts_of
from raftlog.pipelines.tables.sampling import Survey

# The format version of everything that a sink stores in a table.
VERSION: Final = 5
VERSION_WITHOUT_SUMMARIES: Final = 4
# These errors mean that a column can't hold a value.
REFUSALS: Final = (ValueError, OverflowError, InvalidArgument)


class Fields(NamedTuple):
    """The reader's types for the keys or the values.

    A field is UNKNOWN, and has no column yet, until one record has a value for it.
    """

    type: Type = NO_FIELDS
    is_whole: bool = False  # True for text or bytes. The only field is then `value`.
    has_schemas: bool = False
    declared: tuple[Place, ...] = ()  # The user has chosen the types of these fields.
    schema: Schema | None = None  # The declared schema.
    # The values of plain JSON. If the table has this, its rows also keep their bytes where needed.
    summary: Summary | None = None
    # The fields of Avro and Protobuf, and those of JSON Schemas and of the header of types.
    of_schemas: Type = NO_FIELDS
    of_json_schemas: Type = NO_FIELDS

    @property
    def field(self) -> Field:
        """The model for the rule. Without a summary, each type stands for the least values."""
        declared = frozenset(self.declared)
        if self.summary is not None:
            return Field(self.type, self.summary, declared, self.of_schemas, self.of_json_schemas)
        of_schemas = self.type if self.has_schemas else NO_FIELDS
        return Field(self.type, Summary.of_type(self.type), declared, of_schemas)

    @property
    def is_structured(self) -> bool:
        """True if earlier records have decided that these are not text or bytes."""
        return not self.is_whole and self._replace(summary=None) != Fields()

    def is_guessed(self, place: Place, field: Field | None = None) -> bool:
        """A declared part also declares that there is an object or a list around it."""
        is_guessed = (field or self.field).source(place) == Source.GUESSED
        return is_guessed and not self._has_declared_part(place)

    def _has_declared_part(self, place: Place) -> bool:
        return any(each[: len(place)] == place for each in self.declared)

    def grown(
        self,
        survey: Survey,
        allows: Callable[[Change], bool],
        stored: Mapping[Place, Summary],
        *,
        joins_names: bool,
    ) -> tuple[Fields, list[Change]]:
        """Return these fields with the records of a survey, and the changes that were refused.

        `stored` summarises the columns that the layout's own summary does not cover.
        Raises ClientError.
        """
        if self.is_whole:
            return self, []
        found = survey.field()
        if (whole := survey.whole()) is not None:
            # The first key decides.
            return self if survey.is_empty else self._replace(type=whole, is_whole=True), []
        known = self.field
        for place, summary in stored.items():
            known = known._replace(summary=known.summary.with_at(place, summary))
        field = known._replace(
            schema=with_fallback(found.schema, known.schema),
            json_schema=with_fallback(found.json_schema, known.json_schema),
        )

        def may_change(change: Change) -> bool:
            is_open = self.is_guessed(change.place, field) or change.place in stored
            # The header of a query's results names JSON or text if its first guess was wrong.
            if change.takes_words and not (self.has_schemas or survey.has_schemas):
                is_open = not self._has_declared_part(change.place)
            return change.old == UNKNOWN or (is_open and allows(change))

        decision = decide(field, survey.summary, allows=may_change)
        kind = self.type
        for place, old, new in decision.widened:
            around = type_at(decision.field.type, place[:-1])
            if old != UNKNOWN:
                kind = with_type_at(kind, place, _grown(UNKNOWN, new))
            elif len(place) > 1 and _grown(UNKNOWN, around) == JSON:  # No struct has such names.
                change = Change(place[:-1], type_at(kind, place[:-1]), JSON)
                kind = with_type_at(kind, change.place, JSON) if may_change(change) else kind
        needed = decision.field.type
        for change in decision.refused:  # Their columns may still hold the wider types of schemas.
            needed = with_type_at(needed, change.place, change.new)

        grown = self._replace(type=kind, has_schemas=self.has_schemas or survey.has_schemas)
        grown = grown._with_new_fields(needed, survey.declared(), joins_names=joins_names)
        # A struct that must stay one forgets the records with too many names. They are bad.
        summary = decision.field.summary
        refused = list(decision.refused)
        for place in _irregular_structs(kind, summary):
            summary = summary.with_at(place, known.summary.at(place))
            refused.append(Change(place, type_at(kind, place), JSON))
        if self.summary is not None:
            grown = grown._replace(
                summary=summary,
                of_schemas=field.schema,
                of_json_schemas=field.json_schema,
            )
        return grown, refused

    def _with_new_fields(self, found: Type, of_schemas: Type, *, joins_names: bool) -> Fields:
        old = fields_of(self.type)
        new = fields_of(found)
        kind = pa.struct(
            {name: _grown(old.get(name, UNKNOWN), new.get(name, UNKNOWN)) for name in old | new}
        )
        kind = _with_only_places(
            kind, _admitted(self.type, kind, of_schemas, joins_names=joins_names)
        )
        # A declared type never changes with the records.
        for place in self.declared:
            kind = with_type_at(kind, place, type_at(self.type, place))
        return self._replace(type=kind)

    def declaring(self, declared: Declared) -> Fields:
        """Return these fields with declared types.

        Earlier declarations of other fields stay. Raises InvalidArgument.
        """
        if self.is_whole and declared.has_fields:
            raise InvalidArgument(
                "the table has text or bytes, and no fields; fill a new table with these types"
            )
        found = fields_of(declared.over(self.type))
        kind = pa.struct(
            {
                name: each if each == type_at(self.type, (name,)) else _grown(UNKNOWN, each)
                for name, each in found.items()
            }
        )
        places = {
            place for place in (*self.declared, *declared.places) if type_at(kind, place) != UNKNOWN
        }
        return self._replace(
            type=kind, declared=tuple(sorted(places)), schema=declared.schema or self.schema
        )

    def in_text_column(self) -> Fields:
        """Return these first fields of keys, adapted to an existing key column of strings."""
        if self == Fields() or column_type(self.type[0].type) == pa.string():
            return self
        return TEXT_KEYS if self.is_whole else self._replace(type=pa.struct({VALUE: MIXED}))


TEXT_KEYS: Final = Fields(pa.struct({VALUE: pa.string()}), is_whole=True)


class Provenance(msgspec.Struct, frozen=True):
    """What a copy keeps of its source's definition. It names columns by their fields.

    It is stored as a JSON object, so that later releases can add fields.
    """

    snapshot: int | None = None  # The number of the snapshot that its rows come from.
    numbers: dict[str, int] = {}  # The number of each column in the source.
    key: tuple[str, ...] = ()
    required: tuple[str, ...] = ()  # The columns that are NOT NULL in the source.
    is_partial: bool = False  # True if the topic had lost the start of that snapshot.
    renamed_fields: dict[str, str] = {}  # See `Definition`.


class FirstCopy(NamedTuple):
    """Where a compacted topic ended when its table was created. See ../../missed_events.py."""

    topic_id: str
    ends: tuple[int, ...]


class Layout(NamedTuple):
    """The fields of a table's keys and values, and its partitioning.

    A table of bad records has the empty layout, and no other table does. `keys` is empty until a
    record has a key.
    """

    keys: Fields = Fields()
    values: Fields = Fields()
    # True if the sink may change types automatically. False for a table that began with version 1.
    may_widen: bool = False
    partition_by: tuple[PartitionField, ...] = ()
    rewrite_count: int = 0  # The number of rewrites that have changed types or names.
    changes: ChangeLayout | None = None  # A table of changes has this instead of keys and values.
    origin: Provenance | None = None  # Only a copy that has followed a definition has it.
    first_copy: FirstCopy | None = None  # Only a table that appends has it.

    def fields_of(self, part: Part) -> Fields:
        return self.keys if part == "key" else self.values

    @property
    def keeps_bytes(self) -> bool:
        """True if the table has the column RAW_VALUE."""
        if self.changes is not None:
            return self.changes.keeps_bytes
        values = self.values
        has_json = values.summary is not None and bool(values.summary.fields)
        return has_json and not values.is_whole

    def has_columns_of(self, other: Layout) -> bool:
        """True if the two differ at most in their summaries."""

        def bare(layout: Layout) -> object:
            changes = layout.changes and layout.changes._replace(summaries=None)
            values = layout.values._replace(summary=None)
            return layout._replace(values=values, changes=changes), layout.keeps_bytes

        return bare(self) == bare(other)

    def rewritten(self) -> Layout:
        return self._replace(rewrite_count=self.rewrite_count + 1)

    def with_fields(self, part: Part, fields: Fields) -> Layout:
        return self._replace(keys=fields) if part == "key" else self._replace(values=fields)

    @property
    def key_type(self) -> Type:
        return type_at(self.keys.type, (VALUE,))

    def declaring(self, declared: Declared) -> Layout:
        """Return this layout with the declared types of keys and values. Raises InvalidArgument."""
        keys = self.keys
        if declared.of_keys().columns:
            keys = (TEXT_KEYS if keys == Fields() else keys).declaring(declared.of_keys())
        return self._replace(keys=keys, values=self.values.declaring(declared.of_values()))

    def text(self) -> str:
        """Return the text for a property of the table. The types are in Arrow's IPC format."""
        summaries = self.changes.summaries if self.changes else None
        has_summaries = summaries is not None or self.values.summary is not None
        found = {
            "version": VERSION if has_summaries else VERSION_WITHOUT_SUMMARIES,
            **self._asdict(),
            "keys": _stored_fields(self.keys),
            "values": _stored_fields(self.values),
            "origin": msgspec.to_builtins(self.origin),
        }
        del found["changes"]  # `parse` refuses a null here, also that of the last release.
        if self.first_copy is None:
            del found["first_copy"]
        if self.changes is not None:
            found["changes"] = self.changes[: ChangeLayout._fields.index("summaries")]
        if summaries is not None:
            found["summaries"] = {field: each.to_json() for field, each in summaries.items()}
            found["keeps_bytes"] = self.keeps_bytes
        return json.dumps(found)

    @classmethod
    def parse(cls, text: str) -> Layout:
        """Parse the result of `text`. Raises ValueError."""
        found = json.loads(text)
        if found["version"] not in range(1, VERSION + 1):
            raise ValueError("a newer version of raftlog has written it")
        return cls(
            _parse_fields(found["keys"]),
            _parse_fields(found["values"]),
            found.get("may_widen", False),
            tuple(PartitionField(*field) for field in found.get("partition_by", ())),
            found.get("rewrite_count", 0),
            _parse_changes(found) if "changes" in found else None,
            msgspec.convert(found.get("origin"), Provenance | None),
            msgspec.convert(found.get("first_copy"), FirstCopy | None),
        )


def _stored_fields(fields: Fields) -> dict[str, Any]:
    found = {
        "type": _text_of(fields.type),
        "is_whole": fields.is_whole,
        "has_schemas": fields.has_schemas,
        "declared": fields.declared,
        "schema": fields.schema,
    }
    if fields.summary is None:
        return found
    return found | {
        "summary": fields.summary.to_json(),
        "of_schemas": _text_of(fields.of_schemas),
        "of_json_schemas": _text_of(fields.of_json_schemas),
    }


def _parse_fields(found: dict[str, Any]) -> Fields:
    declared = tuple(map(tuple, found.get("declared", ())))
    schema = Schema(*found["schema"]) if found.get("schema") else None
    fields = Fields(
        _type_of(found["type"]), found["is_whole"], found["has_schemas"], declared, schema
    )
    if "summary" not in found:
        return fields
    return fields._replace(
        summary=Summary.from_json(found["summary"]),
        of_schemas=_type_of(found["of_schemas"]),
        of_json_schemas=_type_of(found["of_json_schemas"]),
    )


def _parse_changes(found: dict[str, Any]) -> ChangeLayout:
    changes = msgspec.convert(found["changes"], ChangeLayout)
    if "summaries" not in found:
        return changes
    summaries = {field: Summary.from_json(each) for field, each in found["summaries"].items()}
    return changes._replace(summaries=summaries, keeps_bytes=bool(found["keeps_bytes"]))


def _text_of(kind: Type) -> str:
    return base64.b64encode(pa.schema(kind).serialize()).decode()


def _type_of(text: str) -> Type:
    return pa.struct(pa.ipc.read_schema(pa.py_buffer(base64.b64decode(text))))


def _grown(old: Type, new: Type) -> Type:
    """Return `old` with the new fields of each struct in `new`.

    A simple type is widened only if its column in the table stays the same.
    """
    if new == UNKNOWN:
        return old
    if old == UNKNOWN:
        return finished(_without_unknown(new), unknown=UNKNOWN)
    if types.is_struct(old) and types.is_struct(new):
        own = fields_of(old)
        other = fields_of(new)
        # Names within an object can't be empty, or differ only in case.
        fields: dict[str, tuple[str, Type]] = {}
        for name in filter(None, own | other):
            kind = _grown(own.get(name, UNKNOWN), other.get(name, UNKNOWN))
            if kind != UNKNOWN:
                fields.setdefault(name.lower(), (name, kind))
        return pa.struct(list(fields.values()))
    if types.is_list(old) and types.is_list(new):
        return pa.list_(_grown(old.value_type, new.value_type))
    if types.is_map(old) and types.is_map(new):
        return pa.map_(old.key_type, _grown(old.item_type, new.item_type))
    wider = common_type(old, new)
    return wider if wider not in (JSON, MIXED) and column_type(wider) == column_type(old) else old


def _without_unknown(kind: Type) -> Type:
    """Leave out the nested fields that were always null.

    They get their columns with their first values.
    """
    if types.is_struct(kind):
        return pa.struct(
            {field.name: _without_unknown(field.type) for field in kind if field.type != UNKNOWN}
        )
    if types.is_map(kind):
        return pa.map_(kind.key_type, _without_unknown(kind.item_type))
    return pa.list_(_without_unknown(kind.value_type)) if types.is_list(kind) else kind


def _irregular_structs(kind: Type, summary: Summary, place: Place = ()) -> Iterator[Place]:
    if types.is_struct(kind) and Form.IRREGULAR in summary.forms:
        yield place
    for step, part in parts_of(kind).items():
        if types.is_nested(part):
            yield from _irregular_structs(part, summary.at((step,)), (*place, step))


def _admitted(old: Type, new: Type, declared: Type, *, joins_names: bool) -> set[Place]:
    """Return the places of the old fields, and of the new ones in their order up to the limits.

    With `joins_names`, leave out new fields whose names would collide with others in Iceberg.
    """
    known = leaves_of(old)
    leaves = leaves_of(new)
    room = FIELDS_MAX - len(known.keys() & leaves) if known else len(leaves)
    joined: dict[str, Place] = {}
    escaped: dict[Place, Place] = {}
    admitted: set[Place] = set()
    widths: Counter[Place] = Counter()

    def lacks_room(place: Place) -> bool:
        return (
            place not in admitted
            and widths[place[:-1]] >= NESTED_FIELDS_MAX
            and not _has_place(declared, place)
        )

    def is_taken(place: Place) -> bool:
        rival = joined.get(_joined(place), place)
        is_ambiguous = rival != place and "." in "".join(rival + place)
        return (
            is_ambiguous
            or escaped.get(_escaped(place), place) != place
            or place[0].startswith((f"{HEADERS}.", f"{KEY}."))
        )

    for leaf in known | leaves:
        places = [leaf[: end + 1] for end in range(len(leaf))]
        if leaf not in known:
            if room <= 0 or any(map(lacks_room, places[1:])):
                continue
            if joins_names and any(map(is_taken, places)):
                continue
            room -= 1
        widths.update(place[:-1] for place in places if place not in admitted)
        admitted.update(places)
        if joins_names:
            joined |= {_joined(place): place for place in places}
            escaped |= {_escaped(place): place for place in places}
    return admitted


def _has_place(kind: Type, place: Place) -> bool:
    parts = _parts_of(kind)
    return not place or (place[0] in parts and _has_place(parts[place[0]], place[1:]))


def _escaped(place: Place) -> Place:
    """Return the names that a field has in Iceberg's files."""
    return tuple(
        re.sub(r"^(?=\d)", "_", re.sub(r"\W", lambda found: f"_x{ord(found[0]):X}", name))
        for name in place
    )


def _joined(place: Place) -> str:
    """Return Iceberg's short name for a field, which leaves out the steps into lists and maps."""
    *outer, last = ".".join(place).split(".")
    return ".".join([*(name for name in outer if name not in ("element", "value")), last])


def _with_only_places(kind: Type, places: set[Place], path: Place = ()) -> Type:
    """Return a type with only the fields at these places."""
    if types.is_struct(kind):
        fields = {
            name: _with_only_places(each, places, (*path, name))
            for name, each in fields_of(kind).items()
            if (*path, name) in places
        }
        return pa.struct(fields) if fields or not path else JSON
    if types.is_map(kind):
        return pa.map_(kind.key_type, _with_only_places(kind.item_type, places, (*path, "value")))
    if types.is_list(kind):
        return pa.list_(_with_only_places(kind.value_type, places, (*path, "element")))
    return kind


def column_type(kind: Type) -> Type:
    """Return the type in which the table stores values of a reader's type.

    Numbers get the widest type of their kind. A type that Delta, Iceberg or Spark would round or
    refuse is stored as text.
    """
    if types.is_struct(kind):
        return pa.struct({field.name: column_type(field.type) for field in kind})
    if types.is_map(kind):
        return pa.map_(column_type(kind.key_type), column_type(kind.item_type))
    if types.is_list(kind):
        return pa.list_(column_type(kind.value_type))
    if types.is_decimal(kind) or kind == pa.uint64():
        return pa.decimal128(DECIMAL_DIGITS_MAX, getattr(kind, "scale", 0))
    if types.is_integer(kind):
        return pa.int64()
    if types.is_floating(kind):
        return pa.float64()
    if types.is_timestamp(kind):
        return pa.string() if kind.unit == "ns" else pa.timestamp("us", kind.tz)
    if kind in (JSON, MIXED, UNKNOWN) or types.is_time(kind) or types.is_duration(kind):
        return pa.string()
    return kind


def column_of(array: pa.Array) -> pa.Array:
    """Return the same values in the type of `column_type`. Raises one of REFUSALS."""
    kind = array.type
    wanted = column_type(array.type)
    if types.is_date(wanted) or types.is_timestamp(wanted):
        try:
            # Convert the extremes to Python, as pyiceberg does for its statistics and as readers in
            # Python do.
            pc.min_max(array).as_py()
        except OverflowError:
            raise ValueError("a time is not within the years 1 to 9999") from None
    if kind == JSON:
        return array.storage
    if types.is_struct(kind):
        return pa.StructArray.from_arrays(
            [column_of(field) for field in array.flatten()], kind.names, mask=array.is_null()
        )
    if types.is_map(kind) or types.is_list(kind):
        array = pa.concat_arrays([array])  # Arrow takes no mask for a slice.
        if types.is_map(kind):
            return pa.MapArray.from_arrays(
                array.offsets, column_of(array.keys), column_of(array.items), mask=array.is_null()
            )
        return pa.ListArray.from_arrays(
            array.offsets, column_of(array.values), mask=array.is_null()
        )
    if wanted == pa.string() and kind != wanted:
        return pa.array(texts_of(array), wanted)
    return array.cast(wanted)


def refusals_of(array: pa.Array, start: int = 0) -> dict[int, str]:
    """Return why `column_of` refuses values, by their index."""
    try:
        column_of(array)
    except REFUSALS as error:
        half = len(array) // 2
        if not half:
            return {start: str(error)}
        # The error does not say which value is refused, so search both halves.
        return refusals_of(array[:half], start) | refusals_of(array[half:], start + half)
    return {}


def leaves_of(kind: Type, path: Place = ()) -> dict[Place, str]:
    """Return the name of each simple type within a type, by its place.

    Arrow's variants of one type have the same name.
    """
    if not types.is_nested(kind):
        return {path: str(kind).removeprefix("large_").removesuffix("_view")}
    return {
        place: leaf
        for name, each in _parts_of(kind).items()
        for place, leaf in leaves_of(each, (*path, name)).items()
    }


def _parts_of(kind: Type) -> dict[str, Type]:
    """Return the types directly within a type, by their names in a place."""
    if types.is_struct(kind):
        return fields_of(kind)
    if types.is_map(kind):
        return {"key": kind.key_type, "value": kind.item_type}
    return {"element": kind.value_type} if types.is_nested(kind) else {}
