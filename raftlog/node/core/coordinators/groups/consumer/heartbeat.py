"""ConsumerGroupHeartbeat (KIP-848): a member joins, stays in or leaves a consumer group.

A heartbeat stores the member's metadata, bumps the group epoch if a subscription has changed,
computes a new target assignment for a new epoch unless the last one is too recent, and moves the
member towards its target. The records of all these steps are committed together, before the reply
is sent.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.errors import GroupIdNotFound, InvalidRequest, UnsupportedAssignor
from raftlog.base.ids import GroupId
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from raftlog.node.core.coordinators.groups.classic.rebalance import Rebalance
from raftlog.node.core.coordinators.groups.consumer import records as r
from raftlog.node.core.coordinators.groups.consumer.conversion import (
    can_upgrade,
    remove_members,
    upgrade,
)
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup, ConsumerMember
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.consumer.resolving import regex_work
from raftlog.node.core.coordinators.groups.consumer.update import GroupUpdate
from raftlog.node.core.coordinators.groups.group import Group, Groups
from raftlog.node.core.coordinators.groups.members import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    STATIC_LEAVE_EPOCH,
    fenced,
    unreleased,
)
from raftlog.node.core.coordinators.groups.offsets import topic_id_of
from raftlog.node.core.coordinators.shard import DelayedReply, Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise


def check_heartbeat(group_id: str, request: HeartbeatRequest, settings: Settings) -> None:
    """Validate a request. Raises InvalidRequest, UnsupportedAssignor, with Kafka's messages."""
    for name, text in (
        ("GroupId", group_id),
        ("InstanceId", request.instance_id),
        ("RackId", request.rack_id),
    ):
        if text is not None and not text.strip():
            raise InvalidRequest(f"{name} can't be empty.")
    needs_member_id = request.version >= 1 or request.member_epoch != JOIN_EPOCH
    if needs_member_id and not request.member_id.strip():
        raise InvalidRequest("MemberId can't be empty.")
    if request.member_epoch == JOIN_EPOCH:
        if request.rebalance_timeout_ms == -1:
            raise InvalidRequest("RebalanceTimeoutMs must be provided in first request.")
        if request.owned is None or request.owned:
            raise InvalidRequest("TopicPartitions must be empty when (re-)joining.")
        if request.topics is None and request.regex is None:
            raise InvalidRequest(
                "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null "
                "when (re-)joining."
            )
    elif request.member_epoch == STATIC_LEAVE_EPOCH:
        if request.instance_id is None:
            raise InvalidRequest("InstanceId can't be null.")
    elif request.member_epoch < LEAVE_EPOCH:
        raise InvalidRequest(f"MemberEpoch is invalid: {request.member_epoch}.")
    if (
        request.server_assignor is not None
        and request.server_assignor not in settings.group_consumer_assignors
    ):
        supported = ", ".join(settings.group_consumer_assignors)
        raise UnsupportedAssignor(
            f"ServerAssignor {request.server_assignor} is not supported. Supported assignors: "
            f"{supported}."
        )


def consumer_heartbeat(
    shard: Groups, group_id: GroupId, request: HeartbeatRequest, context: TurnContext
) -> Outcome[HeartbeatReply]:
    """Handle a heartbeat with which a member joins, stays or leaves.

    A classic group becomes a consumer group when the first member of this protocol joins it.

    Raises GroupIdNotFound, and the errors of `heartbeat`.
    """
    if request.member_epoch != JOIN_EPOCH:
        shard.require_type(group_id, ConsumerGroup)
    if not request.member_id:  # Members choose their ids from v1 on.
        request = replace(request, member_id=context.new_id())
    group = shard.groups.get(group_id)
    if not isinstance(group, ConsumerGroup):
        return stepwise(_create(shard, group_id, group, request, context))
    if request.member_epoch < JOIN_EPOCH:
        shard.note_partitions(group_id, request.member_id, context, None)
        return _leave(group, request, context)
    shard.note_partitions(group_id, request.member_id, context, partial(_owns, request, context))
    return stepwise(_stay(shard, group, request, context))


def _owns(request: HeartbeatRequest, context: TurnContext, place: tuple[str, int]) -> bool:
    """False if the request says that the member does not own a partition."""
    name, number = place
    return request.owned is None or number in request.owned.get(
        topic_id_of(name, context.image), ()
    )


def _stay(
    shard: Groups, group: ConsumerGroup, request: HeartbeatRequest, context: TurnContext
) -> Steps[Outcome[HeartbeatReply]]:
    update = GroupUpdate(group, context)
    reply = yield from heartbeat(update, request)
    return Outcome(
        reply, update.records, work=regex_work(update.group, request, shard.topics_version, context)
    )


def _create(
    shard: Groups,
    group_id: GroupId,
    former: Group | None,
    request: HeartbeatRequest,
    context: TurnContext,
) -> Steps[Outcome[HeartbeatReply]]:
    """Create a group with its first member, in place of a classic group if there is one."""
    update = GroupUpdate(ConsumerGroup(group_id), context)
    waiting = list[DelayedReply]()
    if former is not None:
        if not (isinstance(former, ClassicGroup) and can_upgrade(former, context.settings)):
            raise GroupIdNotFound(f"Group {group_id} is not a consumer group.")
        yield from upgrade(former, update)
    reply = yield from heartbeat(update, request)
    # Take the waiting requests from the classic group only here, when nothing can refuse the join
    # any more.
    if former is not None:
        waiting = Rebalance(former, context).interrupt()
    created = update.group

    def begin(shard: Groups, context: TurnContext) -> Outcome[None]:
        """Give the sessions to the replayed group, because no record stores them."""
        shard.require_type(group_id, ConsumerGroup).memory = created.memory
        return Outcome(None)

    work = regex_work(created, request, shard.topics_version, context)
    return Outcome(reply, update.records, waiting, then=begin, work=work)


