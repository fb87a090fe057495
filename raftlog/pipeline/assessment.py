"""Completes the reports of jobs with what the cluster stores, so that no job needs to run for it.

A report gets the lag, the margin and the losses of the job's stored position, its accepted gaps,
and the troubles of the jobs before it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.ids import MIRROR_SOURCE_CONFIG, MIRROR_STOP_CONFIG, TopicPartition
from raftlog.records.captured.erasure import CapturedTopic

from .links import NOT_CAPTURED, Difference, Link
from .owners import Pipeline
from .positions import (
    KEEPS_UP_MS,
    Loss,
    Position,
    Reason,
    Source,
    Timer,
    advised_bytes,
    check,
    is_near,
    is_same_topic,
)
from .sources import sources_of
from .status import LIVE_STATES, JobStatus

# In these states, a job checks its own position, which is ahead of the stored one.
WORKING_STATES: Final = ("running", "differs")
# The start of the reason for an inherited difference, and the end of that for a lost position.
FOLLOWS: Final = "it follows"
AT_NEXT_START: Final = ". Its next start builds it again, or says what --accept-loss would do"
# The warnings of retention. Each follows the name of a topic.
SIZE_IS_NEAR: Final = " may soon delete unread records; raise its retention.bytes to "
DELETES_ARE_NEAR: Final = (
    " may drop unread deletes; let the job catch up, or raise delete.retention.ms"
)
CHANGES_ARE_NEAR: Final = " may drop unread deletes and updates by compaction; let the job catch up"
NIGHTLY_PAUSE_MS_MAX: Final = 26 * 3600_000


def list_jobs(brokers: Brokers) -> list[JobStatus]:
    """Return the jobs that the user may see, sorted by name. Raises ClientError."""
    return jobs_in(Pipeline(brokers))


def jobs_in(pipeline: Pipeline) -> list[JobStatus]:
    """Return the completed reports, or the plain ones with a warning. Raises ClientError."""
    try:
        return assess_jobs(pipeline)
    except ClientError as error:
        warning = f"its position and its sources can't be checked: {error}"
        return [replace(job, warnings=(*job.warnings, warning)) for job in pipeline.reports]


def assess_jobs(pipeline: Pipeline) -> list[JobStatus]:
    """Return the completed reports. Raises ClientError."""
    if not any(job.links for job in pipeline.reports):
        return pipeline.reports
    now_ms = int(time.time() * 1000)
    positions = [dict(_positions_of(pipeline, job)) for job in pipeline.reports]
    late = (own for job, own in zip(pipeline.reports, positions, strict=True) if not _keeps_up(job))
    captured = pipeline.captured({key.topic for own in late for key in own})
    sources = _sources_of_all(pipeline.brokers, positions, timed=captured)
    jobs = []
    for report, own in zip(pipeline.reports, positions, strict=True):
        if report.kind == "mirror":
            job = _with_pause(pipeline, report, now_ms)
        else:
            job = _with_positions(pipeline, report, own, sources, captured, now_ms)
            others = sorted(pipeline.jobs_sharing_position(report))
            if others and not all(link.offsets for link in report.links):
                warning = (
                    f"it shares its group with {', '.join(others)}, so its lag and its losses are "
                    "known only while it runs; give each job its own `group`"
                )
                job = replace(
                    job,
                    lag_records=report.lag_records,
                    lag_s=job.lag_s or report.lag_s,
                    warnings=(*job.warnings, warning),
                )
        if job.destination is not None:
            job = _with_differences(job, uncaptured(pipeline.reports, job.destination.topics))
        gaps = (gap.difference for gap in pipeline.gaps if gap.link in job.links)
        jobs.append(_with_differences(job, gaps))
    causes = _wrong_topics(pipeline, jobs)
    return [_with_differences(job, _inherited(job, causes)) for job in jobs]


def _positions_of(pipeline: Pipeline, job: JobStatus) -> Iterator[tuple[TopicPartition, Position]]:
    """Yield the stored positions of a sink or a query, unless it says that it lacks nothing."""
    if job.state in WORKING_STATES and job.lag_records == 0:
        return
    # An unshared group knows better than the report: a plain command may have continued the job.
    is_shared = bool(pipeline.jobs_sharing_position(job))
    for link in job.links:
        topic = pipeline.metadata.get(link.source)
        if link.group is None or topic is None:
            continue
        role = pipeline.groups.get(link.group)
        keys = [TopicPartition(link.source, number) for number in range(len(topic.partitions))]
        if is_shared and link.offsets:
            yield from (
                (key, Position(link.offsets.get(key.partition, 0), link.source_id)) for key in keys
            )
        elif role is not None and role.kind == job.kind and link.source in role.reads:
            for key in keys:
                # A partition without a commit was added later, and is read from its start.
                offset, _, epoch = pipeline.commits[link.group].get(key, (0, "", -1))
                yield key, Position(offset, epoch=None if epoch < 0 else epoch)
        elif not is_same_topic(link.source_id, str(topic.topic_id)):
            # The cluster has deleted the offsets together with the earlier topic.
            yield from ((key, Position(0, link.source_id)) for key in keys)


def _sources_of_all(
    brokers: Brokers,
    positions: Iterable[Mapping[TopicPartition, Position]],
    *,
    timed: Collection[str],
) -> dict[tuple[TopicPartition, Position], Source]:
    """Ask for all jobs together. Each round has one position of each partition."""
    pending = {pair for each in positions for pair in each.items()}
    sources: dict[tuple[TopicPartition, Position], Source] = {}
    while asked := dict(pending):
        found = sources_of(brokers, asked, timed=timed)
        sources |= {(key, asked[key]): each for key, each in found.items()}
        pending -= asked.items()
    return sources


def _with_positions(
    pipeline: Pipeline,
    job: JobStatus,
    positions: Mapping[TopicPartition, Position],
    sources: Mapping[tuple[TopicPartition, Position], Source],
    captured: Mapping[str, CapturedTopic],
    now_ms: int,
) -> JobStatus:
    known = [
        (each, sources[key, each]) for key, each in positions.items() if (key, each) in sources
    ]
    margins_s = []
    losses: dict[str, str] = {}
    for position, source in known:
        unread_ms = source.unread_ms
        if unread_ms is not None and job.lag_s is not None:
            # A record with an old timestamp does not put a job that keeps up in danger.
            unread_ms = max(unread_ms, now_ms - int(job.lag_s * 1000))
        timers = tuple(_timers_of(captured.get(source.key.topic), job, position, source))
        verdict = check(
            position, source._replace(unread_ms=unread_ms, timers=timers), now_ms=now_ms
        )
        if not isinstance(verdict, Loss):
            margins_s.append(verdict.retention_left_s)
        elif job.state not in (*WORKING_STATES, "stopped"):
            losses.setdefault(source.key.topic, verdict.problem + AT_NEXT_START)
            margins_s.append(0.0 if verdict.reason is Reason.DELETED else None)

    left_s = min((each for each in margins_s if each is not None), default=None)
    job = replace(job, retention_left_s=left_s) if known else job
    if not _keeps_up(job):
        job = _with_retention_warnings(pipeline, job, known, now_ms)
        job = _with_compaction_warnings(pipeline, job, known, captured, now_ms)
    if known and len(known) == len(positions) and job.state not in LIVE_STATES:
        job = _with_lag(job, known, now_ms)
    lost = (
        Difference(each.target, losses[each.source]) for each in job.links if each.source in losses
    )
    return _with_differences(job, lost)


def _keeps_up(job: JobStatus) -> bool:
    return job.state in WORKING_STATES and job.lag_s is not None and job.lag_s * 1000 < KEEPS_UP_MS


def _timers_of(
    topic: CapturedTopic | None, job: JobStatus, position: Position, source: Source
) -> Iterator[Timer]:
    if topic is None or _keeps_up(job):
        return
    if cut := topic.next_cut(source.key.partition, position.offset):
        yield Timer(topic.period_ms, cut.time_ms)
    # A first copy reads old rows, and needs no old tombstone.
    if job.state not in WORKING_STATES and topic.may_compact(source.unread_ms or 0):
        yield Timer(topic.tombstones_ms, source.unread_ms)


def _with_compaction_warnings(
    pipeline: Pipeline,
    job: JobStatus,
    known: Sequence[tuple[Position, Source]],
    captured: Mapping[str, CapturedTopic],
    now_ms: int,
) -> JobStatus:
    """Warn a job that needs each event of a captured table, and not only its newest rows."""
    links = {link.source: link for link in job.links}
    topics = {
        topic
        for position, source in known
        if (topic := source.key.topic) in captured and (kept_ms := captured[topic].changes_ms)
        if source.unread_ms and is_near(behind=now_ms - source.unread_ms, kept=kept_ms)
        if captured[topic].may_compact(source.unread_ms)
        if not _caught_up_ms(pipeline, links[topic], source.key, position.offset)
    }
    added = tuple(topic + CHANGES_ARE_NEAR for topic in sorted(topics))
    return replace(job, warnings=job.warnings + added, alerts=job.alerts + added)


def _with_retention_warnings(
    pipeline: Pipeline, job: JobStatus, known: Sequence[tuple[Position, Source]], now_ms: int
) -> JobStatus:
    unread = [(each.offset, source) for each, source in known if each.offset in source.offsets]
    advised = sorted(
        (source.key.topic, size_bytes)
        for offset, source in unread
        if (size_bytes := advised_bytes(source.offsets.stop - offset, source.size_limit))
    )
    sizes = [f"{topic}{SIZE_IS_NEAR}{largest}" for topic, largest in dict(advised).items()]

    links = {link.source: link for link in job.links}
    deletes = sorted(
        {
            source.key.topic + DELETES_ARE_NEAR
            for offset, source in unread
            if source.retention.deletes_ms is not None
            if (since_ms := _caught_up_ms(pipeline, links[source.key.topic], source.key, offset))
            if is_near(behind=now_ms - since_ms, kept=source.retention.deletes_ms)
        }
    )
    # Deletes stay for a day by default, so a nightly job gets near that before each of its runs.
    may_be_nightly = job.state == "ended" and now_ms - job.reported_ms < NIGHTLY_PAUSE_MS_MAX
    return replace(
        job,
        warnings=(*job.warnings, *sizes, *deletes),
        alerts=(*job.alerts, *sizes, *(() if may_be_nightly else deletes)),
    )


def _caught_up_ms(pipeline: Pipeline, link: Link, key: TopicPartition, offset: int) -> int | None:
    """Return when a job that passes deletes on last had all records, if that is known."""
    if link.offsets:  # If the sink has moved since its report, the reported time is out of date.
        return link.caught_up_ms if offset == link.offsets.get(key.partition, 0) else None
    return min(pipeline.caught_up_ms.get(link.group or "", {}).values(), default=None)


def _with_lag(job: JobStatus, known: Sequence[tuple[Position, Source]], now_ms: int) -> JobStatus:
    lag = sum(
        len(range(max(position.offset, source.offsets.start), source.offsets.stop))
        for position, source in known
    )
    ages_s = (max(now_ms - each.unread_ms, 0) / 1000 for _, each in known if each.unread_ms)
    return replace(job, lag_records=lag, lag_s=max(ages_s, default=None if lag else 0.0))


def _with_pause(pipeline: Pipeline, mirror: JobStatus, now_ms: int) -> JobStatus:
    """The source of a mirror is in another cluster, so only the time since its report is known."""
    if mirror.state in LIVE_STATES or mirror.retention_left_s is None:
        return mirror
    if mirror.links and not pipeline.topic_links(mirror):
        return replace(mirror, retention_left_s=None)
    return replace(mirror, lag_s=max(now_ms - mirror.reported_ms, 0) / 1000)


def _wrong_topics(pipeline: Pipeline, jobs: Iterable[JobStatus]) -> dict[str, str]:
    """Return the topics that differ from their sources, each with the first cause in its chain."""
    causes = {
        topic: f"the mirror of {topic} has stopped at a possible loss"
        for topic, configs in pipeline.mirror_configs.items()
        if configs.get(MIRROR_STOP_CONFIG) and configs.get(MIRROR_SOURCE_CONFIG)
    }
    causes |= {
        gap.link.target: f"a loss was accepted for {gap.link.target}"
        for gap in pipeline.gaps
        if gap.is_of_topic
    }
    for job in jobs:
        tables = {each.table for each in job.differences}
        for link in pipeline.topic_links(job):
            if _has_stopped(job, link):
                causes[link.target] = f"job {job.name} has stopped at a possible loss"
            elif link.source in tables or link.target in tables:
                causes[link.target] = f"job {job.name} reports a difference in {link.target}"
    while later := {
        topic: causes[source]
        for topic, role in (pipeline.topics.items() if causes else ())
        for source in role.reads
        if role.kind == "sql" and source in causes and topic not in causes
    }:
        causes |= later
    return causes


def _has_stopped(job: JobStatus, link: Link) -> bool:
    """A mirror stops only the topics that its error names, and continues with the others."""
    named = rf"(?<![\w.-]){re.escape(link.source)}(-\d+\b|:| was )"
    return job.state == "stopped" and (
        job.kind != "mirror" or re.search(named, job.last_error or "") is not None
    )


def uncaptured(jobs: Iterable[JobStatus], pattern: str) -> Iterator[Difference]:
    """Yield the tables that a sink of this pattern lacks, because they have no topic."""
    for job in jobs:
        tables = {each.table for each in job.differences if each.reason.startswith(NOT_CAPTURED)}
        for link in job.links:
            if link.source in tables and fnmatchcase(link.target, pattern):
                reason = f"{FOLLOWS} job {job.name}, which can't capture this table"
                yield Difference(link.source, reason)


def _inherited(job: JobStatus, causes: Mapping[str, str]) -> Iterator[Difference]:
    tables = {each.table for each in job.differences}
    for link in job.links:
        if link.group is not None and link.source in causes and link.target not in tables:
            yield Difference(link.target, f"{FOLLOWS} {link.source}, and {causes[link.source]}")


def _with_differences(job: JobStatus, more: Iterable[Difference]) -> JobStatus:
    added = tuple(more)
    state = "differs" if added and job.state == "running" else job.state
    return replace(job, state=state, differences=job.differences + added)
