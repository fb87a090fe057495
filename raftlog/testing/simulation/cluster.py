"""A whole cluster of real nodes, with a simulated clock, random source, disk and network."""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections.abc import Callable, Mapping
from typing import Final

from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.base.config.loading import load
from raftlog.base.config.node import RACK_AWARE_SELECTOR, Settings
from raftlog.base.environment import Environment
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.server.node import Node
from raftlog.testing.host.crashable_node import CrashableEnvironment
from raftlog.testing.host.ports import role_settings
from raftlog.testing.simulation.memory_files import MemoryFiles
from raftlog.testing.simulation.memory_store import MemoryStore, StoreClient
from raftlog.testing.simulation.simulated_network import SimulatedNetwork
from raftlog.testing.simulation.virtual_time import OWNER, VirtualClock, VirtualTimeLoop

LOOK_EVERY_S: Final = 0.05
CLUSTER_ID: Final = "c2ltdWxhdGVkLWNsdXN0ZQ"

SIMULATED_SETTINGS: Final[Mapping[str, str]] = {
    **KAFKA_BEHAVIOUR,
    "replica.lag.time.max.ms": "3000",
    "replica.fetch.backoff.ms": "200",
    "offsets.topic.num.partitions": "2",
    "offsets.topic.replication.factor": "3",
    "transaction.state.log.num.partitions": "2",
    "transaction.state.log.replication.factor": "3",
    "share.coordinator.state.topic.num.partitions": "2",
    "share.coordinator.state.topic.segment.bytes": "4096",
    "log.segment.bytes": "4096",
    "offsets.topic.segment.bytes": "4096",
    "transaction.state.log.segment.bytes": "4096",
    "metadata.log.max.record.bytes.between.snapshots": "8192",
    "auto.create.topics.enable": "false",
    "leader.imbalance.check.interval.seconds": "10",
    "log.flush.offset.checkpoint.interval.ms": "5000",
    "replica.high.watermark.checkpoint.interval.ms": "5000",
    "replica.selector.class": RACK_AWARE_SELECTOR,
    # Deletes segments below the log start. Retention by time never applies: it takes years.
    "log.retention.check.interval.ms": "4000",
    "log.cleaner.backoff.ms": "700",
    "log.cleaner.min.cleanable.ratio": "0.2",
    "group.consumer.session.timeout.ms": "6000",
    "group.consumer.min.session.timeout.ms": "6000",
    "leader.replication.throttled.rate": "100000",
    "follower.replication.throttled.rate": "100000",
}


def rack_of(node_id: int) -> str:
    """Return the node's rack. Each node has its own."""
    return f"rack-{node_id}"


