"""Moves replicas between the log directories of this broker. Source: KIP-113, KIP-858.

The current log stays in use until its copy has every record. The steps of a move are:

1. Create the copy (Kafka's "future log") in the target, in a directory with the suffix `-future`.
2. Let the copy follow the log like a replica until it has caught up, and flush it.
3. Tell the controller the new directory, and wait for its answer.
4. Copy the last records, and let the copy replace the log. Nothing is awaited between the last
   comparison and the switch, so no append is missed.
5. Sync the new name to disk, and only then delete the old log.

After a restart, a move continues where it stopped. So a repair that replaces the log empties the
copy on disk: see `discard_copy`.

The copy also gets the state of producers whose records are already deleted. A crash soon after the
move loses that state. Kafka loses it in every move.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.environment import Buffer, Clock
from raftlog.base.errors import (
    CorruptMessage,
    ErrorCode,
    FilesHeld,
    InvalidReplicaAssignment,
    KafkaStorageError,
    OffsetOutOfRange,
    RecordsDamaged,
    StorageError,
    error_for,
)
from raftlog.base.ids import METADATA_TOPIC, NO_LEADER_EPOCH, Offset, TopicPartition
from raftlog.base.protocol.batches import parse_header
from raftlog.node.broker.replication.disks.directory_assignments import DirectoryAssignments
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.replication.follower import truncation_offset
from raftlog.node.core.replication.throttle import Throttle
from raftlog.node.storage.compaction.cleaner import LogCleaner
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.disk.room import is_disk_full
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager

COPY_BYTES_MAX: Final = 1024 * 1024  # Copied in one turn of the event loop, 1 ms.
# The copy is flushed after this many bytes, so that little is left to flush at the end.
FLUSH_BYTES: Final = 64 * 1024 * 1024
# The pause while another program has files open. Each attempt closes the copy's files, and a virus
# scanner then needs some time for them.
HELD_PAUSE_MS: Final = 500
PAUSE_MS: Final = 50  # The polling interval of a move that waits for the cleaner or the throttle.

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class _Move:
    """One request to move a replica. A move that is cancelled and repeated is a new object."""

    name: TopicPartition
    target: LogDirectory


class DirectoryMoves(OccasionalWork):
    """The moves of this broker, one after the other."""

    def __init__(
        self,
        logs: LogManager,
        hosted: HostedPartitions,
        assignments: DirectoryAssignments,
        cleaner: LogCleaner,
        throttle: Throttle,
        clock: Clock,
        on_moved: Callable[[Partition], None],
    ) -> None:
        """Create an empty queue of moves.

        `on_moved` is called after a partition has switched to its new log, which may need an fsync.
        """
        super().__init__(self._move_all, "moving replicas between log directories")
        self._logs = logs
        self._hosted = hosted
        self._assignments = assignments
        self._cleaner = cleaner
        self._throttle = throttle
        self._clock = clock
        self._on_moved = on_moved
        self._moves: dict[TopicPartition, _Move] = {}
        self._running: _Move | None = None
        self._opening = asyncio.Lock()  # A move and a repair must not both open a copy.

    def start(self) -> None:
        """Continue the moves that were interrupted by the last stop."""
        for directory in self._logs.online:
            for name in list(directory.futures):
                self._cancel(name)  # A crash has left copies in two directories.
                self._moves[name] = _Move(name, directory)
                log = self._logs.get(name)
                if log is not None:
                    log.begin_copy()
        self.wake()

    def move(self, name: TopicPartition, path: str) -> None:
        """Move a replica to the log directory with this absolute path.

        A move to the replica's current directory cancels the move in progress. Raises ApiError:

        - LOG_DIR_NOT_FOUND if the path is not a log directory.
        - KAFKA_STORAGE_ERROR if the source or the target is offline.
        - INVALID_TOPIC_EXCEPTION for the metadata log.
        - INVALID_REPLICA_ASSIGNMENT if the target is cordoned.
        - REPLICA_NOT_AVAILABLE if this broker does not host the replica. If it is assigned here
          later, it is created in the target.
        """
        if name.topic == METADATA_TOPIC:
            raise error_for(ErrorCode.invalid_topic_exception, "the metadata log stays where it is")
        target = self._logs.directory_at(path)
        if target is None:
            raise error_for(ErrorCode.log_dir_not_found, f"{path} is not in log.dirs")
        if target.failure is not None or name in self._hosted.offline:
            raise KafkaStorageError("the log directory is offline")
        if target.is_cordoned:
            raise InvalidReplicaAssignment(f"{path} is cordoned")
        if name not in self._hosted.by_name:
            self._logs.preferred[name] = target
            raise error_for(ErrorCode.replica_not_available, f"{name} is not on this broker")
        if name in self._moves and self._moves[name].target is target:
            return
        self._cancel(name)
        if self._logs.directory_of(name) is not target:
            logger.info("%s: moving to %s", name, target.path)
            self._moves[name] = _Move(name, target)
            self.wake()

    async def discard_copy(self, log: Log) -> None:
        """Empty the copy of a log whose records a repair has replaced, and bring that to disk.

        Replicas compact differently, so a mix of two could bring back a deleted key. The move then
        begins again. Raises FilesHeld if the repair has to be repeated.
        """
        name = log.topic_partition
        for directory in self._logs.online:
            try:
                async with self._opening:
                    copy = await directory.find_future(name, log.config)
                if copy is not None:
                    copy.require_free()
                    copy.truncate_fully_and_start_at(log.local_start_offset)
                    await copy.flush_completely()
            except (StorageError, KafkaStorageError) as error:
                if is_disk_full(error):
                    self._cancel(name)
                elif name in directory.futures:  # Else the move was cancelled meanwhile.
                    directory.fail(error)
                raise FilesHeld(f"its copy in {directory.path} can't be emptied: {error}") from None

    def _cancel(self, name: TopicPartition) -> None:
        """Cancel the move of a replica, if there is one.

        A running move deletes its own copy, because it may be using the files.
        """
        move = self._moves.pop(name, None)
        if move is None:
            return
        running = self._running
        is_running = running is not None and (running.name, running.target) == (name, move.target)
        if not is_running:
            self._drop_copy(move)

    def _drop_copy(self, move: _Move) -> None:
        move.target.drop_future(move.name)
        log = self._logs.get(move.name)
        if log is not None:
            log.end_copy()

    async def _move_all(self) -> None:
        while self._moves:
            move = self._running = next(iter(self._moves.values()))
            try:
                await self._move(move)
            except (_MoveEnded, CorruptMessage) as end:
                level = logging.ERROR if isinstance(end, CorruptMessage) else logging.INFO
                logger.log(
                    level, "%s: the move to %s has ended: %s", move.name, move.target.path, end
                )
                self._drop_copy(move)
                self._report_unmoved(move.name)
            except (StorageError, KafkaStorageError) as error:
                self._copy_failed(move, error)
                self._report_unmoved(move.name)
            finally:
                self._running = None
            if self._moves.get(move.name) is move:
                del self._moves[move.name]

    def _copy_failed(self, move: _Move, error: Exception) -> None:
        if is_disk_full(error):
            logger.error("%s: the move to %s has ended: %s", move.name, move.target.path, error)
            self._drop_copy(move)
        else:
            move.target.fail(error)

    def _report_unmoved(self, name: TopicPartition) -> None:
        """Tell the controller the replica's directory again: it may have been told the target."""
        partition = self._hosted.by_name.get(name)
        source = self._logs.directory_of(name)
        if partition is not None and source is not None:
            self._assignments.submit((partition.topic_id, name.partition), source.id)

    async def _move(self, move: _Move) -> None:
        """Run one move, in the steps that the module's docstring lists.

        Raises _MoveEnded, CorruptMessage, and StorageError or KafkaStorageError if the target
        fails. An error of the source takes the source offline.
        """
        name = move.name
        target = move.target
        partition = self._hosted.by_name.get(name)
        source = self._logs.directory_of(name)
        if partition is None or source is None or source is target:
            raise _MoveEnded("there is nothing to move")
        log = partition.log
        log.begin_copy()
        try:
            # Wait for a compaction of this log that is already running.
            while log in self._cleaner.compacting:
                await self._clock.sleep_ms(PAUSE_MS)
            self._require_active(move, partition, log)
            async with self._opening:
                copy = await target.open_future(name, partition.topic_id, log.config)
            # Wait until an earlier log of this name, whose files another program has open, is gone.
            # Until then, the metadata must name the source directory: after a restart, nothing else
            # would show that the earlier log is stale.
            while not self._logs.is_vacant(name):
                await self._clock.sleep_ms(HELD_PAUSE_MS)
                self._require_active(move, partition, log)
            await self._copy(move, partition, log, copy)
            await copy.flush()
            self._require_active(move, partition, log)

            # From here on, the controller elects another leader if `target` fails. See also
            # `FailedDisks.take_offline`.
            self._assignments.submit((partition.topic_id, name.partition), target.id)
            await self._assignments.settled()

            # Nothing is awaited between the end of `_complete` and the switch to the copy.
            await self._complete(move, partition, log, copy, source)
            partition.switch_to(copy)
            self._on_moved(partition)
            await target.sync_names()
        finally:
            log.end_copy()
        logger.info("%s: moved from %s to %s", name, source.path, target.path)
        try:
            source.remove_left(name)
        except KafkaStorageError as error:
            source.fail(error)

    async def _complete(
        self, move: _Move, partition: Partition, log: Log, copy: Log, source: LogDirectory
    ) -> None:
        """Copy the last records, and give the copy the log's name.

        While another program has the copy's files open, the old log stays in use, and this retries.
        """
        while True:
            await self._copy(move, partition, log, copy)
            # With flush.messages, what was acknowledged must be on the new disk, too.
            while copy.settled_offset < log.settled_offset:
                await copy.settle()
                await self._copy(move, partition, log, copy)
            copy.reconfigure(log.config)
            copy.advance_log_start(log.log_start_offset)
            with contextlib.suppress(FilesHeld):
                move.target.complete_move(move.name, source)
                return
            await self._clock.sleep_ms(HELD_PAUSE_MS)

    async def _copy(self, move: _Move, partition: Partition, log: Log, copy: Log) -> None:
        """Return when `copy` has the whole log. Nothing is awaited after the last comparison."""
        unflushed_bytes = 0
        while True:
            if (offset := _cut_offset(log, copy)) is not None:
                await copy.prepare_cut(offset)
            self._require_active(move, partition, log)
            try:
                if _must_skip_tiered(log, copy):
                    await self._begin_after_tiered(log, copy)
                    continue
                _align(log, copy)
            except FilesHeld:
                await self._clock.sleep_ms(HELD_PAUSE_MS)
                continue
            if copy.log_end_offset == log.log_end_offset:
                return
            changes = copy.segments.changes
            records = await self._read(log, max(copy.log_end_offset, log.local_start_offset))
            self._require_active(move, partition, log)
            if records is None or changes != copy.segments.changes:  # See `discard_copy`.
                continue
            # The log may start within a batch. If it starts in a gap that compaction has left, the
            # copy starts there as well.
            first_offset = parse_header(records).base_offset
            if first_offset < copy.local_start_offset == copy.log_end_offset:
                copy.truncate_fully_and_start_at(first_offset)
            copy.append_as_follower(records)
            if copy.log_end_offset == log.log_end_offset:
                return
            unflushed_bytes += len(records)
            if unflushed_bytes >= FLUSH_BYTES:
                await copy.flush()
                unflushed_bytes = 0
            await self._wait_for_throttle(move, partition, log, len(records))

    async def _wait_for_throttle(
        self, move: _Move, partition: Partition, log: Log, size_bytes: int
    ) -> None:
        """Count the copied bytes, and wait while the rate is exceeded. Raises _MoveEnded."""
        self._throttle.record(size_bytes, now_ms=self._clock.monotonic_ms())
        while pause_ms := self._throttle.pause_ms(now_ms=self._clock.monotonic_ms()):
            await self._clock.sleep_ms(min(pause_ms, PAUSE_MS))
            self._require_active(move, partition, log)
        await asyncio.sleep(0)

    async def _begin_after_tiered(self, log: Log, copy: Log) -> None:
        """Start the copy at the first local record of a tiered log.

        The copy gets the leader epochs and the producer state of the earlier records. Raises
        FilesHeld, _MoveEnded.
        """
        changes = log.segments.changes
        offset = log.local_start_offset
        copy.require_free()
        copy.truncate_fully_and_start_at(log.log_start_offset)
        try:
            snapshot = await log.snapshot_at(offset)
        except KafkaStorageError as error:
            self._logs.log_failed(log, error)
            raise _MoveEnded(str(error)) from error
        if snapshot is None or not await copy.continue_at(
            offset,
            log.epochs.entries(),
            snapshot,
            is_wanted=lambda: changes == log.segments.changes,
        ):
            # No file is held here, but this error makes the caller pause and try again.
            raise FilesHeld(f"{log.topic_partition} has changed")

    async def _read(self, log: Log, start_offset: Offset) -> Buffer | None:
        """Return the next batches of the source log.

        Return None if it was truncated meanwhile or is being repaired. Raises _MoveEnded,
        CorruptMessage.
        """
        changes = log.segments.changes
        end_offset = log.log_end_offset
        limits: dict[str, Any] = {
            "size_bytes_max": COPY_BYTES_MAX,
            "end_offset": end_offset,
            "minimum_one_batch": True,
        }
        try:
            await log.check_before_copy(start_offset)
            # New records are in the page cache. Reading them without yielding to the event loop
            # lets the copy catch up with any producer.
            records = log.read(start_offset, **limits)
            if records is None:
                records = await log.read_cold(start_offset, **limits)
            await log.check(records, start_offset=start_offset, end_offset=end_offset)
        except OffsetOutOfRange:
            await asyncio.sleep(0)
            return None
        except RecordsDamaged:
            if log.damage.has_no_copy:
                raise
            await self._clock.sleep_ms(HELD_PAUSE_MS)  # The move continues after the repair.
            return None
        except KafkaStorageError as error:
            self._logs.log_failed(log, error)
            raise _MoveEnded(str(error)) from error
        if changes != log.segments.changes:
            return None
        if not len(records):
            raise CorruptMessage(f"offset {start_offset} can't be read")
        return records

    def _require_active(self, move: _Move, partition: Partition, log: Log) -> None:
        """Raise _MoveEnded if the move was cancelled or can't continue."""
        if self._hosted.by_name.get(move.name) is not partition or partition.log is not log:
            raise _MoveEnded("the replica was removed, or its disk failed")
        if self._moves.get(move.name) is not move:
            raise _MoveEnded("it was taken back")
        if move.target.failure is not None:
            raise _MoveEnded("the disk failed")
        if (rival := move.target.rival_of(move.name)) is not None:
            raise _MoveEnded(f"that disk ignores case, and has {rival}")


