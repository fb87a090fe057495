"""The records of share groups (KIP-932) in `__consumer_offsets`.

Keys and values are Kafka's, byte for byte.

A coordinator keeps the values themselves as the state of the group. All values are version 0 and
flexible.
Source: group-coordinator/src/main/resources/common/message/ShareGroup*{Key,Value}.json
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, ClassVar, Final, NamedTuple

from msgspec import Struct, field

from raftlog.base.ids import TopicId
from raftlog.base.protocol.declarations import (
    Int8,
    Int32,
    Int64,
    Layout,
    Stored,
    String,
    Uuid,
    Versions,
)
from raftlog.node.core.coordinators.groups.consumer.records import (
    NO_EPOCH,
    MemberState,
    Partitions,
    in_id_order,
)
from raftlog.node.core.coordinators.groups.records import ByGroup, ByMember, RecordKind


class ShareMemberKey(ByMember): ...


class ShareGroupKey(ByGroup): ...


class ShareTargetEpochKey(ByGroup): ...


class ShareTargetKey(ByMember): ...


class ShareAssignmentKey(ByMember): ...


class ShareStatesKey(ByGroup): ...


class ShareMember(Struct, frozen=True, kw_only=True):
    """The subscription and the properties of a member. `topics` are sorted."""

    instance_id: ClassVar[None] = None  # There are no static members.
    rack_id: String | None = None
    client_id: String = ""
    client_host: String = ""
    topics: tuple[String, ...] = ()


class ShareGroupValue(Struct, frozen=True):
    """The group epoch, and a hash of the subscribed topics, which is 0 if there are none."""

    epoch: Int32
    metadata_hash: Int64 = 0


class ShareTargetEpoch(Struct, frozen=True):
    epoch: Int32
    timestamp_ms: Annotated[Int64, Versions(tag=0)] = 0


class ShareTarget(Struct, frozen=True):
    partitions: Partitions


class ShareAssignment(Struct, frozen=True, kw_only=True):
    """The partitions that a member reads, and the epoch that its heartbeats must have.

    `state` is always stable, because members of a share group never have to revoke partitions.
    """

    epoch: Int32 = 0
    previous_epoch: Int32 = NO_EPOCH
    state: Annotated[MemberState, Stored(Int8, MemberState, int)] = MemberState.STABLE
    assigned: Partitions = field(default_factory=dict)


class TopicStates(NamedTuple):
    """Partitions of one topic."""

    name: str
    partitions: frozenset[int]


class _StoredStates(NamedTuple):
    topic_id: Uuid
    name: String
    partitions: tuple[Int32, ...]


class _StoredName(NamedTuple):
    topic_id: Uuid
    name: String


def _states_by_topic(topics: Iterable[_StoredStates]) -> Mapping[TopicId, TopicStates]:
    return {
        topic.topic_id: TopicStates(topic.name, frozenset(topic.partitions)) for topic in topics
    }


def _states_in_order(states: Mapping[TopicId, TopicStates]) -> Iterator[_StoredStates]:
    for topic_id, topic in in_id_order(states):
        yield _StoredStates(topic_id, topic.name, tuple(sorted(topic.partitions)))


def _names_by_topic(topics: Iterable[_StoredName]) -> Mapping[TopicId, str]:
    return {topic.topic_id: topic.name for topic in topics}


def _names_in_order(names: Mapping[TopicId, str]) -> list[_StoredName]:
    return [_StoredName(topic_id, name) for topic_id, name in in_id_order(names)]


_States = Annotated[
    Mapping[TopicId, TopicStates],
    Stored(tuple[_StoredStates, ...], _states_by_topic, _states_in_order),
]
_Names = Annotated[
    Mapping[TopicId, str], Stored(tuple[_StoredName, ...], _names_by_topic, _names_in_order)
]


class ShareStates(Struct, frozen=True):
    """Which partitions have a state in `__share_group_state`.

    `deleting` has the names of topics whose states are being deleted.
    """

    initializing: _States = field(default_factory=dict)
    initialized: _States = field(default_factory=dict)
    deleting: _Names = field(default_factory=dict)


type ShareKey = (
    ShareGroupKey
    | ShareMemberKey
    | ShareTargetEpochKey
    | ShareTargetKey
    | ShareAssignmentKey
    | ShareStatesKey
)
type ShareValue = (
    ShareGroupValue | ShareMember | ShareTargetEpoch | ShareTarget | ShareAssignment | ShareStates
)

SHARE_RECORDS: Final = (
    RecordKind(11, ShareGroupKey, {0: Layout(ShareGroupValue, 0)}),
    RecordKind(10, ShareMemberKey, {0: Layout(ShareMember, 0)}),
    RecordKind(12, ShareTargetEpochKey, {0: Layout(ShareTargetEpoch, 0)}),
    RecordKind(13, ShareTargetKey, {0: Layout(ShareTarget, 0)}),
    RecordKind(14, ShareAssignmentKey, {0: Layout(ShareAssignment, 0)}),
    RecordKind(15, ShareStatesKey, {0: Layout(ShareStates, 0)}),
)
