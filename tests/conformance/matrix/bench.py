"""One client and one cluster, with the reference client that verifies the results."""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from raftlog.base.config.flushing import FLUSH
from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR

from .client import Client, Member, Membership
from .outcome import WAIT_S, wait_for
from .reference import PARTITIONS, Reference

if TYPE_CHECKING:
    from clusters.local_cluster import LocalCluster

# With this variable the clients meet raftlog's own defaults. A `LocalCluster` flushes on request.
BEHAVIOUR: Final = {FLUSH: "1"} if os.environ.get("TEST_BUILT_IN_DEFAULTS") else KAFKA_BEHAVIOUR
CLUSTER_SETTINGS: Final = {
    **BEHAVIOUR,
    "offsets.topic.num.partitions": "5",
    "transaction.state.log.num.partitions": "5",
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "500",
    "broker.rack": "rack-{node}",
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
    "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
}


class Bench(Reference):
    """What the checks use: the client, the cluster, new names, and the reference client."""

    def __init__(self, client: Client, cluster: LocalCluster) -> None:
        super().__init__(cluster.bootstrap_servers)
        self.client = client
        self.cluster = cluster

    def name(self, kind: str = "t") -> str:
        return f"{kind}-{uuid.uuid4().hex[:8]}"

    def topic_for_old_records(self) -> str:
        """Create a topic without retention, which would delete such records at any moment."""
        return self.topic(1, retention_ms="-1")

    def topic(
        self,
        partitions: int = PARTITIONS,
        *,
        name: str = "",
        assignment: list[list[int]] | None = None,
        **config: str,
    ) -> str:
        """Create a topic with three replicas, or as assigned, and wait for its leaders.

        `_` in a config name stands for a dot.
        """
        name = name or self.name()
        settings = {key.replace("_", "."): value for key, value in config.items()}
        shape = {"replica_assignment": assignment} if assignment else {"replication_factor": 3}
        self.admin.create_topics(
            [NewTopic(name, len(assignment or ()) or partitions, config=settings, **shape)]
        )[name].result(WAIT_S)
        wait_for(
            lambda: (
                len([part for part in self.partitions(name) if part.leader > 0])
                == (len(assignment or ()) or partitions)
            ),
            f"leaders of {name}",
        )
        wait_for(lambda: self.exists(name), f"{name} to exist on all nodes")
        return name

    def exists(self, topic: str) -> bool:
        """True if every running node knows the topic."""
        return all(self._known(topic))

    def is_gone(self, topic: str) -> bool:
        """True if no running node knows the topic."""
        return not any(self._known(topic))

    def _known(self, topic: str) -> list[bool]:
        found = [
            self.cluster.metadata(node, topic=topic).topics
            for node in self.cluster.nodes.values()
            if node.running
        ]
        return [
            not topics[0].error_code and all(part.leader_id > 0 for part in topics[0].partitions)
            for topics in found
        ]

    def member(self, topic: str, group: str, *, of: Client | None = None, **options: Any) -> Member:
        """Start a group member of this client, or of another one."""
        return (of or self.client).member(Membership([topic], group, **options))

    def set_group_config(self, group: str, name: str, value: str) -> None:
        change = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ConfigResource.Type.GROUP, group, incremental_configs=[change])
        self.admin.incremental_alter_configs([resource])[resource].result(WAIT_S)

    @contextlib.contextmanager
    def killed(self, node_id: int) -> Iterator[None]:
        """Kill a node (kill -9).

        At the end start it again, if it is not running, and wait until it serves and all replicas
        are in sync.
        """
        self.cluster.kill(node_id)
        try:
            yield
        finally:
            if not self.cluster.nodes[node_id].running:
                self.cluster.start(node_id)
            self.cluster.wait_ready(
                brokers=sum(node.running for node in self.cluster.nodes.values())
            )
        wait_for(self._in_sync, f"node {node_id} to catch up")

    def knows(self, node_id: int) -> bool:
        """True if the broker is registered and not fenced."""
        return node_id in self.metadata().brokers

    def _in_sync(self) -> bool:
        topics = self.metadata().topics.values()
        return all(
            len(part.isrs) == len(part.replicas)
            for topic in topics
            for part in topic.partitions.values()
        )
