"""Changes the leader and the ISR of one partition, or of all partitions of a broker.

Invariant: a clean election chooses a replica that has all committed records. The leader comes from
the ISR or, if the ISR is empty, from the eligible leader replicas (ELR, KIP-966). If none of these
can lead, recovery.py chooses among the other replicas.

With the ELR feature, the ISR can become empty. A replica that leaves the ISR joins the ELR if fewer
than `min.insync.replicas` members remain. The leader commits nothing until the ISR is large enough
again, so such a replica has all committed records. After an unclean shutdown a broker may have lost
records, so its replicas leave both the ISR and the ELR. If the partition has no leader then, they
are added to `last_known_elr`, which begins with the last leader.

Without the ELR feature, the last member stays in the ISR even if it can't lead.

Source: Kafka's PartitionChangeBuilder and ReplicationControlManager; KIP-455, KIP-460, KIP-704,
KIP-841, KIP-858, KIP-966.
"""

from __future__ import annotations

import enum
import uuid
from collections.abc import Callable, Container, Generator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.ids import DIRECTORY_UNASSIGNED, NO_NODE, NodeId, TopicId
from raftlog.node.core.controller.assignments import Assignment, assignment_of, completed, without
from raftlog.node.core.decision import ITEMS_PER_STEP, Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import Broker, Fault, separate_copies
from raftlog.node.core.metadata.features import ELR_FEATURE, MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage, Partition, Topic
from raftlog.node.core.metadata.shared_disk import unflushed_retained_replicas

UNCLEAN_CONFIG: Final = "unclean.leader.election.enable"
ELECTIONS_MAX: Final = 1000  # Per decision. More elections in one go would delay everything else.
# Searching this many partitions for the replicas of a broker takes 0.2 ms.
PARTITIONS_SCANNED_PER_STEP: Final = 2000

# Returns more replicas of a partition that are known to have had all committed records, although
# the metadata no longer says so.
type Witness = Callable[[Topic, int], Sequence[NodeId]]
# Yields after each small step, and returns the records.
type Changing = Generator[None, None, list[r.PartitionChangeRecord]]


class Election(enum.Enum):
    """How a leader is chosen."""

    ONLINE = "online"  # Keep the current leader if possible.
    PREFERRED = "preferred"  # Try the first replica before the current leader.
    UNCLEAN = "unclean"  # Also allow a leader from outside the ISR.


def isr_min_of(image: MetadataImage, settings: Settings, topic: str) -> int | None:
    """Return a topic's `min.insync.replicas`, or None if the ELR feature is disabled."""
    if not image.features.get(ELR_FEATURE):
        return None
    return min_insync_replicas_of(image, settings, topic)


def min_insync_replicas_of(image: MetadataImage, settings: Settings, topic: str) -> int:
    text = _dynamic_config(image, settings, topic, MIN_ISR_CONFIG)
    return settings.min_insync_replicas if text is None else int(text)


def _dynamic_config(image: MetadataImage, settings: Settings, topic: str, name: str) -> str | None:
    """Return the topic's override of a config, or else this node's dynamic broker config."""
    return image.topic_configs(topic).get(name) or image.broker_configs(settings.node_id).get(name)


