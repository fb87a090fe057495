"""PURE: the report of a job. status.py stores it, and verdict.py completes it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal

import msgspec

from raftlog.base.lateness import Delay, Look, Span

from .bad_records import BadTable
from .kinds import JobKind
from .links import Destination, Difference, Link
from .problems import (
    CAUSES,
    Cause,
    Form,
    Level,
    Problem,
    details_in,
    differences_in,
    explains_state,
    form_of,
)
from .traffic import Traffic, without_message

# No `type` statement, because `get_args` reads it.
JobState = Literal[
    "running", "differs", "retrying", "stuck", "stopped", "dead", "ended", "paused", "starting"
]
type Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]  # Checked in a stored report.

LIVE_STATES: Final = ("starting", "running", "differs", "retrying", "stuck")
# In these states, a job checks its own position, which is ahead of the stored one.
WORKING_STATES: Final = ("starting", "running", "differs")
# How long work may stand still, beyond its interval. Users learn of it within two minutes.
STUCK_AFTER_S: Final = 90.0
LOGGED_KEPT_S: Final = 24 * 3600.0  # How long a warning of a job's log is shown.


@dataclass(frozen=True)
class Wait:
    """Records have waited at one position of a job for `waited_s`, as of its report.

    `still_s` is how long the job has not moved in any partition of this topic.
    """

    topic: str
    partition: int
    offset: int
    is_held: bool  # True if an open transaction keeps all readers from going on.
    waited_s: Seconds
    still_s: Seconds


@dataclass(frozen=True, kw_only=True)
class DelayHistory:
    """What the next process needs to measure the delay on. Times are on the job's wall clock."""

    looks: tuple[Look, ...] = ()
    spans: tuple[tuple[str, int, Span], ...] = ()  # Each after its topic and its partition.
    behind: Delay | None = None  # The last delay, if it meant that the job falls behind.


@dataclass(frozen=True, kw_only=True, order=True)
class Request:
    """What a person asks of a job. Only the request with the highest `serial` holds.

    It tells every instance whether the job is paused. All else in it applies only to the `turn`
    that the sender saw, so it happens once: not again on a standby, or after a restore.
    """

    version: Literal[1] = 1
    serial: int = 0
    action: Literal["pause", "resume", "restart"]
    turn: str = ""
    accepted_ids: tuple[str, ...] = ()
    repairs: bool = False
    refills: tuple[str, ...] = ()  # The topics whose tables a sink sets aside before it continues.


@dataclass(frozen=True)
class Refill:
    """What a sink has done at a request to fill new tables."""

    notes: tuple[str, ...] = ()  # Where the old tables are.
    error: str | None = None


@dataclass(frozen=True)
class Checkpoint:
    """The last request before the offset `end` of a job's topic."""

    request: Request | None = None
    end: int = 0


@dataclass(frozen=True, kw_only=True)
class Throttle:
    """A quota that has held up a job for much of the last minutes."""

    cluster: str
    is_of_source: bool  # True for the source of a mirror, False for the job's own cluster.
    is_reading: bool
    percent: int  # The share of the recent time in which the job was throttled.
    user: str  # The job's name in that cluster's quotas, if that is known.

    @property
    def reason(self) -> str:
        requests = "reads" if self.is_reading else "writes"
        return (
            f"a quota of the cluster {self.cluster} throttles its {requests} "
            f"for {self.percent}% of the time"
        )


