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

import pyarrow as pa
import pyarrow.compute as pc
from msgspec import Raw

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.formats.problems import BeyondLimit, Mismatch
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.records.schemas.codec import Part, SchemaId, Unconvertible
from raftlog.clients.records.schemas.conversion import subject_of
from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.clients.records.schemas.registry_access import HiddenRegistry

from .cursor import as_text
from .declared import Declared
from .decoding import Decoder
from .formats.connect_decimals import places_of_decimals
from .formats.evolution import Renaming, evolved_type, renamings_between, with_plain_json
from .formats.inference import Guess
from .formats.json_values import surely_fit
from .formats.misfits import ROOMY_DECIMAL, declaration_of
from .formats.places import covers, new_places, simple_types, type_at, with_fallback, with_type_at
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
)
from .guessed import GuessedColumns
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
from .text_numbers import TextNumber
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
LATEST_MIN: Final = 100  # A sample with fewer latest records says too little about the usual types.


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
        self._json = Guess()
        self._named = NO_FIELDS  # The fields that the headers of the JSON objects name.
        self._times = Times()
        self._plain_numbers = Guess()  # The values that are only a number.
        self.record_count = 0
        self._count = 0  # The keys or values in the sample that are not null.
        self._objects = 0  # Those that are plain JSON objects.
        self._numbers = 0  # Those that are plain JSON numbers.
        self._framed = 0  # Those that seem to name a schema.
        self._is_text = True
        self._has_asked = False
        # Set it before `add` if the records are known not to be text or bytes. Then no majority is
        # needed.
        self.is_structured = False
        # Set it before `add` if each Timestamp of Protobuf is to be a string, which holds them all.
        self.has_text_times = False
        self._declared = Declared()
        self._sampled_type = NO_FIELDS  # The fields at the end of the sample.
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

        if is_named or is_framed.true_count:
            self._ask_registry(is_named=is_named)
        for schema_id, rows, payloads in self._origin.groups(raw):
            if schema_id == DECLARED:
                continue
            if schema_id is not None:
                self._add_with_schema(schema_id, payloads)
            elif part == "value":
                values = _decoded(parsed, payloads)
                objects = [value for value in values if type(value) is dict]
                numbers = [value for value in values if type(value) in (int, Raw)]
                self._numbers += len(numbers)
                self._plain_numbers.add(numbers)
                self._objects += len(objects)
                self._json.add(objects)
                self._add_headers(raw, rows)

    def _add_headers(self, raw: pa.RecordBatch, rows: Iterable[int]) -> None:
        """Add the types that these records of plain JSON name in their headers."""
        headers = last_headers(raw, TYPES_HEADER)
        if any(headers):
            distinct = dict.fromkeys(headers[row] for row in rows)
            self._named = reduce(common_type, map(types_in, distinct), self._named)

    def of_part(self, raw: pa.RecordBatch) -> Survey:
        """Return the survey of some of these records, which are not text or bytes.

        It keeps the answers of the registry.
        """
        part = Survey(self._topic, self._origin.part, self._find_registry)
        part._origin = self._origin
        part._found = self._found
        part._versions = self._versions
        part._has_asked = self._has_asked
        part.is_structured = True
        part.has_text_times = self.has_text_times
        part.add(raw)
        return part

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
                name: None for names in _decoded(schema.names_in, payloads) for name in names
            }
            self._add_times(schema_id, payloads)
        elif kind_of(schema) == "JsonSchema":
            values = _decoded(partial(self._origin.value_of, schema_id), payloads)
            is_spread = self._origin.is_spread(shape_of(schema).type)
            self._json.add(
                [value for value in values if type(value) is dict]
                if is_spread
                else [{VALUE: value} for value in values]
            )

    def _add_times(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> None:
        """Sample the Timestamps of Protobuf. Decoding is slow, so skip schemas without one."""
        schema = self._found[schema_id]
        if self.has_text_times:
            return
        if not any(str(TIME) in str(kind) for kind in self._messages_of(schema_id)):
            return
        by_message = defaultdict(list)
        for message, value in _decoded(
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
                _decoded(decode, payloads[start : start + PROBES_MAX])
                for start in range(0, len(payloads), PROBES_MAX)
            )
        return 2 * len(_decoded(decode, payloads[:PROBES_MAX])) >= min(len(payloads), PROBES_MAX)

    def decoder(
        self,
        *,
        option: Callable[[str], str] | None = None,
        is_for_sql: bool = False,
        is_final: bool = False,
        warn: Callable[[str], None] = lambda text: None,
    ) -> GuessedColumns:
        """Return the decoder for the columns that hold the sample.

        `option` formats a type declaration for the advice in warnings. `is_final` means that a
        later value with more digits starts the query again. Raises ClientError.
        """
        found = with_fallback(self.fields(), self._superseded_type)
        whole = self.whole()
        origin = self._origin if self._schemas else self._origin._replace(codec=None)
        decoder = partial(
            Decoder, origin, declared=self._declared.places, option=option, is_for_sql=is_for_sql
        )
        if whole is not None:
            has_numbers = not self._declared.columns and 2 * self._numbers > self._count
            return GuessedColumns(
                partial(decoder, is_whole=True),
                self._declared.over(whole),
                guessed=frozenset(),
                usual={(VALUE,): self._plain_numbers.type_of_numbers(())} if has_numbers else {},
            )

        self._warn_of_misspelt(found, warn)
        with_words = self._needed_words(found)
        for place in with_words:
            found = with_type_at(found, place, JSON)
        found = self._with_json_for_query(found, warn)
        kinds = [kind for schema_id in self._schemas for kind in self._types_of(schema_id)]
        has_fields = (
            self._objects > 0
            or any(map(origin.is_spread, kinds))
            or self._declared.over(NO_FIELDS).names not in ([], [VALUE])
        )
        # Most fields that are nearly always null have text, and JSON would put it in quotes.
        kind = pa.struct(
            {
                field.name: finished(field.type, unknown=pa.string())
                for field in self._declared.over(found)
            }
        )

        kind = self._with_mixed_resolved(kind, option, warn, is_for_sql=is_for_sql)
        numbers: dict[Place, TextNumber] = {}
        if is_for_sql and option is not None:
            self._warn_of_decimals(kind, option, warn)
            numbers = self.text_numbers(kind, option, is_open=not is_final)

        guessed = self._guessed_places(kind)
        usual = self.usual_types(kind) | with_words
        if option is not None and not is_for_sql:
            for place, each in usual.items():
                effect = "it is JSON, in which text has quotes"
                warn(self._several_types(place, effect, option(declaration_of(place, each))))
        of_fields = partial(decoder, is_whole=False, has_fields=has_fields)
        return GuessedColumns(
            of_fields,
            kind,
            guessed=guessed,
            usual=usual,
            undecided=self.undecided(kind),
            numbers=numbers,
        )

    def undecided(self, kind: Type) -> frozenset[Place]:
        """Return the fields that are strings only because of words such as `n/a`."""
        places = filter(self._json.has_gaps, self._guessed_places(kind))
        return frozenset(place for place in places if type_at(kind, place) == pa.string())

    def _needed_words(self, kind: Type) -> dict[Place, Type]:
        """Return the fields of numbers whose words the query needs, as in `price <> 'n/a'`."""
        declared = self._declared
        return {
            place: type_at(kind, place)
            for place in filter(self._json.has_gaps, self._guessed_places(kind))
            if is_number(type_at(kind, place))
            if name_in_query(place) in declared.uses.texts or declared.is_used_as_json(place)
        }

    def _guessed_places(self, kind: Type) -> frozenset[Place]:
        """Return the fields whose types come neither from a schema nor from the user."""
        given = self._declared.over(self.declared())
        known = frozenset(place for place, each in simple_types(given) if each != UNKNOWN)
        return frozenset(place for place, _ in simple_types(kind) if not covers(known, place))

    def usual_types(self, kind: Type) -> dict[Place, Type]:
        """Return the type of most values, for each field that is JSON only because of the rest."""
        guessed = self._guessed_places(kind)
        places = (place for place, each in simple_types(kind) if each == JSON and place in guessed)
        return {at: usual for at in places if (usual := self._json.usual_type(at)) != UNKNOWN}

    @property
    def is_guessing(self) -> bool:
        """True if other records may add fields or change their types. Raises ClientError."""
        kind = self._checked_type(is_for_sql=False)
        if self.whole() is not None:
            return False
        kind = with_fallback(kind, self._superseded_type)
        return not kind.num_fields or bool(self._guessed_places(kind))

    def keep_latest(
        self, scanner: Scanner, cut: Cut, retained: Callable[[Offsets], Offsets], count: int
    ) -> None:
        """Guess the types again, from a sample of `count` records without the superseded ones.

        The format of the topic and the names of its fields stay. Raises ClientError.
        """
        kind = self.fields()
        for place, usual in self.usual_types(kind).items():
            kind = with_type_at(kind, place, usual)
        self._superseded_type = kind
        cut = replace(cut, offsets=retained(cut.offsets))
        latest = self.latest = LatestOffsets(cut, scanner.chunks(cut.offsets))

        def guess_from(batches: Iterable[pa.RecordBatch], enough: int) -> int:
            self._json = Guess()
            found = 0
            for raw in filter(len, map(latest.select, batches)):
                self._add_objects(raw)
                found += len(raw)
                if found >= enough:
                    break
            return found

        offsets = retained(cut.offsets)
        needed = min(LATEST_MIN, count, latest.key_count)
        if guess_from(sample_of(scanner, offsets, count), count_of(offsets)) < needed:
            with closing(scanner.chunks(offsets)) as chunks:
                guess_from((raw for raw, _ in chunks), needed)

    def end_sample(self) -> None:
        """Records that are added from now on were chosen for being odd, so they have no vote."""
        self._json.end_vote()
        self._json.keep_shapes(self._declared.uses.may_look_into)
        self._sampled_type = self._checked_type(is_for_sql=False)

    def cover(
        self,
        scanner: Scanner,
        cut: Cut,
        retained: Callable[[Offsets], Offsets],
        *,
        is_for_sql: bool = False,
    ) -> None:
        """Widen the guessed types until they hold all values at the offsets and times of a cut.

        Each pass reads only the offsets that are still `retained`.

        Call it after `end_sample`. It reads nothing if no type is guessed. Raises ClientError.
        """
        if not self.is_guessing:
            return
        kind = self._checked_type(is_for_sql=is_for_sql)
        # A new type may not hold an earlier value, as a double does not hold every long. So the
        # last pass is one that changes nothing.
        for _ in range(PASSES_MAX):
            before = kind
            unread = dict(retained(cut.offsets))
            while (wider := self._next_type(scanner, cut, unread, kind, is_for_sql)) is not None:
                kind = wider
            if kind == before:
                break

    def warn_of_shapes(self, warn: Callable[[str], None]) -> None:
        """Warn of the objects and lists that have become JSON since `end_sample`."""
        for place, _ in simple_types(self._checked_type(is_for_sql=False)):
            if pa.types.is_nested(type_at(self._sampled_type, place)):
                warn(
                    f"{text_of_place(place)} is JSON, because some values after the sample have "
                    "another shape; declare its type to keep the usual shape"
                )

    def _checked_type(self, *, is_for_sql: bool) -> Type:
        """Return a type that refuses each value which would change the guess."""
        fields = self._declared.over(self.fields())
        kind = pa.struct({each.name: finished(each.type, unknown=UNKNOWN) for each in fields})
        if is_for_sql:
            for place, usual in self.usual_types(kind).items():
                kind = with_type_at(kind, place, usual)
        return kind

    def _next_type(
        self, scanner: Scanner, cut: Cut, unread: dict[int, range], kind: Type, is_for_sql: bool
    ) -> Type | None:
        """Advance `unread` until records change the type. Return that type, or None at the end."""
        decoder = Decoder(self._origin, kind, is_whole=False, declared=self._declared.places)
        rows_max, part_bytes = chunk_limits(kind.num_fields or 1, item_width_max(kind))
        with closing(scanner.chunks(unread, rows_max=rows_max, part_bytes=part_bytes)) as chunks:
            for batch, covered in chunks:
                for partition, each in covered.items():
                    unread[partition] = range(each.stop, unread[partition].stop)
                raw = within(batch, cut) if self.latest is None else self.latest.select(batch)
                if surely_fit(raw["value"], kind):
                    continue
                _, reasons = decoder.decode(raw)
                if not reasons:
                    continue
                self._add_objects(raw.take(sorted(reasons)))
                if (wider := self._checked_type(is_for_sql=is_for_sql)) != kind:
                    return wider
        return None

    def _add_objects(self, raw: pa.RecordBatch) -> None:
        """Add only the JSON objects, so that the sample still decides the format of the topic."""
        for schema_id, rows, payloads in self._origin.groups(raw):
            if schema_id is None:
                self._add_headers(raw, rows)
                self._json.add([each for each in _decoded(parsed, payloads) if type(each) is dict])
            elif schema_id in self._schemas and kind_of(self._found[schema_id]) == "JsonSchema":
                self._add_with_schema(schema_id, payloads)

    def add_late(self, raw: pa.RecordBatch) -> None:
        """Add records after `end_sample`. They change types, but not the format of the topic."""
        if self.whole() is None:
            self._add_objects(raw)
        else:
            values = _decoded(parsed, raw["value"].drop_null())
            self._plain_numbers.add([value for value in values if type(value) in (int, Raw)])

    def learns_from(self, raw: pa.RecordBatch) -> bool:
        """Add late records, and return True if they add a field or change a type."""

        def guesses() -> object:
            fields = self._declared.over(self.fields())
            usual = self.usual_types(fields) | self._needed_words(fields)
            scales = list(map(self._json.text_scale, self._places_of_text_numbers(fields)))
            return fields, usual, scales, self._plain_numbers.type_of_numbers(())

        before = guesses()
        self.add_late(raw)
        return guesses() != before

    def _several_types(self, place: Place, effect: str, fix: str) -> str:
        return (
            f"{self._topic}: {text_of_place(place)} has values of several types, "
            f"so {effect}; choose one, as with {fix}"
        )

    def text_numbers(
        self, kind: Type, option: Callable[[str], str], *, is_open: bool = False
    ) -> dict[Place, TextNumber]:
        """Return the fields of strings that hold numbers, if the query may compare them."""
        return {
            place: TextNumber.at(
                self._topic, place, self._json.text_scale(place), option, is_open=is_open
            )
            for place in self._places_of_text_numbers(kind)
        }

    def _places_of_text_numbers(self, kind: Type) -> Iterator[Place]:
        guess = self._json
        for place, each in simple_types(kind):
            is_compared = self._declared.uses.may_compare(name_in_query(place))
            is_text = each in (pa.string(), MIXED) and not covers(self._declared.places, place)
            if not (is_compared and is_text):
                continue
            has_more_numbers = each == MIXED and guess.surplus_of_numbers(place) > 0
            if has_more_numbers or guess.has_numbers_in_strings(place):
                yield place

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

    def _with_json_for_query(self, found: Type, warn: Callable[[str], None]) -> Type:
        """Give the type JSON to each field of no single type that the query uses as JSON."""
        if not self._declared.json_names:
            return found
        for place, kind in list(simple_types(found)):
            is_open = kind in (UNKNOWN, MIXED) or (
                kind != JSON and self._json.has_several_types(place)
            )
            if is_open and self._declared.is_used_as_json(place):
                found = with_type_at(found, place, JSON)
                warn(
                    f"{self._topic}: {text_of_place(place)} is JSON, in which text has quotes, "
                    "because the query uses it as JSON"
                )
        return found

    def _with_mixed_resolved(
        self,
        kind: Type,
        option: Callable[[str], str] | None,
        warn: Callable[[str], None],
        *,
        is_for_sql: bool,
    ) -> Type:
        """Choose a type for each field that has both strings and other values.

        SQL gets text. `read` must keep the types of the values, so that `write` can restore them.
        """
        places = [place for place, each in simple_types(kind) if each == MIXED]
        of_schemas = self._declared.over(self.declared()) if places else NO_FIELDS
        converted = set(self._places_of_text_numbers(kind)) if is_for_sql else set()
        for place in (place for place in places if place not in converted):
            is_guessed = type_at(of_schemas, place) == UNKNOWN
            if is_for_sql and is_guessed and self._json.type_of_numbers(place) == UNKNOWN:
                effect = "all of them are text"
                other = JSON
            elif is_for_sql:
                effect = "its numbers are compared as text"
                other = pa.float64()
            elif is_guessed:
                # Other values are shown as text, and their records keep their bytes.
                kind = with_type_at(kind, place, pa.string())
                continue
            else:
                kind = with_type_at(kind, place, JSON)
                effect = "it is JSON, in which text has quotes"
                other = pa.string()
            if option is not None:
                warn(self._several_types(place, effect, option(declaration_of(place, other))))
        return kind

    def fields(self, known: Type = NO_FIELDS) -> Type:
        """Return the fields of the schemas and of the JSON objects.

        Their types are not `finished`. Raises ClientError.

        A `known` object or list gains the fields of the sample, even if some records have another
        type in its place.
        """
        if not self._count:
            with suppress(HiddenRegistry):  # No record needs a schema yet.
                self._ask_registry(is_named=False)
        inferred = self._json.type(reduce(common_type, self._schema_types(is_json=True), known))
        return self._with_numbers_of_schemas(with_plain_json(self._evolved(), inferred))

    def _with_numbers_of_schemas(self, fields: Type) -> Type:
        """Keep a schema's number type, unless most records are plain JSON with other values."""
        for place, kind in simple_types(self._evolved()):
            is_lost = is_number(kind) and type_at(fields, place) in (MIXED, JSON)
            if is_lost and self._fitting.total() + self._json.surplus_of_numbers(place) >= 0:
                fields = with_type_at(
                    fields, place, common_type(kind, self._json.type_of_numbers(place))
                )
        return fields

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

    def inferred(self) -> Type:
        """Return only the fields of the JSON objects.

        An object is JSON if it has too many names, or if other records have other values there.
        """
        return self._json.type(NO_FIELDS)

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


def _decoded(decode: Callable[[bytes], Any], payloads: pa.BinaryArray) -> list[Any]:
    """Decode the payloads, and skip those that fail. The reader reports them later."""
    found = []
    for payload in payloads.to_pylist():
        try:  # noqa: SIM105  # `suppress` would add half to the time.
            found.append(decode(payload))
        except Mismatch, BeyondLimit, Unconvertible:
            pass
    return found
