"""The cluster's state at one offset of the metadata log.

An image never changes: `replay` makes the next one. Images share the parts that are equal, so
keeping an old one is cheap.

Source: KIP-631; Kafka's `org.apache.kafka.image`.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from msgspec import Struct

from raftlog.base.ids import NodeId, Offset, ProducerId, TopicId, TopicName, TopicPartition
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.conversions import (
    broker_record,
    changed_partition,
    controller_record,
    partition_record,
)
from raftlog.node.core.metadata.entities import (
    EMPTY,
    NO_LOAD,
    Broker,
    BrokerEndpoint,
    BrokerLoad,
    ConfigResource,
    ControllerRegistration,
    FeatureRange,
    MetadataDelta,
    Partition,
    QuotaEntity,
    Topic,
)
from raftlog.node.core.metadata.history import NO_DELETIONS, Deletions
from raftlog.node.core.metadata.persistent import PersistentMap

__all__ = [
    "Broker",
    "BrokerEndpoint",
    "FeatureRange",
    "MetadataDelta",
    "Partition",
    "Topic",
    "changed_partition",
    "partition_record",
]


NOTHING: Final[PersistentMap[Any, Any]] = PersistentMap()
# Snapshots are read and written in slices of a fixed number of records, so each must be small.
DELETIONS_PER_RECORD: Final = 16


class MetadataImage(Struct, frozen=True, kw_only=True):
    """The cluster's state.

    `offset` is the end, exclusive, of the last applied batch, and `epoch` is that batch's epoch.
    """

    offset: Offset = 0
    epoch: int = 0
    brokers: Mapping[NodeId, Broker] = EMPTY
    controllers: Mapping[NodeId, ControllerRegistration] = EMPTY
    topics: PersistentMap[TopicName, Topic] = NOTHING
    topic_names: PersistentMap[TopicId, TopicName] = NOTHING
    configs: Mapping[ConfigResource, Mapping[str, str]] = EMPTY
    features: Mapping[str, int] = EMPTY
    producer_ids: r.ProducerIdsRecord | None = None
    acls: PersistentMap[uuid.UUID, r.AccessControlEntryRecord] = NOTHING
    scram: Mapping[tuple[str, int], r.UserScramCredentialRecord] = EMPTY
    quotas: Mapping[QuotaEntity, Mapping[str, float]] = EMPTY
    tokens: Mapping[str, r.DelegationTokenRecord] = EMPTY
    # The records of a metadata transaction that has not ended yet.
    transaction: tuple[r.MetadataRecord, ...] | None = None
    acl_ids: PersistentMap[tuple[Any, ...], uuid.UUID] = NOTHING  # Computed from `acls`.
    # Computed from `topics`, without brokers that have no replica.
    loads: Mapping[NodeId, BrokerLoad] = EMPTY
    reassigning: Mapping[TopicName, frozenset[int]] = EMPTY  # Computed from `topics`.
    deletions: Deletions = NO_DELETIONS  # As far as this node has seen them.

    def partition(self, tp: TopicPartition | tuple[TopicName, int]) -> Partition | None:
        # Indexed, because unpacking a NamedTuple would allocate an iterator on the request path.
        topic = self.topics.get(tp[0])
        return None if topic is None else topic.partitions.get(tp[1])

    def topic_by_id(self, topic_id: TopicId) -> Topic | None:
        name = self.topic_names.get(topic_id)
        return None if name is None else self.topics[name]

    def address_of(self, node_id: NodeId, listener: str) -> tuple[str, int] | None:
        broker = self.brokers.get(node_id)
        endpoint = None if broker is None else broker.endpoints.get(listener)
        return None if endpoint is None else (endpoint.host, endpoint.port)

    def load(self, node_id: NodeId) -> BrokerLoad:
        return self.loads.get(node_id, NO_LOAD)

    def topic_configs(self, name: TopicName) -> Mapping[str, str]:
        """Return the topic's own configs."""
        return self.configs.get((r.RESOURCE_TOPIC, name), EMPTY)

    def broker_configs(self, node_id: NodeId) -> Mapping[str, str]:
        """Return the cluster-wide dynamic configs, overridden by those of this broker."""
        common = self.configs.get((r.RESOURCE_BROKER, ""), EMPTY)
        own = self.configs.get((r.RESOURCE_BROKER, str(node_id)), EMPTY)
        return {**common, **own} if common and own else common or own

    @property
    def next_producer_id(self) -> ProducerId:
        """The first producer id that is not assigned to any broker."""
        return 0 if self.producer_ids is None else self.producer_ids.next_producer_id

    @property
    def metadata_version(self) -> int:
        """The finalized metadata.version. For an empty log it is that of new clusters."""
        return self.features.get(r.METADATA_VERSION_FEATURE, r.METADATA_VERSION)

    def snapshot_records(self, *, with_history: bool = False) -> Iterator[r.MetadataRecord]:
        """Yield the records that create this image from an empty one.

        Without the history, equal images yield equal records.
        """
        # metadata.version comes first, and the other features follow by name.
        for name in sorted(
            self.features, key=lambda name: (name != r.METADATA_VERSION_FEATURE, name)
        ):
            yield r.FeatureLevelRecord(name=name, feature_level=self.features[name])
        for _, controller in sorted(self.controllers.items()):
            yield controller_record(controller)
        for _, broker in sorted(self.brokers.items()):
            yield broker_record(broker, with_history=with_history)

        for name in sorted(self.topics):
            topic = self.topics[name]
            yield r.TopicRecord(name=name, topic_id=topic.topic_id)
            for partition_id in sorted(topic.partitions):
                yield partition_record(
                    topic.topic_id,
                    partition_id,
                    topic.partitions[partition_id],
                    with_history=with_history,
                )
        for (kind, resource), values in sorted(self.configs.items()):
            for name, value in sorted(values.items()):
                yield r.ConfigRecord(
                    resource_type=kind, resource_name=resource, name=name, value=value
                )
        yield from self._access_snapshot()
        if self.producer_ids is not None:
            yield self.producer_ids

        if with_history:
            deleted = iter(self.deletions)
            while topic_ids := tuple(islice(deleted, DELETIONS_PER_RECORD)):
                yield r.NoOpRecord(deleted_topics=topic_ids)
        # An open transaction comes last, or the records after it would become part of it.
        yield from self.transaction or ()

    def _access_snapshot(self) -> Iterator[r.MetadataRecord]:
        for _, credential in sorted(self.scram.items()):
            yield credential
        for acl_id in self.acls.ordered():
            yield self.acls[acl_id]
        for entity in sorted(self.quotas, key=repr):
            parts = tuple(
                r.QuotaEntity(entity_type=kind, entity_name=name) for kind, name in entity
            )
            for key, value in sorted(self.quotas[entity].items()):
                yield r.ClientQuotaRecord(entity=parts, key=key, value=value, remove=False)
        for _, token in sorted(self.tokens.items()):
            yield token


