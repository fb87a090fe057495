"""The parts of one log, which its methods share, and whether it still takes records."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from raftlog.compiled import mypyc_attr
from raftlog.config.topic import TopicConfig
from raftlog.core.log.epochs import EpochCache
from raftlog.core.log.producers import ProducerStates
from raftlog.environment import Clock
from raftlog.errors import KafkaStorageError, StorageError
from raftlog.ids import NO_UUID, Offset, TopicId, TopicPartition
from raftlog.storage.damage.ranges import LogDamage
from raftlog.storage.disk.handles import PartitionDirectory
from raftlog.storage.log.flushing import LogFlusher
from raftlog.storage.log.loading import Loaded
from raftlog.storage.segments.log_segments import LogSegments

logger = logging.getLogger("raftlog.storage.log_state")  # Operators set its level by this name.


def _nobody_repairs(name: TopicPartition) -> None:
    """For a log that is in no log directory."""


@mypyc_attr(allow_interpreted_subclasses=True)
class LogState:
    """The segments, leader epochs and producers of one log, and where it begins and ends."""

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
        # partition.metadata has this other id, until the metadata decides. See log_identity.py.
        self.overruled_topic_id = NO_UUID
        self.config = config
        self.log_start_offset: Offset = loaded.log_start_offset
        # The records from here to `log_start_offset` are only in the archive.
        self.earliest_offset: Offset = loaded.earliest_offset
        self.log_end_offset: Offset = loaded.log_end_offset  # Exclusive.
        self.epochs: EpochCache = loaded.epochs
        # After a crash, other replicas confirm these. See broker/repair/epoch_starts.py.
        self.unconfirmed_epoch_starts: set[Offset] = loaded.unconfirmed_epoch_starts
        self.producers: ProducerStates = loaded.producers
        self.damage: LogDamage = loaded.damage
        self.compacted_offset: Offset = 0  # At the start, the cleaner's checkpoint had this offset.
        self.segments = LogSegments(directory, loaded.segments, config=config, clock=clock)
        self.flusher = LogFlusher(
            directory,
            self.segments,
            self.epochs,
            loaded.snapshots,
            clock=clock,
            topic_id=topic_id,
            recovery_point=loaded.recovery_point,
            end_offset=loaded.log_end_offset,
        )
        # The manager is told when a segment is complete and may be flushed, when the log ends
        # earlier, and when it begins later.
        self.on_rolled: Callable[[TopicPartition], None] | None = None
        self.on_truncated: Callable[[TopicPartition], None] | None = None
        self.on_start_moved: Callable[[], None] | None = None
        self.on_cut_announced: Callable[[], None] | None = None
        self.on_damage: Callable[[TopicPartition], None] = _nobody_repairs
        self._directory = directory
        self._snapshots = loaded.snapshots
        self._clock = clock
        self._flushing = asyncio.Lock()
        self._replaying = asyncio.Lock()
        # Why nothing can be appended any more: the disk failed, or the log is closed.
        self._failure: str | None = None
        # To another disk. Compaction waits: it could remove a tombstone, but not the older record
        # in the copy.
        self.is_copied = False
        # And markers, while the whole log is read for the archive. A round that has begun may still
        # remove some.
        self.keeps_tombstones = False
        # While a moment is uploaded, no record from this offset on replaces another.
        self.compaction_limit: Offset | None = None
        # Grows when compaction removes tombstones or markers. A reader that has begun may miss
        # them.
        self.purge_count = 0
        # Sockets may refer to the pages of records below it. See zero_copy.py.
        self.zero_copy_end_offset: Offset = 0
        self.allows_zero_copy = True  # False while the log is prepared for a truncation.
        self.failed = False  # The disk refused something that can't be undone.

    def reconfigure(self, config: TopicConfig) -> None:
        """The new settings apply from the next append, roll and retention check on."""
        self.config = config
        self.segments.configure(config)
        if not config.remote_storage_enable:
            self.advance_log_start(self.log_start_offset)

    def advance_log_start(self, offset: Offset) -> bool:
        """Hide what is below `offset`, at most up to the log's end.

        Return whether the log begins later now.

        The next retention check deletes the segments below. A crash may undo it until the manager's
        next checkpoint.
        """
        offset = min(offset, self.log_end_offset)
        if offset <= self.earliest_offset:
            return False
        self.earliest_offset, self.log_start_offset = offset, max(self.log_start_offset, offset)
        self.epochs.truncate_from_start(offset)
        self._forget_removed_damage()
        if self.on_start_moved is not None:
            self.on_start_moved()
        return True

    def _forget_removed_damage(self) -> None:
        if self.damage.ranges:
            self.damage.keep_within(range(self.log_start_offset, self.log_end_offset))

    @property
    def lacks_archived_producers(self) -> bool:
        """True if the snapshot is lost that stands in for the archived records. See tiered.py."""
        local_offset = self.segments.bases[0]
        if self.earliest_offset >= local_offset or not self.config.remote_storage_enable:
            return False
        return not self._snapshots.has(local_offset)

    @property
    def directory(self) -> str:
        return self._directory.path

    def refuse_appends(self, reason: str) -> None:
        """Take no more records until the log is opened again."""
        self._failure = self._failure or f"{self.topic_partition} takes no more records: {reason}"

    def _fail(self, error: StorageError) -> KafkaStorageError:
        """The log on disk may differ from what is known here: refuse appends, and return the error
        to raise.
        """
        self.failed = True
        self.refuse_appends(str(error))
        logger.error("%s", self._failure)
        return KafkaStorageError(str(error))

    def roll(self, base_offset: Offset | None = None) -> None:
        """Begin a new segment at the log's end (or a later `base_offset`), unless an empty one
        begins there.

        Raises KafkaStorageError; then the old segment stays active.
        """
        base_offset = self.log_end_offset if base_offset is None else base_offset
        if self.segments.active.base_offset == base_offset:
            return
        try:
            self.segments.roll(base_offset)
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error
        self._snapshots.begin(self.producers, self.log_end_offset)
        if self.on_rolled is not None:
            self.on_rolled(self.topic_partition)
