"""Timeouts in a consumer group, and the requests of its members that use the classic protocol.

A classic member sees its member epoch as the generation. The reply to its heartbeat makes it rejoin
when it must revoke partitions or can get new ones. Its join is answered at once: there is no
leader, and the coordinator does not wait for other members. Its sync returns its assignment.

Source: KIP-848, "Online migration".
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    IllegalGeneration,
    InconsistentGroupProtocol,
    RebalanceInProgress,
    UnknownMemberId,
)
from raftlog.base.protocol.consumer_protocol import (
    CONSUMER_PROTOCOL_TYPE,
    ConsumerSubscription,
    read_subscription,
)
from raftlog.node.core.coordinators.groups.classic.group import NO_MEMBER_ID
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.consumer import records as r
from raftlog.node.core.coordinators.groups.consumer.conversion import (
    assignment_of,
    by_id,
    can_downgrade,
    downgrade,
    remove_members,
    replace_by_classic,
)
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup, ConsumerMember
from raftlog.node.core.coordinators.groups.consumer.update import GroupUpdate
from raftlog.node.core.coordinators.groups.members import Deadline, removal_text
from raftlog.node.core.coordinators.shard import Outcome
from raftlog.node.core.coordinators.steps import Steps, stepwise


class ConsumerDecisions(GroupUpdate):
    """One decision about a consumer group. Implements `groups.group.Decisions`."""

    def expire(self) -> Outcome[str]:
        late = self.group.late_members(self.context.now.monotonic_ms)
        if not late:
            return Outcome("")
        return remove_members(self.group, late, removal_text(late), self.context)

    def join(self, request: JoinRequest) -> Outcome[JoinReply]:
        """Handle JoinGroup.

        The group becomes a classic group if it is empty, or if this member replaces the last
        member that uses the consumer protocol.

        Raises GroupMaxSizeReached, InconsistentGroupProtocol, UnknownMemberId, FencedInstanceId.
        """
        former = self.group
        if former.is_empty:
            return Outcome(
                records=former.tombstones(),
                then=lambda shard, context: shard.join(former.group_id, request, context),
            )
        return stepwise(self._join_or_downgrade(request))

    def _join_or_downgrade(self, request: JoinRequest) -> Steps[Outcome[JoinReply]]:
        former = self.group
        reply = yield from self._join(request)
        was_mixed = any(not member.is_classic for member in former.members.values())
        if not (was_mixed and can_downgrade(self.group, self.context.settings)):
            return Outcome(reply, self.records)
        is_reconciled = all(
            member.is_reconciled(self.group.epoch) for member in self.group.members.values()
        )
        classic = yield from downgrade(self.group, self.context)
        return replace_by_classic(former, classic, reply, must_rebalance=not is_reconciled)

    def _join(self, request: JoinRequest) -> Steps[JoinReply]:
        is_unknown = request.member_id == NO_MEMBER_ID
        member_id = request.new_member_id(self.context) if is_unknown else request.member_id
        self.check_room(
            self.context.settings.group_consumer_max_size, member_id, request.group_instance_id
        )
        subscription = _read_supported_subscription(self.group, request)
        if is_unknown and request.group_instance_id is None and request.member_id_required:
            return JoinReply(error=ErrorCode.member_id_required, member_id=member_id)

        yield len(subscription.topics)
        former = yield from _admit_member(self, request, member_id)
        metadata = _updated_metadata(former.metadata, request, subscription)
        has_changed = self.set_metadata(member_id, metadata)
        if former.metadata.regex:
            self.set_regex(former.metadata.regex, None)
            has_changed = True
        yield from self.bump_epoch_if_changed(has_changed=has_changed)
        # The assignment interval does not apply, because the member would rejoin without a pause.
        yield from self.update_target_assignment()
        current = yield from self.reconcile(
            member_id, owned=by_id(subscription.owned, self.context.image), has_changed=has_changed
        )

        self.group.memory.cancel(Deadline.JOIN, member_id)
        self.group.memory.set(Deadline.SYNC, member_id, self.due_ms(request.rebalance_timeout_ms))
        self.expect_heartbeat(member_id, metadata)
        return JoinReply(
            member_id=member_id,
            generation=current.epoch,
            protocol_type=CONSUMER_PROTOCOL_TYPE,
            protocol=request.protocols[0].name,
        )

    def sync(self, request: SyncRequest) -> Outcome[SyncReply]:
        """Handle SyncGroup: return the member's current assignment.

        Raises UnknownMemberId, FencedInstanceId, IllegalGeneration, InconsistentGroupProtocol,
        RebalanceInProgress.
        """
        group = self.group
        member, classic = _classic_member(group, request.member_id, request.group_instance_id)
        _check_generation(member.current, request.generation)
        for asked, actual in (
            (request.protocol_type, CONSUMER_PROTOCOL_TYPE),
            (request.protocol, classic.protocols[0].name),
        ):
            if asked is not None and asked != actual:
                raise InconsistentGroupProtocol(
                    f"protocol {asked} is not the one of member {request.member_id}, {actual}"
                )
        # A member that is behind the group's epoch must rejoin, unless it is revoking partitions.
        # Then it needs the assignment to learn which ones it keeps.
        if (
            group.epoch > member.current.epoch
            and member.current.state is not r.MemberState.UNREVOKED
        ):
            self._expect_join(request.member_id, member.metadata)
            raise RebalanceInProgress(f"group {group.group_id} is rebalancing")
        group.memory.cancel(Deadline.SYNC, request.member_id)
        self.expect_heartbeat(request.member_id, member.metadata)
        assignment = assignment_of(member, self.context.image)
        return Outcome(
            SyncReply(
                protocol_type=request.protocol_type,
                protocol=request.protocol,
                assignment=assignment,
            )
        )

    def heartbeat(self, identity: MemberIdentity, generation: int) -> Outcome[None]:
        """Extend a classic member's session.

        Raises UnknownMemberId, FencedInstanceId, IllegalGeneration. Raises RebalanceInProgress
        after it has extended the session, to make the member rejoin.
        """
        group = self.group
        member_id = identity.member_id
        member, _ = _classic_member(group, *identity)
        current = member.current
        _check_generation(current, generation)
        self.expect_heartbeat(member_id, member.metadata)

        is_waiting = current.state is r.MemberState.UNRELEASED
        can_get_partitions = is_waiting and not _waits_for_others(group, member_id, current)
        if current.epoch < group.epoch or member.is_revoking or can_get_partitions:
            self._expect_join(member_id, member.metadata)
            raise RebalanceInProgress(f"group {group.group_id} is rebalancing")
        return Outcome(None)

    def leave(self, members: Sequence[MemberIdentity]) -> Outcome[list[ErrorCode]]:
        """Remove members of either protocol. Returns a code for each, in order."""
        group = self.group
        leaving = list[str]()
        codes = []
        for member_id, instance_id in members:
            if not member_id:
                member_id = group.static_members.get(instance_id or "", NO_MEMBER_ID)
            try:
                group.member(member_id, instance_id)
            except ApiError as error:
                codes.append(error.code)
                continue
            if member_id not in leaving:
                leaving.append(member_id)
            codes.append(ErrorCode.none)
        return remove_members(group, leaving, codes, self.context) if leaving else Outcome(codes)

    def _expect_join(self, member_id: str, metadata: r.MemberMetadata) -> None:
        self.group.memory.set_if_absent(
            Deadline.JOIN, member_id, self.due_ms(metadata.rebalance_timeout_ms)
        )


def _read_supported_subscription(
    group: ConsumerGroup, request: JoinRequest
) -> ConsumerSubscription:
    """Return the subscription of a joining member.

    Raises InconsistentGroupProtocol if it can't be read, or if the member has no protocol in common
    with all classic members.
    """
    classic = [
        member.metadata.classic
        for member in group.members.values()
        if member.metadata.classic is not None
    ]
    common = {protocol.name for protocol in request.protocols}
    for metadata in classic:
        common &= {protocol.name for protocol in metadata.protocols}
    is_supported = bool(common)
    if request.protocol_type != CONSUMER_PROTOCOL_TYPE or not is_supported:
        raise InconsistentGroupProtocol(
            f"Member {request.member_id}'s protocols are not supported."
        )
    try:
        return read_subscription(request.protocols[0].metadata)
    except ValueError as error:
        raise InconsistentGroupProtocol(str(error)) from error


def _admit_member(
    update: GroupUpdate, request: JoinRequest, member_id: str
) -> Steps[ConsumerMember]:
    """Return the member as it was before this request, or a blank member if it is new.

    A restarted static member replaces its old member id.
    """
    group = update.group
    instance_id = request.group_instance_id
    if instance_id is None:
        return group.members.get(member_id, ConsumerMember())
    if request.member_id != NO_MEMBER_ID:
        return group.member(member_id, instance_id)
    if instance_id not in group.static_members:
        return ConsumerMember()
    yield from update.replace_static(group.static_members[instance_id], member_id)
    return update.group.members[member_id]


def _updated_metadata(
    known: r.MemberMetadata, request: JoinRequest, subscription: ConsumerSubscription
) -> r.MemberMetadata:
    protocols = tuple(
        r.ClassicProtocol(protocol.name, protocol.metadata) for protocol in request.protocols
    )
    instance_id = request.group_instance_id
    return replace(
        known,
        instance_id=known.instance_id if instance_id is None else instance_id,
        rack_id=known.rack_id if subscription.rack_id is None else subscription.rack_id,
        client_id=request.client_id,
        client_host=request.client_host,
        topics=tuple(sorted(set(subscription.topics))),
        regex=None,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        classic=r.ClassicMetadata(request.session_timeout_ms, protocols),
    )


def _waits_for_others(group: ConsumerGroup, member_id: str, current: r.CurrentAssignment) -> bool:
    """True if other members still own any partition of its target."""
    return any(
        group.owners.get((topic_id.int, number), member_id) != member_id
        for topic_id, numbers in group.targets.get(member_id, {}).items()
        for number in numbers - current.assigned.get(topic_id, {}).keys()
    )


def _classic_member(
    group: ConsumerGroup, member_id: str, instance_id: str | None
) -> tuple[ConsumerMember, r.ClassicMetadata]:
    """Return a member and its classic metadata.

    Raises UnknownMemberId, also for a member of the consumer protocol, and FencedInstanceId.
    """
    member = group.member(member_id, instance_id)
    if member.metadata.classic is None:
        raise UnknownMemberId(f"Member {member_id} does not use the classic protocol.")
    return member, member.metadata.classic


def _check_generation(current: r.CurrentAssignment, generation: int) -> None:
    if generation != current.epoch:
        raise IllegalGeneration(f"generation {generation} is not the current one, {current.epoch}")
