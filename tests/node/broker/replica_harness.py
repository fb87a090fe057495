"""Minimal brokers for tests of replication.

A broker has only its logs, the replica manager and the data APIs. The controller is in memory and
commits at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import random
import uuid
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment, FileRange, SystemClock
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.partitions.read_types import Fetched, FetchLimits
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.transactions.shared_requests import GatheredRequests
from raftlog.node.broker.transactions.verification import (
    ADD_PARTITIONS_TO_TXN,
    AddPartitions,
    TransactionVerifier,
)
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.server.apis.fetch import FetchHandlers
from raftlog.node.server.apis.log_queries import LogQueryHandlers
from raftlog.node.server.apis.produce import ProduceHandler
from raftlog.node.server.apis.produce_fast_path import ProduceFastPath
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.dispatch.router import Router
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.manager import LogManager

TOPIC_ID = uuid.UUID("11111111-2222-4333-8444-555555555555")
CLUSTER_ID = "AAAAAAAAAAAAAAAAAAAAAQ"
T0 = TopicPartition("t", 0)
CONSUMER = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=1 << 20)
PATIENT = FetchLimits(wait_ms_max=10_000, size_bytes_min=1, size_bytes_max=1 << 20)


def settings_of(
    directory: pathlib.Path, node_id: int, overrides: Mapping[str, str] | None = None
) -> Settings:
    texts = {
        **KAFKA_BEHAVIOUR,
        "node.id": str(node_id),
        "process.roles": "broker",
        "controller.quorum.voters": "99@127.0.0.1:1",
        "listeners": "PLAINTEXT://127.0.0.1:0",
        "log.dirs": str(directory / f"broker-{node_id}"),
        "log.segment.bytes": "1048576",
        **{name: text.replace("{node}", str(node_id)) for name, text in (overrides or {}).items()},
    }
    return load(overrides=texts)


def environment_of(node_id: int) -> Environment:
    return Environment(SystemClock(), random.Random(node_id), OsFiles(), OsNetwork())


def batch(*values: str, **fields: Any) -> bytes:
    return encode_batch(
        [
            Record(0, 1_700_000_000_000 + place, None, value.encode())
            for place, value in enumerate(values)
        ],
        **fields,
    )


def values_of(records: Any) -> list[str]:
    return [record.value.decode() for record in decode_records(records)]


class Controller:
    """Commits records at once and sends each image to the attached brokers.

    Handles AlterPartition like KRaft.
    """

    def __init__(self) -> None:
        self.image = MetadataImage()
        self.brokers: dict[int, Broker] = {}
        self.requests: list[tuple[int, Mapping[str, Any]]] = []
        # Requests that tell the log directories of replicas.
        self.assignments: list[Mapping[str, Any]] = []
        self.reported_logs: list[Mapping[str, Any]] = []  # They have no leader.
        self.silent = False  # Does not respond to requests.
        self.hidden: set[int] = set()  # Brokers that do not get new images.

    def commit(self, *records: Any) -> None:
        self.image, delta = apply_batch(self.image, records, offset=self.image.offset + 1, epoch=1)
        for node_id, broker in list(self.brokers.items()):
            if node_id not in self.hidden:
                broker.see(self.image, delta)

    def reveal(self, node_id: int) -> None:
        """Send the latest image to a hidden broker again."""
        self.hidden.discard(node_id)
        self.brokers[node_id].see(self.image, None)

    def register(self, node_id: int, port: int, *, epoch: int, fenced: bool = False) -> None:
        self.commit(
            r.RegisterBrokerRecord(
                broker_id=node_id,
                incarnation_id=uuid.UUID(int=1000 + epoch),
                broker_epoch=epoch,
                end_points=(
                    r.RecordEndpoint(
                        name="PLAINTEXT", host="127.0.0.1", port=port, security_protocol=0
                    ),
                ),
                features=(),
                rack=f"rack-{node_id}",
                fenced=fenced,
            )
        )

    def fence(self, node_id: int, *, fenced: bool = True) -> None:
        epoch = self.image.brokers[node_id].epoch
        self.commit(
            r.BrokerRegistrationChangeRecord(
                broker_id=node_id, broker_epoch=epoch, fenced=1 if fenced else -1
            )
        )

    def create_topic(
        self,
        name: str,
        *assignments: tuple[int, ...],
        topic_id: uuid.UUID = TOPIC_ID,
        leader_epoch: int = 0,
    ) -> None:
        self.commit(
            r.TopicRecord(name=name, topic_id=topic_id),
            *(
                r.PartitionRecord(
                    partition_id=index,
                    topic_id=topic_id,
                    replicas=replicas,
                    isr=replicas,
                    leader=replicas[0],
                    leader_epoch=leader_epoch,
                    partition_epoch=0,
                    directories=tuple(uuid.UUID(int=1) for _ in replicas),
                )
                for index, replicas in enumerate(assignments)
            ),
        )

    def change(self, index: int, *, topic_id: uuid.UUID = TOPIC_ID, **fields: Any) -> None:
        """Commit a PartitionChangeRecord: leader=, isr=, replicas= ..."""
        if "replicas" in fields:
            fields.setdefault("directories", (uuid.UUID(int=1),) * len(fields["replicas"]))
        self.commit(r.PartitionChangeRecord(partition_id=index, topic_id=topic_id, **fields))

    def configure(self, topic: str, name: str, value: str | None) -> None:
        self.commit(
            r.ConfigRecord(
                resource_type=r.RESOURCE_TOPIC, resource_name=topic, name=name, value=value
            )
        )

    async def request(self, api_key: int, fields: Mapping[str, Any], *, timeout_ms: int) -> Any:
        if api_key == ApiKey.ASSIGN_REPLICAS_TO_DIRS:
            self.assignments.append(fields)
            return Fields(error_code=ErrorCode.none)
        if api_key == ApiKey.RAFTLOG_REPORT_LOG_ENDS:
            self.reported_logs += fields["logs"]
            return Fields(error_code=ErrorCode.none)
        assert api_key == ApiKey.ALTER_PARTITION
        self.requests.append((api_key, fields))
        if self.silent:
            await asyncio.Event().wait()
        await asyncio.sleep(0)
        topics = []
        for topic in fields["topics"]:
            answers = [
                self._alter(fields["broker_id"], topic["topic_id"], item)
                for item in topic["partitions"]
            ]
            topics.append(Fields(topic_id=topic["topic_id"], partitions=tuple(answers)))
        return Fields(error_code=ErrorCode.none, topics=tuple(topics))

    def _alter(self, broker_id: int, topic_id: uuid.UUID, item: Mapping[str, Any]) -> Fields:
        index = item["partition_index"]
        topic = self.image.topic_by_id(topic_id)
        if topic is None:
            return Fields(partition_index=index, error_code=ErrorCode.unknown_topic_id)
        state = topic.partitions[index]
        error = ErrorCode.none
        isr = tuple(member["broker_id"] for member in item["new_isr_with_epochs"])
        if state.leader != broker_id or item["leader_epoch"] != state.leader_epoch:
            error = ErrorCode.fenced_leader_epoch
        elif item["partition_epoch"] != state.partition_epoch:
            error = ErrorCode.invalid_update_version
        elif any(self.image.brokers[member].fenced for member in isr):
            error = ErrorCode.ineligible_replica
        if error:
            return Fields(partition_index=index, error_code=error)
        self.change(index, topic_id=topic_id, isr=isr)
        state = self.image.topics[topic.name].partitions[index]
        return Fields(
            partition_index=index,
            error_code=error,
            leader_id=state.leader,
            leader_epoch=state.leader_epoch,
            isr=state.isr,
            partition_epoch=state.partition_epoch,
        )


class Broker:
    """A broker with logs and a replica manager.

    After `listen`, it serves Produce, Fetch and ListOffsets on a socket.
    """

    def __init__(
        self,
        directory: pathlib.Path,
        node_id: int,
        controller: Controller,
        overrides: Mapping[str, str] | None = None,
    ) -> None:
        self.node_id = node_id
        self.controller = controller
        self.settings = settings_of(directory, node_id, overrides)
        self.environment = environment_of(node_id)
        self.disk_failures: list[str] = []
        self.metadata = MetadataFollower(MetadataImage())
        self.listener: Listener | None = None
        self.access: Access | None = None
        self.asked: list[AddPartitions] = []
        # What this broker knows as a transaction coordinator.
        self.transactions: set[tuple[Producer, TopicPartition]] = set()
        self.refusal: ErrorCode | None = None
        self.before_answer: Callable[[], Awaitable[None]] | None = None

    async def open(self) -> Broker:
        self.logs = LogManager(self.environment, self.settings)
        await self.logs.open(CLUSTER_ID, self.node_id)
        self.manager = ReplicaManager(
            self.environment,
            self.settings,
            self.logs,
            self.controller,
            self.node_id,
            on_disk_failure=self.disk_failures.append,
        )
        return self

    async def confirm(self, item: AddPartitions) -> dict[TopicPartition, ErrorCode]:
        """Answer as a transaction coordinator."""
        self.asked.append(item)
        if not item.verify_only:
            self.transactions |= {(item.producer, partition) for partition in item.partitions}
        codes = {
            partition: ErrorCode.none
            if (item.producer, partition) in self.transactions
            else ErrorCode.transaction_abortable
            for partition in item.partitions
        }
        if self.before_answer is not None:
            await self.before_answer()
        if self.refusal is not None:
            return dict.fromkeys(item.partitions, self.refusal)
        return codes

    async def listen(self) -> int:
        questions = GatheredRequests(
            ADD_PARTITIONS_TO_TXN,
            self.environment,
            self.settings,
            self.metadata,
            handle=self.confirm,
        )
        verifier = TransactionVerifier(
            self.settings, self.metadata, self.environment.clock, questions
        )
        produce = ProduceHandler(self.manager, self.metadata, verifier, self.access)
        self.fetches = FetchHandlers(self.settings, replicas=self.manager, metadata=self.metadata)
        raw = {ApiKey.PRODUCE: produce.produce, ApiKey.FETCH: self.fetches.fetch}
        queries = LogQueryHandlers(replicas=self.manager)
        self.router = router = Router(
            {
                ApiKey.LIST_OFFSETS: queries.list_offsets,
                ApiKey.OFFSET_FOR_LEADER_EPOCH: queries.offset_for_leader_epoch,
            },
            raw,
            API_VERSIONS,
        )
        self.quotas = QuotaMeter(self.settings, self.environment.clock)
        self.fast_path = ProduceFastPath(
            self.manager, self.environment.clock, produce, router, self.quotas, self.access
        )
        self.listener = Listener(
            self.environment.network,
            "127.0.0.1",
            0,
            router.dispatch,
            listener_name="PLAINTEXT",
            settings=self.settings,
            fast_path=self.fast_path,
        )
        await self.listener.start()
        return self.listener.port

    async def join(self, *, epoch: int, fenced: bool = False) -> Broker:
        """Start the broker: open, listen, register and apply the image."""
        await self.open()
        self.controller.register(self.node_id, await self.listen(), epoch=epoch, fenced=fenced)
        await self.manager.aside.check_futures(self.controller.image)
        self.attach()
        return self

    def attach(self) -> None:
        self.controller.brokers[self.node_id] = self
        self.see(self.controller.image, None)
        self.manager.start()

    def see(self, image: MetadataImage, delta: MetadataDelta | None) -> None:
        self.metadata.publish(image, delta or MetadataDelta())
        if self.node_id in image.brokers:
            self.manager.registered(image.brokers[self.node_id].epoch)
        self.manager.apply_metadata(image, delta)

    async def close(self) -> None:
        self.controller.brokers.pop(self.node_id, None)
        if self.listener is not None:
            await self.listener.close()
        await self.manager.close()
        await self.logs.close()

    async def kill(self) -> None:
        """Stop as after kill -9: connections break, and nothing more is written."""
        self.controller.brokers.pop(self.node_id, None)
        if self.listener is not None:
            for connection in tuple(self.listener._connections):
                connection.abort()
            await self.listener.close()
        self.manager.abandon()
        self.logs.abandon()
        await self.manager._background.wait()
        for directory in self.logs.directories:
            # A killed process would end its file-writing threads, too.
            await directory._background.wait()

    def log(self, topic: str = "t", index: int = 0) -> Any:
        return self.logs.get(TopicPartition(topic, index))

    def values(self, topic: str = "t", index: int = 0) -> list[str]:
        """Return all values of a partition in this broker's log."""
        log = self.log(topic, index)
        found: list[str] = []
        offset = log.local_start_offset
        while offset < log.log_end_offset:
            data = log.read(
                offset,
                size_bytes_max=1 << 20,
                end_offset=log.log_end_offset,
                minimum_one_batch=True,
            )
            # Before records are set aside, their pages are dropped from the cache.
            if data is None:
                segment = log.segments.holding(offset)
                data = b"".join(
                    stored
                    for header, stored in segment.batches_from(offset)
                    if header.last_offset >= offset
                )
            found += values_of(data)
            offset = decode_records(data)[-1].offset + 1
        return found


