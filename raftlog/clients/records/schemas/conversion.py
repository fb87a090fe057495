"""Converts whole records with the schemas of a registry.

This module decides whether the key and the value are converted, with which schema, and what is
reported if that fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any, Final

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.text.input_formats import Refuse, take_or_raise
from raftlog.clients.records.text.record_types import Consumed, Record, WithAlternative

from .codec import Codec, Part, SchemaId, Unconvertible, frame_of, header_of

PARTS: Final[tuple[Part, ...]] = ("key", "value")
PROBLEMS_REPORTED_MAX: Final = 20  # Each is about another schema.
RECENT_RECORDS_MAX: Final = 10_000  # A follower recognizes up to this many redeliveries.
LENGTH: Final = (
    "begins with its own length, which is no part of it if an earlier `raftlog produce` wrote it "
    'with the schema "bytes"'
)


class Decoder:
    """Converts the values of records to JSON, and their keys if those have a schema.

    What can't be converted stays as it is, and the record gets the reason. Raises ClientError if
    the registry does not answer.
    """

    def __init__(
        self,
        codec: Codec,
        topics: Iterable[str],
        subjects_of: Callable[[str], set[str]],
        *,
        warn: Callable[[str], None] | None,
        forget: Callable[[], None] | None = None,
    ) -> None:
        """`subjects_of` returns the subjects that the registry has for a topic.

        `warn` gets one problem for each schema. `forget` empties the registry's caches.
        """
        self._codec = codec
        self._subjects_of = subjects_of
        found = {topic: subjects_of(topic) for topic in topics}
        self._subjects = {subject for subjects in found.values() for subject in subjects}
        # A reader may start before the first producer. It asks again at the topic's first record.
        self._without_subjects = {topic for topic in found if not found[topic]}
        self._forget = forget
        self._last_offsets: dict[tuple[str, int], int] = {}
        self._recent: set[int] = set()  # The hashes of records.
        self._warn = warn
        self._reported: set[object] = set()

    def __call__(self, record: Consumed) -> Consumed:
        if self._forget is not None and self._starts_again(record):
            # In a cluster that was created again, the same ids mean other schemas.
            self._forget()
            self._subjects -= {subject_of(record.topic, part) for part in PARTS}
            self._without_subjects.add(record.topic)
        if record.topic in self._without_subjects:
            self._subjects |= self._subjects_of(record.topic)
            self._without_subjects.discard(record.topic)
        alternatives: dict[str, Callable[[], bytes]] = {}
        if self.has_key_schema(record):
            record = self._decoded(record, "key", alternatives)
        record = self._decoded(record, "value", alternatives)
        # A tombstone gets the mark, too, so that a copy can be refused at its first record.
        if not record.is_decoded and subject_of(record.topic, "value") in self._subjects:
            record = record._replace(is_decoded=True)
        if not alternatives:
            return record
        result = WithAlternative(*record)
        result.conversions = alternatives
        return result

    def _starts_again(self, record: Consumed) -> bool:
        """Note a record. Return True if it is new, although its offset is 0 or has gone back."""
        place = record.topic, record.partition
        mark = hash((place, record.offset, record.timestamp_ms, record.key, record.value))
        if mark in self._recent:
            return False
        self._recent.add(mark)
        if len(self._recent) > RECENT_RECORDS_MAX:
            self._recent = {mark}
        last_offset = self._last_offsets.get(place, 0)
        self._last_offsets[place] = record.offset
        return record.offset <= last_offset

    def has_key_schema(self, record: Consumed) -> bool:
        """True if the registry or a header names a schema for the record's key.

        The key's first byte does not tell, because most keys that are numbers also begin with 0.
        """
        return subject_of(record.topic, "key") in self._subjects or any(
            name == header_of("key") for name, _ in record.headers
        )

    def schemas_of(self, raw: Consumed, shown: Consumed) -> dict[Part, SchemaId]:
        """Return the schemas with which the parts of `raw` were decoded into `shown`."""
        parts = [
            part
            for part in PARTS
            if getattr(raw, part) is not None and not getattr(shown, f"{part}_problem")
        ]
        parts = [part for part in parts if part == "value" or self.has_key_schema(raw)]
        frames = {
            part: frame_of(getattr(raw, part), part, raw.headers, subject_of(raw.topic, part))
            for part in parts
        }
        return {part: frame.schema_id for part, frame in frames.items() if frame is not None}

    def _decoded(
        self, record: Consumed, part: Part, alternatives: dict[str, Callable[[], bytes]]
    ) -> Consumed:
        """Decode one part. If it has a second JSON form, note how to get it in `alternatives`."""
        data = getattr(record, part)
        subject = subject_of(record.topic, part)
        if data is None:
            return record
        frame = frame_of(data, part, record.headers, subject)
        try:
            text = self._codec.decode_frame(frame)
        except Unconvertible as problem:
            reason = f"the {part} {problem}"
            self._report(record, (part, problem.schema_id), reason)
            if problem.schema_id is None:
                if subject in self._subjects:
                    return record._replace(plain=(*record.plain, part))
                return record
            if part == "key":
                return record._replace(key_problem=reason)
            return record._replace(value_problem=reason)

        assert frame is not None
        schema: Any = self._codec.format(frame.schema_id)
        if hasattr(schema, "to_alternative_json"):  # Only Avro has a second form.
            if schema.has_alternative_json:
                alternatives[part] = partial(schema.to_alternative_json, frame.payload)
            if schema.may_have_length(frame.payload):
                self._report(record, (part, frame.schema_id, LENGTH), f"the {part} {LENGTH}")
        if part == "key":
            return record._replace(key=text, is_decoded=True)
        return record._replace(value=text, is_decoded=True)

    def _report(self, record: Consumed, cause: object, reason: str) -> None:
        if (
            self._warn is not None
            and cause not in self._reported
            and len(self._reported) < PROBLEMS_REPORTED_MAX
        ):
            self._reported.add(cause)
            self._warn(f"{record.topic}-{record.partition}, offset {record.offset}: {reason}")


def subject_of(topic: str, part: Part) -> str:
    return f"{topic}-{part}"


def encoded(
    codec: Codec,
    records: Iterable[Record],
    topic: str,
    schemas: Mapping[Part, list[SchemaId]],
    refuse: Refuse | None,
    *,
    is_chosen: bool = False,
    is_exact: bool = False,
    check: Callable[[Record, Part], str | None] = lambda record, part: None,
    first_number: int = 1,
) -> Iterator[Record]:
    """Convert each part with the first of its schemas that it fits.

    A part without schemas stays as it is. A schema that a header of the record names is tried
    first, unless the part is the value and the user has chosen its schema (`is_chosen`).

    `check` returns why a part must not be converted. For `is_exact`, see `Codec.encode`. Raises
    ClientError, unless `refuse` takes the record.
    """
    for number, record in enumerate(records, first_number):
        try:
            for part in PARTS:
                if getattr(record, part) is None or part in record.as_bytes:
                    continue
                if schemas[part] and (reason := check(record, part)):
                    raise ClientError(f"the {part} of record {number} {reason}")
                named = None
                if record.headers and (part == "key" or not is_chosen):
                    subject = subject_of(record.source or topic, part)
                    named = frame_of(b"", part, record.headers, subject)
                choices = schemas[part] if named is None else [named.schema_id, *schemas[part]]
                record = _with_encoded(codec, record, part, choices, number, is_exact=is_exact)
        except ClientError as problem:
            take_or_raise(refuse, record.line, problem)
        else:
            yield record


def _with_encoded(
    codec: Codec,
    record: Record,
    part: Part,
    schemas: list[SchemaId],
    number: int,
    *,
    is_exact: bool,
) -> Record:
    """Return the record with one part encoded by the first schema that fits. Raises ClientError."""
    problem = None
    forms: Iterable[tuple[SchemaId, bytes]] = [
        (schema_id, getattr(record, part)) for schema_id in schemas
    ]
    if record.other_forms is not None:
        forms = chain(forms, record.other_forms(part))
    for schema_id, text in forms:
        try:
            if part == "value" and record.row is not None:
                data = codec.encode_row(record.row.cells, schema_id, record.row.marks)
            else:
                data = codec.encode(text, schema_id, part, is_exact=is_exact)
        except Unconvertible as error:
            # Report the error of one of `schemas`, and not that of an older version.
            if schema_id in schemas:
                problem = error
            continue
        # Deserializers trust the header. If it names this schema and message, the data must not
        # repeat the id. Otherwise the header must be removed.
        header = dict(record.headers).get(header_of(part))
        if header and data.startswith(header):
            data = data[len(header) :]
        elif header is not None:
            record = record._replace(
                headers=[(name, value) for name, value in record.headers if name != header_of(part)]
            )
        return record._replace(key=data) if part == "key" else record._replace(value=data)

    if problem is None:
        return record
    if record.row is None:
        raise ClientError(f"the {part} of record {number} {problem}")
    found = problem.mismatch
    if part == "key" or found is None or not found.path:
        raise ClientError(f"line {record.row.line}: the {part} {problem}")
    reason = found if len(found.path) > 1 else found.reason
    raise ClientError(
        f"line {record.row.line}, column {found.path[0]}: {reason} (schema {problem.schema_id})"
    )
