"""Keeps plain text out of a topic whose readers expect the values of a schema registry."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import SCHEMAS_TOPIC, TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.batches import decode_records
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.recent_records import Recent
from raftlog.clients.records.text.record_types import Chunk, Part, Record, parts_of, records_in
from raftlog.clients.registry import records as stored

from .codec import Headers, frame_of
from .registry_access import FROM_PROPERTIES, LOCAL, NO_REGISTRY, PREFIX, open_registry

LOOKUP_S_MAX: Final = 10.0
SAMPLE_S_MAX: Final = 3.0
# Registries count their ids from 1 or from 100,000. Other binary values have any bytes there.
USUAL_IDS: Final = range(1, 2**20)
ANY_REGISTRY: Final = "URL"


def topics_with_schemas(brokers: Brokers, topics: Collection[str]) -> frozenset[str]:
    """Return the topics whose values have a schema in the cluster, if the user may see that.

    This reads the schemas' topic directly, because the registry's code is large and starts slowly.
    Raises ClientError.
    """
    is_hidden = lacking_rights(brokers, [SCHEMAS_TOPIC], [Operation.READ])
    if is_hidden or not partition_count_of(brokers, SCHEMAS_TOPIC):
        return frozenset()
    by_subject: dict[str | None, str] = {f"{topic}-value": topic for topic in topics}
    partition = PartitionClient(brokers, TopicPartition(SCHEMAS_TOPIC, 0))
    versions: set[stored.Key] = set()
    for _, batch in partition.batches(partition.offsets()):
        for record in decode_records(batch):
            with suppress(ValueError):
                key = stored.decode_key(record.key or b"")
                if key.subject not in by_subject:
                    continue
                value = stored.decode_value(key, record.value)
                if isinstance(value, stored.StoredSchema) and not value.deleted:
                    versions.add(key)
                elif value and key.kind == stored.DELETE_SUBJECT:
                    versions = {each for each in versions if each.subject != key.subject}
                else:
                    versions.discard(key)
    return frozenset(by_subject[each.subject] for each in versions)


def registry_of_topic(session: Session, topic: str, recent: Callable[[], Recent]) -> str | None:
    """Return the registry that has a schema for a topic's values, or None if they are plain.

    It is ANY_REGISTRY if only the recent values show that there is a schema. A registry that can't
    be asked is no error.
    """
    with suppress(ClientError, RaftlogError), until(monotonic_s() + limited(LOOKUP_S_MAX)):
        if f"{PREFIX}url" in session.properties:
            if open_registry(session, FROM_PROPERTIES).has_schema(topic):
                return FROM_PROPERTIES
        else:
            with Brokers(session) as brokers:
                if topics_with_schemas(brokers, [topic]):
                    return LOCAL
    found: Recent = {}
    # If the leaders are down, the sending waits for them, and explains a failure.
    with suppress(ClientError), until(monotonic_s() + limited(SAMPLE_S_MAX)):
        found = recent()
    have_ids = [
        _has_usual_id(record.value, record.headers)
        for records in found.values()
        for record in records
        if record.value is not None
    ]
    return ANY_REGISTRY if 2 * sum(have_ids) > len(have_ids) else None


def _has_usual_id(value: bytes, headers: Headers) -> bool:
    frame = frame_of(value, headers=headers)
    if frame is None:
        return False
    return frame.is_in_header or (isinstance(frame.schema_id, int) and frame.schema_id in USUAL_IDS)


def _registry_form(spell: Spelling) -> str:
    return "--registry {}" if spell is as_option else 'registry="{}"'


def without_decoded(records: Iterable[Record], spell: Spelling) -> Iterator[Record]:
    """Return the records. The iterator raises ClientError at one that would lose its schema."""
    return records_in(_undecoded(parts_of(records), spell))


def _undecoded(parts: Iterator[Part], spell: Spelling) -> Iterator[Part]:
    form = _registry_form(spell)
    for part in parts:
        if (part.first if isinstance(part, Chunk) else part).is_decoded:
            raise ClientError(
                "the input was decoded with a schema registry, so the copy would lose its schema; "
                f"{form.format(ANY_REGISTRY)} or {form.format(LOCAL)} encodes it again, "
                f"and {form.format(NO_REGISTRY)} sends it as plain JSON"
            )
        yield part


def without_plain_values(
    records: Iterable[Record], topic: str, registry: str, spell: Spelling
) -> Iterator[Record]:
    """Yield records that are encoded already, as in a copy. Raise ClientError at a plain value."""
    for record in records:
        is_as_read = record.value is None or "value" in record.as_bytes
        if not is_as_read and frame_of(record.value or b"", headers=record.headers) is None:
            form = _registry_form(spell)
            has = "seem to have" if registry == ANY_REGISTRY else "have"
            raise ClientError(
                f"the values of {topic} {has} a schema, so plain text would break its readers; "
                f"{form.format(registry)} encodes the input with that schema, "
                f"and {form.format(NO_REGISTRY)} sends it as it is"
            )
        yield record
