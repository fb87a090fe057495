"""The three objects of a remote segment, in the layout of Aiven's tiered storage plugin.

- `.log` has the batches, unchanged.
- `.indexes` has five indexes, one after the other.
- `.rsm-manifest` is JSON that says where each index is.

The manifest is written last and deleted first, so a segment with a manifest is complete. The plugin
does not read the manifest's field `remoteLogSegmentMetadata`, so raftlog keeps its checksums and
the owner's generation there.
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Annotated, Any, Final, NamedTuple
from uuid import UUID

import msgspec
from msgspec import Struct

from raftlog.base.environment import Buffer
from raftlog.base.ids import NodeId, Offset, TopicId, TopicName, format_uuid, parse_uuid
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.core.archive.envelope import StoredOffset
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment
from raftlog.node.core.log.transactions import AbortedTransaction

LOG: Final = ".log"
INDEXES: Final = ".indexes"
MANIFEST: Final = ".rsm-manifest"
BLOCK_BYTES: Final = 2**20  # The unit in which a log is checked, read and cached.
PLUGIN_CHUNK_BYTES: Final = 4 * 2**20  # The unit in which the plugin reads.

OFFSET_ENTRY: Final = struct.Struct(">II")  # The entries of Kafka's index files.
TIME_ENTRY: Final = struct.Struct(">qI")
ABORTED_ENTRY: Final = struct.Struct(">hqqqq")
_MARKER_OFFSET: Final = 3  # The position of this field in an ABORTED_ENTRY.

_CRC_END: Final = b'%08x"}}'
_CRC_END_BYTES: Final = len(_CRC_END % 0)
_FOLDER: Final = re.compile(r"([^/]+)-([A-Za-z0-9_-]{22})/")

# These three limits are those of Kafka's record of a segment.
type _Size = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]
type _Epoch = Annotated[int, msgspec.Meta(ge=-1, lt=2**31)]
type _Time = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


def topic_folder(topic: TopicName, topic_id: TopicId) -> str:
    """Return the prefix of all objects of a topic."""
    return f"{topic}-{format_uuid(topic_id)}/"


def topic_of(key: str) -> tuple[TopicName, TopicId] | None:
    """Return the topic in whose folder an object is, or None."""
    match = _FOLDER.match(key)
    if match is None:
        return None
    topic, topic_id = match.groups()
    return topic, parse_uuid(topic_id)


def key_of(name: ArchiveName, segment: RemoteSegment) -> str:
    """Return the key of a segment's objects, without their suffix."""
    folder = f"{topic_folder(name.topic, name.topic_id)}{name.partition}"
    return f"{folder}/{segment.start_offset:020d}-{format_uuid(UUID(bytes=segment.id))}"


class Checksums(Struct, frozen=True, rename="camel"):
    """The CRC-32C of `.indexes`, and of each block of `.log`."""

    indexes: int
    blocks: tuple[int, ...]


class _Range(Struct, frozen=True):
    position: _Size
    size: _Size


class _Ranges(Struct, frozen=True, rename="camel"):
    offset: _Range
    timestamp: _Range
    producer_snapshot: _Range
    leader_epoch: _Range
    transaction: _Range | None


class _Chunks(Struct, frozen=True, rename="camel"):
    type: str
    original_chunk_size: int
    original_file_size: _Size
    transformed_chunk_size: int = 0
    final_transformed_chunk_size: int = 0


class _TopicPartition(Struct, frozen=True):
    topic: str
    partition: _Size


class _Partition(Struct, frozen=True, rename="camel"):
    topic_id: str
    topic_partition: _TopicPartition


class _SegmentId(Struct, frozen=True, rename="camel"):
    topic_id_partition: _Partition
    id: str


class _Description(Struct, frozen=True, rename="camel"):
    remote_log_segment_id: _SegmentId
    start_offset: StoredOffset
    end_offset: StoredOffset  # Inclusive.
    max_timestamp_ms: _Time
    broker_id: NodeId
    event_timestamp_ms: _Time
    segment_leader_epochs: dict[_Epoch, StoredOffset]
    raftlog_checksums: Checksums | None = None
    raftlog_generation: int | None = None  # The generation of the archive's owner.
    # The CRC-32C of the manifest up to this value, in hexadecimal. It must be the last field.
    raftlog_crc: str | None = None


class Manifest(Struct, frozen=True, rename="camel", omit_defaults=True):
    """The content of a `.rsm-manifest`."""

    version: str
    chunk_index: _Chunks
    segment_indexes: _Ranges
    compression: bool
    remote_log_segment_metadata: _Description
    encryption: Any = None

    @classmethod
    def parse(cls, content: Buffer) -> Manifest:
        """Raises ValueError if it is damaged, or if raftlog can't read its segment."""
        try:
            manifest = msgspec.json.decode(content, type=cls)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"it is not a manifest: {error}") from None
        if manifest.version != "1":
            raise ValueError(f"its version is {manifest.version}, and this release reads version 1")
        if manifest.compression or manifest.encryption is not None:
            raise ValueError(
                "Kafka's plugin has compressed or encrypted its segment, which raftlog can't read"
            )
        # Kafka's manifests have no checksum. Test two fields, so that damage to one of them does
        # not make a manifest of raftlog look like Kafka's.
        own = manifest.remote_log_segment_metadata
        is_of_raftlog = own.raftlog_crc is not None or own.raftlog_generation is not None
        if is_of_raftlog and _sealed(content) != content:
            raise ValueError("its checksum is wrong")
        return manifest

    @property
    def checksums(self) -> Checksums | None:
        """None if Kafka has written the segment."""
        return self.remote_log_segment_metadata.raftlog_checksums

    @property
    def indexes_bytes(self) -> int:
        """The size of `.indexes`."""
        return max(  # type: ignore[no-any-return]
            each.position + each.size
            for each in msgspec.structs.astuple(self.segment_indexes)
            if each is not None
        )

    def described(self) -> tuple[ArchiveName, RemoteSegment]:
        """Return the segment as `__remote_log_metadata` has it. Raises ValueError."""
        found = self.remote_log_segment_metadata
        partition = found.remote_log_segment_id.topic_id_partition
        segment_id = parse_uuid(found.remote_log_segment_id.id).bytes
        name = ArchiveName(
            partition.topic_partition.topic,
            parse_uuid(partition.topic_id),
            partition.topic_partition.partition,
        )
        return name, RemoteSegment(
            id=segment_id,
            start_offset=found.start_offset,
            end_offset=found.end_offset + 1,
            size_bytes=self.chunk_index.original_file_size,
            max_timestamp_ms=found.max_timestamp_ms,
            started_ms=found.event_timestamp_ms,
            epochs=tuple(sorted(found.segment_leader_epochs.items())),
        )


