"""Refuses producers before a disk is full, and takes their records again when there is room.

A log directory counts as full when less than its margin is free. The margin is left to all that
must continue: the metadata log, checkpoints, the offsets of groups, and the ends of transactions.
`node/core/margin.py` says how much of it each of them may use. If another program takes it,
`node/storage/disk/spare_space.py` helps. A directory also counts as full while its disk refuses
writes: see `node/storage/disk/room.py`. While a directory is full:

- Its leaders answer producers with a retriable error. The broker reports the directory, and the
  controller moves its partitions to brokers with room: see node/core/controller/judge.py.
- Its followers take the records that were under way, and then pause. They still delete records.
- Retention runs often, and the files of deleted segments are removed without a delay.
- The logs that may use the margin are compacted early: see early_compaction.py.

Appends and reports cause the measurements, so an idle broker makes none.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec import Struct

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Records, in_memory
from raftlog.base.errors import (
    CoordinatorNotAvailable,
    CorruptMessage,
    KafkaStorageError,
    StorageError,
)
from raftlog.base.ids import (
    REMOTE_METADATA_TOPIC,
    Offset,
    TopicPartition,
)
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.text.display import size_text
from raftlog.node.broker.replication.disks.early_compaction import (
    ACTIVE_SHARE,
    EarlyCompaction,
    may_use_margin,
)
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.margin import Need, has_room, margin_bytes_of
from raftlog.node.storage.compaction.cleaner import LogCleaner
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.disk.room import RETRY_PAUSE_MS
from raftlog.node.storage.manager import LogManager

RESUME_FACTOR: Final = 1.25  # Writes continue when this many margins are free.
LOOK_INTERVAL_MS: Final = 1000
LOOKS_PER_MARGIN: Final = 16  # Replicas on the same disk write the same bytes again.
LOOK_BYTES_MAX: Final = 4 * 1024 * 1024
FOLLOWER_SHARE: Final = 1 / 8  # The part of the margin that followers may still use.
RETENTION_INTERVAL_MS: Final = 2000
# Only whole segments can be deleted. So a segment ends early if it is large for the space left.
SEGMENTS_PER_FREE_SPACE: Final = 16
SEGMENT_BYTES_MIN: Final = 1024 * 1024
NEW_LOG_BYTES: Final = 16 * 1024  # The folder and the first files of a partition.

logger = logging.getLogger(__name__)


class _Space(Struct):
    """The last measurement of a directory. Admitted writes are subtracted from `free_bytes`."""

    free_bytes: int
    margin_bytes: int

    def has_room(self, need: Need, size_bytes: int = 0) -> bool:
        free_bytes = self.free_bytes - size_bytes
        return has_room(need, free_bytes=free_bytes, margin_bytes=self.margin_bytes)


class FullDisks:
    """Decides which appends have room. It sets `LogDirectory.is_full` and `has_room`."""

    def __init__(
        self,
        logs: LogManager,
        hosted: HostedPartitions,
        background: BackgroundTasks,
        cleaner: LogCleaner,
        *,
        settings: Callable[[], Settings],
        run_retention: Callable[[], Awaitable[None]],
    ) -> None:
        self._logs = logs
        self._clock = logs.environment.clock
        self._hosted = hosted
        self._background = background
        self._settings = settings
        self._run_retention = run_retention
        # The next measurement is due at this time, or after appends of this size.
        self._look_ms = 0
        self._look_bytes = 0
        self._spaces: dict[LogDirectory, _Space] = {}  # Without those whose margin is off.
        # What followers may still append to each full directory.
        self._allowed_bytes: Counter[LogDirectory] = Counter()
        self.is_freeing = False  # True while a directory is full.
        self.early_compaction = EarlyCompaction(self._clock, cleaner)
        self._is_compaction_due = False
        self._is_compacting = False
        self._uncompacted_bytes = 0  # Written into a margin since the last early compaction.
        # The base offset of a log's active segment, and the size that was preallocated for it.
        self._preallocated: dict[TopicPartition, tuple[Offset, int]] = {}
        self._refused_ms: dict[TopicPartition, int] = {}  # When the disk last refused a write.
        self.free_inodes: dict[str, int] = {}  # By absolute path, where they are limited.
        logs.has_room_for_log = self._has_room_for_log
        for directory in logs.directories:
            directory.room.may_wait = True
            directory.room.on_lack = self.look

    def stop_waiting(self) -> None:
        """Let writes without room fail from now on, so that the broker can stop."""
        for directory in self._logs.directories:
            directory.room.may_wait = False

    def note_refusal(self, partition: Partition) -> None:
        """Note that the disk had no room for a write to this partition."""
        partition.note_refused_write()
        self._refused_ms[partition.name] = self._clock.monotonic_ms()

    def require_retry_due(self, partition: Partition, now_ms: int) -> None:
        """Raise KafkaStorageError shortly after `note_refusal`. Each attempt costs an fsync."""
        refused_ms = self._refused_ms.get(partition.name)
        if refused_ms is not None and now_ms < refused_ms + RETRY_PAUSE_MS:
            raise self._refusal()

    def require_room(self, partition: Partition, size_bytes: int, now_ms: int) -> None:
        """Raise KafkaStorageError if a leader has no room for a producer's records."""
        if not self.count(partition, size_bytes, now_ms) and not self.is_freeing:
            return
        directory = self._logs.directory_of(partition.name)
        if directory is None or partition.leading is None:
            return
        topic = partition.name.topic
        if not directory.is_full:
            is_admitted = self._leaves(directory, Need.COPY, size_bytes)  # It may exceed a margin.
        else:
            is_admitted = may_use_margin(topic) and self._admit(
                directory, partition, _need_of(topic, directory), size_bytes
            )
        if not is_admitted:
            partition.note_refused_write()
            raise self._refusal()

    def require_room_for_state(self, name: TopicPartition, need: Need, size_bytes: int) -> None:
        """Raise CoordinatorNotAvailable if a write of a coordinator has no room."""
        partition = self._hosted.by_name.get(name)
        if partition is None or (directory := self._full_directory(partition)) is None:
            return
        if not self._admit(directory, partition, need, size_bytes):
            raise CoordinatorNotAvailable(
                f"the disk of broker {self._hosted.node_id} is nearly full, so it stores no "
                f"{'new ' if need is Need.NEW else ''}state of groups and transactions until "
                "there is room; run `raftlog doctor`"
            )

    def _refusal(self) -> KafkaStorageError:
        return KafkaStorageError(
            f"the disk of broker {self._hosted.node_id} is nearly full, "
            "so it takes no records until there is room; run `raftlog doctor`"
        )

    def may_follow(self, partition: Partition, records: Records) -> bool:
        """Return whether a follower has room for the leader's records."""
        size_bytes = len(records)
        has_looked = self.count(partition, size_bytes, self._clock.monotonic_ms())
        if not has_looked and not self.is_freeing:
            return True
        directory = self._logs.directory_of(partition.name)
        if directory is None or not directory.is_full:
            return directory is None or self._leaves(directory, Need.COPY, size_bytes)
        if may_use_margin(partition.name.topic) or _are_markers(records):
            return self._admit(directory, partition, Need.COPY, size_bytes)
        # Each start grants this allowance again, so it needs a lower limit, too.
        is_allowed = self._allowed_bytes[directory] > 0
        self._allowed_bytes[directory] -= size_bytes
        return is_allowed and self._leaves(directory, Need.NEW, size_bytes)

    def count(self, partition: Partition, size_bytes: int, now_ms: int) -> bool:
        """Count an append. Return True if the free space was measured, as for each large one."""
        self._look_bytes -= size_bytes
        if self._look_bytes >= 0 and now_ms < self._look_ms:
            return False
        self.look()
        self._roll_if_large(partition)
        return True

    def is_full_for(self, partition: Partition) -> bool:
        return self._full_directory(partition) is not None

    def _leaves(self, directory: LogDirectory, need: Need, size_bytes: int = 0) -> bool:
        """True if a write of this size leaves as much free as its need requires."""
        space = self._spaces.get(directory)
        return space is None or space.has_room(need, size_bytes)

    def _has_room_for_log(self, directory: LogDirectory) -> bool:
        self._look_bytes -= NEW_LOG_BYTES
        if self._look_bytes < 0 and self._spaces:  # The first measurement is at the start.
            self.look()
        return self._leaves(directory, Need.NEW)

    def _full_directory(self, partition: Partition) -> LogDirectory | None:
        directory = self._logs.directory_of(partition.name)
        return directory if directory is not None and directory.is_full else None

    def _admit(
        self, directory: LogDirectory, partition: Partition, need: Need, size_bytes: int
    ) -> bool:
        """Return True if a write may use the margin of a full directory, and count it."""
        space = self._spaces.get(directory)
        if space is None:
            return True
        self._uncompacted_bytes += size_bytes
        if self._uncompacted_bytes > ACTIVE_SHARE * space.margin_bytes:
            self._compact_soon()
        if not space.has_room(need, size_bytes):
            return self._is_preallocated(partition, size_bytes)
        space.free_bytes -= size_bytes
        return True

    def _is_preallocated(self, partition: Partition, size_bytes: int) -> bool:
        """True if a write needs no free space. This is for disks that another program has filled.

        Each segment is asked only once, because some file systems always report a little.
        """
        active = partition.log.segments.active
        base_offset, end_bytes = self._preallocated.get(partition.name, (-1, 0))
        if base_offset != active.base_offset:
            end_bytes = active.size_bytes
            with contextlib.suppress(StorageError):  # The next write reports a broken disk.
                end_bytes += self._logs.environment.files.reserved_bytes(active.path())
            self._preallocated[partition.name] = (active.base_offset, end_bytes)
        return active.size_bytes + size_bytes <= end_bytes

    def look(self) -> tuple[str, ...]:
        """Measure the free space now. Return the paths of the full directories."""
        self._look_ms = self._clock.monotonic_ms() + LOOK_INTERVAL_MS
        self._look_bytes = LOOK_BYTES_MAX
        for directory in self._logs.online:
            with contextlib.suppress(StorageError):  # The next write reports a broken disk.
                self._measure(directory)
        full = self.full_paths
        if full and not self.is_freeing:
            self.is_freeing = True
            self._background.spawn(lasting(self._free_space, "freeing a full disk"))
        return full

    @property
    def full_paths(self) -> tuple[str, ...]:
        return tuple(os.path.abspath(each.path) for each in self._logs.online if each.is_full)

    def deleted_bytes(self) -> dict[str, int]:
        """Return the space that deleted segments still take, by the path of their directory."""
        sizes = ((os.path.abspath(each.path), each.deleted_bytes()) for each in self._logs.online)
        return {path: size_bytes for path, size_bytes in sizes if size_bytes}

    def _measure(self, directory: LogDirectory) -> None:
        total_bytes, free_bytes, free_inodes = self._logs.environment.files.space(directory.path)
        if free_inodes is not None:
            self.free_inodes[os.path.abspath(directory.path)] = free_inodes
        margin_bytes = margin_bytes_of(self._settings(), total_bytes)
        resume_bytes = int(RESUME_FACTOR * margin_bytes)
        if margin_bytes:
            self._look_bytes = min(self._look_bytes, margin_bytes // LOOKS_PER_MARGIN)
            self._spaces[directory] = _Space(free_bytes, margin_bytes)
        else:
            self._spaces.pop(directory, None)

        directory.has_room = free_bytes >= resume_bytes and not directory.room.is_lacking
        if directory.is_full and directory.has_room:
            directory.is_full = False
            logger.info("log directory %s has room, and takes records again", directory.path)
        elif not directory.is_full and free_bytes < margin_bytes:
            directory.is_full = True
            self._allowed_bytes[directory] = int(FOLLOWER_SHARE * margin_bytes)
            logger.warning(
                "log directory %s has only %s free: producers are refused until it has %s; "
                "see `raftlog docs failed-disk`",
                directory.path,
                size_text(free_bytes),
                size_text(resume_bytes),
            )
        elif not directory.is_full and directory.room.is_lacking:
            directory.is_full = True
            self._allowed_bytes[directory] = 0
            logger.warning(
                "log directory %s is out of space, inodes or quota (%s): producers are refused "
                "until it has room; see `raftlog docs failed-disk`",
                directory.path,
                directory.room.refusal,
            )

    def _roll_if_large(self, partition: Partition) -> None:
        directory = self._logs.directory_of(partition.name)
        if directory is None or directory.is_full or directory not in self._spaces:
            return
        free_bytes = self._spaces[directory].free_bytes
        limit_bytes = max(free_bytes // SEGMENTS_PER_FREE_SPACE, SEGMENT_BYTES_MIN)
        if partition.log.segments.active.size_bytes > limit_bytes:
            with contextlib.suppress(KafkaStorageError):  # The old segment stays active.
                partition.log.roll()

    async def _free_space(self) -> None:
        while self.look():
            self._compact_soon()
            await self._clock.sleep_ms(RETENTION_INTERVAL_MS)
            await self._run_retention()
            await self._logs.free_deleted()
        self.is_freeing = False
        self._refused_ms.clear()
        self._preallocated.clear()

    def _compact_soon(self) -> None:
        """Have another pass made. It has a task of its own, because retention may take long."""
        self._is_compaction_due = True
        if not self._is_compacting:
            self._is_compacting = True
            self._background.spawn(lasting(self._compact_early, "compacting early"))

    async def _compact_early(self) -> None:
        while self._is_compaction_due:
            self._is_compaction_due = False
            self._uncompacted_bytes = 0
            for directory in self._logs.online:
                space = self._spaces.get(directory)
                # Without any room, a new segment would only lose the preallocated space.
                if directory.is_full and space is not None and space.free_bytes >= NEW_LOG_BYTES:
                    await self.early_compaction.run(
                        directory,
                        free_bytes=space.free_bytes,
                        is_short=not space.has_room(Need.NEW),
                    )
            self.look()
        self._is_compacting = False


def _need_of(topic: str, directory: LogDirectory) -> Need:
    """Return the need of a producer's write to a topic that may use the margin."""
    if topic != REMOTE_METADATA_TOPIC:
        return Need.CHANGE
    # This topic is never compacted. But an upload of a tiered topic frees more than it takes.
    can_free = any(
        log.config.remote_storage_enable and len(log.segments.bases) > 1
        for log in directory.logs.values()
    )
    return Need.END if can_free else Need.NEW


def _are_markers(records: Records) -> bool:
    """True if the batches only end transactions."""
    try:
        return all(header.is_control for _, header in iterate_headers(in_memory(records)))
    except CorruptMessage:
        return False
