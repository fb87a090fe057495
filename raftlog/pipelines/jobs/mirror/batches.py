"""PURE. Turns the batches of a source into those of a mirror topic.

A mirror topic has no gaps between batches, and no producer ids: see `node/core/log/mirrored.py`. So
empty batches fill the offsets of markers and of aborted or compacted batches, and the producer id
is removed from all other batches. Nearly all keep their records unchanged, still compressed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftlog.base.errors import InvalidRecord
from raftlog.base.ids import MIRROR_BATCHES_MAX, NO_LEADER_EPOCH, NO_TIMESTAMP, Offset
from raftlog.base.protocol.batches import (
    DELETE_HORIZON,
    HEADER_BYTES,
    MAGIC,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    TRANSACTIONAL,
    BatchHeader,
    Compression,
    build_batch,
    varint,
)
from raftlog.base.protocol.compression import compress
from raftlog.base.protocol.partial_batches import PlacedRecord, content_of, place_records
from raftlog.base.protocol.record_fields import read_varint
from raftlog.clients.records.batch_fetcher.unpacking import BATCH_BYTES_MAX

from .target import Batch, Chunk

BATCH_OFFSETS_MAX: Final = 2**31 - 1
# Each empty batch of the largest size needs a segment of its own on the target.
GAP_OFFSETS_MAX: Final = 1000 * BATCH_OFFSETS_MAX

_EMPTY: Final = BatchHeader(
    base_offset=0,
    length=0,
    leader_epoch=NO_LEADER_EPOCH,
    magic=MAGIC,
    crc=0,
    attributes=0,
    last_offset_delta=0,
    base_timestamp_ms=NO_TIMESTAMP,
    max_timestamp_ms=NO_TIMESTAMP,
    producer_id=NO_PRODUCER_ID,
    producer_epoch=NO_PRODUCER_EPOCH,
    base_sequence=NO_SEQUENCE,
    record_count=0,
)


class Piece(NamedTuple):
    """Batches of one partition that fit into one request."""

    content: bytes
    batch_count: int


def pieces_of(chunk: Chunk, *, size_bytes_max: int) -> list[Piece]:
    """Return the batches for all offsets of a chunk. An oversized batch is its own piece.

    Raises RaftlogError if a batch must be decoded and is malformed, or if a gap is too large.
    """
    pieces = []
    batches: list[bytes | memoryview] = []
    size_bytes = 0
    for batch in _mirrored(chunk):
        is_full = size_bytes + len(batch) > size_bytes_max or len(batches) == MIRROR_BATCHES_MAX
        if batches and is_full:
            pieces.append(Piece(b"".join(batches), len(batches)))
            batches = []
            size_bytes = 0
        batches.append(batch)
        size_bytes += len(batch)
    if batches:
        pieces.append(Piece(b"".join(batches), len(batches)))
    return pieces


def _mirrored(chunk: Chunk) -> Iterator[bytes | memoryview]:
    offset = chunk.start_offset
    for header, batch in chunk.batches:
        if header.base_offset < chunk.first_offset or header.attributes & DELETE_HORIZON:
            rebuilt = _rebuilt(header, batch, max(chunk.first_offset, header.base_offset))
            if rebuilt is None:
                continue
            header, batch = rebuilt
        elif header.producer_id != NO_PRODUCER_ID or header.attributes & TRANSACTIONAL:
            batch = _without_producer(header, bytes(batch[HEADER_BYTES:]))
        if header.base_offset > offset:
            yield from _empty_batches(range(offset, header.base_offset))
        yield batch
        offset = header.end_offset
    yield from _empty_batches(range(offset, chunk.end_offset))


def _empty_batches(offsets: range) -> Iterator[bytes]:
    if len(offsets) > GAP_OFFSETS_MAX:
        raise InvalidRecord(
            f"{len(offsets):,} offsets without a record are more than a mirror topic can skip"
        )
    for start in offsets[::BATCH_OFFSETS_MAX]:
        count = min(BATCH_OFFSETS_MAX, offsets.stop - start)
        header = _EMPTY._replace(base_offset=start, last_offset_delta=count - 1)
        yield build_batch(header, b"", compression=Compression.NONE)


def _without_producer(header: BatchHeader, payload: bytes) -> bytes:
    anonymous = header._replace(
        attributes=header.attributes & ~TRANSACTIONAL,
        producer_id=NO_PRODUCER_ID,
        producer_epoch=NO_PRODUCER_EPOCH,
        base_sequence=NO_SEQUENCE,
    )
    return build_batch(anonymous, payload, compression=Compression(header.compression))


def _rebuilt(header: BatchHeader, batch: bytes | memoryview, start_offset: Offset) -> Batch | None:
    """Return a batch that begins at `start_offset`, or None if it would have no record.

    Deleted records before that offset must not return. The batch also loses its delete horizon, so
    that the target keeps its tombstones for its own consumers.
    """
    content = content_of(header, batch, size_bytes_max=BATCH_BYTES_MAX)
    kept = [record for record in place_records(header, content) if record.offset >= start_offset]
    if not kept:
        return None
    first_delta_ms = kept[0].timestamp_delta_ms
    largest_ms = header.base_timestamp_ms + max(record.timestamp_delta_ms for record in kept)
    changed = header._replace(
        base_offset=start_offset,
        last_offset_delta=header.last_offset - start_offset,
        attributes=header.attributes & ~DELETE_HORIZON,
        base_timestamp_ms=header.base_timestamp_ms + first_delta_ms,
        max_timestamp_ms=header.max_timestamp_ms if header.is_log_append_time else largest_ms,
        record_count=len(kept),
    )
    records = _moved(content, kept, base_offset=start_offset, shift_ms=first_delta_ms)
    payload = compress(b"".join(records), Compression(header.compression))
    return changed, _without_producer(changed, payload)


def _moved(
    content: bytes, records: Sequence[PlacedRecord], *, base_offset: Offset, shift_ms: int
) -> Iterator[bytes]:
    """Yield the records with deltas relative to a new base offset and base timestamp."""
    for record in records:
        _, position = read_varint(content, record.body)
        _, position = read_varint(content, position)
        attributes = content[record.body - 1 : record.body]
        deltas = varint(record.timestamp_delta_ms - shift_ms) + varint(record.offset - base_offset)
        body = attributes + deltas + content[position : record.end]
        yield varint(len(body)) + body
