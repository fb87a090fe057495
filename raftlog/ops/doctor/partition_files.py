"""Adds the damage in a node's partition logs to the facts, and what its scrubs have recorded."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.base.protocol.scrub_report import DiskScrub, ScrubReport
from raftlog.base.text.display import offsets_text, size_text
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.node.broker.repair.history import SCRUB_FILE, StoredHistory
from raftlog.node.storage.damage.inspection import Pace
from raftlog.node.storage.side_files import checked_json
from raftlog.ops.datadir.journals import journal_notes
from raftlog.ops.datadir.partition_damage import DamagedSegment, DirectoryCheck, LogCheck
from raftlog.ops.datadir.stored import PartitionFiles, partitions_in

from .facts import Damage, Facts, Scrubs
from .findings import Fix, listed, verb

READ_BYTES_MAX: Final = 256 * 1024 * 1024  # Without a scrub. It takes about a second.
# A small segment counts as this much, because its files must be opened.
SEGMENT_COST_BYTES: Final = 64 * 1024

REBUILT: Final = (
    "No record is lost. raftlog builds such a file again when it starts, or at its next scrub."
)
REPAIRED: Final = (
    "The running node copies these records from another replica, if one has them. Keep the files."
)
NOT_REPAIRED: Final = (
    "The partition has no other replica. Unless the archive has these records, "
    "readers stop there. Keep the files."
)
CORRECTED: Final = "No record is lost: the running node corrects the segment from its own bytes."
STRAY: Final = "No record is lost. The next start removes the file."
LEFTOVER: Final = "No record is lost. The next start renames the file to *.damaged."
LOST_START: Final = (
    "The partition has no other replica, so the next start gives these records up. "
    "If you have the files, put them back first."
)


@dataclass
class _Reading:
    """Decides which segments are read, and reports the progress."""

    total_bytes: int
    left_bytes: float
    progress: OnProgress | None
    read_bytes: int = 0
    has_skipped: bool = False

    def takes(self, size_bytes: int) -> bool:
        """Return True if a segment fits into the remaining budget, and subtract it from that."""
        cost_bytes = max(size_bytes, SEGMENT_COST_BYTES)
        if cost_bytes > self.left_bytes:
            self.has_skipped |= size_bytes > 0
            return False
        self.left_bytes -= cost_bytes
        return True

    async def count(self, size_bytes: int, _batch_count: int) -> None:
        self.read_bytes = min(self.read_bytes + size_bytes, self.total_bytes)
        if self.progress is not None:
            self.progress(Progress(f"checked {self}", self.read_bytes, self.total_bytes))

    def __str__(self) -> str:
        return f"{size_text(self.read_bytes)} of {size_text(self.total_bytes)}"


def add_partition_damage(
    facts: Facts, path: Path, *, scrub: bool, progress: OnProgress | None
) -> None:
    """Check the logs in `facts.directories`: all segments, or READ_BYTES_MAX of them.

    Raises ClientError.
    """
    try:
        # With a factory, the runner leaves the thread's current event loop as it is.
        with closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
            reading = runner.run(_check_all(facts, scrub=scrub, progress=progress))
    except OSError as error:
        raise file_error(error.filename or path, error) from None
    except StorageError as error:
        raise ClientError(str(error)) from None

    if reading.has_skipped:
        command = shell_command("raftlog", "doctor", *with_options([path], "--scrub"))
        facts.notes.append(f"only {reading} in segments were checked; this checks all: {command}")
    elif scrub:
        facts.notes.append(f"checked all segments: {size_text(reading.read_bytes)}")


async def _check_all(facts: Facts, *, scrub: bool, progress: OnProgress | None) -> _Reading:
    partitions = {
        directory: partitions_in(Path(directory.path)) for directory in facts.directories or ()
    }
    total_bytes = sum(files.size_bytes for several in partitions.values() for files in several)
    reading = _Reading(total_bytes, float("inf") if scrub else READ_BYTES_MAX, progress)
    single = {
        partition.name for partition in facts.partitions or () if len(partition.replicas) == 1
    }

    damages = list(facts.damages or ())
    disks: dict[int, list[DiskScrub]] = {}
    for directory, several in partitions.items():
        check = DirectoryCheck(Path(directory.path))
        check.read_checkpoints()
        facts.notes += journal_notes(each.path for files in several for each in files.segments)
        disks.setdefault(directory.broker, []).append(_history_of(check))
        for files in several:
            policy = facts.topic_setting(files.topic, "cleanup.policy")
            log = LogCheck(check, files, may_be_compacted=policy is None or "compact" in policy)
            segments = await _damaged_segments(log, reading)
            damages += _damages_of(log, files, segments, is_only_replica=log.name in single)
        if damaged := list(dict.fromkeys(check.damaged_files)):
            text = f"{listed(damaged)} {verb(len(damaged), 'is', 'are')} damaged"
            damages.append(Damage(text, REBUILT, path=directory.path, is_problem=False))

    facts.damages = damages
    reports = {node: ScrubReport(disks=tuple(several)) for node, several in disks.items()}
    facts.scrubs = Scrubs(reports, now_ms=time.time_ns() // 1_000_000)
    return reading


def _history_of(check: DirectoryCheck) -> DiskScrub:
    stored = check.parse(
        check.path / SCRUB_FILE, lambda content: checked_json.decode(content, StoredHistory)
    )
    history = stored or StoredHistory()
    return DiskScrub(path=str(check.path), checked_ms=history.checked_ms, repairs=history.repairs)


async def _damaged_segments(log: LogCheck, reading: _Reading) -> list[DamagedSegment]:
    lost_start = log.lost_start()
    damaged = [] if lost_start is None else [lost_start]
    for place, segment in enumerate(log.segments):
        if not log.breaks_chain(place) and not reading.takes(segment.size_bytes):
            continue
        if found := await log.check_segment(place, Pace(reading.count)):
            damaged.append(found)
    return damaged


def _damages_of(
    log: LogCheck,
    files: PartitionFiles,
    segments: Sequence[DamagedSegment],
    *,
    is_only_replica: bool,
) -> Iterator[Damage]:
    meaning = NOT_REPAIRED if is_only_replica else REPAIRED
    accept = shell_command(
        "raftlog", "topics", "accept-loss", names=[f"{log.name.topic}:{log.name.partition}"]
    )
    give_up = Fix(
        accept, "when the node runs, and only if it finds no copy: lets readers pass these offsets"
    )
    if log.known_damage:
        offsets = listed(
            offsets_text(found.start_offset, found.end_offset) for found in log.known_damage
        )
        text = f"offsets {offsets} of {files.path} wait for a repair: {log.known_damage[0].reason}"
        yield Damage(text, meaning, path=files.path, is_problem=is_only_replica, others=(give_up,))

    for stray in log.strays:
        if stray.size_bytes:
            text = f"{stray.path} is a leftover: an earlier segment has replaced it"
        else:
            text = (
                f"{stray.path} is a stray file: it is empty, and begins inside an earlier segment"
            )
        yield Damage(
            text, LEFTOVER if stray.size_bytes else STRAY, path=stray.path, is_problem=False
        )

    scrub = Fix(
        shell_command("raftlog", "cluster", "scrub", names=[log.name.topic]),
        "when the node runs: repairs it now",
    )
    for segment in segments:
        if not segment.lost:
            yield Damage(
                f"{segment.path} is damaged: {segment.problem}",
                CORRECTED,
                path=segment.path,
                others=(scrub,),
            )
            continue
        offsets = listed(offsets_text(lost.start, lost.stop) for lost in segment.lost)
        text = f"offsets {offsets} in {segment.path} are damaged: {segment.problem}"
        if is_only_replica and segment == log.lost_start():
            yield Damage(text, LOST_START, path=segment.path)
        else:
            yield Damage(text, meaning, path=segment.path, others=(scrub, give_up))
