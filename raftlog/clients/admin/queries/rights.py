"""Finds the rights that the user lacks, without changing anything."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicName
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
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


def may_hide(brokers: Brokers) -> bool:
    """True if the cluster has ACLs, so that its lists silently leave out what they forbid."""
    request = {
        "resource_type_filter": ResourceType.CLUSTER,
        "resource_name_filter": None,
        "pattern_type_filter": PatternType.ANY,
        "principal_filter": None,
        "host_filter": None,
        "operation": Operation.ANY,
        "permission_type": Permission.ANY,
    }
    try:
        return bool(brokers.ask(ApiKey.DESCRIBE_ACLS, request).error_code != Code.SECURITY_DISABLED)
    except ClientError:
        return True


def among_visible(brokers: Brokers, what: str) -> str:
    """Return the end of an error that says "none", if ACLs may have hidden some of `what`."""
    return f", among the {what} that this user may see" if may_hide(brokers) else ""


def missing_operations(granted: int, needed: Iterable[Operation]) -> list[str]:
    """Return the needed operations that the bit set `granted` lacks. Negative means unknown."""
    if granted < 0:
        return []
    return [each.name.title().replace("_", "") for each in needed if not granted & 1 << each]
