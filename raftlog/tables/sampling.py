"""Chooses the columns of a topic before it is read: from all versions of its schemas, and from a sample of its records."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.records.codec import Part, SchemaId, Unconvertible
from raftlog.records.conversion import subject_of
from raftlog.records.formats.problems import BeyondLimit, Mismatch
from raftlog.records.formats.values import parsed
from raftlog.records.registry_access import HiddenRegistry

from .cursor import as_text
from .decoding import ID_BYTES, Decoder, Origin, has_header, kind_of, shape_of
from .formats.inference import Guess
from .formats.times import TIME, Times
from .formats.types import NO_FIELDS, UNKNOWN, VALUE, Type, common_type, finished
from .scan import ROWS_MAX, Offsets, Scanner, count_of

if TYPE_CHECKING:
    from raftlog.records.registry import SchemaRegistry

PARTITIONS_MAX: Final = 16  # A sample that does not cover the topic comes from the largest partitions.
BYTES_PER_RECORD: Final = 10_000  # A sample of larger records has fewer of them.
UNKNOWN_IDS_MAX: Final = 20  # Other bytes may look like the id of a schema. After so many, the registry is not asked again.
PROBES_MAX: Final = 20  # So many records of each batch are decoded to try a schema of another subject.


def sample_of(scanner: Scanner, offsets: Offsets, count: int) -> Iterator[pa.RecordBatch]:
    """Yield about `count` records, half from the starts of partitions and half from their ends. The same records give the same sample."""
    filled = {partition: each for partition, each in sorted(offsets.items()) if each}
    is_all = count_of(filled) <= count
    chosen = list(filled) if is_all else sorted(sorted(filled, key=lambda partition: -len(filled[partition]))[:PARTITIONS_MAX])
    for partition in chosen:
        rest = filled[partition]
        share = len(rest) if is_all else max(1, count // (2 * len(chosen)))
        for is_end in (False, True):
            rows_left, bytes_left = share, (count if is_all else share) * BYTES_PER_RECORD
            with closing(scanner.chunks({partition: rest[-share:] if is_end else rest}, rows_max=min(share, ROWS_MAX))) as chunks:
                for batch, covered in chunks:
                    yield batch
                    rest = range(covered[partition].stop, rest.stop)
                    rows_left, bytes_left = rows_left - len(batch), bytes_left - batch.nbytes
                    if bytes_left <= 0 or (rows_left <= 0 and not is_end):
                        break


class Survey:
    """The formats of a topic's keys or values, according to a sample and the registry."""

    def __init__(self, topic: str, part: Part, find_registry: Callable[[], SchemaRegistry | None]) -> None:
        """`find_registry` is called only if records seem to have a schema, or there are none."""
        self._topic, self._find_registry = topic, find_registry
        self._origin = Origin(part, subject_of(topic, part), None)
        self._found: dict[SchemaId, Any] = {}  # The newest version comes first.
        self._versions: set[SchemaId] = set()
        self._fitting: Counter[SchemaId] = Counter()  # The number of records that have each schema.
        self._unfitting: Counter[SchemaId] = Counter()  # The number of records that only seem to have it.
        self._unknown_ids: set[SchemaId] = set()
        self._messages: dict[str, None] = {}  # The Protobuf messages that the sample has.
        self._json, self._times = Guess(), Times()
        self._count = self._objects = self._framed = 0
        self._is_text, self._has_asked = True, False
        self.is_structured = False  # Set it before `add` if the records are known not to be text or bytes. Then no majority is needed.
        self.has_text_times = False  # Set it before `add` if each Timestamp of Protobuf is to be a string, which holds them all.

    @property
    def _schemas(self) -> dict[SchemaId, Any]:
        """Other bytes may look like an id. So a schema of another subject must fit its records, and most of the sample must have fields."""
        is_usual = self.is_structured or 2 * (self._fitting.total() + self._objects) > self._count
        return {
            key: schema for key, schema in self._found.items() if key in self._versions or (is_usual and self._fitting[key] > self._unfitting[key])
        }

    @property
    def formats(self) -> list[Any]:
        """The parsed schemas. The newest version comes first."""
        return list(self._schemas.values())

    @property
    def has_schemas(self) -> bool:
        return bool(self._schemas)

    @property
    def lacks_schemas(self) -> bool:
        """True if at least half of the records of the sample seem to name a schema, and no registry was found for them."""
        return 0 < self._count <= 2 * self._framed and not self._schemas

    def add(self, raw: pa.RecordBatch) -> None:
        """Raises ClientError."""
        part = self._origin.part
        data = raw[part].drop_null()
        is_named = bool(has_header(raw, part).any())
        is_framed = pc.and_(pc.is_in(pc.binary_slice(data, 0, 1), pa.array([b"\0", b"\1"])), pc.greater_equal(pc.binary_length(data), ID_BYTES))
        self._count, self._framed = self._count + len(data), self._framed + (len(data) if is_named else is_framed.true_count)
        self._is_text = self._is_text and not pc.match_substring(data, "\0").true_count and not as_text(data)[1]
        if is_named or is_framed.true_count:
            self._ask_registry(is_named=is_named)
        for schema_id, _, payloads in self._origin.groups(raw):
            if schema_id is not None:
                self._add_with_schema(schema_id, payloads)
            elif part == "value":
                objects = [value for value in _decoded(parsed, payloads) if type(value) is dict]
                self._objects += len(objects)
                self._json.add(objects)

    def of_part(self, raw: pa.RecordBatch) -> Survey:
        """Return the survey of some of these records, which are not text or bytes. It keeps the answers of the registry."""
        part = Survey(self._topic, self._origin.part, self._find_registry)
        part._origin, part._found, part._versions, part._has_asked = self._origin, self._found, self._versions, self._has_asked
        part.is_structured, part.has_text_times = True, self.has_text_times
        part.add(raw)
        return part

    def _ask_registry(self, *, is_named: bool) -> None:
        """Keys have schemas only if their subject exists, or a header says so: most keys that are numbers begin with 0, too."""
        if self._origin.codec is None and (is_named or not self._has_asked) and (registry := self._find_registry()) is not None:
            versions = registry.versions(self._topic, self._origin.part)
            if versions or is_named or self._origin.part == "value":
                self._origin = self._origin._replace(codec=registry.codec)
            for schema_id in versions:
                with suppress(Unconvertible):
                    self._found[schema_id] = registry.codec.format(schema_id)
            self._versions, self._has_asked = set(versions), True

    def _add_with_schema(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> None:
        assert self._origin.codec is not None
        if schema_id not in self._found and (self.is_structured or len(self._unknown_ids) < UNKNOWN_IDS_MAX):
            try:
                self._found[schema_id] = self._origin.codec.format(schema_id)
            except Unconvertible:
                self._unknown_ids.add(schema_id)
        schema: Any = self._found.get(schema_id)
        if schema is None:
            return
        (self._fitting if self._fits(schema_id, payloads) else self._unfitting)[schema_id] += len(payloads)
        if kind_of(schema) == "Protobuf":
            self._messages |= {name: None for names in _decoded(schema.names_in, payloads) for name in names}
            self._add_times(schema_id, payloads)
        elif kind_of(schema) == "JsonSchema":
            values = _decoded(partial(self._origin.value_of, schema_id), payloads)
            is_spread = self._origin.is_spread(shape_of(schema).type)
            self._json.add([value for value in values if type(value) is dict] if is_spread else [{VALUE: value} for value in values])

    def _add_times(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> None:
        """Decoding Protobuf is slow, so it is done only for a schema with a Timestamp."""
        schema = self._found[schema_id]
        if self.has_text_times or not any(str(TIME) in str(kind) for kind in self._messages_of(schema)):
            return
        by_message = defaultdict(list)
        for message, value in _decoded(lambda payload: schema.typed(self._origin.value_of(schema_id, payload)), payloads):
            by_message[message].append(value)
        for message, values in by_message.items():
            self._times.add(shape_of(schema, message).type, values)

    def _fits(self, schema_id: SchemaId, payloads: pa.BinaryArray) -> bool:
        if schema_id in self._versions:
            return True
        decode = partial(self._origin.value_of, schema_id)
        if self.is_structured:
            return any(_decoded(decode, payloads[start : start + PROBES_MAX]) for start in range(0, len(payloads), PROBES_MAX))
        return 2 * len(_decoded(decode, payloads[:PROBES_MAX])) >= min(len(payloads), PROBES_MAX)

    def decoder(self) -> Decoder:
        """Return the decoder for the columns that hold all of the sample. Raises ClientError."""
        found, whole = self.fields(), self.whole()
        origin = self._origin if self._schemas else self._origin._replace(codec=None)
        if whole is not None:
            return Decoder(origin, whole, is_whole=True)
        has_fields = self._objects > 0 or any(origin.is_spread(kind) for schema in self._schemas.values() for kind in self._types_of(schema))
        return Decoder(origin, pa.struct({field.name: finished(field.type) for field in found}), is_whole=False, has_fields=has_fields)

    def fields(self, known: Type = NO_FIELDS) -> Type:
        """Return the fields of the schemas and of the JSON objects. Their types are not `finished`. Raises ClientError.

        A `known` object or list gains the fields of the sample, even if some records have another type in its place.
        """
        if not self._count:
            with suppress(HiddenRegistry):  # No record needs a schema yet.
                self._ask_registry(is_named=False)
        inferred = self._json.type(reduce(common_type, self._declared(is_json=True), known))
        return reduce(common_type, [*self._declared(is_json=False), inferred], NO_FIELDS)

    def declared(self) -> Type:
        """Return only the fields of the schemas. Call `fields` first."""
        return reduce(common_type, [*self._declared(is_json=False), *self._declared(is_json=True)], NO_FIELDS)

    def inferred(self) -> Type:
        """Return only the fields of the JSON objects. An object with too many names, or beside other values, is JSON."""
        return self._json.type(NO_FIELDS)

    def _declared(self, *, is_json: bool) -> list[Type]:
        kinds = (kind for schema in self._schemas.values() if (kind_of(schema) == "JsonSchema") == is_json for kind in self._types_of(schema))
        return [kind if self._origin.is_spread(kind) else pa.struct({VALUE: kind}) for kind in kinds]

    def whole(self) -> Type | None:
        """Return the only field if the sample is text or bytes, and otherwise None. Call `fields` first."""
        if self.is_structured or self._schemas or (self._origin.part == "value" and 2 * self._objects >= self._count):
            return None
        return pa.struct({VALUE: pa.string() if self._is_text else pa.binary()})

    def _types_of(self, schema: Any) -> list[Type]:
        kinds = self._messages_of(schema)
        return [self._times.type(kind, is_text=self.has_text_times) for kind in kinds] if kind_of(schema) == "Protobuf" else kinds

    def _messages_of(self, schema: Any) -> list[Type]:
        """Return the type of a schema. Protobuf has one for each message in the sample, or else that of its first message."""
        try:
            if kind_of(schema) == "Protobuf" and self._messages:
                return [shape_of(schema, schema.types.named(name)).type for name in self._messages if schema.has_message(name)]
            return [shape_of(schema).type]
        except Mismatch:  # It has no message.
            return [UNKNOWN]


def _decoded(decode: Callable[[bytes], Any], payloads: pa.BinaryArray) -> list[Any]:
    """Leave out what can't be decoded. The reader reports it later."""
    found = []
    for payload in payloads.to_pylist():
        try:  # noqa: SIM105  # `suppress` would add half to the time.
            found.append(decode(payload))
        except (Mismatch, BeyondLimit, Unconvertible):
            pass
    return found
