"""PURE: the part of the verdict that says what a job will lose, or has lost, by being late."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from raftlog.clients.records.captured.erasure import CapturedTopic

from .evidence import Evidence, JobEvidence, Reading
from .positions import (
    DELETE_RETENTION_MS_DEFAULT,
    KEEPS_UP_MS,
    Loss,
    Reason,
    Timer,
    advised_bytes,
    check,
    is_near,
)
from .problems import Cause, Problem
from .reports import (
    LIVE_STATES,
    WORKING_STATES,
    JobStatus,
    idle_since_ms,
    with_notes,
    with_problems,
)

NIGHTLY_PAUSE_MS_MAX: Final = 26 * 3600_000
# A job that can't tell its lag is warned a day ahead. The alert JobLosesRecordsSoon does the same.
UNKNOWN_LAG_S: Final = 3 * 86_400


def keeps_up(job: JobStatus) -> bool:
    return job.state in WORKING_STATES and job.lag_s is not None and job.lag_s * 1000 < KEEPS_UP_MS


def with_margin(job: JobStatus, own: JobEvidence, evidence: Evidence) -> JobStatus:
    """Add the time until retention overtakes the job, and the problems that follow from it."""
    if job.kind == "mirror":
        job = _with_pause(job, own, evidence.now_ms)
    elif own.readings:
        job = _with_checked_positions(job, own.readings, evidence)
        if not keeps_up(job):
            job = with_problems(job, _near_sizes(own.readings))
            job = _with_near_deletes(job, own.readings, evidence.now_ms)
            job = with_problems(job, _near_compactions(own.readings, evidence))
    return with_problems(job, _near_retention(job))


def _with_pause(mirror: JobStatus, own: JobEvidence, now_ms: int) -> JobStatus:
    """The source of a mirror is in another cluster, so only the time since its report is known."""
    if mirror.state in LIVE_STATES or mirror.retention_left_s is None:
        return mirror
    # A plain command may have made a single copy. The cluster of a runner sees no promotion.
    is_elsewhere = mirror.run.cluster is not None
    may_be_finished = mirror.state == "ended" and (mirror.run.is_unnamed or is_elsewhere)
    if own.is_promoted or may_be_finished:
        return replace(mirror, retention_left_s=None)
    since_ms = idle_since_ms(mirror)
    if mirror.run.paused_ms is not None:  # It still reports.
        since_ms = mirror.run.complete_ms or mirror.run.paused_ms
    return replace(mirror, lag_s=max(now_ms - since_ms, 0) / 1000)


def _with_checked_positions(
    job: JobStatus, readings: Sequence[Reading], evidence: Evidence
) -> JobStatus:
    now_ms = evidence.now_ms
    margins_s = []
    losses: dict[str, str] = {}
    for reading in readings:
        position, source, _ = reading
        unread_ms = source.unread_ms
        if unread_ms is not None and job.lag_s is not None:
            # A record with an old timestamp does not put a job that keeps up in danger.
            unread_ms = max(unread_ms, now_ms - int(job.lag_s * 1000))
        timers = tuple(_timers_of(evidence.captured.get(source.key.topic), job, reading))
        found = check(position, source._replace(unread_ms=unread_ms, timers=timers), now_ms=now_ms)
        if not isinstance(found, Loss):
            margins_s.append(found.retention_left_s)
        elif job.state not in (*WORKING_STATES, "stopped"):
            losses.setdefault(source.key.topic, found.problem)
            margins_s.append(0.0 if found.reason is Reason.DELETED else None)

    left_s = min((each for each in margins_s if each is not None), default=None)
    advice = "Its next start builds it again, or says what --accept-loss would do"
    lost = (
        Problem(Cause.POSITION_LOST, link.target, f"{losses[link.source]}. {advice}")
        for link in job.links
        if link.source in losses
    )
    return with_problems(replace(job, retention_left_s=left_s), lost)


def _timers_of(topic: CapturedTopic | None, job: JobStatus, reading: Reading) -> Iterator[Timer]:
    if topic is None or keeps_up(job):
        return
    position, source, _ = reading
    if cut := topic.next_cut(source.key.partition, position.offset):
        yield Timer(topic.period_ms, cut.time_ms)
    # A first copy reads old rows, and needs no old tombstone.
    if job.state not in WORKING_STATES and topic.may_compact(source.unread_ms or 0):
        yield Timer(topic.tombstones_ms, source.unread_ms)


def _near_sizes(readings: Sequence[Reading]) -> Iterator[Problem]:
    advised = sorted(
        (source.key.topic, size_bytes)
        for position, source, _ in readings
        if position.offset in source.offsets
        if (size_bytes := advised_bytes(source.offsets.stop - position.offset, source.size_limit))
    )
    for topic, largest in dict(advised).items():
        detail = f"{topic} may soon delete unread records; raise its retention.bytes to {largest}"
        yield Problem(Cause.SIZE_NEAR, topic, detail, {"advised_bytes": largest})


def _with_near_deletes(job: JobStatus, readings: Sequence[Reading], now_ms: int) -> JobStatus:
    topics = {
        source.key.topic
        for position, source, since_ms in readings
        if position.offset in source.offsets
        if since_ms and source.retention.deletes_ms is not None
        if is_near(behind=now_ms - since_ms, kept=source.retention.deletes_ms)
    }
    advice = "let the job catch up, or raise delete.retention.ms"
    problems = [
        Problem(Cause.DELETES_NEAR, topic, f"{topic} may drop unread deletes; {advice}")
        for topic in sorted(topics)
    ]
    # Deletes stay for a day by default, so a nightly job gets near that before each of its runs.
    may_be_nightly = job.state == "ended" and now_ms - idle_since_ms(job) < NIGHTLY_PAUSE_MS_MAX
    keeps_a_day = all(
        (each.source.retention.deletes_ms or 0) >= DELETE_RETENTION_MS_DEFAULT
        for each in readings
        if each.source.key.topic in topics
    )
    if may_be_nightly and keeps_a_day:
        return with_notes(job, *(each.detail for each in problems))
    return with_problems(job, problems)


def _near_compactions(readings: Sequence[Reading], evidence: Evidence) -> Iterator[Problem]:
    """Warn a job that needs each event of a captured table, and not only its newest rows."""
    topics = {
        source.key.topic
        for _, source, caught_up_ms in readings
        if source.unread_ms and not caught_up_ms
        if (topic := evidence.captured.get(source.key.topic)) and topic.changes_ms
        if is_near(behind=evidence.now_ms - source.unread_ms, kept=topic.changes_ms)
        if topic.may_compact(source.unread_ms)
    }
    for name in sorted(topics):
        detail = f"{name} may drop unread deletes and updates by compaction; let the job catch up"
        yield Problem(Cause.CHANGES_NEAR, name, detail)


def _near_retention(job: JobStatus) -> Iterator[Problem]:
    left_s = job.retention_left_s
    if left_s is None:
        return
    lag_s = UNKNOWN_LAG_S if job.lag_s is None else job.lag_s
    if left_s <= 0:
        if not any(each.code is Cause.POSITION_LOST for each in job.problems):
            yield Problem(Cause.RETENTION_REACHED)
    elif is_near(behind=lag_s, kept=lag_s + left_s):
        yield Problem(Cause.RETENTION_NEAR, figures={"left_s": round(left_s)})