@dataclass(frozen=True, kw_only=True)
class Run:
    """How a job is run, and what its runtime has seen. It is stored, but not public."""

    interval_s: Seconds = 0  # The time between its commits.
    file: str | None = None  # The absolute path of its file of jobs. A plain command has none.
    user: str = ""  # Its name in the ACLs of its cluster, if that is known.
    is_unnamed: bool = False  # True for a plain command whose name the runtime has chosen.
    is_guest: bool = False  # True if such a command reports under the name of a job instead.
    work_id: str | None = None  # The same for all runs that copy the same things to the same place.
    shares_target: bool = False  # True if other work may have the same links: `mirror --into`.
    # The job's own cluster, if this is a copy of its report in the cluster of its runner. A copy
    # has no links. `topics` are those that the job reads in the runner's cluster.
    cluster: str | None = None
    topics: tuple[str, ...] = ()
    waits: tuple[Wait, ...] | None = None  # None if the runtime has not looked.
    delay: Delay | None = None  # None if it is not known. The verdict brings it up to date.
    history: DelayHistory = DelayHistory()
    throttle: Throttle | None = None
    busy_sources: tuple[str, ...] = ()  # See `WorkReport` for these three.
    ended_sources: tuple[str, ...] = ()
    uncounted_sources: tuple[str, ...] = ()
    failing_s: Seconds = 0  # For how long it has retried without any progress.
    retentions_ms: tuple[tuple[str, int], ...] = ()  # See `WorkReport`.
    exclusions: tuple[str, ...] | None = None  # See `WorkReport`. Earlier releases store none.
    bad_tables: tuple[BadTable, ...] = ()
    dismissals_end: int = 0  # The job has applied the dismissals before this offset of its topic.
    # A random id, which changes at each start, takeover and request. None if it takes no requests.
    turn: str | None = None
    heard_serial: int = 0  # The newest request that it has received, in any cluster.
    checkpoint: Checkpoint = Checkpoint()
    paused_ms: int | None = None  # When its pause began.
    ended_ms: int | None = None  # When its work ended. Its process still reports after that.
    is_terminated: bool = False  # True if it has ended, and nothing shows that this was intended.
    is_watched: bool = False  # True while a paused job measures its slot or its source.
    complete_ms: int | None = None  # It has delivered all that its source had at this time.
    is_repairing: bool = False
    repaired_count: int | None = None  # The result of a repair in this turn.
    refill: Refill | None = None  # The result of such a request in this turn.
    instance: str | None = None  # Set if all instances of the job report. See instances.py.
    traffic: Traffic | None = None
    # The warnings of its log, which the verdict adds to `warnings`. Stored there, they would be
    # problems for a reader of an earlier release.
    logged: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """The last report of a job. A value that is None is not known.

    `health` is the verdict. It is `good` only if the job runs, has caught up or moves, and has no
    `problems`. It is `idle` if the job is paused or has ended, and `unknown` without evidence.

    A job is `retrying` after an error, `stuck` if it lags and makes no progress, and `stopped` at a
    possible loss. It is `dead` if it can't start, has failed or no longer reports, and `ended` if
    it has finished or was asked to stop. It `differs` if it works, but a table is not equal to its
    source. `differences` has those tables, in any state. `alerts` are the `warnings` that need
    action, because something is not copied or may soon be lost.

    A job is `paused` from `raftlog jobs pause` until it is resumed. Its health is then `idle`.
    It is `starting` until it has checked its source and its target.

    A job without a readable report is `dead`, and its `reported_ms` is 0.
    """

    name: str
    kind: JobKind
    state: JobState
    host: str
    reported_ms: int
    lag_records: int | None = None
    lag_s: float | None = None
    retention_left_s: float | None = None
    last_error: str | None = None
    warnings: tuple[str, ...] = ()
    # What the slot of a capture kept on the database's disk when it last looked.
    retained_wal_bytes: int | None = None
    differences: tuple[Difference, ...] = ()
    destination: Destination | None = None  # Only a sink has one.
    # The groups on the target of a mirror are as they were on its source this long ago.
    moment_age_s: float | None = None
    links: tuple[Link, ...] = ()  # What it reads and writes.
    alerts: tuple[str, ...] = ()
    origin: str | None = None  # The database of a capture, or the source cluster of a mirror.
    query: str | None = None  # Without its strings and comments, which may have secrets.
    target: str | None = None  # A sink's place with `${NAME}`, if it has variables.
    health: Literal["good", "idle", "unknown", "warning", "problem"] = "unknown"
    problems: tuple[Problem, ...] = ()
    last_error_ms: int | None = None
    run: Run = field(default=Run(), repr=False, compare=False, metadata={"is_internal": True})
    computes: str | None = None  # What a view computes after a change, in words.


def idle_since_ms(job: JobStatus) -> int:
    """Return when a job was paused or has ended, or else when it last reported."""
    # The time of the report is the broker's. The job's own clock may be ahead of that.
    return min(job.run.paused_ms or job.run.ended_ms or job.reported_ms, job.reported_ms)


def is_terminated(job: JobStatus) -> bool:
    """True if a job has ended, but is meant to run."""
    return job.state == "ended" and job.run.is_terminated


def reads_by_key(job: JobStatus, topic: str) -> bool:
    """True if a job keeps a row for each key of a topic: a view, a lookup or an upsert sink."""
    links = [link for link in job.links if link.source == topic]
    if job.kind == "sql":
        # Only a view reports what it computes, and only a lookup has no offsets in a group.
        return any(job.computes is not None or link.group is None for link in links)
    return job.kind == "sink" and any(link.caught_up_ms is not None for link in links)