def difference(old: MetadataImage, new: MetadataImage) -> MetadataDelta:
    """Compare two images, after a snapshot was loaded. This takes a pass over both."""
    delta = MetadataDelta()
    for name, topic in new.topics.items():
        before = old.topics.get(name)
        if before is None or before.topic_id != topic.topic_id:
            delta.changed_topics.add(name)
            delta.changed_partitions[name] = set(topic.partitions)
        elif before is not topic and before.partitions != topic.partitions:
            delta.changed_topics.add(name)
            delta.changed_partitions[name] = {
                partition_id
                for partition_id, partition in topic.partitions.items()
                if before.partitions.get(partition_id) != partition
            }
    delta.deleted_topics = {
        topic_id: name
        for topic_id, name in old.topic_names.items()
        if topic_id not in new.topic_names
    }
    delta.changed_brokers = _changed_keys(old.brokers, new.brokers)
    delta.changed_configs = _changed_keys(old.configs, new.configs)
    delta.changed_features = _changed_keys(old.features, new.features)
    delta.changed_acls = _changed_keys(old.acls, new.acls)
    delta.changed_quotas = _changed_keys(old.quotas, new.quotas)
    return delta


def _changed_keys[Key](old: Mapping[Key, Any], new: Mapping[Key, Any]) -> set[Key]:
    if old is new:
        return set()
    if not old:
        return set(new)
    return {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
