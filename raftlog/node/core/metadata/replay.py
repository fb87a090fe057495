"""Applies committed records to an image of the cluster. Nothing else changes the cluster's state.

Invariant: the given image is never modified. `Replay` collects the changes in copies, and builds a
new image at the end, so readers see either all of a batch or none of it. The records of a metadata
transaction are held back until the transaction ends, and dropped if it is aborted.

Source: KIP-631; Kafka's `org.apache.kafka.image`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from msgspec.structs import replace

from raftlog.base.ids import DIRECTORY_MIGRATING, BrokerEpoch, NodeId, Offset, TopicId, TopicName
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.acls import acl_key
from raftlog.node.core.metadata.conversions import (
    changed_partition,
    elections_after,
    endpoints_of,
    faults_of,
    features_of,
    first_elections,
)
from raftlog.node.core.metadata.entities import (
    EMPTY,
    NO_LOAD,
    Broker,
    BrokerLoad,
    ControllerRegistration,
    MetadataDelta,
    Partition,
    Topic,
    quota_entity,
)
from raftlog.node.core.metadata.features import LOG_REPORTS_FEATURE, check_level
from raftlog.node.core.metadata.history import Elections
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import MetadataRecordError

STEPS_PER_SLICE: Final = 100  # This many records take 1 to 2 ms.
# The search for the replicas of a restarted broker yields at this cost. Each partition costs 1.
SCAN_COST_PER_SLICE: Final = 10_000
SCAN_COST_PER_REPLICA: Final = 20  # The additional cost of a replica that is found.

# The indexes in a list of load changes. They are in the order of BrokerLoad's fields.
_LEADING: Final = 0
_PREFERRED: Final = 1
_REPLICAS: Final = 2


def apply_batch(
    image: MetadataImage, records: Iterable[r.MetadataRecord], *, offset: Offset, epoch: int
) -> tuple[MetadataImage, MetadataDelta]:
    """Return the image after a committed batch, and what the batch has changed.

    `offset` is the end of the batch, exclusive.

    The records of a metadata transaction take effect with the batch that ends it. Raises
    MetadataRecordError for a record that contradicts the image: the log is damaged.
    """
    replay = Replay(image)
    for record in records:
        replay.add(record)
    return replay.image(offset=offset, epoch=epoch), replay.delta


def apply_in_slices(
    image: MetadataImage, records: Iterable[r.MetadataRecord], *, offset: Offset, epoch: int
) -> Generator[None, None, tuple[MetadataImage, MetadataDelta]]:
    """Like `apply_batch`, but yield every few milliseconds. The image changes only as a whole."""
    replay = Replay(image)
    yield from replay.add_in_slices(records)
    return replay.image(offset=offset, epoch=epoch), replay.delta


class Replay:
    """The changes of one batch.

    Mappings of the image are copied at the first change, topics one by one.
    """

    def __init__(self, image: MetadataImage) -> None:
        self.delta = MetadataDelta()
        self._image = image
        self._maps: dict[str, dict[Any, Any]] = {}
        self._topics: dict[TopicName, Topic] = {}
        self._partitions: dict[TopicName, dict[int, Partition]] = {}
        self._removed_topics: set[TopicName] = set()
        self._names: dict[TopicId, TopicName] = {}
        self._removed_ids: set[TopicId] = set()
        self._acls: dict[UUID, r.AccessControlEntryRecord | None] = {}  # None: deleted.
        self._producer_ids = image.producer_ids
        self._transaction = None if image.transaction is None else list(image.transaction)
        self._load_changes: dict[NodeId, list[int]] = {}

    def image(self, *, offset: Offset, epoch: int) -> MetadataImage:
        transaction = None if self._transaction is None else tuple(self._transaction)
        changes = self._maps | self._drain_changes()
        return replace(
            self._image,
            offset=offset,
            epoch=epoch,
            producer_ids=self._producer_ids,
            transaction=transaction,
            **changes,
        )

    def _drain_changes(self) -> dict[str, Any]:
        """Return the image fields with the changes of topics, ACLs and loads, and reset those.

        The caller must put the fields into an image, or the changes are lost.
        """
        image = self._image
        changes: dict[str, Any] = {}
        if self._topics or self._removed_topics:
            for name, partitions in self._partitions.items():
                self._topics[name] = Topic(name, self._topics[name].topic_id, partitions)
            changes["topics"] = image.topics.changed(self._topics, self._removed_topics)
            self._topics = {}
            self._partitions = {}
            self._removed_topics = set()

        if self._names or self._removed_ids:
            changes["topic_names"] = image.topic_names.changed(self._names, self._removed_ids)
            changes["deletions"] = (
                image.deletions.added(self._removed_ids) if self._removed_ids else image.deletions
            )
            self._names = {}
            self._removed_ids = set()

        if self._acls:
            before = [acl for acl_id in self._acls if (acl := image.acls.get(acl_id)) is not None]
            after = {acl_id: acl for acl_id, acl in self._acls.items() if acl is not None}
            changes["acls"] = image.acls.changed(after, self._acls)
            ids = {acl_key(acl, acl.pattern_type): acl_id for acl_id, acl in after.items()}
            changes["acl_ids"] = image.acl_ids.changed(
                ids, [acl_key(acl, acl.pattern_type) for acl in before]
            )
            self._acls = {}

        if self._load_changes:
            changes["loads"] = self._loads()
            self._load_changes = {}
        return changes

    def _loads(self) -> dict[NodeId, BrokerLoad]:
        loads = dict(self._image.loads)
        for node_id, (leading, preferred, replicas) in self._load_changes.items():
            before = loads.get(node_id, NO_LOAD)
            after = BrokerLoad(
                before.leading + leading, before.preferred + preferred, before.replicas + replicas
            )
            if after == NO_LOAD:
                loads.pop(node_id, None)
            else:
                loads[node_id] = after
        return loads

    def _count_load(self, partition: Partition, sign: int) -> None:
        """Add a partition to the loads of its brokers (`sign` 1), or subtract it (-1)."""
        changes = self._load_changes
        for node_id in partition.replicas:
            if node_id not in changes:
                changes[node_id] = [0, 0, 0]
            changes[node_id][_REPLICAS] += sign
        if partition.replicas:
            changes[partition.replicas[0]][_PREFERRED] += sign
        if partition.leader >= 0:
            changes.setdefault(partition.leader, [0, 0, 0])[_LEADING] += sign

    def _note_reassignment(self, name: TopicName, partition_id: int, *, reassigning: bool) -> None:
        """Add a partition to the index of current reassignments, or remove it."""
        by_topic = self._maps.get("reassigning", self._image.reassigning)
        present: frozenset[int] = by_topic.get(name, frozenset())
        if reassigning == (partition_id in present):
            return
        ongoing = present | {partition_id} if reassigning else present - {partition_id}
        if ongoing:
            self._map("reassigning")[name] = ongoing
        else:
            del self._map("reassigning")[name]

    def add(self, record: r.MetadataRecord) -> None:
        for each in self._effective_records(record):
            if isinstance(each, r.RegisterBrokerRecord):
                for _ in self._note_restart(each):
                    pass
            self._apply(each)

    def add_in_slices(self, records: Iterable[r.MetadataRecord]) -> Iterator[None]:
        """Add records, and yield after each STEPS_PER_SLICE of them.

        The end of a metadata transaction applies all of its records, each as a step of its own.
        """
        steps = 0
        for record in records:
            # A record that is held back in a transaction still counts as a step.
            for each in self._effective_records(record) or (None,):
                if isinstance(each, r.RegisterBrokerRecord):
                    yield from self._note_restart(each)
                if each is not None:
                    self._apply(each)
                steps += 1
                if steps % STEPS_PER_SLICE == 0:
                    # Otherwise `image` would do this work for all records at once.
                    self._image = replace(self._image, **self._drain_changes())
                    yield

    def _effective_records(self, record: r.MetadataRecord) -> Sequence[r.MetadataRecord]:
        """Return the records that take effect now.

        That is the record itself, nothing inside a metadata transaction, or all records of the
        transaction that it ends.
        """
        if isinstance(record, r.BeginTransactionRecord):
            if self._transaction is not None:
                raise MetadataRecordError("a metadata transaction begins inside another")
            self._transaction = [record]
            return ()
        if isinstance(record, r.EndTransactionRecord | r.AbortTransactionRecord):
            if self._transaction is None:
                raise MetadataRecordError("a metadata transaction ends without having begun")
            held = self._transaction
            self._transaction = None
            return held[1:] if isinstance(record, r.EndTransactionRecord) else ()
        if self._transaction is not None:
            self._transaction.append(record)
            return ()
        return (record,)

    def _apply(self, record: r.MetadataRecord) -> None:
        _APPLY[type(record)](self, record)

    def _map(self, name: str) -> dict[Any, Any]:
        """Return a writable copy of the image's mapping with this field name."""
        if name not in self._maps:
            self._maps[name] = dict(getattr(self._image, name))
        return self._maps[name]

    # Brokers and controllers

    def _register_broker(self, record: r.RegisterBrokerRecord) -> None:
        self._map("brokers")[record.broker_id] = Broker(
            node_id=record.broker_id,
            epoch=record.broker_epoch,
            incarnation_id=record.incarnation_id,
            endpoints=endpoints_of(record.end_points),
            rack=record.rack,
            fenced=record.fenced,
            in_controlled_shutdown=record.in_controlled_shutdown,
            directories=record.log_dirs,
            cordoned=record.cordoned_log_dirs,
            features=features_of(record.features),
            faults=faults_of(record.faults),
        )
        self.delta.changed_brokers.add(record.broker_id)

    def _note_restart(self, record: r.RegisterBrokerRecord) -> Iterator[None]:
        """Add a restarted broker to `Elections.restarted` where it is still in the ISR or ELR.

        This must run before the registration is applied, because it compares the broker epochs. It
        works in slices, and `delta` does not list the partitions.
        """
        node_id = record.broker_id
        former = self._map("brokers").get(record.broker_id)
        # The search below reads the image, so the image must have the changes so far.
        self._image = replace(self._image, **self._drain_changes())
        is_same_process = former is not None and former.epoch == record.broker_epoch
        if is_same_process or not self._image.load(node_id).replicas:
            return

        # Only a clean shutdown keeps a replica in the ELR. A broker with this feature claims a
        # clean shutdown only if its logs are unchanged, so its ELR replicas can be trusted.
        checks_logs = any(feature.name == LOG_REPORTS_FEATURE for feature in record.features)
        cost = 0
        for name, topic in self._image.topics.items():
            hosted = [
                (partition_id, partition)
                for partition_id, partition in topic.partitions.items()
                if node_id in partition.replicas
            ]
            cost += len(topic.partitions)
            for partition_id, partition in hosted:
                past = partition.elections
                is_unproven = node_id in partition.isr or (
                    node_id in partition.elr and not checks_logs and len(partition.replicas) > 1
                )
                if is_unproven and node_id not in past.restarted:
                    elections = Elections(
                        past.known_since, past.doubted_in, (*past.restarted, node_id)
                    )
                    self._writable(name)[partition_id] = replace(partition, elections=elections)
                cost += SCAN_COST_PER_REPLICA
                if cost >= SCAN_COST_PER_SLICE:
                    cost = 0
                    self._image = replace(self._image, **self._drain_changes())
                    yield
            if cost >= SCAN_COST_PER_SLICE:
                cost = 0
                yield

    def _unregister_broker(self, record: r.UnregisterBrokerRecord) -> None:
        self._broker(record.broker_id, record.broker_epoch)
        del self._map("brokers")[record.broker_id]
        self.delta.changed_brokers.add(record.broker_id)

    def _change_broker(self, record: r.BrokerRegistrationChangeRecord) -> None:
        broker = self._broker(record.broker_id, record.broker_epoch)
        cordoned = broker.cordoned if record.cordoned_log_dirs is None else record.cordoned_log_dirs
        is_shutting_down = broker.in_controlled_shutdown or record.in_controlled_shutdown > 0
        self._map("brokers")[record.broker_id] = replace(
            broker,
            fenced=broker.fenced if record.fenced == 0 else record.fenced > 0,
            in_controlled_shutdown=is_shutting_down,
            directories=record.log_dirs or broker.directories,
            cordoned=cordoned,
            faults=broker.faults if record.faults is None else faults_of(record.faults),
        )
        self.delta.changed_brokers.add(record.broker_id)

    def _fence_broker(self, record: r.FenceBrokerRecord) -> None:
        self._change_broker(
            r.BrokerRegistrationChangeRecord(
                broker_id=record.id, broker_epoch=record.epoch, fenced=1
            )
        )

    def _unfence_broker(self, record: r.UnfenceBrokerRecord) -> None:
        self._change_broker(
            r.BrokerRegistrationChangeRecord(
                broker_id=record.id, broker_epoch=record.epoch, fenced=-1
            )
        )

    def _broker(self, node_id: NodeId, epoch: BrokerEpoch) -> Broker:
        """Return a broker. Raises MetadataRecordError unless it is registered with this epoch."""
        broker: Broker | None = self._map("brokers").get(node_id)
        if broker is None or broker.epoch != epoch:
            raise MetadataRecordError(
                f"a record is for broker {node_id} with epoch {epoch}, "
                f"but its epoch is {broker and broker.epoch}"
            )
        return broker

    def _register_controller(self, record: r.RegisterControllerRecord) -> None:
        self._map("controllers")[record.controller_id] = ControllerRegistration(
            node_id=record.controller_id,
            incarnation_id=record.incarnation_id,
            endpoints=endpoints_of(record.end_points),
            features=features_of(record.features),
        )

    def _unregister_controller(self, record: r.UnregisterControllerRecord) -> None:
        self._map("controllers").pop(record.controller_id, None)

    # Topics and partitions

    def _create_topic(self, record: r.TopicRecord) -> None:
        if self._topic(record.name) is not None:
            raise MetadataRecordError(f"topic {record.name!r} is created twice")
        self._topics[record.name] = Topic(record.name, record.topic_id, {})
        self._partitions[record.name] = {}
        self._names[record.topic_id] = record.name
        self.delta.changed_topics.add(record.name)
        self.delta.changed_partitions[record.name] = set()

    def _remove_topic(self, record: r.RemoveTopicRecord) -> None:
        name = self._name(record.topic_id)
        topic = self._topic(name)
        assert topic is not None
        for partition in self._partitions.get(name, topic.partitions).values():
            self._count_load(partition, -1)
        self._topics.pop(name, None)
        self._partitions.pop(name, None)
        self._names.pop(record.topic_id, None)
        self._removed_ids.add(record.topic_id)
        self._removed_topics.add(name)
        self.delta.changed_topics.discard(name)
        self.delta.changed_partitions.pop(name, None)
        self.delta.deleted_topics[record.topic_id] = name
        if name in self._maps.get("reassigning", self._image.reassigning):
            del self._map("reassigning")[name]
        resource = (r.RESOURCE_TOPIC, name)
        if resource in self._maps.get("configs", self._image.configs):
            del self._map("configs")[resource]
            self.delta.changed_configs.add(resource)

    def _recall_deletions(self, record: r.NoOpRecord) -> None:
        """Restore the history of deleted topics from a snapshot."""
        if record.deleted_topics:
            self._image = replace(
                self._image, deletions=self._image.deletions.added(record.deleted_topics)
            )

    def _set_partition(self, record: r.PartitionRecord) -> None:
        partitions = self._changing(record.topic_id, record.partition_id)
        if record.partition_id in partitions:
            self._count_load(partitions[record.partition_id], -1)
        partition = Partition(
            replicas=record.replicas,
            isr=record.isr,
            leader=record.leader,
            leader_epoch=record.leader_epoch,
            partition_epoch=record.partition_epoch,
            adding=record.adding_replicas,
            removing=record.removing_replicas,
            directories=record.directories or (DIRECTORY_MIGRATING,) * len(record.replicas),
            elr=record.eligible_leader_replicas or (),
            last_known_elr=record.last_known_elr or (),
            recovery_state=record.leader_recovery_state,
            elections=first_elections(record),
        )
        partitions[record.partition_id] = partition
        self._count_load(partition, 1)
        self._note_reassignment(
            self._name(record.topic_id), record.partition_id, reassigning=partition.reassigning
        )

    def _change_partition(self, record: r.PartitionChangeRecord) -> None:
        partitions = self._changing(record.topic_id, record.partition_id)
        before = partitions.get(record.partition_id)
        if before is None:
            raise MetadataRecordError(
                f"a record changes partition {record.partition_id} of topic {record.topic_id}, "
                "which does not exist"
            )
        after = changed_partition(before, record)
        elections = elections_after(before, after, is_lossless=record.is_lossless)
        # Histories always compare as equal, so only identity shows a change.
        if elections is not after.elections:
            after = replace(after, elections=elections)
        partitions[record.partition_id] = after
        if after.leader != before.leader or after.replicas != before.replicas:
            self._count_load(before, -1)
            self._count_load(after, 1)
        if before.reassigning or after.reassigning:
            self._note_reassignment(
                self._name(record.topic_id), record.partition_id, reassigning=after.reassigning
            )

    def _clear_elr(self, record: r.ClearElrRecord) -> None:
        names = (
            [record.topic_name]
            if record.topic_name
            else [*self._image.topics.keys(), *self._topics]
        )
        for name in dict.fromkeys(names):
            topic = self._topic(name)
            if topic is None:
                continue
            partitions = dict(self._partitions.get(name, topic.partitions))
            for partition_id, partition in partitions.items():
                if partition.elr or partition.last_known_elr:
                    change = r.PartitionChangeRecord(
                        partition_id=partition_id,
                        topic_id=topic.topic_id,
                        eligible_leader_replicas=(),
                        last_known_elr=(),
                    )
                    self._change_partition(change)

    def _topic(self, name: TopicName) -> Topic | None:
        if name in self._topics:
            return self._topics[name]
        if name in self._removed_topics:
            return None
        topic: Topic | None = self._image.topics.get(name)
        return topic

    def _name(self, topic_id: TopicId) -> TopicName:
        name = self._names.get(topic_id)
        if name is None and topic_id not in self.delta.deleted_topics:
            name = self._image.topic_names.get(topic_id)
        if name is None:
            raise MetadataRecordError(f"a record is for topic {topic_id}, which does not exist")
        return name

    def _changing(self, topic_id: TopicId, partition_id: int) -> dict[int, Partition]:
        """Return a topic's partitions, to be changed, and note the change."""
        name = self._name(topic_id)
        if name not in self.delta.changed_partitions:
            self.delta.changed_topics.add(name)
            self.delta.changed_partitions[name] = set()
        self.delta.changed_partitions[name].add(partition_id)
        return self._writable(name)

    def _writable(self, name: TopicName) -> dict[int, Partition]:
        """Return a writable copy of a topic's partitions, without noting a change in `delta`."""
        if name not in self._partitions:
            topic = self._image.topics[name]
            self._topics[name] = topic
            self._partitions[name] = dict(topic.partitions)
        return self._partitions[name]

    # Configs, features, access

    def _set_config(self, record: r.ConfigRecord) -> None:
        resource = (record.resource_type, record.resource_name)
        self._set_value("configs", resource, record.name, record.value)
        self.delta.changed_configs.add(resource)

    def _set_value(self, name: str, owner: Any, key: str, value: Any) -> None:
        """Change one config or quota of `owner`. None removes it."""
        owners = self._map(name)
        values = {**owners.get(owner, EMPTY), key: value}
        if value is None:
            del values[key]
        if values:
            owners[owner] = values
        else:
            owners.pop(owner, None)

    def _set_feature(self, record: r.FeatureLevelRecord) -> None:
        check_level(record)
        if record.feature_level == 0:
            self._map("features").pop(record.name, None)
        else:
            self._map("features")[record.name] = record.feature_level
        self.delta.changed_features.add(record.name)

    def _set_producer_ids(self, record: r.ProducerIdsRecord) -> None:
        self._producer_ids = record

    def _set_acl(self, record: r.AccessControlEntryRecord) -> None:
        self._acls[record.id] = record
        self.delta.changed_acls.add(record.id)

    def _remove_acl(self, record: r.RemoveAccessControlEntryRecord) -> None:
        self._acls[record.id] = None
        self.delta.changed_acls.add(record.id)

    def _set_scram(self, record: r.UserScramCredentialRecord) -> None:
        self._map("scram")[record.name, record.mechanism] = record

    def _remove_scram(self, record: r.RemoveUserScramCredentialRecord) -> None:
        self._map("scram").pop((record.name, record.mechanism), None)

    def _set_token(self, record: r.DelegationTokenRecord) -> None:
        self._map("tokens")[record.token_id] = record

    def _remove_token(self, record: r.RemoveDelegationTokenRecord) -> None:
        self._map("tokens").pop(record.token_id, None)

    def _set_quota(self, record: r.ClientQuotaRecord) -> None:
        entity = quota_entity(record.entity)
        self._set_value("quotas", entity, record.key, None if record.remove else record.value)
        self.delta.changed_quotas.add(entity)

    def _ignore(self, record: r.MetadataRecord) -> None:
        pass