def change_partition(
    partition: Partition,
    *,
    topic_id: TopicId,
    partition_id: int,
    acceptable: Callable[[NodeId], bool],
    election: Election = Election.ONLINE,
    isr_min: int | None = None,
    brokers: Mapping[NodeId, Broker] = {},
    isr: Sequence[NodeId] | None = None,
    unsafe: NodeId | None = None,
    witnessed: Sequence[NodeId] = (),
    recovery_state: int | None = None,
    assignment: Assignment | None = None,
    directory: Callable[[NodeId], uuid.UUID] | None = None,
    is_flushed: bool = False,
) -> r.PartitionChangeRecord | None:
    """Return the record that changes the partition, or None if nothing changes.

    The record elects a leader if one is available. It also completes a reassignment once all
    target replicas are in the ISR.

    Args:
        acceptable: Tells whether a broker can lead the partition.
        isr_min: The topic's `min.insync.replicas`, or None if the ELR feature is disabled.
        brokers: The registered brokers, which tell which replicas share a machine.
        isr: The new ISR, or None to keep it. If it is empty and `isr_min` is None, the ISR stays
            as it is, but none of its members can lead.
        unsafe: A broker whose replica may have lost records.
        witnessed: More replicas that are known to have had all committed records.
        recovery_state: The new leader recovery state, or None to keep it.
        assignment: The new replica assignment, or None to keep it.
        directory: Returns the log directory for a new replica on a broker.
        is_flushed: The leader confirms the flush that a reassignment waits for.
    """
    target_isr = partition.isr if isr is None else tuple(isr)
    if isr_min is None and isr is None and not partition.isr:
        # The ELR is left over from when the feature was enabled.
        target_isr = partition.elr
    target = assignment or assignment_of(partition)
    awaits_flush = not is_flushed and unflushed_retained_replicas(
        target.replicas, brokers, adding=target.adding, removing=target.removing
    )
    if not awaits_flush:
        target, target_isr = completed(target, target_isr) or (target, target_isr)

    elr: tuple[NodeId, ...] = ()
    if isr_min is not None:
        elr = _eligible(partition, target, target_isr, brokers, isr_min=isr_min, unsafe=unsafe)
    leader, unclean = _elect(partition, target.replicas, target_isr or elr, acceptable, election)
    if leader in elr:
        target_isr = (leader,)
        elr = without(elr, (leader,))

    # In the record, an ISR of None and a recovery state of -1 mean "unchanged".
    new_isr: tuple[NodeId, ...] | None = None
    new_state = -1
    if unclean and leader != partition.leader:
        # No other replica is known to match the log of the new leader.
        new_isr = (leader,)
        elr = ()
        if partition.recovery_state != r.RECOVERING:
            new_state = r.RECOVERING
    elif (target_isr or isr_min is not None) and target_isr != partition.isr:
        new_isr = target_isr
    if recovery_state is not None and recovery_state != partition.recovery_state and new_state < 0:
        new_state = recovery_state

    isr_after = partition.isr if new_isr is None else new_isr
    if leader != NO_NODE and not unclean:
        assert leader in isr_after
    if unclean and leader != partition.leader:
        assert isr_after == (leader,)
    assert not elr or set(elr).isdisjoint(isr_after)

    leader_change = r.NO_LEADER_CHANGE if leader == partition.leader else leader
    if leader_change == r.NO_LEADER_CHANGE and not set(partition.replicas) <= set(target.replicas):
        # A replica is removed. Naming the leader again raises the leader epoch, which fences the
        # fetches of that replica.
        leader_change = leader
    elif awaits_flush and target != assignment_of(partition) and leader != NO_NODE:
        leader_change = leader  # In a new leader epoch, each replica flushes before it fetches.

    last_known: tuple[NodeId, ...] = ()
    if leader == NO_NODE and isr_min is None:
        last_known = partition.last_known_elr
    elif leader == NO_NODE:
        last_known = _last_known(partition, unsafe=unsafe, witnessed=witnessed)

    is_same = (
        leader_change == r.NO_LEADER_CHANGE
        and new_isr is None
        and new_state < 0
        and target == assignment_of(partition)
    )
    if is_same and (
        isr_min is None
        or (set(elr) == set(partition.elr) and last_known == partition.last_known_elr)
    ):
        return None
    return r.PartitionChangeRecord(
        partition_id=partition_id,
        topic_id=topic_id,
        isr=new_isr,
        leader=leader_change,
        leader_recovery_state=new_state,
        eligible_leader_replicas=None if elr == partition.elr else elr,
        last_known_elr=None if last_known == partition.last_known_elr else last_known,
        **_assignment_changes(partition, target, directory),
    )


def _eligible(
    partition: Partition,
    target: Assignment,
    isr: Sequence[NodeId],
    brokers: Mapping[NodeId, Broker],
    *,
    isr_min: int,
    unsafe: NodeId | None,
) -> tuple[NodeId, ...]:
    """Return the ELR: the replicas outside the ISR that have all committed records.

    The ELR is empty if the ISR is large enough to commit, so this must count the ISR as the leader
    does. The leader counts a replica that moves between two brokers of one machine only once. But a
    broker that names no machine may run a release that counts both.
    """
    counts_machines = bool(target.adding) and all(
        node_id in brokers and isinstance(brokers[node_id].machine, str) for node_id in isr
    )
    if counts_machines:
        isr_size = separate_copies(isr, adding=target.adding, brokers=brokers)
    else:
        isr_size = len(isr)
    if isr_size >= min(isr_min, len(target.replicas) - len(target.adding)):
        return ()
    left = {*partition.elr, *partition.isr} - {*isr, unsafe}
    return tuple(node_id for node_id in target.replicas if node_id in left)


