"""PURE: turns a survey into the connected boxes of the map, and finds the first broken stage."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from os.path import commonprefix
from typing import Final

from raftlog.base.text.display import counted, duration_text
from raftlog.clients.admin.bookkeeping import is_read_by
from raftlog.clients.admin.lag_figures import lag_of
from raftlog.clients.admin.queries.groups import WITHOUT_MEMBERS
from raftlog.ops.doctor.findings import Finding, Level
from raftlog.pipelines.job_state.group_verdict import group_verdict
from raftlog.pipelines.job_state.kinds import properties_of
from raftlog.pipelines.job_state.links import label_of
from raftlog.pipelines.job_state.order import reached, step_rank
from raftlog.pipelines.job_state.owners import is_bookkeeping
from raftlog.pipelines.job_state.problems import CAUSES, Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, idle_since_ms

from .survey import Survey

FOLDED_MIN: Final = 3  # So many topics with the same writers and readers become one box.
UNCONNECTED_MIN: Final = 10  # The same for topics with neither, which may have nothing in common.
HIDDEN_KINDS: Final = ("internal", "throwaway", "retries")
SEVERITIES: Final = {Level.WARNING: 1, Level.PROBLEM: 2}


@dataclass(eq=False, repr=False)
class Box:
    """A `topic`, a `group` or a `job`, or a job's `source` or `target` outside the cluster."""

    type: str
    kind: str
    name: str  # A source or a target has the name of its job.
    label: str
    state: str = ""
    health: str = ""  # Only jobs and groups have one.
    age_s: float | None = None  # Since a topic's last record, or since a step has ended.
    waited_s: float | None = None  # The age of the next record of a group without consumers.
    lag: int | None = None
    lag_bound: str = ""  # The text before a lag that is not exact.
    rate: float | None = None
    refusal: str = ""  # The last request that an HTTP input has refused.
    topics: Sequence[str] = ()
    problems: list[Finding] = field(default_factory=list)
    inputs: list[Box] = field(default_factory=list)
    outputs: list[Box] = field(default_factory=list)

    @property
    def severity(self) -> int:
        return max((SEVERITIES[each.level] for each in self.problems), default=0)

    def feed(self, other: Box) -> None:
        self.outputs.append(other)
        other.inputs.append(self)


def boxes_of(
    survey: Survey,
    findings: Iterable[Finding] = (),
    *,
    unknown: Collection[str] = (),
    has_internal: bool = False,
) -> list[Box]:
    """Return all boxes. The doctor gives the `findings`, and the subjects that are `unknown`."""
    builder = _Builder(survey, findings)
    hidden = () if has_internal else HIDDEN_KINDS
    for job in survey.jobs:
        builder.add_job(job)
    for name, role in survey.groups.items():
        # A user may be allowed to list a group, but not to see what it reads.
        is_reader = role.reads or survey.summaries[name].state not in WITHOUT_MEMBERS
        if is_reader and role.job is None and role.kind not in hidden:
            builder.add_group(name, is_unknown=f"group {name}" in unknown)
    builder.add_topics(
        name
        for name, role in sorted(survey.topics.items())
        if role.kind not in hidden and (has_internal or not is_bookkeeping(name))
    )
    return list(builder.boxes.values())


def broken_steps(boxes: Iterable[Box]) -> list[Box]:
    """Return the boxes with problems: the worst first, and a cause before its effects."""

    def rank(box: Box) -> tuple[bool, bool, int]:
        before = reached([box], lambda each: each.inputs)
        return step_rank(
            box.state,
            is_problem=box.severity == SEVERITIES[Level.PROBLEM],
            broken_before=sum(bool(each.problems) for each in before),
        )

    return sorted((box for box in boxes if box.problems), key=rank)


def related(boxes: Sequence[Box], search: str) -> list[Box]:
    """Return the boxes that have the text in a name, and all before and after them."""
    found = [box for box in boxes if search.lower() in " ".join((box.label, *box.topics)).lower()]
    kept = reached(found, lambda box: box.inputs) | reached(found, lambda box: box.outputs)
    return [box for box in boxes if box in kept]