class SimulatedCluster:
    """A cluster of `nodes` nodes; the first `voters` of them are controllers too.

    Disks survive the crash of a node.
    """

    def __init__(
        self,
        *,
        nodes: int,
        voters: int,
        seed: int,
        settings: Mapping[str, str] | None = None,
        ports: Mapping[int, tuple[int, int]] | None = None,
    ) -> None:
        """`settings` override SIMULATED_SETTINGS.

        `ports` are those of each node's broker and controller.
        """
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualTimeLoop)
        self.loop = loop
        self.seed = seed
        self._settings = {**SIMULATED_SETTINGS, **(settings or {})}
        self.network = SimulatedNetwork(self.loop, random.Random(seed + 1))
        self.node_ids = list(range(1, nodes + 1))
        self.voters = self.node_ids[:voters]
        self.clocks = {node_id: VirtualClock(loop) for node_id in self.node_ids}
        self.disks = {
            node_id: MemoryFiles(wall_ms=self.clocks[node_id].wall_ms) for node_id in self.node_ids
        }
        self.store = MemoryStore(seed)  # The archive, if the settings have any `archive.url`.
        self.nodes: dict[int, Node] = {}
        self.newest = MetadataImage()  # The newest committed image that any node has shown.
        self.events: list[tuple[float, str]] = []
        self._ports = ports or {
            node_id: (self.network.reserve_port(), self.network.reserve_port())
            for node_id in self.node_ids
        }
        # A "life" of a node lasts from one start to the next stop or crash.
        self._lives: dict[int, CrashableEnvironment] = {}
        self._store_clients: dict[int, StoreClient] = {}
        self._life_count = dict.fromkeys(self.node_ids, 0)
        # The main task of each running node. It also exists after the node has become ready.
        self._starting: dict[int, asyncio.Task[None]] = {}
        # The remaining tasks of a killed node raise errors. These are expected.
        self.loop.set_exception_handler(lambda _loop, _context: None)

    def note(self, event: str) -> None:
        """Add a line to the trace."""
        self.events.append((self.loop.time(), event))

    # --- state ------------------------------------------------------------------------------------

    def bootstrap_ports(self) -> list[int]:
        return [broker_port for broker_port, _ in self._ports.values()]

    def ports_of(self, node_id: int) -> tuple[int, int]:
        """Return the ports of the node's broker and of its controller."""
        return self._ports[node_id]

    @property
    def running(self) -> list[int]:
        return sorted(self._starting)

    def is_ready(self, node_id: int) -> bool:
        return (
            node_id in self._starting
            and node_id in self.nodes
            and self.nodes[node_id].is_ready
            and not self.nodes[node_id].failed.done()
        )

    def leaders(self) -> list[int]:
        """Return the running partition leaders, by the newest image, and the active controller.

        A node appears once for each partition that it leads.
        """
        found = [
            partition.leader
            for _, topic in sorted(self.newest.topics.items())
            for _, partition in sorted(topic.partitions.items())
        ]
        found += [
            node_id for node_id, node in sorted(self.nodes.items()) if node.is_active_controller
        ]
        return [node_id for node_id in found if node_id in self._starting]

    # --- processes --------------------------------------------------------------------------------

    def start(self, node_id: int) -> None:
        """Start a node in the background."""
        self.note(f"node {node_id} starts")
        self._life_count[node_id] += 1
        context = contextvars.copy_context()
        context.run(OWNER.set, self._owner(node_id))
        self._starting[node_id] = self.loop.create_task(self._start(node_id), context=context)

    def _owner(self, node_id: int) -> str:
        """Return the value of OWNER for the node's tasks. It changes with each start."""
        return f"{node_id}.{self._life_count[node_id]}"

    async def _start(self, node_id: int) -> None:
        store = self._store_clients[node_id] = self.store.client()
        crashable = CrashableEnvironment(
            Environment(
                clock=self.clocks[node_id],
                random=random.Random(f"{self.seed} {self._owner(node_id)}"),
                files=self.disks[node_id],
                network=self.network.view(node_id),
                store=lambda _url: store,
            )
        )
        self._lives[node_id] = crashable
        node = self._new_node(node_id, crashable.environment)
        node.metadata.subscribe(lambda image, _: self._image_seen(node_id, image))
        is_started = False
        try:
            self.nodes[node_id] = node
            await node.start()
            is_started = True
            await node.wait_until_ready()
        except Exception as error:
            if self._lives.get(node_id) is crashable:
                await self._ended(node_id, node, str(error), is_started=is_started)
            return
        self.note(f"node {node_id} is ready")
        await self._ended(node_id, node, await node.failed, is_started=True)

    def _new_node(self, node_id: int, environment: Environment) -> Node:
        return Node(self._settings_of(node_id), environment, cluster_id=CLUSTER_ID)

    def _image_seen(self, node_id: int, image: MetadataImage) -> None:
        if image.offset > self.newest.offset:
            self.newest = image

    async def _ended(self, node_id: int, node: Node, reason: str, *, is_started: bool) -> None:
        """Note that a node has failed and can't continue."""
        self.note(f"node {node_id} ends: {reason}")

    async def wait_until_ready(self) -> None:
        # Poll: nodes start and stop, so there is no single event to wait for.
        while not all(map(self.is_ready, self.running)):  # noqa: ASYNC110
            await asyncio.sleep(LOOK_EVERY_S)

    async def kill(self, node_id: int) -> None:
        """Kill the process."""
        if node_id in self._starting:
            node = self._cut_off(node_id)
            if node is not None:
                await node.kill()

    def _cut_off(self, node_id: int, *, silently: bool = False) -> Node | None:
        """Cut a node off from network, disk and store. `silently`: its machine has lost power."""
        self.note(f"node {node_id} {'loses power' if silently else 'is killed'}")
        starting = self._starting.pop(node_id)
        crashable = self._lives.pop(node_id, None)
        node = self.nodes.pop(node_id, None)
        self.network.drop_node(node_id, silently=silently)
        if crashable is not None:
            crashable.die()
            self._store_clients[node_id].die()
        starting.cancel()
        # The tasks of a frozen node can end only if they run again.
        self.loop.resume(self._owner(node_id))
        return node

    async def stop(self, node_id: int) -> None:
        """Shut the node down cleanly."""
        self.note(f"node {node_id} is asked to stop")
        node = self.nodes[node_id]
        starting = self._starting[node_id]
        context = contextvars.copy_context()
        context.run(OWNER.set, self._owner(node_id))
        await self.loop.create_task(node.stop(), context=context)
        if self.nodes.get(node_id) is node:  # It was not killed meanwhile.
            del self.nodes[node_id], self._starting[node_id], self._lives[node_id]
            starting.cancel()

    def pause(self, node_id: int) -> Callable[[], None]:
        """Freeze the node's process. Call the result to resume it."""
        owner = self._owner(node_id)
        self.note(f"node {node_id} freezes")
        self.loop.pause(owner)

        def resume() -> None:
            self.note(f"node {node_id} continues")
            self.loop.resume(owner)

        return resume

    def _settings_of(self, node_id: int) -> Settings:
        own = {
            **role_settings(node_id, self.voters, self._ports),
            "log.dirs": f"/node-{node_id}",
            "broker.rack": rack_of(node_id),
        }
        return load(overrides={**self._settings, **own})
