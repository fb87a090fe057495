"""The metrics of a node, read from its parts.

Counters end in `_total`, units are seconds and bytes, and the number of labelled series is limited.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple, Protocol

from raftlog.base.environment import ConnectionSlots
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NodeId
from raftlog.base.protocol.apis import api_name
from raftlog.node.core.metadata.entities import FaultKind
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.telemetry.instances import Point
from raftlog.node.network.latencies import BUCKETS_S as LATENCY_BUCKETS_S
from raftlog.node.network.latencies import Latencies, Latency
from raftlog.node.server.broker_role import BrokerRole
from raftlog.node.server.controller_role import ControllerRole
from raftlog.node.server.metrics.archive import archive_families
from raftlog.node.server.metrics.damage import damage_families
from raftlog.node.server.metrics.loop_watch import BUCKETS_S, LoopWatch
from raftlog.node.storage.directories.disk_watch import FLUSH_BUCKETS_S
from raftlog.node.storage.manager import LogManager

TOPICS_NAMED_MAX: Final = 1_000  # Further ones are added up in the topic OTHER_TOPICS.
OFFSETS_MAX: Final = 10_000  # Series of partitions, and of groups. Further ones are left out.
OTHER_TOPICS: Final = "(others)"


class Node(Protocol):
    """The parts of `server.node.Node` that the metrics are read from."""

    logs: LogManager | None
    broker: BrokerRole | None
    controller: ControllerRole | None
    loop_watch: LoopWatch | None
    connection_slots: ConnectionSlots | None

    @property
    def node_id(self) -> NodeId: ...
    @property
    def image(self) -> MetadataImage: ...
    @property
    def is_ready(self) -> bool: ...
    @property
    def is_active_controller(self) -> bool: ...


# Name, description, and the function that reads the value. It raises _Absent if the node lacks the
# role that has the value.
Figure = tuple[str, str, Callable[[Node], float]]

FIGURES: Final[tuple[Figure, ...]] = (
    ("kafka_server_broker_state", "1 while this broker serves.", lambda node: float(node.is_ready)),
    (
        "kafka_server_broker_epoch",
        "Epoch of this broker's registration.",
        lambda node: _present(_present(node.broker).lifecycle).broker_epoch,
    ),
    (
        "kafka_server_metadata_applied_offset",
        "Last applied offset of the metadata log.",
        lambda node: node.image.offset - 1,
    ),
    (
        "kafka_server_replica_manager_partition_count",
        "Partitions this broker hosts.",
        lambda node: _replica_counts(node).hosted,
    ),
    (
        "kafka_server_replica_manager_leader_count",
        "Partitions this broker leads.",
        lambda node: _replica_counts(node).leaders,
    ),
    (
        "kafka_server_replica_manager_under_replicated_partitions",
        "Partitions led here whose ISR lacks a replica.",
        lambda node: _replica_counts(node).under_replicated,
    ),
    (
        "kafka_server_replica_manager_under_min_isr_partition_count",
        "Partitions led here that refuse writes with acks=all, because their ISR is too small.",
        lambda node: sum(
            not partition.leading.has_enough_replicas(partition.min_insync_replicas)
            for partition in _present(node.broker).replicas.hosted()
            if partition.leading is not None
        ),
    ),
    (
        "kafka_server_replica_manager_offline_replica_count",
        (
            "Partitions of this broker whose log directory is offline, "
            "or has no room to set their records aside."
        ),
        lambda node: _present(node.broker).replicas.offline_count,
    ),
    (
        "kafka_log_disk_hung",
        "1 while a disk of this broker hangs: operations wait, and no flush has ended for 3.75 s.",
        lambda node: float(_present(node.broker).replicas.disks.hang is not None),
    ),
    (
        "kafka_log_cleaner_uncleanable_partitions_count",
        "Partitions that are no longer compacted here, because of an unexpected error.",
        lambda node: _present(node.broker).replicas.cleaner.uncleanable_count,
    ),
    (
        "kafka_log_cleaner_backlog_bytes",
        "Bytes that are not compacted yet, in the partitions here that are due for compaction.",
        lambda node: _present(node.broker).replicas.cleaner.backlog_bytes,
    ),
    (
        "kafka_log_set_aside_bytes",
        (
            "Records that may have been committed, that replicas have set aside, "
            "and that are not restored yet."
        ),
        lambda node: sum(
            entry.aside.size_bytes
            for entry in _present(node.broker).replicas.aside.entries()
            if not entry.is_restored
        ),
    ),
    (
        "kafka_log_set_aside_waiting_replicas",
        "Replicas that stay offline because there is no room to set their records aside.",
        lambda node: len(_present(node.broker).replicas.aside.waiting),
    ),
    (
        "kafka_server_socket_connections",
        "Open connections of clients and brokers.",
        lambda node: _connections(node.broker),
    ),
    (
        "kafka_server_socket_connections_refused_total",
        "Connections that were refused because of a limit or a quota.",
        lambda node: _refused_connections(node),
    ),
    (
        "kafka_server_replication_bytes_out_total",
        "Bytes of records that followers fetched here.",
        lambda node: _present(node.broker).fetches.responses.replication_bytes_out,
    ),
    (
        "kafka_server_replica_manager_producer_id_count",
        "Producer ids that the logs of this broker keep. An id counts once in each partition.",
        lambda node: sum(
            len(log.producers)
            for directory in _present(node.logs).online
            for log in directory.logs.values()
        ),
    ),
    (
        "kafka_server_transactions_open",
        "Open transactions that this broker coordinates.",
        lambda node: _present(node.broker).transactions.open_count,
    ),
    (
        "kafka_server_transactions_committed_total",
        "Transactions committed here.",
        lambda node: _present(node.broker).transactions.committed_count,
    ),
    (
        "kafka_server_transactions_aborted_total",
        "Transactions aborted here.",
        lambda node: _present(node.broker).transactions.aborted_count,
    ),
    (
        "kafka_server_transactions_timed_out_total",
        "Transactions aborted here because they took too long.",
        lambda node: _present(node.broker).transactions.timed_out_count,
    ),
    (
        "kafka_server_coordinator_unloaded_partitions",
        (
            "Partitions of groups, transactions and share groups whose replica here would have to "
            "be loaded after an election."
        ),
        lambda node: _present(node.broker).coordinator_backlogs().count(None),
    ),
    (
        "kafka_server_coordinator_standby_lag_records",
        (
            "Committed records that this broker has not replayed, "
            "in the loaded partitions of groups, transactions and share groups."
        ),
        lambda node: sum(count or 0 for count in _present(node.broker).coordinator_backlogs()),
    ),
    (
        "kafka_server_event_loop_hold_max_seconds",
        "Longest time that the event loop was held, since the start.",
        lambda node: _present(node.loop_watch).longest_s,
    ),
    (
        "kafka_server_event_loop_wait_seconds_total",
        (
            "Time that the event loop has waited in calls, such as those to a disk. "
            "Only stalls of about half a second or more count."
        ),
        lambda node: _present(node.loop_watch).waited_s,
    ),
    (
        "kafka_share_dead_letters_total",
        "Records that share groups gave up here.",
        lambda node: _present(node.broker).dead_letters.written_count,
    ),
    (
        "kafka_share_dead_letters_failed_total",
        (
            "Records that share groups gave up here, "
            "and that could not be written to a topic for dead letters."
        ),
        lambda node: _present(node.broker).dead_letters.failed_count,
    ),
    (
        "kafka_controller_active_controller_count",
        "1 on the active controller.",
        lambda node: float(node.is_active_controller),
    ),
    (
        "kafka_controller_active_broker_count",
        "Unfenced brokers.",
        lambda node: _brokers(node, fenced=False),
    ),
    (
        "kafka_controller_fenced_broker_count",
        "Fenced brokers.",
        lambda node: _brokers(node, fenced=True),
    ),
    (
        "kafka_controller_global_topic_count",
        "Topics of the cluster.",
        lambda node: len(node.image.topics),
    ),
    (
        "kafka_controller_global_partition_count",
        "Partitions of the cluster.",
        lambda node: _partition_counts(node).total,
    ),
    (
        "kafka_controller_offline_partitions_count",
        "Partitions without a leader.",
        lambda node: _partition_counts(node).offline,
    ),
    (
        "kafka_raft_current_leader",
        "Node id of the quorum's leader, -1 while there is none.",
        lambda node: _present(node.controller).quorum.leadership.leader_id,
    ),
    (
        "kafka_raft_current_epoch",
        "Epoch of the quorum.",
        lambda node: _present(node.controller).quorum.leadership.epoch,
    ),
    (
        "kafka_raft_high_watermark",
        "Committed end of the metadata log.",
        lambda node: _present(node.controller).quorum.high_watermark,
    ),
    (
        "kafka_raft_connections",
        "Open connections on the controllers' listener.",
        lambda node: _connections(node.controller),
    ),
)

# The metrics with one series for each topic, and their descriptions.
TOPIC_METRICS: Final = {
    "kafka_server_messages_in_total": "Records that producers wrote here.",
    "kafka_server_bytes_in_total": "Bytes that producers wrote here.",
    "kafka_server_bytes_out_total": "Bytes that consumers fetched here.",
    "kafka_log_size_bytes": "Bytes of the logs of this node.",
}

# The errors of a write that the cluster causes, by the label `reason`.
REFUSALS: Final = {
    "disk": (ErrorCode.kafka_storage_error,),
    "replicas": (ErrorCode.not_enough_replicas, ErrorCode.not_enough_replicas_after_append),
}

CLIENT_METRIC_PREFIX: Final = "org.apache.kafka."
_CLIENT_METRIC: Final = "kafka_client_"
_INVALID_CHARACTER: Final = re.compile(r"[^a-zA-Z0-9_]")


class _Absent(Exception):
    """The node does not have the role that has this metric."""


def families(node: Node) -> Generator[None, None, list[Any]]:
    """Return all metrics as prometheus_client's families.

    This generator yields after each small piece of work, so that the caller can run it in slices.
    Collections are copied before a loop that yields, because they may change meanwhile.
    """
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    found: list[Any] = []
    for name, documentation, read in FIGURES:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        try:
            found.append(kind(name, documentation, value=float(read(node))))
        except _Absent:
            continue
        yield
    if node.logs is not None:
        found.append(_directories(node.logs))
    if node.logs is not None and node.broker is not None:
        found += damage_families(node.broker.repairs, node.logs)
    if node.loop_watch is not None:
        found.append(_loop_holds(node.loop_watch))
    listeners = [
        listener
        for role in (node.broker, node.controller)
        if role is not None
        for listener in role.listeners.values()
    ]
    found.extend(_requests([listener.latencies for listener in listeners]))
    if node.broker is not None:
        found.append(_flush_times(node.broker))
        found.append(_faults(node))
        found.append(_refused_writes(node.broker))
        found += _client_families(node.broker.telemetry.points())
        found += yield from _topic_families(node.broker)
        found += yield from _group_families(node.broker)
        found += yield from _share_group_families(node.broker)
        found += yield from _share_state_families(node.broker)
        if node.broker.archive_manager is not None:
            found += yield from archive_families(
                node.broker.archive_manager, topics_max=TOPICS_NAMED_MAX, other_topics=OTHER_TOPICS
            )
    return found


def _directories(logs: LogManager) -> Any:
    from prometheus_client.core import GaugeMetricFamily

    family = GaugeMetricFamily(
        "kafka_log_directory_offline",
        "1 if this log directory failed, 0 if it works.",
        labels=["directory"],
    )
    for directory in logs.directories:
        family.add_metric([directory.path], float(directory.failure is not None))
    return family


def _flush_times(broker: BrokerRole) -> Any:
    from prometheus_client.core import HistogramMetricFamily

    text = "Time of the completed flushes in this log directory."
    family = HistogramMetricFamily("kafka_log_flush_seconds", text, labels=["directory"])
    bounds = [*map(str, FLUSH_BUCKETS_S), "+Inf"]
    for disk in broker.replicas.disks.disks:
        buckets = list(zip(bounds, accumulate(disk.flush_counts), strict=True))
        family.add_metric([disk.directory.path], buckets, disk.flush_total_s)
    return family


def _refused_writes(broker: BrokerRole) -> Any:
    from prometheus_client.core import CounterMetricFamily

    text = (
        "Writes to a partition that were refused here, because a disk is full or has failed "
        "(disk), or with the error NOT_ENOUGH_REPLICAS (replicas). Each retry counts."
    )
    family = CounterMetricFamily("kafka_server_refused_writes_total", text, labels=["reason"])
    for reason, codes in REFUSALS.items():
        family.add_metric([reason], sum(broker.replicas.refused_writes[code] for code in codes))
    return family


def _faults(node: Node) -> Any:
    """Every broker reports the faults of all, because a faulty one may not answer."""
    from prometheus_client.core import GaugeMetricFamily

    text = (
        "Unfenced brokers that hand over their partitions for this kind of fault: "
        f"{', '.join(FaultKind)}."
    )
    family = GaugeMetricFamily("kafka_controller_faulty_broker_count", text, labels=["kind"])
    counts = Counter(
        kind
        for broker in node.image.brokers.values()
        if not broker.fenced
        for kind in {fault.kind for fault in broker.faults}
    )
    for kind in FaultKind:
        family.add_metric([kind.value], counts[kind])
    return family


def _loop_holds(watch: LoopWatch) -> Any:
    from prometheus_client.core import HistogramMetricFamily

    bounds = [*map(str, BUCKETS_S), "+Inf"]
    buckets = list(zip(bounds, accumulate(watch.counts), strict=True))
    text = "How long the event loop was held, at each look at it."
    return HistogramMetricFamily(
        "kafka_server_event_loop_hold_seconds", text, buckets=buckets, sum_value=watch.total_s
    )


def _requests(of_listeners: Iterable[Latencies]) -> list[Any]:
    """Return the requests of all listeners together, by API."""
    from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily

    text = "Time from a request to its response. A fetch may wait for records."
    family = HistogramMetricFamily("kafka_network_request_seconds", text, labels=["api"])
    text = "Requests that no fast path has taken. Only Produce and Fetch have one."
    general = CounterMetricFamily("kafka_network_general_path_requests", text, labels=["api"])
    together: defaultdict[int, Latency] = defaultdict(Latency)
    for latencies in of_listeners:
        for api_key, latency in latencies.items():
            total = together[api_key]
            total.counts = [
                one + other for one, other in zip(total.counts, latency.counts, strict=True)
            ]
            total.total_s += latency.total_s
            total.general_count += latency.general_count
    bounds = [*map(str, LATENCY_BUCKETS_S), "+Inf"]
    for api_key, latency in sorted(together.items()):
        family.add_metric(
            [api_name(api_key)],
            list(zip(bounds, accumulate(latency.counts), strict=True)),
            latency.total_s,
        )
        general.add_metric([api_name(api_key)], latency.general_count)
    return [family, general]


def _topic_families(broker: BrokerRole) -> Generator[None, None, list[Any]]:
    """Return each topic's traffic and size on this broker, and the offsets of leader partitions."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    sums: defaultdict[str, Counter[str]] = defaultdict(Counter)
    ends = GaugeMetricFamily(
        "kafka_log_end_offset", "End of each partition led here.", labels=["topic", "partition"]
    )
    starts = GaugeMetricFamily(
        "kafka_log_start_offset", "Start of each partition led here.", labels=["topic", "partition"]
    )
    for partition in list(broker.replicas.hosted()):
        topic, number = partition.name
        name = topic if topic in sums or len(sums) < TOPICS_NAMED_MAX else OTHER_TOPICS
        total = sums[name]
        total["kafka_server_messages_in_total"] += partition.records_in
        total["kafka_server_bytes_in_total"] += partition.bytes_in
        total["kafka_server_bytes_out_total"] += partition.bytes_out
        total["kafka_log_size_bytes"] += partition.log.segments.size_bytes
        if partition.leading is not None and len(ends.samples) < OFFSETS_MAX:
            ends.add_metric([topic, str(number)], partition.high_watermark)
            starts.add_metric([topic, str(number)], partition.log.log_start_offset)
        yield

    found: list[Any] = [ends, starts]
    for name, text in TOPIC_METRICS.items():
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        family = kind(name, text, labels=["topic"])
        for topic, total in sums.items():
            family.add_metric([topic], total[name])
        found.append(family)
        yield
    return found


