"""Describes the state of the archive on one broker, for `raftlog doctor` and the metrics."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Generator
from typing import Final

from raftlog.broker.tiering.remote_files import READING
from raftlog.broker.tiering.renewals import CLAIMING
from raftlog.broker.tiering.tier import Tier
from raftlog.broker.tiering.tiering import PARTITIONS_PER_SLICE, SYNCING, Tiering
from raftlog.core.tiering.objects import LOG, key_of
from raftlog.core.tiering.segments import RemotePartition
from raftlog.protocol import archive_report as kinds
from raftlog.protocol.archive_report import ArchiveReport, Filling, Late, Problem, Stray

SEGMENTS_PER_SLICE: Final = 1000


def unarchived_ms(tiering: Tiering) -> Generator[None, None, int]:
    """Return the longest time for which records that this broker leads, or changes of the metadata, have waited. Works in slices."""
    return max((tiering.keeper.behind_ms(), *(each.unarchived_ms for each in (yield from _waiting(tiering)))))


def report(tiering: Tiering) -> Generator[None, None, ArchiveReport]:
    """Works in slices."""
    archive, settings = tiering.archive, tiering.archive.settings
    waiting = sorted((yield from _waiting(tiering)), key=lambda each: -each.unarchived_ms)
    strays: list[Stray] = []
    paces: dict[str, float] = defaultdict(float)
    for tier in list(tiering.tiers):
        log = tier.partition.log
        if _is_uploaded(tier) and tier.unarchived_ms(archive.clock.wall_ms()) > settings.archive_interval_ms:
            offset_bytes = log.segments.size_bytes / max(1, log.log_end_offset - log.segments.bases[0])
            paces[os.path.dirname(os.path.abspath(log.directory))] += tier.committed.offsets_per_s() * offset_bytes
        if tier.partition.leading is not None:
            strays += yield from _strays(tier, archive.topic.catalog.of(tier.name))
        yield
    return ArchiveReport(
        url=settings.archive_url,
        interval_ms=settings.archive_interval_ms,
        is_read_only=settings.archive_read_only,
        unarchived_ms=waiting[0].unarchived_ms if waiting else 0,
        state_behind_ms=tiering.keeper.behind_ms(),
        late=tuple(each for each in waiting if each.unarchived_ms > settings.archive_interval_ms),
        problems=tuple(sorted((Problem(_kind_of(work), work, error) for work, error in archive.problems.items()), key=_is_narrow)),
        strays=tuple(strays),
        filling=tuple(Filling(path, pace) for path, pace in paces.items()),
    )


def _is_uploaded(tier: Tier) -> bool:
    config = tier.partition.log.config
    return config.remote_storage_enable and not config.remote_log_copy_disable


def _waiting(tiering: Tiering) -> Generator[None, None, list[Late]]:
    """Return the partitions that this broker leads, and whose records wait for the archive."""
    found, now_ms = [], tiering.archive.clock.wall_ms()
    for number, tier in enumerate(list(tiering.tiers), 1):
        if tier.partition.leading is not None and _is_uploaded(tier) and (age_ms := tier.unarchived_ms(now_ms)):
            found.append(Late(str(tier.partition.name), age_ms, is_held=tier.copied_end >= tier.partition.last_stable_offset))
        if number % PARTITIONS_PER_SLICE == 0:
            yield
    return found


def _strays(tier: Tier, remote: RemotePartition) -> Generator[None, None, list[Stray]]:
    """Find the segments whose last record is not the log's record at that offset. Two logs with the same record agree on all before it."""
    log, found = tier.partition.log, []
    for number, segment in enumerate(list(remote.finished), 1):
        last_offset = segment.end_offset - 1
        if last_offset >= log.log_end_offset or (
            last_offset >= log.earliest_offset and log.epochs.epoch_at(last_offset) != segment.epoch_at(last_offset)
        ):
            found.append(segment)
        if number % SEGMENTS_PER_SLICE == 0:
            yield
    return [Stray(str(tier.partition.name), len(found), key_of(tier.name, found[0]) + LOG)] if found else []


def _kind_of(work: str) -> str:
    """Return the kind of a problem. Work on one object has its key in the name, and work on one partition has that partition."""
    known = {CLAIMING: kinds.CLAIM, SYNCING: kinds.TOPIC, READING: kinds.OUTAGE}
    if work in known:
        return known[work]
    if work.startswith("reading "):
        return kinds.DAMAGE if "/" in work else kinds.PARTITION
    return kinds.PARTITION if work.endswith(")") else kinds.OUTAGE


def _is_narrow(problem: Problem) -> bool:
    return problem.kind in (kinds.DAMAGE, kinds.PARTITION)
