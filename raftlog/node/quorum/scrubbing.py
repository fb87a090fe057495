"""Checks the files of a running voter, and repairs them from its memory.

The voter has all entries, its vote and the state of its latest snapshot in memory. So it loses
nothing, and continues to vote and to lead.

The voter keeps running during a scrub, so a check is repeated if entries were deleted while it
waited for the disk. A segment is repaired in three steps: keep a copy of the damaged file, write a
draft from memory, and rename the draft over the segment.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import METADATA_TOPIC_ID
from raftlog.base.slices import in_slices
from raftlog.node.quorum.disk.journal import Segment
from raftlog.node.quorum.disk.snapshot_checks import check_snapshot
from raftlog.node.quorum.disk.snapshots import snapshot_ids
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.quorum.repair import kept_files
from raftlog.node.quorum.repair.healing import DRAFT_SUFFIX
from raftlog.node.quorum.states import SnapshotId
from raftlog.node.quorum.voter import Voter
from raftlog.node.storage.side_files.checkpoints import (
    PARTITION_METADATA,
    format_partition_metadata,
)
from raftlog.node.storage.side_files.file_damage import (
    CHANGED,
    MISSING,
    Content,
    DamagedFile,
    compare_later,
    read_content_later,
    repaired,
)

BATCHES_PER_SLICE: Final = 4000  # About 2 ms.
ATTEMPTS_MAX: Final = 3  # A file is checked again if the voter has changed it meanwhile.

_log = logging.getLogger(__name__)


class _Outdated(Exception):
    """The voter has deleted entries, or has stopped, while a file was being read."""


class Scrub:
    """One pass over the directory of a running voter."""

    def __init__(
        self,
        files: Files,
        directory: str,
        voter: Voter,
        *,
        side_files: Mapping[str, Callable[[], bytes | None]],
        now_ms: int,
    ) -> None:
        """`side_files` maps more file names to functions that return the last written content."""
        self._files = files
        self._directory = directory
        self._voter = voter
        self._journal = voter.journal
        self._now_ms = now_ms
        self._small_files: dict[str, Callable[[], bytes | None]] = {
            STATE_FILE: lambda: self._journal.state_content,
            PARTITION_METADATA: partial(format_partition_metadata, METADATA_TOPIC_ID),
            **side_files,
        }
        self._found: list[DamagedFile] = []

    async def run(self) -> list[DamagedFile]:
        """Check and repair all files, and return the damaged ones.

        Damaged snapshots are not returned. They are noted in the voter's snapshot store, and the
        voter replaces them in its next turns.
        """
        for name, written in self._small_files.items():
            path = f"{self._directory}/{name}"
            await self._attempt(path, partial(self._check_small_file, path, written))
        await self._attempt(self._journal.mark.path, self._check_mark)
        for segment in tuple(self._journal.segments):
            await self._attempt(segment.path, partial(self._check_segment, segment))
        latest = self._voter.snapshots.latest
        known = set(snapshot_ids(self._files, self._directory))
        if latest is not None:
            known.add(latest.id)  # Its file may be missing.
        for snapshot_id in sorted(known):
            path = self._voter.snapshots.path_of(snapshot_id)
            await self._attempt(path, partial(self._check_snapshot, snapshot_id))
        return self._found

    async def _attempt(self, path: str, check: Callable[[], Awaitable[str | None]]) -> None:
        """Run a check. It repairs its file and returns the reason, or None if there is no need."""
        for _ in range(ATTEMPTS_MAX):
            try:
                self._require_running()
                reason = await check()
            except _Outdated:
                continue
            except StorageError as error:
                _log.error("can't check or repair %s: %s", path, error)
                self._found.append(DamagedFile(path, str(error)))
                return
            if reason is not None:
                self._found.append(repaired(path, reason))
            return

    def _require_running(self) -> None:
        if self._journal.is_closed:
            raise _Outdated

    def _require_unchanged(self, deletions: int) -> None:
        self._require_running()
        if self._journal.deletions != deletions:
            raise _Outdated

    async def _keep(self, path: str, found: Content) -> None:
        """Keep a copy of a damaged file for the operator."""
        self._require_running()
        if found.problem != MISSING:
            folder = kept_files.folder_for_files(self._files, self._directory, now_ms=self._now_ms)
            _, _, name = path.rpartition("/")
            await self._files.replace_later(f"{folder}/{name}", found.data)
            self._require_running()

    async def _check_small_file(self, path: str, written: Callable[[], bytes | None]) -> str | None:
        reason = await compare_later(self._files, path, written)
        if reason is not None:
            await self._keep(path, await read_content_later(self._files, path))
            # Write on the event loop. A write in a thread could overwrite a later vote.
            self._files.replace(path, written() or b"")
        return reason

    async def _check_mark(self) -> str | None:
        mark = self._journal.mark
        reason = await compare_later(self._files, mark.path, lambda: mark.content)
        if reason is not None:
            self._require_running()
            self._journal.replace_mark()
        return reason

    async def _check_segment(self, segment: Segment) -> str | None:
        if all(segment is not each for each in self._journal.segments):
            return None  # The segment was deleted after the scrub began.
        deletions = self._journal.deletions
        size_bytes = segment.size_bytes
        found = await read_content_later(self._files, segment.path)
        written = await self._written_to(segment, deletions)
        # The voter may have appended meanwhile, so the file only has to be a prefix of `written`.
        is_prefix = len(found.data) >= size_bytes and written.startswith(found.data)
        if found.problem is None and is_prefix:
            return None

        await self._keep(segment.path, found)
        draft_path = segment.path + DRAFT_SUFFIX
        await self._files.replace_later(draft_path, written)
        try:
            self._require_unchanged(deletions)
            self._journal.replace_segment(segment, draft_path)
        finally:
            self._files.remove(draft_path)
        return found.problem or CHANGED

    async def _written_to(self, segment: Segment, deletions: int) -> bytes:
        """Return the bytes that a segment must have, from the entries in memory."""
        self._require_unchanged(deletions)
        content = bytearray()
        for count, batch in enumerate(self._journal.written_batches(segment, position=0), 1):
            content += batch
            if count % BATCHES_PER_SLICE == 0:
                await asyncio.sleep(0)
                self._require_unchanged(deletions)
        return bytes(content)

    async def _check_snapshot(self, snapshot_id: SnapshotId) -> None:
        store = self._voter.snapshots
        latest = store.latest
        path = store.path_of(snapshot_id)
        found = await read_content_later(self._files, path)
        problem = (await in_slices(check_snapshot(found, snapshot_id))).problem
        is_latest = latest is not None and latest.id == snapshot_id
        if problem is None or (problem == MISSING and not is_latest):
            return
        await self._keep(path, found)
        if store.latest is not latest:
            raise _Outdated
        store.discard(snapshot_id, problem)
