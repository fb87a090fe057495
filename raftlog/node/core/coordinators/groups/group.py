"""The interface that every type of group implements. Start here to add a type.

A type is a package next to `classic` and `consumer`, and an entry in `types.py`. The package has
two classes. Its `Group` is the state that its records store. Its `Decisions` handle the events that
can happen to a group of any type. For groups whose members have epochs, `members.py` provides most
of both.

The requests of the type's own protocol are functions that take the partition's `Groups`, such as
`consumer.heartbeat.consumer_heartbeat`. Only the code that converts a group knows two types.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, ClassVar, Protocol

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import GroupId, Offset, TopicName
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, OffsetsOwner
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, RecordKind
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage


class Group(OffsetsOwner, Protocol):
    """The state of one group.

    The constructor takes only the group id. State that exists only in memory, such as sessions, may
    change at any time.
    """

    TYPE: ClassVar[str]  # As ListGroups shows it.
    RECORDS: ClassVar[Sequence[RecordKind]]  # A tombstone of the first kind deletes the group.

    def __init__(self, group_id: GroupId) -> None: ...

    @property
    def state(self) -> enum.Enum:
        """The group's state. The value of the enum member is the name that clients see."""

    @property
    def protocol_type(self) -> str | None: ...

    @property
    def members(self) -> Mapping[str, object]:
        """The members by id."""

    @property
    def is_empty(self) -> bool:
        """True if it may be deleted, or replaced by a group of another type."""

    @property
    def is_unused(self) -> bool:
        """True if the group is to be deleted as soon as it has no committed offsets."""

    def apply(self, key: Any, value: Any) -> None:
        """Apply a committed record, other than the tombstone that deletes the group."""

    def as_stored(self) -> Group | None:
        """Return the group as its committed records alone describe it, or None if it has none.

        This object is not used afterwards.
        """

    def tombstones(self) -> list[CoordinatorRecord]:
        """Return the records that delete the group."""

    def next_deadline_ms(self) -> int | None:
        """Return when `Decisions.expire` next has work, on the monotonic clock, or None."""

    def topics_changed(self, names: Set[TopicName]) -> bool | None:
        """Note that these topics were created, changed or deleted.

        Return True if `Decisions.expire` has work to do at once.
        """

    @property
    def consumed_topics(self) -> Set[TopicName]:
        """The topics that the members are known to read with committed offsets."""

    def assigned_counts(self, image: MetadataImage) -> Steps[Mapping[TopicName, int]]:
        """Return the number of partitions that each topic has in the stored assignment."""

    def partitions_of(self, member_id: str, image: MetadataImage) -> Set[tuple[TopicName, int]]:
        """Return a member's partitions, without those that it was assigned in a deleted topic."""

    def topics_replaced(self, names: Set[TopicName]) -> None:
        """Note that these topics were created again, so the members' positions are invalid."""

    def validate_commit(
        self, request: CommitRequest, context: TurnContext, *, in_transaction: bool = False
    ) -> None:
        """Check that the sender may commit offsets. Raises ApiError."""

    def validate_fetch(self, *, member_id: str | None, epoch: int) -> None:
        """Check that the sender may fetch the group's offsets. Raises ApiError."""


class Decisions(Protocol):
    """One decision about a group.

    Every type has the methods of the classic protocol, because a classic member may send its
    requests to a group of any type.
    """

    def begin(self) -> None:
        """Start new sessions for all members, after the group was loaded from the log."""

    def expire(self) -> Outcome[str]:
        """Act on every deadline that has come. The reply is a line for the log, or empty."""

    def join(self, request: JoinRequest) -> Outcome[JoinReply]: ...

    def sync(self, request: SyncRequest) -> Outcome[SyncReply]: ...

    def heartbeat(self, identity: MemberIdentity, generation: int) -> Outcome[None]: ...

    def leave(self, members: Sequence[MemberIdentity]) -> Outcome[list[ErrorCode]]: ...


class Groups(Protocol):
    """The groups of one partition, as the requests of a protocol see them."""

    groups: dict[GroupId, Group]
    topics_version: Offset  # The metadata offset of the last creation or deletion of a topic.

    def find(self, group_id: GroupId) -> Group | None:
        """Return a group, or None. An id with only offsets counts as an empty classic group."""

    def note_partitions(
        self,
        group_id: GroupId,
        member_id: str,
        context: TurnContext,
        keeps: Callable[[tuple[TopicName, int]], bool] | None,
    ) -> None: ...

    def require_type[AnyGroup: Group](
        self, group_id: GroupId, group_type: type[AnyGroup]
    ) -> AnyGroup:
        """Return a group of this type. Raises GroupIdNotFound, also for one of another type."""
