"""Copies schemas with their ids.

Each change is planned from what the two registries have, and planned again until nothing is left.
So a second mirror does no harm, and the next run finishes the work of one that was killed.

A subject of the target is in the mode IMPORT only while its versions are written.
"""

from __future__ import annotations

import random
import time
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.base.extras import needed_for
from raftlog.base.ids import TopicName
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.contexts import ENDS
from raftlog.clients.registry.records import StoredSchema
from raftlog.pipelines.job_state.problems import Problem

from .options import MirrorOptions
from .reporting import not_copied
from .schema_plan import Wanted, check_ids, differences, wanted_versions
from .source import asking
from .topic_registry import TopicRegistry

with needed_for("--schemas", extra="registry"):
    from raftlog.clients.records.schemas.registry import Missing
    from raftlog.clients.registry.settings import IMPORT, LEVEL

    from .registries import ServerRegistry, path_of, registry_of

# After this time both registries are compared again, even if no change was noticed.
REFRESH_S: Final = 300.0
ATTEMPTS_MAX: Final = 8
PAUSE_S_MAX: Final = 0.1
# The settings that are copied, with the names that they have in a request.
SETTINGS: Final = {
    LEVEL: "compatibility",
    "compatibilityGroup": "compatibilityGroup",
    "normalize": "normalize",
}
NO_SCHEMAS: Final = "the source has no schemas; if it has a registry, name it with --from-registry"


class _Plan(NamedTuple):
    settings: dict[str, dict[str, Any]]  # By subject.
    imports: list[StoredSchema]
    importing: list[str]  # The subjects that were left in the mode IMPORT.
    deletions: list[StoredSchema]


