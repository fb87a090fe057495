"""Finds the intact batches of a damaged segment, and the offsets that are missing between them.

The CRC of a batch does not cover its base offset, length, leader epoch and magic byte. These can be
derived from the neighbouring batches and from the log's leader epochs, so a batch with such damage
is corrected. A batch whose offset stays uncertain is dropped, and its offsets count as missing.

`_candidates` finds the batches that match their CRC. `salvage` then decides the offset of each
candidate by comparing it with the previous and the following one.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterable
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, UnsupportedForMessageFormat
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import (
    CRC_START,
    HEADER_BYTES,
    MAGIC,
    PREFIX_BYTES,
    BatchHeader,
    pack_before_crc_start,
    parse_header,
    verify,
)
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.storage.damage.inspection import NEVER, ExpectedSegment, has_known_epoch
from raftlog.node.storage.segments.indexes import index_end
from raftlog.node.storage.segments.segment_reader import SegmentReader

SEARCH_BYTES: Final = 64 * 1024  # Searched for a header in one turn of the event loop.
BATCHES_PER_SLICE: Final = 100
BYTES_PER_SLICE: Final = 1024 * 1024
BATCH_BYTES_MAX: Final = 128 * 1024 * 1024  # A larger length is damaged. No request is that large.


class Salvaged(NamedTuple):
    """An intact batch."""

    header: BatchHeader
    content: Buffer
    is_corrected: bool = False


class _Candidate(NamedTuple):
    """A batch that matches its CRC. Its base offset and leader epoch may still be wrong."""

    batch: Salvaged
    follows_damage: bool  # Damaged bytes come directly before it.
    ends_file: bool


async def salvage(
    reader: SegmentReader,
    expected: ExpectedSegment,
    *,
    ends_early: bool,
    position: int = 0,
    is_dense: bool = False,
) -> AsyncIterator[Salvaged | range]:
    """Yield the intact batches and the missing offsets from byte `position` on, in order.

    A gap counts as missing only if it contains damaged bytes or a dropped batch. Other gaps come
    from compaction.
    With `ends_early`, the offsets after the last intact batch are not yielded.
    With `is_dense`, the segment is known to have had no gaps. A batch next to damage is then kept
    only if its neighbours confirm its offset.
    """
    next_offset = expected.base_offset
    is_after_damage = False  # Bytes or candidates were skipped since the last yielded batch.
    previous: _Candidate | None = None
    rival: _Candidate | None = None  # The last candidate, if it was dropped for an overlap.
    async for candidate, following in _with_following(_candidates(reader, expected, position)):
        is_after_damage |= candidate.follows_damage
        if candidate.follows_damage and _has_zeroed_offset(candidate, following, expected):
            continue
        batch = _at_true_offset(candidate, following, next_offset, expected)
        if is_dense and batch is not None:
            is_anchored = _is_anchored(
                candidate._replace(batch=batch),
                following,
                expected,
                next_offset=next_offset,
                is_after_damage=is_after_damage,
            )
            if not is_anchored:
                is_after_damage = True
                continue

        if batch is not None and rival is not None:
            # This batch overlaps the dropped one, and either may have the wrong offset. Keep it
            # only if it ends exactly where the following batch begins.
            is_vouched_for = batch.header.end_offset == _start_of(following, expected)
            batch = batch if is_vouched_for else None
            rival = None
        elif batch is None and _is_inside(candidate.batch.header, next_offset, expected):
            rival = candidate
        else:
            rival = None
        if batch is None:
            is_after_damage = True
            continue

        if is_after_damage and next_offset < batch.header.base_offset:
            yield range(next_offset, batch.header.base_offset)
        yield _with_known_epoch(batch, (previous, following), expected)
        previous = candidate
        next_offset = batch.header.end_offset
        is_after_damage = False
    if expected.is_end_known and next_offset < expected.end_offset and not ends_early:
        yield range(next_offset, expected.end_offset)


def _end_offset_max(expected: ExpectedSegment) -> Offset:
    return expected.end_offset if expected.is_end_known else index_end(expected.base_offset)


def _is_inside(header: BatchHeader, next_offset: Offset, expected: ExpectedSegment) -> bool:
    """True if the batch lies between `next_offset` and the end of the segment."""
    return next_offset <= header.base_offset and header.end_offset <= _end_offset_max(expected)


def _start_of(following: _Candidate | None, expected: ExpectedSegment) -> Offset:
    """Return the base offset of the following batch, or the segment's end if there is none."""
    return expected.end_offset if following is None else following.batch.header.base_offset


