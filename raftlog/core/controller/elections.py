"""Changes the leader and the ISR of partitions: of one partition, or of all partitions of a broker
that starts or stops.

Leaders come from the ISR. If none of its members can lead, recovery.py chooses among the other
replicas. A change that brings the last new replica of a reassignment into the ISR also completes
the reassignment.

With eligible leader replicas (KIP-966) the ISR can become empty. Replicas that leave it while it
has fewer than `min.insync.replicas` members stay eligible: the leader commits nothing until there
are enough again, so they have all committed records. A broker that was not stopped cleanly may have
lost records, so its replicas are in neither set. If they leave them while there is no leader, they
are kept in `last_known_elr`, after the last leader.

Without them, the last member stays in the ISR even if it can't lead.
Source: Kafka's PartitionChangeBuilder and ReplicationControlManager; KIP-455, KIP-460, KIP-704,
KIP-841, KIP-858, KIP-966.
"""

from __future__ import annotations

import enum
import uuid
from collections.abc import Callable, Container, Generator, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec

from raftlog.config.node import Settings
from raftlog.core.controller.assignments import Assignment, assignment_of, completed, without
from raftlog.core.decision import ITEMS_PER_STEP, Deciding, Decision
from raftlog.core.metadata import records as r
from raftlog.core.metadata.entities import Broker, separate_copies
from raftlog.core.metadata.features import ELR_FEATURE, MIN_ISR_CONFIG
from raftlog.core.metadata.image import MetadataImage, Partition, Topic
from raftlog.ids import DIRECTORY_UNASSIGNED, NO_NODE, NodeId, TopicId

UNCLEAN_CONFIG: Final = "unclean.leader.election.enable"
ELECTIONS_MAX: Final = 1000  # Per decision. More elections in one go would delay everything else.
# Partitions that are searched for the replicas of a broker. They take 0.2 ms.
LOOKS_PER_STEP: Final = 2000

# Returns more replicas of a partition that are known to have had all committed records, although
# the metadata no longer says so.
Witness: TypeAlias = Callable[[Topic, int], Sequence[NodeId]]
# Yields after each small step, and returns the records.
Changing: TypeAlias = Generator[None, None, list[r.PartitionChangeRecord]]


class Election(enum.Enum):
    """ONLINE keeps the leader if possible, PREFERRED prefers the first replica, UNCLEAN allows
    leaders from outside the ISR.
    """

    ONLINE = "online"
    PREFERRED = "preferred"
    UNCLEAN = "unclean"


def isr_min_of(image: MetadataImage, settings: Settings, topic: str) -> int | None:
    """Return a topic's `min.insync.replicas`, or None if the cluster has no eligible leader
    replicas.
    """
    if not image.features.get(ELR_FEATURE):
        return None
    text = image.topic_configs(topic).get(MIN_ISR_CONFIG) or image.broker_configs(
        settings.node_id
    ).get(MIN_ISR_CONFIG)
    return settings.min_insync_replicas if text is None else int(text)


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
) -> r.PartitionChangeRecord | None:
    """Return the record that changes the partition, or None if nothing changes.

    It elects a leader if one is available.

    `isr`, `recovery_state` and `assignment` are None if they stay as they are. With an empty `isr`
    and no `isr_min`, the ISR stays as it is but none of its members can lead. `acceptable` says
    whether a broker can lead, `directory` where a new replica goes. The replica of the broker
    `unsafe` may have lost records. `witnessed` replicas had all committed records, too. With
    `isr_min` members, or with all replicas, the ISR needs no eligible leader replicas. It is None
    if the cluster has none. `brokers` tell which members share a machine.
    """
    target_isr = partition.isr if isr is None else tuple(isr)
    if isr_min is None and isr is None and not partition.isr:
        target_isr = partition.elr  # From when the cluster had eligible leader replicas.
    target = assignment or assignment_of(partition)
    target, target_isr = completed(target, target_isr) or (target, target_isr)
    elr = (
        ()
        if isr_min is None
        else _eligible(partition, target, target_isr, brokers, isr_min=isr_min, unsafe=unsafe)
    )
    leader, unclean = _elect(partition, target.replicas, target_isr or elr, acceptable, election)
    if leader in elr:
        target_isr = (leader,)
        elr = without(elr, (leader,))
    leader_change = r.NO_LEADER_CHANGE if leader == partition.leader else leader
    new_isr: tuple[NodeId, ...] | None = None
    new_state = -1
    if unclean and leader != partition.leader:
        new_isr = (leader,)
        elr = ()
        if partition.recovery_state != r.RECOVERING:
            new_state = r.RECOVERING
    elif (target_isr or isr_min is not None) and target_isr != partition.isr:
        new_isr = target_isr
    if recovery_state is not None and recovery_state != partition.recovery_state and new_state < 0:
        new_state = recovery_state
    if leader_change == r.NO_LEADER_CHANGE and not set(partition.replicas) <= set(target.replicas):
        leader_change = leader  # A replica is removed. The new leader epoch fences its fetches.
    last_known: tuple[NodeId, ...] = ()
    if leader == NO_NODE:
        last_known = (
            partition.last_known_elr
            if isr_min is None
            else _last_known(partition, unsafe=unsafe, witnessed=witnessed)
        )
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
    """Return the replicas outside the ISR that have all committed records.

    The leader compares with the same minimum.

    It counts a replica that moves within its machine once. But a member that names no machine may
    lead with a release that counts both.
    """
    counts_machines = bool(target.adding) and all(
        node_id in brokers and isinstance(brokers[node_id].machine, str) for node_id in isr
    )
    if (
        separate_copies(isr, adding=target.adding, brokers=brokers) if counts_machines else len(isr)
    ) >= min(isr_min, len(target.replicas) - len(target.adding)):
        return ()
    left = {*partition.elr, *partition.isr} - {*isr, unsafe}
    return tuple(node_id for node_id in target.replicas if node_id in left)


