"""A simulated cluster with an archive and one topic, which a test leads step by step."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.broker.archive.manager import ArchiveManager
from raftlog.node.network.peers import PeerUnreachable
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import logged
from tests.simulation.cluster.archive.plans import SETTINGS
from tests.simulation.cluster.archive.run import is_outage
from tests.simulation.cluster.archive.stored import segments_in
from tests.simulation.cluster.clients import Client, Gone
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.records import committed_in
from tests.simulation.cluster.transactional import TransactionalProducer

TOPIC: Final = "events"
T0: Final = virtual_time.SIMULATION_EPOCH_MS - 1000
VALUE_BYTES: Final = 230
BATCH_BYTES: Final = 300  # With one value. Three of them fill a segment.
CONFIGS: Final = {
    "remote_storage_enable": "true",
    "segment_bytes": 1024,
    "local_retention_bytes": 0,
}
WAIT_S_MAX: Final = 40.0
# How many leaders a request tries. The controller returns leadership at a time of its own.
LEADERS_MAX: Final = 3
TOPIC_CONFIGS = 2
BROKER_CONFIGS = 4
GROUP_CONFIGS = 32


class _Steady(random.Random):
    """Keeps the clients of the random runs from giving requests up."""

    def random(self) -> float:
        return 0.99


class Scene(Client):
    """A cluster that a test drives step by step.

    `written` has the offset and the value of each record that `write` has sent to partition 0.
    """

    def __init__(self, cluster: FragileCluster) -> None:
        self._args = (
            cluster.network.view("test"),
            cluster.bootstrap_ports,
            Recorder(cluster.loop),
            _Steady(0),
            None,
        )
        super().__init__("test", *self._args)
        self.cluster = cluster
        self.store = cluster.store
        self.written: list[tuple[int, bytes]] = []

    # --- what is there ----------------------------------------------------------------------------

    def leader(self, partition: int = 0) -> int:
        return self.cluster.newest.topics[TOPIC].partitions[partition].leader

    def isr(self) -> set[int]:
        return set(self.cluster.newest.topics[TOPIC].partitions[0].isr)

    def log(self, node_id: int = 0, partition: int = 0) -> Log:
        return self.cluster.nodes[node_id or self.leader(partition)].logs.get(
            TopicPartition(TOPIC, partition)
        )

    def archive_manager(self, node_id: int = 0) -> ArchiveManager:
        return self.cluster.nodes[node_id or self.leader()].broker.archive_manager

    def segments(self) -> dict[bytes, dict[str, bytes]]:
        return segments_in(self.store.objects, TOPIC, 0)

    def keys(self, suffix: str) -> list[str]:
        return sorted(
            key for key in self.store.objects if key.startswith(TOPIC) and key.endswith(suffix)
        )

    async def until(self, condition: Callable[[], object]) -> None:
        deadline_s = self.cluster.loop.time() + WAIT_S_MAX
        while not condition():
            assert self.cluster.loop.time() < deadline_s, (
                f"still false: {inspect.getsource(condition)}"
            )
            await asyncio.sleep(0.05)

    async def until_remote(self, node_id: int = 0, partition: int = 0) -> None:
        """Wait until a replica has no local records."""
        await self.until(
            lambda: (
                self.log(node_id, partition).local_start_offset
                == self.log(0, partition).log_end_offset
            )
        )

    async def until_uploaded(self) -> None:
        await self.until(
            lambda: [
                tier
                for tier in self.archive_manager().tiered_states
                if tier.copied_end == self.log().log_end_offset
            ]
        )

    # --- commands ---------------------------------------------------------------------------------

    async def create(self, *replicas: int, partitions: int = 1, **configs: object) -> None:
        assignments = [
            {"partition_index": number, "broker_ids": replicas or self.cluster.node_ids}
            for number in range(partitions)
        ]
        topic = {
            "name": TOPIC,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": assignments,
            "configs": _named(CONFIGS | configs),
        }
        answer = await self.ask_anyone(ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": 5000})
        assert not answer.topics[0].error_code, answer
        await self.until(
            lambda: all(TOPIC in node.image.topics for node in self.cluster.nodes.values())
        )

    async def configure(
        self, kind: int = TOPIC_CONFIGS, name: str = TOPIC, **configs: object
    ) -> None:
        resource = {
            "resource_type": kind,
            "resource_name": name,
            "configs": [config | {"config_operation": 0} for config in _named(configs)],
        }
        answer = await self.ask_anyone(ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [resource]})
        assert not answer.responses[0].error_code, answer
        await asyncio.sleep(0.1)

    async def move_to(self, *replicas: int) -> None:
        """Reassign partition 0, and let the first replica lead."""
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "replicas": replicas}]}]
        await self.ask_anyone(
            ApiKey.ALTER_PARTITION_REASSIGNMENTS, {"topics": topics, "timeout": 5000}
        )
        await self.until(
            lambda: (
                self.cluster.newest.topics[TOPIC].partitions[0].replicas == replicas
                and self.isr() == set(replicas)
            )
        )
        await self.ask_anyone(
            ApiKey.ELECT_LEADERS,
            {
                "election_type": 0,
                "topic_partitions": [{"topic": TOPIC, "partitions": [0]}],
                "timeout": 5000,
            },
        )
        await self.until(lambda: self.leader() == replicas[0])

    async def delete_records(self, offset: int) -> None:
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "offset": offset}]}]
        for _ in range(LEADERS_MAX):
            answer = await self.ask_leader(
                ApiKey.DELETE_RECORDS, {"topics": topics, "timeout": 4000}
            )
            error = answer.topics[0].partitions[0].error_code
            if error != ErrorCode.not_leader_or_follower:
                break
        assert not error, answer

    async def start(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.cluster.start(node_id)
        await self.until(lambda: all(map(self.cluster.is_ready, node_ids)))

    # --- records ----------------------------------------------------------------------------------

    async def ask_leader(
        self,
        api_key: ApiKey,
        fields: dict[str, Any],
        *,
        partition: int = 0,
        version: int | None = None,
    ) -> Fields:
        """Wait for a leader that knows its role, and ask it."""
        for _ in range(int(WAIT_S_MAX * 10)):
            self.forget_leader(TOPIC, partition)
            with contextlib.suppress(Gone, PeerUnreachable):
                port = await self.leader_port(TOPIC, partition)
                if self.cluster.node_at(port) == self.leader(partition):
                    await asyncio.sleep(0.01)
                    return await self.ask(port, api_key, fields, version=version)
            await asyncio.sleep(0.1)
        raise AssertionError("no leader answers")

    async def write(
        self, count: int, *, partition: int = 0, records: int = 1, key: bytes | None = None
    ) -> None:
        """Write batches. The record at offset n of an undisturbed log has the time T0 + n."""
        for _ in range(count):
            values = [
                str(self.recorder.next_value()).encode().ljust(VALUE_BYTES // records)
                for _ in range(records)
            ]
            batch = encode_batch(
                [
                    Record(index, T0 + len(self.written) + index, key, value)
                    for index, value in enumerate(values)
                ]
            )
            offset = await self._produce(batch, values[0], partition)
            self.written += enumerate(values, offset) if partition == 0 else ()

    async def _produce(self, batch: bytes, first_value: bytes, partition: int) -> int:
        """Write a batch once, also if the leader changes meanwhile. Return its offset."""
        topics = [{"name": TOPIC, "partition_data": [{"index": partition, "records": batch}]}]
        fields = {"acks": -1, "timeout": 4500, "topic_data": topics}
        for _ in range(LEADERS_MAX):
            answer = await self.ask_leader(ApiKey.PRODUCE, fields, partition=partition)
            result = answer.responses[0].partition_responses[0]
            if result.error_code != ErrorCode.not_leader_or_follower or partition != 0:
                break
            # The new leader may have the batch, and can't tell a repetition without a producer id.
            await asyncio.sleep(0.1)
            end_offset = self.written[-1][0] + 1 if self.written else 0
            for offset, value in await self.read(end_offset):
                if value == first_value:
                    return offset
        assert not result.error_code, result
        return result.base_offset

    def transactional(self, name: str, *, is_old: bool = False) -> TransactionalProducer:
        return TransactionalProducer(name, *self._args, transactional_id=name, is_old=is_old)

    async def fetch(self, offsets: Mapping[int, int], *, size_bytes: int = 1 << 20) -> list[Fields]:
        """Fetch committed records once, from an offset of each of these partitions."""
        partitions = [
            {"partition": number, "fetch_offset": offset, "partition_max_bytes": size_bytes}
            for number, offset in offsets.items()
        ]
        fields = {
            "replica_id": -1,
            "max_wait": 100,
            "min_bytes": 1,
            "max_bytes": 1 << 22,
            "isolation_level": 1,
        }
        return list(
            (
                await self.ask_leader(
                    ApiKey.FETCH, fields | {"topics": [{"topic": TOPIC, "partitions": partitions}]}
                )
            )
            .responses[0]
            .partitions
        )

    async def read(
        self, offset: int = 0, *, size_bytes: int = 1 << 20
    ) -> list[tuple[int, bytes | None]]:
        """Return the committed records of partition 0 from an offset on."""
        records: list[tuple[int, bytes | None]] = []
        async with asyncio.timeout(WAIT_S_MAX):
            while offset < self.log().log_end_offset:
                (found,) = await self.fetch({0: offset}, size_bytes=size_bytes)
                assert found.error_code in (ErrorCode.none, ErrorCode.not_leader_or_follower), found
                aborted = [
                    (each.producer_id, each.first_offset)
                    for each in found.aborted_transactions or ()
                ]
                seen, offset = committed_in(bytes(found.records or b""), aborted, offset)
                records += ((record.offset, record.value) for record in seen)
        return records

    async def offset(self, timestamp: int) -> int | ErrorCode:
        """Return the offset that ListOffsets names, or its error."""
        topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
        found = (
            (
                await self.ask_leader(
                    ApiKey.LIST_OFFSETS, {"replica_id": -1, "topics": topics}, version=11
                )
            )
            .topics[0]
            .partitions[0]
        )
        return found.error_code or found.offset


def _named(configs: Mapping[str, object]) -> list[dict[str, Any]]:
    return [
        {"name": name.replace("_", "."), "value": str(value)} for name, value in configs.items()
    ]


def on_stage(
    nodes: int = 1, **settings: object
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Turn a coroutine function that takes a Scene into a test.

    Node 1 is the controller. No node may fail, or log an error besides outages.
    """

    def decorate(play: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        async def main(arguments: dict[str, Any]) -> None:
            own = {config["name"]: config["value"] for config in _named(settings)}
            replicas = {
                f"{topic}.replication.factor": str(min(nodes, 3))
                for topic in ("offsets.topic", "transaction.state.log")
            }
            cluster = FragileCluster(
                nodes=nodes,
                voters=1,
                seed=1,
                settings=SETTINGS | replicas | own,
                has_second_disks=True,
            )
            with logged.watching(cluster.failures.append):
                scene = Scene(cluster)
                await scene.start(*cluster.node_ids)
                await play(scene, **arguments)
            assert not [problem for problem in cluster.failures if not is_outage(problem)]

        @functools.wraps(play)
        def test(**arguments: Any) -> None:
            virtual_time.run(main(arguments))

        test.__signature__ = inspect.signature(functools.partial(play, None))  # type: ignore[attr-defined]
        return test

    return decorate
