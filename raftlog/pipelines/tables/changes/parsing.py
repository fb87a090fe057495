"""Turns records into changes.

The kinds of a row come from the first of these that it has: the user's declaration, the header of
`raftlog capture`, an Avro schema, the header `raftlog.types`, an embedded schema of Kafka Connect,
and else the values.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import ClientError, SubjectForbidden
from raftlog.clients.records.captured.placeholders import LITERALS_HEADER, apparent_placeholders
from raftlog.clients.records.captured.values import COLUMNS_HEADER, PLACEHOLDER
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.schemas.codec import Frame, Part, Unconvertible, frame_of, header_of
from raftlog.clients.records.schemas.conversion import subject_of

from ..client import NO_REGISTRY, TableClient
from ..formats.types import NO_FIELDS, VALUE
from ..origin import kind_of, last_headers
from ..scan import Topic
from ..table import NO_TIME, TIMES_MS
from ..typed_records import TYPES_HEADER, types_in
from .change import DELETE, PLAIN, TOMBSTONE, TRUNCATE, Change, Form, Horizon
from .encodings import (
    GUESSED,
    UNREADABLE,
    ConnectReader,
    Convert,
    Encoding,
    connect_schema,
    declared_conversion,
    encoding_of,
    encoding_of_type,
    list_in_text,
    text_of,
)
from .keyless import digest_of, row_key
from .kinds import JSONB, TEXT, known
from .whole_rows import EventTime, WholeRows, whole_rows

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.registry import SchemaRegistry

COPIED_VALUES_MAX: Final = 256
PLANS_KEPT_MAX: Final = 1000
HEX_PREFIX: Final = "\\x"
TRUNCATION_KEYS: Final = (None, "{}")
CLOCK_SKEW_MS_MAX: Final = 60_000


class Envelope(msgspec.Struct, gc=False):
    op: Literal["r", "c", "u", "d", "t"]
    source: Raw
    before: dict[str, Any] | None = None
    after: dict[str, Any] | None = None
    ts_us: EventTime | None = None


class Embedded(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """What Connect's JSON converter writes by default."""

    schema: Raw
    payload: Raw


class Plan(msgspec.Struct, frozen=True):
    """The form of some rows, and the conversions that their fields need, in order."""

    form: Form
    conversions: tuple[tuple[str, Convert], ...]
    suspects: tuple[str, ...]  # The fields whose placeholder may be base64, a list or JSON.


# A fraction keeps its digits.
ENVELOPES: Final = msgspec.json.Decoder(Envelope, float_hook=Raw)
EMBEDDED: Final = msgspec.json.Decoder(Embedded)
ANY_JSON: Final = msgspec.json.Decoder(float_hook=Raw)


