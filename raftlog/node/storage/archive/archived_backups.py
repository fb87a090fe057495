"""Reads the backups of partitions and the brokers' progress reports from an archive.

A backup consists of pieces, which have the records, and a head, which lists the pieces. A head is
used only if it is intact and all its pieces are there. Otherwise an older head is used.

Brokers and the restore share this module. Each function raises StoreError.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.node.core.archive import backups, progress
from raftlog.node.core.archive.backups import (
    BACKUPS,
    HEAD,
    Head,
    Listing,
    Piece,
    Stamp,
    backup_folder,
    backup_key,
    head_stamps,
)
from raftlog.node.core.archive.envelope import unpack
from raftlog.node.core.archive.objects import LOG
from raftlog.node.core.archive.progress import PROGRESS, Progress
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.storage.stores.limits import LIST_BYTES_MAX, get_limited

KEYS_PER_SLICE: Final = 100  # Parsed in one turn of the event loop, in about a millisecond.
ATTEMPTS_MAX: Final = 10  # A running broker adds and deletes objects between two requests.


async def list_backups(store: ObjectStore, prefix: str = BACKUPS) -> dict[ArchiveName, Listing]:
    """Return the objects of each backup."""
    found: dict[ArchiveName, dict[tuple[Stamp, str], int]] = {}
    count = 0
    async for stored in store.list(prefix):
        parsed = backups.parse_key(stored.key)
        if parsed is not None:
            name, stamp, suffix = parsed
            found.setdefault(name, {})[stamp, suffix] = stored.size_bytes
        count += 1
        if count % KEYS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return dict(found)


async def list_backup(store: ObjectStore, name: ArchiveName) -> Listing:
    return (await list_backups(store, backup_folder(name))).get(name, {})


async def get_head(store: ObjectStore, name: ArchiveName, stamp: Stamp) -> Head:
    content = await get_limited(store, backup_key(name, stamp) + HEAD, LIST_BYTES_MAX)
    return Head.decode(name, stamp, content)


async def read_head(
    store: ObjectStore, name: ArchiveName, listing: Listing, *, notice: Callable[[str], None]
) -> Head | None:
    """Return the newest head that is intact and has all its pieces.

    `notice` gets a line for each newer head that was skipped. Return None if the backup has no
    head. Raises ObjectDamaged if it has no usable one.
    """
    problems: list[str] = []
    for stamp in head_stamps(listing):
        try:
            head = await get_head(store, name, stamp)
        except ObjectDamaged as error:
            problems.append(str(error))
            continue
        # A listing may lack objects that were written while it was made, so list again.
        if head.missing(listing) is not None:
            listing = await list_backup(store, name)
        if (piece := head.missing(listing)) is None:
            for problem in dict.fromkeys(problems):
                notice(
                    f"{problem}. An older copy of {name} is used, "
                    f"which ends before offset {head.end_offset}"
                )
            return head
        problems.append(f"{_described(name, piece)} is missing or incomplete")
    if problems:
        raise ObjectDamaged(f"{problems[0]}, and no older copy of {name} is whole")
    return None


def _described(name: ArchiveName, piece: Piece) -> str:
    return (
        f"{backup_key(name, piece.stamp)}{LOG}, "
        f"which has the offsets {piece.start_offset} to {piece.end_offset - 1},"
    )


async def read_reports(store: ObjectStore, *, notice: Callable[[str], None]) -> list[Progress]:
    """Return the reports of all brokers. `notice` gets a line for each damaged one."""
    found: dict[str, Progress | None] = {}
    for _ in range(ATTEMPTS_MAX):
        try:
            for key in sorted([stored.key async for stored in store.list(PROGRESS)]):
                if key not in found and progress.parse_key(key) is not None:
                    found[key] = await _read_progress(store, key, notice)
        except ObjectMissing:
            continue  # A report was deleted after the listing. List again.
        return [each for each in found.values() if each is not None]
    raise StoreError(f"the archive lists objects below {PROGRESS} that it does not have")


async def _read_progress(
    store: ObjectStore, key: str, notice: Callable[[str], None]
) -> Progress | None:
    try:
        content = await get_limited(store, key, LIST_BYTES_MAX)
        return unpack(key, content, Progress, version=progress.VERSION)
    except ObjectDamaged as error:
        notice(f"{error}. Records that were deleted lately may come back")
        return None
