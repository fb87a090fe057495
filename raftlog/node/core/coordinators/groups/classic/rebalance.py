"""Decisions about a classic group: members join, sync, send heartbeats, leave, or miss a deadline.

A rebalance has two phases:

1. Members send JoinGroup until all have joined or the rebalance timeout ends. All replies are then
   sent together, and they begin a new generation.
2. The leader sends every member's assignment in its SyncGroup. The members get their assignments
   only after the group's record is committed. So a new coordinator knows every assignment that a
   member may be using.

Source: KIP-62, KIP-134, KIP-345, KIP-394, KIP-814 (a static leader skips the assignment).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InconsistentGroupProtocol,
    InvalidSessionTimeout,
    RebalanceInProgress,
)
from raftlog.node.core.coordinators.groups.classic.group import (
    NO_MEMBER_ID,
    NO_TOPICS,
    ClassicGroup,
    ClassicState,
    InitialDelay,
    Member,
)
from raftlog.node.core.coordinators.groups.classic.records import GroupKey, GroupValue
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinedMember,
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord
from raftlog.node.core.coordinators.shard import (
    LATER,
    DelayedReply,
    Later,
    Outcome,
    TurnContext,
)

# A new member sends no heartbeats while its join waits, so only this limit removes one that has
# died.
NEW_MEMBER_JOIN_TIMEOUT_MS: Final = 300_000


def check_join(request: JoinRequest, settings: Settings) -> None:
    """Raise InvalidSessionTimeout if the session timeout is outside the allowed range."""
    low = settings.group_min_session_timeout_ms
    high = settings.group_max_session_timeout_ms
    if not low <= request.session_timeout_ms <= high:
        raise InvalidSessionTimeout(
            f"session timeout {request.session_timeout_ms} ms is not within {low} to {high} ms"
        )


class Rebalance:
    """One decision about a classic group. Implements `groups.group.Decisions`.

    It changes the group in memory at once. The assignments and the STABLE state take effect only
    when the record in `value` is committed.
    """

    def __init__(self, group: ClassicGroup, context: TurnContext) -> None:
        self.group = group
        self.context = context
        self.now_ms = context.now.monotonic_ms
        self.value: GroupValue | None = None  # The group's next record.
        self.answers: list[DelayedReply] = []

    def outcome[Reply](self, reply: Reply | Later = LATER) -> Outcome[Reply]:
        records: Sequence[CoordinatorRecord] = ()
        if self.value is not None:
            records = (CoordinatorRecord(GroupKey(self.group.group_id), self.value),)
        return Outcome(reply, records, self.answers)

    # -- join

    def join(self, request: JoinRequest) -> Outcome[JoinReply]:
        """Handle JoinGroup. The reply is sent at once, or when the generation is complete.

        Raises InconsistentGroupProtocol, UnknownMemberId, FencedInstanceId.
        """
        group = self.group
        if not self._has_room(request.member_id):
            group.remove(request.member_id)
            self._reply(JoinReply(error=ErrorCode.group_max_size_reached))
            self._complete_join_if_ready()
        elif not group.supports(
            request.protocol_type, (protocol.name for protocol in request.protocols)
        ):
            raise InconsistentGroupProtocol(
                f"group {group.group_id} has no protocol in common with this member"
            )
        elif request.member_id == NO_MEMBER_ID:
            self._join_new(request)
        elif request.member_id in group.pending_joins and request.group_instance_id is None:
            self._add_member(request, request.member_id)
        else:
            member = group.validate_member(request.member_id, request.group_instance_id)
            self._rejoin(request, member)
        return self.outcome()

    def _has_room(self, member_id: str) -> bool:
        """True if `group.max.size` allows this member to join.

        During the join phase, only members that have already joined count. So a group that is too
        large refuses the last members that rejoin.
        """
        group = self.group
        size_max = self.context.settings.group_max_size
        if group.state is ClassicState.EMPTY or len(group.members) < size_max:
            return True
        member = group.members.get(member_id)
        if group.state is ClassicState.PREPARING_REBALANCE:
            joined_count = sum(member.join_ticket is not None for member in group.members.values())
            has_joined = member is not None and member.join_ticket is not None
            return has_joined or joined_count < size_max
        return member is not None

    def _join_new(self, request: JoinRequest) -> None:
        group = self.group
        instance_id = request.group_instance_id
        member_id = request.new_member_id(self.context)
        if instance_id is not None and instance_id in group.static_members:
            former = group.members[group.static_members[instance_id]]
            self._replace_static_member(request, former, member_id)
        elif instance_id is None and request.member_id_required:
            group.pending_joins[member_id] = self.now_ms + request.session_timeout_ms
            self._reply(JoinReply(error=ErrorCode.member_id_required, member_id=member_id))
        else:
            self._add_member(request, member_id)

    def _rejoin(self, request: JoinRequest, member: Member) -> None:
        group = self.group
        is_changed = member.protocols != request.protocols
        is_leader = group.leader == member.member_id
        # The leader of a stable group rejoins to force a rebalance: it saw a change that no
        # subscription shows.
        if (
            group.state is ClassicState.PREPARING_REBALANCE
            or is_changed
            or (group.state is ClassicState.STABLE and is_leader)
        ):
            self._update_member(member, request)
            self._rebalance_or_complete_join()
        else:
            # The reply may have been lost: send the current generation again.
            must_assign = is_leader and group.state is ClassicState.COMPLETING_REBALANCE
            self._reply(self._join_reply(member, with_members=must_assign))

    def _add_member(self, request: JoinRequest, member_id: str) -> None:
        group = self.group
        member = Member(
            member_id=member_id,
            group_instance_id=request.group_instance_id,
            client_id=request.client_id,
            client_host=request.client_host,
            rebalance_timeout_ms=request.rebalance_timeout_ms,
            session_timeout_ms=request.session_timeout_ms,
            protocols=request.protocols,
            join_ticket=self.context.ticket,
            is_new=True,
            session_deadline_ms=self.now_ms + NEW_MEMBER_JOIN_TIMEOUT_MS,
        )
        group.new_member_added = group.initial_delay is not None
        group.add(member, request.protocol_type)
        self._rebalance_or_complete_join()

    def _update_member(self, member: Member, request: JoinRequest) -> None:
        self._set_preferences(member, request)
        # An earlier join of this member may still be waiting, although its client has given up on
        # it.
        self._answer_join(
            member, JoinReply(error=ErrorCode.rebalance_in_progress, member_id=member.member_id)
        )
        member.join_ticket = self.context.ticket

    def _set_preferences(self, member: Member, request: JoinRequest) -> None:
        self.group.set_protocols(member, request.protocols)
        member.rebalance_timeout_ms = request.rebalance_timeout_ms
        member.session_timeout_ms = request.session_timeout_ms

    def _replace_static_member(self, request: JoinRequest, member: Member, member_id: str) -> None:
        """Let a restarted static member take over the place and assignment of its old process."""
        group = self.group
        # Fence the requests of the old process that are still waiting.
        self._answer_join(
            member, JoinReply(error=ErrorCode.fenced_instance_id, member_id=member.member_id)
        )
        self._answer_sync(member, SyncReply(error=ErrorCode.fenced_instance_id))
        self._set_preferences(member, request)
        member.expect_heartbeat(self.context.now)
        if group.state is ClassicState.STABLE and group.select_protocol() == group.protocol:
            self._write_static_member(request, member, member_id)
            return
        group.rename(member, member_id)
        member.join_ticket = self.context.ticket
        # Rebalance even if one is completing, because its leader may assign partitions to the old
        # member id.
        self._rebalance_or_complete_join()

    def _write_static_member(self, request: JoinRequest, member: Member, member_id: str) -> None:
        """Record the new member id of a static member, without a rebalance.

        The old process remains the member until the record is committed.
        """
        group = self.group
        value = group.to_value(
            {other.member_id: other.assignment for other in group.members.values()}
        )
        members = tuple(
            replace(stored, member_id=member_id) if stored.member_id == member.member_id else stored
            for stored in value.members
        )
        is_leader = group.leader == member.member_id
        self.value = replace(
            value, members=members, leader=member_id if is_leader else group.leader
        )
        reply = replace(self._join_reply(member, with_members=False), member_id=member_id)
        if is_leader and request.can_skip_assignment:
            joined = tuple(
                JoinedMember(stored.member_id, stored.group_instance_id, stored.subscription)
                for stored in members
            )
            reply = replace(reply, leader=member_id, skip_assignment=True, members=joined)
        # An older client would compute an assignment if it were named as the leader, so its reply
        # names the former leader.
        self._reply(reply)

    # -- rebalance

    def _rebalance_or_complete_join(self) -> None:
        if self.group.state is ClassicState.PREPARING_REBALANCE:
            self._complete_join_if_ready()
        else:
            self.prepare_rebalance()

    def prepare_rebalance(self) -> None:
        """Begin the join phase, in which all members must join again."""
        group = self.group
        for member in group.members.values():
            member.must_sync = False
            self._answer_sync(member, SyncReply(error=ErrorCode.rebalance_in_progress))
        group.sync_deadline_ms = None
        is_initial = group.state is ClassicState.EMPTY
        group.transition(ClassicState.PREPARING_REBALANCE, self.context.now)
        if is_initial:
            delay_ms = self.context.settings.group_initial_rebalance_delay_ms
            group.initial_delay = InitialDelay(
                delay_ms, max(group.rebalance_timeout_ms - delay_ms, 0)
            )
            group.join_deadline_ms = self.now_ms + delay_ms
        elif group.all_joined:
            self._complete_join()
        else:
            group.join_deadline_ms = self.now_ms + group.rebalance_timeout_ms

    def _complete_join_if_ready(self) -> None:
        """Complete the join phase if all members have joined and the initial delay is over."""
        group = self.group
        if (
            group.state is ClassicState.PREPARING_REBALANCE
            and group.initial_delay is None
            and group.all_joined
        ):
            self._complete_join()

    def _end_initial_delay(self, delay: InitialDelay) -> None:
        """Extend the delay if new members joined during it, up to the rebalance timeout."""
        group = self.group
        if not (group.new_member_added and delay.remaining_ms):
            self._complete_join()
            return
        group.new_member_added = False
        step_ms = min(self.context.settings.group_initial_rebalance_delay_ms, delay.remaining_ms)
        group.initial_delay = InitialDelay(step_ms, max(delay.remaining_ms - delay.step_ms, 0))
        group.join_deadline_ms = self.now_ms + step_ms

    def _complete_join(self) -> None:
        """Begin the next generation, and remove the dynamic members that have not rejoined.

        Static members stay in the group, because they may still come back.
        """
        group = self.group
        group.join_deadline_ms = group.initial_delay = None
        absent = [
            member
            for member in group.members.values()
            if member.join_ticket is None and member.group_instance_id is None
        ]
        for member in absent:
            group.remove(member.member_id)
        if not group.elect_joined_leader() and group.members:
            # Only static members are left, and none of them has rejoined. Wait again.
            group.join_deadline_ms = self.now_ms + group.rebalance_timeout_ms
            return

        group.generation += 1
        group.replaced_topics = NO_TOPICS
        if group.members:
            group.protocol = group.select_protocol()
            group.transition(ClassicState.COMPLETING_REBALANCE, self.context.now)
            group.sync_deadline_ms = self.now_ms + group.rebalance_timeout_ms
            for member in group.members.values():
                member.must_sync = True
                member.is_new = False
                self._answer_join(
                    member, self._join_reply(member, with_members=member.member_id == group.leader)
                )
                member.expect_heartbeat(self.context.now)
        else:
            group.protocol = None
            group.transition(ClassicState.EMPTY, self.context.now)
            self.value = group.to_value({})
        group.subscribed_topics = group.compute_subscribed_topics()

    def _join_reply(self, member: Member, *, with_members: bool) -> JoinReply:
        group = self.group
        others = group.members.values() if with_members else ()
        return JoinReply(
            member_id=member.member_id,
            generation=group.generation,
            protocol_type=group.protocol_type,
            protocol=group.protocol,
            leader=group.leader or NO_MEMBER_ID,
            members=tuple(
                JoinedMember(
                    other.member_id, other.group_instance_id, other.metadata(group.protocol)
                )
                for other in others
            ),
        )

    # -- sync

    def sync(self, request: SyncRequest) -> Outcome[SyncReply]:
        """Handle SyncGroup: a member asks for its assignment, and the leader sends all of them.

        The replies are sent when the assignments are committed.

        Raises UnknownMemberId, FencedInstanceId, IllegalGeneration, InconsistentGroupProtocol,
        RebalanceInProgress.
        """
        group = self.group
        member = group.validate_member(request.member_id, request.group_instance_id)
        group.validate_generation(request.generation)
        for asked, actual in (
            (request.protocol_type, group.protocol_type),
            (request.protocol, group.protocol),
        ):
            if asked is not None and actual is not None and asked != actual:
                raise InconsistentGroupProtocol(f"protocol {asked} is not the group's, {actual}")
        if group.state is ClassicState.PREPARING_REBALANCE:
            raise RebalanceInProgress(f"group {group.group_id} is rebalancing")

        member.must_sync = False
        if group.state is ClassicState.STABLE:
            self._reply(self._sync_reply(member.assignment))
            return self.outcome()
        # An earlier sync of this member may still be waiting, although its client has given up on
        # it.
        self._answer_sync(member, SyncReply(error=ErrorCode.rebalance_in_progress))
        member.sync_ticket = self.context.ticket
        if member.member_id == group.leader:
            self.value = group.to_value(request.assignments)
            for other in group.members.values():
                self._answer_sync(
                    other, self._sync_reply(request.assignments.get(other.member_id, b""))
                )
        return self.outcome()

    def _sync_reply(self, assignment: bytes) -> SyncReply:
        return SyncReply(
            protocol_type=self.group.protocol_type,
            protocol=self.group.protocol,
            assignment=assignment,
        )

    # -- heartbeat and leave

    def heartbeat(self, identity: MemberIdentity, generation: int) -> Outcome[None]:
        """Extend a member's session.

        Raises UnknownMemberId, FencedInstanceId, IllegalGeneration. Raises RebalanceInProgress
        after it has extended the session, to make the member rejoin.
        """
        member = self.group.validate_member(*identity)
        self.group.validate_generation(generation)
        member.expect_heartbeat(self.context.now)
        if self.group.state is ClassicState.PREPARING_REBALANCE:
            raise RebalanceInProgress(f"group {self.group.group_id} is rebalancing")
        return self.outcome(None)

    def leave(self, members: Sequence[MemberIdentity]) -> Outcome[list[ErrorCode]]:
        """Members leave, or an administrator removes them. Returns a code for each, in order."""
        codes = [self._leave_one(leaving) for leaving in members]
        if ErrorCode.none in codes:
            self._members_left()
        return self.outcome(codes)

    def _leave_one(self, leaving: MemberIdentity) -> ErrorCode:
        group = self.group
        member_id = leaving.member_id
        if member_id == NO_MEMBER_ID:
            member_id = group.static_members.get(leaving.group_instance_id or "", NO_MEMBER_ID)
        elif member_id in group.pending_joins:
            group.remove(member_id)
            return ErrorCode.none
        try:
            self._drop_member(group.validate_member(member_id, leaving.group_instance_id))
        except ApiError as error:
            return error.code
        return ErrorCode.none

    def _drop_member(self, member: Member) -> None:
        """Remove a member. If its client is still alive, the reply makes it join again."""
        self._answer_join(member, JoinReply(error=ErrorCode.unknown_member_id))
        self._answer_sync(member, SyncReply(error=ErrorCode.unknown_member_id))
        self.group.remove(member.member_id)

    def _members_left(self) -> None:
        if self.group.state in (ClassicState.STABLE, ClassicState.COMPLETING_REBALANCE):
            self.prepare_rebalance()
        else:
            self._complete_join_if_ready()

    # -- time

    def expire(self) -> Outcome[str]:
        """Act on the deadlines of pending joins, of sessions, and of the two rebalance phases."""
        group = self.group
        if group.must_drop_positions:
            self.prepare_rebalance()
        self._expire_pending_joins()
        self._expire_sessions()
        if self._is_due(group.join_deadline_ms):
            if group.initial_delay is not None:
                self._end_initial_delay(group.initial_delay)
            else:
                self._complete_join()
        if self._is_due(group.sync_deadline_ms):
            self._expire_sync()
        return self.outcome("")

    def _expire_pending_joins(self) -> None:
        """Forget the member ids that were handed out, but not used to join in time."""
        late_ids = [
            member_id
            for member_id, deadline_ms in self.group.pending_joins.items()
            if deadline_ms <= self.now_ms
        ]
        for member_id in late_ids:
            self.group.remove(member_id)
            self._complete_join_if_ready()

    def _expire_sessions(self) -> None:
        """Remove the members that have sent no heartbeat within their session timeout."""
        group = self.group
        late = [
            member for member in group.members.values() if self._is_due(member.session_deadline_ms)
        ]
        for member in late:
            # Check again. Removing an earlier member may have completed the join phase, which
            # removes members and begins new sessions.
            if member.member_id not in group.members:
                continue
            if not self._is_due(member.session_deadline_ms):
                continue
            if member.is_waiting:
                member.session_deadline_ms = None  # The reply begins a new session.
                continue
            self._drop_member(member)
            self._members_left()

    def _expire_sync(self) -> None:
        """Remove the members that have not asked for their assignment in time."""
        self.group.sync_deadline_ms = None
        late = [member for member in self.group.members.values() if member.must_sync]
        for member in late:
            self._drop_member(member)
        if late:
            self._members_left()

    def _is_due(self, deadline_ms: int | None) -> bool:
        return deadline_ms is not None and deadline_ms <= self.now_ms

    # -- loading and converting a group

    def begin(self, *, must_rebalance: bool = False) -> None:
        """Start new sessions, after the group was loaded or converted from a consumer group."""
        group = self.group
        for member in group.members.values():
            member.expect_heartbeat(self.context.now)
        is_too_large = len(group.members) > self.context.settings.group_max_size
        if group.members and (must_rebalance or is_too_large):
            self.prepare_rebalance()

    def interrupt(self) -> list[DelayedReply]:
        """Return the replies that make all waiting members rejoin.

        This is for a group that is being converted to a consumer group.
        """
        for member in self.group.members.values():
            self._answer_join(
                member, JoinReply(error=ErrorCode.rebalance_in_progress, member_id=member.member_id)
            )
            self._answer_sync(member, SyncReply(error=ErrorCode.rebalance_in_progress))
        return self.answers

    # -- replies

    def _reply(self, reply: JoinReply | SyncReply) -> None:
        self.answers.append(DelayedReply(self.context.ticket, reply))

    def _answer_join(self, member: Member, reply: JoinReply) -> None:
        if member.join_ticket is not None:
            self.answers.append(DelayedReply(member.join_ticket, reply))
            member.join_ticket = None

    def _answer_sync(self, member: Member, reply: SyncReply) -> None:
        """Answer a waiting sync, and start a new session: the old one may have ended meanwhile."""
        if member.sync_ticket is not None:
            self.answers.append(DelayedReply(member.sync_ticket, reply))
            member.sync_ticket = None
            member.expect_heartbeat(self.context.now)
