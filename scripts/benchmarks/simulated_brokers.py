"""Hundreds of brokers in one process, as the controller sees them.

They have no logs and serve no clients.

Each one has its own connections, and registers, sends heartbeats and fetches metadata with the code
of a real broker. Only one reader decodes the metadata, and all brokers share its image.
"""

from __future__ import annotations

import asyncio
import dataclasses
import random
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Any, Final

from clusters.local_cluster import HOST

from raftlog.base.config.node import Endpoint, Settings
from raftlog.base.environment import Buffer, Environment, SystemClock
from raftlog.base.ids import NO_BROKER_EPOCH, TopicId
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_batches
from raftlog.clients.admin.queries.quorum import METADATA_LOG
from raftlog.clients.connection.errors import ClientError
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.broker.cluster.lifecycle import BrokerLifecycle
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.metadata_fetcher import MetadataFetcher
from raftlog.node.core.metadata.features import LOG_REPORTS_FEATURE, MACHINE_FEATURE_PREFIX
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.features import NODE_FEATURES
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.ports import free_ports

TIMEOUT_MS: Final = 120_000
POLL_S: Final = 0.01
IDS_PER_MACHINE: Final = 1000
READER_ID: Final = 999


class SkippingFetcher(MetadataFetcher):
    """Fetches every byte of the metadata, but only keeps its position."""

    async def _apply(self, content: Buffer) -> None:
        *_, (header, _) = iterate_batches(content)
        self._image = MetadataImage(offset=header.end_offset, epoch=header.leader_epoch)

    async def _load_snapshot(self, peer: PeerConnection, end_offset: int, epoch: int) -> None:
        await self._fetch_snapshot(peer, end_offset, epoch)
        self._image = MetadataImage(offset=end_offset, epoch=epoch)


@dataclasses.dataclass(slots=True)
class Directory:
    """A log directory that never fails."""

    id: uuid.UUID
    failure: str | None = None
    is_cordoned: bool = False


class SimulatedBroker:
    """One run of a broker, from its start until it is killed."""

    def __init__(self, fleet: Fleet, node_id: int) -> None:
        settings = dataclasses.replace(fleet.settings, node_id=node_id)
        controllers = Controllers(settings)
        heartbeats, self.channel = (
            ControllerChannel(settings, fleet.environment, client_id=name, controllers=controllers)
            for name in "hr"
        )
        self.lifecycle = BrokerLifecycle(
            settings,
            fleet.environment,
            channel=heartbeats,
            metadata=fleet.metadata,
            cluster_id=fleet.cluster_id,
            directories=[Directory(uuid.UUID(int=node_id << 64))],
            endpoints=[fleet.endpoint],
            features={
                **NODE_FEATURES,
                LOG_REPORTS_FEATURE: (0, 1),
                f"{MACHINE_FEATURE_PREFIX}{node_id // IDS_PER_MACHINE}": (0, 1),
            },
            incarnation_id=uuid.uuid4(),
            on_fatal=fleet.problems.append,
        )
        self.fetcher = SkippingFetcher(
            settings,
            fleet.environment,
            cluster_id=fleet.cluster_id,
            follower=MetadataFollower(MetadataImage()),
            on_leader=self._controller_is,
            broker_epoch=lambda: self.lifecycle.broker_epoch,
            controllers=controllers,
        )

    def _controller_is(self, node_id: int) -> None:
        self.channel.controller_is(node_id)
        self.lifecycle.controller_is(node_id)

    async def join(self) -> None:
        """Fetch the metadata, register, and return when the controller has unfenced this broker."""
        self.fetcher.start()
        await until(lambda: self.fetcher.is_up_to_date, "a broker to fetch the metadata")
        self.lifecycle.start()
        await self.lifecycle.wait_until_registered()
        self.lifecycle.ready_to_serve()
        await self.lifecycle.wait_until_unfenced()

    async def kill(self) -> None:
        """Close all connections without a word, as the end of a process does."""
        await asyncio.gather(self.lifecycle.close(), self.fetcher.close(), self.channel.close())


