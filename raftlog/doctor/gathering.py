"""Asks a cluster for what the checks need, with few requests.

A diagnosis must work on a broken cluster, so the steps are:

1. Probe the brokers. Later requests skip those that do not answer, and do not wait for them again.
2. Ask for each part of the facts, in the order of PARTS. If a request fails, the error is recorded,
   and only the checks that need this part are skipped.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from raftlog.admin.acls import Acl, AclAdmin
from raftlog.admin.connected import connect
from raftlog.admin.queries.archive import archive_reports, failed_stores
from raftlog.admin.queries.cluster import machines_of, registered_brokers
from raftlog.admin.queries.configs import (
    BROKER,
    SOURCES,
    TOPIC,
    Resource,
    describe_configs,
    describe_several,
)
from raftlog.admin.queries.log_dirs import directories_of
from raftlog.admin.queries.partitions import partitions_in
from raftlog.admin.queries.quorum import describe_quorum
from raftlog.admin.queries.reassignments import list_ongoing
from raftlog.admin.queries.scrubs import scrub_reports
from raftlog.admin.queries.topics import describe_topics
from raftlog.admin.queries.transactions import (
    describe_transaction,
    hanging_among,
    list_transactions,
    open_transactions,
)
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, InvalidCertificate, NoAnswer, Refused, Unreachable
from raftlog.client.session import Session
from raftlog.client.wire import WireClient
from raftlog.codes import ApiKey
from raftlog.errors import RaftlogError
from raftlog.ids import (
    MACHINE_SETTING,
    SCHEMAS_TOPIC,
    TRANSACTION_STATE_TOPIC,
    TopicPartition,
)
from raftlog.pipeline.assessment import assess_jobs, unchecked_jobs
from raftlog.pipeline.order import broken_first
from raftlog.pipeline.owners import Pipeline
from raftlog.system.clocks import wall_ms

from .aside import set_aside_in_cluster
from .checks.clients import OPEN_MS_MAX
from .checks.leaderless import SHARED_DISK
from .checks.nodes import SILENT_MS_MAX
from .checks.queues import WINDOW_CAP
from .checks.schemas import has_protected_schemas
from .checks.settings import SHARED_SETTINGS, TOPIC_SETTINGS
from .clocks import clock_reports
from .denials import denials_for
from .facts import (
    RAFTLOG_ONLY,
    Broker,
    Clock,
    Directory,
    Facts,
    OpenTransaction,
    Partition,
    Quorum,
    Scrubs,
    Setting,
    Voter,
)
from .growth import future_records, growth_of_replicas, largest_topic
from .health import health_reports
from .job_description import permitted_gaps, permitted_jobs
from .queues import ordered_queues_of, queues_of
from .reading import (
    active_groups,
    all_readings,
    growing_backlogs,
    offsets_beyond_end,
    rebalances_of,
    stopped_groups,
)

if TYPE_CHECKING:
    from raftlog.pipeline.reports import JobStatus

# The share of the timeout to wait for a broker that hangs. Later requests skip that broker.
PROBE_SHARE: Final = 0.4
PROBES_MAX: Final = 32
CONTROLLER_SHARE: Final = 0.6  # The same for the active controller. Longer than an election.
RETRY_S: Final = 0.5  # Short, because a missing leader is a finding, and no reason to wait.
TOPICS_PER_REQUEST_MAX: Final = 1000
# After this time, the active controller has heard of all voters that work.
NEW_LEADER_S: Final = 1.0
HANGING_MS_MIN: Final = 900_000  # As in `raftlog transactions find-hanging`.
PARTITIONS_SEARCHED_MAX: Final = 20_000  # For hanging transactions.
DESCRIBED_MAX: Final = 50
# No leader, not the leader, timed out, no coordinator, not the controller.
NO_CONTROLLER_CODES: Final = frozenset({5, 6, 7, 15, 41})
NO_QUORUM: Final = Quorum(-1, ())
THROTTLE: Final = "follower.replication.throttled.rate"


class AnsweringBrokers(Brokers):
    """Connections that skip each broker that has failed to answer."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.silent: set[int] = set()

    def client(self, node_id: int | None = None) -> WireClient:
        if node_id in self.silent:
            raise Unreachable(f"broker {node_id} does not answer")
        return super().client(node_id)

    def node_ids(self) -> list[int]:
        return [node_id for node_id in super().node_ids() if node_id not in self.silent]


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


