"""The REST API of the registry, as Confluent's clients use it.

`Answer.answer` lists all endpoints, with the right that each needs.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

import msgspec

from raftlog.base.slices import in_slices
from raftlog.clients.registry import errors
from raftlog.clients.registry.candidate import NewSchema, contract_of
from raftlog.clients.registry.contexts import (
    ALL_CONTEXTS,
    DEFAULT_CONTEXT,
    GLOBAL,
    context_of,
    has_prefix,
    is_valid,
    qualified,
    unqualified,
    with_trailing_colon,
)
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.formats import KINDS
from raftlog.clients.registry.permissions import Permissions, Right
from raftlog.clients.registry.records import CONFIG, MODE, StoredSchema
from raftlog.clients.registry.registry import SchemaRegistry
from raftlog.clients.registry.request import RegistryRequest, context_named, number_of, version_of
from raftlog.clients.registry.settings import (
    IMPORT,
    LEVEL,
    MODES,
    behind_alias,
    checked_changes,
    config_of,
    mode_of,
    unknown_settings,
)
from raftlog.clients.registry.state import State, referred

API_VERSION: Final = "8.3.0"  # We answer as this version of Confluent's registry does.
SLICE_BYTES: Final = 100_000
SLICE_SCHEMAS: Final = 100

_log = logging.getLogger(__name__)


class Answer:
    """The answer to one request."""

    def __init__(
        self, registry: SchemaRegistry, request: RegistryRequest, permissions: Permissions
    ) -> None:
        self._registry = registry
        self._request = request
        self._permissions = permissions

    async def answer(self) -> Any:
        """Route the request, and return bytes, a value to encode as JSON, or None for no content.

        This is the table of all endpoints, so it stays in one piece. Raises RegistryError.
        """
        registry = self._registry
        request = self._request
        match request.method, *request.path:
            case ["GET" | "POST"]:
                return {}
            case ["GET", "subjects"]:
                return await self._subjects()
            case ["POST", "subjects", subject]:
                return await self._look_up(await self._subject(subject, Right.READ))
            case ["DELETE", "subjects", subject]:
                return await registry.delete_subject(
                    await self._subject(subject, Right.DELETE), permanent=request.flag("permanent")
                )
            case ["GET", "subjects", subject, "metadata"]:
                return await self._with_metadata(await self._subject(subject, Right.READ))
            case ["GET", "subjects", subject, "versions"]:
                return self._versions(await self._subject(subject, Right.READ))
            case ["POST", "subjects", subject, "versions"]:
                # `_register` checks the right to write. Only a new version needs it.
                return await self._register(await self._subject(subject, Right.READ))
            case ["GET", "subjects", subject, "versions", version, *part] if part in (
                [],
                ["schema"],
                ["referencedby"],
            ):
                return await self._version(
                    await self._subject(subject, Right.READ), version_of(version), "".join(part)
                )
            case ["DELETE", "subjects", subject, "versions", version]:
                subject = await self._subject(subject, Right.DELETE)
                return await registry.delete_version(
                    subject, version_of(version), permanent=request.flag("permanent")
                )
            case ["GET", "schemas"]:
                return await self._schemas()
            case ["GET", "schemas", "types"]:
                return list(KINDS)
            case ["GET", "schemas", "ids", schema_id, *part] if part in (
                [],
                ["schema"],
                ["subjects"],
                ["versions"],
            ):
                return await self._schema(schema_id, "".join(part))
            case ["GET", "schemas", "guids", guid, *part] if part in ([], ["ids"]):
                return await self._schema_by_guid(guid, "".join(part))
            case ["POST", "compatibility", "subjects", subject, "versions", *version] if (
                len(version) < 2
            ):
                return await self._check(
                    await self._subject(subject, Right.READ),
                    version_of(version[0]) if version else None,
                )
            case ["GET", ("config" | "mode") as kind, *subject] if len(subject) < 2:
                return await self._settings(kind.upper(), await self._scope(subject, Right.READ))
            case ["PUT", "config", *subject] if len(subject) < 2:
                return await self._set_config(await self._scope(subject, Right.CONFIGURE))
            case ["PUT", "mode", *subject] if len(subject) < 2:
                return await self._set_mode(await self._scope(subject, Right.CONFIGURE))
            case ["DELETE", ("config" | "mode") as kind, *subject] if len(subject) < 2:
                recursive = kind == "mode" and request.flag("recursive")
                return await registry.delete_settings(
                    kind.upper(), await self._scope(subject, Right.CONFIGURE), recursive=recursive
                )
            case ["GET", "contexts"]:
                return await self._contexts()
            case ["DELETE", "contexts", context]:
                await self._scope([], Right.CONFIGURE)
                await registry.delete_context(context_named(context))
                return None
            case ["GET", "v1", "metadata", "id"]:
                return {
                    "scope": {
                        "path": [],
                        "clusters": {
                            "kafka-cluster": registry.cluster_id,
                            "schema-registry-cluster": "schema-registry",
                        },
                    }
                }
            case ["GET", "v1", "metadata", "deployment"]:
                return {"attributes": []}
            case ["GET", "v1", "metadata", "version"]:
                return {"version": API_VERSION, "commitId": "raftlog"}

        is_known = any(
            part in ("subjects", "schemas", "compatibility", "contexts", "config", "mode")
            for part in request.path[:1]
        )
        code = errors.NOT_ALLOWED if is_known and request.method != "GET" else errors.NOT_FOUND
        raise RegistryError(code, f"there is no {request.method} /{'/'.join(request.path)}")

    async def _subject(self, text: str, right: Right) -> str:
        """Resolve the subject in a path, and check the user's right to it.

        This also catches up with the log, so the caller can use `registry.state` afterwards.
        """
        state = await self._registry.newest()
        subject = behind_alias(state, self._request.subject(text) or "")
        await self._permissions.require(state, right, subject)
        return subject

    async def _scope(self, path: Sequence[str], right: Right) -> str | None:
        """Resolve the subject or context in a path, and check the user's right to its settings."""
        scope = self._request.subject(with_trailing_colon("".join(path)))
        await self._permissions.require(await self._registry.newest(), right, scope, is_scope=True)
        return scope

    async def _new(self, subject: str) -> NewSchema:
        """Return the schema in the request.

        The user must be allowed to read its references, because every reader of the new schema
        may read them, too.
        """
        new = await self._request.schema()
        targets = (referred(subject, one) for one in new.references)
        names = [name for name, _ in targets]
        await self._permissions.require(self._registry.state, Right.READ, *names)
        return new

    async def _readable(self, schemas: Iterable[StoredSchema]) -> list[StoredSchema]:
        found = list(schemas)
        subjects = set(
            await self._permissions.readable(self._registry.state, {one.subject for one in found})
        )
        return [one for one in found if one.subject in subjects]

    # --- Subjects ---------------------------------------------------------------------------------

    async def _with_prefix(self, default: str, *, deleted: bool) -> list[str]:
        """Return the readable subjects that match the parameter `subjectPrefix`."""
        state = await self._registry.newest()
        request = self._request
        prefix = request.text("subjectPrefix", default if request.context is None else "")
        if not prefix.startswith(ALL_CONTEXTS):
            prefix = request.subject(prefix) or ""
        found = [one for one in state.subjects(deleted=deleted) if has_prefix(one, prefix)]
        if request.flag("aliases"):
            behind = (
                behind_alias(state, one)
                for one in state.with_settings(CONFIG)
                if one is not None and has_prefix(one, prefix)
            )
            found = sorted(
                {*found, *(one for one in behind if state.versions(one, deleted=deleted))}
            )
        return await self._permissions.readable(state, found)

    async def _subjects(self) -> list[str]:
        request = self._request
        found = await self._with_prefix(
            ALL_CONTEXTS, deleted=request.flag("deleted") or request.flag("deletedOnly")
        )
        if request.flag("deletedOnly"):
            found = [one for one in found if self._registry.state.latest(one) is None]
        return request.page(found)

    async def _contexts(self) -> list[str]:
        state = await self._registry.newest()
        found = await self._permissions.contexts(state)
        return self._request.page(
            sorted(one for one in found if one.startswith(self._request.text("contextPrefix")))
        )

    def _versions(self, subject: str) -> list[int]:
        request = self._request
        is_negative = request.flag("deletedAsNegative")
        is_only = request.flag("deletedOnly")
        versions = self._registry.state.versions(
            subject, deleted=is_negative or is_only or request.flag("deleted")
        )
        if not versions:
            raise errors.subject_not_found(subject)
        if is_negative:
            return request.page([-one.version if one.deleted else one.version for one in versions])
        return request.page([one.version for one in versions if one.deleted or not is_only])

    async def _version(self, subject: str, version: int, part: str) -> Any:
        state = self._registry.state
        deleted = self._request.flag("deleted")
        found = self._registry.version(
            state, subject, version, deleted=deleted or part == "referencedby"
        )
        # The version may be in another context, so check the subject that was found.
        await self._permissions.require(state, Right.READ, found.subject)
        if part == "referencedby":
            users = await self._readable(
                one
                for one in state.users(found.subject, found.version)
                if deleted or not one.deleted
            )
            return self._request.page(sorted({one.id for one in users}))
        shown = await self._shown(found)
        return shown["schema"].encode() if part else shown

    async def _with_metadata(self, subject: str) -> dict[str, Any]:
        request = self._request
        wanted = dict(zip(request.texts("key"), request.texts("value"), strict=False))
        versions = self._registry.state.versions(subject, deleted=request.flag("deleted"))
        for one in reversed(versions):
            if one.metadata and wanted.items() <= contract_of(one).properties.items():
                return await self._shown(one)
        raise errors.schema_not_found() if versions else errors.subject_not_found(subject)

    async def _register(self, subject: str) -> dict[str, Any]:
        """Register a schema. A user who may only read still gets the id of an existing one."""
        if not subject or not is_valid(subject) or context_of(subject) == context_of(GLOBAL):
            raise errors.invalid_subject(subject)
        new = await self._new(subject)
        new = new._replace(may_add=await self._permissions.has(Right.WRITE, subject))
        stored = await self._registry.register(
            subject, new, normalize=self._request.flag("normalize")
        )
        return await self._shown(stored, without=("subject",))

    async def _look_up(self, subject: str) -> dict[str, Any]:
        request = self._request
        found = await self._registry.look_up(
            subject,
            await self._new(subject),
            normalize=request.flag("normalize"),
            deleted=request.flag("deleted"),
        )
        # The version may be in another context, so check the subject that was found.
        await self._permissions.require(self._registry.state, Right.READ, found.subject)
        return await self._shown(found)

    async def _check(self, subject: str, version: int | None) -> dict[str, Any]:
        new = await self._new(subject)
        is_verbose = self._request.flag("verbose")
        try:
            found = await self._registry.check(
                subject, new, version, normalize=self._request.flag("normalize")
            )
        except RegistryError as error:
            if error.code != errors.INVALID_SCHEMA or not is_verbose:
                raise
            found = [str(error)]
        answer: dict[str, Any] = {"is_compatible": not found}
        if is_verbose:
            answer["messages"] = [errors.short(one) for one in found]
        return answer

    # --- Schemas ----------------------------------------------------------------------------------

    async def _schemas(self) -> bytes:
        request = self._request
        deleted = self._request.flag("deleted")
        subjects = await self._with_prefix("", deleted=deleted)
        state = self._registry.state
        versions = (state.versions(one, deleted=deleted) for one in subjects)
        found = [
            one for many in versions for one in (many[-1:] if request.flag("latestOnly") else many)
        ]
        if kind := request.text("ruleType"):
            found = [one for one in found if contract_of(one).has_rule(kind)]

        aliases = defaultdict(list)
        names = []
        if request.flag("aliases"):
            configured = state.with_settings(CONFIG)
            names = [name for name in configured if name and behind_alias(state, name) != name]
        for name in await self._permissions.readable(state, names):
            aliases[behind_alias(state, name)].append(name)
        return await in_slices(_all_described(state, request.page(found), aliases))

    async def _schema(self, text: str, part: str) -> Any:
        registry = self._registry
        request = self._request
        schema_id = number_of(text)
        if schema_id is None:
            raise RegistryError(errors.NOT_FOUND, f"{text!r} is no id of a schema")
        subject = request.subject(request.text("subject")) or ""
        # The schema of an id never changes, but the list of its versions does.
        if part in ("subjects", "versions"):
            await registry.newest()
        places = await registry.find(
            lambda state: _places(state, behind_alias(state, subject), schema_id) or None
        )
        found = await self._allowed(places, text)

        if part in ("subjects", "versions"):
            shown = [one for one in found if request.flag("deleted") or not one.deleted]
            if part == "subjects":
                return request.page(list(dict.fromkeys(one.subject for one in shown)))
            return request.page([{"subject": one.subject, "version": one.version} for one in shown])

        # Prefer a version of the requested subject, then one that is not deleted.
        name = unqualified(behind_alias(registry.state, subject))
        best = min(found, key=lambda one: (unqualified(one.subject) != name, one.deleted))
        answer = await self._shown(best, without=("id",))
        if request.flag("fetchMaxId"):
            answer["maxId"] = registry.state.next_id(context_of(best.subject)) - 1
        return answer["schema"].encode() if part else answer

    async def _schema_by_guid(self, text: str, part: str) -> Any:
        try:
            guid = UUID(text)
        except ValueError:
            raise errors.schema_not_found(text) from None

        def search(state: State) -> list[StoredSchema] | None:
            versions = []
            for context in sorted(state.contexts):
                schema_id = state.id_of(context, guid)
                if schema_id is not None:
                    versions += state.places(context, schema_id)
            return versions or None

        found = await self._allowed(await self._registry.find(search), text)
        if part:
            ids = dict.fromkeys((context_of(one.subject), one.id) for one in found)
            return [{"context": context, "id": number} for context, number in ids]
        return await self._shown(found[0], without=("subject", "version", "id", "deleted"))

    async def _allowed(
        self, places: Sequence[StoredSchema] | None, name: str
    ) -> list[StoredSchema]:
        """Return the versions that the user may read. Raises RegistryError if there are none."""
        if not places:
            raise errors.schema_not_found(name)
        found = await self._readable(places)
        if not found:
            raise RegistryError(
                errors.FORBIDDEN,
                (
                    f"{errors.MAY_NOT} read the schema {name}: "
                    "that needs the ACL READ on a topic that uses it"
                ),
            )
        return found

    async def _shown(self, schema: StoredSchema, *, without: Sequence[str] = ()) -> dict[str, Any]:
        """Return a version in the format that the request asks for."""
        shown = _described(self._registry.state, schema)
        shown["schema"] = await self._registry.formatted(schema, self._request.text("format"))
        if schema.needs and self._request.text("referenceFormat") == "qualified":
            shown["references"] = [
                msgspec.structs.replace(
                    one, subject=qualified(context_of(schema.subject), one.subject)
                )
                for one in schema.needs
            ]
        return {name: value for name, value in shown.items() if name not in without}

    # --- Settings ---------------------------------------------------------------------------------

    async def _settings(self, kind: str, scope: str | None) -> dict[str, Any]:
        state = self._registry.state
        if (
            state.settings(kind, scope) is None
            and scope not in (None, GLOBAL)
            and not self._request.flag("defaultToGlobal")
        ):
            code, what = (
                (errors.NO_SUBJECT_CONFIG, "compatibility")
                if kind == CONFIG
                else (errors.NO_SUBJECT_MODE, "mode")
            )
            raise RegistryError(
                code, f"Subject '{scope}' does not have subject-level {what} configured"
            )
        return config_of(state, scope) if kind == CONFIG else {"mode": mode_of(state, scope)}

    async def _set_config(self, scope: str | None) -> dict[str, Any]:
        if scope is not None and not is_valid(scope):
            raise errors.invalid_subject(scope)
        given = await self._request.settings()
        changes = checked_changes(given)
        if unknown := unknown_settings(given):
            _log.warning(
                "ignored the unknown setting %r in the config of %r",
                unknown[0][:100],
                scope or DEFAULT_CONTEXT,
            )
        changed = dict(await self._registry.set_config(scope, changes))
        return {"compatibility": changed.pop(LEVEL), **changed} if LEVEL in changes else changed

    async def _set_mode(self, scope: str | None) -> dict[str, Any]:
        if scope is not None and not is_valid(scope):
            raise errors.invalid_subject(scope)
        given = await self._request.settings()
        mode = given.get("mode", "")
        if mode is None:
            if self._registry.state.settings(MODE, scope) is not None:
                await self._registry.delete_settings(MODE, scope)
            return {}
        if not isinstance(mode, str) or mode.upper() not in MODES:
            raise RegistryError(
                errors.INVALID_MODE, f"Invalid mode {mode!r}. Valid values are {', '.join(MODES)}"
            )
        # IMPORT removes soft-deleted versions, and allows other versions to be replaced.
        if mode.upper() == IMPORT:
            await self._permissions.require(
                self._registry.state, Right.DELETE, scope, is_scope=True
            )
        await self._registry.set_mode(scope, mode.upper(), force=self._request.flag("force"))
        return {"mode": mode.upper()}


