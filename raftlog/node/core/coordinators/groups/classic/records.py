"""The record of a classic group in `__consumer_offsets`, with Kafka's key and value byte for byte.

It is written as version 3, as Kafka 4 does. Versions 0 to 4 are read.
Source: group-coordinator/src/main/resources/common/message/GroupMetadata{Key,Value}.json
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from msgspec import Struct

from raftlog.base.protocol.declarations import Bytes, Int32, Int64, String, Versions
from raftlog.node.core.coordinators.groups.records import NO_TIMESTAMP_MS, RecordKind, versions_of


class GroupKey(NamedTuple):
    group_id: String


class MemberValue(Struct, frozen=True):
    """One member of a group, as of an assignment.

    `rebalance_timeout_ms` is -1 if an old record lacks it.
    """

    member_id: String
    group_instance_id: Annotated[String | None, Versions(since=3, absent=None)]
    client_id: String
    client_host: String
    rebalance_timeout_ms: Annotated[Int32, Versions(since=1, absent=-1)]
    session_timeout_ms: Int32
    subscription: Bytes
    assignment: Bytes


class GroupValue(Struct, frozen=True, gc=False):
    """A classic group, written with each new assignment and when the group becomes empty."""

    protocol_type: String
    generation: Int32
    protocol: String | None
    leader: String | None
    state_timestamp_ms: Annotated[Int64, Versions(since=2, absent=NO_TIMESTAMP_MS)]
    members: tuple[MemberValue, ...]


CLASSIC_RECORDS: Final = (RecordKind(2, GroupKey, versions_of(GroupValue), written=3),)
