"""Finds the partitions that this broker hosts, by name or topic id."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping

from raftlog.base.environment import Records
from raftlog.base.errors import (
    ApiError,
    InconsistentTopicId,
    KafkaStorageError,
    NotLeaderOrFollower,
    UnknownTopicId,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import (
    NO_BROKER_EPOCH,
    NO_LEADER_EPOCH,
    NO_NODE,
    BrokerEpoch,
    LeaderEpoch,
    NodeId,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.controller.elections import replica_fault
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.replication.waits import WaitTimes


class HostedPartitions:
    """The hosted replicas, and the image that was applied last."""

    def __init__(self, node_id: NodeId) -> None:
        self.node_id = node_id
        self.image = MetadataImage()
        # The epoch of this process's registration. The image may have that of a newer process.
        self.own_broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
        self.by_name: dict[TopicPartition, Partition] = {}
        # Partitions of this broker whose log directory is offline.
        self.offline: dict[TopicPartition, TopicId] = {}
        # Partitions of this broker that must not get a new log: see missing_logs.py.
        self.without_log: dict[TopicPartition, TopicId] = {}
        self.archive: ArchiveInterface | None = None  # None without an archive.
        self.is_isolated = False  # See node/core/replication/links.py.
        self.may_fetch = asyncio.Event()  # Cleared while a disk hangs: see fence_requests.py.
        self.may_fetch.set()
        # Tells whether a follower has room for these records: see full_disk.py.
        self.may_follow: Callable[[Partition, Records], bool] = lambda _partition, _records: True
        self.write_waits = WaitTimes()  # Covers all partitions that this broker leads.
        self._by_id: dict[TopicId, dict[int, Partition]] = {}

    def __iter__(self) -> Iterator[Partition]:
        return iter(self.by_name.values())

    def add(self, partition: Partition) -> None:
        self.by_name[partition.name] = partition
        self._by_id.setdefault(partition.topic_id, {})[partition.name.partition] = partition

    def remove(self, partition: Partition) -> None:
        del self.by_name[partition.name]
        siblings = self._by_id[partition.topic_id]
        del siblings[partition.name.partition]
        if not siblings:
            del self._by_id[partition.topic_id]

    def remove_topic(self, topic_id: TopicId) -> list[Partition]:
        """Remove all partitions of a topic, and return them."""
        siblings = self._by_id.pop(topic_id, {})
        partitions = list(siblings.values())
        siblings.clear()  # Producers' connections have this dict from `by_topic`.
        for partition in partitions:
            del self.by_name[partition.name]
        return partitions

    def take_offline(self, partition: Partition) -> None:
        """Stop hosting a partition whose log directory failed. Requests get KafkaStorageError."""
        self.remove(partition)
        self.offline[partition.name] = partition.topic_id
        partition.retire(offline=True)

    def of_topic(self, topic_id: TopicId) -> list[Partition]:
        return list(self._by_id.get(topic_id, {}).values())

    def find(self, name: TopicPartition) -> Partition:
        """Return a hosted partition.

        Raises UnknownTopicOrPartition if it does not exist, NotLeaderOrFollower if only other
        brokers host it, and KafkaStorageError if its log is missing or its log directory is
        offline.
        """
        partition = self.by_name.get(name)
        if partition is None:
            raise self._missing(name)
        return partition

    def by_topic(self, topic: TopicName | TopicId) -> Mapping[int, Partition]:
        """The hosted partitions of a topic, by name or by id."""
        if isinstance(topic, str):
            state = self.image.topics.get(topic)
            return {} if state is None else self._by_id.get(state.topic_id, {})
        return self._by_id.get(topic, {})

    def missing(self, topic: TopicName | TopicId, index: int) -> ApiError:
        """Return the error for a request about a partition that this broker does not host."""
        if isinstance(topic, str):
            return self._missing(TopicPartition(topic, index))
        name = self.image.topic_names.get(topic)
        if name is None:
            return UnknownTopicId(f"no topic has id {topic}")
        hosted = self.by_name.get(TopicPartition(name, index))
        if hosted is not None and hosted.topic_id != topic:
            return InconsistentTopicId(
                f"{hosted.name} has topic id {hosted.topic_id} here, not {topic}"
            )
        return self._missing(TopicPartition(name, index))

    def _missing(self, name: TopicPartition) -> ApiError:
        if name in self.offline:
            return KafkaStorageError(f"the log directory of {name} is offline")
        if name in self.without_log:
            return KafkaStorageError(f"the log of {name} is missing on this broker")
        if self.image.partition(name) is None:
            return UnknownTopicOrPartition(f"no partition {name}")
        return NotLeaderOrFollower(f"{name} is not hosted here")

    @property
    def has_several_disks(self) -> bool:
        own = self.image.brokers.get(self.node_id)
        return own is not None and len(own.directories) > 1

    def is_on_faulty_disk(self, partition: Partition) -> bool:
        """True if the controller has found a fault of the disk that has this replica."""
        state = self.image.partition(partition.name)
        return state is not None and replica_fault(self.image, state, self.node_id) is not None

    def leader_of(self, name: TopicPartition) -> tuple[NodeId, LeaderEpoch]:
        """Return the leader and its epoch according to the image, (-1, -1) if there is none."""
        state = self.image.partition(name)
        return (NO_NODE, NO_LEADER_EPOCH) if state is None else (state.leader, state.leader_epoch)

    def leader_of_topic(self, topic: TopicName | TopicId, index: int) -> tuple[NodeId, LeaderEpoch]:
        name = topic if isinstance(topic, str) else self.image.topic_names.get(topic)
        if name is None:
            return NO_NODE, NO_LEADER_EPOCH
        return self.leader_of(TopicPartition(name, index))
