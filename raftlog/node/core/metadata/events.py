"""Turns one entry of the metadata log into events, by comparing the images before and after it.

An event depends on nothing but the log, so every node makes the same ones. No event has a secret.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import groupby
from operator import itemgetter

from raftlog.base.ids import NO_NODE, NodeId, Offset, TopicName, format_uuid, is_hidden_config
from raftlog.base.protocol.history import ClusterEvent, Kind, Why
from raftlog.base.protocol.history_text import bounded, user_of
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.changed_values import (
    acl_changes,
    changed_keys,
    changed_value,
    config_change,
    password_change,
    quota_changes,
    token_change,
)
from raftlog.node.core.metadata.entities import Broker, ConfigResource, MetadataDelta, Partition
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.requesters import Requester


class Reasons:
    """The controller's reasons that the records of one entry carry. No image has them."""

    def __init__(self) -> None:
        self.fenced: dict[NodeId, str] = {}
        self.with_broken_link: set[NodeId] = set()

    def noted(self, records: Iterable[r.MetadataRecord]) -> Iterator[r.MetadataRecord]:
        """Yield the same records, and note their reasons."""
        for record in records:
            if isinstance(record, r.BrokerRegistrationChangeRecord):
                if record.fence_reason:
                    self.fenced[record.broker_id] = record.fence_reason
                if record.has_broken_link:
                    self.with_broken_link.add(record.broker_id)
            yield record


