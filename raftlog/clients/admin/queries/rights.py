"""Finds the rights that the user lacks, without changing anything."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicName
from raftlog.base.protocol.acls import Operation
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.lookups import metadata_request


def lacking_rights(
    brokers: Brokers, topics: Collection[TopicName], needed: Sequence[Operation]
) -> dict[TopicName, str]:
    """Describe the missing rights of each topic that has any. The topics need not exist."""
    if not topics:
        return {}
    request = metadata_request(sorted(topics)) | {"include_topic_authorized_operations": True}
    found = {}
    for topic in brokers.retry(lambda: brokers.ask(ApiKey.METADATA, request)).topics:
        is_hidden = topic.error_code == Code.TOPIC_AUTHORIZATION_FAILED
        granted = 0 if is_hidden else getattr(topic, "topic_authorized_operations", -1)
        if missing := missing_operations(granted, needed):
            found[topic.name] = f"the user lacks {', '.join(missing)} on the topic {topic.name}"
    return found


def missing_operations(granted: int, needed: Iterable[Operation]) -> list[str]:
    """Return the needed operations that the bit set `granted` lacks. Negative means unknown."""
    if granted < 0:
        return []
    return [each.name.title().replace("_", "") for each in needed if not granted & 1 << each]