class ChangeParser:
    """Parses the records of one topic. A bad record becomes a change with an error."""

    def __init__(self, client: TableClient, topic: str, registry_url: str | None) -> None:
        # Whether keys that name a schema are decoded. The first such key decides permanently.
        # Otherwise a key would not find its row after a start with another registry.
        self.decodes_keys: bool | None = None
        # The number of each field's column, if the rows need keys. See keyless.py.
        self.keyless_columns: Mapping[str, int] = {}
        self._last_source: object = None
        self._client = client
        self._topic = topic
        self._registry_url = registry_url
        self._registry: SchemaRegistry | None = None
        self._has_looked = False  # True once this batch has looked for the registry.
        self._declared: Mapping[str, str] = {}
        self._renamed: Mapping[str, str] = {}
        self._takes_whole = True
        self._literals: bytes | None = None  # That header of the record that is being parsed.
        self._plan = lru_cache(PLANS_KEPT_MAX)(self._make_plan)

    def use(self, declared: Mapping[str, str], *, has_fields: bool) -> None:
        """Set the declared kinds. If the table `has_fields`, a value without fields is bad."""
        self._takes_whole = not has_fields
        if declared != self._declared:
            self._declared = declared
            self._plan.cache_clear()

    def rename(self, fields: Mapping[str, str]) -> None:
        """Set the present name for each former field of a capture's events."""
        if fields != self._renamed:
            self._renamed = fields
            self._plan.cache_clear()

    def _with_present_names(self, fields: dict[str, Any]) -> dict[str, Any]:
        # Before the snapshot, the two names may have been two columns.
        names = {old: new for old, new in self._renamed.items() if new not in fields}
        return {names.get(name, name): value for name, value in fields.items()}

    def parse(self, raw: pa.RecordBatch) -> list[Change]:
        """Return one change for each record of a Scanner. Raises ClientError."""
        self._has_looked = False
        numbers = [raw[name].to_numpy().tolist() for name in ("partition", "offset")]
        times_ms = raw["timestamp_ms"].to_numpy().tolist()
        changes = list(map(Change, *numbers, times_ms, self._keys(raw), strict=True))
        for change, value, header, schema_header, literals, types_header in zip(
            changes,
            raw["value"].to_pylist(),
            last_headers(raw, COLUMNS_HEADER),
            last_headers(raw, header_of("value")),
            last_headers(raw, LITERALS_HEADER),
            last_headers(raw, TYPES_HEADER),
            strict=True,
        ):
            self._literals = literals
            try:
                if value is None:
                    change.op = TOMBSTONE
                elif schema_header is None and value[:1] > b"\1":  # It has no magic byte.
                    if types_header is None or header is not None:
                        self._read_json(change, value, header)
                    else:
                        self._read_typed(change, value, types_header)
                else:
                    self._read_framed(change, value, header, schema_header)
            except Unconvertible as problem:
                change.error = f"the value {problem}"
            except UNREADABLE as problem:
                change.error = f"the value can't be read: {problem}"

        for index in np.flatnonzero(_is_time_out_of_range(raw)).tolist():
            change = changes[index]
            change.error = f"the timestamp {change.timestamp_ms} is not within the years 1 to 9999"
            change.timestamp_ms = NO_TIME
        return changes

    def parse_whole_rows(
        self, raw: pa.RecordBatch, unused: Collection[str] = ()
    ) -> WholeRows | None:
        """Return the values that `parse` would find, as columns, or else None.

        All records must be inserts, updates or snapshot rows from `raftlog capture`, with the same
        header, a key that needs no decoding, and no placeholder. The fields `unused` are left out.
        """
        if self._declared or raw["value"].null_count or raw["key"].null_count:
            return None
        if _is_time_out_of_range(raw).any() or _text_keys(raw) is None:
            return None
        if set(last_headers(raw, header_of("value"))) != {None}:
            return None
        header, *others = set(last_headers(raw, COLUMNS_HEADER))
        if header is None or others:
            return None
        try:
            plan = self._plan(header, schema=None, is_envelope=True, names=(), classes=())
            assert not plan.conversions  # With this header, only a declared kind needs one.
            return whole_rows(_value_blocks(raw), plan.form, plan.suspects, unused)
        except UNREADABLE:
            return None

    def _keys(self, raw: pa.RecordBatch) -> list[str | None]:
        """Return each key as a text that does not depend on the version of its schema."""
        texts = _text_keys(raw)
        if texts is not None:
            return list(texts.to_pylist())
        headers = last_headers(raw, header_of("key"))
        return [
            None if key is None else self._key(key, header)
            for key, header in zip(raw["key"].to_pylist(), headers, strict=True)
        ]

    def _key(self, key: bytes, header: bytes | None) -> str:
        try:
            decoded = self._decoded_key(key, header)
        except SubjectForbidden as error:
            # The registry does not name a subject that the user may not read.
            raise SubjectForbidden(
                f"{error}; for the key of a capture's truncation, that is PREFIX-truncation"
            ) from None
        if decoded is not None:
            key = decoded
        elif b'"payload"' in key:
            with suppress(*UNREADABLE):
                key = msgspec.json.format(EMBEDDED.decode(key).payload, indent=-1)
        with suppress(UnicodeError):
            if b"\0" not in key and not key.startswith(HEX_PREFIX.encode()):
                return key.decode()
        return HEX_PREFIX + key.hex()

    def _decoded_key(self, key: bytes, header: bytes | None) -> bytes | None:
        """Return the JSON of a key with a schema, or None if the key stays as it is."""
        frame = text = None
        with suppress(Unconvertible, *UNREADABLE):
            frame = self._frame(key, "key", header)
            if frame is None or self.decodes_keys is False:
                return None
            if (registry := self._find_registry()) is not None:
                text = registry.codec.decode_frame(frame)
                with suppress(ValueError):
                    text = msgspec.json.format(text, indent=-1)
        if frame is not None and self.decodes_keys is None:
            self.decodes_keys = text is not None
        if frame is not None and text is None and self.decodes_keys and not self._knows(frame):
            raise ClientError(
                f"{self._topic}: the earlier keys were decoded with their schema, but that of the "
                "next one is not found; name its registry with --registry"
            )
        return text

    def _knows(self, frame: Frame) -> bool:
        with suppress(Unconvertible):
            return self._registry is not None and bool(self._registry.codec.format(frame.schema_id))
        return False

    def _frame(self, data: bytes, part: Part, header: bytes | None) -> Frame | None:
        # No schema has the id 0, but small binary numbers begin like this.
        if header is None and data.startswith(bytes(5)):
            return None
        headers = [] if header is None else [(header_of(part), header)]
        return frame_of(data, part, headers, subject_of(self._topic, part))

    def _find_registry(self) -> SchemaRegistry | None:
        if self._registry is None and not self._has_looked:
            self._registry = self._client.registry(self._registry_url)
            self._has_looked = True
        return self._registry

    def _read_framed(
        self, change: Change, data: bytes, header: bytes | None, schema_header: bytes | None
    ) -> None:
        has_schemas = self._registry_url != NO_REGISTRY
        frame = self._frame(data, "value", schema_header) if has_schemas else None
        if frame is None:
            self._read_json(change, data, header)
            return
        registry = self._find_registry()
        if registry is None:
            raise ClientError(
                f"{self._topic}: the values seem to have a schema; name their registry with "
                f"--registry, or do without schemas with --registry {NO_REGISTRY}"
            )
        schema: Any = registry.codec.format(frame.schema_id)
        if kind_of(schema) != "Avro" or schema.root.kind != "record":
            self._read_json(change, registry.codec.decode_frame(frame), header)
            return
        value = ConnectReader(schema.types, frame.payload).whole(schema.root)
        if value.keys() >= {"op", "source", "before", "after"}:
            envelope = msgspec.convert(value | {"source": Raw()}, Envelope)
            self._take_envelope(change, envelope, header, schema.root)
            self._last_source = value["source"]
        else:
            self._take_plain(change, value, schema.root)

    def last_commit_time(self) -> object:
        """Return `source.ts_ms` of the last envelope, or None. A transaction's events share it."""
        source = self._last_source
        if isinstance(source, Raw):
            with suppress(ValueError, RecursionError):
                source = ANY_JSON.decode(source)
        return source.get("ts_ms") if isinstance(source, dict) else None

    def _read_json(self, change: Change, data: bytes, header: bytes | None) -> None:
        schema = None
        if header is not None:
            envelope: Envelope | None = ENVELOPES.decode(data)
        else:
            schema, payload = _split_embedded(data)
            if payload is None:
                change.op = TOMBSTONE
                return
            data = payload
            envelope = _envelope_in(data)

        # A plain value may also have `op` and `source`. A real truncation has no row's key.
        if envelope is None:
            self._read_plain(change, data, schema)
        elif (
            envelope.after
            or envelope.before
            or (envelope.op == TRUNCATE and change.key in TRUNCATION_KEYS)
        ):
            self._take_envelope(change, envelope, header, schema)
        elif envelope.op == DELETE and b'"before"' in data:
            change.op = DELETE
        else:
            self._read_plain(change, data, schema)

    def _read_typed(self, change: Change, data: bytes, types_header: bytes) -> None:
        """Read a row whose header names its types. It is no envelope, whatever its fields are."""
        row = None
        if not types_header or types_in(types_header) is not NO_FIELDS:
            with suppress(ValueError):
                row = ANY_JSON.decode(data)
        if type(row) is not dict:
            self._read_json(change, data, None)
            return
        plan = self._plan(None, None, False, (*row,), (*map(type, row.values()),), types_header)
        change.json = data
        _take_row(change, row, plan)

    def parse_again(self, texts: Iterable[bytes]) -> list[Change]:
        """Return the rows of the JSON objects that a table gives back. Raises ValueError."""
        changes = []
        for text in texts:
            changes.append(change := Change(0, 0, NO_TIME, None))
            change.json = text
            try:
                row = exact_json.loads(text)
                _take_row(change, row, self._guessed_plan(row, False))
            except UNREADABLE as problem:
                raise ValueError(f"a row in the table does not fit: {problem}") from None
        return changes

    def _read_plain(self, change: Change, data: bytes, schema: bytes | None) -> None:
        try:
            row = ANY_JSON.decode(data)
        except ValueError:
            row = _lenient_json(data)
        if type(row) is not dict:
            if not self._takes_whole:
                raise Mismatch("it is not a JSON object")
            row = {VALUE: data if self._declared.get(VALUE) == "bytea" else data.decode()}
            schema = None
        elif schema is None:
            change.json = data
        self._take_plain(change, row, schema)

    def _take_envelope(
        self, change: Change, envelope: Envelope, header: bytes | None, schema: Any
    ) -> None:
        op = change.op = envelope.op
        change.event_us = envelope.ts_us
        self._last_source = envelope.source
        if op == TRUNCATE:  # It has no row, so no problem of its columns may hold it back.
            return
        row = envelope.before if op == DELETE else envelope.after
        if row is None:
            if op != DELETE:
                raise Mismatch("the envelope has no row in `after`")
            row = {}
        if self._renamed and header is not None:
            row = self._with_present_names(row)
        if change.key is None and header is not None and self.keyless_columns:
            self._make_key(change, row, envelope.before)
        is_typed = header is not None or schema is not None
        plan = self._plan(header, schema, True, (*row,), ()) if is_typed else None
        if op != "r" and (plan is None or plan.suspects or PLACEHOLDER in row.values()):
            self._take_placeholders(change, row, plan)
        _take_row(change, row, plan or self._guessed_plan(row, True))

    def _make_key(self, change: Change, row: dict[str, Any], before: dict[str, Any] | None) -> None:
        """Call this before values are converted, so that declared types change no digest."""
        change.is_keyless = True
        change.key = row_key(change.offset, digest_of(row, self.keyless_columns))
        if before is not None:
            change.old_digest = digest_of(self._with_present_names(before), self.keyless_columns)

    def _take_plain(self, change: Change, row: dict[str, Any], schema: Any) -> None:
        plan = None if schema is None else self._plan(None, schema, False, (*row,), ())
        self._take_placeholders(change, row, plan)  # Debezium's ExtractNewRecordState keeps them.
        _take_row(change, row, plan or self._guessed_plan(row, False))

    def _take_placeholders(self, change: Change, row: dict[str, Any], plan: Plan | None) -> None:
        fields = apparent_placeholders(row, row if plan is None else plan.suspects)
        if not fields:
            return
        literals = msgspec.json.decode(self._literals or b"[]", type=set[str])
        literals |= {self._renamed.get(field, field) for field in literals}
        change.unavailable = tuple(field for field in fields if field not in literals)
        row |= dict.fromkeys(change.unavailable)

    def _guessed_plan(self, row: dict[str, Any], is_envelope: bool) -> Plan:
        return self._plan(None, None, is_envelope, (*row,), (*map(type, row.values()),))

    def _make_plan(
        self,
        header: bytes | None,
        schema: Any,
        is_envelope: bool,
        names: tuple[str, ...],
        classes: tuple[type, ...],
        types_header: bytes | None = None,
    ) -> Plan:
        """Return the plan for rows with these fields. `classes` are those of untyped values."""
        if header is not None:
            encodings = self._with_present_names(_encodings_in_header(header))
        elif schema is not None:
            encodings = _encodings_in(schema, is_envelope=is_envelope)
        else:
            encodings = _guessed_encodings(names, classes)
        guessed = set(encodings) if classes else set(names) - set(encodings)
        encodings |= {name: Encoding(TEXT) for name in guessed - set(encodings)}
        named = {field.name: encoding_of_type(field.type) for field in types_in(types_header)}
        encodings |= named
        guessed -= named.keys()

        kinds = {name: each.kind for name, each in encodings.items()}
        conversions = [(name, each.convert) for name, each in encodings.items() if each.convert]
        suspects = tuple(
            name
            for name, kind in kinds.items()
            if kind in ("bytea", "json", JSONB) or kind.endswith("[]")
        )
        for name in kinds.keys() & self._declared.keys():
            kind = self._declared[name]
            # A whole number may be a count of days or milliseconds, whatever its schema says.
            is_untyped = name in guessed or kinds[name] in ("integer", "bigint")
            convert: Convert | None = text_of if kind == TEXT else None
            if kind.endswith("[]") and kinds[name] == TEXT:
                conversions.append((name, list_in_text))
            if is_untyped and kind != TEXT:
                convert = declared_conversion(kind, is_envelope=is_envelope)
            if convert is not None:
                conversions.append((name, convert))
            kinds[name] = kind
        declared = self._declared.keys()
        form = Form(kinds, frozenset(guessed - declared), frozenset(named.keys() - declared))
        return Plan(form, tuple(conversions), suspects)


