"""The state that all methods of a log share, and the few changes that several of them need."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftlog.base.compiled import mypyc_attr
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Buffer, Clock
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import NO_UUID, Offset, TopicId, TopicPartition
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.damage.ranges import LogDamage
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.log.flushing import LogFlusher
from raftlog.node.storage.log.loading import Loaded
from raftlog.node.storage.segments.log_segments import LogSegments

# For more bytes, reading the file costs little more than copying them.
KEPT_BYTES_MAX: Final = 8 * 1024

logger = logging.getLogger(__name__)
deletions = logging.getLogger("raftlog.node.storage.deletions")


def _ignore(*_: object) -> None:
    """The callback of a log that belongs to no log directory."""


@mypyc_attr(allow_interpreted_subclasses=True)
class LogState:
    """The segments, leader epochs and producers of one log, and where it begins and ends.

    Compiled code reads a field directly only if the variable has this type. Through the type `Log`,
    which is not compiled, it looks the field up by its name.
    """

    def __init__(
        self,
        directory: PartitionDirectory,
        loaded: Loaded,
        *,
        topic_partition: TopicPartition,
        topic_id: TopicId,
        config: TopicConfig,
        clock: Clock,
    ) -> None:
        self.topic_partition = topic_partition
        self.topic_id = topic_id
        # The id in partition.metadata, if other files contradict it. It is kept until the cluster
        # metadata decides. See log_identity.py.
        self.overruled_topic_id = NO_UUID
        self.config = config
        self.local_start_offset: Offset = loaded.local_start_offset
        # The records from here to `local_start_offset` are only in the archive.
        self.log_start_offset: Offset = loaded.log_start_offset
        self.log_end_offset: Offset = loaded.log_end_offset  # Exclusive.
        self.epochs: EpochCache = loaded.epochs
        # Epoch starts that recovery found only in the batches. Other replicas confirm them. See
        # node/broker/repair/epoch_starts.py.
        self.unconfirmed_epoch_starts: set[Offset] = loaded.unconfirmed_epoch_starts
        self.producers: ProducerStates = loaded.producers
        self.damage: LogDamage = loaded.damage
        self.compacted_offset: Offset = 0  # From the cleaner's checkpoint, as it was at startup.
        self.segments = LogSegments(directory, loaded.segments, config=config, clock=clock)
        self.flusher = LogFlusher(
            directory,
            self.segments,
            self.epochs,
            loaded.snapshots,
            clock=clock,
            topic_id=topic_id,
            written_epochs=loaded.written_epochs,
            recovery_point=loaded.recovery_point,
            end_offset=loaded.log_end_offset,
        )
        # The log directory sets these callbacks. They report a completed segment that may be
        # flushed, a truncation, a higher start offset or a coming truncation, and damage.
        self.on_rolled: Callable[[TopicPartition], None] = _ignore
        self.on_truncated: Callable[[TopicPartition], None] = _ignore
        self.on_checkpoint_due: Callable[[], None] = _ignore
        self.on_damage: Callable[[TopicPartition], None] = _ignore
        self._directory = directory
        self._snapshots = loaded.snapshots
        self._clock = clock
        self._flushing = asyncio.Lock()
        self._replaying = asyncio.Lock()
        self._inspecting_end = asyncio.Lock()
        # Why nothing can be appended any more: the disk failed, or the log is closed.
        self._failure: str | None = None
        # True while the log is copied to another disk. Compaction waits meanwhile: it could remove
        # a tombstone here, while the copy already has the older record of that key.
        self.is_copied = False
        # True while the whole log is read for a backup. Compaction then keeps tombstones and
        # transaction markers. A round that has already begun may still remove some.
        self.keeps_tombstones = False
        # Compaction stops at this offset while a restore point of the archive is uploaded.
        self.compaction_limit: Offset | None = None
        # Grows when compaction removes tombstones or markers. A reader that began earlier may have
        # missed them.
        self.purge_count = 0
        # Sockets may refer to the pages of records below it. See zero_copy.py.
        self.zero_copy_end_offset: Offset = 0
        self.allows_zero_copy = True  # False while the log is prepared for a truncation.
        # True if the last small append or read stays in memory. The followers of a partition
        # usually fetch the same batches one after the other, and so do its groups.
        self.keeps_batches = False
        # They are (start offset, end offset, size limit, `segments.changes`, batches). `read`
        # returns them for the same offsets and no larger limit, while `changes` is the same.
        self.kept: tuple[Offset, Offset, int, int, Buffer] | None = None
        # True after a disk error that may have left the files different from the state in memory.
        self.failed = False

    def reconfigure(self, config: TopicConfig) -> None:
        """Apply new settings, from the next append, roll and retention check on."""
        self.config = config
        self.segments.configure(config)
        # Without tiered storage, the log begins at its first local record.
        if not config.remote_storage_enable:
            self.delete_before(self.local_start_offset, "remote.storage.enable is off")

    def delete_before(self, offset: Offset, reason: str, level: int = logging.INFO) -> bool:
        """As `advance_log_start`, and log why. Only a copy of a log may move its start silently."""
        start_offset = self.log_start_offset
        has_moved = self.advance_log_start(offset)
        self.log_deletion(range(start_offset, self.log_start_offset), reason, level)
        return has_moved

    def log_deletion(self, offsets: range, reason: str, level: int = logging.INFO) -> None:
        if offsets:
            deletions.log(
                level,
                "%s: deleted offsets %d to %d, because %s",
                self.topic_partition,
                offsets.start,
                offsets.stop - 1,
                reason,
            )

    def advance_log_start(self, offset: Offset) -> bool:
        """Hide the records below `offset`, at most up to the end of the log.

        Return True if the start has moved. The next retention check deletes the segments below it.
        Until the next checkpoint, a crash may undo the change.
        """
        offset = min(offset, self.log_end_offset)
        if offset <= self.log_start_offset:
            return False
        self.log_start_offset = offset
        self.local_start_offset = max(self.local_start_offset, offset)
        self.epochs.truncate_from_start(offset)
        self._forget_removed_damage()
        self.on_checkpoint_due()
        return True

    def _forget_removed_damage(self) -> None:
        if self.damage.ranges:
            self.damage.keep_within(range(self.local_start_offset, self.log_end_offset))

    @property
    def lacks_archived_producers(self) -> bool:
        """True if the producer snapshot for the archived records is lost. See tiered.py."""
        local_offset = self.segments.bases[0]
        if self.log_start_offset >= local_offset or not self.config.remote_storage_enable:
            return False
        return not self._snapshots.has(local_offset)

    @property
    def is_settled(self) -> bool:
        """True if all records may be acknowledged: fewer than `flush.messages` are not on disk."""
        return self.log_end_offset - self.flusher.synced_offset < self.config.flush_messages

    @property
    def settled_offset(self) -> Offset:
        """The end of the records that may be acknowledged."""
        return self.log_end_offset if self.is_settled else self.flusher.synced_offset

    @property
    def directory(self) -> str:
        return self._directory.path

    def refuse_appends(self, reason: str) -> None:
        """Take no more records until the log is opened again."""
        self._failure = self._failure or f"{self.topic_partition} takes no more records: {reason}"

    def _fail(self, error: StorageError) -> KafkaStorageError:
        """Refuse further appends after a disk error, and return the error to raise.

        The files may differ from the state in memory.
        """
        self.failed = True
        if self.flusher.ticket is not None:
            self.flusher.ticket.error = error
        self.refuse_appends(str(error))
        logger.error("%s", self._failure)
        return KafkaStorageError(str(error))

    def roll(self, base_offset: Offset | None = None) -> None:
        """Begin a new segment at the end of the log, or at a later `base_offset`.

        Nothing happens if the active segment begins there. Raises KafkaStorageError; then the old
        segment stays active.
        """
        base_offset = self.log_end_offset if base_offset is None else base_offset
        if self.segments.active.base_offset == base_offset:
            return
        try:
            self.segments.roll(base_offset)
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error
        self._snapshots.begin(self.producers, self.log_end_offset)
        self.on_rolled(self.topic_partition)
