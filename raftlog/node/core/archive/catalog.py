"""All remote segments of a cluster, as the records of `__remote_log_metadata` describe them.

Each broker and the archive have a snapshot of the catalog, so that a start reads only the newer
records. A snapshot is a cache: it is dropped if it is damaged, or if the topic does not have the
records that it was made from. Its format is a version byte, chunks of MessagePack that each follow
their length, and a CRC-32 of all that.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator, Iterator
from itertools import chain
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from raftlog.base.environment import Buffer
from raftlog.base.ids import NO_LEADER_EPOCH, NO_UUID, LeaderEpoch, Offset, TopicId
from raftlog.base.protocol.batches import iterate_batches, iterate_records
from raftlog.node.core.archive.records import RemoteRecord, SegmentAdded, SegmentUpdated, decode
from raftlog.node.core.archive.segments import (
    ArchiveName,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)

SNAPSHOT_FILE: Final = "raftlog-remote-segments"  # In the first log directory that is online.
SNAPSHOT_KEY: Final = "raftlog/remote-segments"  # In the archive.
SNAPSHOT_VERSION: Final = 1
SEGMENTS_PER_CHUNK: Final = 500  # Each takes about a millisecond to add.
RECORDS_PER_SLICE: Final = 30  # About a millisecond.
_UINT32: Final = struct.Struct(">I")


class CatalogPosition(NamedTuple):
    """How far a partition of the topic was read.

    `epoch` and `crc` are those of the batch that has the last record read.
    """

    offset: Offset = 0
    epoch: LeaderEpoch = NO_LEADER_EPOCH
    crc: int = 0


class _Head(msgspec.Struct, array_like=True):
    topic_id: TopicId
    positions: dict[int, CatalogPosition]


class _Chunk(msgspec.Struct, array_like=True):
    name: ArchiveName
    finished: list[RemoteSegment]
    unfinished: list[tuple[RemoteSegment, SegmentState]] = []
    deleted_ends: dict[LeaderEpoch, Offset] = {}


class Catalog:
    """The remote segments of all partitions. `topic_id` is that of `__remote_log_metadata`."""

    def __init__(self, topic_id: TopicId = NO_UUID) -> None:
        self.topic_id = topic_id
        self.positions: dict[int, CatalogPosition] = {}
        self.partitions: dict[ArchiveName, RemotePartition] = {}

    def of(self, name: ArchiveName) -> RemotePartition:
        """Return the segments of a partition.

        For an unknown partition, the result is a temporary object that sees no later segments.
        """
        return self.partitions.get(name) or RemotePartition(name)

    @property
    def record_count(self) -> int:
        """The number of records that were read."""
        return sum(position.offset for position in self.positions.values())

    def read(
        self, index: int, batches: Buffer, *, ignored: Callable[[Offset, ValueError], None]
    ) -> Generator[None]:
        """Replay the new records of a partition of the topic.

        Works in slices, and may be stopped after each. Raises CorruptMessage.
        """
        for header, batch in iterate_batches(batches):
            if header.end_offset < self.positions.get(index, CatalogPosition()).offset:
                continue
            for record in () if header.is_control else iterate_records(batch):
                next_offset = self.positions.get(index, CatalogPosition()).offset
                if record.offset < next_offset or record.value is None:
                    continue
                try:
                    self.replay(decode(record.value))
                except ValueError as error:
                    ignored(record.offset, error)
                # Advance after each record, because the caller may stop at the next yield.
                self.positions[index] = CatalogPosition(
                    record.offset + 1, header.leader_epoch, header.crc
                )
                if (record.offset + 1) % RECORDS_PER_SLICE == 0:
                    yield
            self.positions[index] = CatalogPosition(
                header.end_offset, header.leader_epoch, header.crc
            )

    def replay(self, record: RemoteRecord) -> None:
        """Apply a committed record. Raises ValueError if it is invalid."""
        if isinstance(record, SegmentAdded):
            if (
                not 0 <= record.start_offset <= record.last_offset
                or record.size_bytes < 0
                or not record.epochs
            ):
                raise ValueError("its offsets, size or epochs are invalid")
            self._known(record.segment_id.name).add(record.segment)
        elif isinstance(record, SegmentUpdated):
            self.of(record.segment_id.name).update(
                record.segment_id.id.bytes, SegmentState(record.state)
            )

    def _known(self, name: ArchiveName) -> RemotePartition:
        if name not in self.partitions:
            self.partitions[name] = RemotePartition(name)
        return self.partitions[name]

    def to_snapshot(self) -> Generator[None, None, bytes]:
        """Return the content of a snapshot.

        Works in slices, between which nothing may be replayed.
        """
        parts = []
        crc = 0
        for part in chain([bytes((SNAPSHOT_VERSION,))], map(_encode, self._items())):
            parts.append(part)
            crc = crc32(part, crc)
            yield
        return b"".join((*parts, _UINT32.pack(crc)))

    def _items(self) -> Iterator[_Head | _Chunk]:
        yield _Head(self.topic_id, self.positions)
        for name, partition in self.partitions.items():
            yield _Chunk(
                name,
                partition.finished[:SEGMENTS_PER_CHUNK],
                list(partition.unfinished.values()),
                partition.deleted_ends,
            )
            for start in range(SEGMENTS_PER_CHUNK, len(partition.finished), SEGMENTS_PER_CHUNK):
                yield _Chunk(name, partition.finished[start : start + SEGMENTS_PER_CHUNK])

    @classmethod
    def from_snapshot(cls, content: Buffer) -> Generator[None, None, Catalog]:
        """Read a snapshot. Works in slices.

        Raises ValueError if the snapshot is damaged or has another version.
        """
        view = memoryview(content)[: -_UINT32.size]
        if (
            len(view) <= _UINT32.size
            or view[0] != SNAPSHOT_VERSION
            or content[len(view) :] != _UINT32.pack(crc32(view))
        ):
            raise ValueError("it is damaged, or of another version")
        try:
            return (yield from cls._decode(view))
        except (msgspec.DecodeError, struct.error, RecursionError, IndexError) as error:
            raise ValueError(f"it is damaged: {error}") from None

    @classmethod
    def _decode(cls, view: memoryview) -> Generator[None, None, Catalog]:
        encoded, position = _read(view, 1)
        head = msgspec.msgpack.decode(encoded, type=_Head)
        catalog = cls(head.topic_id)
        catalog.positions = head.positions
        while position < len(view):
            encoded, position = _read(view, position)
            chunk = msgspec.msgpack.decode(encoded, type=_Chunk)
            partition = catalog._known(chunk.name)
            partition.deleted_ends |= chunk.deleted_ends
            for segment in chunk.finished:
                partition.add(segment, SegmentState.COPY_FINISHED)
            for segment, state in chunk.unfinished:
                partition.add(segment, state)
            yield
        return catalog


def _encode(item: _Head | _Chunk) -> bytes:
    encoded = msgspec.msgpack.encode(item)
    return _UINT32.pack(len(encoded)) + encoded


def _read(view: memoryview, position: int) -> tuple[memoryview, int]:
    """Return the chunk at `position`, and the position after it."""
    (size_bytes,) = _UINT32.unpack_from(view, position)
    end = position + _UINT32.size + size_bytes
    return view[position + _UINT32.size : end], end
