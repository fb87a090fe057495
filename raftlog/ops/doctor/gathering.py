"""Asks a cluster for what the checks need, with few requests.

A diagnosis must work on a broken cluster, so the steps are:

1. Survey the nodes. Later requests skip those that do not answer, and do not wait for them again.
2. Ask for each part of the facts, in the order of STAGES. If a request fails, the error is
   recorded, and only the checks that need this part are skipped.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import (
    MACHINE_SETTING,
    SCHEMAS_TOPIC,
    TRANSACTION_STATE_TOPIC,
    TopicPartition,
)
from raftlog.base.protocol.health_report import HealthReport
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.acls import Acl, AclAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.archive import archive_reports, failed_stores
from raftlog.clients.admin.queries.cluster import machines_of
from raftlog.clients.admin.queries.configs import (
    BROKER,
    SOURCES,
    TOPIC,
    Resource,
    describe_configs,
    describe_several,
)
from raftlog.clients.admin.queries.log_dirs import directories_of
from raftlog.clients.admin.queries.partitions import partitions_in
from raftlog.clients.admin.queries.reassignments import list_ongoing
from raftlog.clients.admin.queries.scrubs import scrub_reports
from raftlog.clients.admin.queries.topics import describe_topics
from raftlog.clients.admin.queries.transactions import (
    describe_transaction,
    hanging_among,
    list_transactions,
    open_transactions,
)
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.parallel import in_parallel
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.assessment import assess_jobs, unchecked_jobs
from raftlog.pipelines.job_state.order import broken_first
from raftlog.pipelines.job_state.owners import Pipeline, Role

from .aside import set_aside_in_cluster
from .bad_batches import bad_batches_of
from .checks.clients import OPEN_MS_MAX
from .checks.disk_fixes import MARGIN
from .checks.disks import check_space
from .checks.leaderless import SHARED_DISK
from .checks.leftovers import MOVE_NOTES
from .checks.queues import WINDOW_CAP
from .checks.schemas import has_protected_schemas
from .checks.settings import SHARED_SETTINGS, TOPIC_SETTINGS
from .clocks import clock_reports
from .connections import AnsweringBrokers
from .denials import denials_for
from .facts import (
    RAFTLOG_ONLY,
    Directory,
    Facts,
    OpenTransaction,
    Partition,
    Reading,
    Replica,
    Scrubs,
    Setting,
)
from .future_times import future_records
from .growth import growth_of_replicas, unlimited_topics
from .health import health_report, health_reports
from .job_description import permitted_gaps, permitted_jobs
from .leftovers import deleted_queues_of
from .queues import ordered_queues_of, queues_of
from .reading import (
    active_groups,
    all_readings,
    group_readings,
    growing_backlogs,
    job_readings,
    offsets_beyond_end,
    rebalances_of,
)
from .segments import with_segments
from .survey import Survey

if TYPE_CHECKING:
    from raftlog.pipelines.job_state.reports import JobStatus

RETRY_S: Final = 0.5  # Short, because a missing leader is a finding, and no reason to wait.
TOPICS_PER_REQUEST_MAX: Final = 1000
HANGING_MS_MIN: Final = 900_000  # As in `raftlog transactions find-hanging`.
PARTITIONS_SEARCHED_MAX: Final = 20_000  # For hanging transactions.
DESCRIBED_MAX: Final = 50
THROTTLE: Final = "follower.replication.throttled.rate"
OTHER_SETTINGS: Final = (THROTTLE, MACHINE_SETTING, SHARED_DISK, RAFTLOG_ONLY, WINDOW_CAP, MARGIN)


@dataclass(frozen=True)
class Look:
    """One examination: its connections, what is known so far, and the metadata of all topics."""

    session: Session
    brokers: AnsweringBrokers
    facts: Facts
    metadata: Any
    withholds: bool = False  # See `gather`.

    @cached_property
    def pipeline(self) -> Pipeline:
        return Pipeline(self.brokers, self.metadata)

    @cached_property
    def readings(self) -> list[Reading]:
        return group_readings(self.pipeline, self.facts, now_ms=wall_ms())

    def ask_for(self, parts: Iterable[str]) -> None:
        for part in parts:
            with _unless_unknown(self.facts, part):
                setattr(self.facts, part, PARTS[part](self))


@contextlib.contextmanager
def _unless_unknown(facts: Facts, part: str) -> Iterator[None]:
    try:
        yield
    except (ClientError, RaftlogError) as problem:
        facts.unknown[part] = str(problem)


def gather(
    session: Session, parts: Collection[str] | None = None, *, withholds: bool = False
) -> Facts:
    """Ask a cluster for these PARTS of the facts, or for all.

    With `withholds`, the messages of a job are left out unless the user may read all its topics.

    Raises Unreachable, and ClientError if the cluster does not even return its metadata.
    """
    facts = Facts(asked=[address_of(host) for host, _ in session.addresses])
    is_whole = parts is None
    wanted = PARTS if parts is None else parts
    # The console asks for a few parts again and again. For it, logins cost more than round trips.
    connections = max(map(len, STAGES)) if is_whole else 1
    with contextlib.closing(Survey(session, facts, connections=connections)) as survey:
        survey.find_brokers(with_fenced=is_whole)
        if is_whole:
            with _unless_unknown(facts, "quorum"):
                survey.find_quorum()
        facts.cluster_id = survey.brokers.cluster_id
        survey.brokers.retry_s = RETRY_S
        look = Look(survey.session, survey.brokers, facts, survey.metadata, withholds)
        for stage in STAGES:
            in_parallel(lambda parts: look.ask_for(each for each in parts if each in wanted), stage)
    if facts.clocks is None:
        facts.unknown["clocks"] = facts.unknown.get("quorum", "this cluster does not tell its time")
    return facts


def address_of(host: str) -> str:
    """Return the IP address of a host, or its name if that can't be resolved.

    The checks need the address, because a name may resolve to a loopback address.
    """
    try:
        *_, socket_address = socket.getaddrinfo(host, None)[0]
    except OSError:
        return host
    return str(socket_address[0])


def with_eligible(look: Look, partitions: list[Partition]) -> list[Partition]:
    """Add the eligible leader replicas to the partitions without a leader."""
    names = sorted({partition.name.topic for partition in partitions if partition.leader < 0})
    try:
        topics = describe_topics(look.brokers, names) if names else {}
    except ClientError:
        return partitions
    items = dict(
        partitions_in(topic for topic in topics.values() if not isinstance(topic, ClientError))
    )
    return [
        each._replace(
            elr=tuple(getattr(items.get(each.name), "eligible_leader_replicas", None) or ())
        )
        for each in partitions
    ]


def partitions_of(look: Look) -> list[Partition]:
    found = sorted(
        Partition(
            TopicPartition(topic.name, item.partition_index),
            item.leader_id,
            tuple(item.replica_nodes),
            tuple(item.isr_nodes),
            tuple(getattr(item, "offline_replicas", ())),
            epoch=getattr(item, "leader_epoch", -1),
        )
        for topic in look.metadata.topics
        for item in topic.partitions
    )
    found = with_eligible(look, found)

    # A reassignment can explain a replica that is not in sync. Only a controller can list them.
    is_all_in_sync = all(len(partition.isr) == len(partition.replicas) for partition in found)
    has_controller = look.facts.quorum is not None and look.facts.quorum.leader >= 0
    if is_all_in_sync or not has_controller:
        return found
    try:
        moves = list_ongoing(look.brokers)
    except ClientError:
        return found
    return [
        partition._replace(adding=moves[partition.name].adding)
        if partition.name in moves
        else partition
        for partition in found
    ]


def broker_settings_of(look: Look) -> dict[int, dict[str, Setting]]:
    """Return the settings of the answering brokers. Also sets `is_raftlog` and `machines`."""
    names = (*SHARED_SETTINGS, *OTHER_SETTINGS, *MOVE_NOTES)
    found = in_parallel(
        lambda node: settings_of(
            describe_configs(look.brokers, Resource(BROKER, str(node)), names)
        ),
        look.brokers.node_ids(),
    )
    look.facts.is_raftlog = not found or any(
        RAFTLOG_ONLY in settings for settings in found.values()
    )
    named = {
        node: settings[MACHINE_SETTING].value
        for node, settings in found.items()
        if MACHINE_SETTING in settings
    }
    down = machines_of(look.brokers, (look.facts.brokers or {}).keys() - found.keys(), asked=found)
    look.facts.machines = down | {node: name for node, name in named.items() if name}
    return found


def topic_settings_of(look: Look) -> dict[str, dict[str, Setting]]:
    """Return the settings of all topics that this user may see.

    Raises ClientError if it may not see any.
    """
    names = [topic.name for topic in look.metadata.topics]
    found: dict[str, dict[str, Setting]] = {}
    problem: ClientError | None = None
    for first in range(0, len(names), TOPICS_PER_REQUEST_MAX):
        resources = [
            Resource(TOPIC, name) for name in names[first : first + TOPICS_PER_REQUEST_MAX]
        ]
        described = describe_several(look.brokers, resources, TOPIC_SETTINGS, with_synonyms=False)
        for resource, configs in described.items():
            if isinstance(configs, ClientError):
                problem = configs
            else:
                found[resource.name] = settings_of(configs)
    if problem is not None and not found:
        raise problem
    return found


def settings_of(configs: Iterable[Any]) -> dict[str, Setting]:
    return {
        config.name: Setting(
            config.value or "", SOURCES.get(config.config_source, ""), config.read_only
        )
        for config in configs
    }


def log_directories_of(look: Look) -> list[Directory]:
    """Return the log directories of the answering brokers, with the growth of their partitions."""
    found = in_parallel(
        lambda node: directories_of(look.brokers, node, None), look.brokers.node_ids()
    )
    rows = [row for directories in found.values() for row in directories]
    growth = growth_of_replicas(look.brokers, rows, look.facts, now_ms=wall_ms())
    health = look.facts.health or {}
    directories = [
        Directory(
            row.broker,
            look.facts.machines.get(row.broker) or (look.facts.brokers or {})[row.broker].host,
            row.directory,
            row.error,
            row.total_bytes,
            row.free_bytes,
            tuple(
                Replica(
                    TopicPartition(item.topic, item.partition),
                    item.size_bytes,
                    growth.get((row.broker, item.topic, item.partition), ()),
                )
                for item in row.replicas
            ),
            unlimited=unlimited_topics(
                ((item.topic, item.size_bytes) for item in row.replicas),
                lambda topic: (look.facts.topic_settings or {}).get(topic, {}),
            ),
            deleted_bytes=health.get(row.broker, HealthReport()).deleted_bytes.get(
                row.directory, 0
            ),
        )
        for row in rows
    ]
    return with_segments(look.brokers, directories, look.facts)


def job_readings_of(look: Look) -> list[Reading]:
    """Return how far the jobs have read, if there may be advice that deletes records."""
    if look.facts.future_records or any(check_space(look.facts)):
        return job_readings(look.pipeline, look.facts, now_ms=wall_ms())
    return []


def transactions_of(look: Look) -> list[OpenTransaction]:
    """Return the transactions that have been open for a long time, and the hanging ones."""
    topics = {topic.name: topic for topic in look.metadata.topics}
    if TRANSACTION_STATE_TOPIC not in topics:
        return []
    brokers = look.brokers
    found = []
    try:
        ongoing = list_transactions(brokers, states=["Ongoing"], duration_ms=OPEN_MS_MAX)
    except Refused:
        raise
    except ClientError:  # Before Kafka 3.8, brokers can't filter by duration.
        ongoing = list_transactions(brokers, states=["Ongoing"])
    for listed in ongoing[:DESCRIBED_MAX]:
        with contextlib.suppress(Refused):  # It has ended.
            started_ms = describe_transaction(brokers, listed.transactional_id).started_ms
            age_ms = 0 if started_ms is None else wall_ms() - started_ms
            found.append(OpenTransaction(listed.transactional_id, age_ms))

    # A hanging transaction is open in a partition, but no coordinator knows it.
    answering = set(brokers.node_ids())
    partitions = [
        partition.name for partition in look.facts.partitions or () if partition.leader in answering
    ]
    if len(partitions) > PARTITIONS_SEARCHED_MAX:
        look.facts.unknown["transactions"] = (
            f"{len(partitions):,} partitions take long to search: "
            "raftlog transactions find-hanging does it"
        )
        return found
    opened = [
        one
        for each in open_transactions(brokers, partitions).values()
        if not isinstance(each, ClientError)
        for one in each
    ]
    old = [one for one in opened if wall_ms() - one.last_timestamp_ms > HANGING_MS_MIN]
    return found + [
        OpenTransaction(
            str(one.partition), wall_ms() - one.last_timestamp_ms, one.start_offset, is_known=False
        )
        for one in hanging_among(brokers, old)
    ]


def schema_acls_of(look: Look) -> list[Acl]:
    if not has_protected_schemas(look.facts):
        return []
    return connect(AclAdmin, look.brokers).list_acls(topics=SCHEMAS_TOPIC)


def health_of(look: Look) -> dict[int, HealthReport]:
    """Return the reports of the brokers, also of fenced ones that answer."""
    if not look.facts.is_raftlog:
        return {}
    reports = health_reports(look.brokers)
    for node, broker in (look.facts.brokers or {}).items():
        if broker.runs_fenced:
            with contextlib.suppress(ClientError):
                reports[node] = health_report(look.brokers, node)
    return reports


def groups_of(look: Look) -> dict[str, Role]:
    listed = look.pipeline.listed
    look.brokers.known_coordinators = {name: group.coordinator for name, group in listed.items()}
    return look.pipeline.groups


def jobs_of(look: Look) -> list[JobStatus]:
    """Return the jobs that have a readable report. Any other job makes the check incomplete."""
    pipeline = look.pipeline
    try:
        look.facts.gaps = permitted_gaps(pipeline) if look.withholds else pipeline.gaps
        look.facts.captured = pipeline.captured(sorted(pipeline.metadata))
        if pipeline.definitions_problem:
            look.facts.unknown.setdefault("jobs", pipeline.definitions_problem)
        for topic, problem in pipeline.unreadable_gaps.items():
            look.facts.unknown.setdefault("jobs", f"topic {topic}: {problem}")
        jobs = assess_jobs(pipeline)
    except ClientError as error:
        look.facts.unknown["jobs"] = str(error)
        jobs = unchecked_jobs(pipeline)
    if look.withholds:
        jobs = permitted_jobs(pipeline, jobs)
    # A job whose report can't be read may be well. Perhaps the user only lacks the right.
    look.facts.unreported_jobs = [job for job in jobs if not job.reported_ms]
    for job in look.facts.unreported_jobs:
        look.facts.unknown.setdefault("jobs", f"job {job.name}: {job.last_error}")
    look.facts.denials = denials_for(look.brokers, jobs)
    return broken_first([job for job in jobs if job.reported_ms])


# The parts of the facts, and how to ask for each.
PARTS: Final[Mapping[str, Callable[[Look], Any]]] = {
    "partitions": partitions_of,
    "broker_settings": broker_settings_of,
    "topic_settings": topic_settings_of,
    "schema_acls": schema_acls_of,
    "archives": lambda look: archive_reports(look.brokers) if look.facts.is_raftlog else {},
    "failed_stores": lambda look: failed_stores(look.brokers, look.facts.archives or {}),
    "health": health_of,
    "clock_reports": lambda look: (
        clock_reports(look.brokers, look.facts, now_ms=wall_ms) if look.facts.is_raftlog else {}
    ),
    "scrubs": lambda look: Scrubs(
        scrub_reports(look.brokers) if look.facts.is_raftlog else {}, wall_ms()
    ),
    "directories": log_directories_of,
    "future_records": lambda look: future_records(look.brokers, look.facts, now_ms=wall_ms()),
    "set_aside": lambda look: set_aside_in_cluster(look.session, look.brokers, look.facts),
    "transactions": transactions_of,
    "jobs": jobs_of,
    "queues": lambda look: [
        *queues_of(look.pipeline, look.facts, now_ms=wall_ms()),
        *ordered_queues_of(look.pipeline, look.facts, now_ms=wall_ms()),
    ],
    "deleted_queues": lambda look: deleted_queues_of(look.pipeline, look.facts),
    "groups": groups_of,
    "readings": lambda look: all_readings(
        look.pipeline, look.readings, look.facts, now_ms=wall_ms()
    ),
    "job_readings": job_readings_of,
    "bad_batches": lambda look: bad_batches_of(look.brokers, look.facts.readings or ()),
    "beyond_end": lambda look: offsets_beyond_end(look.pipeline, look.readings),
    "rebalances": lambda look: rebalances_of(
        look.brokers, active_groups(look.pipeline), look.facts, now_ms=wall_ms
    ),
    "backlogs": lambda look: growing_backlogs(look.pipeline, look.readings, now_ms=wall_ms()),
}
# The rows of a stage run in parallel. A part may use earlier stages, and earlier parts of its row.
STAGES: Final = (
    (
        ("partitions", "topic_settings", "set_aside"),
        ("broker_settings", "health"),
        ("groups",),
    ),
    (
        ("clock_reports", "future_records", "directories", "scrubs", "schema_acls"),
        ("archives", "failed_stores", "queues", "deleted_queues"),
        ("jobs", "readings", "beyond_end"),
    ),
    (
        ("transactions",),
        ("rebalances",),
        ("backlogs", "bad_batches", "job_readings"),
    ),
)
