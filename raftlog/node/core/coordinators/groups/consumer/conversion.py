"""Converts a running group between the classic protocol and the consumer protocol.

A classic group becomes a consumer group when the first member of the new protocol joins it, and is
classic again when the last one has left. The epoch continues from the generation. Members keep
their partitions, and the group keeps its committed offsets. The records of a conversion are
committed together.
Source: KIP-848, "Online migration"; Kafka's GroupMetadataManager.convertTo{Consumer,Classic}Group.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raftlog.base.config.node import Settings
from raftlog.base.errors import GroupIdNotFound
from raftlog.base.protocol.consumer_protocol import (
    CONSUMER_PROTOCOL_TYPE,
    encode_assignment,
    read_assignment,
    read_subscription,
)
from raftlog.node.core.coordinators.groups.classic.group import (
    ClassicGroup,
    ClassicState,
    Member,
    MemberProtocol,
)
from raftlog.node.core.coordinators.groups.classic.rebalance import Rebalance
from raftlog.node.core.coordinators.groups.classic.records import GroupKey
from raftlog.node.core.coordinators.groups.consumer import records as r
from raftlog.node.core.coordinators.groups.consumer.assignors import Place
from raftlog.node.core.coordinators.groups.consumer.group import (
    ConsumerGroup,
    ConsumerMember,
    grouped,
    places_of,
)
from raftlog.node.core.coordinators.groups.consumer.update import GroupUpdate
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise
from raftlog.node.core.metadata.image import MetadataImage

# -- from classic to consumer


def can_upgrade(group: ClassicGroup, settings: Settings) -> bool:
    """True if the classic group can become a consumer group.

    An empty group always can. For a group with members, `group.consumer.migration.policy` decides.
    """
    is_enabled = settings.group_consumer_migration_policy in ("bidirectional", "upgrade")
    is_consumers = group.protocol_type == CONSUMER_PROTOCOL_TYPE
    return group.is_empty or (
        is_enabled and is_consumers and len(group.members) <= settings.group_consumer_max_size
    )


def upgrade(group: ClassicGroup, update: GroupUpdate) -> Steps[None]:
    """Add the records that replace the classic `group` by a consumer group with its members.

    `update` must be an update of a new, empty consumer group.

    Raises GroupIdNotFound if the members' subscriptions or assignments can't be read.
    """
    update.records.append(CoordinatorRecord(GroupKey(group.group_id), None))
    if not group.members:
        return
    group_id = group.group_id
    epoch = group.generation
    taken: set[Place] = set()
    update.write(r.ConsumerGroupKey(group_id), r.ConsumerGroupValue(epoch))
    update.write(r.TargetEpochKey(group_id), r.TargetEpochValue(epoch))
    for member in group.members.values():
        protocol = group.protocol or member.protocols[0].name
        try:
            subscription = read_subscription(member.metadata(protocol))
            named = by_id(read_assignment(member.assignment), update.context.image)
        except ValueError as error:
            raise GroupIdNotFound(
                f"Cannot upgrade the classic group {group_id} to consumer group because the "
                "embedded consumer protocol is malformed."
            ) from error
        yield len(subscription.topics)
        # The leader may have assigned a partition twice: the first member keeps it.
        places = [place for place in places_of(named) if place not in taken]
        taken.update(places)
        metadata = r.MemberMetadata(
            instance_id=member.group_instance_id,
            rack_id=subscription.rack_id,
            client_id=member.client_id,
            client_host=member.client_host,
            topics=tuple(sorted(set(subscription.topics))),
            rebalance_timeout_ms=member.rebalance_timeout_ms,
            classic=r.ClassicMetadata(
                member.session_timeout_ms,
                tuple(r.ClassicProtocol(*supported) for supported in member.protocols),
            ),
        )
        yield len(places)
        owned = grouped(places)
        yield len(places)
        update.write(r.MemberMetadataKey(group_id, member.member_id), metadata)
        update.write(r.TargetMemberKey(group_id, member.member_id), r.TargetMemberValue(owned))
        assigned = {topic_id: dict.fromkeys(numbers, epoch) for topic_id, numbers in owned.items()}
        update.write(
            r.CurrentAssignmentKey(group_id, member.member_id),
            r.CurrentAssignment(epoch=epoch, previous_epoch=epoch, assigned=assigned),
        )
        update.expect_heartbeat(member.member_id, metadata)
        yield len(places)


def by_id(partitions: Mapping[str, frozenset[int]], image: MetadataImage) -> r.Partitions:
    """Return the partitions by topic id, without topics that do not exist."""
    return {
        topic.topic_id: numbers
        for name, numbers in partitions.items()
        if (topic := image.topics.get(name)) is not None
    }


# -- from consumer to classic


def can_downgrade(
    group: ConsumerGroup, settings: Settings, *, without: Collection[str] = ()
) -> bool:
    """True if the group can become a classic group once the members in `without` are gone.

    All remaining members must use the classic protocol and have an assignment protocol in common.
    `group.consumer.migration.policy` and `group.max.size` must allow it.
    """
    left = [member for member_id, member in group.members.items() if member_id not in without]
    if not left or not all(member.is_classic for member in left):
        return False
    supported = [
        {protocol.name for protocol in member.metadata.classic.protocols}
        for member in left
        if member.metadata.classic
    ]
    common = set.intersection(*supported)
    is_enabled = settings.group_consumer_migration_policy in ("bidirectional", "downgrade")
    return is_enabled and len(left) <= settings.group_max_size and bool(common)


def downgrade(
    group: ConsumerGroup, context: TurnContext, *, without: Collection[str] = ()
) -> Steps[ClassicGroup]:
    """Return a classic group of the members that are not in `without`.

    The group is stable, and each member keeps its assigned partitions.
    """
    classic = ClassicGroup(
        group.group_id,
        state=ClassicState.STABLE,
        state_timestamp_ms=context.now.wall_ms,
        generation=group.epoch,
    )
    for member_id, member in group.members.items():
        if member_id in without:
            continue
        metadata = member.metadata
        assert metadata.classic is not None
        classic.add(
            Member(
                member_id=member_id,
                group_instance_id=metadata.instance_id,
                client_id=metadata.client_id,
                client_host=metadata.client_host,
                rebalance_timeout_ms=metadata.rebalance_timeout_ms,
                session_timeout_ms=metadata.classic.session_timeout_ms,
                protocols=tuple(MemberProtocol(*one) for one in metadata.classic.protocols),
                assignment=assignment_of(member, context.image),
            ),
            CONSUMER_PROTOCOL_TYPE,
        )
        yield 1 + len(member.current.assigned)
    classic.protocol = classic.select_protocol()
    classic.subscribed_topics = classic.compute_subscribed_topics()
    return classic


def remove_members[T](
    group: ConsumerGroup, member_ids: Collection[str], reply: T, context: TurnContext
) -> Outcome[T]:
    """Remove members.

    If only members of the classic protocol are left, the group becomes classic again.
    """
    return stepwise(_remove_members(group, member_ids, reply, context))


def _remove_members[T](
    group: ConsumerGroup, member_ids: Collection[str], reply: T, context: TurnContext
) -> Steps[Outcome[T]]:
    if can_downgrade(group, context.settings, without=member_ids):
        classic = yield from downgrade(group, context, without=member_ids)
        return replace_by_classic(group, classic, reply, must_rebalance=True)
    update = GroupUpdate(group, context)
    yield from update.remove(member_ids)
    return Outcome(reply, update.records)


def replace_by_classic[T](
    group: ConsumerGroup, classic: ClassicGroup, reply: T, *, must_rebalance: bool
) -> Outcome[T]:
    """Return the outcome that deletes the consumer group and stores `classic` in its place."""
    assignments = {member.member_id: member.assignment for member in classic.members.values()}
    classic.stored = classic.to_value(assignments)
    records = [*group.tombstones(), CoordinatorRecord(GroupKey(group.group_id), classic.stored)]

    def begin(shard: Groups, context: TurnContext) -> Outcome[None]:
        """Install `classic` itself, because its record lacks the protocols that are not in use."""
        shard.groups[group.group_id] = classic
        rebalance = Rebalance(classic, context)
        rebalance.begin(must_rebalance=must_rebalance)
        return rebalance.outcome(None)

    return Outcome(reply, records, then=begin)


def assignment_of(member: ConsumerMember, image: MetadataImage) -> bytes:
    """Return a member's assignment in the classic encoding, without deleted topics."""
    assert member.metadata.classic is not None
    names = image.topic_names
    partitions = {
        name: sorted(numbers)
        for topic_id, numbers in member.current.assigned.items()
        if (name := names.get(topic_id)) is not None
    }
    # Answer in the version of the member's subscription, which is in its first two bytes.
    version = int.from_bytes(member.metadata.classic.protocols[0].metadata[:2], "big", signed=True)
    return encode_assignment(partitions, version=max(0, version))
