"""A whole cluster under the virtual clock, with what an operator does to its controllers."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Any, cast

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.node.network.peers import PeerUnreachable
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.server.node import Node
from raftlog.ops.datadir import recovery
from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.simulation.cluster.clients import Admin, Gone, Oracle
from tests.simulation.cluster.history import Recorder

WAIT_S_MAX = 60


class OperatedCluster(SimulatedCluster):
    """`own_settings` override those of single nodes. `ended` says why nodes have failed."""

    def __init__(self, **shape: Any) -> None:
        super().__init__(**shape)
        self.own_settings: dict[int, dict[str, str]] = {node_id: {} for node_id in self.node_ids}
        self.has_bootstrap_servers = False
        self.ended: dict[int, str] = {}
        self._recorder = Recorder(self.loop)

    def _settings_of(self, node_id: int) -> Settings:
        broker_port, controller_port = self._ports[node_id]
        is_voter = node_id in self.voters
        places = {voter: f"127.0.0.1:{self._ports[voter][1]}" for voter in self.voters}
        own = {
            "node.id": str(node_id),
            "process.roles": "broker,controller" if is_voter else "broker",
            "listeners": f"PLAINTEXT://127.0.0.1:{broker_port}"
            + (f",CONTROLLER://127.0.0.1:{controller_port}" if is_voter else ""),
            "log.dirs": f"/node-{node_id}",
        }
        if self.has_bootstrap_servers:
            own["controller.quorum.bootstrap.servers"] = ",".join(places.values())
        else:
            own["controller.quorum.voters"] = ",".join(
                f"{voter}@{place}" for voter, place in places.items()
            )
        return load(overrides={**self._settings, **own, **self.own_settings[node_id]})

    async def _ended(self, node_id: int, node: Node, reason: str, *, is_started: bool) -> None:
        self.ended[node_id] = reason

    def ports_of(self, node_id: int) -> tuple[int, int]:
        return self._ports[node_id]

    def move(self) -> None:
        """Give all nodes other ports."""
        self._ports = {
            node_id: (self.network.reserve_port(), self.network.reserve_port())
            for node_id in self.node_ids
        }

    async def start_other_cluster(self, ports: tuple[int, int]) -> Node:
        """Start the only node of another cluster, with these ports for clients and controllers."""
        listeners = f"PLAINTEXT://127.0.0.1:{ports[0]},CONTROLLER://127.0.0.1:{ports[1]}"
        settings = load(
            f"node.id=1\nlog.dirs=/other\nlisteners={listeners}\n"
            f"controller.quorum.voters=1@127.0.0.1:{ports[1]}"
        )
        node = Node(
            settings,
            Environment(
                self.clocks[1], random.Random(0), MemoryFiles(), self.network.view("other")
            ),
            cluster_id="o" * 21 + "A",
        )
        await node.start()
        await node.wait_until_ready()
        return node

    async def until(self, condition: Callable[[], object]) -> None:
        deadline_s = self.loop.time() + WAIT_S_MAX
        while not condition():
            assert self.loop.time() < deadline_s, (self.ended, self.events[-10:])
            await asyncio.sleep(0.05)

    async def run(self, *node_ids: int) -> None:
        """Start nodes, and wait until they are ready."""
        for node_id in node_ids:
            self.ended.pop(node_id, None)
            self.start(node_id)
        await self.until(lambda: all(map(self.is_ready, node_ids)))

    async def lose(self, *node_ids: int) -> None:
        """Kill nodes, and give them empty disks."""
        for node_id in node_ids:
            await self.kill(node_id)
            self.disks[node_id] = MemoryFiles(wall_ms=self.clocks[node_id].wall_ms)

    def active(self) -> list[int]:
        return [
            node_id for node_id, node in sorted(self.nodes.items()) if node.is_active_controller
        ]

    def voters_of(self, node_id: int) -> VoterSet:
        role = self.nodes[node_id].controller
        return VoterSet() if role is None else role.quorum.voters

    def stored(self, node_id: int) -> recovery.StoredNode:
        return recovery.StoredNode(self._settings_of(node_id), self.disks[node_id])

    async def plan(self, *node_ids: int) -> recovery.Plan:
        return await recovery.plan_recovery(
            [self.stored(node_id) for node_id in node_ids], self.network.view("operator")
        )

    async def recover(self, *node_ids: int) -> str:
        return recovery.recover(
            await self.plan(*node_ids), now_ms=self.clocks[node_ids[0]].wall_ms()
        )

    def _client(self) -> Admin:
        def ports() -> list[int]:
            return [self._ports[node_id][0] for node_id in self.running if self.is_ready(node_id)]

        return Admin(
            "client",
            self.network.view("client"),
            ports,
            self._recorder,
            random.Random(self.seed),
            cast(Oracle, None),
        )

    async def create(self, topic: str, *, replicas: int = 3) -> None:
        async with asyncio.timeout(WAIT_S_MAX):
            await self._client().create_topic(topic, partitions=1, replicas=replicas, configs={})

    async def write(self, topic: str, value: bytes) -> None:
        partitions = [
            {
                "index": 0,
                "records": encode_batch([Record(0, self.clocks[1].wall_ms(), None, value)]),
            }
        ]
        fields = {
            "transactional_id": None,
            "acks": -1,
            "timeout": 4000,
            "topic_data": [{"name": topic, "partition_data": partitions}],
        }
        await self._ask_leader(
            topic, ApiKey.PRODUCE, fields, lambda answer: answer.responses[0].partition_responses[0]
        )

    async def read(self, topic: str) -> list[bytes | None]:
        partitions = [
            {
                "partition": 0,
                "current_leader_epoch": -1,
                "fetch_offset": 0,
                "partition_max_bytes": 1 << 20,
            }
        ]
        fields = {
            "replica_id": -1,
            "max_wait": 100,
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "topics": [{"topic": topic, "partitions": partitions}],
        }
        found = await self._ask_leader(
            topic, ApiKey.FETCH, fields, lambda answer: answer.responses[0].partitions[0]
        )
        return [record.value for record in decode_records(found.records or b"")]

    async def new_producer_id(self) -> int:
        fields = {
            "transactional_id": None,
            "transaction_timeout": 60000,
            "producer_id": -1,
            "producer_epoch": -1,
        }
        return int((await self._client().ask_anyone(ApiKey.INIT_PRODUCER_ID, fields)).producer_id)

    async def observers(self) -> list[int]:
        fields = {
            "topics": [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]
        }
        connection = await self._client().connection(self._ports[1][0])
        answer = await connection.request(ApiKey.DESCRIBE_QUORUM, fields, timeout_ms=1000)
        return [observer.replica_id for observer in answer.topics[0].partitions[0].observers]

    async def _ask_leader(
        self, topic: str, api_key: ApiKey, fields: dict[str, Any], result: Callable[[Any], Any]
    ) -> Any:
        client = self._client()
        async with asyncio.timeout(WAIT_S_MAX):
            while True:
                with contextlib.suppress(Gone, PeerUnreachable):
                    found = result(
                        await client.ask(await client.leader_port(topic, 0), api_key, fields)
                    )
                    if found.error_code == ErrorCode.none:
                        return found
                client.forget_leader(topic, 0)
                await client.pause()
