"""The client of a schema registry, for the codec and the console.

Needs the packages of the extra `registry`.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from uuid import UUID

from confluent_kafka.schema_registry import Schema as Stored
from confluent_kafka.schema_registry import (
    SchemaReference,
    SchemaRegistryClient,
    SchemaRegistryError,
)

from raftlog.base.text.decoding import NotText, read_text
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    SubjectForbidden,
    Transient,
    Unreachable,
    file_errors,
)
from raftlog.clients.records.text.input_formats import Refuse
from raftlog.clients.records.text.record_types import Record
from raftlog.clients.registry.contexts import DEFAULT_CONTEXT, context_of, qualified
from raftlog.clients.registry.formats.limits import TOTAL_BYTES_MAX

from .codec import Codec, Format, IdInSubject, Part, Schema, SchemaId, format_of
from .conversion import PARTS, Decoder, encoded, subject_of
from .round_trip_checks import RoundTripChecks
from .typed_rows import finish_encoded_rows

RETRIES: Final = {"max.retries": 2, "retries.wait.ms": 100}
# The type of a schema, by the suffix of its file.
KINDS: Final = {".avsc": "AVRO", ".json": "JSON", ".proto": "PROTOBUF"}
# The registry's errors for a subject, a version and a schema that it does not have.
MISSING: Final = (40401, 40402, 40403)
NO_SETTING: Final = (40408, 40409)  # A subject has no config, or no mode, of its own.
FORBIDDEN: Final = 40301  # Its error for a request that no ACL allows.
VERSIONS_COMPARED_MAX: Final = 50
REFERENCES_MAX: Final = 1000  # For one schema, indirect references included.

type Encode = Callable[[Record, int], Record]  # Errors name the record by that number.


class Missing(ClientError):
    """The registry does not have the schema."""


class Failing(Transient):
    """The registry has an internal error (HTTP 5xx), which may be temporary."""


class Version(NamedTuple):
    """One version of a subject, and the numbers of all its versions."""

    number: int
    numbers: tuple[int, ...]
    schema_id: int
    kind: str
    text: str
    references: tuple[str, ...]  # The subjects that it needs.
    compatibility: str  # The level that new versions have to meet.


class SchemaRegistry:
    """A connection to one registry. `codec` converts keys and values with its schemas."""

    def __init__(self, settings: Mapping[str, Any], *, timeout_s: float) -> None:
        """`settings` have confluent-kafka's names. Raises ClientError if one is wrong."""
        self._url = settings["url"]
        if list(settings) == ["url"] and "https:" not in str(self._url).lower():
            # Loading the CA certificates takes 70 ms, and plain HTTP needs none.
            settings = {**settings, "ssl.ca.location": False}
        try:
            self._client = SchemaRegistryClient({**settings, **RETRIES, "timeout": timeout_s})
        except (ValueError, OSError) as error:
            raise ClientError(self._shown(f"schema registry {self._url}: {error}")) from None
        self.codec = Codec(self._schema)
        # Tables and decoders outlive the call that opens a registry. So the connections are closed
        # when the last of them is freed, unless `close` is called earlier.
        self.close = weakref.finalize(self, self._client.__exit__)

    def dry_run(self) -> SchemaRegistry:
        """Return a registry that encodes like this one, but registers nothing."""
        return _DryRun(self)

    def decoder(
        self,
        topics: Iterable[str],
        *,
        warn: Callable[[str], None] | None = None,
        follows: bool = False,
    ) -> Decoder:
        """Return a decoder for the records of these topics. Raises ClientError.

        If its reader `follows` them, it may outlast the cluster and its schemas.
        """
        forget = self.forget if follows else None
        return Decoder(self.codec, topics, self._subjects_of, warn=warn, forget=forget)

    def forget(self) -> None:
        """Empty the caches, so that each schema is fetched again."""
        self._client.clear_caches()  # type: ignore[no-untyped-call]
        self.codec.clear()

    def _subjects_of(self, topic: str) -> set[str]:
        return {subject_of(topic, part) for part in PARTS if self._latest(topic, part) is not None}

    def _schema(self, schema_id: SchemaId) -> Schema | None:
        """Fetch a schema, or return None if it is missing. Raises ValueError, ClientError."""
        try:
            if isinstance(schema_id, UUID):
                found = self._ask(lambda: self._client.get_schema_by_guid(str(schema_id)))
            else:
                number, subject = (schema_id, None) if isinstance(schema_id, int) else schema_id
                found = self._ask(
                    lambda: self._client.get_schema(number, subject, reference_format="qualified")
                )
        except Missing:
            return None
        return self._with_references(found)

    def request(self, method: str, path: str, body: Any = None, **query: str) -> Any:
        """Send any request, without the client's caches. Raises Missing, ClientError."""

        def send() -> Any:
            try:
                return self._client._rest_client.send_request(path, method, body, query)
            except SchemaRegistryError as error:
                if error.error_code in NO_SETTING:
                    error.error_code = MISSING[0]
                raise

        return self._ask(send)

    def subjects(self) -> list[str]:
        """Return the sorted names of all subjects. Raises ClientError."""
        return sorted(self._ask(self._client.get_subjects))

    def version(self, subject: str, number: int | None = None) -> Version:
        """Return a version of a subject, by default the newest. Raises ClientError."""
        numbers = tuple(self._ask(lambda: self._client.get_versions(subject)))
        found = self._ask(
            lambda: self._client.get_version(subject, numbers[-1] if number is None else number)
        )
        try:
            level = self._ask(lambda: self._client.get_compatibility(subject))
        except ClientError:  # It has no level of its own.
            level = self._ask(self._client.get_compatibility)
        schema = found.schema
        references = tuple(str(reference.subject) for reference in schema.references or ())
        kind = schema.schema_type or "AVRO"
        text = schema.schema_str or ""
        return Version(
            int(found.version or 0),
            numbers,
            int(found.schema_id or 0),
            kind,
            text,
            references,
            level,
        )

    def place_of(self, schema_id: SchemaId, subject: str) -> tuple[str, str | None, int | None]:
        """Return the type of a schema, and a subject and version that have it, if any.

        `subject` is preferred. Raises ClientError.
        """
        if isinstance(schema_id, UUID):
            stored = self._ask(lambda: self._client.get_schema_by_guid(str(schema_id)))
            with suppress(Missing):
                return (
                    stored.schema_type or "AVRO",
                    subject,
                    self._ask(lambda: self._client.lookup_schema(subject, stored)).version,
                )
            return stored.schema_type or "AVRO", None, None
        number = schema_id if isinstance(schema_id, int) else schema_id.number
        kind = self._ask(lambda: self._client.get_schema(number, subject)).schema_type or "AVRO"
        places = sorted(
            self._ask(lambda: self._client.get_schema_versions(number, subject)),
            key=lambda each: each.subject != subject,
        )
        return (kind, places[0].subject, places[0].version) if places else (kind, None, None)

    def has_schema(self, topic: str) -> bool:
        """True if there is a schema for the values of a topic. Raises ClientError."""
        return self._latest(topic, "value") is not None

    def versions(self, topic: str, part: Part) -> list[SchemaId]:
        """Return the ids of all versions of a topic's key or value schema, the newest first.

        Raises ClientError.
        """
        latest = self._latest(topic, part)
        if latest is None:
            return []
        numbers = sorted(self._ask(lambda: self._client.get_versions(latest.subject)), reverse=True)
        requests = [partial(self._client.get_version, latest.subject, number) for number in numbers]
        found = list(map(self._ask, requests))
        # The client caches a schema that it has fetched by id without that id.
        if any(each.schema_id is None for each in found):
            self._client.clear_caches()  # type: ignore[no-untyped-call]
            found = list(map(self._ask, requests))
        return [IdInSubject(int(each.schema_id or 0), subject_of(topic, part)) for each in found]

    def id_for(
        self, topic: str, schema_file: Path | Schema | None, *, argument: str
    ) -> SchemaId | None:
        """Return the schema that `encode` uses for the values. Raises ClientError."""
        if schema_file is not None:
            return self._registered(subject_of(topic, "value"), schema_file, argument)
        return next(iter(self.newest(topic, "value")), None)

    def encode(
        self,
        records: Iterable[Record],
        topic: str,
        schema_file: Path | Schema | None,
        refuse: Refuse | None = None,
        *,
        argument: str,
        is_exact: bool = False,
        original: str = "",
        note: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> Iterator[Record]:
        """Encode the values of records from JSON, and the keys if the topic has a key schema.

        Args:
            schema_file: A schema to register for the values. By default, the topic's newest one
                is used.
            refuse: Takes the records that do not fit their schema.
            argument: How errors name the option for the file, such as `schema=`.
            is_exact: See `Codec.encode`.
            original: The topic that the records were read from. If `topic` has no schema for its
                values yet, it gets the schemas of the original.
            note: Gets the schemas that are copied from the original.
            warn: Gets a warning if keys that had a schema are sent as text, or words as null.

        Raises:
            ClientError: The topic has no usable schema, or a request to the registry has failed.
        """
        subject = subject_of(topic, "value")
        is_new = bool(original) and not self.has_schema(topic)
        values = [] if schema_file is None else [self._registered(subject, schema_file, argument)]
        for part in PARTS if is_new else ():
            # The user may not be allowed to read the original. With a file, that is no error.
            with suppress(ClientError) if schema_file is not None else nullcontext():
                self._copy_schema(original, topic, part, note)

        values = values or self.newest(topic, "value")
        keys = self.newest(topic, "key")
        if not values and not (original and keys):
            raise _no_schema(topic, argument)
        with suppress(ClientError):  # The user may not be allowed to read the original.
            if original and not keys and self._latest(original, "key") is not None:
                warn(
                    f"the keys of {original} have a schema and those of {topic} have none, "
                    "so they are sent as text"
                )

        checks = RoundTripChecks(
            self.codec, lambda source, part: self._protobuf_versions(source, topic, part)
        )
        records = encoded(
            self.codec,
            records,
            topic,
            {"key": keys, "value": values},
            refuse,
            is_chosen=schema_file is not None,
            is_exact=is_exact,
            check=checks,
        )
        return finish_encoded_rows(self.codec, records, subject, warn, has_key_schema=bool(keys))

    def encoder(self, topic: str, schema: Schema | None, *, argument: str) -> Encode:
        """Look up a topic's schemas past all caches, and return `encode` for single records."""
        self._client.clear_caches()  # type: ignore[no-untyped-call]
        # In a registry that was made again, the same ids mean other schemas.
        fresh = copy.copy(self)
        fresh.codec = Codec(self._schema)
        value_id = fresh.id_for(topic, schema, argument=argument)
        if value_id is None:
            raise _no_schema(topic, argument)
        ids: dict[Part, list[SchemaId]] = {"key": fresh.newest(topic, "key"), "value": [value_id]}
        convert = partial(encoded, fresh.codec, is_chosen=schema is not None)
        return lambda record, number: next(convert([record], topic, ids, None, first_number=number))

    def _copy_schema(
        self, original: str, topic: str, part: Part, note: Callable[[str], None]
    ) -> None:
        """Give a topic the newest schema of another one, unless it has one. Raises ClientError."""
        found = None if self._latest(topic, part) is not None else self._latest(original, part)
        if found is not None:
            self._register(subject_of(topic, part), _stored(found))
            note(f"registered the schema of {original}-{part} as {topic}-{part}")

    def _protobuf_versions(self, original: str, topic: str, part: Part) -> list[Format]:
        """Return the newest schema of a mirror, and then the last versions of its original.

        Only Protobuf schemas that can be read are returned.
        """
        formats: list[Format] = []
        newest = self._latest(topic, part)
        if newest is not None and newest.schema.schema_type == "PROTOBUF":
            with suppress(ClientError, ValueError):
                subject = subject_of(original, part)
                numbers = self._ask(lambda: self._client.get_versions(subject))
                versions = [newest] + [
                    self._ask(partial(self._client.get_version, subject, number))
                    for number in numbers[-VERSIONS_COMPARED_MAX:]
                ]
                formats += (
                    format_of(self._with_references(_stored(each)))
                    for each in versions
                    if each.schema.schema_type == "PROTOBUF"
                )
        return formats

    def newest(self, topic: str, part: Part) -> list[SchemaId]:
        """Return a list with the id of a topic's newest key or value schema, or an empty list.

        Raises ClientError.
        """
        found = self._latest(topic, part)
        if found is None:
            return []
        schema_id = IdInSubject(found.schema_id, subject_of(topic, part))
        try:
            schema = self._with_references(_stored(found))
            self.codec.add(schema_id, schema, format_of(schema))
        except ValueError as error:
            raise ClientError(
                f"the newest schema of {topic}-{part} can't be used: {error}"
            ) from None
        return [schema_id]

    def newest_of_subject(self, subject: str) -> Schema:
        """Return the newest schema of any subject. Raises ClientError."""
        try:
            schema = self._with_references(
                _stored(self._ask(lambda: self._client.get_latest_version(subject)))
            )
            format_of(schema)
        except Missing:
            raise ClientError(f"the schema registry has no subject {subject}") from None
        except ValueError as error:
            raise ClientError(f"the newest schema of {subject} can't be used: {error}") from None
        return schema

    def _latest(self, topic: str, part: Part) -> Any:
        """Return the newest version of a topic's key or value schema, or None.

        A registry also looks in other contexts. A key schema counts only if it is in the same
        context as the value schema.
        """
        try:
            found = self._ask(lambda: self._client.get_latest_version(subject_of(topic, part)))
        except Missing:
            return None
        values = self._latest(topic, "value") if part == "key" else None
        if values is not None and context_of(values.subject) != context_of(found.subject):
            return None
        return found

    def _registered(self, subject: str, given: Path | Schema, argument: str) -> SchemaId:
        """Add a schema to a subject, unless it is there. Raises ClientError."""
        schema = given if isinstance(given, Schema) else schema_in(given, argument)
        found = checked_format(schema)  # Finds mistakes before the schema is registered.
        schema_id = self._register(subject, Stored(schema.text, schema.kind))
        self.codec.add(schema_id, schema, found)
        return schema_id

    def _register(self, subject: str, schema: Stored) -> SchemaId:
        number: int = self._ask(lambda: self._client.register_schema(subject, schema))
        return IdInSubject(number, subject)

    def _with_references(self, stored: Stored) -> Schema:
        """Return a schema with all its direct and indirect references.

        Each is fetched once. Of several with the same name, the first counts. Raises ValueError,
        ClientError.
        """
        texts: dict[str, str] = {}
        seen: set[object] = set()
        size = 0
        # The stack of a depth-first walk. A text is added after the texts that it needs.
        waiting = [("", stored, iter(stored.references or ()))]
        while True:
            name, schema, references = waiting[-1]
            reference = next(references, None)
            if reference is None:
                waiting.pop()
                if not waiting:
                    return Schema(stored.schema_type or "AVRO", stored.schema_str or "", texts)
                texts[name] = schema.schema_str or ""
            elif reference.name not in seen:
                seen.add(reference.name)
                needed = self._referenced(reference)
                size += len(needed.schema_str or "")
                if len(seen) > REFERENCES_MAX or size > TOTAL_BYTES_MAX:
                    raise ValueError(
                        f"it needs more than {REFERENCES_MAX:,} other schemas, "
                        f"or more than {TOTAL_BYTES_MAX:,} bytes of them"
                    )
                waiting.append((str(reference.name), needed, iter(needed.references or ())))

    def _referenced(self, reference: SchemaReference) -> Stored:
        """Fetch a referenced schema, even a soft-deleted one. Raises ValueError, ClientError."""
        request = partial(
            self._client.get_version, str(reference.subject), reference.version or 1, deleted=True
        )
        try:
            return _stored(self._ask(request))
        except Missing:
            raise ValueError(
                f"the registry does not have version {reference.version} of "
                f"{reference.subject}, which it needs"
            ) from None

    def _ask[Answer](self, request: Callable[[], Answer]) -> Answer:
        """Return the registry's answer.

        Raises Missing, SubjectForbidden, Unreachable, ClientError.
        """
        kind = ClientError
        try:
            return request()
        except SchemaRegistryError as error:
            if error.error_code in MISSING:
                raise Missing(str(error.error_message)) from None
            if error.error_code == FORBIDDEN:
                kind = SubjectForbidden
            elif error.http_status_code >= 500:
                kind = Failing
            if error.http_status_code == 401:
                reason = "it refuses the login; see basic.auth.user.info in the client properties"
            elif error.error_code in (None, -1):
                reason = (
                    f"it answers like another server (HTTP status {error.http_status_code}); "
                    "is the path of the URL complete?"
                )
            else:
                reason = str(error.error_message)
        except ValueError:
            reason = "the answer is not JSON; is this another server?"
        except Exception as error:  # The HTTP client has many types of errors.
            raise Unreachable(
                self._shown(f"the schema registry at {self._url} can't be reached: {error}")
            ) from None
        raise kind(self._shown(f"schema registry {self._url}: {reason}"))

    def _shown(self, message: str) -> str:
        return without_passwords(message, self._url)


class _Unregistered(IdInSubject):
    """Stands for the id of a schema in a dry run."""

    def __str__(self) -> str:
        return f"for {self.subject}"


class _DryRun(SchemaRegistry):
    """Keeps new schemas in memory. Its records have no valid ids, and must not be sent."""

    def __init__(self, registry: SchemaRegistry) -> None:
        self._registry = registry
        self._url = registry._url
        self._client = registry._client
        self.close = registry.close
        self.codec = Codec(self._schema)
        self._added: dict[str, Any] = {}  # By subject: the result of `_latest`.

    def versions(self, topic: str, part: Part) -> list[SchemaId]:
        added = self.newest(topic, part) if subject_of(topic, part) in self._added else []
        return added + self._registry.versions(topic, part)

    def _latest(self, topic: str, part: Part) -> Any:
        return self._added.get(subject_of(topic, part)) or super()._latest(topic, part)

    def _register(self, subject: str, schema: Stored) -> SchemaId:
        self._added[subject] = SimpleNamespace(subject=subject, schema_id=0, schema=schema)
        return _Unregistered(0, subject)


def _no_schema(topic: str, argument: str) -> ClientError:
    return ClientError(
        f"the schema registry has no schema for the values of {topic} (subject "
        f"{subject_of(topic, 'value')}); give one with {argument}FILE"
    )


def schema_in(file: Path, argument: str) -> Schema:
    """Read a schema file. Errors put `argument` before its name. Raises ClientError."""
    kind = KINDS.get(file.suffix.lower())
    if kind is None:
        raise InvalidArgument(
            f"{argument}{file}: the name must end in .avsc for Avro, .json for JSON Schema, "
            "or .proto for Protobuf"
        )
    with file_errors(file, NotText):
        return Schema(kind, read_text(file), {})


def checked_format(schema: Schema) -> Format:
    """Parse a schema. Raises ClientError if it is not valid."""
    try:
        return format_of(schema)
    except ValueError as error:
        raise ClientError(f"the schema is not valid {schema.kind}: {error}") from None


def _stored(version: Any) -> Stored:
    """Return the schema of a version.

    Its references are qualified with the context of the version.
    """
    schema: Stored = version.schema
    context = context_of(version.subject)
    if context == DEFAULT_CONTEXT:
        return schema
    references = [
        SchemaReference(each.name, qualified(context, str(each.subject)), each.version)
        for each in schema.references or ()
    ]
    return Stored(
        schema.schema_str, schema.schema_type, references, schema.metadata, schema.rule_set
    )