def _has_zeroed_offset(
    candidate: _Candidate, following: _Candidate | None, expected: ExpectedSegment
) -> bool:
    """True if the high bytes of the batch's base offset seem to be overwritten with zeros.

    A block of zeros that ends inside a base offset leaves the CRC intact, and lowers the offset:
    0x012345 becomes 0x000045. The gap after the batch would then look like compaction. To detect
    this, the offset is compared with the one that the following batch implies.
    """
    header = candidate.batch.header
    implied_offset = _start_of(following, expected) - header.last_offset_delta - 1
    if _start_of(following, expected) > _end_offset_max(expected):
        return False  # The following offset is the damaged one.
    kept_bytes = (header.base_offset.bit_length() + 7) // 8
    if header.base_offset == 0:
        return implied_offset != 0
    remainder: int = implied_offset % 256**kept_bytes
    return header.base_offset == remainder < implied_offset


def _is_anchored(
    candidate: _Candidate,
    following: _Candidate | None,
    expected: ExpectedSegment,
    *,
    next_offset: Offset,
    is_after_damage: bool,
) -> bool:
    """True if the neighbours of a batch confirm its offset, in a segment that had no gaps.

    A neighbour confirms it if their offsets are contiguous, with no damaged bytes between them.
    With damaged bytes on both sides, the batch needs a gap on each side instead, because those
    bytes had offsets too.
    """
    if following is None and not expected.is_end_known:
        return True
    header = candidate.batch.header
    is_before_damage = not candidate.ends_file if following is None else following.follows_damage
    if not candidate.follows_damage and not is_before_damage:
        return True  # No damage is near. A gap may come from a compaction by Apache Kafka.
    if following is not None and not _is_inside(following.batch.header, next_offset, expected):
        is_before_damage = True  # An impossible offset contradicts nothing.
    joins_previous = header.base_offset == next_offset
    joins_following = header.end_offset == _start_of(following, expected)
    if is_after_damage and is_before_damage:
        return not joins_previous and not joins_following
    return (joins_previous and not is_after_damage) or (joins_following and not is_before_damage)


def _at_true_offset(
    candidate: _Candidate,
    following: _Candidate | None,
    next_offset: Offset,
    expected: ExpectedSegment,
) -> Salvaged | None:
    """Return the batch with its true base offset, or None if that is not known.

    `next_offset` is the end of the previous intact batch. The CRC covers the number of offsets in
    a batch. So if it exactly fills the space between its neighbours, it can only belong there.
    """
    header = candidate.batch.header
    is_inside = _is_inside(header, next_offset, expected)
    if is_inside and header.base_offset == next_offset:
        return candidate.batch

    following_offset = _start_of(following, expected)
    fills_the_space = next_offset + header.last_offset_delta + 1 == following_offset
    # After a crash, the segment's end is an estimate. It may lie among the damaged batches before
    # this one, so it does not prove this batch's offset.
    is_guess = following is None and not expected.is_end_known and candidate.follows_damage
    if fills_the_space and not is_guess and following_offset <= _end_offset_max(expected):
        return _corrected(candidate.batch, header._replace(base_offset=next_offset))

    # The batch follows a gap. It is accepted unless it overlaps the following one. An overlap does
    # not count if the following batch even begins before `next_offset`: then that one is wrong.
    overlaps_following = (
        following is not None and next_offset <= following_offset < header.end_offset
    )
    return candidate.batch if is_inside and not overlaps_following else None


def _with_known_epoch(
    batch: Salvaged, neighbours: Iterable[_Candidate | None], expected: ExpectedSegment
) -> Salvaged:
    """Correct a batch's leader epoch to the one that the log has for its offsets.

    If a neighbour contradicts the log too, the log may be wrong, and the batch stays unchanged.
    """
    header = batch.header
    if has_known_epoch(header, expected.epochs):
        return batch
    if any(
        each is not None and not has_known_epoch(each.batch.header, expected.epochs)
        for each in neighbours
    ):
        return batch
    known_epoch = expected.epochs.epoch_at(header.last_offset)
    return _corrected(batch, header._replace(leader_epoch=known_epoch))


def _corrected(batch: Salvaged, header: BatchHeader) -> Salvaged:
    start = pack_before_crc_start(
        header.base_offset, header.length, header.leader_epoch, header.magic, header.crc
    )
    return Salvaged(header, start + batch.content[CRC_START:], is_corrected=True)


async def _with_following(
    candidates: AsyncIterator[_Candidate],
) -> AsyncIterator[tuple[_Candidate, _Candidate | None]]:
    current = None
    async for following in candidates:
        if current is not None:
            yield current, following
        current = following
    if current is not None:
        yield current, None