def gather(
    session: Session, parts: Collection[str] | None = None, *, withholds: bool = False
) -> Facts:
    """Ask a cluster for these PARTS of the facts, or for all.

    With `withholds`, the messages of a job are left out unless the user may read all its topics.

    Raises Unreachable, and ClientError if the cluster does not even return its metadata.
    """
    servers = [(server.host, server.port) for server in session.servers]
    silences = probe(session, servers) if len(servers) > 1 else {}
    answering = next(
        (f"{host}:{port}" for (host, port), silence in silences.items() if silence is None),
        session.bootstrap_servers,
    )
    session = replace(session, bootstrap_servers=answering)
    facts = Facts(asked=[address_of(host) for host, _ in servers])
    brokers = AnsweringBrokers(session)
    with brokers:
        look = Look(session, brokers, facts, brokers.retry(brokers.metadata), withholds)
        facts.brokers = brokers_of(look, silences)
        brokers.silent = {
            node
            for node, broker in facts.brokers.items()
            if broker.is_fenced or broker.silence is not None
        }
        brokers.retry_s = RETRY_S
        for part, ask in PARTS.items():
            if parts is not None and part not in parts:
                continue
            try:
                setattr(facts, part, ask(look))
            except (ClientError, RaftlogError) as problem:
                facts.unknown[part] = str(problem)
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


def probe(
    session: Session, servers: Sequence[tuple[str, int]]
) -> dict[tuple[str, int], ClientError | None]:
    """Return why each server does not answer this machine, None if it does."""

    def ask(server: tuple[str, int]) -> ClientError | None:
        try:
            with WireClient(
                *server,
                timeout_s=session.timeout_s * PROBE_SHARE,
                login=session.login,
                config_argument=session.config_argument,
            ) as client:
                client.supported_versions()
        except ClientError as problem:
            return problem
        return None

    with ThreadPoolExecutor(PROBES_MAX) as pool:
        return dict(zip(servers, pool.map(ask, servers), strict=True))


def brokers_of(
    look: Look, silences: Mapping[tuple[str, int], ClientError | None]
) -> dict[int, Broker]:
    """Return all registered brokers, and probe those that are not in `silences` yet.

    Some clusters do not list brokers that are down. Then the result has only the running ones.
    """
    try:
        found = [
            Broker(one.broker_id, one.host, one.port, getattr(one, "is_fenced", False))
            for one in registered_brokers(look.brokers)
        ]
    except ClientError:
        found = [Broker(one.node_id, one.host, one.port) for one in look.metadata.brokers]
    live = {one.node_id for one in look.metadata.brokers}
    found = [
        broker._replace(is_fenced=broker.is_fenced or broker.node_id not in live)
        for broker in found
    ]
    new = {(broker.host, broker.port) for broker in found if not broker.is_fenced} - silences.keys()
    known = {**silences, **probe(look.session, sorted(new))}
    return {
        broker.node_id: broker
        if broker.is_fenced
        else _with_silence(broker, known[broker.host, broker.port])
        for broker in found
    }


def _with_silence(broker: Broker, error: ClientError | None) -> Broker:
    """Add the result of `probe` to a broker."""
    if error is None:
        return broker
    return broker._replace(
        silence=str(error).removeprefix(f"{broker.host}:{broker.port}: "),
        is_timed_out=isinstance(error, NoAnswer),
        certificate_problem=error.reason if isinstance(error, InvalidCertificate) else None,
    )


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
    has_controller = (look.facts.quorum or NO_QUORUM).leader >= 0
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


def quorum_of(look: Look) -> Quorum | None:
    """Return the state of the metadata quorum, and add its leader's clock to the facts.

    Asks again if a voter seems to be missing, because the leader may have just been elected.
    Returns None for a cluster with ZooKeeper, which has no voters to check.
    """
    if not look.brokers.client().supports(ApiKey.DESCRIBE_QUORUM):
        return None
    quorum = _ask_quorum(look)
    if any(voter.silent_ms is None or voter.silent_ms > SILENT_MS_MAX for voter in quorum.voters):
        time.sleep(NEW_LEADER_S)
        quorum = _ask_quorum(look)
    return quorum


def _ask_quorum(look: Look) -> Quorum:
    asked_ms = wall_ms()
    try:
        with WireClient(
            *look.session.reach(),
            timeout_s=look.session.timeout_s * CONTROLLER_SHARE,
            login=look.session.login,
        ) as client:
            answer = describe_quorum(client)
    except Refused as problem:
        if problem.code in NO_CONTROLLER_CODES:
            return NO_QUORUM
        raise
    except Unreachable:
        # The brokers answer other requests, so this one was waiting for a controller.
        return NO_QUORUM
    quorum, ahead_ms = read_quorum(answer, asked_ms=asked_ms, answered_ms=wall_ms())
    if ahead_ms is not None:
        look.facts.clocks = [Clock(f"controller {quorum.leader}", ahead_ms)]
    return quorum


