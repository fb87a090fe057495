"""PURE. Corrects the offset or the leader epoch of a batch in a damaged object.

The checksum of a batch covers neither field. A damaged offset can move a batch within a gap that
compaction has left, without breaking the order. A group could then skip the batch.

The manifest has a checksum for each block. Assuming that one field is the only wrong one, that
checksum gives the value that the field must have had. For almost all fields this value is
impossible, which identifies the wrong field.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.protocol.batches import HEADER_BYTES, BatchHeader, parse_header
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.core.archive.objects import BLOCK_BYTES, Manifest

POLYNOMIAL: Final = 0x82F63B78  # CRC-32C uses it with the lowest bit first.
FIELD_BYTES: Final = 4  # A checksum of 32 bits can correct this many adjacent bytes.
FIELD_POSITIONS: Final = (0, 4, 12)  # These are the two halves of the offset, and the leader epoch.


class Block(NamedTuple):
    """A block with a wrong checksum. `difference` is the XOR of that and the right one."""

    positions: range
    difference: int


class _Correction(NamedTuple):
    place: int  # The index of the batch in the object.
    position: int
    header: bytes


def wrong_blocks(content: Buffer, manifest: Manifest) -> list[Block]:
    """Return the damaged blocks of an object. The manifests of Apache Kafka show none."""
    if manifest.checksums is None:
        return []
    view = memoryview(content)
    blocks = []
    for number, expected in enumerate(manifest.checksums.blocks):
        start = number * BLOCK_BYTES
        part = view[start : start + BLOCK_BYTES]
        if difference := crc32c(part) ^ expected:
            blocks.append(Block(range(start, start + len(part)), difference))
    return blocks


def spans_of(headers: Sequence[BatchHeader], manifest: Manifest) -> list[range]:
    """Return the offsets of each batch, between two empty ranges at the limits of the object."""
    _, segment = manifest.described()
    return [
        range(segment.start_offset, segment.start_offset),
        *(range(header.base_offset, header.end_offset) for header in headers),
        range(segment.end_offset, segment.end_offset),
    ]


def corrected(content: bytes, headers: Sequence[BatchHeader], manifest: Manifest) -> bytes:
    """Return the object with each damaged block corrected, if exactly one correction is possible.

    `headers` has the headers of all its batches. Their own checksums must be right.
    """
    _, segment = manifest.described()
    spans = spans_of(headers, manifest)
    overlaps = {
        place for place, (first, second) in enumerate(pairwise(spans)) if first.stop > second.start
    }

    def is_possible(correction: _Correction) -> bool:
        header = parse_header(correction.header)
        place = correction.place
        before, _, after = spans[place : place + 3]
        return (
            before.stop <= header.base_offset
            and header.end_offset <= after.start
            and overlaps <= {place, place + 1}
            and header.leader_epoch == segment.epoch_at(header.base_offset)
        )

    result = bytearray(content)
    for block in wrong_blocks(content, manifest):
        possible = list(filter(is_possible, _corrections(content, headers, block)))
        if len(possible) == 1:
            (only,) = possible
            result[only.position : only.position + HEADER_BYTES] = only.header
    return bytes(result)


def _corrections(
    content: bytes, headers: Sequence[BatchHeader], block: Block
) -> Iterator[_Correction]:
    """Yield each change of one field that gives the block its checksum, from the last field on.

    A CRC is linear. So the difference of two checksums, computed backwards to a position, is the
    change of the four bytes there that causes it.
    """
    difference = block.difference
    reached = block.positions.stop
    position = len(content)
    for place in reversed(range(len(headers))):
        position -= headers[place].size_bytes
        for field in reversed(FIELD_POSITIONS):
            start = max(position + field, block.positions.start)
            end = min(position + field + FIELD_BYTES, block.positions.stop)
            if start >= end:
                continue
            difference = _backwards(difference, reached - start)
            reached = start
            size_bytes = end - start
            if difference.bit_length() > 8 * size_bytes:
                continue  # The field crosses a limit of the block.
            value = int.from_bytes(content[start:end], "little") ^ difference
            header = bytearray(content[position : position + HEADER_BYTES])
            header[start - position : end - position] = value.to_bytes(size_bytes, "little")
            yield _Correction(place, position, bytes(header))


def _backwards(state: int, size_bytes: int) -> int:
    """Return the state that a CRC had before this many zero bytes."""
    for _ in range(size_bytes):
        state = ((state & 0xFFFFFF) << 8) ^ _BEFORE_BYTE[state >> 24]
    return state


def _before_byte(state: int) -> int:
    for _ in range(8):
        state = ((state ^ POLYNOMIAL) << 1) | 1 if state >> 31 else state << 1
    return state


_BEFORE_BYTE: Final = tuple(_before_byte(high_byte << 24) for high_byte in range(256))
