"""The registry itself: answers requests from the state, and writes decisions to the log.

`answers.py` gives it an HTTP interface.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import structs

from raftlog.errors import (
    MessageTooLarge,
    RaftlogError,
    RecordListTooLarge,
    TopicAuthorizationFailed,
)
from raftlog.registry import errors
from raftlog.registry.candidate import Candidate, contract_of
from raftlog.registry.candidate import NewSchema as NewSchema
from raftlog.registry.contexts import DEFAULT_CONTEXT, GLOBAL, context_of, is_context, qualified
from raftlog.registry.errors import RegistryError
from raftlog.registry.log import SchemaLog
from raftlog.registry.parsing import Parser, guarded
from raftlog.registry.records import (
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
from raftlog.registry.settings import IMPORT, LEVEL_DEFAULT, MODE_DEFAULT, check_writable, mode_of
from raftlog.registry.state import LATEST, State, content_of

ATTEMPTS_MAX: Final = 50
WRITE_S: Final = 30.0
PAUSE_S: Final = 0.01  # At most, after another instance was faster.

Reply = TypeVar("Reply")


class Decision(NamedTuple):
    """The records to write, all or none, and the reply if they are written."""

    records: Sequence[tuple[Key, Value]]
    reply: Any


class SchemaRegistry:
    """Raises RegistryError for a request that is refused, and for a cluster that does not answer."""

    def __init__(self, log: SchemaLog) -> None:
        self._log = log
        self._parser = Parser()
        self._turn = asyncio.Lock()  # This instance makes one decision at a time.

    @property
    def state(self) -> State:
        return self._log.state

    @property
    def cluster_id(self) -> str:
        return self._log.topic.cluster_id

    async def newest(self) -> State:
        """Return the state with all that any instance has written until now.

        While the cluster does not answer, it is the last known one.
        """
        with contextlib.suppress(RaftlogError, TimeoutError):
            async with asyncio.timeout(1):
                await self._log.catch_up()
        return self.state

    async def find(self, search: Callable[[State], Reply | None]) -> Reply | None:
        """Search for something that never changes.

        Only if it is missing, another instance may just have written it.
        """
        found = search(self.state)
        return found if found is not None else search(await self.newest())

    # --- Schemas ----------------------------------------------------------------------------------

    async def register(self, subject: str, new: NewSchema, *, normalize: bool) -> StoredSchema:
        """Add a version to a subject, unless one has the schema."""
        await self._check_size(new)
        first = Candidate(self._parser, await self.newest(), subject, new, normalize=normalize)
        # Others write meanwhile.
        judged = await self._parser.run(
            lambda: _judged(first, subject), size_chars=first.size_chars
        )
        if judged.id:
            return judged

        async def decide(state: State) -> Decision:
            now = Candidate(self._parser, state, subject, new, normalize=normalize)
            wanted = (
                judged
                if now.is_like(first)
                else await self._parser.run(lambda: _judged(now, subject), size_chars=0)
            )
            return Decision((), wanted) if wanted.id else _decide_add(state, wanted, now)

        reply: StoredSchema = await self._write(decide)
        return reply

    async def look_up(
        self, subject: str, new: NewSchema, *, normalize: bool, deleted: bool
    ) -> StoredSchema:
        """Return the version of a subject that has a schema.

        A subject without a context is looked for in all.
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
        raise (
            errors.schema_not_found()
            if state.versions(subject, deleted=deleted)
            else errors.subject_not_found(subject)
        )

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
        """Return why a schema is incompatible with a version of a subject, or with all that count
        if it is None.
        """
        await self._check_size(new)
        state = await self.newest()
        versions = state.versions(subject)
        if version is not None:
            versions = (
                [one for one in versions if one.version == version]
                if version != LATEST
                else versions[-1:]
            )
            if not versions and version != LATEST:
                raise errors.version_not_found(version)
        candidate = Candidate(self._parser, state, subject, new, normalize=normalize)
        return await self._parser.run(
            lambda: candidate.problems(versions), size_chars=candidate.size_chars
        )

    def version(
        self, state: State, subject: str, version: int, *, deleted: bool = False
    ) -> StoredSchema:
        """Return a version of a subject. A subject without a context is looked for in all."""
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
        """Refuse a schema that the topic would not take even without its layout, before it is
        parsed.
        """
        topic = self._log.topic
        text = new.text
        if topic.batch_bytes_max is None or len(text) * 2 < topic.batch_bytes_max:
            return
        size_bytes = (
            len(text) + text.count('"') - text.count(" ") - text.count("\n") - text.count("\t")
        )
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
            records: list[tuple[Key, Value]] = [
                (
                    Key(SCHEMA, subject, found.version),
                    None if permanent else structs.replace(found, deleted=True),
                )
            ]
            is_last = permanent and len(state.versions(subject, deleted=True)) == 1
            return Decision(
                records + (_without_settings(state, subject) if is_last else []), found.version
            )

        return int(await self._write(_at_once(decide)))

    async def delete_subject(self, subject: str, *, permanent: bool) -> list[int]:
        def decide(state: State) -> Decision:
            everything, living = (
                state.versions(subject, deleted=deleted) for deleted in (True, False)
            )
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
            return Decision(records + _without_settings(state, subject), numbers)

        reply: list[int] = await self._write(_at_once(decide))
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

        await self._write(_at_once(decide))

    # --- Settings ---------------------------------------------------------------------------------

    async def set_config(
        self, subject: str | None, changes: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        def decide(state: State) -> Decision:
            check_writable(state, subject)
            named = {} if subject is None else {"subject": subject}
            before = state.settings(CONFIG, subject) or {}
            merged = {
                name: value
                for name, value in {**named, **before, **changes, **named}.items()
                if value is not None
            }
            return Decision(
                [(Key(CONFIG, subject), merged)],
                {name: value for name, value in merged.items() if name != "subject"},
            )

        reply: Mapping[str, Any] = await self._write(_at_once(decide))
        return reply

    async def set_mode(self, subject: str | None, mode: str, *, force: bool) -> None:
        def decide(state: State) -> Decision:
            records: list[tuple[Key, Value]] = []
            if mode == IMPORT and mode_of(state, subject) != IMPORT and not force:
                inside = {
                    name for name in state.subjects(deleted=True) if _is_inside(name, subject)
                }
                if any(state.versions(name) for name in inside):
                    raise RegistryError(
                        errors.NOT_PERMITTED, "Cannot import since found existing subjects"
                    )
                for name in sorted(inside):
                    for one in state.versions(name, deleted=True):
                        _check_unused(state, one, permanent=True, but=inside)
                        records.append((Key(SCHEMA, name, one.version), None))
                    records.append((Key(CLEAR_SUBJECT, name), {"subject": name}))
            named = {} if subject is None else {"subject": subject}
            return Decision([*records, (Key(MODE, subject), {**named, "mode": mode})], None)

        await self._write(_at_once(decide))

    async def delete_settings(
        self, kind: str, subject: str | None, *, recursive: bool = False
    ) -> Mapping[str, Any]:
        """Return the settings as they were.

        `recursive`: those of the subjects of a context are deleted, too.
        """

        def decide(state: State) -> Decision:
            before = state.settings(kind, subject)
            if before is None and subject not in (None, GLOBAL) and not recursive:
                raise errors.subject_not_found(subject or "")
            if kind == CONFIG:
                check_writable(state, subject)
            found = before or (
                {}
                if subject not in (None, GLOBAL)
                else LEVEL_DEFAULT
                if kind == CONFIG
                else MODE_DEFAULT
            )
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

        reply: Mapping[str, Any] = await self._write(_at_once(decide))
        return reply

    # --- Writing ----------------------------------------------------------------------------------

    async def _write(self, decide: Callable[[State], Awaitable[Decision]]) -> Any:
        """Decide on the newest state, and write.

        If another instance was faster, decide again. Return the reply.
        """
        try:
            async with asyncio.timeout(WRITE_S), self._turn:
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
        except (MessageTooLarge, RecordListTooLarge):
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


def _judged(candidate: Candidate, subject: str) -> StoredSchema:
    """Return the version that has the schema, or else the new version, whose id is 0.

    Called in a thread.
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
        what = (
            "in read-only"
            if mode.startswith("READONLY")
            else "not in read-write"
            if new.id is None
            else "not in import"
        )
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
    subject = wanted.subject
    context = context_of(wanted.subject)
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
    for other in state.places(context, stored.id)[:1]:
        if (other.kind, other.needs, contract_of(other).canonical()) != (
            wanted.kind,
            wanted.needs,
            contract_of(wanted),
        ) or other.schema not in texts:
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


def _at_once(decide: Callable[[State], Decision]) -> Callable[[State], Awaitable[Decision]]:
    async def decided(state: State) -> Decision:
        return decide(state)

    return decided


def _in_all_contexts(state: State, subject: str) -> list[str]:
    return (
        [qualified(context, subject) for context in sorted(state.contexts)]
        if context_of(subject) == DEFAULT_CONTEXT
        else [subject]
    )


def _version(state: State, subject: str, version: int, *, deleted: bool) -> StoredSchema | None:
    if version == LATEST:
        return state.latest(subject) or next(
            reversed(state.versions(subject, deleted=deleted)), None
        )
    found = state.version(subject, version)
    return found if found is not None and (deleted or not found.deleted) else None


def _not_found(state: State, subject: str, version: int, *, deleted: bool) -> RegistryError:
    return (
        errors.version_not_found(version)
        if state.versions(subject, deleted=deleted)
        else errors.subject_not_found(subject)
    )


def _without_settings(state: State, subject: str) -> list[tuple[Key, Value]]:
    """Return the records that delete the settings of a subject that is gone.

    A context keeps its own.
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

    `but`: those of these subjects do not count.
    """
    user = next(
        (
            one
            for one in state.users(schema.subject, schema.version)
            if one.subject not in but and (permanent or not one.deleted)
        ),
        None,
    )
    if user is not None:
        place = f"{{magic=1,keytype=SCHEMA,subject={schema.subject},version={schema.version}}}"
        raise RegistryError(
            errors.REFERENCE_EXISTS,
            (
                f"One or more references exist to the schema {place}, "
                f"such as in the schema with id {user.id}."
            ),
        )


def _is_inside(name: str, scope: str | None) -> bool:
    """True if `scope` is the subject, or its context."""
    return (
        name == scope
        or scope == GLOBAL
        or (is_context(scope) and context_of(name) == context_of(scope))
    )
