"""Writes the checkpoints of a log directory.

They are the recovery points, first segments, log start offsets, high watermarks, cleaned offsets,
topic ids and the inventory.

Invariant: a recovery point is raised only after the log has that much on disk. After a crash, a
value that is too high looks like lost records. A value that is too low only causes more checks. The
entries of a vanished log, and a first segment that is lost, stay on purpose, so that the next
startup finds the loss again.

Nothing is written after the directory has failed. On a full disk, each write waits for room.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from raftlog.base.environment import Files
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.slices import paced_chunks
from raftlog.node.storage.disk.room import Room
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.node.storage.side_files.checkpoints import (
    LOGS_WITHOUT_PAUSE_MAX,
    OffsetCheckpoints,
    RebuiltFile,
    pause_if_many,
)


class DirectoryCheckpoints:
    """The part of a `LogDirectory` that writes its checkpoints, and the state that they need."""

    def __init__(self, path: str, files: Files, room: Room) -> None:
        self.path = path
        self.room = room
        self.logs: dict[TopicPartition, Log] = {}
        self.high_watermarks: dict[TopicPartition, Offset] = {}  # As last checkpointed.
        # The offset below which each log is compacted. It is only a hint, and may be outdated.
        self.cleaned_offsets: dict[TopicPartition, Offset] = {}
        self.failure: str | None = None  # Why the directory is offline.
        # Logs that are in the checkpoint, but not on disk. The checkpoint keeps them until their
        # loss is accepted.
        self.vanished: dict[TopicPartition, Offset] = {}
        self.inventory: inventory.Inventory | None = None  # As it is on disk.
        self.inventory_lock = asyncio.Lock()
        self._journal_name = ""  # Empty while the logs rely on no journal.
        # Logs that differ from their seals, or begin later than the checkpoints say. The value is
        # the stored base offset of the first segment, or None if only the log start is stored. The
        # checkpoint keeps it until the broker has decided what to do.
        self.broken_chains: dict[TopicPartition, Offset | None] = {}
        self._files = files
        self._checkpoints = OffsetCheckpoints(
            files, path, tags=self._tags, replace=self._replace_file
        )
        # How often a log was cut at either end, and how many of these cuts are in the checkpoints.
        self._cuts = self._cuts_written = 0
        self._cuts_writing = asyncio.Lock()
        self._checkpointing = asyncio.Lock()

    async def _replace_file(self, path: str, content: bytes) -> None:
        await self.room.retry(lambda: self._files.replace_later(path, content))

    def _tags(self) -> dict[TopicPartition, str]:
        return {name: checkpoints.tag_of(log.topic_id) for name, log in self.logs.items()}

    async def retag_checkpoints(self) -> None:
        """Write the checkpoints again after the topic id of a log was corrected.

        Raises StorageError.
        """
        self._checkpoints.retag()
        await self._checkpoint_logs()

    async def _checkpoint_logs(self) -> None:
        cuts = self._cuts
        await self.checkpoint_recovery_points()
        await pause_if_many(len(self.logs))
        await self.checkpoint_log_starts()
        await self.checkpoint_high_watermarks({})
        await self.checkpoint_cleaned_offsets()
        self._cuts_written = max(self._cuts_written, cuts)

    async def checkpoint_recovery_points(self) -> None:
        """Write where the chain of each log begins, and then the recovery points."""
        async with self._checkpointing:
            points: dict[TopicPartition, Offset] = {}
            firsts: dict[TopicPartition, int] = {}
            with self._checkpoints.pending(points), self._checkpoints.pending(firsts):
                async for names in paced_chunks(list(self.logs), LOGS_WITHOUT_PAUSE_MAX):
                    self._add_entries(names, points, firsts)
                self._add_lost_entries(points, firsts)
                await pause_if_many(len(self.logs))
                await self._write(checkpoints.FIRST_SEGMENTS, firsts)
                await self._write(checkpoints.RECOVERY_POINTS, points)

    def _add_entries(
        self,
        names: Iterable[TopicPartition],
        points: dict[TopicPartition, Offset],
        firsts: dict[TopicPartition, int],
    ) -> None:
        """Add the recovery point and the first segment of each of these logs that still exists."""
        for name in names:
            log = self.logs.get(name)
            if log is None:
                continue
            points[name] = log.flusher.promised_offset
            bases = log.segments.bases
            # A log that has never rolled needs no entry. A failed truncation may leave no segment.
            if bases and bases[-1]:
                firsts[name] = bases[0] * checkpoints.FIRST_SEGMENT_FACTOR

    def _add_lost_entries(
        self, points: dict[TopicPartition, Offset], firsts: dict[TopicPartition, int]
    ) -> None:
        """Keep the stored entries of vanished logs and of broken chains."""
        for name, offset in self.vanished.items():
            points.setdefault(name, offset)
        for name, first_offset in self.broken_chains.items():
            if first_offset is None:
                firsts.pop(name, None)
            else:
                firsts[name] = first_offset * checkpoints.FIRST_SEGMENT_FACTOR

    async def write_inventory(self, content: inventory.Inventory) -> None:
        """Write the inventory if it has changed. Raises StorageError."""
        async with self.inventory_lock:
            if content.with_journal(self._journal_name) != self.inventory:
                await self._replace_inventory(content)

    async def _announce_journal(self, name: str) -> None:
        """Store which journal a start must replay, if any. Raises StorageError."""
        async with self.inventory_lock:
            if name != self._journal_name:
                self._journal_name = name
                await self._replace_inventory(self.inventory or inventory.Inventory())

    async def _replace_inventory(self, content: inventory.Inventory) -> None:
        if self.failure is None:
            content = content.with_journal(self._journal_name)
            await self.room.retry(lambda: inventory.write(self._files, self.path, content))
            self.inventory = content

    async def _write(self, name: str, offsets: Mapping[TopicPartition, Offset]) -> None:
        if self.failure is None:  # Else the logs are closed, and the files on disk are still right.
            await self._checkpoints.write(name, offsets)

    async def _checkpoint_cuts(self) -> None:
        """Write the checkpoints if they lack a truncation or a new log start offset.

        A new leader can cause many truncations at once. One write is enough for all of them.
        """
        cuts = self._cuts
        async with self._cuts_writing:
            if self._cuts_written < cuts:
                await self._checkpoint_logs()

    async def checkpoint_log_starts(self) -> None:
        """Write the log start offsets. Raises StorageError.

        Unlike Kafka, this also writes a start offset that is the base offset of the first segment.
        A power loss may bring back the segments before it.
        """
        starts = {
            name: log.log_start_offset
            for name, log in self.logs.items()
            if log.log_start_offset > 0
        }
        with self._checkpoints.pending(starts):
            await self._write(checkpoints.LOG_STARTS, starts)

    async def checkpoint_topic_ids(self) -> None:
        """Write a copy of the topic ids.

        Only a startup after a clean shutdown uses it, so it is enough to write it at shutdown.
        """
        await pause_if_many(len(self.logs))
        await self._write(
            checkpoints.TOPIC_IDS, {name: log.topic_id.int for name, log in self.logs.items()}
        )

    async def rebuild_checkpoints(self) -> list[RebuiltFile]:
        """Write the checkpoints again that are damaged, and return them. Raises StorageError."""
        await self._checkpoints.restore()
        return self.take_rebuilt()

    def take_rebuilt(self) -> list[RebuiltFile]:
        """Return the damaged checkpoints that were found since the last call."""
        rebuilt = self._checkpoints.rebuilt
        self._checkpoints.rebuilt = []
        return rebuilt

    async def forget_cleaned(self, name: TopicPartition) -> None:
        """Let the next compaction of a log begin at its start. Raises StorageError."""
        self.cleaned_offsets.pop(name, None)
        await self.checkpoint_cleaned_offsets()

    async def checkpoint_cleaned_offsets(self) -> None:
        await self._write(checkpoints.CLEANED_OFFSETS, self.cleaned_offsets)

    async def checkpoint_high_watermarks(
        self, high_watermarks: Mapping[TopicPartition, Offset]
    ) -> None:
        """Write the high watermarks. Other logs keep their last one. Raises StorageError."""
        self.high_watermarks.update(
            (name, mark) for name, mark in high_watermarks.items() if name in self.logs
        )
        await self._write(checkpoints.HIGH_WATERMARKS, self.high_watermarks)
