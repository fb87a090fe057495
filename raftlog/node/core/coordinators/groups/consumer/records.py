"""The records of consumer groups (KIP-848) in `__consumer_offsets`.

Keys and values are Kafka's, byte for byte.

A coordinator keeps the values themselves as the state of the group. All values are version 0 and
flexible.
Source: group-coordinator/src/main/resources/common/message/ConsumerGroup*{Key,Value}.json
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Final, NamedTuple

from msgspec import Struct, field

from raftlog.base.ids import EPOCH_MAX, TopicId
from raftlog.base.protocol.declarations import (
    Bytes,
    Int8,
    Int32,
    Int64,
    Layout,
    Stored,
    String,
    Uuid,
    Versions,
)
from raftlog.node.core.coordinators.groups.records import ByGroup, ByMember, RecordKind

NO_EPOCH: Final = -1


class TopicPartitions(NamedTuple):
    topic_id: Uuid
    partitions: tuple[Int32, ...]


def _by_topic(topics: Iterable[TopicPartitions]) -> Mapping[TopicId, frozenset[int]]:
    return {topic.topic_id: frozenset(topic.partitions) for topic in topics if topic.partitions}


def in_id_order[T](by_topic: Mapping[TopicId, T]) -> list[tuple[TopicId, T]]:
    """Return the items by topic id. Integers compare much faster than the ids themselves."""
    return sorted(by_topic.items(), key=lambda item: item[0].int)


def _in_order(partitions: Mapping[TopicId, frozenset[int]]) -> Iterator[TopicPartitions]:
    """Yield the partitions sorted, so that equal values are encoded as equal bytes."""
    for topic_id, numbers in in_id_order(partitions):
        yield TopicPartitions(topic_id, tuple(sorted(numbers)))


# The partitions of each topic. No topic has an empty set.
Partitions = Annotated[
    Mapping[TopicId, frozenset[int]], Stored(tuple[TopicPartitions, ...], _by_topic, _in_order)
]


class OwnedPartitions(Struct, frozen=True):
    """Partitions of a topic, with the epoch in which the member got each.

    Records from before Kafka 4.3 have no epochs.
    """

    topic_id: Uuid
    partitions: tuple[Int32, ...]
    epochs: Annotated[tuple[Int32, ...] | None, Versions(tag=0)] = ()


def _owned_by_topic(topics: Iterable[OwnedPartitions]) -> Mapping[TopicId, Mapping[int, int]]:
    owned = {}
    for topic in topics:
        epochs = topic.epochs
        if not epochs or len(epochs) != len(topic.partitions):
            epochs = (EPOCH_MAX,) * len(topic.partitions)
        if topic.partitions:
            owned[topic.topic_id] = dict(zip(topic.partitions, epochs, strict=True))
    return owned


def _owned_in_order(owned: Mapping[TopicId, Mapping[int, int]]) -> Iterator[OwnedPartitions]:
    for topic_id, epochs in in_id_order(owned):
        numbers = tuple(sorted(epochs))
        yield OwnedPartitions(topic_id, numbers, tuple(map(epochs.__getitem__, numbers)))


# For each topic, the epoch in which the member got each of its partitions; EPOCH_MAX if that is not
# known. No topic has an empty map.
Owned = Annotated[
    Mapping[TopicId, Mapping[int, int]],
    Stored(tuple[OwnedPartitions, ...], _owned_by_topic, _owned_in_order),
]


def partitions_of(owned: Owned) -> Partitions:
    return {topic_id: frozenset(numbers) for topic_id, numbers in owned.items()}


class MemberState(enum.IntEnum):
    STABLE = 0  # The member has the whole target assignment of its epoch.
    UNREVOKED = 1  # It must revoke partitions before it gets the next epoch.
    UNRELEASED = 2  # It is at the newest epoch and waits for partitions that others still own.
    UNKNOWN = 127  # Written by a later release.

    @classmethod
    def _missing_(cls, value: object) -> MemberState:
        return cls.UNKNOWN


class ConsumerGroupKey(ByGroup): ...


class PartitionMetadataKey(ByGroup):
    """The metadata of the group's topics. Kafka before 4.1 wrote it instead of a hash."""


