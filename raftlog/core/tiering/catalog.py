"""All remote segments of a cluster, as the records of `__remote_log_metadata` describe them.

A broker keeps a snapshot of the catalog, so that a start reads only the newer records. The snapshot is a cache: it is dropped if it is
damaged, or if the topic does not have the records that it was made from. Its format is a version byte, chunks of MessagePack that each
follow their length, and a CRC-32 of all that.
"""

from __future__ import annotations

import struct
from collections.abc import Generator
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from raftlog.core.tiering.records import RemoteRecord, SegmentAdded, SegmentUpdated
from raftlog.core.tiering.segments import RemoteName, RemotePartition, RemoteSegment, SegmentState
from raftlog.ids import NO_LEADER_EPOCH, NO_UUID, LeaderEpoch, Offset, TopicId

SNAPSHOT_VERSION: Final = 1
SEGMENTS_PER_CHUNK: Final = 500  # Each takes about a millisecond to add.
_UINT32: Final = struct.Struct(">I")


class Position(NamedTuple):
    """How far a partition of the topic was read, and the leader epoch of the last record."""

    offset: Offset = 0
    epoch: LeaderEpoch = NO_LEADER_EPOCH


class _Head(msgspec.Struct, array_like=True):
    topic_id: TopicId
    positions: dict[int, Position]


class _Chunk(msgspec.Struct, array_like=True):
    name: RemoteName
    finished: list[RemoteSegment]
    unfinished: list[tuple[RemoteSegment, SegmentState]] = []
    deleted_ends: dict[LeaderEpoch, Offset] = {}


class Catalog:
    """The remote segments of all partitions. `topic_id` is that of `__remote_log_metadata`."""

    def __init__(self, topic_id: TopicId = NO_UUID) -> None:
        self.topic_id = topic_id
        self.positions: dict[int, Position] = {}
        self.partitions: dict[RemoteName, RemotePartition] = {}

    def of(self, name: RemoteName) -> RemotePartition:
        """Return the segments of a partition. An empty result may not get later ones."""
        return self.partitions.get(name) or RemotePartition(name)

    def replay(self, record: RemoteRecord) -> None:
        """Apply a committed record. Raises ValueError if it makes no sense."""
        if isinstance(record, SegmentAdded):
            if not 0 <= record.start_offset <= record.last_offset or record.size_bytes < 0 or not record.epochs:
                raise ValueError("its offsets, size or epochs are invalid")
            self._known(record.segment_id.name).add(record.segment)
        elif isinstance(record, SegmentUpdated):
            self.of(record.segment_id.name).update(record.segment_id.id.bytes, SegmentState(record.state))

    def _known(self, name: RemoteName) -> RemotePartition:
        if name not in self.partitions:
            self.partitions[name] = RemotePartition(name)
        return self.partitions[name]

    def to_snapshot(self) -> Generator[None, None, bytes]:
        """Return the content of a snapshot. Works in slices, between which nothing may be replayed."""
        content = bytearray((SNAPSHOT_VERSION,))
        _write(content, _Head(self.topic_id, self.positions))
        for name, partition in self.partitions.items():
            _write(content, _Chunk(name, [], list(partition.unfinished.values()), partition.deleted_ends))
            for start in range(0, len(partition.finished), SEGMENTS_PER_CHUNK):
                _write(content, _Chunk(name, partition.finished[start : start + SEGMENTS_PER_CHUNK]))
                yield
        return bytes(content + _UINT32.pack(crc32(content)))

    @classmethod
    def from_snapshot(cls, content: bytes) -> Generator[None, None, Catalog]:
        """Works in slices. Raises ValueError if the snapshot is damaged or has another version."""
        view = memoryview(content)[: -_UINT32.size]
        if len(view) <= _UINT32.size or view[0] != SNAPSHOT_VERSION or content[len(view) :] != _UINT32.pack(crc32(view)):
            raise ValueError("it is damaged, or of another version")
        encoded, position = _read(view, 1)
        head = msgspec.msgpack.decode(encoded, type=_Head)
        catalog = cls(head.topic_id)
        catalog.positions = head.positions
        while position < len(view):
            encoded, position = _read(view, position)
            chunk = msgspec.msgpack.decode(encoded, type=_Chunk)
            partition = catalog._known(chunk.name)
            partition.deleted_ends |= chunk.deleted_ends
            for segment, state in (*((segment, SegmentState.COPY_FINISHED) for segment in chunk.finished), *chunk.unfinished):
                partition.add(segment, state)
            yield
        return catalog


def _write(content: bytearray, item: _Head | _Chunk) -> None:
    encoded = msgspec.msgpack.encode(item)
    content += _UINT32.pack(len(encoded)) + encoded


def _read(view: memoryview, position: int) -> tuple[memoryview, int]:
    end = position + _UINT32.size + _UINT32.unpack_from(view, position)[0]
    return view[position + _UINT32.size : end], end
