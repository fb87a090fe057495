"""The schema registry of one side of a mirror: a server, or else the cluster's topic `_schemas`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote

import msgspec

from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.registry import Failing, Missing, SchemaRegistry
from raftlog.clients.records.schemas.registry_access import PREFIX, open_registry
from raftlog.clients.registry.contexts import ALL_CONTEXTS, context_of
from raftlog.clients.registry.records import StoredSchema

from .topic_registry import TopicRegistry

PAGE_SCHEMAS: Final = 1000
DELETED: Final = {"deleted": "true"}


def registry_of(session: Session, url: str | None) -> ServerRegistry | TopicRegistry:
    """Return the registry at `url` or in the session's properties, or else the topic `_schemas`.

    Raises ClientError.
    """
    url = url or session.properties.get(f"{PREFIX}url")
    return ServerRegistry(open_registry(session, url)) if url else TopicRegistry(session)


def path_of(kind: str, subject: str) -> str:
    return f"{kind}/{quote(subject, safe='')}"


class ServerRegistry:
    """Any registry with Confluent's REST API. It has the methods of `TopicRegistry`.

    The API has no log of changes. `refresh` notices new subjects and new ids with small requests.
    Other changes are noticed only after `forget`.
    """

    exists = True

    def __init__(self, client: SchemaRegistry) -> None:
        self._client = client
        self.request = client.request
        self._versions: list[StoredSchema] = []
        self._summary: object = None
        self._answers: dict[str, dict[str, Mapping[str, Any]]] = {}  # By subject, then by kind.

    def close(self) -> None:
        self._client.close()

    def rest(self) -> None:
        pass

    def forget(self, subject: str | None = None) -> None:
        """Read the versions again, and the settings of one subject or of all."""
        self._summary = None
        if subject is None:
            self._answers.clear()
        else:
            self._answers.pop(subject, None)

    def refresh(self) -> bool:
        subjects = self._get("subjects", list[str], **DELETED)
        # Read the summary first, so that the next call notices a schema added during the listing.
        last_ids = self._last_ids()
        summary = subjects, last_ids
        if summary == self._summary and None not in last_ids.values():
            return False
        before = self._versions
        self._versions = self._read(subjects)
        self._summary = summary
        return self._versions != before

    def versions(self) -> list[StoredSchema]:
        return self._versions

    def settings(self, subject: str) -> Mapping[str, Any]:
        return self._cached("config", subject, defaultToGlobal="true") or self._cached("config", "")

    def mode(self, subject: str) -> str | None:
        return self._cached("mode", subject).get("mode")

    def _cached(self, kind: str, subject: str, **query: str) -> Mapping[str, Any]:
        answers = self._answers.setdefault(subject, {})
        if kind not in answers:
            try:
                path = path_of(kind, subject).removesuffix("/")
                answers[kind] = self._get(path, dict[str, Any], **query)
            except Missing:
                answers[kind] = {}
        return answers[kind]

    def _last_ids(self) -> dict[str, int | None]:
        """Return the highest id of each known context, or None if the registry does not tell."""
        found: dict[str, int | None] = {}
        for context, one in {context_of(each.subject): each for each in self._versions}.items():
            found[context] = None
            with suppress(Missing):
                query = {"subject": one.subject, "fetchMaxId": "true"}
                answer = self._get(f"schemas/ids/{one.id}", dict[str, Any], **query)
                found[context] = answer.get("maxId")
        return found

    def _read(self, subjects: list[str]) -> list[StoredSchema]:
        """Return all versions. Only some registries mark the deleted ones in a list."""
        try:
            everything = self._listed(**DELETED)
            living = self._listed()
        except Unreachable, Failing:
            raise
        except ClientError:  # Not every registry has this list.
            everything = living = {}
        found = [
            msgspec.structs.replace(each, deleted=place not in living)
            for place, each in everything.items()
        ]
        for subject in sorted(set(subjects) - {each.subject for each in found}):
            with suppress(Missing):  # It has just been deleted.
                found += self._versions_of(subject)
        return found

    def _listed(self, **query: str) -> dict[tuple[str, int], StoredSchema]:
        found: dict[tuple[str, int], StoredSchema] = {}
        query |= {"subjectPrefix": ALL_CONTEXTS, "limit": str(PAGE_SCHEMAS)}
        while True:
            count = len(found)
            page = self._get("schemas", list[StoredSchema], offset=str(count), **query)
            found |= {(each.subject, each.version): each for each in page}
            if len(found) == count:
                return found

    def _versions_of(self, subject: str) -> Iterator[StoredSchema]:
        path = f"{path_of('subjects', subject)}/versions"
        numbers = self._get(path, list[int], **DELETED)
        living = []
        with suppress(Missing):
            living = self._get(path, list[int])
        for number in numbers:
            version = self._get(f"{path}/{number}", StoredSchema, **DELETED)
            yield msgspec.structs.replace(version, deleted=number not in living)

    def _get(self, path: str, kind: Any, **query: str) -> Any:
        try:
            return msgspec.convert(self.request("GET", path, **query), kind)
        except msgspec.ValidationError as error:
            raise ClientError(f"/{path} is not the answer of a schema registry: {error}") from None
