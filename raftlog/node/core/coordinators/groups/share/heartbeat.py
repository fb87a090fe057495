"""ShareGroupHeartbeat (KIP-932): a member joins, stays in or leaves a share group."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.base.errors import FencedMemberEpoch, GroupIdNotFound, InvalidRequest
from raftlog.base.ids import GroupId
from raftlog.node.core.coordinators.groups.consumer.records import Partitions
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.groups.members import JOIN_EPOCH, LEAVE_EPOCH
from raftlog.node.core.coordinators.groups.share import records as r
from raftlog.node.core.coordinators.groups.share.decisions import ShareDecisions
from raftlog.node.core.coordinators.groups.share.group import ShareGroup, ShareMember
from raftlog.node.core.coordinators.groups.share.states import initialize, new_partitions
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise

# The heartbeat interval while partitions are being initialized, so that members get them soon.
PENDING_INTERVAL_MS: Final = 200
# The short interval ends after this time: more heartbeats do not help a slow initialization.
PENDING_MS_MAX: Final = 3000


class ShareHeartbeat(NamedTuple):
    """A ShareGroupHeartbeat request.

    A field that is None has not changed since the last heartbeat. `topics` are sorted.
    """

    member_id: str
    member_epoch: int
    rack_id: str | None = None
    topics: tuple[str, ...] | None = None
    client_id: str = ""
    client_host: str = ""


class ShareHeartbeatReply(NamedTuple):
    """The reply to a heartbeat. `assignment` is None if it has not changed."""

    member_id: str
    member_epoch: int
    heartbeat_interval_ms: int = 0
    assignment: Partitions | None = None


def check_share_heartbeat(group_id: GroupId, request: ShareHeartbeat) -> None:
    """Validate a request. Raises InvalidRequest, with Kafka's messages."""
    for name, text in (
        ("MemberId", request.member_id),
        ("GroupId", group_id),
        ("RackId", request.rack_id),
    ):
        if text is not None and not text.strip():
            raise InvalidRequest(f"{name} can't be empty.")
    if request.member_epoch == JOIN_EPOCH and not request.topics:
        raise InvalidRequest("SubscribedTopicNames must be set in first request.")
    if request.member_epoch < LEAVE_EPOCH:
        raise InvalidRequest("MemberEpoch is invalid.")


def share_heartbeat(
    shard: Groups, group_id: GroupId, request: ShareHeartbeat, context: TurnContext
) -> Outcome[ShareHeartbeatReply]:
    """Handle a heartbeat with which a member joins, stays or leaves.

    Raises GroupIdNotFound, also for a group of another type; GroupMaxSizeReached, UnknownMemberId,
    FencedMemberEpoch.
    """
    return stepwise(_heartbeat(shard, group_id, request, context))


def _heartbeat(
    shard: Groups, group_id: GroupId, request: ShareHeartbeat, context: TurnContext
) -> Steps[Outcome[ShareHeartbeatReply]]:
    former = shard.find(group_id)
    if former is None and request.member_epoch == JOIN_EPOCH:
        group = ShareGroup(group_id)
    elif isinstance(former, ShareGroup):
        group = former
    elif former is None:
        raise GroupIdNotFound(f"Share group {group_id} not found.")
    else:
        raise GroupIdNotFound(f"Group {group_id} is not a share group.")

    update = ShareDecisions(group, context)
    if request.member_epoch == LEAVE_EPOCH:
        group.member(request.member_id)
        yield from update.remove([request.member_id])
        return Outcome(ShareHeartbeatReply(request.member_id, LEAVE_EPOCH), update.records)

    reply = yield from _update_member(update, request)
    work = []
    start_offsets = yield from new_partitions(update.group, context)
    group.memory.has_all_states &= update.has_current_topics
    if start_offsets:
        states, initializing = yield from initialize(update.group, start_offsets, context)
        update.write(r.ShareStatesKey(group_id), states)
        work.append(initializing)
    since_ms = max(group.memory.initializing_since_ms.values(), default=-PENDING_MS_MAX)
    if context.now.monotonic_ms - since_ms < PENDING_MS_MAX:
        reply = reply._replace(
            heartbeat_interval_ms=min(reply.heartbeat_interval_ms, PENDING_INTERVAL_MS)
        )

    def begin(shard: Groups, context: TurnContext) -> Outcome[None]:
        """Give the in-memory state to the replayed group, because no record stores it."""
        shard.require_type(group_id, ShareGroup).memory = group.memory
        return Outcome(None)

    return Outcome(reply, update.records, then=begin if former is None else None, work=work)


def _update_member(update: ShareDecisions, request: ShareHeartbeat) -> Steps[ShareHeartbeatReply]:
    """Add or update a member, extend its session, and return the reply."""
    group = update.group
    member_id = request.member_id
    update.check_room(update.context.settings.group_share_max_size, member_id)
    is_joining = request.member_epoch == JOIN_EPOCH
    former = group.members.get(member_id, ShareMember()) if is_joining else group.member(member_id)
    if not is_joining:
        _check_epoch(former.current, request.member_epoch)
    metadata = replace(
        former.metadata,
        rack_id=former.metadata.rack_id if request.rack_id is None else request.rack_id,
        client_id=request.client_id,
        client_host=request.client_host,
        topics=former.metadata.topics if request.topics is None else request.topics,
    )
    if metadata != former.metadata or member_id not in group.members:
        update.write(r.ShareMemberKey(group.group_id, member_id), metadata)

    yield from update.bump_epoch_if_changed(has_changed=metadata.topics != former.metadata.topics)
    yield from update.update_target_assignment()
    assigned = update.assign(member_id)
    update.expect_heartbeat(member_id)

    sends_assignment = (
        is_joining or request.topics is not None or assigned.assigned != former.current.assigned
    )
    return ShareHeartbeatReply(
        member_id,
        assigned.epoch,
        update.config.heartbeat_interval_ms,
        assigned.assigned if sends_assignment else None,
    )


def _check_epoch(current: r.ShareAssignment, epoch: int) -> None:
    """Raise FencedMemberEpoch unless `epoch` is the member's current or previous epoch.

    The previous epoch is valid because the last reply may have been lost.
    """
    if epoch in (current.epoch, current.previous_epoch):
        return
    if epoch > current.epoch:
        problem = (
            f"greater member epoch ({epoch}) than the one known by the group coordinator "
            f"({current.epoch})."
        )
    else:
        known = (
            f"({current.epoch}), and it does not match the previous member epoch "
            f"({current.previous_epoch})."
        )
        problem = (
            f"smaller member epoch ({epoch}) than the one known by the group coordinator {known}"
        )
    raise FencedMemberEpoch(
        f"The share group member has a {problem} The member must abandon all its "
        "partitions and rejoin."
    )
