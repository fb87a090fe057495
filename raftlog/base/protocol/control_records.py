"""Control records: transaction markers, and Raft's own records in the metadata log.

Brokers and controllers write them. Consumers never pass them to the application.

The key is an int16 version, 0, and an int16 type. Kafka's own readers skip tagged fields that they
do not know.
Source: https://kafka.apache.org/documentation/#controlbatch, KIP-595, KIP-630.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Struct

from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import NO_TIMESTAMP, LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.declarations import Int16, Int32, Int64, Layout, Versions
from raftlog.base.protocol.primitives import UNREADABLE
from raftlog.base.protocol.schemas import ITEM_LIMIT, ITEMS_PER_REQUEST_MAX, Fields, data_message

_KEY: Final = struct.Struct(">hh")
_END_MARKER: Final = struct.Struct(">hi")  # Version, epoch of the transaction coordinator.


class ControlType(enum.IntEnum):
    ABORT = 0
    COMMIT = 1
    LEADER_CHANGE = 2
    SNAPSHOT_HEADER = 3
    SNAPSHOT_FOOTER = 4
    KRAFT_VERSION = 5
    KRAFT_VOTERS = 6


class SnapshotHeader(Struct, frozen=True, kw_only=True):
    """The first record of a snapshot. Kafka does not have the tagged fields, and ignores them.

    `raft_index` is the index of the last entry in it. `end_offset` repeats the file's name.
    """

    version: Int16 = 0
    last_contained_ms: Int64
    raft_index: Annotated[Int64 | None, Versions(tag=16000)] = None
    end_offset: Annotated[Int64 | None, Versions(tag=16001)] = None


class ChangeVoter(Struct, frozen=True):
    voter_id: Int32


class LeaderChange(Struct, frozen=True, kw_only=True):
    """The first record of a leader in the metadata log.

    `epoch` repeats the batch's leader epoch where the CRC covers it. Kafka ignores it.
    """

    version: Int16 = 0
    leader_id: Int32
    voters: tuple[ChangeVoter, ...]
    granting_voters: tuple[ChangeVoter, ...] = ()
    epoch: Annotated[Int32 | None, Versions(tag=16000)] = None


_SNAPSHOT_HEADER: Final = Layout(SnapshotHeader, 0)
_LEADER_CHANGE: Final = Layout(LeaderChange, 0)


def control_record_key(kind: int) -> bytes:
    return _KEY.pack(0, kind)


def control_type_of(record: Record) -> int:
    """Return the type of a control record, which may be one that ControlType lacks.

    Raises CorruptMessage.
    """
    try:
        _version, kind = _KEY.unpack_from(record.key or b"")
    except struct.error:
        raise CorruptMessage(f"the control record at offset {record.offset} has no type") from None
    return int(kind)


def encode_control_batch(
    kind: ControlType, value: bytes, *, base_offset: Offset, epoch: LeaderEpoch, timestamp_ms: int
) -> bytes:
    return encode_control_records(
        [(kind, value)], base_offset=base_offset, epoch=epoch, timestamp_ms=timestamp_ms
    )


def encode_control_records(
    records: Iterable[tuple[ControlType, bytes]],
    *,
    base_offset: Offset,
    epoch: LeaderEpoch,
    timestamp_ms: int,
) -> bytes:
    """Return one control batch with several records."""
    numbered = [
        Record(base_offset + delta, timestamp_ms, control_record_key(kind), value)
        for delta, (kind, value) in enumerate(records)
    ]
    return encode_batch(numbered, base_offset=base_offset, leader_epoch=epoch, control=True)


def coordinator_epoch_of(record: Record) -> int:
    """Return the epoch of the transaction coordinator that wrote an end marker.

    Raises CorruptMessage.
    """
    try:
        _version, epoch = _END_MARKER.unpack_from(record.value or b"")
    except struct.error:
        raise CorruptMessage(
            f"the end marker at offset {record.offset} has no coordinator epoch"
        ) from None
    return int(epoch)


def encode_end_marker(
    producer_id: ProducerId,
    epoch: ProducerEpoch,
    *,
    committed: bool,
    coordinator_epoch: int,
    timestamp_ms: int,
) -> bytes:
    """Return the control batch that commits or aborts a producer's transaction."""
    key = control_record_key(ControlType.COMMIT if committed else ControlType.ABORT)
    record = Record(0, timestamp_ms, key, _END_MARKER.pack(0, coordinator_epoch))
    return encode_batch(
        [record], producer_id=producer_id, producer_epoch=epoch, control=True, transactional=True
    )


def encode_skip(last_offset: Offset, *, epoch: LeaderEpoch) -> bytes:
    """Return a control batch that makes a consumer continue after `last_offset`.

    The batch is only sent, and is never stored in a log. It is a commit marker without a producer:
    all clients know this type, and no client has such a transaction.
    """
    return encode_control_batch(
        ControlType.COMMIT,
        _END_MARKER.pack(0, 0),
        base_offset=last_offset,
        epoch=epoch,
        timestamp_ms=NO_TIMESTAMP,
    )


def encode_leader_change(
    leader_id: NodeId, voters: Iterable[NodeId], *, epoch: LeaderEpoch | None = None
) -> bytes:
    out = bytearray()
    change = LeaderChange(leader_id=leader_id, voters=tuple(map(ChangeVoter, voters)), epoch=epoch)
    _LEADER_CHANGE.write(out, change)
    return bytes(out)


def read_leader_change(value: bytes) -> LeaderChange:
    """As `decode_leader_change`, but with the field that Kafka does not have.

    Raises CorruptMessage.
    """
    try:
        return _LEADER_CHANGE.read(value, 0)[0]
    except UNREADABLE as error:
        raise CorruptMessage(f"the record of a new leader is damaged: {error}") from None


def decode_leader_change(value: bytes) -> Fields:
    """Return the fields of the record that a new leader writes first. Raises CorruptMessage."""
    ITEM_LIMIT.reset(ITEMS_PER_REQUEST_MAX)
    try:
        return data_message("leader_change_message").version(0).read(value, 0)[0]
    except UNREADABLE as error:
        raise CorruptMessage(f"the record of a new leader is damaged: {error}") from None


def encode_snapshot_header(header: SnapshotHeader) -> bytes:
    out = bytearray()
    _SNAPSHOT_HEADER.write(out, header)
    return bytes(out)


def decode_snapshot_header(value: bytes) -> SnapshotHeader:
    """Decode the value of a snapshot's first record. Raises CorruptMessage."""
    try:
        return _SNAPSHOT_HEADER.read(value, 0)[0]
    except UNREADABLE as error:
        raise CorruptMessage(f"the snapshot's header is damaged: {error}") from None
