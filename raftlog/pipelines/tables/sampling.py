"""Chooses the columns of a topic before it is read.

The columns come from all versions of the topic's schemas, and from a sample of its records.
The header `raftlog.types` counts like a JSON Schema: fields that it does not name are guessed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.schemas.codec import Part, SchemaId, Unconvertible
from raftlog.clients.records.schemas.conversion import subject_of
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.clients.records.schemas.registry_access import HiddenRegistry

from .cursor import as_text
from .declared import Declared
from .decoding import Decoder, Reasons, decoded_values, null_word_warner
from .formats.connect_decimals import places_of_decimals
from .formats.evolution import Renaming, evolved_type, renamings_between
from .formats.json_values import surely_fit
from .formats.misfits import ROOMY_DECIMAL, declaration_of
from .formats.places import (
    covers,
    new_places,
    simple_types,
    type_at,
    values_at,
    with_fallback,
    with_simple_types,
    with_type_at,
)
from .formats.rule import Field, Source, decide, with_shapes
from .formats.summary import NOTHING, Form, Summary
from .formats.times import TIME, Times
from .formats.types import (
    JSON,
    MIXED,
    NO_FIELDS,
    UNKNOWN,
    VALUE,
    Type,
    common_type,
    finished,
    is_number,
    item_width_max,
    unmixed,
)
from .misspellings import misspellings
from .origin import (
    DECLARED,
    ID_BYTES,
    Origin,
    binary_format,
    has_header,
    kind_of,
    last_headers,
    shape_of,
)
from .query_uses import name_in_query
from .scan import ROWS_MAX, Offsets, Scanner, chunk_limits, count_of
from .table import Cut, LatestOffsets, within
from .text_numbers import TextNumber, is_traced, news_in, traits_of
from .typed_records import TYPES_HEADER, types_in

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry

# A sample that does not cover the topic comes from the largest partitions.
PARTITIONS_MAX: Final = 16
BYTES_PER_RECORD: Final = 10_000  # A sample of larger records has fewer of them.
# Other bytes may look like a schema id. After this many unknown ids, no more are looked up.
UNKNOWN_IDS_MAX: Final = 20
# The number of records of each batch that are decoded to test a schema of another subject.
PROBES_MAX: Final = 20
PASSES_MAX: Final = 5  # The limit for reading all records to check their types.


def sample_of(scanner: Scanner, offsets: Offsets, count: int) -> Iterator[pa.RecordBatch]:
    """Yield about `count` records, half from the starts of partitions and half from their ends.

    The sample is deterministic: the same topic content gives the same sample.
    """
    filled = {partition: each for partition, each in sorted(offsets.items()) if each}
    is_all = count_of(filled) <= count
    chosen = list(filled)
    if not is_all:
        largest_first = sorted(filled, key=lambda partition: -len(filled[partition]))
        chosen = sorted(largest_first[:PARTITIONS_MAX])

    for partition in chosen:
        rest = filled[partition]
        share = len(rest) if is_all else max(1, count // (2 * len(chosen)))
        for is_end in (False, True):
            rows_left = share
            bytes_left = (count if is_all else share) * BYTES_PER_RECORD
            wanted = {partition: rest[-share:] if is_end else rest}
            with closing(scanner.chunks(wanted, rows_max=min(share, ROWS_MAX))) as chunks:
                for batch, covered in chunks:
                    yield batch
                    rest = range(covered[partition].stop, rest.stop)
                    rows_left -= len(batch)
                    bytes_left -= batch.nbytes
                    if bytes_left <= 0 or (rows_left <= 0 and not is_end):
                        break


class Survey:
    """The formats of a topic's keys or values, according to a sample and the registry.

    Call `declare` if there are declared types, then `add` for each batch, and then `decoder`.
    """

    def __init__(
        self, topic: str, part: Part, find_registry: Callable[[], SchemaRegistry | None]
    ) -> None:
        """`find_registry` is called only if records seem to have a schema, or there are none."""
        self._topic = topic
        self._find_registry = find_registry
        self._origin = Origin(part, subject_of(topic, part), None)
        self._found: dict[SchemaId, Any] = {}  # The newest version comes first.
        self._versions: set[SchemaId] = set()
        self._fitting: Counter[SchemaId] = Counter()  # The number of records that have each schema.
        # The number of records that only seem to have it.
        self._unfitting: Counter[SchemaId] = Counter()
        self._unknown_ids: set[SchemaId] = set()
        self._messages: dict[str, None] = {}  # The Protobuf messages that the sample has.
        self.summary = NOTHING  # The objects of plain JSON, and those with a JSON Schema.
        self._named = NO_FIELDS  # The fields that the headers of the JSON objects name.
        self._times = Times()
        self._texts = NOTHING  # The whole values as text, if a query compares them.
        self.record_count = 0
        self._count = 0  # The keys or values in the sample that are not null.
        self._objects = 0  # Those that are plain JSON objects.
        self._framed = 0  # Those that seem to name a schema.
        self._is_text = True
        self._has_asked = False
        # Set it before `add` if the records are known not to be text or bytes. Then no majority is
        # needed.
        self.is_structured = False
        # Set it before `add` if each Timestamp of Protobuf is to be a string, which holds them all.
        self.has_text_times = False
        self._declared = Declared()
        self.latest: LatestOffsets | None = None  # If set, only these records decide the types.
        self._superseded_type = NO_FIELDS  # For the fields that have no value in those records.

    def declare(self, declared: Declared) -> None:
        """Set the types that the user has declared. Call it before `add`."""
        self._declared = declared
        self._origin = self._origin._replace(declared=binary_format(declared.schema))
        self.is_structured |= declared.has_fields

    @property
    def versions(self) -> tuple[SchemaId, ...]:
        """The versions of the subject, the newest first.

        There are none before a record has named a schema.
        """
        return self._origin.versions

    @property
    def _schemas(self) -> dict[SchemaId, Any]:
        """The schemas that the records really use.

        Other bytes may look like a schema id. So a schema of another subject counts only if it fits
        its records, and if most of the sample has fields.
        """
        is_usual = self.is_structured or self.has_mostly_fields
        return {
            key: schema
            for key, schema in self._found.items()
            if key in self._versions or (is_usual and self._fitting[key] > self._unfitting[key])
        }

    @property
    def formats(self) -> list[Any]:
        """The parsed schemas. The newest version comes first."""
        return list(self._schemas.values())

    @property
    def has_schemas(self) -> bool:
        return bool(self._schemas)

    @property
    def has_mostly_fields(self) -> bool:
        """True if more than half of the sample are JSON objects, or have known schemas."""
        return 2 * (self._fitting.total() + self._objects) > self._count

    @property
    def is_empty(self) -> bool:
        return not self._count

    @property
    def lacks_schemas(self) -> bool:
        """True if at least half of the sample seems to name a schema, but none was found."""
        return (
            0 < self._count <= 2 * self._framed
            and not self._schemas
            and self._origin.declared is None
        )

    def add(self, raw: pa.RecordBatch) -> None:
        """Add a batch of the sample. Raises ClientError."""
        part = self._origin.part
        data = raw[part].drop_null()
        is_named = bool(has_header(raw, part).any())
        is_framed = pc.and_(
            pc.is_in(pc.binary_slice(data, 0, 1), pa.array([b"\0", b"\1"])),
            pc.greater_equal(pc.binary_length(data), ID_BYTES),
        )
        self.record_count += len(raw)
        self._count += len(data)
        self._framed += len(data) if is_named else is_framed.true_count
        self._is_text = self._is_text and _is_all_text(data)
        self._add_texts(data)

        if is_named or is_framed.true_count:
            self._ask_registry(is_named=is_named)
        for schema_id, rows, payloads in self._origin.groups(raw):
            if schema_id == DECLARED:
                continue
            if schema_id is not None:
                self._add_with_schema(schema_id, payloads)
            elif part == "value":
                self._objects += self._add_plain(raw, rows, payloads)

    def _add_plain(self, raw: pa.RecordBatch, rows: Iterable[int], payloads: pa.BinaryArray) -> int:
        """Add the JSON objects among these records, and return their number."""
        objects = [each for each in decoded_values(parsed, payloads) if type(each) is dict]
        self.summary |= Summary.of(objects)
        self._add_headers(raw, rows)
        return len(objects)

    def _add_texts(self, data: pa.BinaryArray) -> None:
        if self._declared.uses.may_compare(VALUE) and not self.is_structured:
            self._texts |= news_in(as_text(data)[0], self._texts)

    def _add_headers(self, raw: pa.RecordBatch, rows: Iterable[int]) -> None:
        """Add the types that these records of plain JSON name in their headers."""
        headers = last_headers(raw, TYPES_HEADER)
        if any(headers):
            distinct = dict.fromkeys(headers[row] for row in rows)
            named = reduce(common_type, map(types_in, distinct), self._named)
            # Numbers and later text are text, as without the headers.
            self._named = with_simple_types(named, unmixed)

    def _ask_registry(self, *, is_named: bool) -> None:
        """Load the versions of the subject. `is_named` means that a header names a schema."""
        if self._origin.codec is not None or (self._has_asked and not is_named):
            return
        registry = self._find_registry()
        if registry is None:
            return

        versions = registry.versions(self._topic, self._origin.part)
        # Keys have schemas only if their subject exists, or if a header names one. Their first
        # byte proves nothing, because most keys that are numbers also begin with 0.
        if versions or is_named or self._origin.part == "value":
            self._origin = self._origin._replace(codec=registry.codec)
        for schema_id in versions:
            with suppress(Unconvertible):
                self._found[schema_id] = registry.codec.format(schema_id)
        self._versions = set(versions)
        self._has_asked = True
        usable = tuple(schema_id for schema_id in versions if schema_id in self._found)
        self._origin = self._origin._replace(versions=usable)

    def _add_with_schema(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> None:
        assert self._origin.codec is not None
        may_look_up = self.is_structured or len(self._unknown_ids) < UNKNOWN_IDS_MAX
        if schema_id not in self._found and may_look_up:
            try:
                self._found[schema_id] = self._origin.codec.format(schema_id)
            except Unconvertible:
                self._unknown_ids.add(schema_id)
        schema: Any = self._found.get(schema_id)
        if schema is None:
            return

        counts = self._fitting if self._fits(schema_id, payloads) else self._unfitting
        counts[schema_id] += len(payloads)
        if kind_of(schema) == "Protobuf":
            self._messages |= {
                name: None for names in decoded_values(schema.names_in, payloads) for name in names
            }
            self._add_times(schema_id, payloads)
        elif kind_of(schema) == "JsonSchema":
            values = decoded_values(partial(self._origin.value_of, schema_id), payloads)
            if not self._origin.is_spread(shape_of(schema).type):
                values = [{VALUE: each} for each in values]
            self.summary |= Summary.of([value for value in values if type(value) is dict])

    def _add_times(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> None:
        """Sample the Timestamps of Protobuf. Decoding is slow, so skip schemas without one."""
        schema = self._found[schema_id]
        if self.has_text_times:
            return
        if not any(str(TIME) in str(kind) for kind in self._messages_of(schema_id)):
            return
        by_message = defaultdict(list)
        for message, value in decoded_values(
            lambda payload: schema.typed(self._origin.value_of(schema_id, payload)), payloads
        ):
            by_message[message].append(value)
        for message, values in by_message.items():
            self._times.add(self._origin.shape(schema_id, message), values)

    def _fits(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> bool:
        """True if the payloads seem to be written with this schema."""
        if schema_id in self._versions:
            return True
        decode = partial(self._origin.value_of, schema_id)
        if self.is_structured:
            return any(
                decoded_values(decode, payloads[start : start + PROBES_MAX])
                for start in range(0, len(payloads), PROBES_MAX)
            )
        return 2 * len(decoded_values(decode, payloads[:PROBES_MAX])) >= min(
            len(payloads), PROBES_MAX
        )

    def decoder(
        self,
        *,
        option: Callable[[str], str] | None = None,
        is_for_sql: bool = False,
        warn: Callable[[str], None] = lambda text: None,
    ) -> Decoder:
        """Return the decoder for the columns that hold the sample.

        `option` formats a type declaration for the advice in warnings. Raises ClientError.
        """
        kind = self.columns()
        origin = self._origin if self._schemas else self._origin._replace(codec=None)
        decoder = partial(
            Decoder,
            origin,
            declared=self._declared.places,
            option=option,
            is_for_sql=is_for_sql,
            on_null_word=null_word_warner(self._topic, warn),
        )
        if self.whole() is not None:
            return decoder(kind, is_whole=True)

        self._warn_of_misspelt(self.fields(), warn)
        kinds = [kind for schema_id in self._schemas for kind in self._types_of(schema_id)]
        has_fields = (
            self._objects > 0
            or any(map(origin.is_spread, kinds))
            or self._declared.over(NO_FIELDS).names not in ([], [VALUE])
        )
        kind = self._with_unions_resolved(kind, option, warn, is_for_sql=is_for_sql)
        if is_for_sql and option is not None:
            self._warn_of_decimals(kind, option, warn)
        return decoder(kind, is_whole=False, has_fields=has_fields)

    def columns(self) -> Type:
        """Return the fields with the types that a reader gets. Raises ClientError."""
        found = with_fallback(self.field().type, self._superseded_type)
        if (whole := self.whole()) is not None:
            return self._declared.over(whole)
        for place, kind in simple_types(found):
            if self._needs_json(place, kind):
                found = with_type_at(found, place, JSON)
        # Most fields that are nearly always null have text, and JSON would put it in quotes.
        return pa.struct({each.name: finished(each.type, unknown=pa.string()) for each in found})

    def _needs_json(self, place: Place, kind: Type) -> bool:
        """True if a query asks for values as they were written, as in `price <> 'n/a'`."""
        if covers(self._declared.places, place):
            return False
        summary = self.summary.at(place)
        has_null_words = is_number(kind) and Form.NULL_WORD in summary.forms
        if self._declared.is_used_as_json(place):
            return kind in (UNKNOWN, MIXED) or summary.is_mixed or has_null_words
        return has_null_words and name_in_query(place) in self._declared.uses.texts

    def _summary_at(self, place: Place) -> Summary:
        return self.summary.at(place) if self.whole() is None else self._texts

    def _open_leaves(self, kind: Type) -> Iterator[tuple[Place, Type]]:
        """Yield the fields of text and JSON, unless the user, Avro or Protobuf has chosen them."""
        strict = self._evolved()
        for place, each in simple_types(kind):
            is_chosen = covers(self._declared.places, place) or type_at(strict, place) != UNKNOWN
            if each in (pa.string(), MIXED, JSON) and not is_chosen:
                yield place, each

    def traced(self, kind: Type) -> dict[Place, Summary]:
        """Return the summaries of the fields that a query must convert for each of its uses."""
        return {
            place: summary
            for place, each in self._open_leaves(kind)
            if is_traced(place, each, summary := self._summary_at(place), self._declared.uses)
        }

    def text_numbers(self, kind: Type, option: Callable[[str], str]) -> dict[Place, TextNumber]:
        """Return how a query computes with the `traced` fields."""
        return {
            at: TextNumber.at(self._topic, at, summary, option, is_json=type_at(kind, at) == JSON)
            for at, summary in self.traced(kind).items()
        }

    def watched(self, kind: Type) -> list[Place]:
        """Return the fields in which a value may change the columns, although it fits its own.

        These are text and JSON that a query converts or compares, and objects without fields.
        """
        fields = self.field().type
        traced = self.traced(kind)
        return [
            place
            for place, _ in self._open_leaves(kind)
            if type_at(fields, place) == NO_FIELDS
            or place in traced
            or self._declared.uses.may_compare(name_in_query(place))
        ]

    @property
    def is_guessing(self) -> bool:
        """True if other records may add fields or change their types. Raises ClientError."""
        field = self.field()
        if self.whole() is not None:
            return False
        leaves = simple_types(with_fallback(field.type, self._superseded_type))
        is_guessed = (field.source(place) == Source.GUESSED for place, _ in leaves)
        return not field.type.num_fields or any(is_guessed)

    def keep_latest(
        self, scanner: Scanner, cut: Cut, retained: Callable[[Offsets], Offsets], count: int
    ) -> None:
        """Guess the types again, from a sample of `count` records without the superseded ones.

        The format of the topic and the names of its fields stay. Raises ClientError.
        """
        self._superseded_type = self.fields()
        cut = replace(cut, offsets=retained(cut.offsets))
        self.latest = LatestOffsets(cut, scanner.chunks(cut.offsets))
        self.summary = NOTHING
        for raw in sample_of(scanner, retained(cut.offsets), count):
            self.add_late(self.latest.select(raw))

    def cover(self, scanner: Scanner, cut: Cut, retained: Callable[[Offsets], Offsets]) -> None:
        """Add the records at the offsets and times of a cut, as far as they change the columns.

        Each pass reads only the offsets that are still `retained`. It reads nothing if no record
        can change the columns. Raises ClientError.
        """
        if not self.is_guessing and not self.watched(self.columns()):
            return
        # A new type may not hold an earlier value, as a double does not hold every long. So the
        # last pass is one that changes nothing.
        for _ in range(PASSES_MAX):
            unread = dict(retained(cut.offsets))
            is_changed = False
            while self._finds_change(scanner, cut, unread):
                is_changed = True
            if not is_changed:
                break

    def _finds_change(self, scanner: Scanner, cut: Cut, unread: dict[int, range]) -> bool:
        """Advance `unread` until records change the columns. Return False at the end."""
        decoder = self.decoder()
        kind = decoder.type
        learns_from = self.learner(kind)
        is_watching = bool(self.watched(kind))
        rows_max, part_bytes = chunk_limits(kind.num_fields or 1, item_width_max(kind))
        with closing(scanner.chunks(unread, rows_max=rows_max, part_bytes=part_bytes)) as chunks:
            for batch, covered in chunks:
                for partition, each in covered.items():
                    unread[partition] = range(each.stop, unread[partition].stop)
                raw = within(batch, cut) if self.latest is None else self.latest.select(batch)
                if not is_watching and surely_fit(raw["value"], kind):
                    continue
                if learns_from(raw, *decoder.decode(raw)):
                    return True
        return False

    def add_late(self, raw: pa.RecordBatch) -> None:
        """Add records after the sample. They change types, but not the format of the topic."""
        if self.whole() is not None:
            self._add_texts(raw["value"].drop_null())
            return
        for schema_id, rows, payloads in self._origin.groups(raw):
            if schema_id is None:
                self._add_plain(raw, rows, payloads)
            elif schema_id in self._schemas and kind_of(self._found[schema_id]) == "JsonSchema":
                self._add_with_schema(schema_id, payloads)

    def learner(self, kind: Type) -> Callable[[pa.RecordBatch, list[pa.Array], Reasons], bool]:
        """Return a function that adds records with what a decoder of `kind` has made of them.

        It returns True if they need other columns, or if a query must compute otherwise.
        """

        def outcome() -> object:
            columns = self.columns()
            return columns, {at: traits_of(each) for at, each in self.traced(columns).items()}

        watched = self.watched(kind)
        is_whole = self.whole() is not None
        first = outcome()

        def learns_from(raw: pa.RecordBatch, columns: list[pa.Array], reasons: Reasons) -> bool:
            before = self.summary, self._texts, self._named
            if is_whole or reasons:
                self.add_late(raw if is_whole else raw.take(sorted(reasons)))
            # Those values are in the summary now, and their cells may have another form.
            fitting = np.delete(np.arange(len(raw)), list(reasons))
            for place in () if is_whole else watched:
                cells = columns[kind.get_field_index(place[0])]
                cells = cells.take(fitting) if reasons else cells
                seen = news_in(values_at(cells, place[1:]), self.summary.at(place))
                self.summary |= NOTHING.with_at(place, seen) if seen.forms else NOTHING
            return (self.summary, self._texts, self._named) != before and outcome() != first

        return learns_from

    def _warn_of_misspelt(self, found: Type, warn: Callable[[str], None]) -> None:
        for name, similar in misspellings(self._declared.columns, found):
            warn(
                f"{self._topic}: a type is declared for {name}, which the sample does not have; "
                f"it has {similar}"
            )

    def _warn_of_decimals(
        self, kind: Type, option: Callable[[str], str], warn: Callable[[str], None]
    ) -> None:
        """Warn of Kafka Connect decimals. Raise InvalidArgument if the query compares them."""
        places: set[Place] = set()
        for schema_id in self._schemas:
            with suppress(Mismatch):  # A Protobuf schema has no message.
                places.update(places_of_decimals(self._origin.shape(schema_id)))
        for place in sorted(places - self._declared.places, key=text_of_place):
            if place and type_at(kind, place) != UNKNOWN:
                problem = (
                    f"{self._topic}: {text_of_place(place)} is a decimal of Kafka Connect, "
                    "and is compared as bytes; "
                    f"{option(declaration_of(place, ROOMY_DECIMAL))} makes it a number"
                )
                if name_in_query(place) in self._declared.uses.compared:
                    raise InvalidArgument(problem)
                warn(problem)

    def _with_unions_resolved(
        self,
        kind: Type,
        option: Callable[[str], str] | None,
        warn: Callable[[str], None],
        *,
        is_for_sql: bool,
    ) -> Type:
        """Choose a type for each field to which the schemas give both strings and other values.

        SQL gets text. `read` must keep the types of the values, so that `write` can restore them.
        """
        traced = self.traced(kind) if is_for_sql else {}
        for place, each in simple_types(kind):
            if each != MIXED or place in traced:
                continue
            if is_for_sql:
                effect = "its numbers are compared as text"
                other = pa.float64()
            else:
                kind = with_type_at(kind, place, JSON)
                effect = "it is JSON, in which text has quotes"
                other = pa.string()
            if option is not None:
                warn(
                    f"{self._topic}: {text_of_place(place)} has values of several types, so "
                    f"{effect}; choose one, as with {option(declaration_of(place, other))}"
                )
        return kind

    def field(self) -> Field:
        """Return the whole value, as the schemas, the sample and the declarations make it.

        Raises ClientError.
        """
        summary = with_shapes(self.summary, self._declared.uses.may_look_into)
        field = decide(self._undecided(), summary).field
        return field._replace(type=self._declared.over(field.type), declared=self._declared.places)

    def fields(self, known: Type = NO_FIELDS) -> Type:
        """Return the fields of the schemas and of the JSON objects, without the declared ones.

        Their types are not `finished`. A `known` type counts like that of a JSON Schema.
        Raises ClientError.
        """
        field = self._undecided()
        field = field._replace(json_schema=common_type(known, field.json_schema))
        return decide(field, self.summary).field.type

    def _undecided(self) -> Field:
        if not self._count:
            with suppress(HiddenRegistry):  # No record needs a schema yet.
                self._ask_registry(is_named=False)
        json_schema = reduce(common_type, self._schema_types(is_json=True))
        # A header may name only some fields, so the records give their order.
        order = pa.struct({} if self._schemas else dict.fromkeys(self.summary.fields, UNKNOWN))
        return Field(order, schema=self._evolved(), json_schema=json_schema)

    def declared(self) -> Type:
        """Return only the fields of the schemas. Call `fields` first."""
        return reduce(common_type, self._schema_types(is_json=True), self._evolved())

    def renamings(self) -> list[Renaming]:
        """Return the fields of the values that later versions have renamed. Call `fields` first."""
        found: list[Renaming] = []
        for schema_id in self.versions[1:]:
            with suppress(Mismatch):  # A Protobuf schema has no message.
                own = shape_of(self._found[schema_id]).type
                if self._origin.is_spread(own):
                    found += renamings_between(own, self._origin.shape(schema_id).type)
        return list(dict.fromkeys(found))

    def removed(self) -> set[Place]:
        """Return the fields that only earlier versions have. Call `fields` first."""
        kinds = [reduce(common_type, self._types_of(each), UNKNOWN) for each in self.versions]
        return {place for kind in kinds[1:] for place in new_places(kinds[0], kind)}

    def _evolved(self) -> Type:
        """Return the combined fields of all Avro and Protobuf schemas."""
        is_protobuf = all(kind_of(schema) == "Protobuf" for schema in self._schemas.values())
        return reduce(
            partial(evolved_type, may_repeat=is_protobuf),
            self._schema_types(is_json=False),
            NO_FIELDS,
        )

    def _schema_types(self, *, is_json: bool) -> list[Type]:
        chosen = [
            schema_id
            for schema_id, schema in self._schemas.items()
            if (kind_of(schema) == "JsonSchema") == is_json
        ]
        kinds = (kind for schema_id in chosen for kind in self._types_of(schema_id))
        fields = [
            kind if self._origin.is_spread(kind) else pa.struct({VALUE: kind}) for kind in kinds
        ]
        return [*fields, self._named] if is_json else fields

    def whole(self) -> Type | None:
        """Return the only field if the sample is text or bytes, and otherwise None.

        Call `fields` first.
        """
        if (
            self.is_structured
            or self._schemas
            or (self._origin.part == "value" and 2 * self._objects >= self._count)
        ):
            return None
        return pa.struct({VALUE: pa.string() if self._is_text else pa.binary()})

    def _types_of(self, schema_id: SchemaId) -> list[Type]:
        schema = self._found[schema_id]
        kinds = self._messages_of(schema_id)
        if kind_of(schema) != "Protobuf":
            return kinds
        return [self._times.type(kind, is_text=self.has_text_times) for kind in kinds]

    def _messages_of(self, schema_id: SchemaId) -> list[Type]:
        """Return the type of a schema.

        Protobuf has one for each message in the sample, or else that of its first message.
        """
        schema = self._found[schema_id]
        try:
            if kind_of(schema) == "Protobuf" and self._messages:
                return [
                    self._origin.shape(schema_id, schema.types.named(name)).type
                    for name in self._messages
                    if schema.has_message(name)
                ]
            return [self._origin.shape(schema_id).type]
        except Mismatch:  # It has no message.
            return [UNKNOWN]


def _is_all_text(data: pa.BinaryArray) -> bool:
    """True if all values are UTF-8 without a zero byte."""
    if pc.match_substring_regex(data, r"\x00").true_count:  # Far faster than `match_substring`.
        return False
    _, invalid_rows = as_text(data)
    return not invalid_rows
