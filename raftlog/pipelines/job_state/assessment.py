"""Asks a cluster for the evidence about its jobs, and returns the verdict. No job needs to run."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from raftlog.base.ids import MIRROR_SOURCE_CONFIG, MIRROR_STOP_CONFIG, TopicPartition
from raftlog.clients.admin.queries.transactions import open_transactions, owners_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .evidence import Evidence, JobEvidence, Reading
from .kinds import properties_of
from .links import Link
from .margins import keeps_up
from .owners import Pipeline
from .positions import Backlog, Position, Source, is_same_topic
from .reports import LIVE_STATES, WORKING_STATES, JobStatus, with_notes
from .sources import sources_of
from .verdict import verdict

type Positions = Mapping[TopicPartition, Position]
type Sources = dict[tuple[TopicPartition, Position], Source]


def list_jobs(brokers: Brokers) -> list[JobStatus]:
    """Return the jobs that the user may see, sorted by name. Raises ClientError."""
    return jobs_in(Pipeline(brokers))


def jobs_in(pipeline: Pipeline) -> list[JobStatus]:
    """Do what `assess_jobs` does, or use only the reports and warn. Raises ClientError."""
    try:
        return assess_jobs(pipeline)
    except ClientError as error:
        note = f"its position and its sources can't be checked: {error}"
        return [with_notes(job, note) for job in unchecked_jobs(pipeline)]


def unchecked_jobs(pipeline: Pipeline) -> list[JobStatus]:
    """Return the verdict from the reports alone. Raises ClientError."""
    jobs = [JobEvidence(report) for report in pipeline.reports]
    return verdict(Evidence(now_ms=int(time.time() * 1000), jobs=jobs))


def assess_jobs(pipeline: Pipeline) -> list[JobStatus]:
    """Return the verdict on each job. Raises ClientError."""
    if not any(job.links for job in pipeline.reports):
        return unchecked_jobs(pipeline)
    positions = {job.name: dict(_positions_of(pipeline, job)) for job in pipeline.reports}
    sources = _sources_of_all(pipeline.brokers, positions.values())
    jobs = [_evidence_of(pipeline, job, positions[job.name], sources) for job in pipeline.reports]
    late_topics = {
        each.source.key.topic for job in jobs if not keeps_up(job.report) for each in job.readings
    }
    evidence = Evidence(
        now_ms=int(time.time() * 1000),
        jobs=jobs,
        gaps=pipeline.gaps,
        captured=pipeline.captured(late_topics),
        stopped_mirror_topics=[
            topic
            for topic, configs in pipeline.mirror_configs.items()
            if configs.get(MIRROR_STOP_CONFIG) and configs.get(MIRROR_SOURCE_CONFIG)
        ],
        query_sources={
            topic: role.reads for topic, role in pipeline.topics.items() if role.kind == "sql"
        },
        transactional_ids=transactional_ids(
            pipeline.brokers, ((each.key, each.backlog) for each in sources.values())
        ),
    )
    return verdict(evidence)


def _evidence_of(
    pipeline: Pipeline, job: JobStatus, positions: Positions, sources: Sources
) -> JobEvidence:
    links = {link.source: link for link in job.links if link.group is not None}
    readings = [
        Reading(each, sources[key, each], _caught_up_ms(pipeline, links[key.topic], key, each))
        for key, each in positions.items()
        if (key, each) in sources
    ]
    has_all_topics = {key.topic for key in positions} == links.keys()
    return JobEvidence(
        job,
        readings,
        is_complete=has_all_topics and 0 < len(readings) == len(positions),
        topic_links=pipeline.topic_links(job),
        sharing_jobs=sorted(pipeline.jobs_sharing_position(job)),
    )


def _positions_of(pipeline: Pipeline, job: JobStatus) -> Iterator[tuple[TopicPartition, Position]]:
    """Yield the committed positions of a sink or a query, as far as they are known."""
    is_shared = bool(pipeline.jobs_sharing_position(job))
    is_live = job.state in LIVE_STATES
    for link in job.links:
        topic = pipeline.metadata.get(link.source)
        if link.group is None or topic is None:
            continue
        role = pipeline.groups.get(link.group)
        has_commits = role is not None and role.kind == job.kind and link.source in role.reads
        commits = pipeline.commits[link.group] if has_commits else {}
        # The cluster deletes the offsets together with a topic. That ends a plain command's work.
        is_recreated = not is_same_topic(link.source_id, str(topic.topic_id))
        for number in range(len(topic.partitions)):
            key = TopicPartition(link.source, number)
            # A partition without a commit was added later, and is read from its start.
            in_table = Position(link.offsets.get(number, 0), link.source_id)
            offset, _, epoch = commits.get(key, (0, "", -1))
            # An unshared group knows better than an old report: a command may have continued.
            if link.offsets and (is_shared or (is_live and in_table.offset > offset)):
                yield key, in_table
            elif has_commits:
                yield key, Position(offset, epoch=None if epoch < 0 else epoch)
            elif is_recreated and not job.run.is_unnamed:
                yield key, Position(0, link.source_id)
            elif job.state in WORKING_STATES and properties_of(job.kind).writes_tables:
                yield key, in_table  # Its table is still empty.


def _sources_of_all(brokers: Brokers, positions: Iterable[Positions]) -> Sources:
    """Ask for all jobs together. Each round has one position of each partition."""
    pending = {pair for each in positions for pair in each.items()}
    sources: Sources = {}
    while asked := dict(pending):
        sources |= {(key, asked[key]): each for key, each in sources_of(brokers, asked).items()}
        pending -= asked.items()
    return sources


def _caught_up_ms(
    pipeline: Pipeline, link: Link, key: TopicPartition, position: Position
) -> int | None:
    """Return when a job that passes deletes on last had all records, if that is known."""
    if link.offsets:  # If the sink has moved since its report, the reported time is out of date.
        return link.caught_up_ms if position.offset == link.offsets.get(key.partition, 0) else None
    return min(pipeline.caught_up_ms.get(link.group or "", {}).values(), default=None)


def transactional_ids(
    brokers: Brokers, backlogs: Iterable[tuple[TopicPartition, Backlog]]
) -> dict[TopicPartition, str]:
    """Return the ids of the transactions that hold other writes back, if the user may see them."""
    held = {key: each.held_at for key, each in backlogs if each.holds_others}
    if not held:
        return {}
    with suppress(ClientError):
        opened = [
            each
            for key, found in open_transactions(brokers, list(held)).items()
            if not isinstance(found, ClientError)
            for each in found
            if each.start_offset == held[key]
        ]
        return {
            each.partition: owner for each, owner in owners_of(brokers, opened).items() if owner
        }
    return {}
