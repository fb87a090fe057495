"""PURE. The subjects, schemas and settings that result from replaying the topic `_schemas`.

Only `replay` changes the state, so all instances have the same state at the same offset. An id is
not assigned again after its schema is deleted, as long as its record was replayed: stored values
may still carry that id.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from raftlog.base.protocol.lost_schemas import LOSS_PREFIX, SKIPPED_IDS
from raftlog.clients.registry.contexts import (
    DEFAULT_CONTEXT,
    context_of,
    qualified,
    without_default_context,
)
from raftlog.clients.registry.records import (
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
LATEST: Final = -1  # The version number that means "the newest version".

type Place = tuple[str, int]  # A subject and a version.


class _Details(NamedTuple):
    """A stored version with its GUID, which is slow to compute, and the time of its record."""

    schema: StoredSchema
    guid: UUID
    timestamp_ms: int | None


class State:
    """The versions of all subjects, with indexes by id, content and reference."""

    def __init__(self) -> None:
        self.contexts = {DEFAULT_CONTEXT}
        self._subjects: dict[str, dict[int, StoredSchema]] = {}
        # The versions by context and id, in the order of their records.
        self._places: dict[tuple[str, int], dict[Place, None]] = defaultdict(dict)
        # The ids by context and GUID, then by schema type. The GUID does not include the type.
        self._ids: dict[tuple[str, UUID], dict[str, int]] = {}
        # For each version, the versions that refer to it.
        self._users: dict[Place, set[Place]] = defaultdict(set)
        self._last_ids: dict[str, int] = {}
        self._skipped_count = 0  # The ids that a new context skips: its records may have been lost.
        # The ids by context, including those of permanently deleted schemas.
        self._used_ids: dict[str, set[int]] = defaultdict(set)
        self._settings: dict[Key, dict[str, Any]] = {}
        self._details: dict[Place, _Details] = {}
        # The encodings of a key in the topic that differ from `encode_key`, the newest last.
        self._keys: dict[Key, list[bytes]] = {}

    # --- Reading ----------------------------------------------------------------------------------

    def subjects(self, *, deleted: bool = False) -> Iterator[str]:
        """Yield the subjects in sorted order. `deleted` includes the soft-deleted ones."""
        for subject in sorted(self._subjects):
            if deleted or not all(version.deleted for version in self._subjects[subject].values()):
                yield subject

    def versions(self, subject: str, *, deleted: bool = False) -> list[StoredSchema]:
        """Return the versions of a subject, the oldest first."""
        # Parser threads call this while the event loop may change the dict.
        found = self._subjects.get(subject, {}).copy()
        return [
            found[version] for version in sorted(found) if deleted or not found[version].deleted
        ]

    def latest(self, subject: str) -> StoredSchema | None:
        """Return the newest version that is not deleted."""
        return next(reversed(self.versions(subject)), None)

    def guid(self, schema: StoredSchema) -> UUID:
        details = self._details.get((schema.subject, schema.version))
        if details is not None and details.schema is schema:
            return details.guid
        return content_of(schema)

    def timestamp_ms(self, schema: StoredSchema) -> int | None:
        """Return when the record of a version was written."""
        details = self._details.get((schema.subject, schema.version))
        return None if details is None else details.timestamp_ms

    def version(self, subject: str, version: int) -> StoredSchema | None:
        """Return a version, even if it is deleted."""
        return self._subjects.get(subject, {}).get(version)

    def places(self, context: str, schema_id: int) -> list[StoredSchema]:
        """Return the versions that have an id."""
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

        If an import has taken NUMBER_MAX, return the first id of the longest unused range.
        """
        last = self._last_ids.get(context, FIRST_ID - 1 + self._skipped_count)
        if last >= NUMBER_MAX:
            valid = (one for one in self._used_ids[context] if FIRST_ID <= one < NUMBER_MAX)
            used = sorted({FIRST_ID - 1, NUMBER_MAX, *valid})
            gap_after = {low: high - low for low, high in pairwise(used)}
            last = max(gap_after, key=lambda low: gap_after[low])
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
        """Return the encoded keys of the records that change or delete `key`.

        Compaction compares bytes, and registries have encoded keys in several ways. A deletion
        needs a tombstone for each encoding. Otherwise an old record stays, and takes effect again
        when compaction removes the tombstone.
        """
        known = self._keys.get(key)
        if known is None:
            return [encode_key(key)]
        return list(dict.fromkeys((*known, encode_key(key)))) if deletes else known[-1:]

    # --- Writing ----------------------------------------------------------------------------------

    def replay(
        self, key_data: bytes, value_data: bytes | None, timestamp_ms: int | None = None
    ) -> None:
        """Apply one record. Raises ValueError if it is not a registry's record."""
        key = decode_key(key_data)
        value = decode_value(key, value_data)
        if key_data != encode_key(key):
            others = [one for one in self._keys.get(key, ()) if one != key_data]
            self._keys[key] = [*others, key_data]

        if key.kind == SCHEMA and key.subject is not None and key.version is not None:
            schema = value if isinstance(value, StoredSchema) else None
            self._replace(key.subject, key.version, schema, timestamp_ms)
        elif key.kind in (CONFIG, MODE):
            self._set(key, value)
        elif key.kind == CONTEXT and key.context not in (None, DEFAULT_CONTEXT):
            if value is None:
                self.contexts.discard(key.context or "")
            else:
                self.contexts.add(key.context or "")
        elif key.kind == NOOP and (key.subject or "").startswith(LOSS_PREFIX):
            self._skip_ids()
        elif isinstance(value, dict) and key.subject is not None:
            self._delete_versions(key.kind, key.subject, value)

    def _delete_versions(self, kind: str, subject: str, value: Mapping[str, Any]) -> None:
        """Apply a CLEAR_SUBJECT or DELETE_SUBJECT record. Other kinds change nothing."""
        last = value.get("version", 0)
        if not isinstance(last, int):
            raise ValueError(f"{last!r} is no version")
        for schema in self.versions(subject, deleted=True):
            if kind == CLEAR_SUBJECT:
                self._replace(subject, schema.version, None)
            elif kind == DELETE_SUBJECT and schema.version <= last:
                soft_deleted = msgspec.structs.replace(schema, deleted=True)
                self._replace(subject, schema.version, soft_deleted, self.timestamp_ms(schema))

    def _skip_ids(self) -> None:
        """Skip ids after records were lost. Stored values may still carry the lost schemas' ids."""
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
        """Store a version, or remove it if `schema` is None, and update all indexes."""
        # The key of the record overrides the subject and version in its value.
        if schema is not None and (schema.subject, schema.version) != (subject, version):
            schema = msgspec.structs.replace(schema, subject=subject, version=version)
        context = context_of(subject)
        place = (subject, version)
        guid = None if schema is None else content_of(schema)

        before = self.version(subject, version)
        if before is not None:
            self._unindex(before, new_id=None if schema is None else schema.id)

        if schema is None or guid is None:
            self._details.pop(place, None)
            self._subjects.get(subject, {}).pop(version, None)
            if not self._subjects.get(subject, True):
                del self._subjects[subject]
            return

        self._subjects.setdefault(subject, {})[version] = schema
        self._places[context, schema.id][place] = None
        self._details[place] = _Details(schema, guid, timestamp_ms)
        self._ids.setdefault((context, guid), {}).setdefault(schema.kind, schema.id)
        self._used_ids[context].add(schema.id)
        self.contexts.add(context)
        self._last_ids[context] = max(schema.id, self._last_ids.get(context, self._skipped_count))
        for reference in schema.needs:
            self._users[referred(subject, reference)].add(place)

    def _unindex(self, old: StoredSchema, *, new_id: int | None) -> None:
        """Remove a version that is being replaced or deleted from the indexes."""
        context = context_of(old.subject)
        place = (old.subject, old.version)
        for reference in old.needs:
            self._users[referred(old.subject, reference)].discard(place)

        # A version that keeps its id also keeps its position among the versions with that id.
        places = self._places[context, old.id]
        if new_id != old.id:
            places.pop(place, None)
        if not places:
            del self._places[context, old.id]
            ids = self._ids.pop((context, self.guid(old)), {})
            if others := {kind: one for kind, one in ids.items() if one != old.id}:
                self._ids[context, self.guid(old)] = others


def referred(subject: str, reference: Reference) -> Place:
    """Return the subject and version that a reference in `subject` points to.

    It is in the same context unless the reference names another.
    """
    return without_default_context(
        qualified(context_of(subject), reference.subject)
    ) or "", reference.version


def content_of(schema: StoredSchema) -> UUID:
    """Return the GUID of a schema: the MD5 of its text, references, metadata and rules."""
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
