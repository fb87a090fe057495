"""StreamsGroupHeartbeat (KIP-1071): a member joins, stays in or leaves a streams group.

A heartbeat stores the topology and the member's metadata, bumps the group epoch after a change,
computes a new target assignment unless that is delayed, and moves the member towards its target.
The reply is sent after all these records are committed.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raftlog.base.errors import GroupIdNotFound, InvalidRequest
from raftlog.base.ids import GroupId
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.groups.members import (
    JOIN_EPOCH,
    STATIC_LEAVE_EPOCH,
    fenced,
    unreleased,
)
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord
from raftlog.node.core.coordinators.groups.streams import records as r
from raftlog.node.core.coordinators.groups.streams.descriptions import needs_description
from raftlog.node.core.coordinators.groups.streams.endpoints import endpoints_of
from raftlog.node.core.coordinators.groups.streams.group import (
    StreamsGroup,
    StreamsMember,
    TaskOffsets,
)
from raftlog.node.core.coordinators.groups.streams.records import TaskSets
from raftlog.node.core.coordinators.groups.streams.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.streams.topics import Status, StatusCode
from raftlog.node.core.coordinators.groups.streams.update import StreamsUpdate, with_new_target
from raftlog.node.core.coordinators.groups.streams.warmups import end_warm_moves
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise

TAGS_STATUS_FROM: Final = 1  # Older clients do not know MISSING_CLIENT_TAGS.
DESCRIPTIONS_FROM: Final = 1


def check_heartbeat(group_id: str, request: HeartbeatRequest) -> None:
    """Validate a request. Raises InvalidRequest, with Kafka's messages."""
    for name, text in (
        ("MemberId", request.member_id),
        ("GroupId", group_id),
        ("InstanceId", request.instance_id),
        ("RackId", request.rack_id),
    ):
        if text is not None and not text.strip():
            raise InvalidRequest(f"{name} can't be empty.")
    if request.member_epoch == JOIN_EPOCH:
        if request.rebalance_timeout_ms == -1:
            raise InvalidRequest("RebalanceTimeoutMs must be provided in first request.")
        for name in ("active", "standby", "warmup"):
            if request.owned is None or getattr(request.owned, name):
                raise InvalidRequest(f"{name.capitalize()}Tasks must be empty when (re-)joining.")
        if request.topology is None:
            raise InvalidRequest("Topology must be non-null when (re-)joining.")
    elif request.member_epoch == STATIC_LEAVE_EPOCH and request.instance_id is None:
        raise InvalidRequest("InstanceId can't be null.")
    elif request.member_epoch < STATIC_LEAVE_EPOCH:
        raise InvalidRequest(
            f"MemberEpoch is {request.member_epoch}, but must be greater than or equal to -2."
        )
    if request.member_epoch != JOIN_EPOCH and request.topology is not None:
        raise InvalidRequest("Topology can only be provided when (re-)joining.")


def streams_heartbeat(
    shard: Groups, group_id: GroupId, request: HeartbeatRequest, context: TurnContext
) -> Outcome[HeartbeatReply]:
    """Handle a heartbeat with which a member joins, stays or leaves.

    An empty classic group becomes a streams group when the first member of this protocol joins it.

    Raises GroupIdNotFound, and the errors of `_update_member` and `_reply`.
    """
    return stepwise(_heartbeat(shard, group_id, request, context))


