"""Forgets the producers of a log directory that are idle for `producer.id.expiration.ms`.

While a node runs, the monotonic clock tells how long a producer has been idle. That time is lost
when a log reads its producers from disk. So the directory regularly marks the end of each log with
the wall time, and stores the marks (see side_files/write_times.py). A producer whose last batch is
below a mark is at least as old as that mark, by the trusted clock.

Invariant: a mark is never earlier than the batches below it. In doubt it is later, which only keeps
a producer longer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable
from typing import Final

from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.base.slices import in_slices
from raftlog.node.core.log.producers import StoredAge
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.side_files.write_times import (
    LOGS_PER_SLICE,
    WRITE_TIMES_FILE,
    LogKey,
    Mark,
    format_marks,
    parse_marks,
)

PRECISION_PARTS: Final = 16
PRECISION_MS_MIN: Final = 2000
PRODUCERS_PER_SLICE: Final = 1000

logger = logging.getLogger(__name__)


def precision_ms(expiration_ms: int) -> int:
    """Return how precisely the age of a producer is stored. It may be kept that much longer."""
    return max(expiration_ms // PRECISION_PARTS, PRECISION_MS_MIN)


class ProducerExpiry:
    """The marks of the logs of one directory. Only logs that have had producers get any."""

    def __init__(self, directory: str, environment: Environment) -> None:
        self._path = f"{directory}/{WRITE_TIMES_FILE}"
        self._files = environment.files
        self._clock = environment.clock
        self._marks: dict[LogKey, list[Mark]] = {}
        self._write_due_ms: int | None = None
        self._ends_at_start: dict[LogKey, Offset] = {}
        self._is_saved = True

    async def open(self, logs: Iterable[Log], *, expiration_ms: int) -> None:
        """Read the stored marks, and mark the batches after them. Call this before any append."""
        try:
            if self._files.exists(self._path):
                self._marks = await in_slices(parse_marks(self._files.read(self._path)))
        except (StorageError, ValueError) as error:
            logger.warning("%s is ignored, so producers expire later: %s", self._path, error)
        # File times can't tell when those batches were written, because a recovery renews them.
        time_ms = self._clock.stopped_by_ms or self._clock.wall_ms()
        logs = list(logs)
        self._ends_at_start = {_key(log): log.log_end_offset for log in logs if log.producers}
        await in_slices(self._mark(logs, expiration_ms, lambda: time_ms))

    async def check(self, logs: Iterable[Log], *, expiration_ms: int) -> None:
        """Forget the idle producers, and store new marks if that is due."""
        logs = list(logs)
        now_ms = self._clock.expiry_ms()
        # The file has all logs, so it is written seldom. After a crash, `open` marks the rest.
        if self._write_due_ms is None or now_ms >= self._write_due_ms:
            self._write_due_ms = now_ms + precision_ms(expiration_ms)
            await self.save(logs, expiration_ms=expiration_ms)
        await in_slices(self._expire(logs, expiration_ms))

    def _expire(self, logs: list[Log], expiration_ms: int) -> Generator[None]:
        count = 0
        for number, log in enumerate(logs, 1):
            count += len(log.producers)
            now_ms = self._clock.trusted_wall_ms(expiration_ms)
            old_marks = _older_than(self._valid_marks(log), now_ms - expiration_ms)
            age = None
            if old_marks and (end_at_start := self._ends_at_start.get(_key(log))):
                # For later batches, the monotonic clock decides. No jump of the time affects it.
                age = StoredAge(now_ms, min(old_marks[-1].end_offset, end_at_start))
            yield from log.producers.expire(
                self._clock.expiry_ms(), expiration_ms=expiration_ms, age=age
            )
            if count >= PRODUCERS_PER_SLICE or number % LOGS_PER_SLICE == 0:
                count = 0
                yield

    async def save(self, logs: Iterable[Log], *, expiration_ms: int) -> None:
        """Mark the end of each log, and write the file if a mark is new. Errors are only logged."""
        await in_slices(self._mark(list(logs), expiration_ms, self._clock.wall_ms))
        if self._is_saved:
            return
        try:
            await self._files.replace_later(self._path, await in_slices(format_marks(self._marks)))
        except StorageError as error:
            logger.warning("after a restart, producers may expire later: %s", error)
        else:
            self._is_saved = True

    def _mark(
        self, logs: list[Log], expiration_ms: int, time_ms: Callable[[], int]
    ) -> Generator[None]:
        """Add a mark to each log that has grown, and drop the marks that are not needed."""
        kept = {}
        for number, log in enumerate(logs, 1):
            marks = self._needed(self._valid_marks(log), expiration_ms)
            if _has_unmarked_producers(log, marks):
                marks = self._with_mark(marks, _end_mark(log, time_ms()), expiration_ms)
                self._is_saved = False
            # A log keeps its marks after its producers have expired. Its snapshot still has them.
            if marks:
                kept[_key(log)] = marks
            if number % LOGS_PER_SLICE == 0:
                yield
        self._marks = kept

    def _needed(self, marks: list[Mark], expiration_ms: int) -> list[Mark]:
        """Drop the marks before the last one that has expired."""
        if len(marks) < 2:
            return marks
        old_marks = _older_than(marks, self._clock.trusted_wall_ms(expiration_ms) - expiration_ms)
        return marks[marks.index(old_marks[-1]) :] if old_marks else marks

    def _with_mark(self, marks: list[Mark], new: Mark, expiration_ms: int) -> list[Mark]:
        """Add a mark. It replaces the last one if that is close to the one before."""
        if not marks:
            return [new]
        # A saved time that is outdated must not make batches older than those before them.
        new = new._replace(time_ms=max(new.time_ms, min(marks[-1].time_ms, self._clock.wall_ms())))
        # The difference is negative after a mark by a clock that was ahead.
        if len(marks) >= 2 and 0 <= new.time_ms - marks[-2].time_ms < precision_ms(expiration_ms):
            marks = marks[:-1]
        return [*marks, new]

    def _valid_marks(self, log: Log) -> list[Mark]:
        """Return the log's marks, without those whose batches a truncation has removed."""
        return [
            mark
            for mark in self._marks.get(_key(log), ())
            if mark.end_offset <= log.local_start_offset or _still_has(log, mark)
        ]


def _key(log: Log) -> LogKey:
    return log.topic_id, log.topic_partition.partition


def _end_mark(log: Log, time_ms: int) -> Mark:
    return Mark(log.log_end_offset, log.epochs.epoch_at(log.log_end_offset - 1), time_ms)


def _still_has(log: Log, mark: Mark) -> bool:
    is_same_epoch = log.epochs.epoch_at(mark.end_offset - 1) == mark.leader_epoch
    return is_same_epoch and mark.end_offset <= log.log_end_offset


def _has_unmarked_producers(log: Log, marks: list[Mark]) -> bool:
    marked_offset = marks[-1].end_offset if marks else 0
    # Logs without a topic id would share their marks.
    return marked_offset < log.log_end_offset and len(log.producers) > 0 and log.topic_id.int != 0


def _older_than(marks: list[Mark], time_ms: int) -> list[Mark]:
    return [mark for mark in marks if mark.time_ms <= time_ms]
