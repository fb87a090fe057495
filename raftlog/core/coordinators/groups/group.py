"""What all types of groups offer. Start here to add a type.

A type is a package beside `classic` and `consumer`, and an entry in `types.py`. The package has two
classes: a `Group`, the state that its records keep, and its `Decisions`, which are taken about
groups of every type. `members.py` has most of both for groups whose members have epochs. The
requests of the type's own protocol are functions of the partition's `Groups`, such as
`consumer.heartbeat.consumer_heartbeat`. Only the conversion of a group knows two types.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence, Set
from typing import Any, ClassVar, Protocol, TypeVar

from raftlog.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.core.coordinators.groups.offsets import CommitRequest, OffsetsOwner
from raftlog.core.coordinators.groups.records import CoordinatorRecord, RecordKind
from raftlog.core.coordinators.shard import Outcome, TurnContext
from raftlog.errors import ErrorCode
from raftlog.ids import GroupId, Offset, TopicName


class Group(OffsetsOwner, Protocol):
    """The state of one group.

    It is made with the group id alone. What no record keeps, such as sessions, may change at any
    time.
    """

    TYPE: ClassVar[str]  # As ListGroups shows it.
    RECORDS: ClassVar[Sequence[RecordKind]]  # A tombstone of the first kind deletes the group.

    def __init__(self, group_id: GroupId) -> None: ...

    @property
    def state(self) -> enum.Enum:
        """Its value is the name that clients see."""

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
        """True if it is deleted once it has no committed offsets."""

    def apply(self, key: Any, value: Any) -> None:
        """Apply a committed record of this type, other than the tombstone that deletes the group."""

    def as_stored(self) -> Group | None:
        """Return the group as its committed records alone describe it, or None if it has none.

        This object is not used afterwards.
        """

    def tombstones(self) -> list[CoordinatorRecord]:
        """Return the records that delete the group."""

    def next_deadline_ms(self) -> int | None:
        """When `Decisions.expire` has something to do, on the monotonic clock. None: never."""

    def topics_changed(self, names: Set[TopicName]) -> bool | None:
        """These topics were created, changed or deleted.

        True: `Decisions.expire` has something to do now.
        """

    def validate_commit(
        self, request: CommitRequest, context: TurnContext, *, in_transaction: bool = False
    ) -> None:
        """Check who commits offsets. Raises ApiError."""

    def validate_fetch(self, *, member_id: str | None, epoch: int) -> None:
        """Check who asks for the group's offsets. Raises ApiError."""


class Decisions(Protocol):
    """One decision about a group.

    Members that use the classic protocol may be in a group of any type.
    """

    def begin(self) -> None:
        """Begin new sessions: the group was read from the log."""

    def expire(self) -> Outcome[str]:
        """Act on every deadline that has come. The reply is a line for the log, or empty."""

    def join(self, request: JoinRequest) -> Outcome[JoinReply]: ...

    def sync(self, request: SyncRequest) -> Outcome[SyncReply]: ...

    def heartbeat(self, identity: MemberIdentity, generation: int) -> Outcome[None]: ...

    def leave(self, members: Sequence[MemberIdentity]) -> Outcome[list[ErrorCode]]: ...


AnyGroup = TypeVar("AnyGroup", bound=Group)


class Groups(Protocol):
    """The groups of one partition, as the requests of a protocol see them."""

    groups: dict[GroupId, Group]
    topics_version: Offset  # The metadata offset at which a topic was created or deleted last.

    def find(self, group_id: GroupId) -> Group | None:
        """Return a group. One that has committed offsets only is an empty classic group."""

    def require_type(self, group_id: GroupId, group_type: type[AnyGroup]) -> AnyGroup:
        """Raises GroupIdNotFound, also for a group of another type."""
