"""Chooses the first leader epoch of new partitions: above the epochs of a deleted namesake.

A consumer that keeps running while its topic is created again has a position in the old topic.
If the leader epoch is higher, the consumer validates that position, and goes back to the start.
If it is lower, librdkafka ignores the new topic's leader, and reads nothing more.

A restore or a recovery sets the epochs to a multiple of EPOCHS_SKIPPED, and elections and mirrors
look for that. The successor of such a topic begins halfway to the next multiple, where they don't.
First epochs wrap around long before they would reach a multiple.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Final

from raftlog.base.ids import METADATA_TOPIC, LeaderEpoch
from raftlog.node.core.controller.recovery import EPOCHS_SKIPPED
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.first_epochs import OTHER_TOPICS, PREFIX
from raftlog.node.core.metadata.image import MetadataImage, Topic

NAMES_MAX: Final = 500  # More names are merged into OTHER_TOPICS.
HALF: Final = EPOCHS_SKIPPED // 2


def follows_restore(epoch: LeaderEpoch) -> bool:
    """True if a partition with this leader epoch has gone through a restore or a recovery."""
    return epoch >= EPOCHS_SKIPPED and epoch % EPOCHS_SKIPPED < HALF


def records_for(
    image: MetadataImage, deleted: Iterable[Topic]
) -> Generator[None, None, list[r.ConfigRecord]]:
    """Return the records that store the first epochs for the successors of these topics."""
    stored = image.topic_configs(METADATA_TOPIC)
    epochs = {}
    for topic in deleted:
        epochs[PREFIX + topic.name] = _epoch_after(topic)
        yield
    if len(stored.keys() | epochs.keys()) <= NAMES_MAX:
        return [_record(key, str(epoch)) for key, epoch in epochs.items()]
    every = (*epochs.values(), *map(int, stored.values()))
    highest = max((epoch for epoch in every if epoch < EPOCHS_SKIPPED), default=0)
    merged = dict.fromkeys(stored) | {OTHER_TOPICS: str(highest)}
    return [_record(key, value) for key, value in merged.items()]


def _epoch_after(topic: Topic) -> LeaderEpoch:
    last = max((partition.leader_epoch for partition in topic.partitions.values()), default=0)
    if last < EPOCHS_SKIPPED:
        return (last + 1) % HALF
    middle = last - last % EPOCHS_SKIPPED + HALF
    return middle + max(last + 1 - middle, 1) % (HALF // 2)


def _record(key: str, value: str | None) -> r.ConfigRecord:
    return r.ConfigRecord(
        resource_type=r.RESOURCE_TOPIC, resource_name=METADATA_TOPIC, name=key, value=value
    )
