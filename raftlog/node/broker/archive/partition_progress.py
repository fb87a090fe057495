"""Tracks how much of a partition that this broker leads is archived, and how long records wait.

Nothing here sends a request to the store, or reads the catalog.
"""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.ids import INTERNAL_TOPICS, Offset, TopicName
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.replica_state import TieredReplicaState, archive_name
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive.backups import Head, Stamp
from raftlog.node.core.archive.restore_points import RestorePointId
from raftlog.node.core.archive.waiting import Waiting


class Mode(enum.Enum):
    """How new records get into the archive."""

    TIERED = enum.auto()  # As remote segments. See `uploads.py`.
    COPIED = enum.auto()  # As a backup. See `partition_backup.py`.
    EXCLUDED = enum.auto()  # Not at all, because of `archive.exclude.topics`.


class Recorded(NamedTuple):
    """A partition's offsets, and the head of its backup, in the newest restore point."""

    start_offset: Offset
    end_offset: Offset
    head: Stamp | None


def is_excluded(topic: TopicName, settings: Settings) -> bool:
    """Return True if `archive.exclude.topics` matches a topic.

    Internal topics and schema topics match only by their exact names, so `*` does not exclude them.
    """
    if topic in INTERNAL_TOPICS or topic in settings.archive_schemas_topics:
        return topic in settings.archive_exclude_topics
    return any(
        part in topic and fnmatchcase(topic, pattern)
        for part, pattern in _with_literals(settings.archive_exclude_topics)
    )


@lru_cache(maxsize=4)
def _with_literals(patterns: tuple[str, ...]) -> list[tuple[str, str]]:
    """Return each pattern with a substring that all its matches contain.

    The substring is a cheap filter. Compiling 3,000 patterns blocked the event loop for 100 ms.
    """
    return [(_longest_literal(pattern), pattern) for pattern in patterns]


def _longest_literal(pattern: str) -> str:
    before_brackets, _, _ = pattern.partition("[")
    return max(re.split("[*?]", before_brackets), key=len)