_APPLY: Final[Mapping[type[r.MetadataRecord], Callable[[Replay, Any], None]]] = {
    r.RegisterBrokerRecord: Replay._register_broker,
    r.UnregisterBrokerRecord: Replay._unregister_broker,
    r.TopicRecord: Replay._create_topic,
    r.PartitionRecord: Replay._set_partition,
    r.ConfigRecord: Replay._set_config,
    r.PartitionChangeRecord: Replay._change_partition,
    r.FenceBrokerRecord: Replay._fence_broker,
    r.UnfenceBrokerRecord: Replay._unfence_broker,
    r.RemoveTopicRecord: Replay._remove_topic,
    r.DelegationTokenRecord: Replay._set_token,
    r.UserScramCredentialRecord: Replay._set_scram,
    r.FeatureLevelRecord: Replay._set_feature,
    r.ClientQuotaRecord: Replay._set_quota,
    r.ProducerIdsRecord: Replay._set_producer_ids,
    r.BrokerRegistrationChangeRecord: Replay._change_broker,
    r.AccessControlEntryRecord: Replay._set_acl,
    r.RemoveAccessControlEntryRecord: Replay._remove_acl,
    r.NoOpRecord: Replay._recall_deletions,
    r.ZkMigrationStateRecord: Replay._ignore,
    r.RemoveUserScramCredentialRecord: Replay._remove_scram,
    r.RemoveDelegationTokenRecord: Replay._remove_token,
    r.RegisterControllerRecord: Replay._register_controller,
    r.ClearElrRecord: Replay._clear_elr,
    r.UnregisterControllerRecord: Replay._unregister_controller,
}
