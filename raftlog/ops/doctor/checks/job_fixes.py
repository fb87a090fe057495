"""PURE: the commands that fix each problem of a job.

They are built from the code, the subject and the figures. None is copied from a report, whose
texts may quote a record. None has a placeholder: without its values, a command is left out.
A problem without a known repair gets no command: wrong advice is worse than none.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Final

from raftlog.base.config.variables import HTTP_SECRET
from raftlog.base.ids import SQL_ERRORS_SUFFIX
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.records.captured.erasure import has_retention
from raftlog.pipelines.job_state.gaps import gaps_topic
from raftlog.pipelines.job_state.kinds import properties_of
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.open_gaps import GAP
from raftlog.pipelines.job_state.problems import (
    DAMAGED_TABLE,
    UNSUPPORTED_TABLE,
    Cause,
    Problem,
    explains_state,
)
from raftlog.pipelines.job_state.questions import ids_in
from raftlog.pipelines.job_state.reports import LIVE_STATES, JobStatus

from ..facts import Facts
from ..findings import Fix
from .clients import keep_longer, raise_size, retire
from .erasure import postpone
from .failure_fixes import failure_fixes
from .gap_fixes import gap_fixes
from .quota_fixes import quota_fixes, throttle_behind

# If a job with one of these problems does not run, the fix is to start it or to remove it.
OF_LATE_JOBS: Final = (
    Cause.POSITION_LOST,
    Cause.RETENTION_NEAR,
    Cause.RETENTION_REACHED,
    Cause.SIZE_NEAR,
    Cause.DELETES_NEAR,
    Cause.CHANGES_NEAR,
    Cause.SLOT_UNREAD,
    Cause.TERMINATED,
)
OF_PAUSED_JOBS: Final = (*OF_LATE_JOBS, Cause.SLOT_LARGE, Cause.SOURCE_EXPIRES)
# If a sink has one of these problems, a new table has the rows that its table lacks.
OF_BROKEN_TABLES: Final = (Cause.FILE_MISSING, Cause.FILE_DAMAGED)


def fixes_of(facts: Facts, job: JobStatus, problem: Problem) -> list[Fix]:
    fixes = [*failure_fixes(facts, job, problem), *_by_cause(facts, job, problem)]
    if throttle := throttle_behind(job, problem):
        # A job that does not move at all may also have another fault.
        others = [] if problem.code is Cause.FALLS_BEHIND else fixes
        fixes = [*quota_fixes(job, throttle), *others]
    if GAP in problem.figures:
        fixes += gap_fixes(job, problem)
    if problem.code in OF_BROKEN_TABLES or UNSUPPORTED_TABLE in problem.figures:
        fixes += _refill_fixes(job, problem)
    is_dead = job.state == "dead" and explains_state(problem)
    if problem.code is Cause.WRONG_CLOCK:  # The job may be well.
        return fixes
    if job.state == "paused" and problem.code in OF_PAUSED_JOBS:
        fixes.insert(0, Fix(_jobs("resume", job.name), "ends its pause"))
        if job.run.turn is not None:  # Its runner is up.
            return fixes
    if job.state == "stopped" and problem.code in OF_LATE_JOBS:  # A start would stop again.
        why = Fix(_request(job, "describe"), "shows why it has stopped, and how to continue")
        return [*fixes, why, *_retirement(facts, job)]
    if job.state == "ended" and job.run.turn is not None and problem.code in OF_LATE_JOBS:
        # Its runner is up, and a second one would only be a standby.
        return [*fixes, Fix(_request(job, "restart"), "runs it again")]
    if is_dead or (problem.code in OF_LATE_JOBS and job.state not in LIVE_STATES):
        if job.run.file and problem.code not in (Cause.CANNOT_START, Cause.CLIENT_FILE):
            fixes.append(Fix(_jobs("run", job.run.file), f"on {job.host}: starts it again"))
        fixes += _retirement(facts, job)
    return fixes or [_explanation(problem)]


def _explanation(problem: Problem) -> Fix:
    return Fix("raftlog docs problem-codes", f"explains {problem.code}")


def _by_cause(facts: Facts, job: JobStatus, problem: Problem) -> Iterator[Fix]:
    subject = problem.subject
    match problem.code:
        case Cause.WRONG_CLOCK:
            yield Fix("raftlog jobs", "after correcting the clock: shows its state")
        case Cause.POSSIBLE_LOSS if job.run.file:
            yield from _stop_fixes(job, problem)
        case Cause.POSSIBLE_LOSS:
            # The cluster does not know a plain command's options, so there is no command to copy.
            when = "has the steps; if its error offers it, run its command once with --accept-loss"
            yield Fix("raftlog docs run-jobs", when)
        case Cause.BAD_RECORDS:
            yield from _bad_record_fixes(job, problem)
        case Cause.NEEDS_SNAPSHOT if any(link.source == subject for link in job.links):
            yield Fix(_jobs("snapshot", job.name, subject), "copies the table again")
        case Cause.DIFFERS if job.kind == "sql":
            yield Fix("raftlog docs continuous-sql", "says what to do if a result differs")
        case Cause.CAPTURE_WARNING if job.kind == "sql":
            yield Fix("raftlog docs sql-reference", "see the tables that inherit")
        case Cause.DIFFERS | Cause.NOT_CAPTURED:
            yield Fix("raftlog docs capture", "says how to correct a copy")
        case Cause.KEYS_SPLIT:
            yield Fix("raftlog docs records-reference", "see how to repair split keys")
        case Cause.LOSS_ACCEPTED:
            yield from {gap_fix(gap.link) for gap in facts.gaps if gap.as_problem() == problem}
        case Cause.INHERITED:
            yield Fix("raftlog jobs", "shows the job before it: correct that one first")
        case Cause.OPEN_TRANSACTION:
            yield _transaction_fix(job, problem)
        case Cause.REQUESTS_REFUSED | Cause.SOME_REFUSED:
            yield from _refusal_fixes(job, problem)
        case Cause.FIELD_MISSING | Cause.NO_MATCH:
            yield from _field_fixes(job, problem)
        case Cause.SIZE_NEAR if isinstance(size := problem.figures.get("advised_bytes"), int):
            yield raise_size(subject, size)
        case Cause.CHANGES_NEAR:
            yield from postpone(facts, [subject])
        case Cause.RETENTION_NEAR | Cause.RETENTION_REACHED | Cause.SOURCE_EXPIRES:
            yield from _retention_fixes(facts, job)
        case Cause.POSITION_LOST if job.retention_left_s == 0:  # The records were deleted.
            yield from _retention_fixes(facts, job)
        case Cause.ROWS_DELETED:  # The repair comes before the dismissal of the gap.
            if facts.captured.keys() & _topics_of_tables(job, problem):
                yield Fix(_request(job, "verify"), "counts the rows that are missing")
            yield from _refill_fixes(job, problem)
        case Cause.FALLS_BEHIND:
            when = "shows its lag; make its target or its query faster, or give it a better machine"
            yield Fix(_request(job, "describe"), when)
        case Cause.SLOT_LARGE:
            yield Fix("raftlog jobs", "shows its lag")
        case Cause.CANNOT_START | Cause.CLIENT_FILE:  # Or the only command would remove the job.
            yield _explanation(problem)
        case Cause.LOGIN_REFUSED if job.run.file:
            if problem.figures.get("refusal") not in ("hba", "login"):
                yield from _secret_fixes(job)


def _secret_fixes(job: JobStatus) -> Iterator[Fix]:
    """A job reads client properties and password files again by itself, but not its variables."""
    assert job.run.file is not None
    when = f"on {job.host}, after you have corrected the password in that file or in jobs.env"
    yield Fix(_jobs("reload", job.run.file), when)
    when = "after that, or after you have corrected a password file or a certificate"
    yield Fix(_request(job, "restart"), when)


def _refill_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    to = job.destination
    if to is None or job.run.turn is None or job.state == "paused":
        return
    if to.format == "delta" and to.scheme not in (None, "file"):
        if job.run.file:
            when = f"on {job.host}, to fill a new table: first give `delta` another place there"
            yield Fix(_jobs("reload", job.run.file), when)
        return
    topics = _topics_of_tables(job, problem) if is_pattern(to.topics) else []
    if topics or not is_pattern(to.topics):
        when = "unless you repair the table: keeps it, and fills a new one with what the topic has"
        yield Fix(_request(job, "refill", names=topics), when)


def _topics_of_tables(job: JobStatus, problem: Problem) -> list[str]:
    """The subject of a problem is a topic, or a table with or without its database."""
    if topic := problem.figures.get("topic"):
        return [str(topic)]
    return [
        link.source
        for link in job.links
        if problem.subject in (link.source, link.target, link.target.partition(" in ")[0])
    ]


def _refusal_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    when = "shows the refusals; correct the sender, or the input's options"
    if problem.figures.get("status") == HTTPStatus.UNAUTHORIZED:
        when = (
            f"shows the refusals; if the secret has changed, add it to the secret file on "
            f"{job.host}, which is read within seconds (a new {HTTP_SECRET} needs a "
            f"{'reload' if job.run.file else 'new start'})"
        )
    yield Fix(_request(job, "describe"), when)
    if job.run.file:
        when = f"on {job.host}, after a change of its section or of jobs.env"
        yield Fix(_jobs("reload", job.run.file), when)
    if job.run.turn is not None:
        yield Fix(_request(job, "restart"), "if no real sender was refused: forgets the refusals")


def _stop_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    # A problem without a subject may only sum up the others.
    shown = [problem] if problem.subject else job.problems
    # A new table may have all rows again, so that comes before giving them up.
    for stop in (each for each in job.problems if DAMAGED_TABLE in each.figures):
        yield from _refill_fixes(job, stop)
    options = []
    if ids_in(shown, "loss"):
        options.append("--accept-loss")
    if ids_in(shown, "change"):
        options.append("--accept-change")
    if options:
        yield Fix(_request(job, "resume", *options), "accepts what it shows now, and nothing later")
    yield Fix(_request(job, "restart"), "if you have removed the cause: checks again")
    if not options:
        yield _reload_fix(job)


def _reload_fix(job: JobStatus) -> Fix:
    assert job.run.file is not None
    return Fix(_jobs("reload", job.run.file), f"on {job.host}, if you have changed its file")


def _request(job: JobStatus, verb: str, *options: str, names: Sequence[str] = ()) -> str:
    cluster = ("-b", job.run.cluster) if job.run.cluster else ()
    arguments = with_options([job.name, *names], *options, *cluster)
    return shell_command("raftlog", "jobs", verb, *arguments)


def _bad_record_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    if job.kind == "sql" and job.links:
        yield from _resend_fixes(job, problem)
    elif job.kind == "sql":
        yield Fix("raftlog docs continuous-sql", "says how to show the bad records")
    else:
        yield Fix("raftlog docs sink", "says how to show the bad records, and how to retry them")
        yield from _repair_fixes(job, problem.subject)
    # The report of an earlier release has no marks. Those of a copy are in the job's own cluster.
    if job.run.bad_tables or job.run.cluster:
        cluster = ("-b", job.run.cluster) if job.run.cluster else ()
        yield Fix(
            shell_command("raftlog", "jobs", "dismiss-bad-records", *cluster, names=[job.name]),
            "after a retry, or to give them up: closes all that remain",
        )


def _resend_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    # The lookups of a query have no offsets in its group.
    stream = next((link for link in job.links if link.group), job.links[0])
    errors = stream.target + SQL_ERRORS_SUFFIX
    consume = ("raftlog", "consume", "--isolation", "read-committed")
    show = shell_command(*consume, "--format", r"%h %v\n", names=[errors])
    yield Fix(show, "shows each bad record after its reason")
    count = problem.figures.get("records")
    if not isinstance(count, int):
        return
    # The open records are the last ones. Earlier ones may have been sent again already.
    file = f"./{errors}.json"
    save = shell_command(*consume, "--json", names=[errors])
    yield Fix(
        f"{save} | tail -n {count} > {shell_command(file)}",
        "once their number has stopped growing: saves the open ones",
    )
    options = ("--json-lines", "--partition=-1", "--file", file)
    yield Fix(
        shell_command("raftlog", "produce", *options, names=[stream.source]),
        "once, after you have corrected the value of each line, or deleted the line: "
        f"sends them again, to all readers of {stream.source}",
    )


def _repair_fixes(job: JobStatus, table: str) -> Iterator[Fix]:
    """A plain command gets one only for a local table. Other places may need a secret."""
    takes_requests = job.state == "stopped" and job.run.turn is not None
    if job.run.file and (job.state in LIVE_STATES or takes_requests):
        when = "when the cause is fixed, as by `types` in its file and a reload: retries them"
        yield Fix(_request(job, "resume", "--repair"), when)
        return
    mode = next((each.repair_mode for each in job.run.bad_tables if each.subject == table), None)
    to = job.destination
    if mode is None or to is None or job.target or to.digest:
        return
    if to.format not in ("delta", "iceberg") or to.catalog or "://" in to.place:
        return
    options = [f"--{to.format}={to.place}"]
    if mode == "upsert":
        options.append("--upsert")
    yield Fix(
        shell_command("raftlog", "sink", *with_options([to.topics], *options, "--repair")),
        f"on {job.host}, when the cause is fixed: retries them; --types changes a column",
    )


def _field_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    partition = problem.figures.get("partition")
    offset = problem.figures.get("offset")
    if isinstance(partition, int) and isinstance(offset, int):
        options = ("--partition", partition, "--offset", offset, "--count", 1)
        show = shell_command("raftlog", "consume", *with_options([problem.subject], *options))
        if problem.code is Cause.NO_MATCH:
            yield Fix(show, "shows such a record: compare it with the query and its tables")
        else:
            yield Fix(show, "shows the first record without the field: correct its producer")
    if job.kind == "sql":
        yield Fix("raftlog docs continuous-sql", "if it is intended: says how to adapt the query")


def _transaction_fix(job: JobStatus, problem: Problem) -> Fix:
    reads_other_cluster = properties_of(job.kind).origin == "cluster"
    cluster = ("-b", job.origin) if reads_other_cluster and job.origin else ()
    if owner := problem.figures.get("transactional_id"):
        abort = shell_command("raftlog", "transactions", "abort", *cluster, names=[str(owner)])
        return Fix(abort, "only if its producer is gone or hangs: discards that transaction")
    return Fix(shell_command("raftlog", "transactions", "list", *cluster), "shows the open ones")


def _retention_fixes(facts: Facts, job: JobStatus) -> Iterator[Fix]:
    # The source of a mirror is in another cluster, unless this is the cluster of its runner.
    topics = {link.source for link in job.links if link.group is not None} | set(job.run.topics)
    captured = {
        topic
        for topic in topics & facts.captured.keys()
        if not has_retention(facts.captured[topic].configs)
    }
    age_ms = int(1000 * (job.lag_s or 0))
    yield from postpone(facts, captured)
    for topic in sorted(topics - captured):
        if (kept_ms := int(facts.topic_setting(topic, "retention.ms") or -1)) > 0:
            yield keep_longer(topic, kept_ms=kept_ms, age_ms=age_ms)
    sources = {link.source for link in job.links}
    for topic, kept_ms in job.run.retentions_ms:
        # A report has the names of variables in place of their values.
        if topic in sources and job.origin and "${" not in job.origin:
            yield keep_longer(topic, "-b", job.origin, kept_ms=kept_ms, age_ms=age_ms)


def _retirement(facts: Facts, job: JobStatus) -> Iterator[Fix]:
    effect = ": drops the slot" if properties_of(job.kind).has_slot else ""
    yield Fix(_jobs("remove", job.name), f"only if it will never run again{effect}")
    groups = [
        name for name, role in facts.groups.items() if role.job == job.name and role.kind == "sql"
    ]
    if groups:
        yield retire(groups)


def gap_fix(link: Link) -> Fix:
    clear = shell_command("raftlog", "topics", "delete", gaps_topic(link))
    whose = "all mirrors" if link.group is None else "this copy"
    return Fix(clear, f"if it may stay as it is: forgets the accepted losses of {whose}")


def _jobs(verb: str, *names: str) -> str:
    return shell_command("raftlog", "jobs", verb, names=names)
