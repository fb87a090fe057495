"""PURE: decides the health of jobs. Commands, pages and metrics only display the result.

A job is `good` only on evidence: it runs, it has caught up or moves, and it has no problem. Its own
report may explain a problem or add one, but never hides one. So the lag comes from the committed
offsets and the ends of the logs. What can't be seen is `unknown`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted, duration_text

from .delays import with_delay
from .evidence import Evidence, JobEvidence, Reading
from .kinds import properties_of
from .links import Link
from .margins import keeps_up, with_margin
from .positions import Backlog
from .problems import Cause, Level, Problem, explains_state
from .reports import (
    LIVE_STATES,
    LOGGED_KEPT_S,
    STUCK_AFTER_S,
    JobState,
    JobStatus,
    Wait,
    is_terminated,
    level_of,
    with_notes,
    with_problems,
)

RETAINED_WAL_BYTES_MAX: Final = 1 << 30  # The alert CaptureRetainsWal has the same limit.
# The problem of each state, unless the report has a more exact one.
STATE_CAUSES: Final[Mapping[JobState, Cause]] = {
    "dead": Cause.DEAD,
    "stopped": Cause.POSSIBLE_LOSS,
    "stuck": Cause.STUCK,
    "retrying": Cause.ERROR,
}


def verdict(evidence: Evidence) -> list[JobStatus]:
    """Return each job with its lag, its margin, its problems and its health."""
    jobs = [_judged_alone(own, evidence) for own in evidence.jobs]
    causes = _wrong_topics(jobs, evidence)
    return [_with_level(with_problems(job, _inherited(job, causes))) for job in jobs]


def _judged_alone(own: JobEvidence, evidence: Evidence) -> JobStatus:
    job = own.report
    if not job.reported_ms:  # It may be well. Perhaps the user only lacks the right.
        return job
    if job.state in STATE_CAUSES and not any(map(explains_state, job.problems)):
        problem = Problem(STATE_CAUSES[job.state], detail=job.last_error or "")
        job = replace(job, problems=(problem, *job.problems))

    if evidence.now_ms - job.reported_ms < 1000 * LOGGED_KEPT_S:
        job = with_notes(job, *job.run.logged)
    needed = [each for each in own.readings if each.source.key.topic not in job.run.ended_sources]
    own = replace(own, readings=needed)
    if own.sharing_jobs and not all(link.offsets for link in job.links):
        own = replace(own, is_complete=False)
        job = with_notes(
            job,
            f"it shares its group with {', '.join(own.sharing_jobs)}, so its lag and its losses "
            "are known only while it runs; give each job its own `group`",
        )

    waits = list(_present_waits(own, evidence.now_ms))
    job = _with_lag(job, own, waits, evidence.now_ms)
    job = with_margin(job, own, evidence)
    job = _with_flow(job, own, waits, evidence)
    job = with_delay(job, own, evidence.now_ms)
    job = with_problems(job, _slot_problems(job))
    if job.destination is not None:
        reports = (each.report for each in evidence.jobs)
        job = with_problems(job, uncaptured(reports, job.destination.topics))
    gaps = (gap for gap in evidence.gaps if any(map(gap.is_of, job.links)))
    return with_problems(job, (gap.as_problem() for gap in gaps))


def _with_level(job: JobStatus) -> JobStatus:
    levels = {level_of(job, each) for each in job.problems}
    if Level.PROBLEM in levels:
        return replace(job, health="problem")
    return replace(job, health="warning") if levels else job


# --- whether the data moves ---


def _present_waits(own: JobEvidence, now_ms: int) -> Iterator[Wait]:
    """Yield the reported waits that the cluster does not show to be over, as of now."""
    job = own.report
    if job.state not in LIVE_STATES:
        return
    if job.run.waits is None:
        if job.lag_records == 0:
            yield from _unreported_waits(own.readings, now_ms)
        return
    age_s = max(now_ms - job.reported_ms, 0) / 1000
    readings = {each.source.key: each for each in own.readings}
    for wait in job.run.waits:
        reading = readings.get(TopicPartition(wait.topic, wait.partition))
        if wait.topic not in job.run.ended_sources and not (reading and _is_over(wait, reading)):
            yield replace(wait, waited_s=wait.waited_s + age_s, still_s=wait.still_s + age_s)


def _is_over(wait: Wait, reading: Reading) -> bool:
    backlog = reading.source.backlog
    # A sink that can't open its table does not know its offset, and reports 0.
    has_moved = reading.position.offset > wait.offset > 0
    return has_moved or not backlog.lag or wait.is_held != (backlog.held_at is not None)


def _unreported_waits(readings: Iterable[Reading], now_ms: int) -> Iterator[Wait]:
    """Use the records' timestamps, for a job of an earlier release that claims to lack nothing."""
    for position, source, _ in readings:
        if source.backlog.first_ms is not None:
            age_s = (now_ms - source.backlog.first_ms) / 1000
            is_held = source.backlog.held_at is not None
            yield Wait(*source.key, position.offset, is_held, age_s, age_s)