def _heartbeat(
    shard: Groups, group_id: GroupId, request: HeartbeatRequest, context: TurnContext
) -> Steps[Outcome[HeartbeatReply]]:
    group = shard.groups.get(group_id)
    tombstones = list[CoordinatorRecord]()
    is_replaceable = group is None or (isinstance(group, ClassicGroup) and group.is_empty)
    if request.member_epoch == JOIN_EPOCH and is_replaceable:
        tombstones = [] if group is None else group.tombstones()
        group = StreamsGroup(group_id)
    elif group is None:
        raise GroupIdNotFound(f"Streams group {group_id} not found.")
    if not isinstance(group, StreamsGroup):
        raise GroupIdNotFound(f"Group {group_id} is not a streams group.")
    if request.member_epoch < JOIN_EPOCH:
        return _leave(group, request, context)

    update = StreamsUpdate(group, context)
    update.records += tombstones
    former = yield from _update_member(update, request)
    # `group` is still the committed group, and `update.group` includes this member.
    is_first_member = group.is_empty and group.epoch < update.group.epoch
    if is_first_member and update.config.initial_rebalance_delay_ms:
        group.memory.first_assignment_ms = (
            context.now.monotonic_ms + update.config.initial_rebalance_delay_ms
        )
    if update.group.epoch > update.group.target_epoch and update.assignment_delay() is None:
        return with_new_target(update, lambda later: _reply(later, request, former))
    reply = yield from _reply(update, request, former)
    memory = group.memory

    def keep_memory(shard: Groups, _: TurnContext) -> Outcome[None]:
        """Give the in-memory state to the replayed group, which may be new."""
        shard.require_type(group_id, StreamsGroup).memory = memory
        return Outcome(None)

    return Outcome(reply, update.records, then=keep_memory)


def _leave(
    group: StreamsGroup, request: HeartbeatRequest, context: TurnContext
) -> Outcome[HeartbeatReply]:
    """Let a member leave. Raises UnknownMemberId, FencedInstanceId."""
    member_id = request.member_id
    group.member(member_id, request.instance_id)
    if request.shutdown:
        group.memory.shutdown_by = group.memory.shutdown_by or member_id
    update = StreamsUpdate(group, context)
    if request.member_epoch == STATIC_LEAVE_EPOCH:
        # A static member will come back, so it keeps its tasks until its session ends.
        current = group.members[member_id].current
        left = r.CurrentAssignment(
            epoch=STATIC_LEAVE_EPOCH,
            previous_epoch=current.epoch,
            state=current.state,
            active=dict.fromkeys(current.active, 0),
            standby=current.standby,
            warmup=current.warmup,
        )
        update.write(r.CurrentAssignmentKey(group.group_id, member_id), left)
    else:
        update.remove([member_id])
    return Outcome(HeartbeatReply(member_id, request.member_epoch), update.records)


def _update_member(update: StreamsUpdate, request: HeartbeatRequest) -> Steps[StreamsMember]:
    """Add or update a member and extend its session. Return the member as it was before.

    Raises GroupMaxSizeReached, UnknownMemberId, FencedMemberEpoch, FencedInstanceId,
    UnreleasedInstanceId, InvalidRequest, StreamsInvalidTopology.
    """
    member_id = request.member_id
    memory = update.group.memory
    if request.member_epoch == JOIN_EPOCH:
        update.check_room(
            update.context.settings.group_streams_max_size, member_id, request.instance_id
        )

    has_new_topology = yield from _update_topology(update, request)
    former = _admit_member(update, request)
    metadata = _updated_metadata(former.metadata, request)
    if metadata != former.metadata or member_id not in update.group.members:
        update.write(r.MemberMetadataKey(update.group.group_id, member_id), metadata)
    has_new_inputs = _assignment_inputs(former.metadata) != _assignment_inputs(metadata)
    yield from update.bump_epoch_if_changed(has_changed=has_new_topology or has_new_inputs)
    yield from _check_tasks(update, metadata, request.owned)

    if request.task_offsets is not None or request.task_end_offsets is not None:
        known = memory.task_offsets.get(member_id, TaskOffsets())
        memory.task_offsets[member_id] = TaskOffsets(
            known.offsets if request.task_offsets is None else request.task_offsets,
            known.end_offsets if request.task_end_offsets is None else request.task_end_offsets,
        )
        end_warm_moves(update.group, member_id, update.config)
    update.bump_epoch_for_warmups(member_id)

    if request.shutdown:
        memory.shutdown_by = memory.shutdown_by or member_id
    update.expect_heartbeat(member_id)
    return former