class Indexes(NamedTuple):
    """The content of `.indexes`.

    Each part has the format of Kafka's file, and is searched without parsing it.
    """

    offsets: Buffer
    times: Buffer
    producers: Buffer  # A producer snapshot as of the segment's end.
    epochs: Buffer  # `leader-epoch-checkpoint`, from the log's start to the segment's end.
    aborted: Buffer

    @classmethod
    def parse(cls, manifest: Manifest, content: Buffer) -> Indexes:
        """Raises ValueError if the content does not fit the manifest."""
        view = memoryview(content)
        where = manifest.segment_indexes
        if manifest.checksums is not None and manifest.checksums.indexes != crc32c(view):
            raise ValueError("its checksum does not match the manifest")
        ranges = [each or _Range(0, 0) for each in msgspec.structs.astuple(where)]
        if (
            any(each.position + each.size > len(view) for each in ranges)
            or ranges[-1].size % ABORTED_ENTRY.size
        ):
            raise ValueError("its size does not match the manifest")
        return cls(*(view[each.position : each.position + each.size] for each in ranges))

    def position_for(self, relative_offset: int) -> int:
        """Return the position in the log from which to search for an offset."""
        count = len(self.offsets) // OFFSET_ENTRY.size
        after = bisect_right(
            range(count),
            relative_offset,
            key=lambda place: OFFSET_ENTRY.unpack_from(self.offsets, place * OFFSET_ENTRY.size)[0],
        )
        if not after:
            return 0
        _, position = OFFSET_ENTRY.unpack_from(self.offsets, (after - 1) * OFFSET_ENTRY.size)
        return int(position)

    def relative_offset_for(self, timestamp_ms: int) -> int:
        """Return the offset from which to search for the first record at or after a time."""
        count = len(self.times) // TIME_ENTRY.size
        before = bisect_left(
            range(count),
            timestamp_ms,
            key=lambda place: TIME_ENTRY.unpack_from(self.times, place * TIME_ENTRY.size)[0],
        )
        if not before:
            return 0
        _, relative_offset = TIME_ENTRY.unpack_from(self.times, (before - 1) * TIME_ENTRY.size)
        return int(relative_offset)

    def aborted_from(self, offset: Offset) -> Iterator[AbortedTransaction]:
        """Yield the aborted transactions whose markers are at or after `offset`."""
        size = ABORTED_ENTRY.size
        first = bisect_left(
            range(len(self.aborted) // size),
            offset,
            key=lambda place: ABORTED_ENTRY.unpack_from(self.aborted, place * size)[_MARKER_OFFSET],
        )
        return (
            AbortedTransaction(*entry[1:])
            for entry in ABORTED_ENTRY.iter_unpack(memoryview(self.aborted)[first * size :])
        )


def encode_objects(
    name: ArchiveName,
    segment: RemoteSegment,
    indexes: Indexes,
    blocks: tuple[int, ...],
    *,
    broker_id: NodeId,
    generation: int | None = None,
) -> tuple[bytes, bytes]:
    """Return the content of `.indexes` and of the manifest.

    `blocks` are the checksums of the log.
    """
    content = b"".join(indexes)
    ranges = []
    position = 0
    for index in indexes:
        ranges.append(_Range(position, len(index)))
        position += len(index)
    partition = _Partition(format_uuid(name.topic_id), _TopicPartition(name.topic, name.partition))
    description = _Description(
        remote_log_segment_id=_SegmentId(partition, format_uuid(UUID(bytes=segment.id))),
        start_offset=segment.start_offset,
        end_offset=segment.end_offset - 1,
        max_timestamp_ms=segment.max_timestamp_ms,
        broker_id=broker_id,
        event_timestamp_ms=segment.started_ms,
        segment_leader_epochs=dict(segment.epochs),
        raftlog_checksums=Checksums(crc32c(content), blocks),
        raftlog_generation=generation,
        raftlog_crc=f"{0:08x}",  # `_sealed` fills it in.
    )
    last_chunk_bytes = (segment.size_bytes - 1) % PLUGIN_CHUNK_BYTES + 1
    chunks = _Chunks(
        "fixed", PLUGIN_CHUNK_BYTES, segment.size_bytes, PLUGIN_CHUNK_BYTES, last_chunk_bytes
    )
    offsets, times, producers, epochs, aborted = ranges
    where = _Ranges(offsets, times, producers, epochs, aborted if len(indexes.aborted) else None)
    return content, _sealed(msgspec.json.encode(Manifest("1", chunks, where, False, description)))


def _sealed(manifest: Buffer) -> bytes:
    """Return the manifest with the correct checksum in its last field."""
    start = bytes(manifest[:-_CRC_END_BYTES])
    return start + _CRC_END % crc32c(start)
