"""The producer snapshots of one log.

With a snapshot, a log that is opened need not read all its batches to know its producers.

A snapshot is normally only a cache. It is not synced, and a damaged one is removed when it is read.
The exception is the snapshot at the first local segment of a tiered log. The batches before it are
not on this disk, so `pin` syncs it.
"""

from __future__ import annotations

import logging
import os
from bisect import insort
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import closing
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.base.slices import in_slices, others_run
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.disk import locked_files
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.side_files import checkpoints

SNAPSHOT_SUFFIX: Final = ".snapshot"

logger = logging.getLogger(__name__)


class ProducerSnapshots:
    """The `.snapshot` files of one log. Each has the producers as of the offset in its name."""

    def __init__(self, directory: PartitionDirectory, offsets: Sequence[Offset] = ()) -> None:
        """`offsets` are those of the files that are there."""
        self._directory = directory
        self._offsets = sorted(offsets)
        # Snapshots are not synced, so a power loss may have damaged these.
        self._unread = set(offsets)
        # The snapshot that waits for `write`: its offset, and the generator that encodes it.
        self._begun: tuple[Offset, Generator[None, None, Buffer | None]] | None = None

    @property
    def is_begun(self) -> bool:
        """True if a snapshot waits for `write`. The next `begin` would replace it."""
        return self._begun is not None

    def has(self, offset: Offset) -> bool:
        """True if there is a snapshot as of this offset, and no read has found it damaged."""
        return offset in self._offsets

    def begin(self, producers: ProducerStates, end_offset: Offset) -> None:
        """Capture the producers as of the log end offset. `write` stores the snapshot later.

        An existing snapshot at that offset is replaced only if it was never read, because it may be
        damaged.
        """
        newest = self._offsets[-1] if self._offsets else 0
        if end_offset > newest or (end_offset == newest and newest in self._unread):
            self._begun = end_offset, producers.to_snapshot()

    async def write(self) -> None:
        """Write the snapshot that was begun, if any.

        It is not synced: a damaged one is noticed when it is read.
        """
        begun = self._begun
        if begun is None:
            return
        offset, slices = begun
        content = await in_slices(slices)
        if self._begun is not begun:
            return  # The log was truncated or has begun a newer one.
        if content is not None:
            path = checkpoints.write_temporary(self._directory.files, self._path(offset), content)
            name = os.path.basename(path)
            # If the file stays locked, the snapshot is skipped. The log works without it.
            await locked_files.retry(
                lambda: self._begun is not begun or self._try_finish(name, offset)
            )
        if self._begun is begun:
            self._begun = None

    async def pin(self, offset: Offset, content: Buffer, is_wanted: Callable[[], bool]) -> bool:
        """Write and sync a snapshot for batches that the log will not have locally.

        Return True if the snapshot is on disk, and `is_wanted` is still true.
        """
        path = checkpoints.write_temporary(self._directory.files, self._path(offset), content)
        with closing(self._directory.files.open(path)) as file:
            await file.sync_later()
        if not is_wanted() or not self._try_finish(os.path.basename(path), offset):
            return False
        await self._directory.sync_later()
        return is_wanted()

    def _try_finish(self, temporary_name: str, offset: Offset) -> bool:
        is_renamed = self._directory.files.try_rename(
            self._directory.file(temporary_name), self._path(offset)
        )
        if is_renamed:
            self._unread.discard(offset)
            if offset not in self._offsets:
                insort(self._offsets, offset)
        return is_renamed

    def read(
        self, *, now_ms: int, offset_max: Offset | None = None
    ) -> Generator[None, None, tuple[ProducerStates, Offset]]:
        """Return the producers of the newest intact snapshot up to `offset_max`, and its offset.

        Without such a snapshot, return no producers and offset 0. Damaged snapshots are removed.
        Works in slices.
        """
        while usable := [
            offset for offset in self._offsets if offset_max is None or offset <= offset_max
        ]:
            end_offset = usable[-1]
            path = self._path(end_offset)
            try:
                content = self._directory.files.read(path)
                producers = yield from ProducerStates.from_snapshot(
                    content, end_offset=end_offset, now_ms=now_ms
                )
            except (ValueError, StorageError) as error:
                logger.warning("removed %s, its producers are read from the log: %s", path, error)
                self._remove([end_offset])
            else:
                self._unread.discard(end_offset)
                return producers, end_offset
        return ProducerStates(), 0

    async def remove_damaged(self) -> list[str]:
        """Remove the snapshots that are damaged, and return their paths.

        Their content can be read from the batches again. Unread snapshots of an earlier process are
        removed but not returned: a power loss may have torn them, which is not a fault of the disk.
        A locked file stays until the next call.
        """
        damaged = []
        # Other tasks can remove snapshots at each `await`, so each step checks the offset again.
        for offset in self._offsets.copy():
            try:
                if offset in self._offsets:
                    content = self._directory.files.read(self._path(offset))
                    await in_slices(
                        ProducerStates.from_snapshot(content, end_offset=offset, now_ms=0)
                    )
            except ValueError, StorageError:
                if offset in self._offsets and not self._is_held(offset):
                    if offset not in self._unread:
                        damaged.append(self._path(offset))
                    self._remove([offset])
            else:
                self._unread.discard(offset)
            await others_run()
        return damaged

    def truncate(self, end_offset: Offset) -> None:
        """Remove the snapshots above the log's new end."""
        self._remove([offset for offset in self._offsets if offset > end_offset])
        if self._begun is not None:
            begun_offset, _ = self._begun
            if begun_offset > end_offset:
                self._begun = None

    def remove_below(self, end_offset: Offset, *, kept_offset: Offset | None = None) -> bool:
        """Remove the snapshots below this offset. Return False if one of them is locked."""
        older = [each for each in self._offsets if each < end_offset and each != kept_offset]
        if any(map(self._is_held, older)):
            return False
        self._remove(older)
        return True

    def keep(self, bases: Collection[Offset], *, is_marked: bool) -> None:
        """Remove the snapshots that are not at one of `bases`, the base offsets of the segments.

        Each clean shutdown and each flush mark leaves such a snapshot. The newest one stays. So do
        locked files, until a later call.

        If `is_marked`, the active segment is large, and the second newest snapshot in it also
        stays. Otherwise a truncation below the newest one would have to read the whole segment.
        """
        # Even the newest snapshot is removed if it is below the first segment. The batches that
        # would bring it up to date are gone. So it would reject a producer's next sequence number,
        # or keep a finished transaction open.
        first_offset = min(bases, default=0)
        outdated = [offset for offset in self._offsets if offset < first_offset]
        self._remove([offset for offset in outdated if not self._is_held(offset)])

        keeps_two = (
            is_marked and len(self._offsets) > 1 and self._offsets[-2] > max(bases, default=0)
        )
        older = self._offsets[:-2] if keeps_two else self._offsets[:-1]
        unused = sorted(set(older).difference(bases))
        self._remove([offset for offset in unused if not self._is_held(offset)])

    def are_held_above(self, end_offset: Offset) -> bool:
        return any(self._is_held(offset) for offset in self._offsets if offset > end_offset)

    def _is_held(self, offset: Offset) -> bool:
        return self._directory.files.is_held(self._path(offset))

    def abandon(self) -> None:
        self._begun = None

    def _remove(self, offsets: Sequence[Offset]) -> None:
        for offset in offsets:
            self._directory.files.remove(self._path(offset))
            self._offsets.remove(offset)
            self._unread.discard(offset)

    def _path(self, offset: Offset) -> str:
        return self._directory.file(f"{offset:020d}{SNAPSHOT_SUFFIX}")
