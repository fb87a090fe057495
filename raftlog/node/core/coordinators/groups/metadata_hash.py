"""Looks up the topics that a group reads, and detects that they have changed."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from raftlog.base.ids import TopicId, TopicName
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage


def topic_ids(names: Iterable[TopicName], image: MetadataImage) -> Steps[frozenset[TopicId]]:
    """Return the ids of the topics that exist."""
    found = set()
    for name in names:
        if (topic := image.topics.get(name)) is not None:
            found.add(topic.topic_id)
        yield 1
    return frozenset(found)


def metadata_hash(names: Iterable[TopicName], image: MetadataImage) -> Steps[int]:
    """Return a hash that changes when one of the topics is created, deleted or expanded.

    The hash is 0 if none of the topics exists.

    Kafka uses XXH3, and includes the racks of replicas. If a Kafka broker takes over the group, the
    topics look changed once.
    """
    digest = hashlib.blake2b(digest_size=8)
    has_topics = False
    for name in sorted(names):
        if (topic := image.topics.get(name)) is not None:
            count = len(topic.partitions)
            digest.update(topic.topic_id.bytes + count.to_bytes(4, "big") + name.encode() + b"\0")
            has_topics = True
        yield 1
    if not has_topics:
        return 0
    return int.from_bytes(digest.digest(), "big", signed=True)
