"""Finds the intact batches in a segment or a snapshot of the metadata log, also after damage.

A batch with one flipped bit counts as intact, and is returned as it was written. The CRC finds such
a bit in the bytes that it covers. The length is right if the CRC matches, and the base offset
follows from the batch before. The caller checks the leader epoch.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from msgspec import Struct

from raftlog.base.environment import Buffer
from raftlog.base.errors import ApiError
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.base.protocol.batches import (
    CRC_START,
    EPOCH_END,
    HEADER_BYTES,
    MAGIC,
    BatchHeader,
    decode_batch,
    pack_before_crc_start,
    parse_header,
    patch,
    verify,
)
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.storage.side_files.bit_flips import differ_in_one_bit, with_bit_restored

BYTES_PER_SLICE: Final = 32 * 1024  # Scanning this many bytes of small batches takes about 2 ms.
LENGTH_BITS: Final = 32

# No batch of the metadata log has a producer id, a producer epoch or a sequence. So all headers
# have these bytes, and a search for them finds the next batch after a damaged range.
_NO_PRODUCER: Final = b"\xff" * 14
_NO_PRODUCER_POSITION: Final = 43


class ScannedBatch(Struct):
    """An intact batch, and where it is in its file."""

    position: int
    header: BatchHeader
    content: Buffer
    is_corrected: bool = False

    @property
    def end_position(self) -> int:
        return self.position + len(self.content)

    def correct(self, *, base_offset: Offset, leader_epoch: LeaderEpoch) -> None:
        """Set the fields that the CRC does not cover."""
        prefix = patch(self.header.length, base_offset=base_offset, leader_epoch=leader_epoch)
        self.content = prefix + bytes(self.content[EPOCH_END:])
        self.header = parse_header(self.content)
        self.is_corrected = True


def scan_batches(
    content: bytes,
    *,
    start_offset: Offset,
    synced_offset: Offset,
) -> Generator[None, None, list[ScannedBatch]]:
    """Return the intact batches of a file, in the order of their offsets. There may be gaps.

    No base offset from `synced_offset` on is corrected: after a crash, a batch there may be left
    over from before a truncation.
    """
    view = memoryview(content)
    batches: list[ScannedBatch] = []
    position = 0
    end_position = 0  # The end of the last intact batch.
    end_offset = start_offset
    pause_position = BYTES_PER_SLICE
    while position < len(content):
        skipped_bytes = position - end_position
        batch = _intact_at(view, position)
        # Corrections are tried only directly after an intact batch, where the next must begin.
        if batch is None and not skipped_bytes:
            batch = yield from _corrected_at(view, position)
        if batch is not None and not skipped_bytes and end_offset < synced_offset:
            _correct_offset(batch, end_offset)
        # Each record has at least one byte, so the skipped bytes limit a gap in the offsets.
        if batch is not None and 0 <= batch.header.base_offset - end_offset <= skipped_bytes:
            batches.append(batch)
            position = end_position = batch.end_position
            end_offset = batch.header.end_offset
        else:
            position = _next_candidate(content, position)
        if position >= pause_position:
            pause_position = position + BYTES_PER_SLICE
            yield
    return batches


def _intact_at(content: Buffer, position: int) -> ScannedBatch | None:
    try:
        header = verify(content, position)
    except ApiError:
        return None
    return ScannedBatch(position, header, content[position : position + header.size_bytes])


def _correct_offset(batch: ScannedBatch, expected: Offset) -> None:
    found = batch.header.base_offset
    if found != expected and differ_in_one_bit(found, expected):
        batch.correct(base_offset=expected, leader_epoch=batch.header.leader_epoch)


def _next_candidate(content: bytes, position: int) -> int:
    """Return the next position after this one at which a batch may begin."""
    found = content.find(_NO_PRODUCER, position + 1 + _NO_PRODUCER_POSITION)
    return len(content) if found < 0 else found - _NO_PRODUCER_POSITION


def _corrected_at(view: memoryview, position: int) -> Generator[None, None, ScannedBatch | None]:
    """Return the batch at a position if a single bit of it has flipped."""
    rest = view[position:]
    if len(rest) < HEADER_BYTES:
        return None
    found = parse_header(rest)

    # Try each bit of the length first, because the CRC can't be computed without the length.
    for bit in range(LENGTH_BITS):
        header = found._replace(length=_with_bit_flipped(found.length, bit))
        if _fits(header, rest) and crc32c(rest[CRC_START : header.size_bytes]) == header.crc:
            return _rebuilt(position, header, rest[CRC_START : header.size_bytes])
    if not _fits(found, rest):
        return None

    # Then try the magic byte, the CRC itself, and the bytes that the CRC covers.
    covered = rest[CRC_START : found.size_bytes]
    crc = crc32c(covered)
    if crc == found.crc and differ_in_one_bit(found.magic & 0xFF, MAGIC):
        return _rebuilt(position, found._replace(magic=MAGIC), covered)
    if differ_in_one_bit(crc, found.crc):
        return _rebuilt(position, found._replace(crc=crc), covered)
    restored = yield from with_bit_restored(covered, found.crc)
    return None if restored is None else _rebuilt(position, found, restored)


def _with_bit_flipped(length: int, bit: int) -> int:
    return (length % (1 << LENGTH_BITS)) ^ (1 << bit)


def _fits(header: BatchHeader, rest: memoryview) -> bool:
    return HEADER_BYTES <= header.size_bytes <= len(rest)


def _rebuilt(position: int, header: BatchHeader, covered: Buffer) -> ScannedBatch | None:
    """Return a corrected batch.

    Its records must decode, which makes a wrong correction unlikely.
    """
    prefix = pack_before_crc_start(
        header.base_offset,
        header.length,
        header.leader_epoch,
        header.magic,
        header.crc,
    )
    content = prefix + bytes(covered)
    try:
        checked = verify(content)
        decode_batch(content)
    except ApiError:
        return None
    return ScannedBatch(position, checked, content, is_corrected=True)
