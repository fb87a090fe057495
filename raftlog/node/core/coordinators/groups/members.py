"""The base classes of consumer, streams and share groups, whose members each have an epoch.

`MemberGroup` is the state of such a group. `MemberUpdate` has the steps of a decision that do not
depend on the group's protocol.

A decision never changes the stored state of the committed group. It collects records and applies
them to a copy, so that its later steps see its earlier ones. The committed group changes only when
the runtime replays those records. A failed write therefore leaves it as it was.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any, ClassVar, Final, NamedTuple, Self

from msgspec import Struct, field
from msgspec.structs import replace

from raftlog.base.errors import (
    ErrorCode,
    FencedInstanceId,
    FencedMemberEpoch,
    GroupMaxSizeReached,
    StaleMemberEpoch,
    UnknownMemberId,
    UnreleasedInstanceId,
)
from raftlog.base.ids import TopicName
from raftlog.node.core.coordinators.groups.classic.requests import (
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, Key
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_GROUP

# Member epochs in the heartbeats of members that join or leave.
JOIN_EPOCH: Final = 0
LEAVE_EPOCH: Final = -1
STATIC_LEAVE_EPOCH: Final = -2  # The static member will come back.


class Deadline(enum.Enum):
    """A member that misses a deadline is removed. The values are the reasons that are logged."""

    SESSION = "it sent no heartbeat within its session timeout"
    REBALANCE = "it did not give up its partitions within the rebalance timeout"
    JOIN = "it did not rejoin within the rebalance timeout"
    SYNC = "it did not ask for its assignment within the rebalance timeout"


class Sessions(Struct):
    """The in-memory state of a group. No record stores it, so a new coordinator starts afresh.

    Times are in ms on the monotonic clock.
    """

    due_ms: dict[tuple[Deadline, str], int] = field(default_factory=dict)
    # Counts the calls of `topics_changed`, so that a decision can tell if one came during a pause.
    topic_change_count: int = 0

    def set(self, kind: Deadline, member_id: str, due_ms: int) -> None:
        self.due_ms[kind, member_id] = due_ms

    def set_if_absent(self, kind: Deadline, member_id: str, due_ms: int) -> None:
        self.due_ms.setdefault((kind, member_id), due_ms)

    def cancel(self, kind: Deadline, member_id: str) -> None:
        self.due_ms.pop((kind, member_id), None)


class Member(Struct, frozen=True):
    """A member's metadata and its current assignment, as the records store them."""

    metadata: Any
    current: Any

    @property
    def is_revoking(self) -> bool:
        """True if the member must revoke partitions or tasks before it gets the next epoch."""
        return False

    def must_meet(self, deadline: Deadline) -> bool:
        """False if a deadline that was set for this member no longer applies."""
        return self.is_revoking if deadline is Deadline.REBALANCE else deadline is Deadline.SESSION

    def check_epoch(self, epoch: int) -> None:
        """Raise StaleMemberEpoch unless `epoch` is the member's epoch."""
        if epoch != self.current.epoch:
            raise StaleMemberEpoch(
                f"The received member epoch {epoch} does not match the expected member epoch "
                f"{self.current.epoch}."
            )


class MemberKeys(NamedTuple):
    """The key classes of the records that all these groups have.

    `group` and `target_epoch` take the group id. The others also take a member id.
    """

    group: type[Any]
    metadata: type[Any]
    target_epoch: type[Any]
    target: type[Any]
    current: type[Any]

    def of_member(self, group_id: str, member_id: str) -> tuple[Key, ...]:
        """Return the keys of a member's records, in the order in which they are deleted."""
        return tuple(key(group_id, member_id) for key in (self.current, self.target, self.metadata))


