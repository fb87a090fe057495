"""The layout of a table: its columns, and the types with which records are decoded for them.

The layout is stored in the table, so that every sink decodes records in the same way.

A sink writes version 4 of the stored form, and reads all versions. Version 1 lacks declared types,
partitions, `may_widen` and `rewrite_count`. Version 3 adds `changes`, and version 4 adds `origin`
and `held_as`.
"""

from __future__ import annotations

import base64
import json
import re
from collections import Counter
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
from raftlog.pipelines.tables.formats.places import type_at, with_type_at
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
VERSION: Final = 4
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

    @property
    def is_structured(self) -> bool:
        """True if earlier records have decided that these are not text or bytes."""
        return not self.is_whole and self != Fields()

    def grown_in_order(self, survey: Survey, raw: pa.RecordBatch, *, joins_names: bool) -> Fields:
        """Like `grown`, but prefer the fields of earlier records if a limit is reached.

        To find the earlier fields, this splits the records in halves, recursively.
        """
        grown = self.grown(survey, joins_names=joins_names)
        half = len(raw) // 2
        if not half or grown.is_whole:
            return grown
        is_at_limit = _reaches_limit(self.type, grown.type)
        if not is_at_limit and not _hides_fields(survey.inferred(), grown.type):
            return grown
        grown = self
        for part in (raw[:half], raw[half:]):
            grown = grown.grown_in_order(survey.of_part(part), part, joins_names=joins_names)
        return grown

    def grown(self, survey: Survey, *, joins_names: bool) -> Fields:
        """Return these fields with the new ones of a survey. Raises ClientError."""
        if self.is_whole:
            return self
        found = survey.fields(self.type)
        if (whole := survey.whole()) is not None:
            # The first key decides.
            return self if survey.is_empty else Fields(whole, is_whole=True)
        old = fields_of(self.type)
        new = fields_of(found)
        kind = pa.struct(
            {name: _grown(old.get(name, UNKNOWN), new.get(name, UNKNOWN)) for name in old | new}
        )
        kind = _with_only_places(
            kind, _admitted(self.type, kind, survey.declared(), joins_names=joins_names)
        )
        # A declared type never changes with the records.
        for place in self.declared:
            kind = with_type_at(kind, place, type_at(self.type, place))
        return self._replace(type=kind, has_schemas=self.has_schemas or survey.has_schemas)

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

    def fields_of(self, part: Part) -> Fields:
        return self.keys if part == "key" else self.values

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
        keys, values = (
            part._asdict() | {"type": _text_of(part.type)} for part in (self.keys, self.values)
        )
        found = {"version": VERSION, **self._asdict(), "keys": keys, "values": values}
        found["origin"] = msgspec.to_builtins(self.origin)
        if self.changes is None:
            del found["changes"]  # `parse` refuses a null here, also that of the last release.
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
            ChangeLayout.parse(found["changes"]) if "changes" in found else None,
            msgspec.convert(found.get("origin"), Provenance | None),
        )


def _parse_fields(found: dict[str, Any]) -> Fields:
    declared = tuple(map(tuple, found.get("declared", ())))
    schema = Schema(*found["schema"]) if found.get("schema") else None
    return Fields(
        _type_of(found["type"]), found["is_whole"], found["has_schemas"], declared, schema
    )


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


def _reaches_limit(old: Type, new: Type) -> bool:
    """True if `new` reaches FIELDS_MAX or NESTED_FIELDS_MAX where `old` was below it."""
    before = _widths_of(old)
    is_full = len(leaves_of(old)) < FIELDS_MAX <= len(leaves_of(new))
    return is_full or any(
        before[place] < NESTED_FIELDS_MAX <= width for place, width in _widths_of(new).items()
    )


def _hides_fields(inferred: Type, kind: Type) -> bool:
    """True if a survey has inferred JSON where `kind` has a struct with room for more fields.

    Such a survey does not show which fields the records have there.
    """
    if types.is_map(kind):
        return False
    if inferred == JSON and types.is_struct(kind) and kind.num_fields < NESTED_FIELDS_MAX:
        return True
    found = _parts_of(inferred)
    return any(
        _hides_fields(JSON if inferred == JSON else found.get(name, UNKNOWN), each)
        for name, each in _parts_of(kind).items()
    )


def _widths_of(kind: Type) -> Counter[Place]:
    """Return the number of fields of each nested struct, by its place.

    A list counts as a struct with one field.
    """
    places = {leaf[: end + 1] for leaf in leaves_of(kind) for end in range(1, len(leaf))}
    return Counter(place[:-1] for place in places)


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
