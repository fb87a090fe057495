"""Describes the state of the archive on one broker, for `raftlog doctor` and the metrics."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Generator

from raftlog.base.protocol import archive_report as kinds
from raftlog.base.protocol.archive_report import ArchiveReport, Filling, Late, Problem, Stray
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.manager import ArchiveManager
from raftlog.node.broker.archive.replica_state import TieredReplicaState


def unarchived_ms(archive_manager: ArchiveManager) -> Generator[None, None, float]:
    """Return the longest time that records or metadata changes have waited for the archive.

    Only partitions that this broker leads count. The result is infinite if the broker can't know
    it. The generator yields between slices of work.
    """
    status = yield from archive_manager.status()
    if not status.is_age_known:
        return math.inf
    return max(archive_manager.coordinator.behind_ms(), status.unarchived_ms, status.unrecorded_ms)


def report(archive_manager: ArchiveManager) -> Generator[None, None, ArchiveReport]:
    """Return this broker's report on the archive. The generator yields between slices of work."""
    archive = archive_manager.archive
    settings = archive_manager.archive.settings
    status = yield from archive_manager.status()
    waiting = sorted(
        (each for each in status.partitions if each.unarchived_ms),
        key=lambda each: -each.unarchived_ms,
    )
    slowest = [
        Late(str(each.name), each.unarchived_ms, each.is_held, each.is_age_known)
        for each in waiting[: kinds.ITEMS_MAX]
    ]
    growth = yield from _disk_growth(archive_manager)
    problems = _problems(archive)
    return ArchiveReport(
        url=settings.archive_url,
        interval_ms=settings.archive_interval_ms,
        is_read_only=settings.archive_read_only,
        unarchived_ms=status.unarchived_ms,
        state_behind_ms=archive_manager.coordinator.behind_ms(),
        moment_behind_ms=0 if settings.archive_read_only else status.unrecorded_ms,
        moment_holder=archive.history.holder[: kinds.CHARACTERS_MAX],
        is_claimed=status.is_claimed,
        is_age_known=status.is_age_known,
        slowest=next(iter(slowest), None),
        late=tuple(each for each in slowest if each.unarchived_ms > settings.archive_interval_ms),
        problems=problems,
        strays=tuple(
            Stray(str(each.name), each.strays.segment_count, each.strays.first_key)
            for each in status.partitions
            if each.strays.segment_count
        ),
        filling=tuple(Filling(path, bytes_per_s) for path, bytes_per_s in growth.items()),
    )


def _is_uploaded(tiered_state: TieredReplicaState) -> bool:
    config = tiered_state.partition.log.config
    return config.remote_storage_enable and not config.remote_log_copy_disable


def _disk_growth(archive_manager: ArchiveManager) -> Generator[None, None, dict[str, float]]:
    """Return the bytes per second by which late uploads fill each log directory."""
    archive = archive_manager.archive
    interval_ms = archive.settings.archive_interval_ms
    growth: dict[str, float] = defaultdict(float)
    for tiered_state in list(archive_manager.tiered_states):
        log = tiered_state.partition.log
        if (
            _is_uploaded(tiered_state)
            and tiered_state.unarchived_ms(archive.clock.wall_ms()) > interval_ms
        ):
            offset_count = max(1, log.log_end_offset - log.segments.bases[0])
            offset_bytes = log.segments.size_bytes / offset_count
            directory = os.path.dirname(os.path.abspath(log.directory))
            growth[directory] += tiered_state.committed.offsets_per_s() * offset_bytes
        yield
    return growth


def _problems(archive: Archive) -> tuple[Problem, ...]:
    """Return all problems: unexpected errors first, those of one object or partition last."""
    unexpected = [
        Problem(kinds.UNEXPECTED, work, error)
        for work, error in archive.unexpected.recent().items()
    ]
    # A missing archive is not reported as refused, because it may be an outage.
    refused = archive.refused_work - archive.work_without_archive
    causes = dict.fromkeys(refused, kinds.REFUSED)
    causes |= dict.fromkeys(archive.work_without_room, kinds.FULL)
    problems = [
        Problem(causes.get(work) or archive.kind_of(work), work, error)
        for work, error in archive.problems.items()
    ]
    return (*unexpected, *sorted(problems, key=_is_narrow))


def _is_narrow(problem: Problem) -> bool:
    return problem.kind in (kinds.DAMAGE, kinds.PARTITION)
