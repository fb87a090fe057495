"""A group of the consumer protocol (KIP-848).

Only `apply` changes the stored state, one record at a time. Sessions exist only in memory. A change
passes through three epochs:

1. The group epoch rises when the members or their topics change.
2. The target assignment gets that epoch when it is computed.
3. Each member gets that epoch when it has revoked the partitions that it loses.

A member owns a partition until it reports that it has revoked it, or until it is removed.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import ClassVar, Self

from msgspec import field
from msgspec.structs import replace

from raftlog.base.errors import IllegalGeneration, UnsupportedVersion
from raftlog.base.ids import EPOCH_MAX, TopicId, TopicName
from raftlog.base.protocol.consumer_protocol import CONSUMER_PROTOCOL_TYPE
from raftlog.node.core.coordinators.groups.consumer import records as r
from raftlog.node.core.coordinators.groups.consumer.assignors import Place
from raftlog.node.core.coordinators.groups.members import (
    Deadline,
    Member,
    MemberGroup,
    MemberKeys,
    Sessions,
    set_or_delete,
)
from raftlog.node.core.coordinators.groups.metadata_hash import metadata_hash
from raftlog.node.core.coordinators.groups.offsets import MEMBER_EPOCHS_FROM, CommitRequest
from raftlog.node.core.coordinators.groups.records import Key, RecordKind
from raftlog.node.core.coordinators.shard import TurnContext
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage


class ConsumerState(enum.Enum):
    """The states of a group. The values are the names that clients see."""

    EMPTY = "Empty"
    ASSIGNING = "Assigning"
    RECONCILING = "Reconciling"
    STABLE = "Stable"


class Memory(Sessions):
    """The in-memory state of a consumer group. A new coordinator starts it afresh.

    Times are in ms on the monotonic clock.
    """

    # Members that have not yet confirmed their assignment. Every response to them repeats it.
    # librdkafka does not ask again after a response that came too late, and would keep partitions
    # that it must revoke.
    unconfirmed: set[str] = field(default_factory=set)
    # Until this time, no new resolution of the regular expressions starts: one is running, or has
    # failed.
    resolving_until_ms: int = 0
    assigned_ms: int | None = None  # When partitions were last assigned.


class ConsumerMember(Member, frozen=True):
    metadata: r.MemberMetadata = field(default_factory=r.MemberMetadata)
    current: r.CurrentAssignment = field(default_factory=r.CurrentAssignment)

    @property
    def is_classic(self) -> bool:
        return self.metadata.classic is not None

    def has_since(self, epoch: int, place: Place) -> bool:
        """True if the member has had this partition since `epoch` or before."""
        topic_id, number = place
        return any(
            owned.get(topic_id, {}).get(number, EPOCH_MAX) <= epoch
            for owned in (self.current.assigned, self.current.revoking)
        )

    def is_reconciled(self, target_epoch: int) -> bool:
        return self.current.state is r.MemberState.STABLE and self.current.epoch == target_epoch

    @property
    def is_revoking(self) -> bool:
        return self.current.state is r.MemberState.UNREVOKED

    def must_meet(self, deadline: Deadline) -> bool:
        # Only a classic member has deadlines for its JoinGroup and SyncGroup.
        is_classic_deadline = self.is_classic and deadline is not Deadline.REBALANCE
        return super().must_meet(deadline) or is_classic_deadline

    def check_epoch(self, epoch: int) -> None:
        """Raise StaleMemberEpoch for a wrong epoch, or IllegalGeneration for a classic member."""
        if self.is_classic and epoch != self.current.epoch:
            raise IllegalGeneration(
                f"The received generation id {epoch} does not match the expected member epoch "
                f"{self.current.epoch}."
            )
        super().check_epoch(epoch)


class ConsumerGroup(MemberGroup[ConsumerMember]):
    """One group.

    `owners` has the member id for each partition. Its keys have the topic id as an integer, because
    hashing topic ids would take most of the time of applying a large assignment.
    """

    TYPE: ClassVar[str] = "consumer"
    RECORDS: ClassVar[Sequence[RecordKind]] = r.CONSUMER_RECORDS
    KEYS = MemberKeys(
        r.ConsumerGroupKey,
        r.MemberMetadataKey,
        r.TargetEpochKey,
        r.TargetMemberKey,
        r.CurrentAssignmentKey,
    )
    MEMBER = ConsumerMember
    epoch: int = 0
    metadata_hash: int = 0
    target_epoch: int = r.NO_EPOCH
    targets: dict[str, r.Partitions] = field(default_factory=dict)
    regexes: dict[str, r.ResolvedRegex] = field(default_factory=dict)
    owners: dict[tuple[int, int], str] = field(default_factory=dict)
    memory: Memory = field(default_factory=Memory)
    has_partition_metadata: bool = False
    metadata_checked: bool = False  # The topics have not changed since their hash was compared.
    # A cache of `subscribed_topics`. It is cleared when members or regular expressions change.
    _topics: frozenset[str] | None = None

    # -- records

    def apply(self, key: r.ConsumerKey, value: r.ConsumerValue | None) -> None:
        if isinstance(key, r.ConsumerGroupKey):
            assert isinstance(value, r.ConsumerGroupValue)
            self.epoch = value.epoch
            self.metadata_hash = value.metadata_hash
        elif isinstance(key, r.PartitionMetadataKey):
            self.has_partition_metadata = value is not None
        elif isinstance(key, r.MemberMetadataKey):
            self._topics = None
            if value is None:
                self.memory.unconfirmed.discard(key.member_id)
            self._apply_metadata(key.member_id, value)
        elif isinstance(key, r.TargetEpochKey):
            self.target_epoch = value.epoch if isinstance(value, r.TargetEpochValue) else r.NO_EPOCH
        elif isinstance(key, r.TargetMemberKey):
            set_or_delete(
                self.targets,
                key.member_id,
                value.partitions if isinstance(value, r.TargetMemberValue) else None,
            )
        elif isinstance(key, r.CurrentAssignmentKey):
            self._apply_current(key.member_id, value)
        else:
            self._topics = None
            set_or_delete(
                self.regexes, key.regex, value if isinstance(value, r.ResolvedRegex) else None
            )

    def _update_owners(
        self, member_id: str, former: r.CurrentAssignment, current: r.CurrentAssignment
    ) -> None:
        owners = self.owners
        for place in _owner_keys(former):
            if owners.get(place) == member_id:
                del owners[place]
        # Overwrite any other owner: compaction may have removed the record in which that member
        # revoked the partition.
        owners.update(dict.fromkeys(_owner_keys(current), member_id))

    def as_stored(self) -> Self:
        return replace(self, memory=Memory(), metadata_checked=False, _topics=None)

    def _other_keys(self) -> Iterator[Key]:
        yield from (r.RegexKey(self.group_id, regex) for regex in self.regexes)
        if self.has_partition_metadata:
            yield r.PartitionMetadataKey(self.group_id)

    # -- state

    @property
    def state(self) -> ConsumerState:
        if not self.members:
            return ConsumerState.EMPTY
        if self.epoch > self.target_epoch:
            return ConsumerState.ASSIGNING
        is_stable = all(member.is_reconciled(self.target_epoch) for member in self.members.values())
        return ConsumerState.STABLE if is_stable else ConsumerState.RECONCILING

    @property
    def protocol_type(self) -> str:
        return CONSUMER_PROTOCOL_TYPE

    def preferred_assignor(self, default: str) -> str:
        """Return the assignor that most members ask for. The first name wins a tie."""
        votes = Counter(
            member.metadata.server_assignor
            for member in self.members.values()
            if member.metadata.server_assignor is not None
        )
        return min(votes, key=lambda name: (-votes[name], name), default=default)

    # -- subscriptions

    def topics_of(self, metadata: r.MemberMetadata) -> frozenset[str]:
        """Return the topics that a member subscribes to, whether they exist or not."""
        resolved = self.regexes.get(metadata.regex) if metadata.regex else None
        if resolved is None:
            return frozenset(metadata.topics)
        return resolved.topics.union(metadata.topics)

    @property
    def subscribed_topics(self) -> frozenset[str]:
        if self._topics is None:
            self._topics = frozenset[str]().union(
                *(self.topics_of(member.metadata) for member in self.members.values())
            )
        return self._topics

    def is_subscribed(self, topic: str) -> bool:
        return topic in self.subscribed_topics

    @property
    def consumed_topics(self) -> Set[TopicName]:
        return self.subscribed_topics

    def assigned_counts(self, image: MetadataImage) -> Steps[Mapping[TopicName, int]]:
        counts: dict[TopicName, int] = {}
        for target in list(self.targets.values()):
            for topic_id, numbers in target.items():
                if numbers and (name := image.topic_names.get(topic_id)) is not None:
                    counts[name] = max(counts.get(name, 0), max(numbers) + 1)
                yield 1
        return counts

    def partitions_of(self, member_id: str, image: MetadataImage) -> Set[tuple[TopicName, int]]:
        member = self.members.get(member_id)
        if member is None:
            return frozenset()
        return {
            (image.topic_names[topic_id], number)
            for owned in (member.current.assigned, member.current.revoking)
            for topic_id, numbers in owned.items()
            if topic_id in image.topic_names
            for number in numbers
        }

    def topics_changed(self, names: Set[TopicName]) -> None:
        """If the group consumes one of them, the next heartbeat computes a new assignment."""
        self.memory.topic_change_count += 1
        if self.metadata_checked and not self.subscribed_topics.isdisjoint(names):
            self.metadata_checked = False

    @property
    def subscribed_regexes(self) -> Counter[str]:
        """The regular expressions in use, with the number of members that use each."""
        return Counter(
            member.metadata.regex for member in self.members.values() if member.metadata.regex
        )

    def compute_metadata_hash(self, image: MetadataImage) -> Steps[int]:
        """Return a number that changes when the subscribed topics do. 0: none of them exists."""
        return metadata_hash(self.subscribed_topics, image)

    # -- checks

    def replaced_topics(self, member_id: str, image: MetadataImage) -> frozenset[TopicName]:
        """Return the names under which a member may still be reading a deleted topic.

        A member commits its positions as it gives up a deleted topic, and clients know these by
        name. Its assignment has only the id of that topic, and the image has forgotten the name.
        So each subscribed topic counts that the member has not been given.
        """
        member = self.members.get(member_id)
        if member is None:
            return frozenset()
        owned_ids = (*member.current.assigned, *member.current.revoking)
        owned_names = {image.topic_names.get(topic_id) for topic_id in owned_ids}
        if None not in owned_names:
            return frozenset()
        return self.topics_of(member.metadata).difference(owned_names)

    def validate_commit(
        self, request: CommitRequest, context: TurnContext, *, in_transaction: bool = False
    ) -> None:
        """Check that the sender may commit offsets.

        An epoch below 0 comes from a consumer that is not a member. In a transaction, it may also
        come from a producer that was not given its consumer's group metadata.

        Raises UnknownMemberId, StaleMemberEpoch, IllegalGeneration, UnsupportedVersion.
        """
        epoch = request.generation
        if epoch < 0 and (self.is_empty or (in_transaction and request.names_no_member)):
            return
        member = self.member(request.member_id)
        if not in_transaction and not member.is_classic and request.version < MEMBER_EPOCHS_FROM:
            raise UnsupportedVersion(
                f"OffsetCommit version {MEMBER_EPOCHS_FROM} or above must be used by members of "
                "the consumer protocol"
            )

        # The member may not know its newest epoch yet. An older one is accepted if the member has
        # owned all these partitions since that epoch (KIP-1251).
        is_older = 0 <= epoch < member.current.epoch
        places = request.places(context.image)
        if is_older and all(member.has_since(epoch, place) for place in places):
            return
        member.check_epoch(epoch)


def _owner_keys(current: r.CurrentAssignment) -> list[tuple[int, int]]:
    return [
        (topic_id.int, number)
        for owned in (current.assigned, current.revoking)
        for topic_id, numbers in owned.items()
        for number in numbers
    ]


def places_of(*several: r.Partitions | r.Owned) -> Iterator[Place]:
    return (
        (topic_id, number)
        for partitions in several
        for topic_id, numbers in partitions.items()
        for number in numbers
    )


def grouped(places: Iterable[Place]) -> r.Partitions:
    """The inverse of `places_of`."""
    numbers: dict[TopicId, set[int]] = {}
    for topic_id, number in places:
        numbers.setdefault(topic_id, set()).add(number)
    return {topic_id: frozenset(found) for topic_id, found in numbers.items()}
