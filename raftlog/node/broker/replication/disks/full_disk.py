"""Refuses producers before a disk is full, and takes their records again when there is room.

A log directory counts as full when less than its margin is free. The margin is left to all that
must continue: the metadata log, checkpoints, the offsets of groups, and the ends of transactions.
If another program takes it, `node/storage/disk/spare_space.py` helps. A directory also counts as
full while its disk refuses writes: see `node/storage/disk/room.py`. While a directory is full:

- Its leaders answer producers with a retriable error. The broker reports the directory, and the
  controller moves its partitions to brokers with room: see node/core/controller/judge.py.
- Its followers take the records that were under way, and then pause. They still delete records.
- Retention runs often, and the files of deleted segments are removed without a delay.

Appends and reports cause the measurements, so an idle broker makes none.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.config.node import Settings
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import BROKERS_TOPICS, JOB_TOPIC_PREFIX, TopicPartition
from raftlog.base.text.display import size_text
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.disk.room import RETRY_PAUSE_MS
from raftlog.node.storage.manager import LogManager

MARGINS_PER_DISK: Final = 10  # A small disk has a smaller margin.
RESUME_FACTOR: Final = 1.25  # Writes continue when this many margins are free.
LOOK_INTERVAL_MS: Final = 1000
LOOKS_PER_MARGIN: Final = 16  # Replicas on the same disk write the same bytes again.
LOOK_BYTES_MAX: Final = 4 * 1024 * 1024
FOLLOWER_SHARE: Final = 1 / 8  # The part of the margin that followers may still use.
RETENTION_INTERVAL_MS: Final = 2000
# Only whole segments can be deleted. So a segment ends early if it is large for the space left.
SEGMENTS_PER_FREE_SPACE: Final = 16
SEGMENT_BYTES_MIN: Final = 1024 * 1024

logger = logging.getLogger(__name__)


def margin_bytes_of(settings: Settings, total_bytes: int) -> int:
    """Return the free space below which a disk of this size counts as full."""
    return min(settings.log_dir_min_free_bytes, total_bytes // MARGINS_PER_DISK)


class FullDisks:
    """Decides which appends have room. It sets `LogDirectory.is_full` and `has_room`."""

    def __init__(
        self,
        logs: LogManager,
        hosted: HostedPartitions,
        background: BackgroundTasks,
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
        self._free_bytes: dict[LogDirectory, int] = {}
        # What followers may still append to each full directory.
        self._allowed_bytes: Counter[LogDirectory] = Counter()
        self._is_freeing = False
        self._refused_ms: dict[TopicPartition, int] = {}  # When the disk last refused a write.
        self.free_inodes: dict[str, int] = {}  # By absolute path, where they are limited.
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
        if self._full_directory(partition, size_bytes, now_ms) is None or partition.leading is None:
            return
        partition.note_refused_write()
        raise self._refusal()

    def _refusal(self) -> KafkaStorageError:
        return KafkaStorageError(
            f"the disk of broker {self._hosted.node_id} is nearly full, "
            "so it takes no records until there is room; run `raftlog doctor`"
        )

    def may_follow(self, partition: Partition, size_bytes: int) -> bool:
        """Return whether a follower has room for the leader's records."""
        directory = self._full_directory(partition, size_bytes, self._clock.monotonic_ms())
        if directory is None:
            return True
        is_allowed = self._allowed_bytes[directory] > 0
        self._allowed_bytes[directory] -= size_bytes
        return is_allowed

    def _full_directory(
        self, partition: Partition, size_bytes: int, now_ms: int
    ) -> LogDirectory | None:
        """Count an append. Return its directory if that is too full for it."""
        self._look_bytes -= size_bytes
        if self._look_bytes < 0 or now_ms >= self._look_ms:
            self.look()
            self._roll_if_large(partition)
        if not self._is_freeing:
            return None
        # Readers, jobs and uploads to the archive must be able to record their progress.
        topic = partition.name.topic
        if topic in BROKERS_TOPICS or topic.startswith(JOB_TOPIC_PREFIX):
            return None
        directory = self._logs.directory_of(partition.name)
        return directory if directory is not None and directory.is_full else None

    def look(self) -> tuple[str, ...]:
        """Measure the free space now. Return the paths of the full directories."""
        self._look_ms = self._clock.monotonic_ms() + LOOK_INTERVAL_MS
        self._look_bytes = LOOK_BYTES_MAX
        for directory in self._logs.online:
            with contextlib.suppress(StorageError):  # The next write reports a broken disk.
                self._measure(directory)
        full = self.full_paths
        if full and not self._is_freeing:
            self._is_freeing = True
            self._background.spawn(lasting(self._free_space, "freeing a full disk"))
        return full

    @property
    def full_paths(self) -> tuple[str, ...]:
        return tuple(os.path.abspath(each.path) for each in self._logs.online if each.is_full)

    def _measure(self, directory: LogDirectory) -> None:
        total_bytes, free_bytes, free_inodes = self._logs.environment.files.space(directory.path)
        if free_inodes is not None:
            self.free_inodes[os.path.abspath(directory.path)] = free_inodes
        margin_bytes = margin_bytes_of(self._settings(), total_bytes)
        resume_bytes = int(RESUME_FACTOR * margin_bytes)
        if margin_bytes:
            self._look_bytes = min(self._look_bytes, margin_bytes // LOOKS_PER_MARGIN)
            self._free_bytes[directory] = free_bytes
        else:
            self._free_bytes.pop(directory, None)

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
        if directory is None or directory.is_full or directory not in self._free_bytes:
            return
        limit_bytes = max(self._free_bytes[directory] // SEGMENTS_PER_FREE_SPACE, SEGMENT_BYTES_MIN)
        if partition.log.segments.active.size_bytes > limit_bytes:
            with contextlib.suppress(KafkaStorageError):  # The old segment stays active.
                partition.log.roll()

    async def _free_space(self) -> None:
        while self.look():
            await self._clock.sleep_ms(RETENTION_INTERVAL_MS)
            await self._run_retention()
            await self._logs.free_deleted()
        self._is_freeing = False
        self._refused_ms.clear()