def _with_lag(job: JobStatus, own: JobEvidence, waits: Sequence[Wait], now_ms: int) -> JobStatus:
    backlogs = [each.source.backlog for each in own.readings]
    if own.is_complete:
        job = replace(job, lag_records=sum(each.lag for each in backlogs))
    if job.state in LIVE_STATES:
        # Without the job's own figure, the records may have waited since before its start.
        if job.lag_s is not None:
            job = replace(job, lag_s=max([job.lag_s, *(each.waited_s for each in waits)]))
        return job
    ages_s = [max(now_ms - each.first_ms, 0) / 1000 for each in backlogs if each.first_ms]
    if ages_s or own.is_complete:
        return replace(job, lag_s=max(ages_s, default=None if job.lag_records else 0.0))
    return job


def _with_flow(
    job: JobStatus, own: JobEvidence, waits: Sequence[Wait], evidence: Evidence
) -> JobStatus:
    """Add the problems of records that wait, and the health of a job that has no problem."""
    if job.state in ("ended", "paused"):
        return replace(job, health="idle")
    held, still = late_waits(waits, job.run.interval_s)
    if job.run.waits is None:
        # Timestamps prove no standstill. A new row of a window has the time of the window's start.
        still = []
    unexplained = [each for each in still if each.topic not in job.run.busy_sources]

    backlogs = {each.source.key: each.source.backlog for each in own.readings}
    lags = grouped((key.topic, each.lag) for key, each in backlogs.items())
    owners = evidence.transactional_ids
    job = with_problems(job, transaction_problems(held, backlogs, owners, evidence.now_ms))
    job = with_problems(job, standstills(unexplained, lags, evidence.now_ms))
    if unexplained and job.state in ("starting", "running"):
        job = replace(job, state="stuck")
    if held:
        job = with_notes(job, f"it waits for the end of a transaction in {held[0].topic}")
    elif still and not unexplained:
        job = with_notes(job, f"it is busy, and has not committed {still[0].topic} for a while")
    # One partition that waits is no evidence of a fault while others move, but neither of health.
    is_late = any(_is_late(each.waited_s, job.run.interval_s) for each in waits)
    return replace(job, health="good" if _is_seen(job, own) and not is_late else "unknown")


def _is_seen(job: JobStatus, own: JobEvidence) -> bool:
    """True if a standstill of the job would have been noticed."""
    if job.state == "starting":
        return False
    if properties_of(job.kind).origin is not None or job.run.cluster is not None:
        return job.lag_records is not None or job.lag_s is not None
    if job.run.waits is None:
        return own.is_complete and (job.lag_records == 0 or keeps_up(job))
    return own.is_complete or (job.run.waits == () and job.lag_records == 0 and not own.readings)


def _is_late(waited_s: float, interval_s: float) -> bool:
    return waited_s > interval_s + STUCK_AFTER_S


def late_waits(waits: Iterable[Wait], interval_s: float) -> tuple[list[Wait], list[Wait]]:
    """Return the overdue waits behind open transactions, and those of topics that stand still."""
    late = [each for each in waits if _is_late(each.waited_s, interval_s)]
    held = [each for each in late if each.is_held]
    # A job with a backlog may read one partition after the other.
    still = [each for each in late if not each.is_held and _is_late(each.still_s, interval_s)]
    return held, still


def standstills(
    waits: Iterable[Wait], lags: Mapping[str, Sequence[int]], now_ms: int
) -> Iterator[Problem]:
    for topic, times_s in grouped((each.topic, each.waited_s) for each in waits).items():
        waited_s = round(max(times_s))
        figures = {"waited_s": waited_s}
        detail = f"records of {topic} have waited for {duration_text(waited_s)}"
        if topic in lags:
            figures["records"] = sum(lags[topic])
            detail += f", and it is {counted(figures['records'], 'record')} behind"
        yield Problem(Cause.STANDS_STILL, topic, detail, figures, now_ms - 1000 * waited_s)


