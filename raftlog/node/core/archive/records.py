"""Kafka's records in `__remote_log_metadata`, and its partitioner for them.

A record has no key. Its value is three varints (frame version 1, type, version 0) and a body in
flexible encoding.
Source: KIP-405; Kafka's `storage/src/main/resources/message/RemoteLog*.json`.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Mapping
from typing import Annotated, Any, Final

from msgspec import Struct

from raftlog.base.ids import NodeId
from raftlog.base.protocol.declarations import (
    Bool,
    Bytes,
    Int8,
    Int32,
    Int64,
    Layout,
    String,
    Uuid,
    Versions,
)
from raftlog.base.protocol.primitives import UNREADABLE
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState

FRAME_VERSION: Final = 1
_WORD: Final = 0xFFFFFFFF
_MURMUR_FACTOR: Final = 0x5BD1E995
_MURMUR_SEED: Final = 0x9747B28C


class PartitionEntry(Struct, frozen=True):
    name: String
    id: Uuid
    partition: Int32


class SegmentId(Struct, frozen=True):
    partition: PartitionEntry
    id: Uuid

    @property
    def name(self) -> ArchiveName:
        return ArchiveName(self.partition.name, self.partition.id, self.partition.partition)


class EpochEntry(Struct, frozen=True):
    leader_epoch: Int32
    offset: Int64


class SegmentAdded(Struct, frozen=True, kw_only=True):
    """RemoteLogSegmentMetadataRecord: the upload of a segment has started."""

    segment_id: SegmentId
    start_offset: Int64
    last_offset: Int64
    broker_id: Int32
    max_timestamp_ms: Int64
    event_timestamp_ms: Int64
    epochs: tuple[EpochEntry, ...]
    size_bytes: Int32
    custom_metadata: Bytes | None = None
    state: Int8 = SegmentState.COPY_STARTED.value
    has_no_aborted: Annotated[Bool, Versions(tag=0)] = False

    @property
    def segment(self) -> RemoteSegment:
        return RemoteSegment(
            id=self.segment_id.id.bytes,
            start_offset=self.start_offset,
            end_offset=self.last_offset + 1,
            size_bytes=self.size_bytes,
            max_timestamp_ms=self.max_timestamp_ms,
            started_ms=self.event_timestamp_ms,
            epochs=tuple(sorted((entry.leader_epoch, entry.offset) for entry in self.epochs)),
        )


class SegmentUpdated(Struct, frozen=True, kw_only=True):
    """RemoteLogSegmentMetadataUpdateRecord: a segment has its next state."""

    segment_id: SegmentId
    broker_id: Int32
    event_timestamp_ms: Int64
    custom_metadata: Bytes | None = None
    state: Int8


class PartitionDeleted(Struct, frozen=True, kw_only=True):
    """RemotePartitionDeleteMetadataRecord. Kafka declares it, but never writes it."""

    partition: PartitionEntry
    broker_id: Int32
    event_timestamp_ms: Int64
    state: Int8


type RemoteRecord = SegmentAdded | SegmentUpdated | PartitionDeleted
_TYPES: Final = (SegmentAdded, SegmentUpdated, PartitionDeleted)
_LAYOUTS: Final[Mapping[bytes, Layout[Any]]] = {
    bytes((FRAME_VERSION, number, 0)): Layout(cls, 0) for number, cls in enumerate(_TYPES)
}


def added(
    name: ArchiveName, segment: RemoteSegment, *, broker_id: NodeId, has_aborted: bool
) -> SegmentAdded:
    return SegmentAdded(
        segment_id=_segment_id(name, segment),
        start_offset=segment.start_offset,
        last_offset=segment.end_offset - 1,
        broker_id=broker_id,
        max_timestamp_ms=segment.max_timestamp_ms,
        event_timestamp_ms=segment.started_ms,
        epochs=tuple(EpochEntry(*entry) for entry in segment.epochs),
        size_bytes=segment.size_bytes,
        has_no_aborted=not has_aborted,
    )


def updated(
    name: ArchiveName,
    segment: RemoteSegment,
    state: SegmentState,
    *,
    broker_id: NodeId,
    now_ms: int,
) -> SegmentUpdated:
    return SegmentUpdated(
        segment_id=_segment_id(name, segment),
        broker_id=broker_id,
        event_timestamp_ms=now_ms,
        state=state.value,
    )


def _segment_id(name: ArchiveName, segment: RemoteSegment) -> SegmentId:
    return SegmentId(PartitionEntry(*name), uuid.UUID(bytes=segment.id))


def encode(record: RemoteRecord) -> bytes:
    out = bytearray((FRAME_VERSION, _TYPES.index(type(record)), 0))
    _LAYOUTS[bytes(out)].write(out, record)
    return bytes(out)


def decode(value: bytes) -> RemoteRecord:
    """Raises ValueError for a value that is no such record."""
    layout = _LAYOUTS.get(value[:3])
    if layout is None:
        raise ValueError("its type or version is unknown")
    try:
        record: RemoteRecord = layout.read(value, 3)[0]
    except UNREADABLE as error:
        raise ValueError(f"it is damaged: {error}") from None
    return record


def metadata_partition(name: ArchiveName, partition_count: int) -> int:
    """Return the partition of `__remote_log_metadata` that has the records about a log.

    As in Kafka, it is murmur2 of Java's hash of the topic id's two halves and the partition index.
    """
    java_hash = 1
    for half in reversed(struct.unpack(">QQ", name.topic_id.bytes)):
        java_hash = 31 * java_hash + ((half ^ (half >> 32)) & _WORD)
    java_hash = (31 * java_hash + name.partition) & _WORD

    # murmur2 of the four big-endian bytes of that hash.
    word = int.from_bytes(java_hash.to_bytes(4, "big"), "little")
    word = (word * _MURMUR_FACTOR) & _WORD
    word = ((word ^ (word >> 24)) * _MURMUR_FACTOR) & _WORD
    code = (((_MURMUR_SEED ^ 4) * _MURMUR_FACTOR) & _WORD) ^ word
    code = ((code ^ (code >> 13)) * _MURMUR_FACTOR) & _WORD
    code ^= code >> 15
    return int(code & (_WORD >> 1)) % partition_count