def _places(state: State, subject: str, schema_id: int) -> list[StoredSchema]:
    """Return the versions with an id.

    A subject without a context means the first context in which this subject has the id.
    """
    if subject and context_of(subject) == DEFAULT_CONTEXT:
        for context in sorted(state.contexts):
            found = state.places(context, schema_id)
            if any(one.subject == qualified(context, subject) for one in found):
                return found
    return state.places(context_of(subject), schema_id)


def _described(state: State, schema: StoredSchema) -> dict[str, Any]:
    """Return a version as clients see it."""
    place = {
        "subject": schema.subject,
        "version": schema.version,
        "id": schema.id,
        "guid": str(state.guid(schema)),
        "schemaType": schema.kind,
    }
    more = {
        "references": schema.needs,
        "metadata": schema.metadata,
        "ruleSet": schema.rule_set,
        "ts": state.timestamp_ms(schema),
    }
    return (
        place
        | {name: value for name, value in more.items() if value}
        | {"schema": schema.schema, "deleted": schema.deleted}
    )


def _all_described(
    state: State, schemas: Sequence[StoredSchema], aliases: Mapping[str, list[str]]
) -> Generator[None, None, bytes]:
    """Encode versions as a JSON array. Yield regularly, so that other requests are served."""
    found = bytearray(b"[")
    paused_bytes = 0
    for count, one in enumerate(schemas):
        found += b"," if count else b""
        described = _described(state, one)
        if one.subject in aliases:
            described["aliases"] = aliases[one.subject]
        msgspec.json.Encoder().encode_into(described, found, -1)
        if count % SLICE_SCHEMAS == 0 or len(found) > paused_bytes + SLICE_BYTES:
            paused_bytes = len(found)
            yield
    found += b"]"
    return bytes(found)