async def _candidates(
    reader: SegmentReader, expected: ExpectedSegment, position: int
) -> AsyncIterator[_Candidate]:
    """Yield each batch that matches its CRC, and skip the bytes between them."""
    end = min(reader.size_bytes, expected.size_bytes)
    follows_damage = False
    slice_position = position
    slice_count = 0
    while position < end:
        batch = await batch_at(reader, position, end)
        if batch is None:
            next_position = await _next_batch(reader, expected, position, end)
            batch = await _with_true_length(reader, position, next_position)
            if batch is None:
                position = next_position
                follows_damage = True
                continue
        position += len(batch.content)
        yield _Candidate(batch, follows_damage, ends_file=position == end)
        follows_damage = False
        slice_count += 1
        if slice_count == BATCHES_PER_SLICE or position - slice_position >= BYTES_PER_SLICE:
            slice_position = position
            slice_count = 0
            await asyncio.sleep(0)


async def batch_at(reader: SegmentReader, position: int, end: int) -> Salvaged | None:
    """Return the batch at `position` if it matches its CRC, and ends at or before byte `end`."""
    try:
        header = parse_header(await reader.read(position, HEADER_BYTES))
        size_bytes_max = min(end - position, BATCH_BYTES_MAX)
        if header.magic != MAGIC or not HEADER_BYTES <= header.size_bytes <= size_bytes_max:
            return None
        content = await reader.read(position, header.size_bytes)
        return Salvaged(verify(content), content)
    except CorruptMessage, UnsupportedForMessageFormat:
        return None


async def _with_true_length(reader: SegmentReader, position: int, end: int) -> Salvaged | None:
    """Return these bytes as one batch, if only its length or its magic byte is wrong."""
    if not HEADER_BYTES <= end - position <= BATCH_BYTES_MAX:
        return None
    content = await reader.read(position, end - position)
    header = parse_header(content)
    if crc32c(content[CRC_START:]) != header.crc or header.last_offset_delta < 0:
        return None
    return _corrected(
        Salvaged(header, content), header._replace(length=len(content) - PREFIX_BYTES, magic=MAGIC)
    )


async def _next_batch(
    reader: SegmentReader, expected: ExpectedSegment, damaged_position: int, end: int
) -> int:
    """Return the position of the first intact batch after a damaged one, or `end`."""
    # The value of a record may look like a batch. So the damaged batch's own length is tried first.
    if end - damaged_position >= HEADER_BYTES:
        damaged = parse_header(await reader.read(damaged_position, HEADER_BYTES))
        claimed_end = damaged_position + damaged.size_bytes
        if await _is_length_true(reader, expected, range(damaged_position, claimed_end), end):
            return claimed_end

    pattern = _header_pattern(expected.base_offset)
    for start in range(damaged_position + 1, end, SEARCH_BYTES):
        chunk = bytes(await reader.read(start, SEARCH_BYTES + HEADER_BYTES))
        for match in pattern.finditer(chunk):
            header = parse_header(chunk, match.start())
            position = start + match.start()
            if _may_belong(header, expected) and await batch_at(reader, position, end):
                return position
        await asyncio.sleep(0)
    return end


async def _is_length_true(
    reader: SegmentReader, expected: ExpectedSegment, positions: range, end: int
) -> bool:
    """True if an intact batch follows these bytes, and continues the offsets of the damaged one."""
    if not positions.start + HEADER_BYTES <= positions.stop < end:
        return False
    damaged = parse_header(await reader.read(positions.start, HEADER_BYTES))
    following = await batch_at(reader, positions.stop, end)
    if following is None or not _may_belong(following.header, expected):
        return False
    return following.header.base_offset == damaged.end_offset


def _header_pattern(base_offset: Offset) -> re.Pattern[bytes]:
    """Return a pattern that finds headers by the high bytes of their offset and the magic byte."""
    high_parts = {offset >> 32 for offset in (base_offset, min(index_end(base_offset) - 1, NEVER))}
    either = b"|".join(re.escape(part.to_bytes(4, "big")) for part in sorted(high_parts))
    # The low half of the offset, the length and the epoch have 12 bytes. 44 follow the magic byte.
    return re.compile(b"(?=(?:%s).{12}\x02.{44})" % either, re.DOTALL)


def _may_belong(header: BatchHeader, expected: ExpectedSegment) -> bool:
    """True if the batch's offsets and epoch are possible in this segment.

    This rejects most batches that are only the value of a record.
    """
    end_offset_max = expected.end_offset if expected.is_end_known else NEVER
    is_inside = expected.base_offset <= header.base_offset and header.end_offset <= end_offset_max
    return is_inside and has_known_epoch(header, expected.epochs)
