"""Asks the cluster for all that the map shows, with the rights of one user."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.group_lag import summaries_with_lag
from raftlog.clients.admin.group_results import GroupSummary
from raftlog.clients.admin.holdups import Holdup, Presence
from raftlog.clients.admin.queries.groups import SHARE, WITHOUT_MEMBERS, Commit
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets
from raftlog.clients.admin.queries.partitions import partitions_in
from raftlog.clients.connection.brokers import Brokers
from raftlog.ops.doctor.findings import Finding
from raftlog.ops.doctor.job_description import permitted_jobs, problems_of
from raftlog.pipelines.job_state.owners import Pipeline, Role, is_bookkeeping
from raftlog.pipelines.job_state.reports import JobStatus

from ..cluster import PAUSE_FACTOR, Cluster
from ..rates import GAP_S, growth
from .idle_groups import NextTimes, oldest_unread_ms, planned_pauses_s
from .last_records import Times, last_record_times

FRESH_S: Final = 2.0
SAMPLES_MAX: Final = 10  # A rate spans several surveys, because readers commit in bursts.

# The offsets of each subject. Subjects are named as in findings: `topic orders`, `group billing`.
type Offsets = dict[str, dict[TopicPartition, int]]
type Samples = deque[tuple[float, Offsets]]
# When a group was first seen to lag at an offset.
type Waits = dict[tuple[str, TopicPartition, int], float]


class Survey(NamedTuple):
    topics: dict[str, Role]
    groups: dict[str, Role]
    jobs: list[JobStatus]
    problems: dict[str, list[Finding]]  # By job.
    summaries: dict[str, GroupSummary]
    partition_counts: dict[str, int]
    rates: dict[str, float]  # Offsets a second, for each subject that was measured twice.
    still_s: dict[str, float]  # How long each group, as a subject, has lagged at one offset.
    last_record_ms: dict[str, int]  # By topic. One that has a rate is left out.
    now_ms: int
    ended_groups: Collection[str] = ()  # Their ordered workers have all left on purpose.
    pauses_s: Mapping[str, float] = {}  # Since the workers of a queue have ended on purpose.
    unread_ms: Mapping[str, int] = {}  # The oldest next record of a group without consumers.


async def survey_of(cluster: Cluster) -> Survey:
    """Raises ClientError."""
    samples: Samples = cluster.kept("map", lambda: deque(maxlen=SAMPLES_MAX))
    waits: Waits = cluster.kept("waits", dict)
    times: Times = cluster.kept("last records", dict)
    next_times: NextTimes = cluster.kept("next records", dict)
    return await cluster.known("map", survey, samples, waits, times, next_times, fresh_s=FRESH_S)


def survey(
    brokers: Brokers,
    samples: Samples,
    waits: Waits,
    times: Times | None = None,
    next_times: NextTimes | None = None,
) -> Survey:
    """Look at the cluster, and add a sample. Raises ClientError."""
    started_s = time.monotonic()
    pipeline = Pipeline(brokers)
    jobs = permitted_jobs(pipeline)
    readers = [
        pipeline.listed[name]
        for name, role in pipeline.groups.items()
        if role.reads and not role.job
    ]
    summaries = {each.name: each for each in summaries_with_lag(brokers, readers)}
    offsets = _offsets(pipeline, summaries)
    rates = rates_of(samples, offsets, started_s=started_s, now_s=time.monotonic())
    quiet_ends = {
        key: end
        for name in pipeline.metadata
        if not is_bookkeeping(name) and not rates.get(f"topic {name}")
        for key, end in offsets.get(f"topic {name}", {}).items()
    }
    idle = [
        name for name, each in summaries.items() if each.lag_max and each.state in WITHOUT_MEMBERS
    ]
    return Survey(
        pipeline.topics,
        pipeline.groups,
        jobs,
        {job.name: problems_of(pipeline, job) for job in jobs},
        pipeline.listed | summaries,
        {name: len(topic.partitions) for name, topic in pipeline.metadata.items()},
        rates,
        still_groups(waits, offsets, now_s=time.monotonic()),
        last_record_times(brokers, {} if times is None else times, quiet_ends),
        int(time.time() * 1000),
        {name for name, commits in pipeline.commits.items() if _have_left(commits.values())},
        planned_pauses_s(pipeline, idle),
        oldest_unread_ms(pipeline, idle, {} if next_times is None else next_times),
    )


def _have_left(commits: Iterable[Commit]) -> bool:
    """True if ordered workers have left each partition on purpose, and without a failed record."""
    states = [Holdup.parse(each.metadata) for each in commits]
    return {each and (each.presence, each.problem) for each in states} == {(Presence.LEFT, "")}


def _offsets(pipeline: Pipeline, summaries: dict[str, GroupSummary]) -> Offsets:
    leaders = {key: each.leader_id for key, each in partitions_in(pipeline.metadata.values())}
    offsets: Offsets = defaultdict(dict)
    for key, end in known_offsets(pipeline.brokers, list(leaders), LATEST, leaders=leaders).items():
        offsets[f"topic {key.topic}"][key] = end
    for name, commits in pipeline.commits.items():
        offsets[f"group {name}"] = {key: commit.offset for key, commit in commits.items()}
    for name, group in summaries.items():
        role = pipeline.groups[name]
        if role.kind == "queue" and group.type == SHARE and group.lag is not None:
            # A queue finishes its jobs in any order, so only their number tells its progress.
            written = sum(sum(offsets[f"topic {topic}"].values()) for topic in role.reads)
            offsets[f"group {name}"] = {TopicPartition(name, 0): written - group.lag}
    return offsets


def still_groups(waits: Waits, offsets: Offsets, *, now_s: float) -> dict[str, float]:
    """Update `waits`, and return the longest time that each group has lagged at one offset."""
    current = {
        (subject, key, offset): waits.get((subject, key, offset), now_s)
        for subject, positions in offsets.items()
        for key, offset in positions.items()
        # The last offset may be a transaction's marker.
        if offset + 1 < offsets.get(f"topic {key.topic}", {}).get(key, 0)
    }
    waits.clear()
    waits.update(current)
    # The longest wait of a group comes last, and replaces its others.
    return dict(sorted((name, now_s - since_s) for (name, _, _), since_s in current.items()))


def rates_of(
    samples: Samples, offsets: Offsets, *, started_s: float, now_s: float
) -> dict[str, float]:
    """Add a sample, and return each subject's growth since its oldest recent sample."""
    # The cache asks a large or distant cluster less often.
    recent_s = GAP_S + 2 * PAUSE_FACTOR * (now_s - started_s)
    oldest = {
        subject: (time_s, before)
        for time_s, sample in reversed(list(samples))
        if 0 < now_s - time_s < recent_s
        for subject, before in sample.items()
    }
    samples.append((now_s, offsets))
    return {
        subject: growth(before, offsets[subject]) / (now_s - time_s)
        for subject, (time_s, before) in oldest.items()
        if offsets.get(subject)
    }
