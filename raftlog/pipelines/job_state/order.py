"""PURE: the order in which the broken stages of a pipeline are named."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftlog.base.grouping import grouped

from .kinds import properties_of
from .reports import WORKING_STATES, JobStatus


def reached[T](starts: Iterable[T], step: Callable[[T], Iterable[T]]) -> set[T]:
    """Return the starts, and all that any number of steps lead to."""
    found = new = set(starts)
    while new := {each for start in new for each in step(start)} - found:
        found = found | new
    return found


def step_rank(state: str, *, is_problem: bool, broken_before: int) -> tuple[bool, bool, int]:
    """Return the sort key of a broken stage: the worst first, and a cause before its effects."""
    # A retry is only a warning, but the data stops there.
    is_severe = is_problem or state == "retrying"
    # A step that still runs does not explain why a later one has stopped.
    return not is_severe, state in WORKING_STATES, broken_before


def broken_first(jobs: Sequence[JobStatus]) -> list[JobStatus]:
    """Return the jobs with problems by their rank, and then the others."""
    writers = grouped(
        (link.target, job.name)
        for job in jobs
        if properties_of(job.kind).writes_topics
        for link in job.links
    )
    inputs = {
        job.name: {name for topic in source_topics(job) for name in writers.get(topic, ())}
        for job in jobs
    }
    broken = {job.name: job for job in jobs if job.problems}

    def rank(job: JobStatus) -> tuple[bool, bool, int]:
        before = reached([job.name], lambda name: inputs[name]) & broken.keys()
        return step_rank(job.state, is_problem=job.health == "problem", broken_before=len(before))

    return sorted(broken.values(), key=rank) + [job for job in jobs if not job.problems]


def source_topics(job: JobStatus) -> set[str]:
    """Return the topics that a job reads in the cluster that has this report."""
    return {link.source for link in job.links if link.group is not None} | set(job.run.topics)
