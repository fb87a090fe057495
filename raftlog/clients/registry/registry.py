"""The operations of the registry: look up, register and delete schemas, and change settings.

Every change goes through `_write`, in this order:

1. Take the lock of this instance, and replay the log to its end.
2. Call a `decide` function. It reads the state, changes nothing, and returns records and a reply.
3. Append the records as one batch. If another instance wrote first, replay and decide again.
4. Return the reply once the records are read back. Only that replay changes the state.

A deletion has two steps. A soft deletion hides a version, but its id still resolves. Only a
soft-deleted version can be deleted permanently. A version can't be deleted while another schema
refers to it.

`answers.py` maps the HTTP endpoints to these operations.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec import structs

from raftlog.base.errors import (
    MessageTooLarge,
    RaftlogError,
    RecordListTooLarge,
    TopicAuthorizationFailed,
)
from raftlog.clients.registry import errors
from raftlog.clients.registry.candidate import Candidate, contract_of
from raftlog.clients.registry.candidate import NewSchema as NewSchema
from raftlog.clients.registry.contexts import (
    DEFAULT_CONTEXT,
    GLOBAL,
    context_of,
    is_context,
    qualified,
)
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.log import SchemaLog
from raftlog.clients.registry.parsing import Parser, guarded
from raftlog.clients.registry.records import (
    CLEAR_SUBJECT,
    CONFIG,
    CONTEXT,
    DELETE_SUBJECT,
    MODE,
    NUMBER_MAX,
    SCHEMA,
    Key,
    StoredSchema,
    Value,
    encode_value,
)
from raftlog.clients.registry.settings import (
    IMPORT,
    LEVEL_DEFAULT,
    MODE_DEFAULT,
    check_writable,
    mode_of,
)
from raftlog.clients.registry.state import LATEST, State, content_of

ATTEMPTS_MAX: Final = 50
WRITE_S: Final = 30.0
PAUSE_S: Final = 0.01  # The longest random pause before a retry, after another instance was faster.


class Decision(NamedTuple):
    """The records to write, all or none, and the reply if they are written."""

    records: Sequence[tuple[Key, Value]]
    reply: Any


class SchemaRegistry:
    """One instance of the registry.

    The methods raise RegistryError if a request is refused, or if the cluster does not answer.
    """

    def __init__(self, log: SchemaLog) -> None:
        self._log = log
        self._parser = Parser()
        self._write_lock = asyncio.Lock()  # This instance makes one decision at a time.

    @property
    def state(self) -> State:
        return self._log.state

    @property
    def cluster_id(self) -> str:
        return self._log.topic.cluster_id

    async def newest(self) -> State:
        """Return the state after all earlier writes of all instances.

        If the cluster does not answer within a second, return the last known state.
        """
        with contextlib.suppress(RaftlogError, TimeoutError):
            async with asyncio.timeout(1):
                await self._log.catch_up()
        return self.state

    async def find[Reply](self, search: Callable[[State], Reply | None]) -> Reply | None:
        """Search for something that never changes, such as the schema of an id.

        Catch up with the log only if it is missing: another instance may just have written it.
        """
        found = search(self.state)
        return found if found is not None else search(await self.newest())

    # --- Schemas ----------------------------------------------------------------------------------

    async def register(self, subject: str, new: NewSchema, *, normalize: bool) -> StoredSchema:
        """Add a schema as a new version of a subject, or return the version that already has it."""
        await self._check_size(new)

        # The slow checks run before the lock is taken, so that they do not delay other writes.
        first = Candidate(self._parser, await self.newest(), subject, new, normalize=normalize)
        checked = await self._parser.run(
            lambda: _find_or_prepare(first, subject), size_chars=first.size_chars
        )
        if checked.id:
            return checked

        async def decide(state: State) -> Decision:
            # Repeat the checks only if the subject has changed in the meantime.
            now = Candidate(self._parser, state, subject, new, normalize=normalize)
            wanted = checked
            if not now.is_like(first):
                wanted = await self._parser.run(
                    lambda: _find_or_prepare(now, subject), size_chars=0
                )
            return Decision((), wanted) if wanted.id else _decide_add(state, wanted, now)

        reply: StoredSchema = await self._write(decide)
        return reply

    async def look_up(
        self, subject: str, new: NewSchema, *, normalize: bool, deleted: bool
    ) -> StoredSchema:
        """Return the version of a subject that has a schema.

        A subject without a context is searched for in all contexts.
        """
        await self._check_size(new)
        if not new.text or new.text.isspace():
            raise RegistryError(errors.INVALID_SCHEMA, "Empty schema")
        state = await self.newest()
        for name in _in_all_contexts(state, subject):
            try:
                found = await self._look_up(state, name, new, normalize=normalize, deleted=deleted)
            except RegistryError:
                if name == subject:
                    raise
                continue  # Its references are not in this context.
            if found is not None:
                return found
        if state.versions(subject, deleted=deleted):
            raise errors.schema_not_found()
        raise errors.subject_not_found(subject)

    async def _look_up(
        self, state: State, subject: str, new: NewSchema, *, normalize: bool, deleted: bool
    ) -> StoredSchema | None:
        if not state.versions(subject, deleted=deleted):
            return None
        candidate = Candidate(self._parser, state, subject, new, normalize=normalize)
        return await self._parser.run(
            lambda: candidate.looked_up(deleted=deleted), size_chars=candidate.size_chars
        )

    async def check(
        self, subject: str, new: NewSchema, version: int | None, *, normalize: bool
    ) -> list[str]:
        """Return the reasons why a schema is incompatible with a version of a subject.

        If `version` is None, compare with all versions that the compatibility level covers.
        """
        await self._check_size(new)
        state = await self.newest()
        versions = state.versions(subject)
        if version == LATEST:
            versions = versions[-1:]
        elif version is not None:
            versions = [one for one in versions if one.version == version]
            if not versions:
                raise errors.version_not_found(version)
        candidate = Candidate(self._parser, state, subject, new, normalize=normalize)
        return await self._parser.run(
            lambda: candidate.problems(versions), size_chars=candidate.size_chars
        )

    def version(
        self, state: State, subject: str, version: int, *, deleted: bool = False
    ) -> StoredSchema:
        """Return a version. A subject without a context is searched for in all contexts."""
        for name in _in_all_contexts(state, subject):
            found = _version(state, name, version, deleted=deleted)
            if found is not None:
                return found
        raise _not_found(state, subject, version, deleted=deleted)

    async def formatted(self, schema: StoredSchema, name: str) -> str:
        """Return the text of a schema in a format that clients ask for."""
        if not name.strip():
            return schema.schema
        parser = self._parser
        state = self.state

        def work() -> str:
            text = guarded(
                "The schema can't be formatted",
                parser.parse(parser.source(state, schema)).formatted,
                name,
            )
            return text.encode(errors="backslashreplace").decode()

        return await parser.run(work, size_chars=len(schema.schema))

    async def _check_size(self, new: NewSchema) -> None:
        """Refuse a schema before it is parsed, if it is too large even without whitespace."""
        topic = self._log.topic
        text = new.text
        if topic.batch_bytes_max is None or len(text) * 2 < topic.batch_bytes_max:
            return
        # The stored text is a JSON string, in which each quote needs a backslash.
        whitespace = text.count(" ") + text.count("\n") + text.count("\t")
        size_bytes = len(text) + text.count('"') - whitespace
        if size_bytes > topic.batch_bytes_max:
            with contextlib.suppress(RaftlogError):
                await topic.read_configs()  # The limit may have been raised.
        if size_bytes > (topic.batch_bytes_max or size_bytes):
            raise self._too_large()

    def _too_large(self) -> RegistryError:
        topic = self._log.topic
        limit = "" if topic.batch_bytes_max is None else f", which is {topic.batch_bytes_max}"
        return RegistryError(
            errors.SCHEMA_TOO_LARGE,
            f"The schema is too large for max.message.bytes of the topic {topic.name}{limit}",
        )

    # --- Deletion ---------------------------------------------------------------------------------

    async def delete_version(self, subject: str, version: int, *, permanent: bool) -> int:
        """Delete one version softly or permanently, and return its number."""

        def decide(state: State) -> Decision:
            found = _version(state, subject, version, deleted=version != LATEST)
            if found is None:
                raise _not_found(state, subject, version, deleted=version != LATEST)
            check_writable(state, subject)
            if permanent and not found.deleted:
                message = (
                    f"Subject '{subject}' Version {found.version} was not deleted first before "
                    "being permanently deleted"
                )
                raise RegistryError(errors.VERSION_NOT_SOFT_DELETED, message)
            if found.deleted and not permanent:
                message = (
                    f"Subject '{subject}' Version {found.version} was soft deleted. "
                    "Set permanent=true to delete permanently"
                )
                raise RegistryError(errors.VERSION_SOFT_DELETED, message)
            _check_unused(state, found, permanent=permanent)

            value = None if permanent else structs.replace(found, deleted=True)
            records: list[tuple[Key, Value]] = [(Key(SCHEMA, subject, found.version), value)]
            is_last = permanent and len(state.versions(subject, deleted=True)) == 1
            if is_last:
                records += _settings_tombstones(state, subject)
            return Decision(records, found.version)

        return int(await self._write(_as_async(decide)))

    async def delete_subject(self, subject: str, *, permanent: bool) -> list[int]:
        """Delete all versions of a subject softly or permanently, and return their numbers."""

        def decide(state: State) -> Decision:
            everything = state.versions(subject, deleted=True)
            living = state.versions(subject, deleted=False)
            if not everything:
                raise errors.subject_not_found(subject)
            check_writable(state, subject)
            if not living and not permanent:
                raise RegistryError(
                    errors.SUBJECT_SOFT_DELETED,
                    (
                        f"Subject '{subject}' was soft deleted. "
                        "Set permanent=true to delete permanently"
                    ),
                )
            if living and permanent:
                raise RegistryError(
                    errors.SUBJECT_NOT_SOFT_DELETED,
                    f"Subject '{subject}' was not deleted first before being permanently deleted",
                )

            deleted = everything if permanent else living
            for version in deleted:
                _check_unused(state, version, permanent=permanent, but={subject})
            numbers = [version.version for version in deleted]
            if not permanent:
                return Decision(
                    [(Key(DELETE_SUBJECT, subject), {"subject": subject, "version": numbers[-1]})],
                    numbers,
                )
            records: list[tuple[Key, Value]] = [
                (Key(SCHEMA, subject, number), None) for number in reversed(numbers)
            ]
            return Decision(records + _settings_tombstones(state, subject), numbers)

        reply: list[int] = await self._write(_as_async(decide))
        return reply

    async def delete_context(self, context: str) -> None:
        def decide(state: State) -> Decision:
            if any(context_of(subject) == context for subject in state.subjects(deleted=True)):
                raise RegistryError(
                    errors.CONTEXT_NOT_EMPTY,
                    f"The context '{context}' is not empty. Delete its subjects permanently first",
                )
            is_stored = context != DEFAULT_CONTEXT and context in state.contexts
            return Decision([(Key(CONTEXT, context=context), None)] if is_stored else [], None)

        await self._write(_as_async(decide))

    # --- Settings ---------------------------------------------------------------------------------

    async def set_config(
        self, subject: str | None, changes: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        """Merge changes into the settings of a scope, and return the result."""

        def decide(state: State) -> Decision:
            check_writable(state, subject)
            named = {} if subject is None else {"subject": subject}
            before = state.settings(CONFIG, subject) or {}
            # `named` comes twice: "subject" is the first field, and nothing may override it.
            merged = {
                name: value
                for name, value in {**named, **before, **changes, **named}.items()
                if value is not None
            }
            return Decision(
                [(Key(CONFIG, subject), merged)],
                {name: value for name, value in merged.items() if name != "subject"},
            )

        reply: Mapping[str, Any] = await self._write(_as_async(decide))
        return reply

    async def set_mode(self, subject: str | None, mode: str, *, force: bool) -> None:
        """Set the mode of a scope.

        Unless `force` is given, a switch to IMPORT first deletes the soft-deleted versions in the
        scope permanently, and is refused if the scope has other versions.
        """

        def decide(state: State) -> Decision:
            records: list[tuple[Key, Value]] = []
            if mode == IMPORT and mode_of(state, subject) != IMPORT and not force:
                records = _clear_for_import(state, subject)
            named = {} if subject is None else {"subject": subject}
            return Decision([*records, (Key(MODE, subject), {**named, "mode": mode})], None)

        await self._write(_as_async(decide))

    async def delete_settings(
        self, kind: str, subject: str | None, *, recursive: bool = False
    ) -> Mapping[str, Any]:
        """Delete the CONFIG or MODE of a scope, and return its previous value.

        With `recursive`, also delete the settings of all subjects in a context.
        """

        def decide(state: State) -> Decision:
            before = state.settings(kind, subject)
            if before is None and subject not in (None, GLOBAL) and not recursive:
                raise errors.subject_not_found(subject or "")
            if kind == CONFIG:
                check_writable(state, subject)

            found = before or {}
            if not found and subject in (None, GLOBAL):
                found = LEVEL_DEFAULT if kind == CONFIG else MODE_DEFAULT

            is_wide = recursive and is_context(subject)
            names = [
                name
                for name in state.with_settings(kind)
                if name == subject or (is_wide and context_of(name) == context_of(subject))
            ]
            return Decision(
                [(Key(kind, name), None) for name in names],
                {name: value for name, value in found.items() if name != "subject"},
            )

        reply: Mapping[str, Any] = await self._write(_as_async(decide))
        return reply

    # --- Writing ----------------------------------------------------------------------------------

    async def _write(self, decide: Callable[[State], Awaitable[Decision]]) -> Any:
        """Decide on the newest state, write the records, and return the reply.

        If another instance was faster, decide again.
        """
        try:
            async with asyncio.timeout(WRITE_S), self._write_lock:
                for _ in range(ATTEMPTS_MAX):
                    turn = await self._log.catch_up()
                    state = self.state
                    decision = await decide(state)
                    records = [
                        (data, encode_value(value))
                        for key, value in decision.records
                        for data in state.encoded(key, deletes=value is None)
                    ]
                    if not records or await self._log.append(records, turn):
                        return decision.reply
                    await asyncio.sleep(random.random() * PAUSE_S)
        except RegistryError:
            raise
        except TimeoutError:
            raise RegistryError(
                errors.TIMED_OUT,
                f"The cluster did not take the change in {WRITE_S:g} s; it may still do",
            ) from None
        except MessageTooLarge, RecordListTooLarge:
            raise self._too_large() from None
        except TopicAuthorizationFailed:
            reason = (
                f"its login may not write to {self._log.topic.name}; "
                "use a registry whose login may, such as that of `raftlog up --registry`"
            )
            reason += ", with basic.auth.user.info=USER:PASSWORD in the client properties"
            raise RegistryError(
                errors.DENIED, f"This registry may only read schemas: {reason}"
            ) from None
        except RaftlogError as error:
            raise RegistryError(
                errors.STORE_FAILED, f"The cluster did not take the change: {error}"
            ) from None
        raise RegistryError(errors.TIMED_OUT, f"Other instances were faster {ATTEMPTS_MAX} times")


def _find_or_prepare(candidate: Candidate, subject: str) -> StoredSchema:
    """Return the version that already has the schema, or else a checked new version with id 0.

    This parses schemas, so call it in a thread.
    """
    new = candidate.new
    mode = candidate.mode
    known = candidate.registered()
    if known is not None:
        return known

    if not new.may_add:
        raise errors.forbidden("register schemas of", subject, "WRITE")
    needed = "READWRITE" if new.id is None else IMPORT
    if mode != needed:
        if mode.startswith("READONLY"):
            what = "in read-only"
        elif new.id is None:
            what = "not in read-write"
        else:
            what = "not in import"
        raise RegistryError(
            errors.NOT_PERMITTED,
            f"Subject {subject} in context {context_of(subject)} is {what} mode",
        )

    version = candidate.next_version
    if new.version not in (None, LATEST, version) and mode != IMPORT:
        raise RegistryError(
            errors.INVALID_SCHEMA,
            f"version {new.version} is not one more than the previous version",
        )
    stored = candidate.stored(
        version if new.version is None or new.version == LATEST else new.version
    )
    found = [] if mode == IMPORT else candidate.problems(candidate.living)
    if found:
        message = (
            "Schema being registered is incompatible with an earlier schema for subject "
            f'"{subject}", details: [{", ".join(found)}]'
        )
        raise RegistryError(errors.INCOMPATIBLE_SCHEMA, message)
    return stored


def _decide_add(state: State, wanted: StoredSchema, candidate: Candidate) -> Decision:
    """Give a new version its id, and return the records that store it."""
    subject = wanted.subject
    context = context_of(wanted.subject)

    # A schema that the context already has, in any subject, keeps its id.
    texts = (wanted.schema, *candidate.other_texts)
    ids = (
        state.id_of(context, content_of(structs.replace(wanted, schema=text)), wanted.kind)
        for text in texts
    )
    known = next((one for one in ids if one is not None), None)
    stored = structs.replace(wanted, id=candidate.new.id or known or state.next_id(context))
    if stored.version > NUMBER_MAX:
        raise RegistryError(
            errors.NOT_PERMITTED,
            f"Versions end at {NUMBER_MAX}, which an imported schema has reached",
        )

    # An id must never stand for two different schemas.
    for other in state.places(context, stored.id)[:1]:
        is_same = (
            other.kind == wanted.kind
            and other.needs == wanted.needs
            and contract_of(other).canonical() == contract_of(wanted)
            and other.schema in texts
        )
        if not is_same:
            raise RegistryError(
                errors.NOT_PERMITTED,
                f"Overwrite new schema with id {stored.id} in context {context} is not permitted.",
            )
        # An id has one GUID. An empty rule set is no part of that, so each version keeps its own.
        rule_set = other.rule_set or stored.rule_set
        stored = structs.replace(
            stored, schema=other.schema, metadata=other.metadata, rule_set=rule_set
        )

    records: list[tuple[Key, Value]] = [(Key(SCHEMA, subject, stored.version), stored)]
    if context not in state.contexts:
        records.insert(
            0, (Key(CONTEXT, context=context), {"tenant": "default", "context": context})
        )

    # The new version replaces older soft-deleted versions with its id, unless they are referred to.
    replaced = (
        one
        for one in state.versions(subject, deleted=True)
        if one.deleted and one.id == stored.id and one.version < stored.version
    )
    records += [
        (Key(SCHEMA, subject, one.version), None)
        for one in replaced
        if not state.users(subject, one.version)
    ]
    return Decision(records, stored)


def _clear_for_import(state: State, scope: str | None) -> list[tuple[Key, Value]]:
    """Return the records that permanently delete the soft-deleted subjects of a scope.

    Raises RegistryError if the scope has a version that is not deleted, or that a schema outside
    the scope refers to.
    """
    inside = {name for name in state.subjects(deleted=True) if _is_inside(name, scope)}
    if any(state.versions(name) for name in inside):
        raise RegistryError(errors.NOT_PERMITTED, "Cannot import since found existing subjects")

    records: list[tuple[Key, Value]] = []
    for name in sorted(inside):
        for one in state.versions(name, deleted=True):
            _check_unused(state, one, permanent=True, but=inside)
            records.append((Key(SCHEMA, name, one.version), None))
        records.append((Key(CLEAR_SUBJECT, name), {"subject": name}))
    return records


def _as_async(decide: Callable[[State], Decision]) -> Callable[[State], Awaitable[Decision]]:
    async def decided(state: State) -> Decision:
        return decide(state)

    return decided


def _in_all_contexts(state: State, subject: str) -> list[str]:
    if context_of(subject) != DEFAULT_CONTEXT:
        return [subject]
    return [qualified(context, subject) for context in sorted(state.contexts)]


def _version(state: State, subject: str, version: int, *, deleted: bool) -> StoredSchema | None:
    if version == LATEST:
        return state.latest(subject) or next(
            reversed(state.versions(subject, deleted=deleted)), None
        )
    found = state.version(subject, version)
    return found if found is not None and (deleted or not found.deleted) else None


def _not_found(state: State, subject: str, version: int, *, deleted: bool) -> RegistryError:
    if state.versions(subject, deleted=deleted):
        return errors.version_not_found(version)
    return errors.subject_not_found(subject)


def _settings_tombstones(state: State, subject: str) -> list[tuple[Key, Value]]:
    """Return the records that delete the settings of a permanently deleted subject.

    The settings of a context are kept.
    """
    return [
        (Key(kind, subject), None)
        for kind in (MODE, CONFIG)
        if state.settings(kind, subject) is not None and not is_context(subject)
    ]


def _check_unused(
    state: State, schema: StoredSchema, *, permanent: bool, but: Collection[str] = ()
) -> None:
    """Raise RegistryError if other schemas refer to this one.

    References from the subjects in `but` are ignored. References from soft-deleted versions
    prevent only a `permanent` deletion.
    """
    for user in state.users(schema.subject, schema.version):
        if user.subject not in but and (permanent or not user.deleted):
            place = f"{{magic=1,keytype=SCHEMA,subject={schema.subject},version={schema.version}}}"
            message = (
                f"One or more references exist to the schema {place}, "
                f"such as in the schema with id {user.id}."
            )
            raise RegistryError(errors.REFERENCE_EXISTS, message)


def _is_inside(name: str, scope: str | None) -> bool:
    """True if `scope` is the subject itself, its context, or the global context."""
    return (
        name == scope
        or scope == GLOBAL
        or (is_context(scope) and context_of(name) == context_of(scope))
    )