class Change:
    """What one entry has changed, or the part of it that one client has asked for."""

    def __init__(
        self,
        before: MetadataImage,
        after: MetadataImage,
        reasons: Reasons,
        *,
        offset: Offset,
        time_ms: int,
        requester: Requester | None = None,
    ) -> None:
        self._before = before
        self._after = after
        self._reasons = reasons
        self._event = partial(ClusterEvent, offset, time_ms)
        self._requester = requester
        if requester is not None:
            self._event = partial(
                self._event,
                user=user_of(requester.principal),
                address=requester.address,
                client_id=requester.client_id,
                request=requester.api,
            )

    def events(self, delta: MetadataDelta) -> Iterator[ClusterEvent]:
        """Yield the events. Those about nodes come first, because they cause the others."""
        is_told = False
        for event in self._differences(delta):
            is_told = True
            yield event
        # A client's change that no other kind describes must not be missing.
        if self._requester is not None and not is_told and self._is_complete():
            yield self._event(Kind.REQUEST, reason=self._requester.note or None)

    def _is_complete(self) -> bool:
        """False for a part of a metadata transaction. Its end has other events, or is an abort."""
        return self._before.transaction is None and self._after.transaction is None

    def _differences(self, delta: MetadataDelta) -> Iterator[ClusterEvent]:
        for node_id in sorted(delta.changed_brokers):
            yield from self._broker_events(node_id)
        for topic_id, name in sorted(delta.deleted_topics.items(), key=lambda item: item[1]):
            if topic_id in self._before.topic_names:
                yield self._event(Kind.TOPIC_DELETED, topic=name)
        for name in sorted(delta.changed_topics):
            yield from self._topic_events(name, delta.changed_partitions[name])
        for resource in sorted(delta.changed_configs):
            yield from self._config_events(resource)
        yield from self._cluster_events(delta)

    def _broker_events(self, node_id: NodeId) -> Iterator[ClusterEvent]:
        event = partial(self._event, node=node_id)
        before = self._before.brokers.get(node_id)
        after = self._after.brokers.get(node_id)
        if after is None:
            yield event(Kind.UNREGISTERED)
            return

        is_same_process = before is not None and before.epoch == after.epoch
        if not is_same_process:
            yield event(Kind.REGISTERED if before is None else Kind.RESTARTED)
        elif before is not None and not set(before.directories) <= set(after.directories):
            yield event(Kind.DISK_FAILED)
        if before is not None and is_same_process:
            yield from self._fault_events(before, after)

        was_fenced = before is None or before.fenced
        if after.fenced and not was_fenced:
            # Clients of 0.7.0 count only a fencing without a cause as a failure.
            cause = Why.SHUTDOWN if after.in_controlled_shutdown else None
            yield event(Kind.FENCED, cause=cause, reason=self._reasons.fenced.get(node_id))
        elif not after.fenced and (was_fenced or not is_same_process):
            yield event(Kind.UNFENCED)

    def _fault_events(self, before: Broker, after: Broker) -> Iterator[ClusterEvent]:
        ended = [(Kind.FAULT_ENDED, fault) for fault in before.faults if fault not in after.faults]
        begun = [(Kind.FAULT, fault) for fault in after.faults if fault not in before.faults]
        for kind, fault in ended + begun:
            yield self._event(
                kind,
                node=after.node_id,
                cause=str(fault.kind),
                names=(format_uuid(fault.directory_id),) if fault.is_of_disk else (),
                flush_ms=fault.flush_ms or None,
            )

    def _is_same_topic(self, name: TopicName) -> bool:
        before = self._before.topics.get(name)
        after = self._after.topics.get(name)
        return before is not None and after is not None and before.topic_id == after.topic_id

    def _topic_events(self, name: TopicName, numbers: Iterable[int]) -> Iterator[ClusterEvent]:
        former: Mapping[int, Partition] = {}
        if self._is_same_topic(name):
            former = self._before.topics[name].partitions
        else:
            yield self._event(Kind.TOPIC_CREATED, topic=name)
        partitions = self._after.topics[name].partitions
        for number in sorted(numbers):
            yield from self._partition_events(name, number, former.get(number), partitions[number])

    def _partition_events(
        self, name: TopicName, number: int, before: Partition | None, after: Partition
    ) -> Iterator[ClusterEvent]:
        event = partial(
            self._event,
            topic=name,
            partition=number,
            leader=_node_or_none(after.leader),
            leader_epoch=after.leader_epoch,
            isr=tuple(sorted(after.isr)),
            replicas=after.replicas,
        )
        if before is None:
            yield event(Kind.PARTITION_CREATED)
            return

        event = partial(
            event,
            former_leader=_node_or_none(before.leader),
            former_isr=tuple(sorted(before.isr)),
            former_replicas=before.replicas,
        )
        if after.replicas != before.replicas:
            yield event(Kind.REPLICAS)
        if after.leader != before.leader:
            node_id, cause = self._why_elected(before, after)
            yield event(Kind.LEADER, node=node_id, cause=cause)
        elif set(after.isr) != set(before.isr):
            node_id, cause = self._why_removed(set(before.isr) - set(after.isr), after)
            yield event(Kind.ISR, node=node_id, cause=cause)

    def _why_elected(self, before: Partition, after: Partition) -> tuple[NodeId | None, str | None]:
        is_doubtful = after.elections.doubted_in == after.leader_epoch
        if is_doubtful and after.leader not in (*before.isr, *before.elr):
            return after.leader, Why.UNCLEAN
        if before.leader == NO_NODE:
            return None, None
        node_id, cause = self._why_removed({before.leader}, after)
        is_same_isr = set(before.isr) == set(after.isr)
        if cause is None and is_same_isr and after.leader == after.preferred_leader:
            return after.leader, Why.PREFERRED
        return node_id, cause

    def _why_removed(
        self, node_ids: set[NodeId], after: Partition
    ) -> tuple[NodeId | None, str | None]:
        """Return one of these nodes that can't serve the partition any more, and the reason."""
        for node_id in sorted(node_ids):
            former = self._before.brokers.get(node_id)
            broker = self._after.brokers.get(node_id)
            if node_id not in after.replicas:
                return node_id, Why.REASSIGNMENT
            if broker is None:
                return node_id, Why.UNREGISTERED
            if former is not None and former.epoch != broker.epoch:
                return node_id, Why.RESTARTED
            if broker.in_controlled_shutdown:
                return node_id, Why.SHUTDOWN
            if broker.fenced:
                return node_id, Why.FENCED
            if not broker.has_online(after.directory_of(node_id)):
                return node_id, Why.DISK_FAILED
            if (fault := broker.fault_in(after.directory_of(node_id))) is not None:
                return node_id, str(fault.kind)
            if node_id in self._reasons.with_broken_link:
                return node_id, Why.BROKEN_LINK
        return None, None

    def _config_events(self, resource: ConfigResource) -> Iterator[ClusterEvent]:
        before = self._before.configs.get(resource, {})
        after = self._after.configs.get(resource, {})
        names = tuple(name for name in changed_keys(before, after) if not is_hidden_config(name))
        if not names:
            return
        described = (config_change(resource, name, before, after) for name in names)
        changes = tuple(each for each in described if (each.before, each.after) != (None, None))
        event = partial(self._event, Kind.CONFIGS, names=names, changes=changes)
        resource_type, name = resource
        if resource_type == r.RESOURCE_TOPIC and self._is_same_topic(name):
            yield event(topic=name)
        elif resource_type == r.RESOURCE_GROUP:
            yield event(group=name)
        elif resource_type == r.RESOURCE_BROKER:
            yield event(node=int(name) if name.isdecimal() else None)
        elif resource_type == r.RESOURCE_CLIENT_METRICS:
            yield self._event(Kind.CLIENT_METRICS, names=(bounded(name),), changes=changes)

    def _cluster_events(self, delta: MetadataDelta) -> Iterator[ClusterEvent]:
        before = self._before
        after = self._after
        if features := tuple(sorted(delta.changed_features)):
            levels = (
                changed_value(each, each, before.features, after.features) for each in features
            )
            yield self._event(Kind.FEATURES, names=features, changes=tuple(levels))
        for user, keys in groupby(changed_keys(before.scram, after.scram), key=itemgetter(0)):
            passwords = tuple(password_change(key, before.scram, after.scram) for key in keys)
            yield self._event(Kind.USERS, names=(user,), changes=passwords)
        for change in acl_changes(delta.changed_acls, before.acls, after.acls):
            yield self._event(Kind.ACLS, changes=(change,))
        for entity in sorted(delta.changed_quotas, key=repr):
            former = before.quotas.get(entity, {})
            if quotas := quota_changes(entity, former, after.quotas.get(entity, {})):
                yield self._event(Kind.QUOTAS, changes=quotas)
        for token_id in changed_keys(before.tokens, after.tokens):
            change = token_change(token_id, before.tokens, after.tokens)
            yield self._event(Kind.TOKENS, names=(token_id,), changes=(change,))
        for node_id in sorted(before.controllers.keys() - after.controllers.keys()):
            yield self._event(Kind.REQUEST, reason=f"controller {node_id} is unregistered")


def _node_or_none(node_id: NodeId) -> NodeId | None:
    return None if node_id == NO_NODE else node_id