def read_quorum(answer: Any, *, asked_ms: int, answered_ms: int) -> tuple[Quorum, int | None]:
    """PURE. Return the quorum, and how far its leader's clock is ahead of this machine's.

    In a DescribeQuorum response, the leader's own entry has its current time. The other times are
    measured against that. Before Kafka 3.3 the response has no times, and the difference is None.
    """
    leader_ms: int = next(
        (
            getattr(voter, "last_fetch_timestamp", -1)
            for voter in answer.current_voters
            if voter.replica_id == answer.leader_id
        ),
        -1,
    )
    if leader_ms < 0:
        without_times = tuple(Voter(voter.replica_id) for voter in answer.current_voters)
        return Quorum(answer.leader_id, without_times), None

    def ago(timestamp_ms: int) -> int | None:
        return max(0, leader_ms - timestamp_ms) if timestamp_ms >= 0 else None

    voters = (
        Voter(
            voter.replica_id, ago(voter.last_fetch_timestamp), ago(voter.last_caught_up_timestamp)
        )
        for voter in answer.current_voters
    )
    # The leader read its clock during the request. Assume the smallest possible difference.
    ahead_ms = max(0, leader_ms - answered_ms) or min(0, leader_ms - asked_ms)
    return Quorum(answer.leader_id, tuple(voters)), ahead_ms


def broker_settings_of(look: Look) -> dict[int, dict[str, Setting]]:
    """Return the settings of the answering brokers. Also sets `is_raftlog` and `machines`."""
    names = (*SHARED_SETTINGS, THROTTLE, MACHINE_SETTING, SHARED_DISK, RAFTLOG_ONLY, WINDOW_CAP)
    found = {
        node: settings_of(describe_configs(look.brokers, Resource(BROKER, str(node)), names))
        for node in look.brokers.node_ids()
    }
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
    rows = [
        row for node in look.brokers.node_ids() for row in directories_of(look.brokers, node, None)
    ]
    growth = growth_of_replicas(look.brokers, rows, look.facts, now_ms=wall_ms())
    return [
        Directory(
            row.broker,
            look.facts.machines.get(row.broker) or (look.facts.brokers or {})[row.broker].host,
            row.directory,
            row.error,
            row.total_bytes,
            row.free_bytes,
            tuple(
                each
                for item in row.replicas
                for each in growth.get((row.broker, item.topic, item.partition), ())
            ),
            largest_topic((item.topic, item.size_bytes) for item in row.replicas),
        )
        for row in rows
    ]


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
    partitions = [
        partition.name
        for partition in look.facts.partitions or ()
        if partition.leader >= 0 and partition.leader not in brokers.silent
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
    with connect(AclAdmin, look.session) as admin:
        return admin.list_acls(topics=SCHEMAS_TOPIC)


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


# The parts of the facts, in the order in which they are asked for: later ones use earlier ones.
PARTS: Final[Mapping[str, Callable[[Look], Any]]] = {
    "quorum": quorum_of,
    "partitions": partitions_of,
    "broker_settings": broker_settings_of,
    "topic_settings": topic_settings_of,
    "schema_acls": schema_acls_of,
    "archives": lambda look: archive_reports(look.brokers) if look.facts.is_raftlog else {},
    "failed_stores": lambda look: failed_stores(look.brokers, look.facts.archives or {}),
    "health": lambda look: health_reports(look.brokers) if look.facts.is_raftlog else {},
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
        *queues_of(look.brokers, look.facts, now_ms=wall_ms()),
        *ordered_queues_of(look.pipeline, look.facts, now_ms=wall_ms()),
    ],
    "groups": lambda look: look.pipeline.groups,
    "readings": lambda look: all_readings(look.pipeline, look.facts, now_ms=wall_ms()),
    "beyond_end": lambda look: offsets_beyond_end(look.pipeline),
    "rebalances": lambda look: rebalances_of(
        look.brokers, active_groups(look.pipeline), look.facts, now_ms=wall_ms
    ),
    "backlogs": lambda look: growing_backlogs(
        look.brokers, stopped_groups(look.pipeline, "consumer"), now_ms=wall_ms()
    ),
}