def are_events(raw: pa.RecordBatch, changes: Sequence[Change]) -> list[bool]:
    """Tell for each record whether it is a database's change event, with or without an error."""
    return [
        header is not None or change.op not in (PLAIN, TOMBSTONE)
        for change, header in zip(changes, last_headers(raw, COLUMNS_HEADER), strict=True)
    ]


def _take_row(change: Change, row: dict[str, Any], plan: Plan) -> None:
    for name, convert in plan.conversions:
        if (value := row.get(name)) is not None:
            try:
                row[name] = convert(value)
            except UNREADABLE as problem:
                raise Mismatch(f"{name}: {problem}") from None
    change.row = row
    change.form = plan.form


def _split_embedded(data: bytes) -> tuple[bytes | None, bytes | None]:
    """Return the schema that Connect has embedded, if any, and the payload. None is a tombstone."""
    if data.find(b'"payload"') < 0:  # For bytes, `in` is slower.
        return None, data
    try:
        embedded = EMBEDDED.decode(data)
    except ValueError:
        return None, data
    schema = bytes(embedded.schema)
    payload = bytes(embedded.payload)
    is_typed = schema.startswith(b"{") and b'"type"' in schema
    if (is_typed or schema == b"null") and payload == b"null":
        return None, None
    return (schema, payload) if is_typed else (None, data)


