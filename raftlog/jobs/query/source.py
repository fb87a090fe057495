"""Chooses the types of the source at the first start, and decodes its records with them.

A new sample at each start could change the answer for the same records. So the types are stored
with the offsets: as an Arrow schema in the IPC format, compressed with zlib, in base64. It has
`_key`, and the fields that the query uses. Its metadata has the `Form` of keys and of values.
No type ever changes, but a later field is added if the result shows it.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from typing import Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from raftlog.client.errors import ClientError, InvalidArgument
from raftlog.records.schemas.codec import Part
from raftlog.records.schemas.conversion import subject_of
from raftlog.records.schemas.declared_types import Place, text_of_place
from raftlog.tables.client import NO_REGISTRY, TableClient
from raftlog.tables.columns import ERROR, KEY, OF_RECORD, OFFSET, PARTITION, distinct
from raftlog.tables.decoding import Decoder, null_word_warner
from raftlog.tables.formats.misfits import declaration_of
from raftlog.tables.formats.places import parts_of, simple_types, type_at, with_type_at
from raftlog.tables.formats.shapes import NO_SKIPS, Skips
from raftlog.tables.formats.types import JSON, UNKNOWN, VALUE, Type, finished
from raftlog.tables.origin import Origin, binary_format
from raftlog.tables.sampling import sample_of
from raftlog.tables.scan import Scanner, Topic, count_of
from raftlog.tables.sql_uses import name_in_query
from raftlog.tables.table import Cut, TopicTable

from .options import Options
from .output import Reasons
from .query import Query

# Later fields join the types up to this size. Kafka takes 4,096 bytes of metadata with an offset.
TYPES_BYTES_MAX: Final = 3600


class Form(NamedTuple):
    """How keys or values are encoded."""

    is_whole: bool  # They are text or bytes.
    has_schemas: bool


def choose_types(
    client: TableClient,
    scanner: Scanner,
    topic: Topic,
    query: Query,
    options: Options,
    warn: Callable[[str], None],
) -> str | None:
    """Return the types as they are stored, or None while nothing tells them. Raises ClientError."""
    find_registry = cache(partial(client.registry, options.registry))
    keys, values = client.surveys(topic, find_registry, is_named=options.registry is not None)
    declared = query.wanted.resolve(find_registry)
    keys.declare(declared.of_keys())
    values.declare(declared.of_values())
    for raw in sample_of(scanner, topic.offsets, options.sample):
        values.add(raw)
        keys.add(raw)
    values.end_sample()
    if values.lacks_schemas and options.registry != NO_REGISTRY:
        raise InvalidArgument(
            f"{topic.name}: the values seem to have a schema that no registry has; name their "
            f"registry with --registry, or keep them as bytes with --registry {NO_REGISTRY}"
        )
    if values.is_empty and not (values.fields().num_fields or query.wanted.declaration):
        return None
    guessed = {name for name in values.inferred().names if (name,) not in declared.columns}
    if values.record_count < count_of(topic.offsets) and any(map(query.may_use, guessed)):
        # A single 1.5 among the integers of the backlog needs another type.
        values.cover(scanner, Cut(topic.offsets), partial(client.retained, topic), is_for_sql=True)

    kind = values.decoder(option=query.wanted.option, is_for_sql=True, warn=warn).usual_kind
    forms = {"value": Form(values.whole() is not None, values.has_schemas)}
    if not forms["value"].is_whole:
        seen = declared.of_values().over(values.fields())
        for place in values.undecided(seen):
            seen = with_type_at(seen, place, UNKNOWN)
        kind = _with_unknown_resolved(kind, seen, query, warn)
    names = distinct(kind.names, reserved=OF_RECORD)
    fields = [
        field
        for field, name in zip(kind, names, strict=True)
        if query.may_use(name) or forms["value"].is_whole
    ]
    # Without keys in the sample, later ones are most likely text.
    key = pa.string() if keys.is_empty and not keys.fields() else keys.decoder().usual_kind[0].type
    forms["key"] = Form(not keys.has_schemas, keys.has_schemas)
    return _stored(pa.field(KEY, key), fields, forms)


def _stored(key: pa.Field, fields: Iterable[pa.Field], forms: Mapping[str, Form]) -> str:
    schema = pa.schema([key, *fields], {"forms": msgspec.json.encode(forms)})
    return base64.b64encode(zlib.compress(schema.serialize(), 9)).decode()


def _with_unknown_resolved(
    kind: Type, seen: Type, query: Query, warn: Callable[[str], None]
) -> Type:
    """Choose the types of the fields that have had only nulls, which `kind` has as strings.

    The query needs a type for those that it names. The others become JSON, which holds any value.
    """
    for place, each in simple_types(seen):
        if each != UNKNOWN or type_at(kind, place) != pa.string():
            continue
        if query.may_mean(place):
            warn(
                f"{text_of_place(place)} has had no value yet, so it is taken as a string; "
                "declare any other type with --types"
            )
        else:
            kind = with_type_at(kind, place, JSON)
    return kind


def _new_places(known: Type, found: Type, place: Place = ()) -> Iterator[Place]:
    """Yield the outermost places of the fields that the known objects lack."""
    own = parts_of(known)
    for step, part in parts_of(found).items():
        if step in own:
            yield from _new_places(own[step], part, (*place, step))
        elif pa.types.is_struct(known) and pa.types.is_struct(found):
            yield (*place, step)


class Source:
    """Decodes the records of a topic into the columns that a query uses, and binds the query.

    All methods raise ClientError.
    """

    def __init__(
        self,
        client: TableClient,
        topic: Topic,
        query: Query,
        options: Options,
        warn: Callable[[str], None],
        types: str,
    ) -> None:
        stored = pa.ipc.read_schema(pa.py_buffer(zlib.decompress(base64.b64decode(types))))
        key, *fields = stored
        self._client = client
        self._topic = topic
        self._query = query
        self._on_null_word = null_word_warner(topic.name, warn)
        self._key = key
        self._kind = pa.struct(fields)
        self._forms = msgspec.json.decode(stored.metadata[b"forms"], type=dict[str, Form])
        self._find_registry = cache(partial(client.registry, options.registry))
        self._declared = query.wanted.resolve(self._find_registry).of_values()
        self._option = query.wanted.option
        self.is_text = self._forms["value"].is_whole
        as_json = (place for place, each in simple_types(self._kind) if each == JSON)
        # The query only passes these fields on, so the target's readers must guess their types.
        self.untyped = frozenset(name_in_query(at) for at in as_json if not query.may_mean(at))
        self.new_field: str | None = None  # A field that the result lacks, because it came later.

        # A bad key does not matter to a query that never looks at keys.
        self._uses_keys = query.may_use(KEY)
        self._keys = self._decoder("key", pa.struct({VALUE: key.type}), NO_SKIPS)
        self._lenient = self._table(Skips(outer=True, inner=True))
        self._names = [
            name
            for name in self._lenient.schema.names
            if query.may_use(name) or name in (PARTITION, OFFSET)
        ]
        self.schema = pa.schema(map(self._lenient.schema.field, self._names))
        skips = self._skips = query.bind(self.schema)
        self._strict = self._lenient if all(skips) else self._table(skips)
        self.chunk_limits = self._strict.rows_max, self._strict.part_bytes

    @property
    def declaration(self) -> str:
        """The types as a value of --types."""
        return ",".join(declaration_of(*each) for each in simple_types(self._kind))

    def wider_types(self, raw: pa.RecordBatch) -> str | None:
        """Return the types with the new fields of these records, or None if none can join them.

        A field without a schema joins as JSON, because a few values do not tell its type. One whose
        name has meant something else so far does not join.
        """
        _, values = self._client.surveys(self._topic, self._find_registry, is_named=False)
        values.declare(self._declared)
        values.is_structured = True
        values.add(raw.filter(self._lenient.decoded(raw)[ERROR].is_null()))
        kind = self._kind
        for place in _new_places(self._kind, values.fields()):
            is_shown = len(place) > 1 or not self._skips.outer
            if is_shown and not self._query.may_clash(place):
                of_schema = finished(type_at(values.declared(), place), unknown=JSON)
                kind = with_type_at(kind, place, of_schema)
        types = _stored(self._key, kind, self._forms)
        return types if kind != self._kind and len(types) <= TYPES_BYTES_MAX else None

    def _table(self, skips: Skips) -> TopicTable:
        values = self._decoder("value", self._kind, skips)
        return TopicTable(self._client.session(), self._topic, keys=self._keys, values=values)

    def _decoder(self, part: Part, kind: Type, skips: Skips) -> Decoder:
        form = self._forms[part]
        origin = Origin(part, subject_of(self._topic.name, part), None)
        if form.has_schemas:
            registry = self._find_registry()
            if registry is None:
                raise ClientError(
                    f"the records of {self._topic.name} have schemas; "
                    "name their registry with --registry"
                )
            versions = tuple(registry.versions(self._topic.name, part))
            origin = origin._replace(codec=registry.codec, versions=versions)
        if part == "key":
            return Decoder(origin, kind, is_whole=form.is_whole, is_for_sql=True)
        return Decoder(
            origin._replace(declared=binary_format(self._declared.schema)),
            kind,
            is_whole=form.is_whole,
            declared=self._declared.places,
            option=self._option,
            is_for_sql=True,
            skips=skips,
            on_null_word=self._on_null_word,
        )

    def decode(self, raw: pa.RecordBatch) -> tuple[pa.Table, np.ndarray, Reasons]:
        """Return the rows of the records that fit, their timestamps, and why the others do not."""
        if not self._uses_keys:
            index = raw.schema.get_field_index("key")
            raw = raw.set_column(index, "key", pa.nulls(len(raw), pa.binary()))
        rows = self._strict.decoded(raw)
        if rows[ERROR].null_count < len(rows) and self._strict is not self._lenient:
            errors = rows[ERROR]
            rows = self._lenient.decoded(raw)
            for reason in errors.filter(rows[ERROR].is_null()).drop_null()[:1].to_pylist():
                self.new_field = reason

        times_ms = raw["timestamp_ms"].to_numpy()
        reasons: Reasons = {}
        if rows[ERROR].null_count < len(rows):
            fits = rows[ERROR].is_null().to_numpy(zero_copy_only=False)
            for row in rows.select([PARTITION, OFFSET, ERROR]).filter(~fits).to_pylist():
                reasons[row[PARTITION], row[OFFSET]] = row[ERROR]
            rows = rows.filter(fits)
            times_ms = times_ms[fits]
        return pa.Table.from_batches([rows.select(self._names)]), times_ms, reasons
