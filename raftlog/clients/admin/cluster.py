"""`Admin`'s methods for the whole cluster: its brokers, their APIs and disks, and its features."""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftlog.clients.connection.brokers import NO_LEADER
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from .arguments import OnError, Partitions, choose, successes, whole_number
from .checked_calls import seconds_of
from .choosing import broker_ids, node_id_of
from .connected import Connected
from .queries import features
from .queries.cluster import check_stopped, machines_of, registered_brokers, unregister
from .queries.features import Feature
from .queries.log_dirs import LogDirectory, directories_of
from .queries.partitions import grouped, health_of
from .queries.quorum import describe_quorum
from .queries.reassignments import count_added

if TYPE_CHECKING:
    from .stopping import StopVerdict


@dataclass(frozen=True, slots=True)
class Broker:
    """A registered broker. A fenced broker is down, or has lost contact with the controller."""

    id: int
    host: str
    port: int
    rack: str | None
    is_fenced: bool


@dataclass(frozen=True, slots=True)
class BrokerDescription(Broker):
    """A broker with its load.

    `leads`, `replicas` and `in_sync` count the partitions that it leads, that it has a replica of,
    and that it is in sync for. `failed_directories` are its log directories that are offline.
    `machine` is its `broker.machine`, if it has one and is running.
    """

    leads: int
    replicas: int
    in_sync: int
    failed_directories: tuple[str, ...]
    machine: str | None = None


@dataclass(frozen=True, slots=True)
class ClusterDescription:
    """A cluster.

    `controller` is the active controller, or None if the cluster does not report it. The counts
    include internal topics.
    """

    id: str
    controller: int | None
    topics: int
    partitions: int
    under_replicated: int
    leaderless: int
    brokers: tuple[BrokerDescription, ...]


@dataclass(frozen=True, slots=True)
class SupportedApi:
    """An API of Kafka's protocol, with the lowest and highest version that a broker supports."""

    key: int
    name: str
    lowest: int
    highest: int