def _last_known(
    partition: Partition, *, unsafe: NodeId | None, witnessed: Sequence[NodeId]
) -> tuple[NodeId, ...]:
    """Return the replicas that had all committed records, unless they lost them in a crash.

    This is `last_known_elr` for a partition that has no leader after the change. While a partition
    has a leader, the list must stay empty: Kafka and earlier releases would keep it through later
    commits, and then elect from it.
    """
    if partition.leader == NO_NODE:
        found = [*partition.last_known_elr]
    else:
        found = [partition.leader, *witnessed]
    if unsafe is not None and unsafe in (*partition.isr, *partition.elr):
        found.append(unsafe)
    return tuple(node_id for node_id in dict.fromkeys(found) if node_id in partition.replicas)


def _assignment_changes(
    partition: Partition, target: Assignment, directory: Callable[[NodeId], uuid.UUID] | None
) -> dict[str, Any]:
    """Return the fields of the record that change the assignment to `target`."""
    changes: dict[str, Any] = {}
    if target.replicas != partition.replicas:
        present = dict(zip(partition.replicas, partition.directories, strict=False))
        chosen = directory or (lambda _: DIRECTORY_UNASSIGNED)
        changes["replicas"] = target.replicas
        changes["directories"] = tuple(
            present[node_id] if node_id in present else chosen(node_id)
            for node_id in target.replicas
        )
    if target.adding != partition.adding:
        changes["adding_replicas"] = target.adding
    if target.removing != partition.removing:
        changes["removing_replicas"] = target.removing
    return changes


def _elect(
    partition: Partition,
    replicas: Sequence[NodeId],
    isr: Sequence[NodeId],
    acceptable: Callable[[NodeId], bool],
    election: Election,
) -> tuple[NodeId, bool]:
    """Return the new leader or NO_NODE, and whether the election is unclean."""
    candidates = (partition.leader, *replicas)
    if election is Election.PREFERRED:
        candidates = (replicas[0], *candidates)
    for node_id in candidates:
        if node_id in isr and acceptable(node_id):
            return node_id, False
    if election is Election.UNCLEAN:
        for node_id in replicas:
            if acceptable(node_id):
                return node_id, True
    return NO_NODE, False


def allows_unclean(image: MetadataImage, settings: Settings, topic: str) -> bool:
    """True if the topic's config, or else this node's settings, allow unclean elections."""
    text = _dynamic_config(image, settings, topic, UNCLEAN_CONFIG)
    return settings.unclean_leader_election_enable if text is None else text.lower() == "true"


def may_lead(image: MetadataImage, partition: Partition, node_id: NodeId) -> bool:
    """True if the broker is unfenced and not shutting down, and its replica is online."""
    broker = image.brokers.get(node_id)
    return broker is not None and broker.active and _directory_online(image, partition, node_id)


def replica_fault(image: MetadataImage, partition: Partition, node_id: NodeId) -> Fault | None:
    """Return a fault because of which a replica should not lead, although it may."""
    broker = image.brokers.get(node_id)
    if broker is None or not broker.faults or node_id not in partition.replicas:
        return None
    return broker.fault_in(partition.directory_of(node_id))


def _may_lead_without(
    image: MetadataImage, partition: Partition, excluded: NodeId, node_id: NodeId
) -> bool:
    """Like `may_lead`, but never accept the broker `excluded`."""
    return node_id != excluded and may_lead(image, partition, node_id)


def _may_lead_with(
    image: MetadataImage, partition: Partition, unfenced: NodeId, node_id: NodeId
) -> bool:
    """Like `may_lead`, but accept the broker `unfenced`, which the image still shows as fenced.

    The record that unfences it precedes the records of the elections.
    """
    if node_id == unfenced:
        return _directory_online(image, partition, node_id)
    return may_lead(image, partition, node_id)