class MemberGroup[M: Member](Struct):
    """A group whose members have epochs.

    `targets` is the target assignment by member id, and may lack a member. `static_members` maps
    instance ids to member ids. `memory` is the state that no record stores.
    """

    TYPE: ClassVar[str]
    KEYS: ClassVar[MemberKeys]
    # The class of the members. Called without arguments, it returns a blank member.
    MEMBER: ClassVar[type[Any]]
    group_id: str
    members: dict[str, M] = field(default_factory=dict)
    targets: dict[str, Any] = field(default_factory=dict)
    static_members: dict[str, str] = field(default_factory=dict)
    memory: Sessions = field(default_factory=Sessions)

    def copy(self) -> Self:
        """Return a copy that has its own dictionaries, and shares `memory` with this group."""
        fields = {name: getattr(self, name) for name in self.__struct_fields__}
        copies = {name: value.copy() for name, value in fields.items() if isinstance(value, dict)}
        return replace(self, **copies)

    # -- records

    def apply(self, key: Any, value: Any) -> None:
        raise NotImplementedError

    def _apply_metadata(self, member_id: str, value: Any) -> None:
        former = self.members.get(member_id)
        if former is not None and self.static_members.get(former.metadata.instance_id) == member_id:
            del self.static_members[former.metadata.instance_id]
        if value is not None:
            self.members[member_id] = replace(former or self.MEMBER(), metadata=value)
            if value.instance_id is not None:
                self.static_members[value.instance_id] = member_id
        elif former is not None:
            self._update_owners(member_id, former.current, type(former.current)())
            del self.members[member_id]

    def _apply_current(self, member_id: str, value: Any) -> None:
        former = self.members.get(member_id)
        if former is None and value is None:
            return
        former = former or self.MEMBER()
        current = value or type(former.current)(epoch=LEAVE_EPOCH, previous_epoch=LEAVE_EPOCH)
        self.members[member_id] = replace(former, current=current)
        self._update_owners(member_id, former.current, current)

    def _update_owners(self, member_id: str, former: Any, current: Any) -> None:
        """Update the index of owners after a member's assignment has changed, if there is one."""

    def tombstones(self) -> list[CoordinatorRecord]:
        """Return the records that delete the group.

        The group's own record comes last, so that a truncated log never has the other records
        without it.
        """
        group_id = self.group_id
        kinds = self.KEYS
        keys = [kinds.current(group_id, member_id) for member_id in self.members]
        keys += (kinds.target(group_id, member_id) for member_id in self.targets)
        keys.append(kinds.target_epoch(group_id))
        keys += (kinds.metadata(group_id, member_id) for member_id in self.members)
        return [
            CoordinatorRecord(key, None)
            for key in (*keys, *self._other_keys(), kinds.group(group_id))
        ]

    def _other_keys(self) -> Iterable[Key]:
        """Return the keys of the records that only this type of group has."""
        raise NotImplementedError

    # -- state

    @property
    def is_empty(self) -> bool:
        return not self.members

    @property
    def is_unused(self) -> bool:
        return self.is_empty

    def next_deadline_ms(self) -> int | None:
        return min(self.memory.due_ms.values(), default=None)

    def late_members(self, now_ms: int) -> dict[str, Deadline]:
        """Return the members that have missed a deadline, each with that deadline.

        Deadlines that no longer apply are dropped.
        """
        late: dict[str, Deadline] = {}
        passed = [key for key, due_ms in self.memory.due_ms.items() if due_ms <= now_ms]
        for kind, member_id in passed:
            member = self.members.get(member_id)
            if member is None or not member.must_meet(kind):
                self.memory.cancel(kind, member_id)
            else:
                late.setdefault(member_id, kind)
        return late

    def offset_expiry_base_ms(self, commit_timestamp_ms: int) -> int | None:
        """Return when the retention of an offset began."""
        return commit_timestamp_ms

    @property
    def consumed_topics(self) -> Set[TopicName]:
        return frozenset()

    def assigned_counts(self, image: MetadataImage) -> Steps[Mapping[TopicName, int]]:
        yield 0
        return {}

    def partitions_of(self, member_id: str, image: MetadataImage) -> Set[tuple[TopicName, int]]:
        return frozenset()

    def topics_replaced(self, names: Set[TopicName]) -> None:
        """Do nothing: `topics_changed` leads to a new assignment."""

    # -- checks

    def member(self, member_id: str, instance_id: str | None = None) -> M:
        """Return a member, which must have this instance id if one is given.

        Raises UnknownMemberId, FencedInstanceId.
        """
        if instance_id is not None:
            current = self.static_members.get(instance_id)
            if current is None:
                raise UnknownMemberId(f"Instance id {instance_id} is unknown.")
            if current != member_id:
                raise FencedInstanceId(
                    f"Static member {member_id} with instance id {instance_id} was fenced by "
                    f"member {current}."
                )
        member = self.members.get(member_id)
        if member is None:
            raise UnknownMemberId(f"Member {member_id} is not a member of group {self.group_id}.")
        return member

    def validate_fetch(self, *, member_id: str | None, epoch: int) -> None:
        """Check the member that fetches the group's offsets, if the request names one.

        Raises UnknownMemberId, and the errors of `Member.check_epoch`.
        """
        if member_id is not None or epoch >= 0:
            self.member(member_id or "").check_epoch(epoch)


