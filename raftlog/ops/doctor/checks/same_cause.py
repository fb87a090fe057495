"""PURE: finds the problems of jobs that have one cause, so that it gets one finding."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from raftlog.base.grouping import grouped
from raftlog.pipelines.job_state.kinds import properties_of
from raftlog.pipelines.job_state.problems import (
    CAUSES,
    Cause,
    Form,
    Problem,
    explains_state,
    form_of,
)
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.verdict import has_stopped

from ..findings import Finding, Level, listed


class Case(NamedTuple):
    """The finding for one problem of one job."""

    job: JobStatus
    problem: Problem
    finding: Finding


def with_consequences(job: JobStatus) -> dict[Problem, list[Problem]]:
    """Return the problems that need a finding, each with those that only follow from it."""
    of_state = [each for each in job.problems if explains_state(each)]
    others = [each for each in job.problems if not explains_state(each)]
    # The last error sums up all reasons for the state.
    causes: dict[Problem, list[Problem]] = {each: [] for each in (*of_state[:1], *others)}
    for problem in others:
        cause = next((each for each in job.problems if _follows_from(problem, each)), None)
        if cause is not None and problem in causes:
            del causes[problem]
            causes[cause if cause in causes else of_state[0]].append(problem)
    return causes


def _follows_from(problem: Problem, cause: Problem) -> bool:
    if problem.code is Cause.STANDS_STILL and CAUSES[cause.code].form is Form.FAILURE:
        return not cause.subject or cause.figures.get("topic") == problem.subject
    if problem.code is Cause.STANDS_STILL and cause.code is Cause.STUCK:
        return True
    # A table of a pattern differs because it has stopped, and then repeats the reason for that.
    is_stop = cause.code is Cause.POSSIBLE_LOSS and bool(cause.subject and cause.detail)
    return problem.code is Cause.DIFFERS and is_stop and problem.detail.endswith(cause.detail)


def one_for_each_cause(cases: Iterable[Case]) -> Iterator[Finding]:
    """Join the findings of all tables and jobs that one cause has hit."""
    cases = list(cases)
    origins = _origins(cases)
    own = [number for number in range(len(cases)) if number not in origins]
    by_cause = grouped((_cause_of(cases[number]) or number, number) for number in own)
    # A later job recovers with the earlier one, so it needs no fixes of its own.
    followers = grouped((origin, _without_fixes(cases[each])) for each, origin in origins.items())
    for numbers in by_cause.values():
        later = (case for number in numbers for case in followers.get(number, ()))
        yield _joined([*(cases[number] for number in numbers), *later])


def _without_fixes(case: Case) -> Case:
    return case._replace(finding=replace(case.finding, fixes=()))


def _origins(cases: Sequence[Case]) -> dict[int, int]:
    """Map the index of each case that an earlier job has caused to that of the first cause."""
    by_topic = grouped(
        (topic, number) for number, case in enumerate(cases) for topic in _spoiled_topics(case)
    )
    previous = {}
    for number, case in enumerate(cases):
        sources = (link.source for link in case.job.links if link.target == case.problem.subject)
        # The subject of a sink that lacks a whole table is that table.
        candidates = (
            each for name in (*sources, case.problem.subject) for each in by_topic.get(name, ())
        )
        found = next((each for each in candidates if _inherits(case, cases[each])), None)
        if found is not None:
            previous[number] = found

    origins = {}
    for number in previous:
        chain = [number]
        while chain[-1] in previous and previous[chain[-1]] not in chain:
            chain.append(previous[chain[-1]])
        if chain[-1] not in previous:  # Jobs in a circle have no first cause.
            origins[number] = chain[-1]
    return origins


def _spoiled_topics(case: Case) -> Iterator[str]:
    """Yield the topics that a problem makes wrong, or the table that has none because of it."""
    job, problem, _ = case
    if problem.code is Cause.NOT_CAPTURED:
        yield problem.subject
    if properties_of(job.kind).writes_tables:
        return
    for link in job.links:
        is_named = problem.subject in (link.source, link.target)
        if problem.code is Cause.POSSIBLE_LOSS:
            is_wrong = has_stopped(job, link) and (is_named or job.kind != "mirror")
        else:
            is_wrong = is_named and form_of(problem) is Form.DIFFERENCE
        if is_wrong:
            yield link.target


def _inherits(case: Case, earlier: Case) -> bool:
    if case.job.name == earlier.job.name:
        return False
    # A query reads the capture's reason in the definition of the topic, and repeats it.
    reason = earlier.problem.detail
    is_repeated = bool(reason) and case.problem.detail.endswith(reason)
    return case.problem.code is Cause.INHERITED or (
        case.problem.code is Cause.DIFFERS and is_repeated
    )


def _cause_of(case: Case) -> Hashable | None:
    problem = case.problem
    # One producer has changed the records of this topic.
    if problem.code in (Cause.FIELD_MISSING, Cause.TIME_IN_SECONDS):
        return problem.code, problem.subject
    # Only the text of another system tells that it is the same system, with the same complaint.
    is_of_server = "system" in problem.figures and problem.code in (
        Cause.UNREACHABLE,
        Cause.LOGIN_REFUSED,
    )
    if CAUSES[problem.code].form is Form.FAILURE and (is_of_server or problem.subject):
        owner = None if is_of_server else case.job.name
        return problem.code, owner, problem.detail.replace(problem.subject, "")
    return None


def _joined(cases: Sequence[Case]) -> Finding:
    first, *others = cases
    if not others:
        return first.finding
    findings = [each.finding for each in cases]
    subjects = tuple(dict.fromkeys(name for each in findings for name in each.subjects))
    text = first.finding.text
    if len(subjects) > 1:
        text += f"; the same cause affects {listed(subjects[1:])}"
    meaning = first.finding.meaning
    if further := dict.fromkeys(filter(None, map(_what_is_hit, others))):
        meaning += f" It also affects {listed(further)}."
    fixes = {fix.command: fix for each in findings for fix in each.fixes}
    is_problem = any(each.level is Level.PROBLEM for each in findings)
    return replace(
        first.finding,
        level=Level.PROBLEM if is_problem else Level.WARNING,
        text=text,
        meaning=meaning,
        fixes=tuple(fixes.values()),
        subjects=subjects,
    )


def _what_is_hit(case: Case) -> str:
    field = case.problem.figures.get("field")
    return f"the field {field} in job {case.job.name}" if field else case.problem.subject