def _directory_online(image: MetadataImage, partition: Partition, node_id: NodeId) -> bool:
    if not partition.directories or node_id not in partition.replicas:
        return True
    return image.brokers[node_id].has_online(
        partition.directories[partition.replicas.index(node_id)]
    )


def _changes_on(
    image: MetadataImage,
    node_id: NodeId,
    change: Callable[[Topic, int, Partition], r.PartitionChangeRecord | None],
) -> Changing:
    """Return the changes of the partitions that have a replica on a broker.

    It also yields during a long search that finds nothing.
    """
    records: list[r.PartitionChangeRecord] = []
    if not image.load(node_id).replicas:
        return records

    scanned = 0
    for topic in image.topics.values():
        scanned += len(topic.partitions)
        hosted = [
            (partition_id, partition)
            for partition_id, partition in topic.partitions.items()
            if node_id in partition.replicas
        ]
        for partition_id, partition in hosted:
            record = change(topic, partition_id, partition)
            if record is not None:
                records.append(record)
                if len(records) % ITEMS_PER_STEP == 0:
                    yield
        if scanned >= PARTITIONS_SCANNED_PER_STEP:
            scanned = 0
            yield
    return records


def changes_without(
    image: MetadataImage,
    settings: Settings,
    node_id: NodeId,
    *,
    directories: Container[Any] | None = None,
    is_unsafe: bool = False,
    witness: Witness | None = None,
) -> Changing:
    """Take a broker out of all leaderships and all ISRs.

    Without the ELR feature, the broker stays in an ISR of which it is the last member.

    Args:
        directories: If given, only the replicas in these log directories are affected.
        is_unsafe: The broker's replicas may have lost records, so they also leave the ELR.
        witness: Names more replicas for `last_known_elr`.
    """

    def change(
        topic: Topic, partition_id: int, partition: Partition
    ) -> r.PartitionChangeRecord | None:
        if node_id not in partition.isr and not (is_unsafe and node_id in partition.elr):
            return None
        if (
            directories is not None
            and partition.directories[partition.replicas.index(node_id)] not in directories
        ):
            return None
        isr_min = isr_min_of(image, settings, topic.name)
        unsafe = node_id if is_unsafe else None
        witnessed: Sequence[NodeId] = ()
        if witness is not None and partition.leader == node_id:
            witnessed = witness(topic, partition_id)
        return change_partition(
            partition,
            topic_id=topic.topic_id,
            partition_id=partition_id,
            acceptable=partial(_may_lead_without, image, partition, node_id),
            isr_min=isr_min,
            brokers=image.brokers,
            isr=without(partition.isr, (node_id,)),
            unsafe=unsafe,
            witnessed=witnessed,
        )

    return _changes_on(image, node_id, change)


def changes_with(image: MetadataImage, settings: Settings, node_id: NodeId) -> Changing:
    """Elect leaders for partitions without one, because this broker is being unfenced."""

    def change(
        topic: Topic, partition_id: int, partition: Partition
    ) -> r.PartitionChangeRecord | None:
        if partition.leader != NO_NODE:
            return None
        return change_partition(
            partition,
            topic_id=topic.topic_id,
            partition_id=partition_id,
            acceptable=partial(_may_lead_with, image, partition, node_id),
            isr_min=isr_min_of(image, settings, topic.name),
            brokers=image.brokers,
        )

    return _changes_on(image, node_id, change)


def decide_return_leadership(
    image: MetadataImage, *, unstable: Container[NodeId] = ()
) -> Deciding[r.MetadataRecord, None]:
    """Return leadership to the preferred leaders that are in sync and have no fault.

    It does not return to `unstable` brokers. One decision changes at most ELECTIONS_MAX partitions.
    """
    records: list[r.MetadataRecord] = []
    for topic in image.topics.values():
        for partition_id, partition in topic.partitions.items():
            preferred = partition.preferred_leader
            if (
                partition.leader in (preferred, NO_NODE)
                or preferred not in partition.isr
                or preferred in unstable
                or replica_fault(image, partition, preferred) is not None
            ):
                continue
            if may_lead(image, partition, preferred) and len(records) < ELECTIONS_MAX:
                records.append(
                    r.PartitionChangeRecord(
                        partition_id=partition_id, topic_id=topic.topic_id, leader=preferred
                    )
                )
        yield
    return Decision(records, None)