class _Builder:
    """Add the topics last, because their writers and readers decide how they fold."""

    def __init__(self, survey: Survey, findings: Iterable[Finding]) -> None:
        self.boxes: dict[str, Box] = {}
        self._survey = survey
        self._readers: dict[str, list[Box]] = defaultdict(list)
        self._writers: dict[str, list[Box]] = defaultdict(list)
        self._problems: dict[str, list[Finding]] = defaultdict(list)
        for finding in findings:
            for subject in set(_subjects_of(finding)):
                self._problems[subject].append(finding)

    def add_job(self, job: JobStatus) -> None:
        box = self._add("job", job.kind, job.name)
        box.state = job.state if job.reported_ms else "no report"
        box.lag = job.lag_records
        box.problems = self._survey.problems[job.name]
        box.health = job.health
        if job.state in ("ended", "paused"):
            box.age_s = self._age_s(idle_since_ms(job))
        kind = properties_of(job.kind)
        if kind.serves_requests:
            self._add_traffic(box, job)
        if job.run.cluster is not None:
            self._connect_to_cluster(box, job.run.cluster, job.run.topics)
            return
        if kind.origin:
            if not kind.serves_requests:
                box.rate = self._rate(f"topic {link.target}" for link in job.links)
            source = Box("source", kind.origin, job.name, job.origin or f"source of {job.name}")
            self.boxes.setdefault(f"source {source.label}", source).feed(box)
            return
        box.rate = self._rate(f"group {link.group}" for link in job.links if link.group)
        topics = {link.source for link in job.links}
        if destination := job.destination:
            target = self._add("target", destination.format, job.name)
            target.label = destination.table or job.target or label_of(destination)
            box.feed(target)
            # A sink that fails at its first start has no links.
            topics = topics or {
                name for name in self._survey.topics if is_read_by(name, destination.topics)
            }
        for topic in topics:
            self._readers[topic].append(box)

    def _add_traffic(self, box: Box, job: JobStatus) -> None:
        """Use the input's own rate, because its topics may have other writers."""
        box.lag = None
        for link in job.links:
            self._writers[link.target].append(box)
        if traffic := job.run.traffic:
            box.rate = traffic.records_per_s
            if last := traffic.last_refusal:
                age = duration_text(self._age_s(last.time_ms))
                box.refusal = f"{last.status} {last.reason}, {age} ago"

    def _connect_to_cluster(self, job: Box, cluster: str, topics: Iterable[str]) -> None:
        """Connect a job that is run here for another cluster, such as the mirror of an edge."""
        is_target = properties_of(job.kind).origin is not None
        other = self._add("target" if is_target else "source", "cluster", job.name)
        other.label = cluster
        if is_target:
            job.feed(other)
        else:
            other.feed(job)
        for topic in topics:
            self._readers[topic].append(job)

    def add_group(self, name: str, *, is_unknown: bool) -> None:
        role = self._survey.groups[name]
        summary = self._survey.summaries[name]
        box = self._add("group", role.kind, name)
        lag = lag_of(summary)
        box.lag, box.lag_bound = lag.records, lag.bound
        has_members = summary.state not in WITHOUT_MEMBERS
        # Without members, it may be a reset that moves the offsets.
        box.rate = self._rate([f"group {name}"]) if has_members else None
        for topic in role.reads:
            self._readers[topic].append(box)
        for topic in role.writes:
            self._writers[topic].append(box)
        box.age_s = self._survey.pauses_s.get(name)
        if name in self._survey.unread_ms:
            box.waited_s = self._age_s(self._survey.unread_ms[name])
        box.state, box.health, problem = group_verdict(
            role.kind,
            has_members=has_members,
            lag=lag.most if lag.records == 0 else lag.records,  # "At least 0" says nothing.
            partition_count=sum(self._survey.partition_counts.get(each, 0) for each in role.reads),
            still_s=self._survey.still_s.get(f"group {name}", 0),
            waited_s=box.waited_s,
            has_ended=name in self._survey.ended_groups or name in self._survey.pauses_s,
            is_unknown=is_unknown,
        )
        # The doctor's finding with the same code says more.
        if problem and all(each.code != problem.code for each in box.problems):
            box.problems.append(_group_finding(box, problem))

    def add_topics(self, names: Iterable[str]) -> None:
        alike = defaultdict(list)
        for name in names:
            role = self._survey.topics[name]
            owner = self.boxes.get(f"job {role.job}")
            writers = tuple(self._writers[name])
            if owner and not properties_of(role.kind).serves_requests:
                inputs = (each for each in writers if properties_of(each.kind).serves_requests)
                writers = (owner, *inputs)
            alike[role.kind, writers, tuple(self._readers[name])].append(name)
        for (kind, writers, readers), topics in alike.items():
            is_folded = len(topics) >= (FOLDED_MIN if writers or readers else UNCONNECTED_MIN)
            for part in [topics] if is_folded else [[each] for each in topics]:
                box = self._add_folded(kind, part)
                for writer in writers:
                    writer.feed(box)
                for reader in readers:
                    box.feed(reader)

    def _add_folded(self, kind: str, topics: list[str]) -> Box:
        subjects = [f"topic {name}" for name in topics]
        box = self._add("topic", kind, topics[0])
        box.topics = topics
        box.rate = self._rate(subjects)
        box.problems = list(dict.fromkeys(each for at in subjects for each in self._problems[at]))
        times_ms = self._survey.last_record_ms
        if known_ms := [times_ms[name] for name in topics if name in times_ms]:
            box.age_s = self._age_s(max(known_ms))
        if len(topics) > 1:
            prefix = commonprefix(topics)  # noqa: RUF071 - these are names, not paths
            box.label = f"{prefix}*" if prefix else f"{topics[0]}, {topics[1]}, …"
        return box

    def _add(self, type: str, kind: str, name: str) -> Box:
        subject = f"{type} {name}"
        self.boxes[subject] = Box(type, kind, name, name, problems=self._problems[subject])
        return self.boxes[subject]

    def _age_s(self, time_ms: int) -> float:
        return max(self._survey.now_ms - time_ms, 0) / 1000

    def _rate(self, subjects: Iterable[str]) -> float | None:
        rates = self._survey.rates
        known = [rates[each] for each in set(subjects) if each in rates]
        return sum(known) if known else None


def _group_finding(group: Box, problem: Problem) -> Finding:
    subject = f"group {group.name}"
    if problem.code is Cause.NO_COMMITS:
        text = f"{subject} stands still"
        waited = duration_text(int(problem.figures["waited_s"]))
        extent = f"Records have waited for its commit for {waited}."
    else:
        text = f"{subject} has {group.state}"
        records = counted(int(problem.figures["records"]), "record")
        extent = f"It is {group.lag_bound}{records} behind."
    entry = CAUSES[problem.code]
    return Finding(
        entry.level,
        text,
        f"{extent} {entry.meaning}",
        subjects=(subject,),
        code=problem.code.value,
        figures=problem.figures,
    )


def _subjects_of(finding: Finding) -> Iterator[str]:
    """Yield the groups of a finding, or else its topics. A topic with a warning still works."""
    if groups := [each for each in finding.subjects if each.startswith("group ")]:
        yield from groups
    elif finding.level is Level.PROBLEM:
        for each in finding.subjects:
            yield each if each.startswith("topic ") else f"topic {each.rpartition('-')[0]}"
