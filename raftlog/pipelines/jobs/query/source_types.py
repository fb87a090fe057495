"""The types of a source: chosen at the first start, and stored with the offsets.

The stored form is an Arrow schema in the IPC format, compressed with zlib, in base64. It has `_key`
and the fields that the query may use. Its metadata has the rest of `SourceTypes`, as JSON.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.pipelines.tables.changes.newer_records import has_newer_records, records_by_columns
from raftlog.pipelines.tables.client import NO_REGISTRY, TableClient
from raftlog.pipelines.tables.columns import KEY, OF_RECORD, distinct
from raftlog.pipelines.tables.formats import summary
from raftlog.pipelines.tables.formats.places import Places, parts_of, simple_types, type_at
from raftlog.pipelines.tables.formats.rule import Source
from raftlog.pipelines.tables.formats.summary import Summary
from raftlog.pipelines.tables.formats.types import NO_FIELDS, UNKNOWN, Type
from raftlog.pipelines.tables.sampling import Survey, sample_of
from raftlog.pipelines.tables.scan import Scanner, Topic, count_of
from raftlog.pipelines.tables.table import Cut

from .options import Options
from .query import Query
from .step_header import tail_of

TYPES_BYTES_MAX: Final = 3600  # Kafka takes 4,096 bytes of metadata with an offset.
CAPTURED_ROWS: Final = ("before", "after")  # The fields of a captured table's events.


class Form(NamedTuple):
    """How keys or values are encoded."""

    is_whole: bool  # They are text or bytes.
    has_schemas: bool


class SourceTypes(NamedTuple):
    key: Type
    fields: Type
    forms: Mapping[str, Form]
    undecided: Places  # These fields are strings only because they have had no value.
    # The fields that new records lack, and whose loss is accepted. Earlier releases did not say.
    gone: Places | None
    # The fields of text or JSON that the query converts. Releases before 0.9.0 did not say, and
    # compared numbers in strings as text.
    summaries: Mapping[Place, Summary] | None = {}
    # The headers of the records have named the types of these fields, so they are not guessed.
    typed: Places = frozenset()
    # In these fields of numbers or booleans, written windows have null for a word such as `NA`.
    nulled: Places = frozenset()

    @classmethod
    def of(cls, text: str) -> SourceTypes:
        schema = pa.ipc.read_schema(pa.py_buffer(zlib.decompress(base64.b64decode(text))))
        key, *fields = schema
        return cls(
            key.type,
            pa.struct(fields),
            msgspec.json.decode(schema.metadata[b"forms"], type=dict[str, Form]),
            msgspec.json.decode(schema.metadata.get(b"undecided", b"[]"), type=Places),
            msgspec.json.decode(schema.metadata.get(b"gone", b"null"), type=Places | None),
            _summaries_in(schema.metadata),
            msgspec.json.decode(schema.metadata.get(b"typed", b"[]"), type=Places),
            msgspec.json.decode(schema.metadata.get(b"nulled", b"[]"), type=Places),
        )

    @property
    def text(self) -> str:
        summaries = sorted((at, each.to_json()) for at, each in (self.summaries or {}).items())
        facts = {
            "forms": self.forms,
            "undecided": self.undecided,
            "gone": self.gone,
            "typed": self.typed,
            "nulled": self.nulled,
            "summaries": None if self.summaries is None else summaries,
        }
        metadata = {name: msgspec.json.encode(each, order="sorted") for name, each in facts.items()}
        schema = pa.schema([pa.field(KEY, self.key), *self.fields], metadata)
        return base64.b64encode(zlib.compress(schema.serialize(), 9)).decode()


def _summaries_in(facts: Mapping[bytes, bytes]) -> dict[Place, Summary] | None:
    if (text := facts.get(b"summaries", b"null")) != b"null":
        stored = msgspec.json.decode(text, type=list[tuple[Place, Any]])
        return {place: Summary.from_json(each) for place, each in stored}
    if (text := facts.get(b"numbers", b"null")) == b"null":
        return None
    # 0.9.0 stored only the scales of the numbers in strings.
    scales = msgspec.json.decode(text, type=list[tuple[Place, int]])
    forms = frozenset({summary.Form.QUOTED_INTEGER})
    return {place: Summary(forms, scale=scale) for place, scale in scales}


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
    captured = []  # The last event with each set of columns in a batch.
    for raw in sample_of(scanner, topic.offsets, options.sample):
        values.add(raw)
        keys.add(raw)
        captured += [events.take([len(events) - 1]) for _, events in records_by_columns(raw)]
    if values.lacks_schemas and options.registry != NO_REGISTRY:
        raise InvalidArgument(
            f"{topic.name}: the values seem to have a schema that no registry has; name their "
            f"registry with --registry, or keep them as bytes with --registry {NO_REGISTRY}"
        )
    if values.is_empty and not (values.fields().num_fields or query.wanted.declaration):
        return None
    guessed = {name for name in values.summary.fields if (name,) not in declared.columns}
    if values.record_count < count_of(topic.offsets) and any(map(query.may_use, guessed)):
        # A single 1.5 among the integers of the backlog needs another type.
        values.cover(scanner, Cut(topic.offsets), partial(client.retained, topic))

    kind = values.decoder(option=query.wanted.option, is_for_sql=True, warn=warn).type
    forms = {"value": Form(values.whole() is not None, values.has_schemas)}
    # Without keys in the sample, later ones are most likely text.
    key = pa.string() if keys.is_empty and not keys.fields() else keys.decoder().type[0].type
    forms["key"] = Form(not keys.has_schemas, keys.has_schemas)
    traced = values.traced(kind)
    if forms["value"].is_whole:
        return SourceTypes(key, kind, forms, frozenset(), frozenset(), traced).text
    named = [place for place in captured_columns(kind) if query.has_word(place[1])]
    gone = {at for raw in captured for at in dropped_columns(client, topic.name, raw, named)}
    gone |= values.removed() | {(*each.outer, each.old) for each in values.renamings()}
    undecided = undecided_in(declared.of_values().over(values.fields()), values)
    for place, _ in simple_types(kind):
        if place in undecided and query.has_word(place[0]) and query.has_word(place[-1]):
            warn(
                f"{text_of_place(place)} has had no value yet, so it is a string until it has one; "
                "declare any other type with --types"
            )

    def stored(is_kept: Callable[[str], bool]) -> str:
        columns = zip(kind, distinct(kind.names, reserved=OF_RECORD), strict=True)
        fields = pa.struct(field for field, name in columns if is_kept(name))
        return SourceTypes(
            key,
            fields,
            forms,
            frozenset(place for place in undecided if type_at(fields, place) == pa.string()),
            frozenset(place for place in gone if type_at(fields, place) != UNKNOWN),
            {place: each for place, each in traced.items() if place[0] in fields.names},
            typed_in(fields, values),
        ).text

    text = stored(query.may_use)
    # The fields of a star join again with the first records that have them.
    may_shorten = options.target is not None and not query.picks_unnamed_columns
    return stored(query.has_word) if may_shorten and len(text) > TYPES_BYTES_MAX else text


def undecided_in(kind: Type, survey: Survey) -> Places:
    """Return the fields that have had only nulls, or words such as `n/a`."""
    field = survey.field()
    return frozenset(
        place
        for place, each in simple_types(kind)
        if each == UNKNOWN
        or (
            each == pa.string()
            and field.source(place) == Source.GUESSED
            and field.summary.at(place).forms <= summary.NO_VALUES
        )
    )


def typed_in(kind: Type, survey: Survey) -> Places:
    """Return the fields of plain JSON whose types the headers of the records have named."""
    named = NO_FIELDS if survey.has_schemas else survey.declared()
    return frozenset(place for place, _ in simple_types(kind) if type_at(named, place) != UNKNOWN)


def captured_columns(kind: Type) -> set[Place]:
    """Return the fields of change events that are columns of their table."""
    return {(row, name) for row in CAPTURED_ROWS for name in parts_of(type_at(kind, (row,)))}


def dropped_columns(
    client: TableClient, topic: str, raw: pa.RecordBatch, places: Collection[Place]
) -> Iterator[Place]:
    """Yield the places that these events lack because their captured table has lost the column."""
    for columns, events in records_by_columns(raw):
        if lacking := [place for place in places if place[1] not in columns]:
            # An old event also lacks the columns that were added later.
            present = _present_columns(client, topic, events)
            yield from (place for place in lacking if place[1] not in present)


def _present_columns(client: TableClient, topic: str, events: pa.RecordBatch) -> Collection[str]:
    """Return the columns of the definition, or else those of the topic's newest event."""
    definition = client.definitions.of(topic)
    if definition is not None and not has_newer_records(events, definition):
        return [each.field for each in definition.columns]
    by_age = {
        (alike["timestamp_ms"][n].as_py(), alike["offset"][n].as_py()): columns
        for raw in (events[-1:], *tail_of(client, topic, Events()).records)
        for columns, alike in records_by_columns(raw)
        for n in range(len(alike))
    }
    return by_age[max(by_age)]