class MemberMetadataKey(ByMember): ...


class TargetEpochKey(ByGroup): ...


class TargetMemberKey(ByMember): ...


class CurrentAssignmentKey(ByMember): ...


class RegexKey(NamedTuple):
    group_id: String
    regex: String


class ConsumerGroupValue(Struct, frozen=True):
    """The group epoch, and a hash of the subscribed topics.

    `metadata_hash` is 0 if the group has no topics, or if the hash is not known.
    """

    epoch: Int32
    metadata_hash: Annotated[Int64, Versions(tag=0)] = 0


class PartitionMetadataValue(Struct, frozen=True):
    """A record whose content is ignored. It is decoded only so that it can be deleted."""


class ClassicProtocol(NamedTuple):
    name: String
    metadata: Bytes


class ClassicMetadata(Struct, frozen=True):
    """The JoinGroup data of a classic member of a consumer group.

    `protocols` are in the member's order of preference.
    """

    session_timeout_ms: Int32
    protocols: tuple[ClassicProtocol, ...]


class MemberMetadata(Struct, frozen=True, kw_only=True):
    """The subscription and the properties of a member.

    `topics` are sorted. `regex` is empty if the member has given it up.
    """

    instance_id: String | None = None
    rack_id: String | None = None
    client_id: String = ""
    client_host: String = ""
    topics: tuple[String, ...] = ()
    regex: String | None = None
    rebalance_timeout_ms: Int32 = -1
    server_assignor: String | None = None
    classic: Annotated[ClassicMetadata | None, Versions(tag=0)] = None


class TargetEpochValue(Struct, frozen=True):
    epoch: Int32


class TargetMemberValue(Struct, frozen=True):
    partitions: Partitions


class CurrentAssignment(Struct, frozen=True, kw_only=True):
    """The partitions that a member owns. It owns `revoking` until it reports them revoked."""

    epoch: Int32 = 0
    previous_epoch: Int32 = NO_EPOCH
    state: Annotated[MemberState, Stored(Int8, MemberState, int)] = MemberState.STABLE
    assigned: Owned = field(default_factory=dict)
    revoking: Owned = field(default_factory=dict)


class ResolvedRegex(Struct, frozen=True):
    """The topics that matched as of the metadata at offset `version`."""

    topics: Annotated[frozenset[str], Stored(tuple[String, ...], frozenset, sorted)]
    version: Int64
    timestamp_ms: Int64


type ConsumerKey = (
    ConsumerGroupKey
    | PartitionMetadataKey
    | MemberMetadataKey
    | TargetEpochKey
    | TargetMemberKey
    | CurrentAssignmentKey
    | RegexKey
)
type ConsumerValue = (
    ConsumerGroupValue
    | PartitionMetadataValue
    | MemberMetadata
    | TargetEpochValue
    | TargetMemberValue
    | CurrentAssignment
    | ResolvedRegex
)

CONSUMER_RECORDS: Final = (
    RecordKind(3, ConsumerGroupKey, {0: Layout(ConsumerGroupValue, 0)}),
    RecordKind(4, PartitionMetadataKey, {0: Layout(PartitionMetadataValue, 0, flexible=False)}),
    RecordKind(5, MemberMetadataKey, {0: Layout(MemberMetadata, 0)}),
    RecordKind(6, TargetEpochKey, {0: Layout(TargetEpochValue, 0)}),
    RecordKind(7, TargetMemberKey, {0: Layout(TargetMemberValue, 0)}),
    RecordKind(8, CurrentAssignmentKey, {0: Layout(CurrentAssignment, 0)}),
    RecordKind(16, RegexKey, {0: Layout(ResolvedRegex, 0)}),
)
