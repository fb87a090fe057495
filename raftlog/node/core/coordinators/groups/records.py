"""The types that all records of `__consumer_offsets` share, and the records of offsets.

Keys and values are Kafka's, byte for byte. Only a provisional offset has a tagged field of
raftlog's own, which Kafka and earlier releases skip.

Offsets are written as value version 4, which has their topic id, as in Kafka 4.4. One without
an id has version 3, or 1 if the client chose the retention. All releases read versions 0 to 4.
Source: group-coordinator/src/main/resources/common/message/OffsetCommit{Key,Value}.json
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, NamedTuple, Protocol

from msgspec import Struct

from raftlog.base.ids import NO_UUID, TopicId
from raftlog.base.protocol.declarations import Bool, Int32, Int64, Layout, String, Uuid, Versions

NO_TIMESTAMP_MS: Final = -1
# This makes a named tuple in half the time of its constructor, which counts for each offset.
new_tuple: Final = tuple.__new__


class Key(Protocol):
    """The key of a record about a group."""

    @property
    def group_id(self) -> str: ...


class ByGroup(NamedTuple):
    """The fields of the key of a group's record. Each kind of record has a key class of its own."""

    group_id: String


class ByMember(NamedTuple):
    """The fields of the key of a member's record."""

    group_id: String
    member_id: String


class CoordinatorRecord(NamedTuple):
    """One record; `value` None is a tombstone."""

    key: Key
    value: Struct | None


class RecordKind(Struct, frozen=True):
    """One kind of record.

    Its keys begin with `number`. `values` has the layout of each value version, and `written` is
    the version in which new records are written.
    """

    number: int
    key: type[Any]
    values: Mapping[int, Layout[Any]]
    written: int = 0


def versions_of(value: type[Any]) -> Mapping[int, Layout[Any]]:
    """Return the layouts of offsets and classic groups, which are flexible from version 4 on."""
    return {version: Layout(value, version, flexible=version >= 4) for version in range(5)}


class OffsetKey(NamedTuple):
    """The key of a group's committed offset on one partition."""

    group_id: String
    topic: String
    partition: Int32


class OffsetValue(Struct, frozen=True, gc=False):
    """A committed offset.

    `expire_timestamp_ms` is -1 unless the client chose a retention (OffsetCommit v2-4). Such an
    offset has no `topic_id`, nor has one that was written by 0.6.0 or an older Kafka.

    `is_provisional` is set if the coordinator gave the offset to a group without commits. Clients
    never see it. See `provisional.py`.
    """

    offset: Int64
    leader_epoch: Annotated[Int32, Versions(since=3, absent=-1)]
    metadata: String
    commit_timestamp_ms: Int64
    expire_timestamp_ms: Annotated[Int64, Versions(since=1, until=1)] = NO_TIMESTAMP_MS
    topic_id: Annotated[Uuid, Versions(since=4, tag=0)] = NO_UUID
    is_provisional: Annotated[Bool, Versions(since=4, tag=10_000)] = False

    def belongs_to(self, topic_id: TopicId) -> bool:
        """False if the offset was committed for another topic of the same name."""
        return self.topic_id.int in (0, topic_id.int)


EXPIRING_OFFSET_VERSION: Final = 1  # The only one that has `expire_timestamp_ms`.
TOPIC_ID_OFFSET_VERSION: Final = 4
OFFSET_RECORDS: Final = (RecordKind(1, OffsetKey, versions_of(OffsetValue), written=3),)
