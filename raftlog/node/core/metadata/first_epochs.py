"""The first leader epochs of topics that are created again.

node/core/controller/first_epochs.py chooses them. They are stored as configs of the metadata topic,
by the names of the deleted topics. Every release of raftlog keeps them in its snapshots, and no
request can read or change them. Apache Kafka 4.4 drops them.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.ids import METADATA_TOPIC, LeaderEpoch, TopicName
from raftlog.node.core.metadata.image import MetadataImage

PREFIX: Final = "first.leader.epoch."
OTHER_TOPICS: Final = f"{PREFIX}*"  # The config for the names that have none of their own.


def first_epoch(image: MetadataImage, name: TopicName) -> LeaderEpoch:
    """Return the leader epoch of a new partition of this topic."""
    stored = image.topic_configs(METADATA_TOPIC)
    return int(stored.get(PREFIX + name) or stored.get(OTHER_TOPICS, "0"))


def is_own_epoch(image: MetadataImage, name: TopicName, number: int, epoch: LeaderEpoch) -> bool:
    """True if a record with this leader epoch can't be from a deleted topic of the same name."""
    partition = image.partition((name, number))
    return partition is not None and 0 < first_epoch(image, name) <= epoch <= partition.leader_epoch
