"""Reads the copies of partitions and the brokers' progress from an archive. Brokers and the restore share this.

Each function raises StoreError.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Final

from raftlog.core.tiering import copies, progress
from raftlog.core.tiering.copies import COPIES, HEAD, Head, Listing, Piece, Stamp, copy_folder, copy_key, head_stamps
from raftlog.core.tiering.envelope import unpack
from raftlog.core.tiering.objects import BLOCK_BYTES, LOG, MANIFEST, Manifest
from raftlog.core.tiering.progress import PROGRESS, Position, Progress, positions_of
from raftlog.core.tiering.segments import RemoteName
from raftlog.core.tiering.state import DeletedTopic
from raftlog.environment import ObjectStore
from raftlog.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.ids import TopicId
from raftlog.protocol.checksum import crc32c
from raftlog.storage.stores.limits import LIST_BYTES_MAX, MANIFEST_BYTES_MAX, get_limited

KEYS_PER_SLICE: Final = 100  # About a millisecond.
READ_BYTES: Final = 8 * BLOCK_BYTES
ATTEMPTS_MAX: Final = 10  # A running broker adds and deletes objects between two requests.

_BATCH_START: Final = struct.Struct(">qI")  # The base offset, and the size of the rest.


async def list_copies(store: ObjectStore, prefix: str = COPIES) -> dict[RemoteName, Listing]:
    """Return the objects of each copy."""
    found: dict[RemoteName, dict[tuple[Stamp, str], int]] = {}
    count = 0
    async for stored in store.list(prefix):
        if (parsed := copies.parse_key(stored.key)) is not None:
            found.setdefault(parsed[0], {})[parsed[1:]] = stored.size_bytes
        if (count := count + 1) % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return dict(found)


async def list_copy(store: ObjectStore, name: RemoteName) -> Listing:
    return (await list_copies(store, copy_folder(name))).get(name, {})


async def get_head(store: ObjectStore, name: RemoteName, stamp: Stamp) -> Head:
    return Head.decode(name, stamp, await get_limited(store, copy_key(name, stamp) + HEAD, LIST_BYTES_MAX))


async def read_head(
    store: ObjectStore, name: RemoteName, listing: Listing, *, notice: Callable[[str], None], before: Stamp | None = None
) -> Head | None:
    """Return the newest head that is whole and has all its pieces. `notice` gets a line for each newer one.

    Return None if the copy has no head, and raise ObjectDamaged if it has no usable one. With `before`, only older heads count.
    """
    problems: list[str] = []
    for stamp in head_stamps(listing):
        if before is not None and stamp >= before:
            continue
        try:
            head = await get_head(store, name, stamp)
        except ObjectDamaged as error:
            problems.append(str(error))
            continue
        if head.missing(listing) is not None:  # A listing may lack what was written while it was made.
            listing = await list_copy(store, name)
        if (piece := head.missing(listing)) is None:
            for problem in dict.fromkeys(problems):
                notice(f"{problem}. An older copy of {name} is used, which ends before offset {head.end_offset}")
            return head
        problems.append(f"{_described(name, piece)} is missing or incomplete")
    if problems:
        raise ObjectDamaged(f"{problems[0]}, and no older copy of {name} is whole")
    return None


async def read_batches(store: ObjectStore, name: RemoteName, head: Head) -> AsyncIterator[bytes]:
    """Yield the batches of a copy in order, several whole ones at a time, each checked. Some may lie below `head.start_offset`."""
    for piece in head.pieces:
        rest = b""
        async for content in _checked(store, name, piece):
            data, end = rest + content, 0
            while end + _BATCH_START.size <= len(data) and (after := end + _BATCH_START.size + _BATCH_START.unpack_from(data, end)[1]) <= len(data):
                end = after
            rest = data[end:]
            if end:
                yield data[:end]
        if rest:
            raise ObjectDamaged(f"{_described(name, piece)} is damaged: it ends within a batch")


async def _checked(store: ObjectStore, name: RemoteName, piece: Piece) -> AsyncIterator[bytes]:
    key = copy_key(name, piece.stamp)
    try:
        manifest = Manifest.parse(await get_limited(store, key + MANIFEST, MANIFEST_BYTES_MAX))
        (owner, segment), checksums = manifest.described(), manifest.checksums
        if checksums is None or (owner, segment.end_offset, segment.size_bytes) != (name, piece.end_offset, piece.size_bytes):
            raise ValueError("its manifest describes another piece")
        for start in range(0, piece.size_bytes, READ_BYTES):
            end = min(start + READ_BYTES, piece.size_bytes)
            content = memoryview(await store.get(key + LOG, start=start, end=end))
            blocks = tuple(crc32c(content[place : place + BLOCK_BYTES]) for place in range(0, end - start, BLOCK_BYTES))
            if blocks != checksums.blocks[start // BLOCK_BYTES : (start + READ_BYTES) // BLOCK_BYTES]:
                raise ValueError(f"its bytes {start} to {end - 1} do not match their checksum")
            yield bytes(content)
    except ValueError as error:
        raise ObjectDamaged(f"{_described(name, piece)} is damaged: {error}") from None


def _described(name: RemoteName, piece: Piece) -> str:
    return f"{copy_key(name, piece.stamp)}{LOG}, which has the offsets {piece.start_offset} to {piece.end_offset - 1},"


async def read_progress(
    store: ObjectStore, *, notice: Callable[[str], None], notes: Iterable[DeletedTopic] = ()
) -> dict[tuple[TopicId, int], Position]:
    """Return the last that brokers have said about each partition, by topic id and index. `notes` keep that for deleted topics."""
    return positions_of([*await read_reports(store, notice=notice), *(report for note in notes for report in note.head.progress)])


async def read_reports(store: ObjectStore, *, notice: Callable[[str], None]) -> list[Progress]:
    """Return the reports of all brokers. `notice` gets a line for each damaged one."""
    found: dict[str, Progress | None] = {}
    for _ in range(ATTEMPTS_MAX):
        try:
            for key in sorted([stored.key async for stored in store.list(PROGRESS)]):
                if key not in found and progress.parse_key(key) is not None:
                    found[key] = await _read_progress(store, key, notice)
        except ObjectMissing:
            continue
        return [each for each in found.values() if each is not None]
    raise StoreError(f"the archive lists objects below {PROGRESS} that it does not have")


async def _read_progress(store: ObjectStore, key: str, notice: Callable[[str], None]) -> Progress | None:
    try:
        return unpack(key, await get_limited(store, key, LIST_BYTES_MAX), Progress, version=progress.VERSION)
    except ObjectDamaged as error:
        notice(f"{error}. Records that were deleted lately may come back")
        return None
