"""PURE: turns the problems of jobs into sentences. pipelines/job_state/verdict.py finds them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.ids import MIRROR_SOURCE_CONFIG, MIRROR_STOP_CONFIG
from raftlog.base.text.display import counted, duration_text, iso_time, printable, size_text
from raftlog.base.text.pasting import is_to_paste, tidied
from raftlog.base.text.shell import shell_command
from raftlog.clients.records.captured.erasure import NO_RETENTION, alter_command
from raftlog.pipelines.job_state.open_gaps import GAP
from raftlog.pipelines.job_state.owners import STORED_STOP
from raftlog.pipelines.job_state.problems import (
    CAUSES,
    UNSUPPORTED_TABLE,
    Cause,
    Form,
    Problem,
    explains_state,
    form_of,
)
from raftlog.pipelines.job_state.questions import is_only_change
from raftlog.pipelines.job_state.reports import (
    JobStatus,
    idle_since_ms,
    level_of,
    notes_of,
    with_variable_names,
)
from raftlog.pipelines.job_state.verdict import has_stopped

from ..facts import Facts
from ..findings import Finding, Fix, Level, some
from .erasure import erasure_findings
from .gap_fixes import gap_sentences
from .job_fixes import fixes_of, gap_fix
from .quota_fixes import throttle_behind
from .same_cause import Case, one_for_each_cause, with_consequences

START_AGAIN: Final = "Start its command again: it continues where it was."
SLOT_ADVICE: Final[Mapping[str, str]] = {
    "paused": "It is paused, and its runner is down or can't measure the slot.",
    "stopped": "It reads the slot again once you have resolved its stop.",
}
# What follows the name of a job: by the code of its problem, or else by its state.
HEADLINES: Final[Mapping[str, str]] = {
    Cause.CANNOT_START: "can't start",
    Cause.CLIENT_FILE: "can't use its client properties",
    Cause.WRONG_CLOCK: "may be dead",
    "dead": "is dead",
    "stopped": "has stopped at a possible loss",
    "stuck": "is stuck",
    "retrying": "is retrying after an error",
}
FAILURES: Final = frozenset(code.value for code in CAUSES if CAUSES[code].form is Form.FAILURE)


def is_urgent(finding: Finding) -> bool:
    """True for a problem, and for a job that retries. That is a warning, but the data stops."""
    return finding.level is Level.PROBLEM or finding.code in FAILURES


def check_jobs(facts: Facts) -> Iterator[Finding]:
    """Report jobs that do not deliver, differ from their sources, or will soon lose records."""
    cases = (each for job in facts.jobs or () for each in _cases(facts, job, is_short=False))
    findings = one_for_each_cause(cases)
    yield from sorted(findings, key=lambda each: each.code == Cause.INHERITED)
    for job in facts.jobs or ():
        if job.kind == "capture":
            yield from _expiring_rows(facts, job)
    yield from erasure_findings(facts)
    yield from _gaps_without_job(facts)
    yield from _stopped_mirror_topics(facts)


def job_findings(facts: Facts, job: JobStatus, *, is_short: bool = False) -> Iterator[Finding]:
    """Yield the findings of one job. A short one has all details in its `meaning`."""
    return one_for_each_cause(_cases(facts, job, is_short=is_short))


def _cases(facts: Facts, job: JobStatus, *, is_short: bool) -> Iterator[Case]:
    for problem, consequences in with_consequences(job).items():
        waits = [each.detail for each in consequences if each.code is Cause.STANDS_STILL]
        sentences = list(_sentences(job, problem, is_short))
        if throttle := throttle_behind(job, problem):
            sentences.append(f"At present, {throttle.reason}.")
        sentences += (f"Meanwhile, {each}." for each in waits[:1])
        text, *lines = (tidied(printable(with_variable_names(job, each))) for each in sentences)
        levels = {level_of(job, each) for each in (problem, *consequences)}
        finding = Finding(
            Level.PROBLEM if Level.PROBLEM in levels else Level.WARNING,
            text,
            _paragraph(lines, is_short),
            tuple(fixes_of(facts, job, problem)),
            (f"job {job.name}",),
            code=problem.code.value,
            figures=problem.figures,
            since_ms=problem.since_ms,
        )
        yield Case(job, problem, finding)


def _paragraph(sentences: list[str], is_short: bool) -> str:
    """Join sentences. Nothing may follow a statement on its line."""
    text = ""
    for sentence in sentences:
        if text:
            text += "\n" if is_short or is_to_paste(text.rpartition("\n")[2]) else " "
        text += sentence
    return text


def _sentences(job: JobStatus, problem: Problem, is_short: bool) -> tuple[str, ...]:
    """Return the headline, and then the lines that explain it."""
    name = f"job {job.name}"
    entry = CAUSES[problem.code]
    if explains_state(problem):
        return _state_sentences(job, problem, is_short)
    if GAP in problem.figures:
        return tuple(gap_sentences(job, problem))
    if entry.form is Form.FAILURE:
        return f"{name} can't write {problem.subject}", _reason(problem), _meaning(problem)
    if problem.code is Cause.BAD_RECORDS:
        count = problem.figures.get("records")
        records = counted(count, "open bad record") if isinstance(count, int) else "bad records"
        return f"{name} has {records} for {problem.subject}", _reason(problem), entry.meaning
    if form_of(problem) is Form.DIFFERENCE:
        return f"{name}: {problem.subject} differs from its source", _reason(problem)

    size_bytes = job.retained_wal_bytes
    size = "an unknown amount" if size_bytes is None else size_text(size_bytes)
    match problem.code:
        case Cause.RETENTION_NEAR:
            left = duration_text(job.retention_left_s or 0)
            return f"retention may overtake {name} in {left}", entry.meaning
        case Cause.RETENTION_REACHED:
            return f"retention may overtake {name} now", entry.meaning
        case Cause.SLOT_UNREAD:
            retained = f"Its slot retained {size} of WAL at {iso_time(job.reported_ms)}."
            return (
                f"{name} does not read its replication slot",
                retained,
                entry.meaning,
                SLOT_ADVICE.get(job.state, START_AGAIN),
            )
        case Cause.SLOT_LARGE:
            return f"the slot of {name} retains {size} of WAL", problem.detail or entry.meaning
        case Cause.REQUESTS_REFUSED:
            topic = problem.subject and f" for {problem.subject}"
            return f"{name} refuses all requests{topic}", _reason(problem), entry.meaning
        case Cause.FALLS_BEHIND:
            return f"{name} falls behind", _reason(problem), entry.meaning
        case Cause.TERMINATED:
            return f"{name} does not run", _reason(problem), entry.meaning, START_AGAIN
        case Cause.STANDS_STILL:
            return f"{name} stands still", _reason(problem), entry.meaning
    if is_short:
        return f"{name} needs attention", problem.detail
    if "\n" in problem.detail:
        return _cause_and_advice(name, problem.detail)
    return f"{name}: {problem.detail}", entry.meaning


def _cause_and_advice(name: str, detail: str) -> tuple[str, str]:
    """Split a detail that ends with statements to paste, because a headline has one line."""
    first_line = detail.partition("\n")[0]
    cause = first_line.rpartition(": ")[0]
    if not cause:
        return f"{name} needs attention", detail
    return f"{name}: {cause}", "To fix it, " + detail.removeprefix(f"{cause}: ")


def _state_sentences(job: JobStatus, problem: Problem, is_short: bool) -> tuple[str, ...]:
    text = f"job {job.name} {HEADLINES.get(problem.code) or HEADLINES.get(job.state, 'fails')}"
    meaning = _meaning(problem)
    if job.state == "stopped" and is_only_change(job.problems):
        text = f"job {job.name} waits until you accept a change"
        meaning = "Nothing is lost."
    if problem.code is Cause.STUCK and job.destination and job.destination.format == "postgres":
        meaning += " It probably waits for PostgreSQL, which has not answered its statement."
    if job.state == "retrying" and UNSUPPORTED_TABLE not in problem.figures:
        meaning += " It continues by itself when the cause is gone."
    elif job.state == "dead" and job.run.file is None:
        meaning += f" {START_AGAIN}"
    if is_short and job.last_error and problem.code not in (Cause.DEAD, Cause.WRONG_CLOCK):
        return text, f"{job.last_error.rstrip('.')}.", meaning
    meaning += f" It last reported from {job.host} at {iso_time(job.reported_ms)}."
    if job.last_error and "\n" in job.last_error:
        meaning += f" Its last error: {job.last_error}"
    elif job.last_error:
        meaning += f' Its last error was "{job.last_error}".'
    return text, meaning


def _meaning(problem: Problem) -> str:
    if UNSUPPORTED_TABLE in problem.figures:
        return "Another engine has changed the table. No retry or restart helps."
    return CAUSES[problem.code].meaning


def _reason(problem: Problem) -> str:
    return f"The reason: {problem.detail}."


def unknown_jobs(facts: Facts) -> list[str]:
    jobs = (*(facts.jobs or ()), *facts.unreported_jobs)
    return [job.name for job in jobs if job.health == "unknown"]


def unknown_job_notes(facts: Facts) -> Iterator[str]:
    """Name the jobs without evidence, so that a diagnosis without findings does not hide them."""
    if names := unknown_jobs(facts):
        yield (
            f"the health of {counted(len(names), 'job')} is unknown, because nothing shows that "
            f"the data arrives: {', '.join(names)}"
        )


def job_notes(facts: Facts) -> Iterator[str]:
    """Yield what a job without a problem can have to say, and what waits for an idle one."""
    for job in facts.jobs or ():
        yield from (printable(f"job {job.name}: {note}") for note in notes_of(job))
        if job.state == "paused":
            yield f"job {job.name} was paused at {iso_time(idle_since_ms(job))}"
        elif job.health == "idle" and job.lag_records:
            behind = counted(job.lag_records, "record")
            yield f"job {job.name} ended at {iso_time(idle_since_ms(job))}, and is {behind} behind"


def _stopped_mirror_topics(facts: Facts) -> Iterator[Finding]:
    """Report the stops that no job reports, such as those of a mirror without the right to."""
    reported = {
        link.target for job in facts.jobs or () for link in job.links if has_stopped(job, link)
    }
    for topic in sorted(facts.topic_settings or ()):
        stop = facts.topic_setting(topic, MIRROR_STOP_CONFIG)
        if not stop or not facts.topic_setting(topic, MIRROR_SOURCE_CONFIG) or topic in reported:
            continue
        found = STORED_STOP.fullmatch(stop)
        yield Finding(
            Level.PROBLEM,
            f"the mirror of topic {topic} has stopped at a possible loss",
            printable(f"It gets no new records. The reason: {found[3] if found else stop}."),
            (Fix("raftlog docs mirror-reference", "says how to continue a stopped topic"),),
            (f"topic {topic}",),
            code=Cause.POSSIBLE_LOSS.value,
        )


def _gaps_without_job(facts: Facts) -> Iterator[Finding]:
    reported = {link for job in facts.jobs or () for link in job.links}
    for gap in facts.gaps:
        link = gap.link
        if link not in reported:
            subject = f"topic {link.target}" if link.group is None else f"group {link.group}"
            yield Finding(
                Level.PROBLEM,
                printable(f"{subject}: {link.target} differs from its source"),
                printable(_reason(gap.as_problem())),
                (gap_fix(link),),
                (subject,),
                code=Cause.LOSS_ACCEPTED.value,
                since_ms=gap.accepted_ms,
            )


def _expiring_rows(facts: Facts, capture: JobStatus) -> Iterator[Finding]:
    tables = {
        link.target: link.source
        for link in capture.links
        if "compact" in (facts.topic_setting(link.target, "cleanup.policy") or "")
        and not keeps_every_key(partial(facts.topic_setting, link.target))
    }
    if not tables:
        return
    topics = sorted(tables)
    snapshot = shell_command("raftlog", "jobs", "snapshot", names=[capture.name, *tables.values()])
    yield Finding(
        Level.WARNING,
        f"retention deletes current rows of job {capture.name} from {some(topics, 'topic')}",
        "New copies and queries will lack the rows that have not changed for long.",
        (
            Fix(alter_command(topics, NO_RETENTION), "keeps them; erasure still works"),
            Fix(snapshot, "only if rows are gone already: reads the tables again"),
        ),
        (f"job {capture.name}",),
    )