class Fleet:
    """All simulated brokers. Those of machine 2 have the ids 2000, 2001 and so on."""

    def __init__(self, *, voters: str, cluster_id: str, brokers: int, per_machine: int) -> None:
        self.node_ids = [
            (1 + number // per_machine) * IDS_PER_MACHINE + number % per_machine
            for number in range(brokers)
        ]
        self.cluster_id = cluster_id
        self.settings = Settings(
            node_id=READER_ID,
            process_roles=("broker",),
            controller_quorum_voters=tuple(voters.split(",")),
        )
        self.environment = Environment(
            clock=SystemClock(), random=random.Random(), files=OsFiles(), network=OsNetwork()
        )
        self.endpoint = Endpoint("PLAINTEXT", HOST, free_ports(1)[0])  # Nothing listens there.
        self.metadata = MetadataFollower(MetadataImage())
        self.running: dict[int, SimulatedBroker] = {}
        self.problems: list[str] = []
        self.wrongly_fenced = 0  # How often a running broker was fenced.
        self._unfenced: set[int] = set()
        self.channel = ControllerChannel(self.settings, self.environment, client_id="bench")
        self._reader = MetadataFetcher(
            self.settings,
            self.environment,
            cluster_id=cluster_id,
            follower=self.metadata,
            on_leader=self._controller_is,
            broker_epoch=lambda: NO_BROKER_EPOCH,
            controllers=Controllers(self.settings),
        )
        self.controller = -1  # The last active controller that the reader has found.
        self.metadata.subscribe(self._count_fencings)
        self._reader.start()

    def _controller_is(self, node_id: int) -> None:
        self.controller = self.controller if node_id < 0 else node_id
        self.channel.controller_is(node_id)

    def _count_fencings(self, image: MetadataImage, delta: MetadataDelta) -> None:
        for node_id in delta.changed_brokers:
            if not image.brokers[node_id].fenced:
                self._unfenced.add(node_id)
            elif node_id in self._unfenced:
                self._unfenced.remove(node_id)
                self.wrongly_fenced += node_id in self.running

    def machine(self, number: int) -> list[int]:
        return [node_id for node_id in self.node_ids if node_id // IDS_PER_MACHINE == number]

    async def start(self, node_ids: Collection[int]) -> None:
        """Start brokers, and return when the metadata shows them as unfenced."""
        self.running |= {node_id: SimulatedBroker(self, node_id) for node_id in node_ids}
        async with asyncio.timeout(TIMEOUT_MS / 1000):
            await asyncio.gather(*(self.running[node_id].join() for node_id in node_ids))
        await until(lambda: self._unfenced.issuperset(node_ids), "the brokers to be unfenced")

    async def kill(self, node_ids: Collection[int]) -> None:
        """Kill brokers, and return when the metadata shows other leaders for their partitions."""
        await asyncio.gather(*(self.running.pop(node_id).kill() for node_id in node_ids))
        await until(lambda: self._unfenced.isdisjoint(node_ids), "the brokers to be fenced")

    async def create_topics(self, names: Collection[str], *, partitions: int) -> None:
        """Create topics with three replicas, and return when the metadata shows them.

        Raises ClientError.
        """
        topics = [
            {
                "name": name,
                "num_partitions": partitions,
                "replication_factor": 3,
                "assignments": [],
                "configs": [],
            }
            for name in names
        ]
        await self.channel.request(
            ApiKey.CREATE_TOPICS,
            {"topics": topics, "timeout": TIMEOUT_MS, "validate_only": False},
            timeout_ms=TIMEOUT_MS,
        )
        await until(
            lambda: all(name in self.metadata.image.topics for name in names), "the new topics"
        )

    async def fill_isrs(self) -> None:
        """Let the leaders take all replicas back into the ISRs with AlterPartition.

        Return when the metadata shows that.
        """
        while changes := await self._isr_changes():
            await asyncio.gather(
                *(self._alter_partitions(leader, topics) for leader, topics in changes.items())
            )
            end_offset = await self._committed_offset()
            await self.metadata.wait_for(
                lambda image, end_offset=end_offset: image.offset >= end_offset,
                timeout_ms=TIMEOUT_MS,
            )

    async def _committed_offset(self) -> int:
        answer = await self.channel.request(
            ApiKey.DESCRIBE_QUORUM, METADATA_LOG, timeout_ms=TIMEOUT_MS
        )
        return int(answer.topics[0].partitions[0].high_watermark)

    async def _isr_changes(self) -> dict[int, dict[TopicId, list[dict[str, Any]]]]:
        image = self.metadata.image
        members = {
            node_id: {"broker_id": node_id, "broker_epoch": broker.epoch}
            for node_id, broker in image.brokers.items()
        }
        changes: dict[int, dict[TopicId, list[dict[str, Any]]]] = defaultdict(
            lambda: defaultdict(list)
        )
        for topic in image.topics.values():
            for index, partition in topic.partitions.items():
                if len(partition.isr) < len(partition.replicas):
                    epochs = {
                        "leader_epoch": partition.leader_epoch,
                        "partition_epoch": partition.partition_epoch,
                    }
                    isr = [members[node_id] for node_id in partition.replicas]
                    changes[partition.leader][topic.topic_id].append(
                        {"partition_index": index, "new_isr_with_epochs": isr, **epochs}
                    )
            await asyncio.sleep(0)  # The heartbeats must go on.
        return changes

    async def _alter_partitions(
        self, leader: int, changes: dict[TopicId, list[dict[str, Any]]]
    ) -> None:
        if leader not in self.running:
            raise ClientError("a partition has no leader")
        broker = self.running[leader]
        topics = [
            {"topic_id": topic_id, "partitions": partitions}
            for topic_id, partitions in changes.items()
        ]
        fields = {
            "broker_id": leader,
            "broker_epoch": broker.lifecycle.broker_epoch,
            "topics": topics,
        }
        await broker.channel.request(ApiKey.ALTER_PARTITION, fields, timeout_ms=TIMEOUT_MS)

    async def close(self) -> None:
        await asyncio.gather(
            self._reader.close(),
            self.channel.close(),
            *(broker.kill() for broker in self.running.values()),
        )


async def until(condition: Callable[[], bool], what: str) -> None:
    """Poll until the condition is true. Raises ClientError after TIMEOUT_MS."""
    try:
        async with asyncio.timeout(TIMEOUT_MS / 1000):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise ClientError(f"gave up after waiting {TIMEOUT_MS // 1000} s for {what}") from None
