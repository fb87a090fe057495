"""Gathers the facts for node/core/stop_rule.py by requests that any Kafka cluster answers.

Metadata alone proves nothing: a dead node stays in the ISR until it is fenced, and one broker's
metadata may be stale. So a broker counts only if it answers, a replica only if all brokers that
stay list it in the ISR, and a voter only if it fetches while it is watched.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import INTERNAL_TOPICS, TopicPartition
from raftlog.base.protocol.health_report import CONFIG_NAME, HealthReport
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import (
    ClientError,
    NotAuthorized,
    NotFound,
    Refused,
    Unreachable,
)
from raftlog.clients.connection.lookups import metadata_request
from raftlog.clients.connection.parallel import in_parallel
from raftlog.node.core.stop_rule import PartitionFacts, StopCost, StopCosts

from .evidence import nodes_text
from .queries.cluster import registered_brokers
from .queries.configs import TOPIC, Resource, broker_report, config_values, visible_configs
from .queries.log_dirs import directories_of
from .queries.partitions import partitions_in
from .queries.quorum import describe_quorum, leader_time_ms
from .queries.reassignments import count_added
from .queries.rights import may_hide

MIN_ISR: Final = "min.insync.replicas"
ANSWER_S_MAX: Final = 5.0  # A broker that takes longer does not count.
# An idle voter of Apache Kafka fetches every 0.5 s.
WATCH_S_MAX: Final = 2.5
WATCH_PAUSE_S: Final = 0.05
# The first may be a fetch that was waiting at the leader when its sender died.
FETCHES_MIN: Final = 2
WAIT_PAUSE_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class StopVerdict:
    """Whether some nodes can stop now. It is true only if they can, which is if it has no costs."""

    nodes: tuple[int, ...]
    costs: tuple[StopCost, ...]

    def __bool__(self) -> bool:
        return not self.costs

    @property
    def can_waiting_help(self) -> bool:
        """False if there are costs, and each of them remains even when all nodes are healthy."""
        return not self.costs or not all(cost.is_lasting for cost in self.costs)

    @property
    def headline(self) -> str:
        """The answer in a few words, such as `node 2 can stop now`."""
        nodes = nodes_text(self.nodes)
        if not self.costs:
            return f"{nodes} can stop now"
        if all(cost.kind == "unknown" for cost in self.costs):
            return f"can't tell whether {nodes} can stop"
        return f"{nodes} can't stop {'now' if self.can_waiting_help else 'without a cost'}"


class BrokerView(NamedTuple):
    """What one broker has answered. `topics` are those of its Metadata response."""

    topics: list[Any]
    is_loading: bool = False  # It is still loading groups or transactions.


class _Quorum(NamedTuple):
    voters: frozenset[int] = frozenset()
    working: frozenset[int] = frozenset()
    observers: frozenset[int] = frozenset()


class _CannotTell(Exception):
    """A fact is missing that may be known a moment later."""


def wait_for_stop(
    brokers: Brokers,
    nodes: Collection[int],
    *,
    wait_s: float,
    on_wait: Callable[[StopVerdict], object] | None = None,
) -> StopVerdict:
    """Return the verdict once it is yes, waiting can't help, or `wait_s` is over.

    Raises ClientError. Only a cluster that can't be reached at the beginning raises Unreachable.
    """
    deadline_s = monotonic_s() + wait_s
    brokers.retry(brokers.client)
    while True:
        verdict = judge_stop(brokers, nodes)
        if verdict or not verdict.can_waiting_help or monotonic_s() >= deadline_s:
            return verdict
        if on_wait is not None:
            on_wait(verdict)
        time.sleep(WAIT_PAUSE_S)


def judge_stop(brokers: Brokers, nodes: Collection[int]) -> StopVerdict:
    """Return what it would cost to stop these nodes now. Raises NotFound, NotAuthorized."""
    try:
        costs = _costs(brokers, frozenset(nodes))
    except (_CannotTell, Unreachable, Refused) as error:
        if isinstance(error, NotAuthorized) and error.code == Code.CLUSTER_AUTHORIZATION_FAILED:
            raise _lacks("this user may not describe the cluster", error.code) from None
        if isinstance(error, NotFound | NotAuthorized):
            raise
        costs = (StopCost("unknown", str(error)),)
    return StopVerdict(tuple(sorted(set(nodes))), costs)


def _costs(brokers: Brokers, stopping: frozenset[int]) -> tuple[StopCost, ...]:
    quorum = _watch_quorum(brokers, stopping)
    registered = {each.broker_id: each for each in registered_brokers(brokers)}
    unfenced = {node for node, each in registered.items() if not each.is_fenced}
    answers = in_parallel(lambda node: _view_of(brokers, node), sorted(unfenced))
    views = {node: view for node, view in answers.items() if view is not None}
    if unfenced and not views:
        raise _CannotTell("each broker is stopping, or does not answer at its advertised address")

    known = {*registered, *quorum.voters, *quorum.observers}
    for view in views.values():
        known.update(node for _, each in partitions_in(view.topics) for node in each.replica_nodes)
    if unknown := stopping - known:
        raise NotFound(
            Code.BROKER_ID_NOT_REGISTERED,
            f"the cluster has no {nodes_text(unknown)}: it has {nodes_text(known)}",
        )
    if stopping & unfenced and may_hide(brokers):
        _check_all_visible(brokers, stopping & unfenced, views)

    costs = StopCosts(stopping)
    # A voter whose broker has fallen silent may have died since it was watched.
    costs.add_quorum(quorum.voters, working=quorum.working - (unfenced - views.keys()))
    partitions = list(agreed_partitions(views, stopping))
    minimums = _minimums(brokers, {each.name.topic for each in partitions})
    added = count_added(brokers, next(iter(views.values())).topics) if partitions else {}
    for each in partitions:
        facts = each._replace(
            min_insync_replicas=minimums[each.name.topic], is_moving=each.name in added
        )
        costs.add_partition(facts, working=views.keys())
    return costs.total()


def agreed_partitions(
    views: Mapping[int, BrokerView], stopping: frozenset[int]
) -> Iterator[PartitionFacts]:
    """Yield the partitions that have a stopping node in the ISR, without their minimum.

    Where the brokers differ within the newest leader epoch, the worse case counts. A stopping node
    is believed only about what it leads, so that its own stale metadata can't prevent its restart.
    """
    seen: dict[TopicPartition, dict[int, Any]] = {}
    for node, view in views.items():
        for name, partition in partitions_in(view.topics):
            seen.setdefault(name, {})[node] = partition
    loading = {node for node, view in views.items() if view.is_loading}

    for name, by_node in sorted(seen.items()):
        newest = max(by_node.values(), key=lambda each: each.leader_epoch)
        current = {
            node: each for node, each in by_node.items() if each.leader_epoch == newest.leader_epoch
        }
        believed = [
            each for node, each in current.items() if node not in stopping or node == each.leader_id
        ] or [newest]
        isrs = [set(each.isr_nodes) for each in believed]
        if leaving := stopping & set.union(*isrs):
            yield PartitionFacts(
                name,
                leader=max(each.leader_id for each in believed),
                replicas={node for each in believed for node in each.replica_nodes},
                isr=leaving | set.intersection(*isrs),
                min_insync_replicas=1,
                loading=loading if name.topic in INTERNAL_TOPICS else (),
            )


def _watch_quorum(brokers: Brokers, stopping: frozenset[int]) -> _Quorum:
    """Watch the voters until a majority that stays has fetched all that was committed before."""
    if not brokers.client().supports(ApiKey.DESCRIBE_QUORUM):
        return _Quorum()  # A cluster with ZooKeeper has no voters.
    first = quorum = _describe_quorum(brokers)
    began_ms = leader_time_ms(first)
    voters = frozenset(voter.replica_id for voter in first.current_voters)
    fetches_ms: dict[int, set[int]] = {node: set() for node in voters}
    deadline_s = monotonic_s() + WATCH_S_MAX
    while True:
        working = {quorum.leader_id}
        possible = set()  # The voters that have fetched lately, and so are worth a wait.
        for voter in quorum.current_voters:
            node = voter.replica_id
            if began_ms is not None and voter.last_fetch_timestamp > began_ms:
                fetches_ms[node].add(voter.last_fetch_timestamp)
            if began_ms is not None and voter.last_fetch_timestamp > began_ms - 1000 * WATCH_S_MAX:
                possible.add(node)
            is_heard = began_ms is None or len(fetches_ms[node]) >= FETCHES_MIN
            if is_heard and voter.log_end_offset >= first.high_watermark:
                working.add(node)

        is_settled = (
            stopping.isdisjoint(voters)
            or possible - stopping <= working
            or monotonic_s() >= deadline_s
        )
        if is_settled:
            observers = frozenset(each.replica_id for each in quorum.observers)
            return _Quorum(voters, frozenset(working), observers)
        time.sleep(WATCH_PAUSE_S)
        quorum = _describe_quorum(brokers)
        is_same = {voter.replica_id for voter in quorum.current_voters} == voters
        if quorum.leader_epoch != first.leader_epoch or not is_same:
            raise _CannotTell("the quorum's leader or voters have just changed")


def _describe_quorum(brokers: Brokers) -> Any:
    try:
        return brokers.retry(lambda: describe_quorum(brokers.client()))
    except ClientError as error:
        if is_retriable(error) or getattr(error, "code", None) == Code.REQUEST_TIMED_OUT:
            raise _CannotTell("no active controller answers; `raftlog doctor` says why") from None
        raise


def _view_of(brokers: Brokers, node: int) -> BrokerView | None:
    """Return None if the broker does not answer, is stopping, or does not count itself as live."""
    with until(monotonic_s() + limited(ANSWER_S_MAX)):
        try:
            metadata = brokers.ask(ApiKey.METADATA, metadata_request(None), node_id=node)
        except ClientError:
            return None
        if all(each.node_id != node for each in metadata.brokers):
            return None
        report = None
        # Apache Kafka has no such report, and the user may lack the right to it.
        with suppress(Refused):
            report = broker_report(brokers, node, CONFIG_NAME, HealthReport.parse, about="health")
    if report is not None and report.is_stopping:
        return None
    return BrokerView(metadata.topics, report is not None and report.unloaded_partitions > 0)


def _check_all_visible(
    brokers: Brokers, nodes: Collection[int], views: Mapping[int, BrokerView]
) -> None:
    """Raise NotAuthorized if ACLs hide topics of these brokers. Log directories list them all."""
    visible = {topic.name for view in views.values() for topic in view.topics}
    for node in sorted(nodes):
        if node not in views:
            raise _CannotTell(
                f"node {node} does not answer, but is not fenced yet, and only it could say "
                "whether it has topics that this user may not see"
            )
        directories = directories_of(brokers, node, None)
        unlisted = {each.topic for found in directories for each in found.replicas} - visible
        # The others were deleted, or are stray.
        topics = brokers.metadata(sorted(unlisted)).topics if unlisted else ()
        if any(topic.error_code == Code.TOPIC_AUTHORIZATION_FAILED for topic in topics):
            raise _lacks(f"node {node} has topics that this user may not see")


def _minimums(brokers: Brokers, topics: Collection[str]) -> dict[str, int]:
    """Return the `min.insync.replicas` of each topic."""
    configs = visible_configs(brokers, TOPIC, sorted(topics), [MIN_ISR])
    for name in sorted(topics):
        if MIN_ISR not in configs.get(name, ()):
            try:
                configs[name] = config_values(brokers, Resource(TOPIC, name), [MIN_ISR])
            except NotAuthorized:
                raise _lacks(f"this user may not read the {MIN_ISR} of topic {name}") from None
            except NotFound:
                raise _CannotTell(f"topic {name} is being created or deleted") from None
    return {name: int(configs[name][MIN_ISR]) for name in topics}


def _lacks(problem: str, code: int = Code.TOPIC_AUTHORIZATION_FAILED) -> NotAuthorized:
    return NotAuthorized(
        code,
        f"{problem}, so there is no answer. The user needs `describe` on the cluster, "
        "and `describe` and `describe-configs` on all topics",
    )
