"""A share group (KIP-932).

Only `apply` changes the stored state, one record at a time. The group epoch rises when the members
or their topics change, and when partitions can be read for the first time. Each member gets the
newest assignment with its next heartbeat. It never waits for other members, because partitions are
shared.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence, Set
from typing import ClassVar, NoReturn, Self

from msgspec import field
from msgspec.structs import replace

from raftlog.base.errors import GroupIdNotFound
from raftlog.base.ids import TopicName
from raftlog.node.core.coordinators.groups.consumer.assignors import Place
from raftlog.node.core.coordinators.groups.consumer.records import NO_EPOCH, Partitions
from raftlog.node.core.coordinators.groups.members import (
    Member,
    MemberGroup,
    MemberKeys,
    Sessions,
    set_or_delete,
)
from raftlog.node.core.coordinators.groups.offsets import CommitRequest
from raftlog.node.core.coordinators.groups.records import Key, RecordKind
from raftlog.node.core.coordinators.groups.share import records as r
from raftlog.node.core.coordinators.shard import TurnContext


class ShareGroupState(enum.Enum):
    """The states of a group. The values are the names that clients see."""

    EMPTY = "Empty"
    STABLE = "Stable"


class ShareMember(Member, frozen=True):
    metadata: r.ShareMember = field(default_factory=r.ShareMember)
    current: r.ShareAssignment = field(default_factory=r.ShareAssignment)


class Memory(Sessions):
    """The in-memory state of a share group. A new coordinator starts it afresh.

    Times are in ms on the monotonic clock.
    """

    # The partitions whose states are being initialized, and when that began.
    initializing_since_ms: dict[Place, int] = field(default_factory=dict)
    # True if the last check found a state for every subscribed partition, and nothing has changed
    # since.
    has_all_states: bool = False
    may_lack_topics: bool = False  # The group may have states of topics that were deleted.
    # The subscribed topics whose states were removed, because they were deleted.
    deleted_topics: frozenset[TopicName] = frozenset()


class ShareGroup(MemberGroup[ShareMember]):
    TYPE: ClassVar[str] = "share"
    RECORDS: ClassVar[Sequence[RecordKind]] = r.SHARE_RECORDS
    KEYS = MemberKeys(
        r.ShareGroupKey,
        r.ShareMemberKey,
        r.ShareTargetEpochKey,
        r.ShareTargetKey,
        r.ShareAssignmentKey,
    )
    MEMBER = ShareMember
    epoch: int = 0
    metadata_hash: int = 0
    target_epoch: int = NO_EPOCH
    targets: dict[str, Partitions] = field(default_factory=dict)
    states: r.ShareStates = field(default_factory=r.ShareStates)
    memory: Memory = field(default_factory=Memory)
    metadata_checked: bool = False  # The topics have not changed since their hash was compared.

    # -- records

    def apply(self, key: r.ShareKey, value: r.ShareValue | None) -> None:
        if not isinstance(key, r.ShareAssignmentKey):
            self.memory.has_all_states = False
        if isinstance(key, r.ShareGroupKey):
            assert isinstance(value, r.ShareGroupValue)
            self.epoch = value.epoch
            self.metadata_hash = value.metadata_hash
        elif isinstance(key, r.ShareMemberKey):
            self._apply_metadata(key.member_id, value)
        elif isinstance(key, r.ShareTargetEpochKey):
            self.target_epoch = value.epoch if isinstance(value, r.ShareTargetEpoch) else NO_EPOCH
        elif isinstance(key, r.ShareTargetKey):
            set_or_delete(
                self.targets,
                key.member_id,
                value.partitions if isinstance(value, r.ShareTarget) else None,
            )
        elif isinstance(key, r.ShareAssignmentKey):
            self._apply_current(key.member_id, value)
        else:
            self.states = value if isinstance(value, r.ShareStates) else r.ShareStates()

    def as_stored(self) -> Self:
        return replace(self, memory=Memory(), metadata_checked=False)

    def _other_keys(self) -> Sequence[Key]:
        return (r.ShareStatesKey(self.group_id),)

    # -- state

    @property
    def state(self) -> ShareGroupState:
        return ShareGroupState.STABLE if self.members else ShareGroupState.EMPTY

    @property
    def protocol_type(self) -> str:
        return self.TYPE

    @property
    def is_unused(self) -> bool:
        """Always False: a share group never expires, so that it keeps its positions."""
        return False

    def next_deadline_ms(self) -> int | None:
        return 0 if self.memory.may_lack_topics else super().next_deadline_ms()

    @property
    def subscribed_topics(self) -> frozenset[str]:
        return frozenset[str]().union(*(member.metadata.topics for member in self.members.values()))

    def is_subscribed(self, topic: str) -> bool:
        return any(topic in member.metadata.topics for member in self.members.values())

    def topics_changed(self, names: Set[TopicName]) -> bool:
        """Make the next heartbeat check the topics again, if the group reads one of these.

        Return True if the group may have the state of a deleted topic.
        """
        self.memory.topic_change_count += 1
        has_cached_checks = self.metadata_checked or self.memory.has_all_states
        if has_cached_checks and not self.subscribed_topics.isdisjoint(names):
            self.metadata_checked = self.memory.has_all_states = False
        stored = {
            topic.name
            for topics in (self.states.initialized, self.states.initializing)
            for topic in topics.values()
        }
        if not names.isdisjoint(stored.union(self.states.deleting.values())):
            self.memory.may_lack_topics = True
        return self.memory.may_lack_topics

    # -- checks

    def validate_commit(
        self, request: CommitRequest, context: TurnContext, *, in_transaction: bool = False
    ) -> NoReturn:
        """Raises GroupIdNotFound: a share group has no committed offsets."""
        raise GroupIdNotFound(f"Group {self.group_id} is not a consumer group.")

    def validate_fetch(self, *, member_id: str | None, epoch: int) -> NoReturn:
        """Raises GroupIdNotFound, as `validate_commit`."""
        raise GroupIdNotFound(f"Group {self.group_id} is not a consumer group.")