class SchemaCopier:
    """Call `close` at the end. The methods raise ClientError, and PossibleLoss for a conflict."""

    def __init__(self, source: Session, target: Session, options: MirrorOptions) -> None:
        self._options = options
        with asking("source"):
            self._source = registry_of(source, options.source_registry)
            self._watched = registry_of(source, options.source_registry)
        with asking("target"):
            self._target = registry_of(target, options.target_registry)
        self._copied_for: set[TopicName] | None = None
        self._refreshed_s = time.monotonic()
        self._warnings: list[Problem] = []
        self._has_news = False

    def close(self) -> None:
        with closing(self._source), closing(self._watched):
            self._target.close()

    def has_news(self) -> bool:
        """True if the source has changed since `clear_news`. Another thread may be in `copy`."""
        had_news = self._has_news
        self._has_news = True  # A refresh that fails may have consumed a change.
        with asking("source"):
            self._has_news = self._watched.refresh() or had_news
        return self._has_news

    def clear_news(self) -> None:
        self._has_news = False

    @property
    def writes_to_topic(self) -> bool:
        """True if the target's schemas are written to its cluster, and not to a server."""
        return isinstance(self._target, TopicRegistry)

    def check(self, topics: Collection[TopicName]) -> list[str]:
        """Look for conflicts, and return warnings. This changes nothing."""
        with asking("source"):
            self._source.refresh()
        wanted = wanted_versions(self._source.versions(), topics, self._options)
        with asking("target"):
            self._compare(wanted)
        return [] if self._source.versions() else [NO_SCHEMAS]

    def copy(self, topics: Collection[TopicName]) -> Sequence[str | Problem]:
        """Copy the schemas that the records of these topics may name, and return warnings."""
        if time.monotonic() - self._refreshed_s > REFRESH_S:
            self._source.forget()
            self._target.forget()
            self._copied_for = None
            self._refreshed_s = time.monotonic()
        # After an error, the next call must not assume that the source is unchanged.
        copied_for = self._copied_for
        self._copied_for = None
        with asking("source"):
            has_changed = self._source.refresh()
        if has_changed or copied_for != set(topics):
            versions = self._source.versions()
            try:
                self._warnings = self._follow(wanted_versions(versions, topics, self._options))
            finally:
                self._target.rest()
        self._copied_for = set(topics)
        return self._warnings if self._source.versions() else [NO_SCHEMAS]

    def _follow(self, wanted: Sequence[Wanted]) -> list[Problem]:
        """Change the target until it has the wanted versions, and return warnings."""
        with asking("source"):
            settings = {
                each.schema.subject: self._source.settings(each.source_subject) for each in wanted
            }
        problem = ClientError("the registry does not keep what the mirror writes")
        with asking("target"):
            plan = self._plan(wanted, settings)
            for _ in range(ATTEMPTS_MAX):
                if not any(plan):
                    break
                try:
                    self._apply(plan)
                except Unreachable:
                    raise
                except ClientError as error:
                    # Another mirror may have ended the mode IMPORT in the middle of this import.
                    problem = error
                    time.sleep(random.random() * PAUSE_S_MAX)
                plan = self._plan(wanted, settings)
            if plan.imports or plan.importing:
                raise problem
        return (
            [not_copied(f"a setting or a deletion of a schema is not copied: {problem}")]
            if any(plan)
            else []
        )

    def _compare(self, wanted: Sequence[Wanted]) -> tuple[list[StoredSchema], list[StoredSchema]]:
        self._target.refresh()
        schemas = [each.schema for each in wanted]
        check_ids(schemas, self._target.versions(), partial(is_same, self._target))
        return differences(schemas, self._target.versions())

    def _plan(self, wanted: Sequence[Wanted], settings: dict[str, Any]) -> _Plan:
        imports, deletions = self._compare(wanted)
        # Subjects of topics that are not mirrored get their settings only once, because those
        # topics may be in use on the target.
        foreign = {each.schema.subject for each in wanted if each.is_foreign}
        kept = foreign & {each.subject for each in self._target.versions()}
        changes = {}
        for subject in sorted(settings.keys() - kept):
            present = self._target.settings(subject)
            changes[subject] = {
                SETTINGS[name]: value
                for name, value in settings[subject].items()
                if name in SETTINGS and (value or None) != (present.get(name) or None)
            }
        importing = [subject for subject in settings if self._target.mode(subject) == IMPORT]
        changes = {subject: each for subject, each in changes.items() if each}
        return _Plan(changes, imports, importing, deletions)

    def _apply(self, plan: _Plan) -> None:
        for subject, changes in plan.settings.items():
            self._change("PUT", "config", subject, body=changes)
        for subject, versions in groupby(plan.imports, lambda each: each.subject):
            self._import(subject, list(versions))
        for subject in plan.importing:
            self._end_import(subject)
        for each in plan.deletions:
            self._change("DELETE", "subjects", each.subject, f"/versions/{each.version}")

    def _import(self, subject: str, versions: Sequence[StoredSchema]) -> None:
        if (self._target.mode(subject) or "").startswith("READONLY"):
            raise ClientError(f"the subject {subject} is read-only; remove its mode")
        try:
            self._change("PUT", "mode", subject, body={"mode": IMPORT}, force="true")
            for each in versions:
                body = _content(each) | {"id": each.id, "version": each.version}
                self._change("POST", "subjects", subject, "/versions", body=body)
        finally:
            self._end_import(subject)

    def _end_import(self, subject: str) -> None:
        with suppress(Missing):
            self._change("DELETE", "mode", subject)

    def _change(
        self, method: str, kind: str, subject: str, rest: str = "", body: Any = None, **query: str
    ) -> None:
        self._target.forget(subject)
        self._target.request(method, path_of(kind, subject) + rest, body, **query)


def end_imports(target: Session, options: MirrorOptions, topics: Collection[TopicName]) -> None:
    """End the imports of a mirror that was killed, without its source. Raises ClientError."""
    with asking("target"), closing(registry_of(target, options.target_registry)) as registry:
        registry.refresh()
        subjects = {each.subject for each in registry.versions()}
        subjects |= {topic + end for topic in topics for end in ENDS}
        for subject in sorted(subjects):
            if registry.mode(subject) == IMPORT:
                with suppress(Missing):
                    registry.request("DELETE", path_of("mode", subject))


def is_same(
    target: ServerRegistry | TopicRegistry, schema: StoredSchema, present: StoredSchema
) -> bool:
    """True if the target treats both as one schema. Each registry formats the text itself."""
    if _outline(schema) != _outline(present):
        return False
    if (schema.schema, schema.needs) == (present.schema, present.needs):
        return True
    try:
        path = path_of("subjects", present.subject)
        found = target.request("POST", path, _content(schema), deleted="true")
    except Missing:
        return False
    return bool(found.get("schema") == present.schema)


def _outline(schema: StoredSchema) -> object:
    return schema.kind, {(each.name, each.subject) for each in schema.needs}


def _content(schema: StoredSchema) -> dict[str, Any]:
    """Return a schema as the body of a request."""
    fields = {
        "schema": schema.schema,
        "schemaType": schema.kind,
        "references": msgspec.to_builtins(schema.needs),
        "metadata": schema.metadata,
        "ruleSet": schema.rule_set,
    }
    return {name: value for name, value in fields.items() if value}
