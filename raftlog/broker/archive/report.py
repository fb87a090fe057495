"""Describes the state of the archive on one broker, for `raftlog doctor` and the metrics."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Generator

from raftlog.broker.archive.manager import SYNCING, ArchiveManager
from raftlog.broker.archive.renewals import CLAIMING
from raftlog.broker.archive.replica_state import TieredReplicaState
from raftlog.broker.archive.segment_objects import READING
from raftlog.protocol import archive_report as kinds
from raftlog.protocol.archive_report import ArchiveReport, Filling, Late, Problem, Stray


def unarchived_ms(archive_manager: ArchiveManager) -> Generator[None, None, float]:
    """Return the longest time for which records that this broker leads, or changes of the metadata,
    have waited.

    Works in slices.

    The result is infinite if the broker can't know it.
    """
    status = yield from archive_manager.status()
    return (
        max(archive_manager.coordinator.behind_ms(), status.unarchived_ms, status.unrecorded_ms)
        if status.is_age_known
        else math.inf
    )


def report(archive_manager: ArchiveManager) -> Generator[None, None, ArchiveReport]:
    """Works in slices."""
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
    paces: dict[str, float] = defaultdict(float)
    for tiered_state in list(archive_manager.tiered_states):
        log = tiered_state.partition.log
        if (
            _is_uploaded(tiered_state)
            and tiered_state.unarchived_ms(archive.clock.wall_ms()) > settings.archive_interval_ms
        ):
            offset_bytes = log.segments.size_bytes / max(
                1, log.log_end_offset - log.segments.bases[0]
            )
            paces[os.path.dirname(os.path.abspath(log.directory))] += (
                tiered_state.committed.offsets_per_s() * offset_bytes
            )
        yield
    unexpected = (
        Problem(kinds.UNEXPECTED, work, error)
        for work, error in archive.unexpected.recent().items()
    )
    # A missing archive is an outage.
    refused = archive.refused_work - archive.work_without_archive
    causes = dict.fromkeys(refused, kinds.REFUSED) | dict.fromkeys(
        archive.work_without_room, kinds.FULL
    )
    problems = (
        Problem(causes.get(work) or _kind_of(work), work, error)
        for work, error in archive.problems.items()
    )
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
        problems=(*unexpected, *sorted(problems, key=_is_narrow)),
        strays=tuple(
            Stray(str(each.name), each.strays.segment_count, each.strays.first_key)
            for each in status.partitions
            if each.strays.segment_count
        ),
        filling=tuple(Filling(path, pace) for path, pace in paces.items()),
    )


def _is_uploaded(tiered_state: TieredReplicaState) -> bool:
    config = tiered_state.partition.log.config
    return config.remote_storage_enable and not config.remote_log_copy_disable


def _kind_of(work: str) -> str:
    """Return the kind of a problem.

    Work on one object has its key in the name, and work on one partition has that partition.
    """
    known = {CLAIMING: kinds.CLAIM, SYNCING: kinds.TOPIC, READING: kinds.OUTAGE}
    if work in known:
        return known[work]
    if work.startswith("reading "):
        return kinds.DAMAGE if "/" in work else kinds.PARTITION
    return kinds.PARTITION if work.endswith(")") else kinds.OUTAGE


def _is_narrow(problem: Problem) -> bool:
    return problem.kind in (kinds.DAMAGE, kinds.PARTITION)