class _MoveEnded(Exception):
    """A move was cancelled, or can't continue."""


def _must_skip_tiered(log: Log, copy: Log) -> bool:
    """True if `log` has records that are only in the archive, and the copy begins elsewhere."""
    return log.log_start_offset < log.local_start_offset and (
        copy.log_start_offset > log.log_start_offset
        or copy.local_start_offset != log.local_start_offset
    )


def _align(log: Log, copy: Log) -> None:
    """Truncate the copy where it diverges from `log`, as a follower does. Raises FilesHeld."""
    if (offset := _cut_offset(log, copy)) is not None:
        copy.require_free(offset)
        copy.truncate_to(offset)
    elif (
        _must_start_again(log, copy)
        and not copy.local_start_offset == copy.log_end_offset == log.local_start_offset
    ):
        copy.require_free()
        copy.truncate_fully_and_start_at(log.local_start_offset)


def _must_start_again(log: Log, copy: Log) -> bool:
    """True if the copy must begin again at the start of `log`."""
    return (
        log.local_start_offset == log.log_end_offset
        or copy.log_end_offset < log.local_start_offset
        or copy.local_start_offset > log.local_start_offset
    )


def _cut_offset(log: Log, copy: Log) -> Offset | None:
    """Return where to truncate the copy, or None if it agrees with `log` or must start again."""
    if _must_start_again(log, copy):
        return None
    last_epoch = copy.epochs.epoch_at(copy.log_end_offset - 1)
    if copy.local_start_offset == copy.log_end_offset or last_epoch == NO_LEADER_EPOCH:
        return min(log.log_end_offset, copy.log_end_offset)
    epoch, end_offset = log.end_offset_for_epoch(last_epoch)
    if epoch == last_epoch and end_offset >= copy.log_end_offset:
        return None
    return truncation_offset(
        diverging_epoch=epoch,
        diverging_end_offset=end_offset,
        end_offset_for_epoch=copy.end_offset_for_epoch,
        log_end_offset=copy.log_end_offset,
    )
