"""The requests of the classic protocol and their replies. Source: KIP-345, KIP-394, KIP-814."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.errors import ErrorCode
from raftlog.node.core.coordinators.groups.classic.group import (
    NO_GENERATION,
    NO_MEMBER_ID,
    MemberProtocol,
)
from raftlog.node.core.coordinators.shard import TurnContext

# The number of characters of a name that go into a member id. Each takes up to 4 bytes, and the id
# must fit into a string of Kafka's protocol.
NAME_IN_ID_MAX: Final = 8000


class JoinRequest(Struct, frozen=True, kw_only=True):
    """JoinGroup."""

    member_id: str
    group_instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    protocols: tuple[MemberProtocol, ...]
    member_id_required: bool = True  # JoinGroup v4 and above (KIP-394)
    can_skip_assignment: bool = True  # JoinGroup v9 (KIP-814)

    def new_member_id(self, context: TurnContext) -> str:
        name = self.client_id if self.group_instance_id is None else self.group_instance_id
        return f"{name[:NAME_IN_ID_MAX]}-{context.new_id()}"


class SyncRequest(Struct, frozen=True, kw_only=True):
    """SyncGroup. Only the leader sends `assignments`, by member id."""

    member_id: str
    group_instance_id: str | None
    generation: int
    protocol_type: str | None
    protocol: str | None
    assignments: Mapping[str, bytes]


class MemberIdentity(NamedTuple):
    """A member as Heartbeat and LeaveGroup name it.

    An administrator removes a member by its instance id alone.
    """

    member_id: str
    group_instance_id: str | None


class JoinedMember(NamedTuple):
    """A member as the leader sees it."""

    member_id: str
    group_instance_id: str | None
    metadata: bytes


class JoinReply(Struct, frozen=True, kw_only=True):
    error: ErrorCode = ErrorCode.none
    member_id: str = NO_MEMBER_ID
    generation: int = NO_GENERATION
    protocol_type: str | None = None
    protocol: str | None = None
    leader: str = NO_MEMBER_ID
    skip_assignment: bool = False
    members: tuple[JoinedMember, ...] = ()


class SyncReply(Struct, frozen=True, kw_only=True):
    error: ErrorCode = ErrorCode.none
    protocol_type: str | None = None
    protocol: str | None = None
    assignment: bytes = b""
