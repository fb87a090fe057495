"""Decodes records with a schema to JSON, as `raftlog consume --registry` does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.requests import Request

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import SCHEMAS_TOPIC
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.registry_access import LOCAL, open_registry
from raftlog.clients.registry.embedded import start_registry
from raftlog.pipelines.job_state.own_topics import has_topic

from .page import cluster_of

if TYPE_CHECKING:
    from raftlog.clients.records.schemas.codec import SchemaId
    from raftlog.clients.records.schemas.conversion import Decoder

FRESH_S: Final = 60.0
SCHEMA_FRESH_S: Final = 5.0
MARKS_MAX: Final = 4
KINDS: Final = {"AVRO": "Avro", "JSON": "JSON Schema", "PROTOBUF": "Protobuf"}


class Mark(NamedTuple):
    """A label for the format of some values.

    `subject` and `version` say where the registry has their schema, if that is known.
    """

    name: str
    subject: str | None = None
    version: int | None = None


async def registry_of(request: Request) -> str | None:
    """Return the console's registry, or None.

    If none was named, it is LOCAL as soon as the cluster has schemas. That is not so with client
    properties: a registry that has the login of the console's owner starts only on request.
    """
    state = request.app.state
    cluster = cluster_of(request)
    if state.registry is None and cluster.session.config is None:
        # Pages also work without a registry, for example if its packages are not installed.
        with suppress(ClientError, RaftlogError):
            if await cluster.ask(has_topic, SCHEMAS_TOPIC):
                await cluster.run(start_registry)
                state.registry = LOCAL
    url: str | None = state.registry
    return url


async def decoder_of(request: Request, topic: str) -> Decoder | None:
    """Return the decoder for the records of a topic, or None without a registry.

    Raises ClientError.
    """
    url = await registry_of(request)
    if url is None:
        return None
    return await cluster_of(request).known(
        ("decoder", topic),
        lambda brokers: open_registry(brokers.session, url).decoder([topic]),
        fresh_s=FRESH_S,
    )


async def has_schema(request: Request, topic: str) -> bool:
    """True if the registry that the console knows has a schema for the values of a topic.

    Raises ClientError.
    """
    url = await registry_of(request)
    return url is not None and await cluster_of(request).known(
        ("schema", topic),
        lambda brokers: open_registry(brokers.session, url).has_schema(topic),
        fresh_s=SCHEMA_FRESH_S,
    )


async def marks_of(
    request: Request, topic: str, formats: Iterable[SchemaId | str], *, part: str = "value"
) -> list[Mark]:
    """Return labels for the most common of these schema ids and format names."""
    cluster = cluster_of(request)

    def ask(_brokers: Brokers, schema_id: SchemaId) -> Mark:
        try:
            registry = open_registry(cluster.session, request.app.state.registry)
            kind, subject, version = registry.place_of(schema_id, f"{topic}-{part}")
        except ClientError:  # The user may read the records, but not the subject.
            return Mark(f"schema {schema_id}")
        return Mark(KINDS.get(kind, kind), subject, version)

    marks = []
    for each, _ in Counter(formats).most_common(MARKS_MAX):
        if isinstance(each, str):
            marks.append(Mark(each))
        else:
            marks.append(
                await cluster.known(("mark", topic, part, each), ask, each, fresh_s=FRESH_S)
            )
    return marks
