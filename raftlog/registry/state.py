"""PURE.

The subjects, schemas and settings of the registry: what the records of `_schemas` add up to.
`replay` is the only writer.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any, Final, TypeAlias
from uuid import UUID

import msgspec

from raftlog.protocol.lost_schemas import LOSS_PREFIX, SKIPPED_IDS
from raftlog.registry.contexts import DEFAULT_CONTEXT, context_of, normal, qualified
from raftlog.registry.records import (
    CLEAR_SUBJECT,
    CONFIG,
    CONTEXT,
    DELETE_SUBJECT,
    MODE,
    NOOP,
    NUMBER_MAX,
    SCHEMA,
    Key,
    Reference,
    StoredSchema,
    Value,
    decode_key,
    decode_value,
    encode_key,
)

FIRST_ID: Final = 1
LATEST: Final = -1  # As the number of a version.

Place: TypeAlias = tuple[str, int]  # A subject and a version.


class State:
    def __init__(self) -> None:
        self.contexts = {DEFAULT_CONTEXT}
        self._subjects: dict[str, dict[int, StoredSchema]] = {}
        # By context and id. The order is that of the records.
        self._places: dict[tuple[str, int], dict[Place, None]] = defaultdict(dict)
        # By context and content, then by format: the GUID does not include it.
        self._ids: dict[tuple[str, UUID], dict[str, int]] = {}
        # The schemas that refer to a schema.
        self._users: dict[Place, set[Place]] = defaultdict(set)
        self._last_ids: dict[str, int] = {}
        self._skipped_count = 0  # The ids that a new context skips: its records may have been lost.
        # With those of schemas that are gone.
        self._used_ids: dict[str, set[int]] = defaultdict(set)
        self._settings: dict[Key, dict[str, Any]] = {}
        # With the GUID, and the time of the record.
        self._notes: dict[Place, tuple[StoredSchema, UUID, int | None]] = {}
        # All ways in which a key is written in the topic, unless there is only ours.
        self._keys: dict[Key, list[bytes]] = {}

    # --- Reading ----------------------------------------------------------------------------------

    def subjects(self, *, deleted: bool = False) -> Iterator[str]:
        """Yield the subjects that have a version, with those that have only deleted ones if
        `deleted`.
        """
        for subject in sorted(self._subjects):
            if deleted or not all(version.deleted for version in self._subjects[subject].values()):
                yield subject

    def versions(self, subject: str, *, deleted: bool = False) -> list[StoredSchema]:
        """Return the versions of a subject in their order."""
        found = self._subjects.get(subject, {}).copy()  # Threads call this, too.
        return [
            found[version] for version in sorted(found) if deleted or not found[version].deleted
        ]

    def latest(self, subject: str) -> StoredSchema | None:
        """Return the newest version that is not deleted."""
        return next(reversed(self.versions(subject)), None)

    def guid(self, schema: StoredSchema) -> UUID:
        note = self._notes.get((schema.subject, schema.version))
        return note[1] if note is not None and note[0] is schema else content_of(schema)

    def timestamp_ms(self, schema: StoredSchema) -> int | None:
        """Return when the record of a version was written."""
        note = self._notes.get((schema.subject, schema.version))
        return None if note is None else note[2]

    def version(self, subject: str, version: int) -> StoredSchema | None:
        """Return a version, even if it is deleted."""
        return self._subjects.get(subject, {}).get(version)

    def places(self, context: str, schema_id: int) -> list[StoredSchema]:
        """Return the versions that have a schema."""
        return [
            self._subjects[subject][version]
            for subject, version in self._places.get((context, schema_id), ())
        ]

    def id_of(self, context: str, content: UUID, kind: str | None = None) -> int | None:
        """Return the id of a schema, None if the context does not have it."""
        ids = self._ids.get((context, content), {})
        return next(iter(ids.values()), None) if kind is None else ids.get(kind)

    def next_id(self, context: str) -> int:
        """Return the id after the highest.

        If an import has taken the last one, return the first of the longest run of unused ids.
        """
        last = self._last_ids.get(context, FIRST_ID - 1 + self._skipped_count)
        if last >= NUMBER_MAX:
            used = sorted(
                {
                    FIRST_ID - 1,
                    NUMBER_MAX,
                    *(one for one in self._used_ids[context] if FIRST_ID <= one < NUMBER_MAX),
                }
            )
            last, _ = max(pairwise(used), key=lambda pair: pair[1] - pair[0])
        return last + 1

    def users(self, subject: str, version: int) -> list[StoredSchema]:
        """Return the schemas that refer to a version."""
        return [
            self._subjects[name][number]
            for name, number in sorted(self._users.get((subject, version), ()))
        ]

    def settings(self, kind: str, subject: str | None) -> Mapping[str, Any] | None:
        """Return the CONFIG or MODE of a subject, or of all if it is None."""
        return self._settings.get(Key(kind, subject))

    def with_settings(self, kind: str) -> list[str | None]:
        """Return the subjects and contexts that have a CONFIG or MODE of their own."""
        return [key.subject for key in self._settings if key.kind == kind]

    def encoded(self, key: Key, *, deletes: bool = False) -> list[bytes]:
        """Return the keys of the records that change or delete something.

        Compaction compares bytes, and registries have written keys in several ways. A deletion
        needs all of them: otherwise an old record stays, and counts again when the deletion itself
        is compacted away.
        """
        known = self._keys.get(key)
        if known is None:
            return [encode_key(key)]
        return list(dict.fromkeys((*known, encode_key(key)))) if deletes else known[-1:]

    # --- Writing ----------------------------------------------------------------------------------

    def replay(
        self, key_data: bytes, value_data: bytes | None, timestamp_ms: int | None = None
    ) -> None:
        """Apply one record. Raises ValueError if it is not of a registry."""
        key = decode_key(key_data)
        value = decode_value(key, value_data)
        if key_data != encode_key(key):
            self._keys[key] = [
                *(one for one in self._keys.get(key, ()) if one != key_data),
                key_data,
            ]
        if key.kind == SCHEMA and key.subject is not None and key.version is not None:
            self._replace(
                key.subject,
                key.version,
                value if isinstance(value, StoredSchema) else None,
                timestamp_ms,
            )
        elif key.kind in (CONFIG, MODE):
            self._set(key, value)
        elif key.kind == CONTEXT and key.context not in (None, DEFAULT_CONTEXT):
            (self.contexts.discard if value is None else self.contexts.add)(key.context or "")
        elif key.kind == NOOP and (key.subject or "").startswith(LOSS_PREFIX):
            self._skip_ids()
        elif isinstance(value, dict) and key.subject is not None:
            last = value.get("version", 0)
            if not isinstance(last, int):
                raise ValueError(f"{last!r} is no version")
            for schema in self.versions(key.subject, deleted=True):
                if key.kind == CLEAR_SUBJECT:
                    self._replace(key.subject, schema.version, None)
                elif key.kind == DELETE_SUBJECT and schema.version <= last:
                    self._replace(
                        key.subject,
                        schema.version,
                        msgspec.structs.replace(schema, deleted=True),
                        self.timestamp_ms(schema),
                    )

    def _skip_ids(self) -> None:
        self._skipped_count += SKIPPED_IDS
        self._last_ids = {context: last + SKIPPED_IDS for context, last in self._last_ids.items()}

    def _set(self, key: Key, value: Value) -> None:
        if isinstance(value, dict):
            self._settings[key] = value
        else:
            self._settings.pop(key, None)

    def _replace(
        self,
        subject: str,
        version: int,
        schema: StoredSchema | None,
        timestamp_ms: int | None = None,
    ) -> None:
        if schema is not None and (schema.subject, schema.version) != (subject, version):
            schema = msgspec.structs.replace(schema, subject=subject, version=version)
        context = context_of(subject)
        place = (subject, version)
        guid = None if schema is None else content_of(schema)
        before = self.version(subject, version)
        if before is not None:
            for reference in before.needs:
                self._users[referred(subject, reference)].discard(place)
            places = self._places[context, before.id]
            if schema is None or schema.id != before.id:
                places.pop(place, None)
            if not places:
                del self._places[context, before.id]
                ids = self._ids.pop((context, self.guid(before)), {})
                if others := {kind: one for kind, one in ids.items() if one != before.id}:
                    self._ids[context, self.guid(before)] = others
        if schema is None or guid is None:
            self._notes.pop(place, None)
            self._subjects.get(subject, {}).pop(version, None)
            if not self._subjects.get(subject, True):
                del self._subjects[subject]
            return
        self._subjects.setdefault(subject, {})[version] = schema
        self._places[context, schema.id][place] = None
        self._notes[place] = schema, guid, timestamp_ms
        self._ids.setdefault((context, guid), {}).setdefault(schema.kind, schema.id)
        self._used_ids[context].add(schema.id)
        self.contexts.add(context)
        self._last_ids[context] = max(schema.id, self._last_ids.get(context, self._skipped_count))
        for reference in schema.needs:
            self._users[referred(subject, reference)].add(place)


def referred(subject: str, reference: Reference) -> Place:
    """Return the place of the schema that a schema of `subject` refers to.

    It is in the same context unless the reference names another.
    """
    return normal(qualified(context_of(subject), reference.subject)) or "", reference.version


def content_of(schema: StoredSchema) -> UUID:
    """Return what is the same for equal schemas: Confluent's GUID, the MD5 of the text and the
    references.
    """
    digest = hashlib.md5(schema.schema.encode(errors="surrogatepass"), usedforsecurity=False)
    for reference in schema.needs:
        digest.update(
            reference.name.encode()
            + reference.subject.encode()
            + (reference.version % 2**32).to_bytes(4, "big")
        )
    for more in (schema.metadata, schema.rule_set):
        if more:
            digest.update(b"\x01" + msgspec.json.encode(more, order="sorted"))
    return UUID(bytes=digest.digest())
