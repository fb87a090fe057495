"""Decides when the leader's flush is enough, because all replicas of a partition share its disk.

Invariant: each committed record is on disk in the log of an assigned replica. After a power cut,
all replicas report, and the most complete log wins: see the second proof in
node/core/controller/recovery.py. These rules keep that true:

- A log withdraws its claim to be durable, on disk, before it skips a flush: see `LogReports`.
- A follower flushes until it has a record of the current leader epoch on disk. So a cut undoes no
  truncation, and the logs can be compared. See `Partition.may_skip_flush`.
- While a replica is out of sync or moves, all replicas flush.
- The first node that registers after a cut leaves the ISR, but may have the flushed copy. So its
  log must be trusted like that of a member: see `Candidates`.
- A reassignment removes replicas only after a remaining one has flushed: see
  `unflushed_retained_replicas`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from raftlog.base.ids import SCHEMAS_TOPIC, NodeId, TopicName, TopicPartition
from raftlog.node.core.metadata.entities import Broker
from raftlog.node.core.metadata.features import ELR_FEATURE
from raftlog.node.core.metadata.image import MetadataImage


def is_one_flush_enough(image: MetadataImage, name: TopicPartition) -> bool:
    """True if the followers of a durable partition may leave the flush to their leader."""
    state = image.partition(name)
    if state is None or state.reassigning or not 1 < len(state.isr) == len(state.replicas):
        return False
    return shares_flushes(image, name.topic, state.replicas)


def shares_flushes(image: MetadataImage, topic: TopicName, replicas: Sequence[NodeId]) -> bool:
    """True if these replicas keep one flushed copy whenever all of them are in sync."""
    # Without this feature, the last member of the ISR leads after a cut, even with a short log.
    if not image.features.get(ELR_FEATURE) or not _share_a_disk(replicas, image.brokers):
        return False
    # An explicit choice applies to each replica.
    return not (
        topic == SCHEMAS_TOPIC
        or "flush.messages" in image.topic_configs(topic)
        or any("log.flush.interval.messages" in image.broker_configs(node) for node in replicas)
    )


def unflushed_retained_replicas(
    replicas: Sequence[NodeId],
    brokers: Mapping[NodeId, Broker],
    *,
    adding: Sequence[NodeId],
    removing: Sequence[NodeId],
) -> frozenset[NodeId]:
    """Return the replicas that a reassignment keeps, if it may remove the only flushed copy.

    Such a reassignment begins a new leader epoch, in which each replica flushes before it fetches.
    The leader confirms that with an AlterPartition that keeps the ISR. A new replica makes this
    needless, because it flushes all that it fetches.
    """
    if not removing:
        return frozenset()
    retained = frozenset(replicas).difference(removing)
    if retained.isdisjoint(adding) and _share_a_disk(set(replicas).difference(adding), brokers):
        return retained
    return frozenset()


def _share_a_disk(nodes: Iterable[NodeId], brokers: Mapping[NodeId, Broker]) -> bool:
    disks = {brokers[node].shared_disk if node in brokers else None for node in nodes}
    return len(disks) == 1 and None not in disks