def _update_topology(update: StreamsUpdate, request: HeartbeatRequest) -> Steps[bool]:
    """Store the topology of a joining member if it is newer. Return True if it was stored.

    A group without members accepts any topology, so that an application can be stopped, changed and
    started again. Kafka refuses both kinds of update.

    Raises InvalidRequest if the group has members and a different topology with the same epoch.
    """
    group = update.group
    topology = request.topology
    if topology is None:
        return False
    stored = group.topology
    if stored is not None:
        is_same_epoch = topology.epoch == stored.epoch
        if is_same_epoch and (yield from topology.has_same_content(stored)):
            return False
        if is_same_epoch and not group.is_empty:
            raise InvalidRequest("Topology updates are not supported yet.")
        if topology.epoch < stored.epoch and not group.is_empty:
            return False
    update.write(r.TopologyKey(group.group_id), topology)
    return True


def _admit_member(update: StreamsUpdate, request: HeartbeatRequest) -> StreamsMember:
    """Return the member as it was before this request.

    A new member is blank. One that replaces a static member has that member's tasks.
    """
    group = update.group
    member_id = request.member_id
    instance_id = request.instance_id
    if request.member_epoch != JOIN_EPOCH:
        return _require_valid_epoch(group.member(member_id, instance_id), request)
    owner_id = None if instance_id is None else group.static_members.get(instance_id)
    if instance_id is None or owner_id is None or owner_id == member_id:
        return group.members.get(member_id, StreamsMember())
    if group.members[owner_id].current.epoch != STATIC_LEAVE_EPOCH:
        raise unreleased(instance_id, member_id, owner_id)
    update.replace_static(owner_id, member_id)
    return update.group.members[member_id]


def _require_valid_epoch(member: StreamsMember, request: HeartbeatRequest) -> StreamsMember:
    """Return the member if the request has a valid epoch, or else raise FencedMemberEpoch.

    The previous epoch is also valid, because the last reply may have been lost. The member must
    then report no task outside its assignment.
    """
    epoch = request.member_epoch
    current = member.current
    if epoch == current.epoch:
        return member
    is_previous_epoch = epoch == current.previous_epoch and epoch < current.epoch
    if is_previous_epoch and (request.owned is None or _is_subset(request.owned, current)):
        return member
    raise fenced(StreamsGroup.TYPE, epoch, current.epoch)


def _is_subset(owned: TaskSets, current: r.CurrentAssignment) -> bool:
    return (
        owned.active <= current.active.keys()
        and owned.standby <= current.standby
        and owned.warmup <= current.warmup
    )


def _updated_metadata(known: r.MemberMetadata, request: HeartbeatRequest) -> r.MemberMetadata:
    """Return the member's metadata, updated with the fields that the request has.

    A member that joins without an endpoint has none.
    """
    timeout_ms = request.rebalance_timeout_ms
    keeps_endpoint = request.endpoint is None and request.member_epoch != JOIN_EPOCH
    return replace(
        known,
        instance_id=known.instance_id if request.instance_id is None else request.instance_id,
        rack_id=known.rack_id if request.rack_id is None else request.rack_id,
        client_id=request.client_id,
        client_host=request.client_host,
        rebalance_timeout_ms=known.rebalance_timeout_ms if timeout_ms == -1 else timeout_ms,
        topology_epoch=known.topology_epoch if request.topology is None else request.topology.epoch,
        process_id=known.process_id if request.process_id is None else request.process_id,
        endpoint=known.endpoint if keeps_endpoint else request.endpoint,
        client_tags=known.client_tags if request.client_tags is None else request.client_tags,
    )


def _assignment_inputs(metadata: r.MemberMetadata) -> tuple[object, ...]:
    """Return the part of a member's metadata on which the assignment depends."""
    return metadata.topology_epoch, metadata.rack_id, metadata.process_id, metadata.client_tags