def _last_known(
    partition: Partition, *, unsafe: NodeId | None, witnessed: Sequence[NodeId]
) -> tuple[NodeId, ...]:
    """Return the replicas that had all committed records, unless they lost them in a crash.

    The partition has no leader after this change.

    While it has one, the list stays empty: Kafka and earlier releases would keep it through later
    commits, and then elect from it.
    """
    found = (
        [*partition.last_known_elr]
        if partition.leader == NO_NODE
        else [partition.leader, *witnessed]
    )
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
    """Return the new leader (NO_NODE if no replica can lead), and whether the election is unclean."""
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
    """True if the topic allows unclean elections, by its own config or else by the settings of this
    node.
    """
    text = image.topic_configs(topic).get(UNCLEAN_CONFIG) or image.broker_configs(
        settings.node_id
    ).get(UNCLEAN_CONFIG)
    return settings.unclean_leader_election_enable if text is None else text.lower() == "true"


def may_lead(image: MetadataImage, partition: Partition, node_id: NodeId) -> bool:
    """Return whether a broker is unfenced, is not shutting down, and has the directory of the
    replica online.
    """
    broker = image.brokers.get(node_id)
    return broker is not None and broker.active and _directory_online(image, partition, node_id)


def _may_lead_without(
    image: MetadataImage, partition: Partition, leaving: NodeId, node_id: NodeId
) -> bool:
    return node_id != leaving and may_lead(image, partition, node_id)


def _may_lead_with(
    image: MetadataImage, partition: Partition, coming: NodeId, node_id: NodeId
) -> bool:
    """Like `may_lead`, but treat the broker `coming` as unfenced: its record precedes those of the
    elections.
    """
    if node_id == coming:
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

    It also yields while it finds none.
    """
    records: list[r.PartitionChangeRecord] = []
    looks = 0
    for topic in image.topics.values() if image.load(node_id).replicas else ():
        looks += len(topic.partitions)
        for partition_id, partition in [
            item for item in topic.partitions.items() if node_id in item[1].replicas
        ]:
            record = change(topic, partition_id, partition)
            if record is not None:
                records.append(record)
                if len(records) % ITEMS_PER_STEP == 0:
                    yield
        if looks >= LOOKS_PER_STEP:
            looks = 0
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

    Without eligible leader replicas, it stays the last member of an ISR.

    With `directories`, only replicas in these directories are affected. `is_unsafe` says that its
    replicas may have lost records.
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
        is_leader = partition.leader == node_id
        if witness is not None and is_leader and not _may_commit(partition, isr_min, unsafe):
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


def _may_commit(partition: Partition, isr_min: int | None, restarted: NodeId | None) -> bool:
    """True if the replicas that may still be running are enough to commit without the others.

    A silent broker may only be cut off from the controller, and still learn that its ISR has
    shrunk. Then the replicas that left the ISR earlier prove nothing.
    """
    running = {*partition.isr, *partition.elr} - {restarted}
    return len(running) >= min(isr_min or 1, len(partition.replicas) - len(partition.adding))


def changes_of_resignation(image: MetadataImage, settings: Settings, node_id: NodeId) -> Changing:
    """Take a broker that stays unfenced out of each ISR that has another member to lead."""

    def change(
        topic: Topic, partition_id: int, partition: Partition
    ) -> r.PartitionChangeRecord | None:
        acceptable = partial(_may_lead_without, image, partition, node_id)
        if node_id not in partition.isr or not any(map(acceptable, partition.isr)):
            return None
        record = change_partition(
            partition,
            topic_id=topic.topic_id,
            partition_id=partition_id,
            acceptable=acceptable,
            isr_min=isr_min_of(image, settings, topic.name),
            brokers=image.brokers,
            isr=without(partition.isr, (node_id,)),
        )
        if record is None or record.leader != r.NO_LEADER_CHANGE:
            return record
        # In a new leader epoch, the leader forgets that this follower had caught up. Otherwise it
        # would wait for the follower, and take it back into the ISR.
        return msgspec.structs.replace(record, leader=partition.leader)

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
    """Return leadership to the preferred leaders that are in sync, but not to `unstable` brokers.

    At most ELECTIONS_MAX partitions.
    """
    records: list[r.MetadataRecord] = []
    for topic in image.topics.values():
        for partition_id, partition in topic.partitions.items():
            preferred = partition.preferred_leader
            if (
                partition.leader in (preferred, NO_NODE)
                or preferred not in partition.isr
                or preferred in unstable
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