def set_or_delete[T](values: dict[str, T], key: str, value: T | None) -> None:
    if value is None:
        values.pop(key, None)
    else:
        values[key] = value


class MemberUpdate[G: MemberGroup[Any]]:
    """One decision in progress. Its steps collect records, and apply them to a copy of the group.

    `group` is the group with all `records` applied. Only the group's `memory` changes at once,
    because no record stores it.
    """

    def __init__(self, group: G, context: TurnContext) -> None:
        self.group = group
        self.context = context
        self.records: list[CoordinatorRecord] = []
        self._committed = group
        self._topic_change_count = group.memory.topic_change_count

    @property
    def has_current_topics(self) -> bool:
        """False if topics have changed during a pause, so that a check of them must be repeated."""
        return self._topic_change_count == self.group.memory.topic_change_count

    @property
    def overrides(self) -> Mapping[str, str]:
        """The group's own configs."""
        return self.context.image.configs.get((RESOURCE_GROUP, self.group.group_id)) or {}

    def write(self, key: Key, value: Struct | None) -> None:
        """Add a record to the decision. The first one makes the copy of the group."""
        if self.group is self._committed:
            self.group = self._committed.copy()
        self.records.append(CoordinatorRecord(key, value))
        self.group.apply(key, value)

    def check_room(self, size_max: int, member_id: str, instance_id: str | None = None) -> None:
        """Raise GroupMaxSizeReached if the group is full and this member is new.

        A member that replaces a static member does not count as new.
        """
        group = self.group
        if (
            len(group.members) >= size_max
            and member_id not in group.members
            and instance_id not in group.static_members
        ):
            raise GroupMaxSizeReached(
                f"The {group.TYPE} group has reached its maximum capacity of {size_max} members."
            )

    def _drop(self, member_id: str) -> None:
        for key in self.group.KEYS.of_member(self.group.group_id, member_id):
            self.write(key, None)

    def due_ms(self, timeout_ms: int) -> int:
        return self.context.now.monotonic_ms + timeout_ms

    def _update_rebalance_deadline(self, member_id: str) -> None:
        """Start the rebalance timeout of a member that must revoke, and cancel it otherwise."""
        member = self.group.members[member_id]
        memory = self.group.memory
        if member.is_revoking:
            memory.set(
                Deadline.REBALANCE, member_id, self.due_ms(member.metadata.rebalance_timeout_ms)
            )
        else:
            memory.cancel(Deadline.REBALANCE, member_id)

    # -- members of the classic protocol: only consumer groups have any

    def sync(self, request: SyncRequest) -> Outcome[SyncReply]:
        """Refuse a request of the classic protocol with UnknownMemberId."""
        raise self._not_classic(request.member_id)

    def heartbeat(self, identity: MemberIdentity, generation: int) -> Outcome[None]:
        """Refuse a request of the classic protocol with UnknownMemberId."""
        raise self._not_classic(identity.member_id)

    def leave(self, members: Sequence[MemberIdentity]) -> Outcome[list[ErrorCode]]:
        """Refuse a request of the classic protocol with UnknownMemberId."""
        raise self._not_classic(members[0].member_id if members else "")

    def _not_classic(self, member_id: str) -> UnknownMemberId:
        return UnknownMemberId(
            f"Group {self.group.group_id} is a {self.group.TYPE} group, "
            f"and has no member {member_id} of the classic protocol."
        )


def unreleased(instance_id: str, member_id: str, owner_id: str) -> UnreleasedInstanceId:
    """Return the error for a static member that joins while another member has its instance id."""
    return UnreleasedInstanceId(
        f"Static member {member_id} with instance id {instance_id} cannot join the group because "
        f"the instance id is owned by {owner_id} member."
    )


def fenced(group_type: str, epoch: int, known_epoch: int) -> FencedMemberEpoch:
    """Return the error for a member whose epoch is not the one that the coordinator knows."""
    word = "greater" if epoch > known_epoch else "smaller"
    return FencedMemberEpoch(
        f"The {group_type} group member has a {word} member epoch ({epoch}) than the one known by "
        f"the group coordinator ({known_epoch}). "
        "The member must abandon all its partitions and rejoin."
    )


def removal_text(late: Mapping[str, Deadline]) -> str:
    """Return the line for the log about members that are removed because they missed a deadline."""
    return "; ".join(
        f"member {member_id} is removed: {deadline.value}" for member_id, deadline in late.items()
    )
