"""Reads the batches of a remote segment, or of a piece of a backup. Both have the same format.

`read_whole` checks an object against the checksums in its manifest, and never yields a damaged
batch. If it fails, `salvage` or `salvage_changed` finds the intact batches by their own checksums.
Those cover neither the offset nor the leader epoch, so the neighbouring batches must confirm the
offset.

Each coroutine raises StoreError.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import CorruptMessage, ObjectDamaged, UnsupportedForMessageFormat
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import HEADER_BYTES, BatchHeader, parse_header, size_at, verify
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.core.archive.objects import BLOCK_BYTES, LOG, MANIFEST, Manifest
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited
from raftlog.ops.restore.batch_headers import corrected, spans_of, wrong_blocks

READ_BYTES: Final = 8 * BLOCK_BYTES
MAGIC_POSITION: Final = 16  # The position of the magic byte in a batch. Its value is always 2.
MAGIC: Final = b"\x02"


class Source(NamedTuple):
    """An object with all records that a log has in a range of offsets.

    `end_offset` is exclusive.
    """

    key: str | None  # Without a suffix. None if compaction has left no record in the range.
    start_offset: Offset
    end_offset: Offset
    size_bytes: int | None  # None if the manifest can't be read. Then `end_offset` is only a limit.
    is_piece: bool


class Batch(NamedTuple):
    header: BatchHeader
    content: memoryview


class WrongChecksum(ObjectDamaged):
    """The records of an object differ from what its manifest says."""

    def __init__(self, message: str, manifest: Manifest) -> None:
        super().__init__(message)
        self.manifest = manifest


async def read_whole(store: ObjectStore, key: str, size_bytes: int) -> AsyncIterator[list[Batch]]:
    """Yield all batches, several at a time.

    Raises ObjectMissing, and ObjectDamaged before it would yield a damaged one.
    """
    try:
        manifest = Manifest.parse(await get_limited(store, key + MANIFEST, MANIFEST_BYTES_MAX))
    except ValueError as error:
        raise ObjectDamaged(f"{key}{MANIFEST} can't be used: {error}") from None
    rest = b""
    for start in range(0, size_bytes, READ_BYTES):
        end = min(start + READ_BYTES, size_bytes)
        content = memoryview(await store.get(key + LOG, start=start, end=end))
        if len(content) != end - start or not _matches(content, start, manifest):
            raise WrongChecksum(
                f"{key}{LOG} is damaged between its bytes {start} and {end - 1}", manifest
            )
        try:
            batches, rest = _split(rest + content)
        except (CorruptMessage, UnsupportedForMessageFormat) as error:
            raise ObjectDamaged(f"{key}{LOG} has a damaged batch: {error}") from None
        yield batches
    if rest:
        raise ObjectDamaged(f"{key}{LOG} is damaged: it ends within a batch")


def _matches(content: memoryview, position: int, manifest: Manifest) -> bool:
    """Return True if blocks have their checksums. The manifests of Apache Kafka have none."""
    if manifest.checksums is None:
        return True
    found = tuple(
        crc32c(content[start : start + BLOCK_BYTES])
        for start in range(0, len(content), BLOCK_BYTES)
    )
    first = position // BLOCK_BYTES
    return found == manifest.checksums.blocks[first : first + len(found)]


def _split(content: bytes) -> tuple[list[Batch], bytes]:
    """Return the whole batches, and the rest.

    Raises CorruptMessage, UnsupportedForMessageFormat.
    """
    view = memoryview(content)
    position = 0
    batches = []
    while position + HEADER_BYTES <= len(view) and position + size_at(view, position) <= len(view):
        header = verify(view, position)
        batches.append(Batch(header, view[position : position + header.size_bytes]))
        position += header.size_bytes
    return batches, content[position:]


def salvage_changed(content: bytes, manifest: Manifest) -> Iterator[Batch | None]:
    """Like `salvage`, for an object that is known to have a wrong byte.

    If the checksums of all batches are right, that byte is in an offset or a leader epoch. This
    tries to correct it. If that fails, the order of the batches may show which ones are wrong.
    """
    size_bytes = manifest.chunk_index.original_file_size
    try:
        batches, _ = _split(content)
    except CorruptMessage, UnsupportedForMessageFormat:
        batches = []
    if not batches or sum(len(batch.content) for batch in batches) != size_bytes:
        yield from salvage(content, size_bytes)
        return

    content = corrected(content, [batch.header for batch in batches], manifest)
    batches, _ = _split(content)
    spans = spans_of([batch.header for batch in batches], manifest)
    if _are_in_order(*spans):
        blocks = [block.positions for block in wrong_blocks(content, manifest)]
        yield from _without_movable(batches, spans, blocks)
        return
    for place, batch in enumerate(batches, 1):
        yield batch if _is_confirmed(spans, place) else None


def _without_movable(
    batches: Sequence[Batch], spans: Sequence[range], blocks: Sequence[range]
) -> Iterator[Batch | None]:
    """Yield the batches, and None for each one whose offset may be wrong.

    That is a batch whose header is in a damaged block, and which is next to a gap in the offsets.
    """
    position = 0
    for place, batch in enumerate(batches):
        before, own, after = spans[place : place + 3]
        is_fixed = before.stop == own.start and own.stop == after.start
        header_end = position + MAGIC_POSITION
        is_suspect = any(block.start < header_end and position < block.stop for block in blocks)
        yield None if is_suspect and not is_fixed else batch
        position += len(batch.content)


def _is_confirmed(spans: Sequence[range], place: int) -> bool:
    """Return True if the neighbours of a batch confirm its offsets.

    They do if it adjoins one of them, or lies between them. They also do if a wrong neighbour
    explains why the three are out of order.
    """
    before, own, after = spans[place - 1 : place + 2]
    if before.stop == own.start or own.stop == after.start or _are_in_order(before, own, after):
        return True
    if _are_in_order(before, after):  # The neighbours agree, so this batch is the wrong one.
        return False
    is_before_wrong = place > 1 and _are_in_order(spans[place - 2], own, after)
    is_after_wrong = place + 2 < len(spans) and _are_in_order(before, own, spans[place + 2])
    return is_before_wrong or is_after_wrong


def _are_in_order(*spans: range) -> bool:
    return all(first.stop <= second.start for first, second in pairwise(spans))


def salvage(content: bytes, size_bytes: int | None) -> Iterator[Batch | None]:
    """Yield the intact batches, and None for each damaged or missing part.

    `size_bytes` is the size that the object should have.
    """
    view = memoryview(content)
    position = 0
    end_offset = 0
    while 0 <= position < len(view):
        header = _whole_at(view, position, end_offset)
        if header is None:
            yield None
            position = _next_whole(content, position, end_offset)
        else:
            yield Batch(header, view[position : position + header.size_bytes])
            position = position + header.size_bytes
            end_offset = header.end_offset
    if size_bytes is not None and len(view) < size_bytes:
        yield None


def _whole_at(view: memoryview, position: int, end_offset: Offset) -> BatchHeader | None:
    """Return the header of a batch that is whole, or None.

    Its checksum does not cover its offset, so its neighbours must confirm that.
    """
    if position + HEADER_BYTES > len(view):
        return None
    try:
        header = verify(view, position)
    except CorruptMessage, UnsupportedForMessageFormat:
        return None
    after = position + header.size_bytes
    if (
        header.base_offset > end_offset
        and after + HEADER_BYTES <= len(view)
        and parse_header(view, after).base_offset < header.end_offset
    ):
        return None
    return header if header.base_offset >= end_offset else None


def _next_whole(content: bytes, position: int, end_offset: Offset) -> int:
    """Return the position of the next whole batch after a damaged one, or -1."""
    view = memoryview(content)
    # Try the length of the damaged batch first: a search could find a batch inside a record's
    # value.
    if position + HEADER_BYTES <= len(view):
        after = position + parse_header(view, position).size_bytes
        if after == len(view):
            return -1
        if after > position and _whole_at(view, after, end_offset) is not None:
            return after
    while (found := content.find(MAGIC, position + MAGIC_POSITION + 1)) >= 0:
        position = found - MAGIC_POSITION
        if _whole_at(view, position, end_offset) is not None:
            return position
    return -1
