"""Keeps the logs that may write into the disk margin small, while their directory is full.

Only closed segments can be compacted or deleted, and the active segments of these logs could hold
many margins. So they are closed as soon as they take a part of the free space together.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from raftlog.base.environment import Clock
from raftlog.base.errors import KafkaStorageError
from raftlog.base.ids import BROKERS_TOPICS, JOB_TOPIC_PREFIX, SHARE_STATE_TOPIC, TopicPartition
from raftlog.node.storage.compaction.cleaner import LogCleaner
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log

ACTIVE_SHARE: Final = 1 / 8  # The part of the free space that the active segments may take.
LOG_BYTES_MIN: Final = 16 * 1024  # The side files of another segment take this much.
# While new state is refused, each segment ends at this age. A few tombstones may free much.
SHORT_SEGMENT_MS: Final = 15_000


def may_use_margin(topic: str) -> bool:
    """True for the topics in which readers, jobs and uploads record their progress."""
    return topic in BROKERS_TOPICS or topic.startswith(JOB_TOPIC_PREFIX)


class EarlyCompaction:
    def __init__(self, clock: Clock, cleaner: LogCleaner) -> None:
        self._clock = clock
        self._cleaner = cleaner
        # The share coordinator deletes its old records itself. It sets this.
        self.prune_share_states: Callable[[TopicPartition], None] = lambda _name: None

    async def run(self, directory: LogDirectory, *, free_bytes: int, is_short: bool) -> None:
        """Make one pass over a full directory. `is_short` says that new state is refused."""
        logs = {
            name: log
            for name, log in directory.logs.items()
            if may_use_margin(name.topic)
            and (log.config.compacts or name.topic == SHARE_STATE_TOPIC)
            and log.segments.size_bytes >= LOG_BYTES_MIN
        }
        active_bytes = sum(log.segments.active.size_bytes for log in logs.values())
        are_large = active_bytes > ACTIVE_SHARE * free_bytes
        for name, log in logs.items():
            await asyncio.sleep(0)
            if directory.logs.get(name) is not log:
                continue
            # Those below half of the average hold less than half of all bytes together.
            is_large = are_large and 2 * log.segments.active.size_bytes * len(logs) >= active_bytes
            # A log whose compaction is held up would only collect small segments.
            is_large &= not self._is_behind(log)
            is_rolled = (is_large or (is_short and self._is_old(log))) and _roll(log)
            if name.topic != SHARE_STATE_TOPIC:
                await self._cleaner.clean_early(name, log)
            elif is_rolled or self._is_behind(log):
                self.prune_share_states(name)

    def _is_old(self, log: Log) -> bool:
        age_ms = self._clock.wall_ms() - log.segments.active.created_ms
        return not 0 <= age_ms < SHORT_SEGMENT_MS  # The clock may have been set back.

    def _is_behind(self, log: Log) -> bool:
        """True if the last closed segment has been neither compacted nor deleted."""
        done_offset = max(self._cleaner.cleaned_offset(log), log.log_start_offset)
        return done_offset < log.segments.active.base_offset


def _roll(log: Log) -> bool:
    """Close the active segment. Return False if it is empty, or has to stay active."""
    if log.segments.active.size_bytes:
        with contextlib.suppress(KafkaStorageError):
            log.roll()
            return True
    return False