def _leave(
    group: ConsumerGroup, request: HeartbeatRequest, context: TurnContext
) -> Outcome[HeartbeatReply]:
    """Let a member leave. Raises UnknownMemberId, FencedInstanceId."""
    member_id = request.member_id
    group.member(member_id, request.instance_id)
    reply = HeartbeatReply(member_id, request.member_epoch, 0, None)
    if request.member_epoch != STATIC_LEAVE_EPOCH:
        return remove_members(group, [member_id], reply, context)
    # A static member will come back, so it keeps its partitions until its session ends.
    current = replace(group.members[member_id].current, epoch=STATIC_LEAVE_EPOCH, revoking={})
    update = GroupUpdate(group, context)
    update.write(r.CurrentAssignmentKey(group.group_id, member_id), current)
    return Outcome(reply, update.records)


def heartbeat(update: GroupUpdate, request: HeartbeatRequest) -> Steps[HeartbeatReply]:
    """Add or update a member, extend its session, and return the reply.

    Raises GroupMaxSizeReached, UnknownMemberId, FencedMemberEpoch, FencedInstanceId,
    UnreleasedInstanceId, InvalidRegularExpression.
    """
    member_id = request.member_id
    update.check_room(
        update.context.settings.group_consumer_max_size, member_id, request.instance_id
    )
    former = yield from _admit_member(update, request)
    metadata = _updated_metadata(former.metadata, request)
    names_changed = update.set_metadata(member_id, metadata)
    regex_changed = metadata.regex != former.metadata.regex
    is_resolved = regex_changed and update.set_regex(former.metadata.regex, metadata.regex)

    # A regular expression that is not resolved yet bumps the epoch later, in `resolve`.
    yield from update.bump_epoch_if_changed(has_changed=names_changed or is_resolved)
    interval_ms = update.config.heartbeat_interval_ms
    if delay_ms := update.assignment_delay_ms:
        # The member returns when the assignment is due, and not a whole interval later.
        interval_ms = min(interval_ms, delay_ms)
    else:
        yield from update.update_target_assignment()
    current = yield from update.reconcile(
        member_id, owned=request.owned, has_changed=names_changed or regex_changed
    )
    update.expect_heartbeat(member_id, metadata)

    needs_assignment = (
        request.member_epoch == JOIN_EPOCH
        or request.is_full
        or current.assigned != former.current.assigned
    )
    unconfirmed = update.group.memory.unconfirmed
    assigned = None
    if needs_assignment or member_id in unconfirmed:
        assigned = r.partitions_of(current.assigned)
        if request.owned != assigned:
            unconfirmed.add(member_id)
        else:
            unconfirmed.discard(member_id)
            assigned = assigned if needs_assignment else None
    return HeartbeatReply(member_id, current.epoch, interval_ms, assigned)


def _admit_member(update: GroupUpdate, request: HeartbeatRequest) -> Steps[ConsumerMember]:
    """Return the member as it was before this request.

    A new member is blank. One that replaces a static member has that member's assignment.
    """
    group = update.group
    member_id = request.member_id
    instance_id = request.instance_id
    is_joining = request.member_epoch == JOIN_EPOCH
    if instance_id is None or not is_joining:
        if is_joining and member_id not in group.members:
            return ConsumerMember()
        return _require_valid_epoch(group.member(member_id, instance_id), request)

    owner_id = group.static_members.get(instance_id)
    if owner_id is None:
        return group.members.get(member_id, ConsumerMember())
    owner = group.members[owner_id]
    if not owner.is_classic and owner.current.epoch != STATIC_LEAVE_EPOCH:
        if owner_id == member_id:
            return _require_valid_epoch(owner, request)
        raise unreleased(instance_id, member_id, owner_id)
    yield from update.replace_static(owner_id, member_id)
    return update.group.members[member_id]


def _require_valid_epoch(member: ConsumerMember, request: HeartbeatRequest) -> ConsumerMember:
    """Return the member if the request has a valid epoch, or else raise FencedMemberEpoch.

    The previous epoch is also valid, because the last reply may have been lost. The member must
    then own no partition outside its assignment.
    """
    epoch = request.member_epoch
    current = member.current
    if epoch == current.epoch:
        return member
    is_retry = (
        epoch < current.epoch
        and epoch == current.previous_epoch
        and _is_subset(request.owned, current.assigned)
    )
    if is_retry:
        return member
    raise fenced(ConsumerGroup.TYPE, epoch, current.epoch)


def _is_subset(owned: r.Partitions | None, assigned: r.Owned) -> bool:
    return owned is not None and all(
        numbers <= assigned.get(topic_id, {}).keys() for topic_id, numbers in owned.items()
    )


def _updated_metadata(known: r.MemberMetadata, request: HeartbeatRequest) -> r.MemberMetadata:
    """Return the member's metadata, updated with the fields that the request has."""
    timeout_ms = request.rebalance_timeout_ms
    assignor = request.server_assignor
    return replace(
        known,
        instance_id=known.instance_id if request.instance_id is None else request.instance_id,
        rack_id=known.rack_id if request.rack_id is None else request.rack_id,
        client_id=request.client_id,
        client_host=request.client_host,
        topics=known.topics if request.topics is None else request.topics,
        regex=known.regex if request.regex is None else request.regex,
        rebalance_timeout_ms=known.rebalance_timeout_ms if timeout_ms == -1 else timeout_ms,
        server_assignor=known.server_assignor if assignor is None else assignor,
        classic=None,
    )