def _envelope_in(data: bytes) -> Envelope | None:
    if data.find(b'"op"') < 0:
        return None
    try:
        return ENVELOPES.decode(data)
    except ValueError:
        return None


def _encodings_in_header(header: bytes) -> dict[str, Encoding]:
    kinds = msgspec.json.decode(header, type=dict[str, Any])
    return {name: Encoding(known(kind)) for name, kind in kinds.items()}


def _guessed_encodings(names: tuple[str, ...], classes: tuple[type, ...]) -> dict[str, Encoding]:
    return {
        name: Encoding(GUESSED.get(each, JSONB))
        for name, each in zip(names, classes, strict=True)
        if each is not type(None)
    }


def _encodings_in(schema: Any, *, is_envelope: bool) -> dict[str, Encoding]:
    """Return the encodings of a row, from the text of Connect's schema or from an Avro type."""
    found = msgspec.json.decode(schema) if isinstance(schema, bytes) else connect_schema(schema)
    if is_envelope:
        found = {field["field"]: field for field in found["fields"]}["after"]
    return {str(field["field"]): encoding_of(field) for field in found["fields"]}


def _lenient_json(data: bytes) -> Any:
    """Return an object that has NaN or Infinity, which many programs write, or else None."""
    try:
        value = exact_json.loads(data)
        msgspec.json.encode(value)  # It refuses lone surrogates, which no table can hold.
    except ValueError:
        return None
    return value


