"""Says what each topic and group is, which job owns it, and what it reads and writes.

All of it comes from ordinary requests, so it has only what the user may see. The topics and groups
of work without a report have a kind, but no job.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple

from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.base.errors import RaftlogError
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    CAPTURE_TOPIC_PREFIX,
    GAPS_TOPIC_PREFIX,
    JOB_TOPIC_PREFIX,
    MIRROR_ORIGIN_CONFIG,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    SINK_MARK,
    SQL_ERRORS_SUFFIX,
    SQL_GROUP_PREFIX,
    SQL_MARK,
    TopicPartition,
    is_throwaway,
)
from raftlog.base.protocol.acls import Operation
from raftlog.base.state_topics import state_of
from raftlog.clients.admin.group_results import GroupSummary
from raftlog.clients.admin.holdups import Holdup
from raftlog.clients.admin.job_groups import job_kind
from raftlog.clients.admin.queries.cluster import is_raftlog
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.groups import (
    SHARE,
    Commit,
    commits_by_group,
    is_copy,
    list_groups,
)
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.admin.queries.shares import share_offsets
from raftlog.clients.admin.retry_topics import retry_prefix
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Unreachable
from raftlog.clients.records.captured.definition_reader import DefinitionReader
from raftlog.clients.records.captured.definitions import places_of
from raftlog.clients.records.captured.erasure import CONFIGS, CapturedTopic
from raftlog.clients.records.dead_letters.names import POSITION_GROUP_SUFFIX
from raftlog.clients.records.identity import Origin

from .gaps import Gap, read_gaps
from .kinds import properties_of
from .links import Link
from .positions import is_same_topic
from .problems import Cause
from .reports import LIVE_STATES, JobStatus, without_details
from .same_work import series_of, superseded_names
from .status import read_statuses

# A `copy` is a group whose offsets a mirror has committed.
type GroupKind = Literal["consumer", "throwaway", "queue", "sink", "sql", "copy", "internal"]

NAMED_BY_JOB: Final = (JOB_TOPIC_PREFIX, CAPTURE_TOPIC_PREFIX)
# Readers that forward deletes store this with their committed offsets.
# See pipelines/jobs/query/position.py and pipelines/jobs/sink/progress.py.
CAUGHT_UP: Final = re.compile(r'"caught_up_ms":([1-9]\d{0,18})')
# The reason, the partition and the problem of a mirror topic's stop. See
# pipelines/jobs/mirror/losses.py.
STORED_STOP: Final = re.compile(
    r"1 (deleted|tombstones|diverged|restored) (\d{1,9}) (.*)", re.DOTALL
)


class Role(NamedTuple):
    """What a topic or a group is.

    A group has a `GroupKind`. A topic has the kind of job that writes it (see kinds.py), or is
    `errors`, `dead-letters`, `retries`, `internal` or `plain`. What a topic `reads` are the tables,
    topics or queues that its records come from.
    """

    kind: str
    job: str | None = None
    reads: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()


def group_kind(name: str, group_type: str | None, commits: Iterable[Commit]) -> GroupKind:
    """Return what a group's name, type and commits say about it."""
    if group_type == SHARE:
        return "internal" if name.endswith(POSITION_GROUP_SUFFIX) else "queue"
    if name.startswith(JOB_TOPIC_PREFIX):
        return "internal"
    commits = list(commits)
    if kind := job_kind(commits):
        return kind
    if is_throwaway(name):
        return "throwaway"
    return "copy" if commits and all(commit.has_mirror_mark for commit in commits) else "consumer"


def _role_by_name(topic: str) -> Role:
    if topic.startswith(NAMED_BY_JOB):
        return Role("internal", topic.partition(".")[2])
    return Role("internal" if state_of(topic) else "plain")


def is_bookkeeping(topic: str) -> bool:
    """True for raftlog's state, and for the names that Kafka reserves for internal topics."""
    return topic.startswith("__") or state_of(topic) is not None


def has_ordered_workers(commits: Iterable[Commit]) -> bool:
    """True for the commits of `work(..., ordered=True)`, whose group has dead letters."""
    return any(Holdup.parse(commit.metadata) for commit in commits)