@contextlib.asynccontextmanager
async def one_broker(
    directory: pathlib.Path, overrides: Mapping[str, str] | None = None, **register: Any
):
    controller = Controller()
    broker = await Broker(directory, 1, controller, overrides).open()
    controller.register(1, 1, epoch=1, **register)
    broker.attach()
    try:
        yield controller, broker
    finally:
        await broker.close()


@contextlib.asynccontextmanager
async def brokers(directory: pathlib.Path, count: int, overrides: Mapping[str, str] | None = None):
    """Start `count` brokers with real sockets and node ids from 1."""
    controller = Controller()
    made = [
        await Broker(directory, node_id, controller, overrides).join(epoch=node_id)
        for node_id in range(1, count + 1)
    ]
    try:
        yield controller, made
    finally:
        for broker in list(controller.brokers.values()):
            await broker.close()


def target(
    offset: int, *, index: int = 0, topic: Any = "t", size_bytes_max: int = 1 << 20, **fields: int
) -> FetchTarget:
    """Return a fetch target of a follower whose log starts at 0."""
    return FetchTarget(topic, index, offset, size_bytes_max, **{"log_start_offset": 0, **fields})


def follower(node_id: int, *, epoch: int = 1, wait_ms_max: int = 0) -> FetchLimits:
    return FetchLimits(
        wait_ms_max=wait_ms_max,
        size_bytes_min=1,
        size_bytes_max=1 << 20,
        replica_id=node_id,
        replica_epoch=epoch,
    )


async def content_of(records: Any) -> bytes:
    """Return the bytes of records. A range of a file is empty afterwards."""
    if not isinstance(records, FileRange):
        return bytes(records)
    parts = []
    while len(records):
        parts.append(await records.take_cold())
    return b"".join(parts)


def fetch_one(broker: Any, limits: FetchLimits, what: FetchTarget) -> Fetched:
    answer = broker.manager.read(limits, [what])
    assert isinstance(answer, list), "the fetch must not wait"
    return answer[0]