def transaction_problems(
    waits: Iterable[Wait],
    backlogs: Mapping[TopicPartition, Backlog],
    owners: Mapping[TopicPartition, str],
    now_ms: int,
) -> Iterator[Problem]:
    """Yield one problem for each topic. A long transaction is none while it delays only itself."""
    topics = set()
    for wait in waits:
        key = TopicPartition(wait.topic, wait.partition)
        backlog = backlogs.get(key)
        if backlog is None or not backlog.holds_others or key.topic in topics:
            continue
        topics.add(key.topic)
        figures: dict[str, int | str] = {"partition": key.partition, "offset": backlog.held_at or 0}
        name = "a transaction"
        if owner := owners.get(key):
            figures["transactional_id"] = owner
            name = f"the transaction of {owner}"
        detail = f"{key}: {name} is open at offset {backlog.held_at}, and later records wait"
        since_ms = now_ms - int(1000 * wait.waited_s)
        yield Problem(Cause.OPEN_TRANSACTION, key.topic, detail, figures, since_ms)


def _slot_problems(job: JobStatus) -> Iterator[Problem]:
    size_bytes = job.retained_wal_bytes
    has_started = size_bytes is not None or job.links or job.state != "dead"
    figures = {} if size_bytes is None else {"wal_bytes": size_bytes}
    is_watched = job.state in LIVE_STATES or (job.state == "paused" and job.run.is_watched)
    is_reported = any(each.code is Cause.SLOT_LARGE for each in job.problems)
    has_slot = properties_of(job.kind).has_slot
    # After a signal, a new process usually follows. `with_delay` reports it if none does.
    if has_slot and has_started and not (is_watched or is_terminated(job)):
        yield Problem(Cause.SLOT_UNREAD, figures=figures, since_ms=job.reported_ms)
    elif size_bytes is not None and size_bytes >= RETAINED_WAL_BYTES_MAX and not is_reported:
        yield Problem(Cause.SLOT_LARGE, figures=figures)


# --- what a job inherits from the steps before it ---


def uncaptured(jobs: Iterable[JobStatus], pattern: str) -> Iterator[Problem]:
    """Yield the tables that a sink of this pattern lacks, because they have no topic."""
    for job in jobs:
        tables = {each.subject for each in job.problems if each.code is Cause.NOT_CAPTURED}
        for link in job.links:  # The link of such a table has the topic that it would get.
            if link.source in tables and fnmatchcase(link.target, pattern):
                detail = f"it follows job {job.name}, which can't capture this table"
                yield Problem(Cause.INHERITED, link.source, detail)


def _wrong_topics(jobs: Sequence[JobStatus], evidence: Evidence) -> dict[str, str]:
    """Return the topics that differ from their sources, each with the first cause in its chain."""
    causes = {
        topic: f"the mirror of {topic} has stopped at a possible loss"
        for topic in evidence.stopped_mirror_topics
    }
    causes |= {
        gap.link.target: f"a loss was accepted for {gap.link.target}"
        for gap in evidence.gaps
        if gap.is_of_topic
    }
    for job, own in zip(jobs, evidence.jobs, strict=True):
        tables = {each.table for each in job.differences}
        for link in own.topic_links:
            if has_stopped(job, link):
                causes[link.target] = f"job {job.name} has stopped at a possible loss"
            elif link.source in tables or link.target in tables:
                causes[link.target] = f"job {job.name} reports a difference in {link.target}"
    while later := {
        topic: causes[source]
        for topic, sources in evidence.query_sources.items()
        for source in sources
        if source in causes and topic not in causes
    }:
        causes |= later
    return causes


def has_stopped(job: JobStatus, link: Link) -> bool:
    """A mirror stops only the topics that its losses name, and continues with the others."""
    sources = {each.subject for each in job.problems if each.code is Cause.POSSIBLE_LOSS}
    return job.state == "stopped" and (job.kind != "mirror" or link.source in sources)


def _inherited(job: JobStatus, causes: Mapping[str, str]) -> Iterator[Problem]:
    tables = {each.table for each in job.differences}
    for link in job.links:
        if link.group is not None and link.source in causes and link.target not in tables:
            detail = f"it follows {link.source}, and {causes[link.source]}"
            yield Problem(Cause.INHERITED, link.target, detail)
