"""A group of Kafka Streams (KIP-1071).

Only `apply` changes the stored state, one record at a time. No record stores `memory`. As in a
consumer group, a change passes through three epochs:

1. The group epoch rises when members, topics or configs change.
2. The target assignment gets that epoch when it is computed.
3. Each member gets that epoch when it has revoked the tasks that it loses.

A member owns a task until it reports that it has revoked it, or until it is removed.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence, Set
from typing import Any, ClassVar, Final, NamedTuple, Self

from msgspec import Struct, field
from msgspec.structs import replace

from raftlog.base.errors import UnsupportedVersion
from raftlog.base.ids import TopicName
from raftlog.node.core.coordinators.groups.members import (
    Member,
    MemberGroup,
    MemberKeys,
    Sessions,
    set_or_delete,
)
from raftlog.node.core.coordinators.groups.offsets import MEMBER_EPOCHS_FROM, CommitRequest
from raftlog.node.core.coordinators.groups.records import Key, RecordKind
from raftlog.node.core.coordinators.groups.streams import records as r
from raftlog.node.core.coordinators.groups.streams.records import Task, TaskSets
from raftlog.node.core.coordinators.groups.streams.topics import ConfiguredTopology
from raftlog.node.core.coordinators.groups.streams.topology import Topology
from raftlog.node.core.coordinators.shard import TurnContext
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage

PROTOCOL_TYPE: Final = "streams"
# A group without tasks has this epoch, because a member with epoch 0 would join again.
FIRST_EPOCH: Final = 1


class StreamsState(enum.Enum):
    """The states of a group. The values are the names that clients see."""

    EMPTY = "Empty"
    NOT_READY = "NotReady"
    ASSIGNING = "Assigning"
    RECONCILING = "Reconciling"
    STABLE = "Stable"


class TaskOffsets(Struct, frozen=True):
    """How much of each task's state a member has, and how much there is.

    Both are offsets that are summed over all changelogs of the task.
    """

    offsets: Mapping[Task, int] = {}
    end_offsets: Mapping[Task, int] = {}


class Move(NamedTuple):
    """The members from which and to which a task moves."""

    old: str
    new: str


class Memory(Sessions):
    """The in-memory state of a streams group. A new coordinator starts it afresh.

    Times are in ms on the monotonic clock.
    """

    configured: ConfiguredTopology | None = None
    metadata_checked: bool = False  # The topics have not changed since their hash was compared.
    # When the initial rebalance delay ends. Set when the first member joins an empty group.
    first_assignment_ms: int | None = None
    task_offsets: dict[str, TaskOffsets] = field(default_factory=dict)
    # Tasks that stay where they are until their state is restored elsewhere.
    moves: Mapping[Task, Move] = {}
    # The cache of `endpoints_of`: each member's entry, with the member that it was made from.
    endpoints: dict[str, tuple[StreamsMember, Any]] = field(default_factory=dict)
    endpoint_epoch: int = 0  # Rises when the tasks of a member with an endpoint change.
    # The member that has asked the whole application to shut down.
    shutdown_by: str | None = None
    # The topology's description, as a member sent it. None if there is none, or if it is too long.
    description: Any = None
    description_epoch: int = r.NO_EPOCH
    # The earliest time at which a member is asked for the description.
    description_due_ms: int = 0


class StreamsMember(Member, frozen=True):
    metadata: r.MemberMetadata = field(default_factory=r.MemberMetadata)
    current: r.CurrentAssignment = field(default_factory=r.CurrentAssignment)

    def has(self, task: Task) -> bool:
        """True if the member has the task in any role, or is still revoking it."""
        current = self.current
        return self.runs(task) or any(
            task in tasks
            for tasks in (
                current.standby,
                current.warmup,
                current.revoking_standby,
                current.revoking_warmup,
            )
        )

    def runs(self, task: Task) -> bool:
        return task in self.current.active or task in self.current.revoking_active

    def has_since(self, epoch: int, task: Task) -> bool:
        """True if the member has had this active task since `epoch` or before."""
        return any(
            task in tasks and tasks[task] <= epoch
            for tasks in (self.current.active, self.current.revoking_active)
        )

    def is_reconciled(self, target_epoch: int) -> bool:
        return self.current.state is r.MemberState.STABLE and self.current.epoch == target_epoch

    @property
    def is_revoking(self) -> bool:
        return self.current.state is r.MemberState.UNREVOKED


class StreamsGroup(MemberGroup[StreamsMember]):
    """One group. `holders` has the ids of the members that have a task in any role."""

    TYPE: ClassVar[str] = "streams"
    RECORDS: ClassVar[Sequence[RecordKind]] = r.STREAMS_RECORDS
    KEYS = MemberKeys(
        r.StreamsGroupKey,
        r.MemberMetadataKey,
        r.TargetEpochKey,
        r.TargetMemberKey,
        r.CurrentAssignmentKey,
    )
    MEMBER = StreamsMember
    value: r.StreamsGroupValue = r.StreamsGroupValue(epoch=FIRST_EPOCH)
    target_epoch: int = FIRST_EPOCH
    target_timestamp_ms: int = 0
    topology: Topology | None = None
    targets: dict[str, TaskSets] = field(default_factory=dict)
    holders: dict[Task, tuple[str, ...]] = field(default_factory=dict)
    memory: Memory = field(default_factory=Memory)
    _readers: Mapping[str, str] | None = None  # The subtopology that reads each topic.

    # -- records

    def apply(self, key: r.StreamsKey, value: r.StreamsValue | None) -> None:
        if isinstance(key, r.StreamsGroupKey):
            assert isinstance(value, r.StreamsGroupValue)
            self.value = value
        elif isinstance(key, r.MemberMetadataKey):
            self._apply_metadata(key.member_id, value)
        elif isinstance(key, r.TargetEpochKey):
            target = (
                value if isinstance(value, r.TargetEpochValue) else r.TargetEpochValue(r.NO_EPOCH)
            )
            self.target_epoch = target.epoch
            self.target_timestamp_ms = target.timestamp_ms
        elif isinstance(key, r.TargetMemberKey):
            set_or_delete(
                self.targets, key.member_id, value if isinstance(value, TaskSets) else None
            )
        elif isinstance(key, r.CurrentAssignmentKey):
            self._apply_current(key.member_id, value)
        else:
            assert value is None or isinstance(value, Topology)
            self.topology = value
            self._readers = None

    def as_stored(self) -> Self:
        return replace(self, memory=Memory(), _readers=None)

    def _update_owners(
        self, member_id: str, former: r.CurrentAssignment, current: r.CurrentAssignment
    ) -> None:
        before = _tasks_of(former)
        after = _tasks_of(current)
        alone = (member_id,)
        for task in before - after:
            holders = self.holders.pop(task, alone)
            if holders != alone:
                self.holders[task] = tuple(holder for holder in holders if holder != member_id)
        for task in after - before:
            self.holders[task] = self.holders.get(task, ()) + alone

    def _other_keys(self) -> Sequence[Key]:
        return () if self.topology is None else (r.TopologyKey(self.group_id),)

    # -- state

    @property
    def epoch(self) -> int:
        return self.value.epoch

    @property
    def state(self) -> StreamsState:
        if not self.members:
            return StreamsState.EMPTY
        if self.topology is None or self.topology.epoch != self.value.validated_epoch:
            return StreamsState.NOT_READY
        if self.epoch > self.target_epoch:
            return StreamsState.ASSIGNING
        is_stable = all(member.is_reconciled(self.target_epoch) for member in self.members.values())
        return StreamsState.STABLE if is_stable else StreamsState.RECONCILING

    @property
    def protocol_type(self) -> str:
        return PROTOCOL_TYPE

    def next_deadline_ms(self) -> int | None:
        deadlines_ms = list(self.memory.due_ms.values())
        if self.memory.first_assignment_ms is not None:
            deadlines_ms.append(self.memory.first_assignment_ms)
        return min(deadlines_ms, default=None)

    # -- topics

    @property
    def readers(self) -> Mapping[str, str]:
        if self._readers is None:
            self._readers = {} if self.topology is None else self.topology.readers()
        return self._readers

    def is_subscribed(self, topic: str) -> bool:
        return not self.is_empty and topic in self.readers

    @property
    def consumed_topics(self) -> Set[TopicName]:
        return frozenset() if self.is_empty else self.readers.keys()

    def assigned_counts(self, image: MetadataImage) -> Steps[Mapping[TopicName, int]]:
        task_counts: dict[str, int] = {}
        for target in list(self.targets.values()):
            for subtopology_id, number in target.active:
                task_counts[subtopology_id] = max(task_counts.get(subtopology_id, 0), number + 1)
            yield 1 + len(target.active)
        return {name: task_counts.get(reader, 0) for name, reader in self.readers.items()}

    def topics_changed(self, names: Set[TopicName]) -> None:
        """If the group needs one of them, the next heartbeat looks at its topics again."""
        self.memory.topic_change_count += 1
        if (
            self.memory.metadata_checked
            and self.topology is not None
            and not self.topology.required_topics().isdisjoint(names)
        ):
            self.memory.metadata_checked = False

    # -- checks

    def validate_commit(
        self, request: CommitRequest, context: TurnContext, *, in_transaction: bool = False
    ) -> None:
        """Check that the sender may commit offsets.

        An epoch below 0 comes from a client that is not a member.

        Raises UnknownMemberId, StaleMemberEpoch, UnsupportedVersion.
        """
        epoch = request.generation
        if epoch < 0 and (self.is_empty or (in_transaction and request.names_no_member)):
            return
        member = self.member(request.member_id)
        if not in_transaction and request.version < MEMBER_EPOCHS_FROM:
            raise UnsupportedVersion(
                f"OffsetCommit version {MEMBER_EPOCHS_FROM} or above must be used by members "
                "using the streams group protocol"
            )

        # The member may not know its newest epoch yet. An older one is accepted if the member has
        # owned all these tasks since that epoch (KIP-1251).
        tasks = (Task(self.readers.get(item.topic, ""), item.partition) for item in request.offsets)
        is_older = 0 <= epoch < member.current.epoch
        if is_older and all(member.has_since(epoch, task) for task in tasks):
            return
        member.check_epoch(epoch)


def _tasks_of(current: r.CurrentAssignment) -> frozenset[Task]:
    """Return the tasks that a member has in any role."""
    replicas = (current.standby, current.warmup, current.revoking_standby, current.revoking_warmup)
    return frozenset(current.active).union(current.revoking_active, *replicas)