def _is_time_out_of_range(raw: pa.RecordBatch) -> np.ndarray:
    times_ms: np.ndarray = raw["timestamp_ms"].to_numpy()
    return (times_ms < TIMES_MS.start) | (times_ms >= TIMES_MS.stop)


def _value_blocks(raw: pa.RecordBatch) -> Iterator[list[bytes]]:
    """Copy only a few values at a time, so that they stay in the CPU's cache."""
    values = raw["value"]
    starts = range(0, len(values), COPIED_VALUES_MAX)
    return (values.slice(at, COPIED_VALUES_MAX).to_pylist() for at in starts)


def _text_keys(raw: pa.RecordBatch) -> pa.StringArray | None:
    """Return the keys as strings, or None if one may need decoding or escaping."""
    is_special = pc.match_substring_regex(raw["key"], r'\x00|^\x01|^\\x|"payload"')
    if is_special.true_count or any(last_headers(raw, header_of("key"))):
        return None
    try:
        return raw["key"].cast(pa.string())
    except pa.ArrowInvalid:
        return None


def obstacle(change: Change, *, partition_count: int) -> str | None:
    """Return why this change can't be applied by key, so that reading must stop, or None."""
    if change.key is not None or change.op in (None, TOMBSTONE) or change.error is not None:
        return None
    if change.op != TRUNCATE:
        return (
            "the change has no key; give the source table a primary key and a new snapshot. "
            "Only `sink --upsert` copies a table without one, if `raftlog capture` describes it"
        )
    if partition_count > 1 and change.event_us is None:
        return "the truncation has no ts_us to order it among the partitions; use one partition"
    return None


