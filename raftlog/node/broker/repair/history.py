"""The history of scrubs and repairs, which each log directory keeps in `raftlog-scrub.json`.

The file says when the directory was last checked, how far the running scrub is, and what was
repaired.

No record depends on the file. If it is missing or damaged, a scrub begins soon. A damaged file that
a repair has kept then expires by its own age, and not by the last repair of its log.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import Final, Literal

import msgspec

from raftlog.base.environment import Clock, Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.protocol.scrub_report import DiskScrub, Outcome, Repair
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.side_files import checked_json

SCRUB_FILE: Final = "raftlog-scrub.json"
REPAIRS_KEPT: Final = 50

logger = logging.getLogger(__name__)


class ScrubPosition(msgspec.Struct, frozen=True, order=True):
    """How far a scrub has come. It checks the logs in the order of their names."""

    topic: str = ""
    partition: int = 0
    offset: Offset = 0


class StoredHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file."""

    version: Literal[1] = 1
    checked_ms: int = -1
    position: ScrubPosition | None = None  # None unless a regular scrub has begun.
    repair_count: int = 0
    repairs: tuple[Repair, ...] = ()


def read_history(files: Files, directory: str) -> StoredHistory:
    """Return what a log directory has stored, or an empty history."""
    path = f"{directory}/{SCRUB_FILE}"
    try:
        if not files.exists(path):
            return StoredHistory()
        return checked_json.decode(files.read(path), StoredHistory)
    except (ValueError, StorageError) as error:
        logger.warning("%s can't be read, and is reset: %s", path, error)
        return StoredHistory()


class ScrubHistory:
    """The histories of all log directories. Each file is read when it is first needed."""

    def __init__(self, files: Files, clock: Clock) -> None:
        self.outcome_counts: Counter[Outcome] = Counter()  # Since this process started.
        self._files = files
        self._clock = clock
        self._known: dict[LogDirectory, StoredHistory] = {}
        self._unsaved: dict[LogDirectory, None] = {}
        self._saving = asyncio.Lock()

    def of(self, directory: LogDirectory) -> StoredHistory:
        if directory not in self._known:
            self._known[directory] = read_history(self._files, directory.path)
        return self._known[directory]

    def report_of(self, directory: LogDirectory) -> DiskScrub:
        known = self.of(directory)
        return DiskScrub(
            path=directory.path,
            checked_ms=known.checked_ms,
            repair_count=known.repair_count,
            repairs=known.repairs,
        )

    def last_repair_ms(self, directory: LogDirectory, name: TopicPartition) -> int:
        """Return when records of a partition were last repaired or given up, or -1 if unknown."""
        repairs = (
            repair
            for repair in self.of(directory).repairs
            if (repair.topic, repair.partition) == name
        )
        return max(
            (repair.time_ms for repair in repairs if repair.outcome != "rebuilt"), default=-1
        )

    def note_position(self, directory: LogDirectory, position: ScrubPosition) -> None:
        self._change(directory, position=position)

    def note_checked(self, directory: LogDirectory) -> None:
        self._change(directory, position=None, checked_ms=self._clock.wall_ms())

    def note_repair(
        self,
        directory: LogDirectory,
        outcome: Outcome,
        *,
        path: str,
        reason: str,
        name: TopicPartition | None = None,
        offsets: range = range(-1, -1),
    ) -> None:
        topic, partition = name or ("", -1)
        repair = Repair(
            time_ms=self._clock.wall_ms(),
            path=path,
            reason=reason,
            outcome=outcome,
            topic=topic,
            partition=partition,
            start_offset=offsets.start,
            end_offset=offsets.stop,
        )
        known = self.of(directory)
        self.outcome_counts[outcome] += 1
        self._change(
            directory,
            repair_count=known.repair_count + 1,
            repairs=(*known.repairs, repair)[-REPAIRS_KEPT:],
        )

    def _change(self, directory: LogDirectory, **changes: object) -> None:
        self._known[directory] = msgspec.structs.replace(self.of(directory), **changes)
        self._unsaved[directory] = None

    async def save(self) -> None:
        """Write the files that have changed.

        A failed write is only logged. It does not take the log directory offline.
        """
        async with self._saving:
            while self._unsaved:
                directory, _ = self._unsaved.popitem()
                if directory.failure is not None:
                    continue
                try:
                    await self._files.replace_later(
                        f"{directory.path}/{SCRUB_FILE}",
                        checked_json.encode(self._known[directory]),
                    )
                except StorageError as error:
                    logger.warning("the history of scrubs is not saved: %s", error)