def _group_families(broker: BrokerRole) -> Generator[None, None, list[Any]]:
    """Return the committed offsets of the groups that this broker coordinates.

    The lag is `kafka_log_end_offset` less these.
    """
    from prometheus_client.core import GaugeMetricFamily

    text = "Committed offset of each group that this broker coordinates."
    family = GaugeMetricFamily(
        "kafka_group_committed_offset", text, labels=["group", "topic", "partition"]
    )
    for shard in list(broker.coordinators.loaded_shards()):
        for group_id in list(shard.offsets.group_ids):
            for (topic, partition), value in list(shard.offsets.of_group(group_id).items()):
                if len(family.samples) < OFFSETS_MAX:
                    family.add_metric([group_id, topic, str(partition)], value.offset)
            yield
    return [family]


def _share_group_families(broker: BrokerRole) -> Generator[None, None, list[Any]]:
    """Return what share groups do with the records of the partitions that this broker leads."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    deliveries = CounterMetricFamily(
        "kafka_share_deliveries_total",
        "Records delivered to members of share groups here.",
        labels=["group"],
    )
    timeouts = CounterMetricFamily(
        "kafka_share_lock_timeouts_total",
        "Records that were not acknowledged in time.",
        labels=["group"],
    )
    acknowledgements = CounterMetricFamily(
        "kafka_share_acknowledgements_total",
        "Records that members acknowledged here.",
        labels=["group", "type"],
    )
    given_up = CounterMetricFamily(
        "kafka_share_records_given_up_total",
        "Records that were rejected here, or reached the delivery limit.",
        labels=["group"],
    )
    lost = CounterMetricFamily(
        "kafka_share_records_lost_total",
        "Records given up here without a dead letter, or deleted before the group finished them.",
        labels=["group"],
    )
    for group_id, counts in list(broker.share_groups.counts.items())[:TOPICS_NAMED_MAX]:
        deliveries.add_metric([group_id], counts.deliveries)
        given_up.add_metric([group_id], counts.given_up)
        lost.add_metric([group_id], counts.lost + counts.deleted)
        timeouts.add_metric([group_id], counts.lock_timeouts)
        for kind, count in counts.acknowledgements.items():
            acknowledgements.add_metric([group_id, kind.name.lower()], count)
        yield
    names = ["group", "topic", "partition"]
    in_flight = GaugeMetricFamily(
        "kafka_share_records_in_flight",
        "Offsets from the first unfinished record to the last one delivered.",
        labels=names,
    )
    waiting = GaugeMetricFamily(
        "kafka_share_records_waiting",
        "Released records that wait for the end of their back-off.",
        labels=names,
    )
    ages = GaugeMetricFamily(
        "kafka_share_oldest_record_age_seconds",
        "Age of the first record that a share group has not finished; 0 if it is not in memory.",
        labels=names,
    )
    for leader in list(broker.share_groups.partitions())[:OFFSETS_MAX]:
        if leader.records is not None:
            labels = [
                leader.key.group_id,
                leader.partition.name.topic,
                str(leader.partition.name.partition),
            ]
            in_flight.add_metric(labels, len(leader.records))
            waiting.add_metric(labels, leader.records.waiting_count)
            ages.add_metric(labels, leader.oldest_age_ms() / 1000)
        yield
    return [deliveries, timeouts, acknowledgements, given_up, lost, in_flight, waiting, ages]


def _share_state_families(broker: BrokerRole) -> Generator[None, None, list[Any]]:
    """Return the progress of share groups, from the share states that this broker coordinates."""
    from prometheus_client.core import GaugeMetricFamily

    text = (
        "Offset below which a share group has finished all records, "
        "plus the number of records that it has finished above."
    )
    family = GaugeMetricFamily(
        "kafka_share_group_finished_offset", text, labels=["group", "topic", "partition"]
    )
    names = broker.metadata.image.topic_names
    for shard in list(broker.share_coordinators.runtime.loaded_shards()):
        for (group_id, topic_id, partition), state in list(shard.states.items()):
            if state.start_offset >= 0 and topic_id in names and len(family.samples) < OFFSETS_MAX:
                family.add_metric(
                    [group_id, names[topic_id], str(partition)],
                    state.start_offset + max(state.delivery_complete_count, 0),
                )
            yield
    return [family]


def _client_families(pushed: Iterable[tuple[Mapping[str, str], Sequence[Point]]]) -> Iterator[Any]:
    """Return the metrics that clients have pushed (KIP-714).

    Their labels are the metric's own attributes and those that identify the client.
    """
    from prometheus_client.core import Metric

    families: dict[str, Any] = {}
    for client, points in pushed:
        for point in points:
            short_name = _INVALID_CHARACTER.sub("_", point.name.removeprefix(CLIENT_METRIC_PREFIX))
            name = _CLIENT_METRIC + short_name.removesuffix("_total")
            if name not in families:
                families[name] = Metric(
                    name,
                    f"Pushed by clients: {point.name}.",
                    "counter" if point.is_counter else "gauge",
                )
            labels = {_label(key): value for key, value in point.attributes} | dict(client)
            families[name].add_sample(
                f"{name}_total" if point.is_counter else name, labels, point.value
            )
    yield from families.values()


def _label(name: str) -> str:
    """Return a valid label name.

    It must not begin with a digit, and names with two underscores in front are reserved.
    """
    usable = _INVALID_CHARACTER.sub("_", name).lstrip("_")
    return usable if usable and not usable[0].isdigit() else f"attribute_{usable}"


def _present[Part](part: Part | None) -> Part:
    """Return a part of the node. Raises _Absent if the node does not have it."""
    if part is None:
        raise _Absent
    return part


class _ReplicaCounts(NamedTuple):
    hosted: int
    leaders: int
    under_replicated: int


class _PartitionCounts(NamedTuple):
    total: int
    offline: int


def _replica_counts(node: Node) -> _ReplicaCounts:
    """Count the partitions that this broker hosts, leads, and leads with an incomplete ISR.

    A replica that a reassignment is adding does not make an ISR incomplete.
    """
    _present(node.broker)
    hosted = leaders = under_replicated = 0
    for topic in node.image.topics.values():
        for partition in topic.partitions.values():
            hosted += node.node_id in partition.replicas
            if partition.leader == node.node_id:
                leaders += 1
                replication_factor = len(partition.replicas) - len(partition.adding)
                under_replicated += len(partition.isr) < replication_factor
    return _ReplicaCounts(hosted, leaders, under_replicated)


def _connections(role: Any) -> int:
    return sum(listener.connections for listener in _present(role).listeners.values())


def _refused_connections(node: Node) -> int:
    count = 0 if node.connection_slots is None else node.connection_slots.refused_count
    for role in (node.broker, node.controller):
        if role is not None:
            count += sum(listener.limits.refused_count for listener in role.listeners.values())
    return count


def _brokers(node: Node, *, fenced: bool) -> int:
    return sum(broker.fenced is fenced for broker in node.image.brokers.values())


def _partition_counts(node: Node) -> _PartitionCounts:
    """Count the partitions of the cluster, and those without a leader."""
    total = offline = 0
    for topic in node.image.topics.values():
        total += len(topic.partitions)
        offline += sum(partition.leader < 0 for partition in topic.partitions.values())
    return _PartitionCounts(total, offline)
