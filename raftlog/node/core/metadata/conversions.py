"""Converts metadata records to the entities of an image, and back."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache

from raftlog.base.ids import NO_NODE, TopicId
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import (
    Broker,
    BrokerEndpoint,
    ControllerRegistration,
    Fault,
    FaultKind,
    FeatureRange,
    Partition,
)
from raftlog.node.core.metadata.history import NO_ELECTIONS, Elections


def changed_partition(partition: Partition, change: r.PartitionChangeRecord) -> Partition:
    """Return the partition after a change.

    This adds 1 to its epoch, and 1 to the leader epoch if the change has a leader.
    """
    names_leader = change.leader != r.NO_LEADER_CHANGE
    recovery_state = change.leader_recovery_state
    if recovery_state < 0:
        recovery_state = partition.recovery_state
    return Partition(
        replicas=_either(change.replicas, partition.replicas),
        isr=_either(change.isr, partition.isr),
        leader=change.leader if names_leader else partition.leader,
        leader_epoch=partition.leader_epoch + names_leader,
        partition_epoch=partition.partition_epoch + 1,
        adding=_either(change.adding_replicas, partition.adding),
        removing=_either(change.removing_replicas, partition.removing),
        directories=_either(change.directories, partition.directories),
        elr=_either(change.eligible_leader_replicas, partition.elr),
        last_known_elr=_either(change.last_known_elr, partition.last_known_elr),
        recovery_state=recovery_state,
        elections=partition.elections,
    )


def first_elections(record: r.PartitionRecord) -> Elections:
    """Return the election history of a new partition, or of one in a snapshot.

    If the record has no history, all earlier elections are unknown. Replicas that wait for an
    election are then assumed to have restarted.
    """
    if (past := record.elections) is not None:
        return _elections_of(past)
    waiting = (
        *(record.eligible_leader_replicas or ()),
        *(record.isr if record.leader == NO_NODE else ()),
    )
    # A topic that was created again begins with a higher leader epoch, but has had no election.
    is_new = record.partition_epoch == 0 and record.leader != NO_NODE
    if (is_new or not record.leader_epoch) and not waiting:
        return NO_ELECTIONS
    return Elections(known_since=record.leader_epoch, restarted=waiting)


@lru_cache(r.PATTERNS_KEPT_MAX)
def _elections_of(past: r.RecordElections) -> Elections:
    """Convert a history. The cache lets partitions with the same history share one object."""
    return Elections(past.known_since, past.doubted_in, past.restarted)


def elections_after(before: Partition, after: Partition, *, is_lossless: bool) -> Elections:
    """Return the election history of a partition after a change.

    The new leader may lack committed records if its election is unclean, or if its broker has
    restarted since it was in sync. With `is_lossless`, the controller has proof that it lacks none.
    """
    past = before.elections
    leader = after.leader
    is_doubtful = False
    if leader != NO_NODE and after.leader_epoch != before.leader_epoch and not is_lossless:
        # The change with which a leader completes a reassignment can bring its successor into the
        # ISR.
        is_handed_over = before.leader in before.removing and before.leader not in after.replicas
        is_unclean = after.recovery_state == r.RECOVERING or not (
            is_handed_over or leader in (*before.isr, *before.elr)
        )
        is_doubtful = leader in past.restarted or (is_unclean and leader != before.leader)
    if not is_doubtful and not past.restarted:
        return past

    # A replica stays in `restarted` only while it keeps its old place in the ISR or ELR. A replica
    # that joins the ISR of a leader has caught up with it.
    unproven = {
        *after.elr,
        *(node_id for node_id in after.isr if node_id in before.isr or leader == NO_NODE),
    } - {leader}
    restarted = tuple(node_id for node_id in past.restarted if node_id in unproven)
    return Elections(
        past.known_since, after.leader_epoch if is_doubtful else past.doubted_in, restarted
    )


def partition_record(
    topic_id: TopicId, partition_id: int, partition: Partition, *, with_history: bool = False
) -> r.PartitionRecord:
    elections = None
    if with_history:
        past = partition.elections
        elections = r.RecordElections(
            known_since=past.known_since, doubted_in=past.doubted_in, restarted=past.restarted
        )
    return r.PartitionRecord(
        partition_id=partition_id,
        topic_id=topic_id,
        replicas=partition.replicas,
        isr=partition.isr,
        removing_replicas=partition.removing,
        adding_replicas=partition.adding,
        leader=partition.leader,
        leader_recovery_state=partition.recovery_state,
        leader_epoch=partition.leader_epoch,
        partition_epoch=partition.partition_epoch,
        directories=partition.directories,
        eligible_leader_replicas=partition.elr or None,
        last_known_elr=partition.last_known_elr or None,
        elections=elections,
    )


def broker_record(broker: Broker, *, with_history: bool = False) -> r.RegisterBrokerRecord:
    return r.RegisterBrokerRecord(
        broker_id=broker.node_id,
        incarnation_id=broker.incarnation_id,
        broker_epoch=broker.epoch,
        end_points=_endpoint_records(broker.endpoints),
        features=_feature_records(broker.features),
        rack=broker.rack,
        fenced=broker.fenced,
        in_controlled_shutdown=broker.in_controlled_shutdown,
        log_dirs=broker.directories,
        cordoned_log_dirs=broker.cordoned,
        faults=fault_records(broker.faults) if with_history else (),
    )


def faults_of(records: Iterable[r.RecordFault]) -> tuple[Fault, ...]:
    faults = (Fault(each.kind, each.directory_id, each.flush_ms) for each in records)
    return tuple(
        each._replace(kind=FaultKind.SLOW_NODE) if each.is_mild and not each.is_of_disk else each
        for each in faults
    )


def fault_records(faults: Iterable[Fault]) -> tuple[r.RecordFault, ...]:
    """A slow node is stored as a slow disk without a directory.

    0.8.0 takes an unknown kind for a severe fault, and would keep it out of ISRs that need it.
    """
    return tuple(
        r.RecordFault(
            kind=str(FaultKind.SLOW_DISK if each.is_mild else each.kind),
            directory_id=each.directory_id,
            flush_ms=each.flush_ms,
        )
        for each in faults
    )


def controller_record(controller: ControllerRegistration) -> r.RegisterControllerRecord:
    return r.RegisterControllerRecord(
        controller_id=controller.node_id,
        incarnation_id=controller.incarnation_id,
        end_points=_endpoint_records(controller.endpoints),
        features=_feature_records(controller.features),
    )


def _endpoint_records(endpoints: Mapping[str, BrokerEndpoint]) -> tuple[r.RecordEndpoint, ...]:
    return tuple(
        r.RecordEndpoint(
            name=name,
            host=endpoint.host,
            port=endpoint.port,
            security_protocol=endpoint.security_protocol,
        )
        for name, endpoint in endpoints.items()
    )


def _feature_records(features: Mapping[str, FeatureRange]) -> tuple[r.RecordFeature, ...]:
    return tuple(
        r.RecordFeature(
            name=name, min_supported_version=levels.minimum, max_supported_version=levels.maximum
        )
        for name, levels in features.items()
    )


def endpoints_of(records: Iterable[r.RecordEndpoint]) -> dict[str, BrokerEndpoint]:
    return {
        record.name: BrokerEndpoint(record.host, record.port, record.security_protocol)
        for record in records
    }


def features_of(records: Iterable[r.RecordFeature]) -> dict[str, FeatureRange]:
    return {
        record.name: FeatureRange(record.min_supported_version, record.max_supported_version)
        for record in records
    }


def _either[Value](
    changed: tuple[Value, ...] | None, before: tuple[Value, ...]
) -> tuple[Value, ...]:
    return before if changed is None else changed
