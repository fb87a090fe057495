"""The records of `__share_group_state`, with Kafka's keys and values byte for byte.

A snapshot has the whole state of a share partition, and an update what has changed since. A
tombstone of the snapshot deletes it.
Source: share-coordinator/src/main/resources/common/message/Share{Snapshot,Update}{Key,Value}.json
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Struct

from raftlog.base.errors import InvalidRecord, InvalidRequest
from raftlog.base.ids import format_uuid, parse_uuid
from raftlog.base.protocol.declarations import Int32, Int64, Layout, String, Uuid, Versions
from raftlog.base.protocol.primitives import INT16, UNREADABLE
from raftlog.node.core.coordinators.share.batches import StateBatch

NO_OFFSET: Final = -1
NO_COUNT: Final = -1


class SharePartition(NamedTuple):
    """A partition as one share group reads it: the key of its records.

    `str()` returns its key for FindCoordinator.
    """

    group_id: String
    topic_id: Uuid
    partition: Int32

    @lru_cache(maxsize=256)  # noqa: B019 - Each write of a state needs it twice.
    def __str__(self) -> str:
        return f"{self.group_id}:{format_uuid(self.topic_id)}:{self.partition}"

    @classmethod
    def parse(cls, key: str) -> SharePartition:
        """The inverse of `str()`. A group id may have colons. Raises InvalidRequest."""
        group_id, _, rest = key.rpartition(":")
        group_id, _, topic_id = group_id.rpartition(":")
        try:
            if group_id.strip():
                return cls(group_id, parse_uuid(topic_id), int(rest))
        except ValueError:
            pass
        raise InvalidRequest(
            f"the key of a share partition must be GROUP:TOPIC_ID:PARTITION, not {key!r}"
        )


class Snapshot(Struct, frozen=True, kw_only=True):
    """The whole state of a share partition.

    `delivery_complete_count` is the number of finished records from `start_offset` on, or -1 if it
    is not known.
    """

    snapshot_epoch: Int32
    state_epoch: Int32
    leader_epoch: Int32
    start_offset: Int64
    delivery_complete_count: Annotated[Int32, Versions(tag=0)] = NO_COUNT
    create_timestamp_ms: Int64
    write_timestamp_ms: Int64
    batches: tuple[StateBatch, ...]


class Update(Struct, frozen=True, kw_only=True):
    """A change since the last snapshot. `start_offset` is -1 if it has not changed."""

    snapshot_epoch: Int32
    leader_epoch: Int32
    start_offset: Int64
    delivery_complete_count: Annotated[Int32, Versions(tag=0)] = NO_COUNT
    batches: tuple[StateBatch, ...]


type StateValue = Snapshot | Update


class StateRecord(NamedTuple):
    """One record; `value` None is the tombstone of a snapshot."""

    key: SharePartition
    value: StateValue | None


_SNAPSHOT_KEY: Final = 0
_UPDATE_KEY: Final = 1
_KEY: Final = Layout(SharePartition, 0, flexible=False)
_VALUES: Final[Mapping[int, Layout[Any]]] = {
    _SNAPSHOT_KEY: Layout(Snapshot, 0),
    _UPDATE_KEY: Layout(Update, 0),
}
_VERSION: Final = INT16.pack(0)


def encode(record: StateRecord) -> tuple[bytes, bytes | None]:
    number = _UPDATE_KEY if isinstance(record.value, Update) else _SNAPSHOT_KEY
    key = _encode_key(number, record.key)
    if record.value is None:
        return key, None
    value = bytearray(_VERSION)
    _VALUES[number].write(value, record.value)
    return key, bytes(value)


@lru_cache(maxsize=256)  # Each acknowledgement writes the same key again.
def _encode_key(number: int, partition: SharePartition) -> bytes:
    key = bytearray(INT16.pack(number))
    _KEY.write(key, partition)
    return bytes(key)


def decode(key: bytes, value: bytes | None) -> StateRecord | None:
    """Return the record, or None for an unknown kind, which is skipped as in Kafka.

    Raises InvalidRecord for a damaged record and for an unknown value version.
    """
    try:
        number = INT16.unpack_from(key)[0]
        if number not in _VALUES or (value is None and number == _UPDATE_KEY):
            return None
        partition = _KEY.read(key, INT16.size)[0]
        if value is None:
            return StateRecord(partition, None)
        if value[: INT16.size] != _VERSION:
            raise InvalidRecord(
                f"value version {INT16.unpack_from(value)[0]} of {partition} is unknown"
            )
        return StateRecord(partition, _VALUES[number].read(value, INT16.size)[0])
    except UNREADABLE as error:
        raise InvalidRecord(f"a record of the share coordinator is damaged: {error}") from error