class PartitionProgress:
    """The progress of one partition during one leader epoch of this broker.

    If the age of the waiting records is unknown, it is counted from the wall time `assumed_ms`.
    """

    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        tiered_states: Mapping[Partition, TieredReplicaState],
        partition: Partition,
        *,
        assumed_ms: int,
    ) -> None:
        assert partition.leading is not None
        self.partition = partition
        self.leading = partition.leading
        self.name = archive_name(partition)
        # The head of the backup, if the backup is complete and matches this log.
        self.head: Head | None = None
        self.reported_start: Offset = 0  # A restore knows that the records below it were deleted.
        self.recorded: Recorded | None = None  # None until a restore point has this leader's cut.
        # From this restore point on, none of this leader's cuts needs remote segments.
        self.untiered_from: RestorePointId | None = None
        self.committed = Waiting(None)
        self._archive = archive
        self._replicas = replicas
        self._tiered_states = tiered_states
        self._assumed_ms = assumed_ms
        self._elected_ms = archive.clock.wall_ms() - (
            archive.clock.monotonic_ms() - self.leading.elected_ms
        )
        self._sure_ms = 0  # The last wall time at which `is_sure` was true.
        # The last monotonic time at which the partition's offsets were those of `recorded`.
        self._unchanged_ms = self.leading.elected_ms
        self._settings: Settings | None = None
        self._is_excluded = False

    @property
    def is_current(self) -> bool:
        """True until this leader epoch ends on this broker."""
        return self.partition.leading is self.leading

    @property
    def is_sure(self) -> bool:
        """True if this broker is sure that it still leads: it is not cut off from controllers."""
        return self.is_current and not self._replicas.is_cut_off

    @property
    def has_schemas(self) -> bool:
        return self.name.topic in self._archive.settings.archive_schemas_topics

    @property
    def mode(self) -> Mode:
        """How new records of this partition get into the archive.

        Schema topics get a backup even if they are tiered, because other uploads wait for that
        backup.
        """
        config = self.partition.log.config
        settings = self._archive.settings
        if settings is not self._settings:
            self._settings = settings
            self._is_excluded = is_excluded(self.name.topic, settings)
        uploads_segments = config.remote_storage_enable and not config.remote_log_copy_disable
        if uploads_segments and (self._is_excluded or not self.has_schemas):
            return Mode.TIERED
        return Mode.EXCLUDED if self._is_excluded else Mode.COPIED

    @property
    def tiered_state(self) -> TieredReplicaState | None:
        return (
            self._tiered_states.get(self.partition)
            if self.partition.log.config.remote_storage_enable
            else None
        )

    @property
    def needed_start(self) -> Offset:
        """No restore needs the records below this offset."""
        return self._archive.history.needed_start(self.name, self.reported_start)

    @property
    def copied_end(self) -> Offset:
        """The end offset of the backup, or 0 if there is no usable one."""
        return 0 if self.head is None else self.head.end_offset

    def tiered_end(self) -> Offset:
        """Return the offset below which all records are deleted or in known remote segments."""
        tiered_state = self.tiered_state
        return max(
            self.partition.log.local_start_offset,
            0 if tiered_state is None else tiered_state.copied_end,
        )

    def archived_end(self) -> Offset:
        """Return the end offset in the archive, whether in remote segments or in the backup."""
        return max(self.tiered_end(), self.copied_end)

    @property
    def is_outdated(self) -> bool:
        """True if `archived_end` may be from before the last `archive.claim`."""
        archive = self._archive
        if self.head is not None and self.head.stamp.generation != archive.claim.generation:
            return True
        return (
            self.tiered_state is not None
            and archive.looked_generation != archive.claim.generation_min
        )

    def note_time(self) -> None:
        """Note the high watermark at this time, to know later how long its records have waited."""
        now_ms = self._archive.clock.wall_ms()
        if self.is_current:
            self.committed.note(
                self.leading.high_watermark, archived_end=self.archived_end(), now_ms=now_ms
            )
        if self.is_sure:
            self._sure_ms = now_ms

    def complete_ms(self, end_offset: Offset) -> int:
        """Return the last wall time at which the records below `end_offset` were all there were.

        No leader had committed a later record by then. Return 0 if no such time is known.
        """
        since_ms = 0
        if end_offset >= self.leading.epoch_start_offset:
            since_ms = self.committed.since_ms(end_offset) or self._elected_ms
        head_ms = 0 if self.head is None else self.head.complete_ms
        # After `_sure_ms`, another leader may have committed records.
        return max(min(since_ms, self._sure_ms), head_ms)

    def unarchived_ms_max(self) -> int | None:
        """Return for how long committed records have been waiting for the archive, at most.

        Return None if this broker can't know.
        """
        end_offset = self.archived_end()
        tiered_state = self.tiered_state
        if self.is_outdated:
            return None
        # A former leader may have committed records up to the start of this epoch.
        committed_end = max(self.partition.high_watermark, self.leading.epoch_start_offset)
        if self.is_sure and end_offset >= committed_end:
            return 0
        since_ms = max(
            self.complete_ms(end_offset),
            (tiered_state and tiered_state.in_sync.since_ms(end_offset)) or 0,
        )
        now_ms = self._archive.clock.wall_ms()
        # A new leader knows only the time of the last backup, but the partition may have been
        # quiet since then. So that time counts only once its own upload is late, too.
        late_ms = now_ms - self._archive.settings.archive_interval_ms
        if tiered_state is None and since_ms < late_ms <= self._assumed_ms:
            return None
        return max(1, now_ms - since_ms) if since_ms else None

    def unarchived_ms(self) -> int:
        """Return `unarchived_ms_max`, or an estimate if that is unknown."""
        known_ms = self.unarchived_ms_max()
        if known_ms is not None:
            return known_ms
        return max(1, self._archive.clock.wall_ms() - self._assumed_ms)

    def is_held(self) -> bool:
        """Return True if only transactions make the records of a tiered partition late.

        After a transaction ends, the upload has one interval before it counts as late by itself.
        """
        archive = self._archive
        tiered_state = self.tiered_state
        end_offset = self.archived_end()
        if end_offset >= self.partition.last_stable_offset:
            return True
        stable_ms = None if tiered_state is None else tiered_state.stable.since_ms(end_offset)
        interval_ms = archive.settings.archive_interval_ms
        return (
            stable_ms is not None
            and archive.clock.wall_ms() - stable_ms <= interval_ms < self.unarchived_ms()
        )

    def note_recorded(self, recorded: Recorded, *, at_ms: int) -> None:
        """Note that the archive has a restore point from this monotonic time."""
        self.recorded = recorded
        self._unchanged_ms = at_ms

    def unrecorded_ms(self) -> int:
        """Return how long a new start or end offset may have waited for a restore point."""
        now_ms = self._archive.clock.monotonic_ms()
        recorded = self.recorded
        offsets = (self.partition.log.log_start_offset, self.partition.high_watermark)
        is_recorded = (
            recorded is not None and (recorded.start_offset, recorded.end_offset) == offsets
        )
        if is_recorded or self.mode is Mode.EXCLUDED or not self._archive.history.is_on:
            self._unchanged_ms = now_ms
            return 0
        return max(1, now_ms - self._unchanged_ms)

    def bytes_from(self, offset: Offset) -> int:
        """Estimate how many bytes the log has from an offset on.

        The estimate assumes that all records of a segment have the same size.
        """
        log = self.partition.log
        first, *later = log.segments.from_offset(offset)
        end_offset = later[0].base_offset if later else log.log_end_offset
        share = min(1, max(0, end_offset - offset) / max(1, end_offset - first.base_offset))
        return math.ceil(first.size_bytes * share) + sum(segment.size_bytes for segment in later)