def warn_of_deleted_start(topic: Topic, warn: Callable[[str], None]) -> None:
    """Warn if the rows that are built from the start of a topic may be incomplete."""
    if any(kept.start for kept in topic.offsets.values()):
        warn(
            f"{topic.name}: its oldest records were deleted, so rows may be missing, unless it has "
            "a whole snapshot after them. "
            "cleanup.policy=compact prevents that, but refuses records without a key"
        )


def horizon_after(
    horizon: Horizon, changes: list[Change], topic: Topic, warn: Callable[[str], None]
) -> Horizon:
    """Return the horizon after these changes.

    A time in the future does not count, because it would remove the rows of later changes.
    """
    if len(topic.offsets) <= 1:
        return horizon
    for change in [each for each in changes if each.key is None]:
        if not change.truncates_all or change.error is not None or change.event_us is None:
            continue
        written_ms = time.time() * 1000
        if change.timestamp_ms != NO_TIME:
            written_ms = min(written_ms, change.timestamp_ms)
        if change.event_us > (written_ms + CLOCK_SKEW_MS_MAX) * 1000:
            warn(
                f"{topic.name}-{change.partition}: the truncation at offset {change.offset} has a "
                "ts_us in the future, so it empties only its own partition; truncated rows of "
                "the others stay. Check the connector's clock"
            )
        else:
            horizon = max(horizon, Horizon(change.event_us, change.partition))
    return horizon