class ClusterAdmin(Connected):
    """Describes the cluster and its brokers, and changes its features."""

    def describe_cluster(self) -> ClusterDescription:
        """Return the cluster's id and active controller, its partition health and broker loads."""
        metadata = self._brokers.retry(self._brokers.metadata)
        partitions = [partition for topic in metadata.topics for partition in topic.partitions]
        leads = Counter(partition.leader_id for partition in partitions)
        replicas = Counter(node for partition in partitions for node in partition.replica_nodes)
        in_sync = Counter(node for partition in partitions for node in partition.isr_nodes)
        brokers = tuple(
            BrokerDescription(
                *(broker.id, broker.host, broker.port, broker.rack, broker.is_fenced),
                leads=leads[broker.id],
                replicas=replicas[broker.id],
                in_sync=in_sync[broker.id],
                **self._own_facts(broker),
            )
            for broker in self.list_brokers()
        )
        return ClusterDescription(
            id=metadata.cluster_id,
            controller=self._active_controller(),
            topics=len(metadata.topics),
            partitions=len(partitions),
            **health_of(metadata.topics, count_added(self._brokers, metadata.topics)),
            brokers=brokers,
        )

    def list_brokers(self) -> list[Broker]:
        """Return all registered brokers, sorted by id.

        Clusters before Kafka 4.0 leave out the brokers that are down.
        """
        registered = sorted(registered_brokers(self._brokers), key=lambda broker: broker.broker_id)
        # This request records the brokers' addresses, for use if the bootstrap servers fail.
        self._brokers.retry(lambda: self._brokers.metadata(()))
        return [
            Broker(broker.broker_id, broker.host, broker.port, broker.rack, bool(broker.is_fenced))
            for broker in registered
        ]

    def can_stop(
        self,
        nodes: int | Iterable[int],
        *,
        wait_s: float = 0,
        on_wait: Callable[[StopVerdict], object] | None = None,
    ) -> StopVerdict:
        """Say whether a node can stop now without costing the quorum, a leader or a minimum ISR.

        The result is true only for yes. Otherwise it has the costs.

        Args:
            nodes: The id of a broker or controller, or the ids of several that stop together.
            wait_s: Wait for a yes up to this long, unless waiting can't help. It may be `math.inf`.
            on_wait: Called with each answer after which the wait continues.

        Raises:
            NotFound: The cluster has no such node.
        """
        from .stopping import wait_for_stop  # It loads the protocol, which is slow.

        node_ids = broker_ids(nodes) if isinstance(nodes, Iterable) else (node_id_of(nodes),)
        if not node_ids:
            raise InvalidArgument("name at least one node")
        wait_s = seconds_of(wait_s, "wait_s", minimum=0, maximum=math.inf)
        return wait_for_stop(self._brokers, node_ids, wait_s=wait_s, on_wait=on_wait)

    def unregister_broker(self, broker: int) -> None:
        """Remove the registration of a broker that will not come back.

        Its replicas stay assigned to it; `decommission_broker` moves them.

        Args:
            broker: The id of the broker.

        Raises:
            NotFound: The broker is not registered.
            ClientError: The broker is running.
        """
        check_stopped(self._brokers, node_id_of(broker))
        unregister(self._brokers, broker)

    def list_apis(self, broker: int | None = None) -> list[SupportedApi]:
        """Return the APIs that a broker supports, sorted by key.

        Args:
            broker: The id of the broker to ask. By default, any broker answers.
        """
        from raftlog.base.protocol.messages import api_name

        node_id = None if broker is None else node_id_of(broker)
        supported = self._brokers.retry(lambda: self._brokers.client(node_id).supported_versions())
        return [SupportedApi(key, api_name(key), *supported[key]) for key in sorted(supported)]

    def describe_log_dirs(
        self,
        brokers: Iterable[int] | None = None,
        *,
        partitions: Partitions | None = None,
        on_error: OnError[int] | None = None,
    ) -> dict[int, tuple[LogDirectory, ...]]:
        """Return the log directories of each broker.

        Args:
            brokers: The ids of the brokers. The default is all running brokers.
            partitions: List only the replicas of these, such as `["orders", ("audit", 0)]`.
            on_error: Called with the id of each broker that fails, and its error. Without it, the
                first error is raised after all have been tried.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
            Unreachable: A broker does not answer.
        """
        topics = None if partitions is None else grouped(choose(self._brokers, partitions))
        found: dict[int, tuple[LogDirectory, ...] | ClientError] = {}
        if brokers is None:
            node_ids = self._brokers.retry(self._brokers.node_ids)
        else:
            node_ids = sorted(set(broker_ids(brokers)))
        for node_id in node_ids:
            try:
                found[node_id] = tuple(directories_of(self._brokers, node_id, topics))
            except ClientError as problem:
                found[node_id] = problem
        return successes(found, on_error, subject="broker {}")

    def list_features(self) -> list[Feature]:
        """Return the cluster's features with their levels, sorted by name."""
        return list(features.list_features(self._brokers))

    def upgrade_features(
        self, levels: Mapping[str, int] | None = None, *, validate_only: bool = False
    ) -> dict[str, int]:
        """Raise the levels of features, all or none, and return the new levels.

        Afterwards, nodes that do not support a level can't join the cluster.

        Args:
            levels: The new level of each feature, such as `{"group.version": 1}`. By default, all
                features get the highest level that is supported.
            validate_only: Only let the cluster check the request, and change nothing.

        Raises:
            Refused: The controller rejects a level.
        """
        wanted = features.highest_levels(self._brokers) if levels is None else levels
        return self._update_features(wanted, features.UPGRADE, validate_only=validate_only)

    def downgrade_features(
        self, levels: Mapping[str, int], *, unsafe: bool = False, validate_only: bool = False
    ) -> dict[str, int]:
        """Lower the levels of features, all or none, and return the new levels.

        Args:
            levels: The new level of each feature.
            unsafe: Allow a downgrade that loses metadata.
            validate_only: Only let the cluster check the request, and change nothing.

        Raises:
            Refused: The controller rejects a level.
        """
        upgrade_type = features.UNSAFE_DOWNGRADE if unsafe else features.SAFE_DOWNGRADE
        return self._update_features(levels, upgrade_type, validate_only=validate_only)

    def _update_features(
        self, levels: Mapping[str, int], upgrade_type: int, *, validate_only: bool
    ) -> dict[str, int]:
        if not isinstance(levels, Mapping) or not all(isinstance(name, str) for name in levels):
            raise InvalidArgument(
                f"{levels!r} does not map features to levels, as {{'group.version': 1}} does"
            )
        wanted = {
            name: whole_number(level, f"the level of {name}", minimum=0)
            for name, level in levels.items()
        }
        problems = features.update_features(
            self._brokers, wanted, upgrade_type, validate_only=validate_only
        )
        for problem in problems.values():
            if problem is not None:
                raise problem
        return wanted

    def _own_facts(self, broker: Broker) -> dict[str, Any]:
        """Return the fields of a BrokerDescription that only the broker itself can report.

        The request is not retried if the broker does not answer.
        """
        found: dict[str, Any] = {"failed_directories": ()}
        if not broker.is_fenced:
            with contextlib.suppress(ClientError):
                directories = directories_of(self._brokers, broker.id, {}, is_patient=False)
                found["failed_directories"] = tuple(
                    each.directory for each in directories if each.error
                )
                found["machine"] = machines_of(self._brokers, [broker.id]).get(broker.id)
        return found

    def _active_controller(self) -> int | None:
        """Return the leader of the metadata quorum, and wait for it during an election.

        Clusters with ZooKeeper do not report it.
        """

        def ask() -> int:
            leader: int = describe_quorum(self._brokers.client()).leader_id
            if leader < 0:
                raise NO_LEADER
            return leader

        try:
            return self._brokers.retry(ask)
        except ClientError:
            return None
