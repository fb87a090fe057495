"""Checks and creates the topics of an input. All functions raise ClientError."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from raftlog.admin.queries.records import PartitionClient
from raftlog.admin.queries.rights import lacking_rights
from raftlog.admin.queries.topics import create_if_missing, partition_count_of
from raftlog.client.brokers import Brokers
from raftlog.client.errors import InvalidArgument, Refused
from raftlog.codes import Code
from raftlog.ids import SCHEMAS_TOPIC, TopicPartition
from raftlog.jobs.runtime.failures import explained
from raftlog.pipeline.own_topics import records_in
from raftlog.protocol.acls import Operation
from raftlog.registry import records


def prepare(brokers: Brokers, topics: Sequence[str], *, validate_only: bool = False) -> list[str]:
    """Create the missing topics, and return their names."""
    _check_rights(brokers, topics)
    subjects = _subjects(brokers)
    for topic in topics:
        if f"{topic}-value" in subjects:
            raise InvalidArgument(
                f"the topic {topic} has a registered schema, so plain bodies would break its "
                "readers; choose another topic"
            )
    missing = [topic for topic in topics if not partition_count_of(brokers, topic)]
    for topic in missing:
        if error := create_if_missing(brokers, topic, validate_only=validate_only):
            raise _refused(error.code, topic, f"can't create the topic {topic}: {error}")
    return missing


def probe(brokers: Brokers, topics: Sequence[str]) -> None:
    """Raise the error that a request would meet, so that a quiet input also notices it."""
    _check_rights(brokers, topics)
    for topic in brokers.retry(lambda: brokers.metadata(topics)).topics:
        name = topic.name
        if topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION:
            raise _refused(topic.error_code, name, f"the topic {name} does not exist")
        if any(each.leader_id < 0 for each in topic.partitions):
            raise _refused(Code.LEADER_NOT_AVAILABLE, name, f"a partition of {name} has no leader")


def _check_rights(brokers: Brokers, topics: Sequence[str]) -> None:
    for topic, text in lacking_rights(brokers, topics, [Operation.WRITE]).items():
        raise _refused(Code.TOPIC_AUTHORIZATION_FAILED, topic, text)


def _refused(code: int, topic: str, text: str) -> Refused:
    return explained(Refused(code, text), topic=topic)


def _subjects(brokers: Brokers) -> set[str | None]:
    """Return the subjects that the user may see. A registry would double the input's memory."""
    is_hidden = lacking_rights(brokers, [SCHEMAS_TOPIC], [Operation.READ])
    if is_hidden or not partition_count_of(brokers, SCHEMAS_TOPIC):
        return set()
    partition = PartitionClient(brokers, TopicPartition(SCHEMAS_TOPIC, 0))
    versions: set[records.Key] = set()
    for record in records_in(partition.batches(partition.offsets())):
        with suppress(ValueError):
            key = records.decode_key(record.key or b"")
            value = records.decode_value(key, record.value)
            if isinstance(value, records.StoredSchema) and not value.deleted:
                versions.add(key)
            elif value and key.kind == records.DELETE_SUBJECT:
                versions = {each for each in versions if each.subject != key.subject}
            else:
                versions.discard(key)
    return {each.subject for each in versions}