def _check_tasks(
    update: StreamsUpdate, metadata: r.MemberMetadata, owned: TaskSets | None
) -> Steps[None]:
    """Raises InvalidRequest for tasks that do not exist.

    A member with an older topology may still have such tasks.
    """
    configured = update.configured
    if (
        not owned
        or configured.problem is not None
        or metadata.topology_epoch < configured.topology.epoch
    ):
        return
    invalid = []
    for task in owned.all:
        if not 0 <= task.partition < configured.task_counts.get(task.subtopology_id, 0):
            invalid.append(task)
        yield 1
    if not invalid:
        return
    subtopology_id, partition = min(invalid)
    count = configured.task_counts.get(subtopology_id)
    if count is None:
        raise InvalidRequest(f"Subtopology {subtopology_id} does not exist in the topology.")
    raise InvalidRequest(
        f"Task {partition} for subtopology {subtopology_id} is invalid. "
        f"Number of tasks for this subtopology: {count}"
    )


def _reply(
    update: StreamsUpdate, request: HeartbeatRequest, former: StreamsMember
) -> Steps[HeartbeatReply]:
    """Move the member towards its target, and return a reply with all that has changed.

    Raises FencedMemberEpoch.
    """
    member_id = request.member_id
    config = update.config
    memory = update.group.memory
    current = yield from update.reconcile(member_id, owned=request.owned)
    metadata = update.group.members[member_id].metadata
    assigned = current.assigned
    has_changed = assigned != former.current.assigned
    # After a lost response, a member reports the tasks that it owns. It may not have opened all of
    # its assigned tasks yet, so the reply repeats the assignment.
    sends_assignment = (
        request.member_epoch == JOIN_EPOCH or request.owned is not None or has_changed
    )

    has_new_endpoint = metadata.endpoint != former.metadata.endpoint
    if has_new_endpoint or (has_changed and metadata.endpoint is not None):
        memory.endpoint_epoch += 1
    endpoints = None
    if memory.endpoint_epoch != request.endpoint_epoch:
        endpoints = yield from endpoints_of(update.group, update.context.image)
    can_describe = (
        request.version >= DESCRIPTIONS_FROM
        and metadata.topology_epoch >= update.configured.topology.epoch
    )
    return HeartbeatReply(
        member_id=member_id,
        member_epoch=current.epoch,
        heartbeat_interval_ms=config.heartbeat_interval_ms,
        task_offset_interval_ms=config.task_offset_interval_ms,
        acceptable_recovery_lag=config.acceptable_recovery_lag,
        statuses=_statuses(update, metadata, version=request.version),
        tasks=assigned if sends_assignment else None,
        endpoint_epoch=memory.endpoint_epoch,
        endpoints=endpoints,
        missing_topics=update.configured.missing,
        needs_description=can_describe and needs_description(update.group, update.context.now),
    )


def _statuses(update: StreamsUpdate, metadata: r.MemberMetadata, *, version: int) -> list[Status]:
    configured = update.configured
    memory = update.group.memory
    found = list[Status]()
    epoch = configured.topology.epoch
    if metadata.topology_epoch < epoch:
        text = (
            f"The member's topology epoch {metadata.topology_epoch} is behind the group's "
            f"topology epoch {epoch}."
        )
        found.append(Status(StatusCode.STALE_TOPOLOGY, text))
    if update.group.epoch > update.group.target_epoch:
        delay = update.assignment_delay()
        if delay is not None:
            found.append(delay)
    if configured.problem is not None:
        found.append(configured.problem)
    if memory.shutdown_by is not None:
        text = (
            f"Streams group member {memory.shutdown_by} encountered a fatal error and requested a "
            "shutdown for the entire application."
        )
        found.append(Status(StatusCode.SHUTDOWN_APPLICATION, text))
    tags = {tag.key for tag in metadata.client_tags}
    missing = [tag for tag in update.config.rack_aware_assignment_tags if tag not in tags]
    if missing and version >= TAGS_STATUS_FROM:
        text = (
            "Missing required client tags for rack-aware standby assignment: "
            f"[{', '.join(missing)}]."
        )
        found.append(
            Status(
                StatusCode.MISSING_CLIENT_TAGS,
                f"{text} Configure them via 'client.tag.<tagKey>' in your Streams config.",
            )
        )
    return found
