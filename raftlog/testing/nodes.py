"""Starts and stops the nodes of a test's cluster."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftlog.base.background import BackgroundTasks, cancel_and_wait
from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.config.types import text_of
from raftlog.base.environment import Environment, Files
from raftlog.base.errors import RaftlogError, StorageError
from raftlog.base.ids import NodeId
from raftlog.base.text.lists import join_list
from raftlog.node.server.node import Node
from raftlog.testing.clock import AdvancedClock, date_new_records
from raftlog.testing.faults.faults import Faults
from raftlog.testing.host.crashable_node import CrashableEnvironment
from raftlog.testing.host.ports import ReservedPorts, role_settings

VOTERS_MAX: Final = 5  # Further nodes are brokers only.
READY_TIMEOUT_MS: Final = 120_000

TEST_SETTINGS: Final[Mapping[str, str]] = {
    # A test's cluster stands in for a production Kafka.
    **KAFKA_BEHAVIOUR,
    # Shorter timeouts than on real networks, and fewer partitions of the internal topics.
    "broker.heartbeat.interval.ms": "500",
    "broker.session.timeout.ms": "3000",
    "replica.fetch.backoff.ms": "100",
    "offsets.topic.num.partitions": "5",
    "transaction.state.log.num.partitions": "5",
    "group.min.session.timeout.ms": "1000",
    "group.consumer.min.heartbeat.interval.ms": "100",
    "group.consumer.heartbeat.interval.ms": "500",
    "group.consumer.assignment.interval.ms": "0",
    "group.share.min.heartbeat.interval.ms": "100",
    "group.share.heartbeat.interval.ms": "500",
    "share.coordinator.state.topic.num.partitions": "5",
}


class NodeStarter:
    """Configures, starts and stops nodes. Use it only in the cluster's thread."""

    def __init__(
        self,
        node_ids: Sequence[NodeId],
        settings: Mapping[str, Any],
        racks: Sequence[str],
        *,
        cluster_id: str,
        directory: str,
        clock: AdvancedClock,
        files: Files,
        network: ReservedPorts,
        faults: Faults,
    ) -> None:
        # The ports of the broker's and the controller's listener. The cluster reserves them.
        self.ports: dict[NodeId, tuple[int, int]] = {}
        self.running: dict[NodeId, Node] = {}
        self._node_ids = node_ids
        self._settings = {name: text_of(value) or "" for name, value in settings.items()}
        self._racks = tuple(racks)
        self._cluster_id = cluster_id
        self._directory = directory
        self._clock = clock
        self._files = files
        self._network = network
        self._faults = faults
        self._environments: dict[NodeId, CrashableEnvironment] = {}
        self._background = BackgroundTasks()

    async def start(self, node_ids: Sequence[NodeId]) -> None:
        """Start nodes, and wait until they are ready. Raises RaftlogError, ValueError."""
        started = [self._start(node_id) for node_id in node_ids]
        try:
            async with asyncio.timeout(READY_TIMEOUT_MS / 1000):
                await asyncio.gather(*started)
        except TimeoutError:
            raise RaftlogError(
                f"nodes {list(node_ids)} were not ready within {READY_TIMEOUT_MS} ms"
            ) from None

    async def _start(self, node_id: NodeId) -> None:
        if node_id not in self.ports:
            raise ValueError(
                f"no node {node_id}: the cluster has {', '.join(map(str, self._node_ids))}"
            )
        # Wait until a failed node has ended. Otherwise its ports may still be in use.
        await self._background.wait()
        if node_id in self.running:
            raise ValueError(f"node {node_id} runs already")
        environment = Environment(
            clock=self._clock, random=random.Random(), files=self._files, network=self._network
        )
        crashable = self._faults.environment_of(node_id, environment)
        node = Node(self._settings_of(node_id), crashable.environment, cluster_id=self._cluster_id)
        self.running[node_id] = node
        self._environments[node_id] = crashable
        node.failed.add_done_callback(lambda _: self._background.spawn(self._end_failed(node)))
        await node.start()
        date_new_records(node, self._clock)
        await node.wait_until_ready()

    async def _end_failed(self, node: Node) -> None:
        """Kill a node that has failed, because a real one would exit."""
        if self.running.get(node.node_id) is node:
            await self.kill(node.node_id)

    async def stop(self, node_id: NodeId) -> None:
        """Shut down a node, and reserve its ports. Raises ValueError if it is not running."""
        node, _ = self._remove(node_id)
        await node.stop()
        self._reserve_ports(node_id)

    async def kill(self, node_id: NodeId) -> None:
        """End a node at once, and reserve its ports. Raises ValueError if it is not running."""
        node, crashable = self._remove(node_id)
        if node.logs is not None:
            # Otherwise tasks that are writing would log that the disk is out of reach.
            node.logs.abandon()
        crashable.die()
        if node.controller is not None:
            # Otherwise it would see its connections close, fence the others, and fail at its disk.
            with contextlib.suppress(StorageError):
                node.controller.quorum.abandon()
        await node.kill()
        self._reserve_ports(node_id)

    async def kill_all(self) -> None:
        """Kill all nodes, then cancel the remaining tasks, which would wait for them forever."""
        for node_id in list(self.running):
            with contextlib.suppress(Exception):
                await self.kill(node_id)
        # A cancelled task may start another one. `Cluster.call` limits the time for this.
        while waiting := asyncio.all_tasks() - {asyncio.current_task()}:
            await cancel_and_wait(waiting)

    def _remove(self, node_id: NodeId) -> tuple[Node, CrashableEnvironment]:
        if node_id not in self.running:
            raise ValueError(
                f"node {node_id} is not running; these are: "
                f"{', '.join(map(str, sorted(self.running))) or 'none'}"
            )
        return self.running.pop(node_id), self._environments.pop(node_id)

    def _reserve_ports(self, node_id: NodeId) -> None:
        for port in self.ports[node_id]:
            self._network.hold_while_down(port)

    def _settings_of(self, node_id: NodeId) -> Settings:
        replication_factor = str(min(3, len(self._node_ids)))
        own = {
            **role_settings(node_id, self._node_ids[:VOTERS_MAX], self.ports),
            "log.dirs": join_list([f"{self._directory}/node-{node_id}"]),
            "default.replication.factor": replication_factor,
            "offsets.topic.replication.factor": replication_factor,
        }
        if self._racks:
            own["broker.rack"] = self._racks[self._node_ids.index(node_id) % len(self._racks)]
        return load(overrides={**TEST_SETTINGS, **own, **self._settings})