class Pipeline:
    """One look at a cluster. `topics` and `groups` have the roles, and the rest is their evidence.

    Each part is requested at its first use, for all names together, and may raise ClientError.
    """

    def __init__(self, brokers: Brokers, metadata: Any = None) -> None:
        """`metadata` is the response for all topics, if the caller has it."""
        metadata = metadata or brokers.retry(brokers.metadata)
        self.brokers = brokers
        self.metadata = {each.name: each for each in metadata.topics}
        self.unreadable_gaps: dict[str, str] = {}  # The error of each topic that `gaps` lacks.
        self.definitions_problem: str | None = None  # Why `captured` has left out a topic.
        self._definitions = DefinitionReader(brokers)

    def captured(self, topics: Iterable[str]) -> dict[str, CapturedTopic]:
        """Return those of these topics that have a definition which the user can read."""
        definitions = {}
        for topic in topics:
            if not any(place in self.metadata for place, _ in places_of(topic)):
                continue
            try:
                if definition := self._definitions.of(topic, age_s_max=math.inf):
                    definitions[topic] = definition
            except ClientError as error:
                self.definitions_problem = str(error)
                if isinstance(error, Unreachable):  # Each further topic would wait as long.
                    break
        configs = visible_configs(self.brokers, TOPIC, definitions, CONFIGS)
        return {topic: CapturedTopic(each, configs[topic]) for topic, each in definitions.items()}

    @cached_property
    def topics(self) -> dict[str, Role]:
        roles = {name: _role_by_name(name) for name in self.metadata}
        for topic, role in self._writers():
            if (known := roles.get(topic)) is not None:
                if properties_of(role.kind).serves_requests and known.kind != "plain":
                    continue  # An input is one producer among others, so any owner goes first.
                reads = tuple(dict.fromkeys((*known.reads, *role.reads)))
                roles[topic] = role._replace(reads=reads)
        return roles

    @cached_property
    def groups(self) -> dict[str, Role]:
        roles = {name: self._role_by_commits(group) for name, group in self.listed.items()}
        roles |= self._queues([name for name, role in roles.items() if role.kind == "queue"])
        ordered = [name for name, at in self.commits.items() if has_ordered_workers(at.values())]
        for name, configs in visible_configs(self.brokers, "group", ordered, [TOPIC_NAME]).items():
            roles[name] = roles[name]._replace(writes=self._visible(configs.get(TOPIC_NAME, "")))
        for job in self.reports:
            for link in job.links:
                # A sink may be given a group of another program, which it then leaves alone.
                if link.group in roles and (role := roles[link.group]).kind == job.kind:
                    table = (link.target,) if properties_of(job.kind).writes_tables else ()
                    roles[link.group] = role._replace(job=job.name, writes=role.writes + table)
        return roles | dict(_earlier_exports(roles))

    @cached_property
    def stored_reports(self) -> list[JobStatus]:
        """The last report in each topic of a job, sorted by name."""
        names = [each.removeprefix(JOB_TOPIC_PREFIX) for each in self._named(JOB_TOPIC_PREFIX)]
        return read_statuses(self.brokers, names)

    @cached_property
    def reports(self) -> list[JobStatus]:
        """The reports that still mean something, as the user may see them."""
        superseded = superseded_names(self.stored_reports)
        return [
            self._as_shown(job)
            for job in self.stored_reports
            if job.name not in superseded and not self._is_obsolete(job)
        ]

    def _as_shown(self, job: JobStatus) -> JobStatus:
        if job.kind == "capture" and not job.links and job.run.cluster is None:
            return replace(job, links=tuple(self._captured_by(job.name)))
        if hidden := lacking_rights(self.brokers, job.run.topics, [Operation.READ]):
            topics = tuple(each for each in job.run.topics if each not in hidden)
            return replace(without_details(job), run=replace(job.run, topics=topics))
        return job

    def _is_obsolete(self, job: JobStatus) -> bool:
        """Nobody has declared an unnamed command, so nobody should have to remove its report."""
        if not job.run.is_unnamed:
            return False
        kind = properties_of(job.kind)
        if (
            kind.can_be_promoted
            and job.links
            and all(self._is_promoted(each.target) for each in job.links)
        ):
            return True
        has_died_of_deletion = any(each.code is Cause.TOPIC_MISSING for each in job.problems)
        if job.state in LIVE_STATES or not job.links or has_died_of_deletion:
            return False
        if kind.writes_topics and not self.topic_links(job):
            return True
        if kind.can_be_promoted:
            return self._has_lost_targets(job)
        return any(self._has_lost_source(job, link) for link in job.links if link.group)

    def _has_lost_targets(self, mirror: JobStatus) -> bool:
        """True if its targets are ordinary topics now. A recreated topic hides its promotion."""
        if mirror.run.shares_target or mirror.state == "stopped":
            return False
        configs = (self.mirror_configs.get(link.target) for link in self.topic_links(mirror))
        are_ordinary = all(each and MIRROR_SOURCE_CONFIG not in each for each in configs)
        return are_ordinary and is_raftlog(self.brokers)  # Other clusters have no mirror topics.

    def _has_lost_source(self, job: JobStatus, link: Link) -> bool:
        topic = self.metadata.get(link.source)
        if topic is None:
            return True
        # A command that has stopped may have found the new topic, and waits for a decision.
        return job.state != "stopped" and not is_same_topic(link.source_id, str(topic.topic_id))

    @cached_property
    def gaps(self) -> list[Gap]:
        """The accepted losses, except those of topics that are deleted or hidden."""
        gaps = []
        for topic in self._named(GAPS_TOPIC_PREFIX):
            try:
                gaps += read_gaps(self.brokers, topic)
            except (ClientError, RaftlogError) as error:
                self.unreadable_gaps[topic] = str(error)
        return [gap for gap in gaps if not gap.is_of_topic or gap.link.target in self.metadata]

    @cached_property
    def listed(self) -> dict[str, GroupSummary]:
        return {group.name: group for group in list_groups(self.brokers)}

    @cached_property
    def commits(self) -> dict[str, dict[TopicPartition, Commit]]:
        """The commits of the groups that the user may describe, except share groups."""
        groups = (group for group in self.listed.values() if group.type != SHARE)
        return commits_by_group(self.brokers, {each.name: each.coordinator for each in groups})

    @cached_property
    def mirror_configs(self) -> dict[str, dict[str, str]]:
        """Each topic has a cleanup policy, so its configs are empty only if they are hidden."""
        names = (MIRROR_SOURCE_CONFIG, MIRROR_STOP_CONFIG, MIRROR_ORIGIN_CONFIG, "cleanup.policy")
        return visible_configs(self.brokers, TOPIC, self.metadata, names)

    def mirror_config(self, topic: str, name: str) -> str:
        return self.mirror_configs.get(topic, {}).get(name, "")

    def _named(self, prefix: str) -> list[str]:
        return sorted(name for name in self.metadata if name.startswith(prefix))

    def _visible(self, *topics: str) -> tuple[str, ...]:
        return tuple(name for name in topics if name in self.metadata)

    def _role_by_commits(self, group: GroupSummary) -> Role:
        commits = self.commits.get(group.name, {})
        kind = group_kind(group.name, group.type, commits.values())
        if (
            kind == "consumer"
            and commits
            and all(
                is_copy(commit, group) and self.mirror_config(key.topic, MIRROR_SOURCE_CONFIG)
                for key, commit in commits.items()
            )
        ):
            kind = "copy"
        writes = self._visible(group.name.removeprefix(SQL_GROUP_PREFIX)) if kind == "sql" else ()
        return Role(kind, reads=_topics_of(commits), writes=writes)

    def _queues(self, names: list[str]) -> Iterator[tuple[str, Role]]:
        configs = visible_configs(self.brokers, "group", names, [TOPIC_NAME])
        for name in names:
            with suppress(NotAuthorized):
                topics = _topics_of(share_offsets(self.brokers, [name])[name])
                letters = self._visible(configs[name].get(TOPIC_NAME, ""))
                yield name, Role("queue", reads=topics, writes=letters)

    def _writers(self) -> Iterator[tuple[str, Role]]:
        """Yield what each writer says about its topics. Later ones know better."""
        mirrors = {
            topic: Role("mirror", reads=(origin.topic,))
            for topic in self.metadata
            if (origin := Origin.parse(self.mirror_config(topic, MIRROR_SOURCE_CONFIG)))
        }
        for name, group in self.groups.items():
            # A standby has the groups of queries and queues, but they write nothing there.
            targets = [topic for topic in group.writes if topic not in mirrors]
            if group.kind == "sql" and targets:
                yield targets[0], Role("sql", group.job, group.reads)
                yield targets[0] + SQL_ERRORS_SUFFIX, Role("errors", group.job, group.reads)
            elif group.kind == "queue" or (group.kind == "consumer" and targets):
                yield from ((topic, Role("dead-letters", reads=(name,))) for topic in targets)
                retries = self._named(retry_prefix(name))
                yield from ((topic, Role("retries", reads=(name,))) for topic in retries)
        yield from mirrors.items()
        for job in self.reports:
            for link in self.topic_links(job):
                is_topic = properties_of(job.kind).reads_topics
                reads = self._visible(link.source) if is_topic else (link.source,)
                yield link.target, Role(job.kind, job.name, reads)

    def topic_links(self, job: JobStatus) -> list[Link]:
        """Return the links whose targets are topics that the job may still write."""
        kind = properties_of(job.kind)
        return [
            link
            for link in job.links
            if kind.writes_topics and link.target in self.metadata
            if not (kind.can_be_promoted and self._is_promoted(link.target))
        ]

    def jobs_sharing_position(self, sink: JobStatus) -> set[str]:
        """Return the sinks with other tables that overwrite this one's offsets in its group."""
        return {
            name
            for link in sink.links
            for name, target in self._sinks_by_position.get((link.group, link.source), ())
            if properties_of(sink.kind).writes_tables and target != link.target
        }

    @cached_property
    def _sinks_by_position(self) -> dict[tuple[str | None, str], list[tuple[str, str]]]:
        """The name and the table of each sink, by group and topic."""
        return grouped(
            ((link.group, link.source), (job.name, link.target))
            for job in self.reports
            if properties_of(job.kind).writes_tables
            for link in job.links
        )

    @cached_property
    def caught_up_ms(self) -> dict[str, dict[str, int]]:
        """When the readers that pass deletes on last had all records, by group and topic."""
        return {
            group: {
                key.topic: int(found[1])
                for key, commit in commits.items()
                if commit.metadata.startswith((SINK_MARK, SQL_MARK))
                if (found := CAUGHT_UP.search(commit.metadata))
            }
            for group, commits in self.commits.items()
        }

    def can_continue(self, group: str) -> bool:
        """False for a standby's copy of a query or a queue, and for a query without its target."""
        role = self.groups[group]
        topics = {"sql": role.writes, "queue": role.reads}.get(role.kind)
        return topics is None or not all(
            self.mirror_config(topic, MIRROR_SOURCE_CONFIG) for topic in topics
        )

    def _is_promoted(self, topic: str) -> bool:
        was_mirror = bool(self.mirror_config(topic, MIRROR_ORIGIN_CONFIG))
        return was_mirror and not self.mirror_config(topic, MIRROR_SOURCE_CONFIG)

    def _captured_by(self, capture: str) -> Iterator[Link]:
        """Yield the links of a capture that has stopped before it could report them."""
        for topic, (found, _) in self.captured(self.metadata).items():
            if found.capture == capture and found.status == "followed":
                yield Link(found.name, topic)


def _earlier_exports(groups: dict[str, Role]) -> Iterator[tuple[str, Role]]:
    """Yield the groups of dated tables whose job has moved on. Nothing waits for them."""
    sinks = {name: role for name, role in groups.items() if role.kind == "sink"}
    reported = {(series_of(name), role.reads) for name, role in sinks.items() if role.job}
    for name, role in sinks.items():
        if role.job is None and (series_of(name), role.reads) in reported:
            yield name, role._replace(kind="throwaway")


def _topics_of(partitions: Iterable[TopicPartition]) -> tuple[str, ...]:
    return tuple(sorted({key.topic for key in partitions}))
