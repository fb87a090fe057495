"""A classic group: its members, its state, and the requests that wait for a reply.

The rules of rebalancing are in `rebalance.py`.

One record stores the group as of its last assignment. Everything else, such as a rebalance in
progress, exists only in memory and is lost when the coordinator changes. Deadlines are in ms on the
monotonic clock.

Source: KIP-62 (rebalance timeout), KIP-134 (initial delay), KIP-345 (static members), KIP-394
(member id required).
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import ClassVar, Final, NamedTuple

from msgspec import Struct, field

from raftlog.base.errors import (
    FencedInstanceId,
    IllegalGeneration,
    RebalanceInProgress,
    UnknownMemberId,
)
from raftlog.base.ids import TopicName
from raftlog.base.protocol.consumer_protocol import (
    CONSUMER_PROTOCOL_TYPE,
    read_assignment,
    read_subscribed_topics,
    read_subscription,
)
from raftlog.node.core.coordinators.groups.classic.records import (
    CLASSIC_RECORDS,
    GroupKey,
    GroupValue,
    MemberValue,
)
from raftlog.node.core.coordinators.groups.offsets import CommitRequest
from raftlog.node.core.coordinators.groups.records import (
    NO_TIMESTAMP_MS,
    CoordinatorRecord,
    RecordKind,
)
from raftlog.node.core.coordinators.shard import Instant, Ticket, TurnContext
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage

NO_MEMBER_ID: Final = ""
NO_GENERATION: Final = -1
# All empty groups share this object, because even an empty set takes 216 bytes.
NO_TOPICS: Final[frozenset[str]] = frozenset()


class ClassicState(enum.Enum):
    """The states of a group. The values are the names that clients see."""

    EMPTY = "Empty"
    PREPARING_REBALANCE = "PreparingRebalance"
    COMPLETING_REBALANCE = "CompletingRebalance"
    STABLE = "Stable"


# A group becomes STABLE when its assignment is committed; see `ClassicGroup.apply`.
NEXT: Final[Mapping[ClassicState, frozenset[ClassicState]]] = {
    ClassicState.EMPTY: frozenset({ClassicState.PREPARING_REBALANCE}),
    ClassicState.PREPARING_REBALANCE: frozenset(
        {ClassicState.COMPLETING_REBALANCE, ClassicState.EMPTY}
    ),
    ClassicState.COMPLETING_REBALANCE: frozenset({ClassicState.PREPARING_REBALANCE}),
    ClassicState.STABLE: frozenset({ClassicState.PREPARING_REBALANCE}),
}


class MemberProtocol(NamedTuple):
    """An assignment strategy that a member supports, with its subscription for that strategy."""

    name: str
    metadata: bytes


class Member(Struct):
    """One member of a classic group.

    `session_deadline_ms` is None while the member waits for a reply, because it sends no heartbeats
    until then.
    """

    member_id: str
    group_instance_id: str | None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = 0
    session_timeout_ms: int = 0
    protocols: tuple[MemberProtocol, ...] = ()
    assignment: bytes = b""
    join_ticket: Ticket | None = None
    sync_ticket: Ticket | None = None
    must_sync: bool = False  # It has joined the generation and not asked for its assignment.
    is_new: bool = False
    session_deadline_ms: int | None = None

    @property
    def is_waiting(self) -> bool:
        """True if the member waits for a reply, and so sends no heartbeats.

        A new member never counts as waiting, so that its first join has a time limit.
        """
        return not self.is_new and (self.join_ticket is not None or self.sync_ticket is not None)

    def expect_heartbeat(self, now: Instant) -> None:
        """Begin a new session."""
        self.session_deadline_ms = now.monotonic_ms + self.session_timeout_ms

    def metadata(self, protocol: str | None) -> bytes:
        """Return its subscription for `protocol`, which it must support."""
        return next(
            supported.metadata for supported in self.protocols if supported.name == protocol
        )

    def vote(self, candidates: set[str]) -> str:
        """Return the first candidate in its own order of preference."""
        return next(supported.name for supported in self.protocols if supported.name in candidates)


class InitialDelay(Struct):
    """The progress of `group.initial.rebalance.delay.ms`.

    `step_ms` is the length of the current wait. New members may extend it by `remaining_ms`.
    """

    step_ms: int
    remaining_ms: int


class ClassicGroup(Struct):
    """One group.

    `members` keeps the order of joining; `leader` is one of them, or None if there are none.
    """

    TYPE: ClassVar[str] = "classic"
    RECORDS: ClassVar[Sequence[RecordKind]] = CLASSIC_RECORDS
    group_id: str
    state: ClassicState = ClassicState.EMPTY
    state_timestamp_ms: int = NO_TIMESTAMP_MS
    generation: int = 0
    protocol_type: str | None = None
    protocol: str | None = None
    leader: str | None = None
    members: dict[str, Member] = field(default_factory=dict)
    static_members: dict[str, str] = field(default_factory=dict)  # group.instance.id -> member id
    # Member ids that were assigned but have not joined yet, with their deadlines in ms.
    pending_joins: dict[str, int] = field(default_factory=dict)
    # protocol -> number of members that support it
    supported: dict[str, int] = field(default_factory=dict)
    subscribed_topics: frozenset[str] | None = None  # None: not known.
    # The topics that were created again in this generation. Commits on them are refused.
    replaced_topics: frozenset[str] = NO_TOPICS
    new_member_added: bool = False
    initial_delay: InitialDelay | None = None  # Set during the first rebalance of an empty group.
    join_deadline_ms: int | None = None
    sync_deadline_ms: int | None = None
    # The last committed record. Decisions change the other fields before they write one.
    stored: GroupValue | None = None

    # -- state

    def transition(self, state: ClassicState, now: Instant) -> None:
        assert state in NEXT[self.state], f"{self.group_id}: {self.state} -> {state}"
        self.state = state
        self.state_timestamp_ms = now.wall_ms

    @property
    def is_empty(self) -> bool:
        return self.state is ClassicState.EMPTY

    @property
    def is_unused(self) -> bool:
        return self.is_empty and not self.pending_joins

    @property
    def all_joined(self) -> bool:
        return not self.pending_joins and all(
            member.join_ticket is not None for member in self.members.values()
        )

    @property
    def rebalance_timeout_ms(self) -> int:
        """How long a rebalance waits for members: the longest of their timeouts."""
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    @property
    def must_drop_positions(self) -> bool:
        """True if a rebalance must begin, because members may have positions in a deleted topic."""
        return bool(self.replaced_topics) and self.state is ClassicState.STABLE

    def next_deadline_ms(self) -> int | None:
        # A fast path, because an election calls this for each of the many empty groups.
        if not self.members and not self.pending_joins and self.join_deadline_ms is None:
            return self.sync_deadline_ms
        if self.must_drop_positions:
            return 0
        deadlines = [self.join_deadline_ms, self.sync_deadline_ms, *self.pending_joins.values()]
        deadlines += (member.session_deadline_ms for member in self.members.values())
        return min((deadline for deadline in deadlines if deadline is not None), default=None)

    # -- members

    def add(self, member: Member, protocol_type: str) -> None:
        """Add a member that has a protocol in common with the others.

        The first member sets the group's protocol type and becomes its leader.
        """
        assert member.member_id not in self.members
        if not self.members:
            self.protocol_type = protocol_type
        if member.group_instance_id is not None:
            assert member.group_instance_id not in self.static_members
            self.static_members[member.group_instance_id] = member.member_id
        if self.leader is None:
            self.leader = member.member_id
        self.members[member.member_id] = member
        self._count(member.protocols, 1)
        self.pending_joins.pop(member.member_id, None)

    def remove(self, member_id: str) -> None:
        """Remove a member, or a member id that has not joined yet.

        If it was the leader, choose another one.
        """
        member = self.members.pop(member_id, None)
        if member is not None:
            self._count(member.protocols, -1)
            if member.group_instance_id is not None:
                self.static_members.pop(member.group_instance_id, None)
        if self.leader == member_id:
            self.leader = next(iter(self.members), None)
        self.pending_joins.pop(member_id, None)

    def rename(self, member: Member, member_id: str) -> None:
        """Give a restarted static member its new member id."""
        assert member.group_instance_id is not None
        if self.leader == member.member_id:
            self.leader = member_id
        del self.members[member.member_id]
        self.members[member_id] = member
        member.member_id = member_id
        self.static_members[member.group_instance_id] = member_id

    def set_protocols(self, member: Member, protocols: tuple[MemberProtocol, ...]) -> None:
        self._count(member.protocols, -1)
        member.protocols = protocols
        self._count(protocols, 1)

    def _count(self, protocols: Iterable[MemberProtocol], change: int) -> None:
        for name, _ in protocols:
            self.supported[name] = self.supported.get(name, 0) + change

    def elect_joined_leader(self) -> bool:
        """Make sure that the leader is a member that has rejoined. Return False if none has."""
        if self.leader is None:
            return False
        if self.members[self.leader].join_ticket is not None:
            return True
        for member in self.members.values():
            if member.join_ticket is not None:
                self.leader = member.member_id
                return True
        return False

    # -- protocols

    def supports(self, protocol_type: str, protocols: Iterable[str]) -> bool:
        """True if a member of this type with these protocols can join."""
        if self.state is ClassicState.EMPTY:
            return bool(protocol_type) and any(True for _ in protocols)
        return self.protocol_type == protocol_type and any(
            self.supported.get(name, 0) == len(self.members) for name in protocols
        )

    def select_protocol(self) -> str:
        """Return the protocol that all members support and most prefer."""
        candidates = {name for name, count in self.supported.items() if count == len(self.members)}
        votes = Counter(member.vote(candidates) for member in self.members.values())
        [(protocol, _)] = votes.most_common(1)
        return protocol

    def compute_subscribed_topics(self) -> frozenset[str] | None:
        """Return the topics that the members subscribe to, or None if they can't be read."""
        if self.protocol_type != CONSUMER_PROTOCOL_TYPE:
            return None
        if not self.members:
            return NO_TOPICS
        if self.protocol is None:
            return None
        try:
            # Most members have the same subscription, so parse each distinct one only once.
            subscriptions = {member.metadata(self.protocol) for member in self.members.values()}
            return frozenset(
                topic
                for subscription in subscriptions
                for topic in read_subscribed_topics(subscription)
            )
        except ValueError:
            return None

    def is_subscribed(self, topic: str) -> bool:
        if self.subscribed_topics is None:
            # The subscriptions are not known. Assume that consumers read every topic, so that their
            # offsets are kept.
            return self.protocol_type == CONSUMER_PROTOCOL_TYPE
        return topic in self.subscribed_topics

    def topics_changed(self, names: Set[TopicName]) -> None:
        """Do nothing: classic members notice changed topics themselves."""

    @property
    def consumed_topics(self) -> Set[TopicName]:
        return self.subscribed_topics or NO_TOPICS

    def assigned_counts(self, image: MetadataImage) -> Steps[Mapping[TopicName, int]]:
        counts: dict[TopicName, int] = {}
        for member in () if self.stored is None else self.stored.members:
            for name, numbers in _partitions_of(member):
                counts[name] = max(counts.get(name, 0), max(numbers) + 1)
                yield 1 + len(numbers)
        return counts

    def partitions_of(self, member_id: str, image: MetadataImage) -> Set[tuple[TopicName, int]]:
        member = self.members.get(member_id)
        if member is not None and self.protocol_type == CONSUMER_PROTOCOL_TYPE:
            with suppress(ValueError):
                assigned = read_assignment(member.assignment)
                names = assigned.keys() - self.replaced_topics
                return {(name, number) for name in names for number in assigned[name]}
        return frozenset()

    def topics_replaced(self, names: Set[TopicName]) -> None:
        """Make the members rejoin, so that they fetch their offsets again.

        Classic members know topics only by name, and some do not check leader epochs.
        """
        self.replaced_topics |= (self.subscribed_topics or NO_TOPICS) & names

    def offset_expiry_base_ms(self, commit_timestamp_ms: int) -> int | None:
        """Return when the retention of an offset began, or None if it has not.

        Retention normally begins when the group becomes empty. It begins at the commit in two
        cases. The group has no protocol type, so its consumers are not members. Or its
        subscriptions are known, so that the caller can expire the offsets of other topics.

        Source: KIP-211.
        """
        if self.protocol_type is None:
            return commit_timestamp_ms
        if self.state is ClassicState.EMPTY:
            if self.state_timestamp_ms == NO_TIMESTAMP_MS:
                return commit_timestamp_ms
            return self.state_timestamp_ms
        knows_topics = (
            self.state is ClassicState.STABLE
            and self.protocol_type == CONSUMER_PROTOCOL_TYPE
            and self.subscribed_topics is not None
        )
        return commit_timestamp_ms if knows_topics else None

    # -- checks

    def validate_member(self, member_id: str, group_instance_id: str | None) -> Member:
        """Return the member with these ids. Raises UnknownMemberId, FencedInstanceId."""
        if group_instance_id is not None:
            current = self.static_members.get(group_instance_id)
            if current is None:
                raise UnknownMemberId(f"no member has the instance id {group_instance_id}")
            if current != member_id:
                raise FencedInstanceId(
                    f"the instance id {group_instance_id} now belongs to member {current}"
                )
        if member_id not in self.members:
            raise UnknownMemberId(f"{member_id} is not a member of group {self.group_id}")
        return self.members[member_id]

    def validate_generation(self, generation: int) -> None:
        """Raise IllegalGeneration unless `generation` is the current one."""
        if generation != self.generation:
            raise IllegalGeneration(
                f"generation {generation} is not the current one, {self.generation}"
            )

    def validate_commit(
        self, request: CommitRequest, context: TurnContext, *, in_transaction: bool = False
    ) -> None:
        """Check that the sender may commit offsets.

        A generation below 0 comes from a consumer that is not a member. In a transaction, it may
        also come from a producer that was not given its consumer's group metadata. Outside a
        transaction, a member's commit counts as a heartbeat.

        Raises UnknownMemberId, FencedInstanceId, IllegalGeneration, RebalanceInProgress.
        """
        generation = request.generation
        if generation < 0 and self.state is ClassicState.EMPTY:
            return
        if generation >= 0 or not request.names_no_member:
            self.validate_member(request.member_id, request.group_instance_id)
            self.validate_generation(generation)
        elif not in_transaction:
            raise UnknownMemberId(f"group {self.group_id} has members; only they may commit")
        if self.state is ClassicState.COMPLETING_REBALANCE and not in_transaction:
            raise RebalanceInProgress(f"group {self.group_id} is rebalancing")
        if not in_transaction and request.member_id in self.members:
            self.members[request.member_id].expect_heartbeat(context.now)

    def validate_fetch(self, *, member_id: str | None, epoch: int) -> None:
        """Do nothing: any client may fetch the offsets of a classic group."""

    # -- records

    def as_stored(self) -> ClassicGroup | None:
        if self.stored is None:
            return None
        group = ClassicGroup(self.group_id)
        group.apply(GroupKey(self.group_id), self.stored)
        return group

    def tombstones(self) -> list[CoordinatorRecord]:
        return [CoordinatorRecord(GroupKey(self.group_id), None)]

    def to_value(self, assignments: Mapping[str, bytes]) -> GroupValue:
        """Return the record of the group with these assignments by member id."""
        members = tuple(
            MemberValue(
                member_id=member.member_id,
                group_instance_id=member.group_instance_id,
                client_id=member.client_id,
                client_host=member.client_host,
                rebalance_timeout_ms=member.rebalance_timeout_ms,
                session_timeout_ms=member.session_timeout_ms,
                subscription=member.metadata(self.protocol),
                assignment=assignments.get(member.member_id, b""),
            )
            for member in self.members.values()
        )
        return GroupValue(
            self.protocol_type or "",
            self.generation,
            self.protocol,
            self.leader,
            self.state_timestamp_ms,
            members,
        )

    def apply(self, key: GroupKey, value: GroupValue) -> None:
        """Apply a committed record: the group is stable with its members, or empty.

        Members that are already known keep their in-memory state: their sessions, and the
        protocols that are not in use.
        """
        # A static member is found by its instance id, because the record may change its member id.
        known = {}
        for member in self.members.values():
            known[member.group_instance_id or member.member_id] = member

        self.members = {}
        self.static_members = {}
        self.supported = {}
        self.state = ClassicState.STABLE if value.members else ClassicState.EMPTY
        self.state_timestamp_ms = value.state_timestamp_ms
        self.generation = value.generation
        self.protocol = value.protocol
        self.protocol_type = value.protocol_type or None

        for stored in value.members:
            member = known.get(stored.group_instance_id or stored.member_id) or Member(
                stored.member_id, stored.group_instance_id
            )
            member.member_id = stored.member_id
            member.assignment = stored.assignment
            member.client_id = stored.client_id
            member.client_host = stored.client_host
            member.session_timeout_ms = member.rebalance_timeout_ms = stored.session_timeout_ms
            if stored.rebalance_timeout_ms != -1:
                member.rebalance_timeout_ms = stored.rebalance_timeout_ms
            protocol = MemberProtocol(value.protocol or "", stored.subscription)
            if protocol not in member.protocols:
                member.protocols = (protocol,)
            self.add(member, value.protocol_type)

        self.leader = value.leader
        self.stored = value
        self.subscribed_topics = self.compute_subscribed_topics()


def _partitions_of(member: MemberValue) -> Iterator[tuple[str, frozenset[int]]]:
    """Yield a member's partitions by topic, as far as its bytes can be read.

    This includes the partitions that it owned when it joined: a cooperative assignor gives a
    partition to no member while it moves.
    """
    with suppress(ValueError):
        yield from read_assignment(member.assignment).items()
        yield from read_subscription(member.subscription).owned.items()