def with_variable_names(job: JobStatus, text: str) -> str:
    """Replace a sink's place in a text with `target`, which is the place as its file has it."""
    if job.destination is None or job.target is None:
        return text
    place = job.destination.place.removeprefix("file://").rstrip("/")
    target = job.target.rstrip("/")
    # The place /shop is only the start of /shop/shop.orders, and no part of /shopping.
    whole_place = rf"(?<![\w./}}-])(?:file://)?{re.escape(place)}(?![A-Za-z0-9])"
    return re.sub(whole_place, lambda _found: target, text) if place else text


def with_problems(job: JobStatus, problems: Iterable[Problem]) -> JobStatus:
    """Add problems, also to the fields that show them as text."""
    added = tuple(problems)
    differences = differences_in(added)
    return replace(
        job,
        state="differs" if differences and job.state == "running" else job.state,
        problems=job.problems + added,
        differences=job.differences + differences,
        warnings=job.warnings + details_in(added, Form.ALERT, Form.WARNING),
        alerts=job.alerts + details_in(added, Form.ALERT),
    )


def with_failure(job: JobStatus, state: JobState, failure: Problem, *, now_ms: int) -> JobStatus:
    """Return a report with a new state and its reason. What the job has found out stays."""
    lasting = (
        each
        for each in job.problems
        if each.code is Cause.POSSIBLE_LOSS or not explains_state(each)
        if each != failure
    )
    return replace(
        job,
        state=state,
        reported_ms=now_ms,
        lag_records=None,
        lag_s=None,
        last_error=failure.detail,
        last_error_ms=now_ms,
        problems=(replace(failure, since_ms=failure.since_ms or now_ms), *lasting),
        run=replace(job.run, paused_ms=None, ended_ms=None, is_watched=False, traffic=None),
    )


def continued(job: JobStatus, last: JobStatus) -> JobStatus:
    """Take from the last report what the work has not found again: links and bad records."""
    if (last.kind, last.destination) != (job.kind, job.destination):
        return job
    own = job.run.bad_tables
    found = {each.source for each in own}
    tables = tuple(
        each
        for each in last.run.bad_tables
        if each.source not in found
        if not job.links or each.source in job.run.uncounted_sources
    )
    run = replace(job.run, complete_ms=job.run.complete_ms or last.run.complete_ms)
    if run.exclusions is None:
        run = replace(run, exclusions=last.run.exclusions)
    job = replace(job, links=job.links or last.links, run=run)
    if not tables:
        return job
    # Readers must apply each dismissal that either report has not.
    end = min(each.run.dismissals_end for each in (job, last) if each.run.bad_tables)
    run = replace(job.run, bad_tables=own + tables, dismissals_end=end)
    kept = {(Cause.BAD_RECORDS, each.subject) for each in tables}
    problems = (each for each in last.problems if (each.code, each.subject) in kept)
    return with_problems(replace(job, run=run), problems)


def without_details(job: JobStatus, *, keeps_failure: bool = False) -> JobStatus:
    """Keep only the codes of the problems, because texts can name topics and quote records.

    With `keeps_failure`, the error stays if it is about the job's process or its connections.
    """
    hidden = f"the details are in the log of the job on {job.host}"
    public = (Cause.UNREACHABLE, Cause.LOGIN_REFUSED, Cause.CLIENT_FILE, Cause.CRASHED, Cause.DEAD)
    # Work without links has not read anything yet.
    kept = [
        each
        for each in job.problems
        if keeps_failure and explains_state(each) and (each.code in public or not job.links)
    ]
    others = (
        Problem(each.code, each.subject and "a table or topic", hidden, since_ms=each.since_ms)
        for each in job.problems
        if each not in kept
    )
    error = kept[0].detail if kept else job.last_error and hidden
    bare = replace(job, last_error=error, problems=(), differences=(), warnings=(), alerts=())
    run = replace(job.run, traffic=without_message(job.run.traffic), logged=(), throttle=None)
    bare = replace(bare, run=run)
    return with_problems(bare, dict.fromkeys([*kept, *others]))


def with_notes(job: JobStatus, *notes: str) -> JobStatus:
    return replace(job, warnings=job.warnings + notes)


def notes_of(job: JobStatus) -> list[str]:
    """Return the warnings that are no problems."""
    details = details_in(job.problems, Form.ALERT, Form.WARNING)
    return [each for each in job.warnings if each not in details]


def level_of(job: JobStatus, problem: Problem) -> Level:
    """An error is only a warning while the whole job retries it, and no data may be overdue."""
    form = form_of(problem)
    is_overdue = job.lag_records != 0 and job.run.failing_s > job.run.interval_s + STUCK_AFTER_S
    may_pass = job.state == "retrying" and not is_overdue
    if form is Form.DIFFERENCE or (form is Form.FAILURE and not may_pass):
        return Level.PROBLEM
    return CAUSES[problem.code].level
