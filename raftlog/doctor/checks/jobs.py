"""PURE check of jobs: those that do not work, will soon lose records, or fill a database's disk."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from raftlog.config.topic import keeps_every_key
from raftlog.ids import MIRROR_SOURCE_CONFIG, MIRROR_STOP_CONFIG
from raftlog.jobs.mirror.losses import Stop
from raftlog.pipeline.assessment import AT_NEXT_START, CHANGES_ARE_NEAR, FOLLOWS, SIZE_IS_NEAR
from raftlog.pipeline.gaps import Gap, gaps_topic
from raftlog.pipeline.links import Difference
from raftlog.pipeline.positions import is_near
from raftlog.pipeline.status import (
    LIVE_STATES,
    WRONG_CLOCK,
    JobState,
    JobStatus,
    with_variable_names,
)
from raftlog.records.captured.erasure import NO_RETENTION, alter_command, has_retention
from raftlog.text.display import duration_text, iso_time, printable, size_text
from raftlog.text.shell import shell_command

from ..facts import Facts
from ..findings import Finding, Fix, Level, some
from .clients import raise_size, retire
from .erasure import erasure_findings, postpone

# A job that can't tell its lag is warned a day ahead. The alert JobLosesRecordsSoon does the same.
UNKNOWN_LAG_S: Final = 3 * 86_400
RETAINED_WAL_BYTES_MAX: Final = 1 << 30  # The alert CaptureRetainsWal has the same limit.
CHECK: Final = Fix("raftlog jobs check FILE", "on its machine: tests its addresses and rights")
RAISE_RETENTION: Final = Fix(
    "raftlog topics alter TOPIC --config retention.ms=MS -b SOURCE",
    "only if it has a retention; for a compacted one, raise delete.retention.ms, "
    "and for a captured table also max.compaction.lag.ms",
)


class Trouble(NamedTuple):
    """What to say about a job in one state."""

    level: Level
    text: str
    meaning: str
    fixes: tuple[Fix, ...]


# The state `ended` is not reported: the job has finished, or was asked to stop. For the state
# `differs`, each table is reported.
TROUBLES: Final[Mapping[JobState, Trouble]] = {
    "dead": Trouble(
        Level.PROBLEM,
        "is dead",
        "Its process or its machine is down, or it can't reach this cluster.",
        (),  # See `start_or_retire`.
    ),
    "stopped": Trouble(
        Level.PROBLEM,
        "has stopped at a possible loss",
        "Continuing could lose or repeat records, so it waits for your decision.",
        (Fix("raftlog jobs run FILE", "restart it, after doing what its last error says"),),
    ),
    "stuck": Trouble(
        Level.PROBLEM,
        "is stuck",
        "It lags and makes no progress.",
        (CHECK, Fix("raftlog doctor -b SOURCE", "finds open transactions that hold it back")),
    ),
    "retrying": Trouble(
        Level.WARNING,
        "is retrying after an error",
        "It continues by itself when the cause is gone.",
        (CHECK,),
    ),
}
SEEMS_DEAD: Final = Trouble(
    Level.PROBLEM,
    "may be dead",
    f"Its state is unknown, because {WRONG_CLOCK}.",
    (Fix("raftlog jobs", "after correcting the clock: shows its state"),),
)


def check_jobs(facts: Facts) -> Iterator[Finding]:
    """Report jobs that are dead, stopped, stuck or retrying, differ, or will soon lose records."""
    for job in facts.jobs or ():
        subject = f"job {job.name}"
        trouble = TROUBLES.get(job.state)
        if job.state == "dead" and WRONG_CLOCK in job.warnings:
            trouble = SEEMS_DEAD
        if trouble is not None:
            meaning = f"{trouble.meaning} {_last_report(job)}"
            text = f"{subject} {trouble.text}"
            fixes = trouble.fixes or start_or_retire(facts, job)
            yield Finding(trouble.level, text, meaning, fixes, (subject,))
        yield from _difference_findings(facts, job, subject)
        yield from _retention_findings(facts, job, subject)
        if job.kind == "capture":
            yield from _capture_findings(facts, job, subject)
        else:
            yield from _alert_findings(facts, job, subject)
    yield from erasure_findings(facts)
    yield from _gaps_without_job(facts)
    yield from _stopped_mirror_topics(facts)


def _stopped_mirror_topics(facts: Facts) -> Iterator[Finding]:
    """Report the stops that no job reports, such as those of a plain `raftlog mirror`."""
    reported = [job.last_error or "" for job in facts.jobs or () if job.state == "stopped"]
    for topic in sorted(facts.topic_settings or ()):
        stop = Stop.parse(facts.topic_setting(topic, MIRROR_STOP_CONFIG))
        is_mirror = bool(facts.topic_setting(topic, MIRROR_SOURCE_CONFIG))
        if stop is None or not is_mirror or any(str(stop) in error for error in reported):
            continue
        yield Finding(
            Level.PROBLEM,
            f"the mirror of topic {topic} has stopped at a possible loss",
            printable(f"It gets no new records. The reason: {stop}."),
            (Fix("raftlog docs mirror-reference", "says how to continue a stopped topic"),),
            (f"topic {topic}",),
        )


def _difference_findings(facts: Facts, job: JobStatus, subject: str) -> Iterator[Finding]:
    if job.kind == "sql":
        fix = Fix("raftlog docs continuous-sql", "says what to do about records that it lacks")
    else:
        fix = Fix("raftlog docs copy-a-database", "says how to correct a copy")
    gaps = {gap.difference: gap for gap in facts.gaps}
    for difference in job.differences:
        fixes: tuple[Fix, ...] = (fix,)
        if difference in gaps:
            fixes = _gap_fixes(gaps[difference])
        elif difference.reason.endswith(AT_NEXT_START):
            fixes = start_or_retire(facts, job) or (CHECK,)
        elif difference.reason.startswith(FOLLOWS):
            fixes = (Fix("raftlog jobs", "shows the job before it: correct that one first"),)
        shown = Difference(with_variable_names(job, difference.table), difference.reason)
        yield _difference_finding(subject, shown, fixes)


def _difference_finding(subject: str, difference: Difference, fixes: tuple[Fix, ...]) -> Finding:
    return Finding(
        Level.PROBLEM,
        printable(f"{subject}: {difference.table} differs from its source"),
        printable(f"The reason: {difference.reason}."),
        fixes,
        (subject,),
    )


def _gaps_without_job(facts: Facts) -> Iterator[Finding]:
    reported = {each for job in facts.jobs or () for each in job.differences}
    for gap in facts.gaps:
        if gap.difference not in reported:
            link = gap.link
            subject = f"topic {link.target}" if link.group is None else f"group {link.group}"
            yield _difference_finding(subject, gap.difference, _gap_fixes(gap))


def _gap_fixes(gap: Gap) -> tuple[Fix, ...]:
    clear = shell_command("raftlog", "topics", "delete", gaps_topic(gap.link))
    whose = "all mirrors" if gap.link.group is None else "this copy"
    return (Fix(clear, f"if it may stay as it is: forgets the accepted losses of {whose}"),)


def start_or_retire(facts: Facts, job: JobStatus) -> tuple[Fix, ...]:
    """Return the fixes for a job that does not run."""
    if job.state in LIVE_STATES:
        return ()
    remove = shell_command("raftlog", "jobs", "remove", names=[job.name])
    groups = [
        name for name, role in facts.groups.items() if role.job == job.name and role.kind == "sql"
    ]
    return (
        Fix("raftlog jobs run FILE", "or its own command: starts it again"),
        Fix(remove, "only if it will never run again"),
        *([retire(groups)] if groups else ()),
    )


def _alert_findings(facts: Facts, job: JobStatus, subject: str) -> Iterator[Finding]:
    for alert in job.alerts:
        text = printable(f"{subject}: {alert}")
        topic, _, size = alert.partition(SIZE_IS_NEAR)
        larger = (raise_size(topic, int(size)),) if size.isdecimal() else ()
        later = postpone(facts, [alert.removesuffix(CHANGES_ARE_NEAR)])
        fixes = larger + later + start_or_retire(facts, job) or (CHECK,)
        yield Finding(Level.WARNING, text, _last_report(job), fixes, (subject,))


def job_notes(facts: Facts) -> list[str]:
    """Return the warnings that a healthy job can have, such as that of a dropped table."""
    return [
        printable(f"job {job.name}: {warning}")
        for job in facts.jobs or ()
        for warning in job.warnings
        if job.kind != "capture" and warning not in job.alerts
    ]


def _capture_findings(facts: Facts, job: JobStatus, subject: str) -> Iterator[Finding]:
    expiring = [
        topic
        for topic in sorted({link.target for link in job.links})
        if "compact" in (facts.topic_setting(topic, "cleanup.policy") or "")
        and not keeps_every_key(partial(facts.topic_setting, topic))
    ]
    if expiring:
        yield Finding(
            Level.WARNING,
            f"retention deletes current rows of {subject} from {some(expiring, 'topic')}",
            "New copies and queries will lack the rows that have not changed for long.",
            (
                Fix(alter_command(expiring, NO_RETENTION), "keeps them; erasure still works"),
                Fix(
                    shell_command("raftlog", "jobs", "snapshot", names=[job.name, "TABLE"]),
                    "only if rows are gone already: reads the table again",
                ),
            ),
            (subject,),
        )
    size_bytes = job.retained_wal_bytes
    size = "an unknown amount" if size_bytes is None else size_text(size_bytes)
    retained = f"Its slot retained {size} of WAL at {iso_time(job.reported_ms)}."
    if job.state in ("ended", "dead", "stopped"):
        start = shell_command("raftlog", "capture", "URL", "TABLE...", f"--name={job.name}")
        remove = shell_command("raftlog", "jobs", "remove", names=[job.name])
        yield Finding(
            Level.WARNING,
            f"{subject} does not read its replication slot",
            f"{retained} PostgreSQL keeps all later WAL for it, which can fill its disk.",
            (
                Fix(start, "with all its options, or its job: it continues where it was"),
                Fix(remove, "only if it will never run again: drops the slot"),
            ),
            (subject,),
        )
    elif size_bytes is not None and size_bytes >= RETAINED_WAL_BYTES_MAX:
        yield Finding(
            Level.WARNING,
            f"the slot of {subject} retains {size} of WAL",
            "The capture is behind, or a transaction in the database has been open for long.",
            (Fix("raftlog jobs", "shows its lag"),),
            (subject,),
        )
    for warning in job.warnings:
        yield Finding(Level.WARNING, printable(f"{subject}: {warning}"), retained, (), (subject,))


def _last_report(job: JobStatus) -> str:
    text = f"It last reported from {job.host} at {iso_time(job.reported_ms)}."
    if job.last_error:
        text += f' Its last error was "{job.last_error}".'
    return printable(text)


def _retention_findings(facts: Facts, job: JobStatus, subject: str) -> Iterator[Finding]:
    left_s = job.retention_left_s
    if left_s is None:
        return
    lag_s = UNKNOWN_LAG_S if job.lag_s is None else job.lag_s
    is_overtaken = left_s <= 0
    if not is_overtaken and not is_near(behind=lag_s, kept=lag_s + left_s):
        return
    if is_overtaken and any(each.reason.endswith(AT_NEXT_START) for each in job.differences):
        return
    when = "now" if is_overtaken else f"in {duration_text(left_s)}"
    # The source of a mirror is in another cluster.
    captured = {
        link.source
        for link in job.links
        if link.group is not None and link.source in facts.captured
        if not has_retention(facts.captured[link.source].configs)
    }
    fixes = postpone(facts, captured)
    if not fixes or any(link.source not in captured for link in job.links):
        fixes += (RAISE_RETENTION,)
    yield Finding(
        Level.PROBLEM if is_overtaken else Level.WARNING,
        f"retention may overtake {subject} {when}",
        "The source then deletes records that the job has not delivered, and the job stops.",
        (*fixes, *start_or_retire(facts, job)),
        (subject,),
    )
