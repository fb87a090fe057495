"""Detects that the topics which a group reads have changed."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from raftlog.core.metadata.image import MetadataImage
from raftlog.ids import TopicName


def metadata_hash(names: Iterable[TopicName], image: MetadataImage) -> int:
    """Return a hash that changes when one of the topics is created, deleted or expanded.

    The hash is 0 if none of the topics exists.

    Kafka uses XXH3, and includes the racks of replicas. If a Kafka broker takes over the group, the
    topics look changed once.
    """
    found = sorted(
        (topic.name, topic.topic_id.bytes, len(topic.partitions))
        for name in names
        if (topic := image.topics.get(name))
    )
    if not found:
        return 0
    digest = hashlib.blake2b(digest_size=8)
    for name, topic_id, count in found:
        digest.update(topic_id + count.to_bytes(4, "big") + name.encode() + b"\0")
    return int.from_bytes(digest.digest(), "big", signed=True)
