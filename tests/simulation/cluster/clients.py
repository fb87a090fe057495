"""Small Kafka clients for the simulation.

They speak the real protocol, one request at a time, and record all results.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from raftlog.base.environment import Network
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.core.metadata.records import RESOURCE_GROUP
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.plans import Tempo

VERSION: Final = {
    ApiKey.PRODUCE: 9,
    ApiKey.FETCH: 12,
    ApiKey.LIST_OFFSETS: 7,
    ApiKey.METADATA: 12,
    ApiKey.OFFSET_COMMIT: 8,
    ApiKey.OFFSET_FETCH: 8,
    ApiKey.OFFSET_DELETE: 0,
    ApiKey.INIT_PRODUCER_ID: 4,
    ApiKey.FIND_COORDINATOR: 4,
    ApiKey.CREATE_ACLS: 3,
    ApiKey.DELETE_ACLS: 3,
    ApiKey.CREATE_TOPICS: 7,
    ApiKey.DELETE_TOPICS: 6,
    ApiKey.DELETE_RECORDS: 2,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: 1,
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: 1,
    ApiKey.ALTER_REPLICA_LOG_DIRS: 2,
    ApiKey.ELECT_LEADERS: 2,
    ApiKey.UNREGISTER_BROKER: 0,
    ApiKey.JOIN_GROUP: 3,
    ApiKey.SYNC_GROUP: 3,
    ApiKey.HEARTBEAT: 3,
    ApiKey.LEAVE_GROUP: 3,
    ApiKey.CONSUMER_GROUP_HEARTBEAT: 1,
}
PRODUCE_BY_ID_VERSION: Final = 13
EARLIEST: Final = -2  # Timestamps with a special meaning in ListOffsets.
LATEST: Final = -1
CONNECT_MS_MAX: Final = 2_000
REQUEST_MS_MAX: Final = 5_000
PAUSE_MS_MAX: Final = 200
NOT_WRITTEN: Final = frozenset(
    {
        ErrorCode.not_enough_replicas,
        ErrorCode.unknown_topic_or_partition,
        ErrorCode.unknown_topic_id,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.invalid_record,
        ErrorCode.invalid_timestamp,
    }
)


BATCH_RECORDS_MAX: Final = 4
PADDED_SHARE: Final = 0.3
# Share of an idempotent producer's batches that it gives up early, while they may still be in
# flight.
GIVE_UP_SHARE: Final = 0.2
GIVE_UP_MS: Final = (20, 2_000)


class Oracle(Protocol):
    """What clients cannot know but the simulation can.

    Used to judge responses and to distinguish topics with the same name.
    """

    def topic_id(self, topic: str) -> uuid.UUID | None:
        """Return the id of the newest committed topic with that name."""

    def epoch_at(self, port: int, topic: str, partition: int) -> int:
        """Return the leader epoch that the node at `port` knows for the partition, or -1."""

    def mark(self, topic: str, partition: int) -> int:
        """Return the highest high watermark that any node has shown so far."""

    def judge_of_fetch(
        self, port: int, topic: str, partition: int, offset: int
    ) -> Callable[[bytes], bool]:
        """Return a function that tells whether the records of a fetch that begins now may be used.

        Nodes send stored batches unchecked. From a damaged replica, a careful client takes only
        those with the right CRCs and offsets.
        """

    def runs(self, port: int) -> bool:
        """True if the node at `port` is running."""

    def is_deposed(self, port: int, topic: str, partition: int) -> bool:
        """True if the cluster has committed a newer leader epoch than the node at `port` knows."""


class Gone(Exception):
    """The broker that the client needs can't be found or reached now."""


class Refused(Gone):
    """The broker refused the request: it is not the leader or the coordinator."""


class OutOfRange(Refused):
    """The offset is below the start of the log or above its end."""


class Client:
    """Keeps connections and metadata.

    Subclasses do the work. `process` is the client's name in the history.
    """

    is_erratic = True  # At random, it gives up requests early, or changes its broker.

    def __init__(
        self,
        process: str,
        network: Network,
        bootstrap: Callable[[], Sequence[int]],
        recorder: Recorder,
        rng: random.Random,
        oracle: Oracle,
        tempo: Tempo | None = None,
    ) -> None:
        self.process = process
        self.oracle = oracle
        self.recorder = recorder
        self.rng = rng
        self.tempo = tempo
        self._network = network
        self._bootstrap = bootstrap
        self._connections: dict[int, PeerConnection] = {}
        self._leaders: dict[tuple[str, int], tuple[int, int]] = {}  # (leader, leader epoch)
        self._ports: dict[int, int] = {}
        self.coordinators: dict[str, int] = {}  # Ports by group.

    async def pause(self, ms_max: int = PAUSE_MS_MAX) -> None:
        """Wait between requests.

        The wait is at most `ms_max` around a fault, longer when nothing happens, and brief after
        the last fault.
        """
        if self.tempo is not None and self.tempo.is_over:
            await asyncio.sleep(self.rng.uniform(1, min(ms_max, PAUSE_MS_MAX)) / 1000)
            return
        calm_s = (
            self.tempo.calm_s(asyncio.get_running_loop().time()) if self.tempo is not None else 0.0
        )
        await asyncio.sleep(calm_s * self.rng.uniform(0.5, 1) + self.rng.uniform(1, ms_max) / 1000)

    def strays(self, share: float) -> bool:
        """Return True in this share of the calls, if the client is erratic."""
        return self.is_erratic and self.rng.random() < share

    async def connection(self, port: int) -> PeerConnection:
        """Return an open connection to `port`. Raises PeerUnreachable."""
        connection = self._connections.get(port)
        if connection is None or connection.closed:
            connection = await PeerConnection.open(
                self._network, "127.0.0.1", port, client_id=self.process, timeout_ms=CONNECT_MS_MAX
            )
            self._connections[port] = connection
        return connection

    async def ask(
        self,
        port: int,
        api_key: int,
        fields: dict[str, Any],
        *,
        timeout_ms: int = REQUEST_MS_MAX,
        version: int | None = None,
    ) -> Fields:
        """Send one request. Raises PeerUnreachable: the broker may have executed the request."""
        connection = await self.connection(port)
        version = VERSION[ApiKey(api_key)] if version is None else version
        return await connection.request(api_key, fields, version=version, timeout_ms=timeout_ms)

    async def ask_for_records(self, port: int, fields: dict[str, Any]) -> Fields:
        """Fetch from one partition, and return its part of the response.

        Raises PeerUnreachable, and Refused if the records are damaged.
        """
        [topic] = fields["topics"]
        [target] = topic["partitions"]
        is_usable = self.oracle.judge_of_fetch(
            port, topic["topic"], target["partition"], target["fetch_offset"]
        )
        found: Fields = (await self.ask(port, ApiKey.FETCH, fields)).responses[0].partitions[0]
        if found.error_code == ErrorCode.none and not is_usable(bytes(found.records or b"")):
            raise Refused(f"the records of {topic['topic']} are damaged")
        return found

    async def ask_anyone(
        self, api_key: int, fields: dict[str, Any], *, timeout_ms: int = REQUEST_MS_MAX
    ) -> Fields:
        ports = list(self._bootstrap())
        self.rng.shuffle(ports)
        for port in ports:
            try:
                return await self.ask(port, api_key, fields, timeout_ms=timeout_ms)
            except PeerUnreachable:
                continue
        raise Gone("no broker answers")

    async def leader_port(self, topic: str, partition: int) -> int:
        """Return the port of the partition's leader. Raises Gone."""
        if (topic, partition) not in self._leaders:
            answer = await self.ask_anyone(
                ApiKey.METADATA, {"topics": [{"name": topic}], "allow_auto_topic_creation": False}
            )
            self._ports = {broker.node_id: broker.port for broker in answer.brokers}
            for found in answer.topics[0].partitions:
                self._leaders[topic, found.partition_index] = (found.leader_id, found.leader_epoch)
        leader, _ = self._leaders.get((topic, partition), (-1, -1))
        if leader not in self._ports:
            self._leaders.pop((topic, partition), None)
            raise Gone(f"{topic}-{partition} has no leader")
        return self._ports[leader]

    def port_of(self, node_id: int) -> int | None:
        """Return the node's port according to the last metadata response."""
        return self._ports.get(node_id)

    def leader_epoch(self, topic: str, partition: int) -> int:
        return self._leaders.get((topic, partition), (-1, -1))[1]

    def forget_leader(self, topic: str, partition: int) -> None:
        self._leaders.pop((topic, partition), None)


class Admin(Client):
    """`unanswered` counts the requests that got no response. The cluster may still execute them."""

    unanswered = 0

    async def create_topic(
        self, topic: str, *, partitions: int, replicas: int, configs: dict[str, str]
    ) -> uuid.UUID:
        """Retry until the topic exists, created by this request or an earlier one.

        Return its id.
        """
        wanted = {
            "name": topic,
            "num_partitions": partitions,
            "replication_factor": replicas,
            "configs": [{"name": name, "value": value} for name, value in configs.items()],
        }
        while True:
            answer = await self._insist(
                ApiKey.CREATE_TOPICS, {"topics": [wanted], "timeout": REQUEST_MS_MAX}
            )
            found: uuid.UUID | None = None
            if answer.topics[0].error_code == ErrorCode.none:
                found = answer.topics[0].topic_id
            elif answer.topics[0].error_code == ErrorCode.topic_already_exists:
                # Not asked of the broker: one that lags behind would return the id of the deleted
                # topic.
                found = self.oracle.topic_id(topic)
            if found is not None:
                return found
            await self.pause()

    async def delete_topic(self, topic_id: uuid.UUID) -> None:
        """Retry until the topic is deleted.

        Delete it by id: a late request by name could delete the next topic with that name.
        """
        fields = {"topics": [{"name": None, "topic_id": topic_id}], "timeout": REQUEST_MS_MAX}
        while True:
            answer = await self._insist(ApiKey.DELETE_TOPICS, fields)
            if answer.responses[0].error_code in (ErrorCode.none, ErrorCode.unknown_topic_id):
                return
            await self.pause()

    async def configure_group(self, group: str, configs: dict[str, str]) -> None:
        """Retry until the group has these configs."""
        entries = [{"name": name, "value": value} for name, value in configs.items()]
        resource = {"resource_type": RESOURCE_GROUP, "resource_name": group, "configs": entries}
        while True:
            answer = await self._insist(ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [resource]})
            if not answer.responses[0].error_code:
                return
            await self.pause()

    async def reassign(
        self, targets: dict[TopicPartition, tuple[int, ...] | None]
    ) -> list[ErrorCode]:
        """Request new replicas once and return one error code per partition.

        None cancels a reassignment.

        Raises Gone: the request may have been executed.
        """
        topics = [
            {
                "name": name.topic,
                "partitions": [{"partition_index": name.partition, "replicas": to}],
            }
            for name, to in targets.items()
        ]
        answer = await self.ask_anyone(
            ApiKey.ALTER_PARTITION_REASSIGNMENTS, {"topics": topics, "timeout": REQUEST_MS_MAX}
        )
        return [
            ErrorCode(answer.error_code or topic.partitions[0].error_code)
            for topic in answer.responses
        ]

    async def _insist(self, api_key: ApiKey, fields: dict[str, Any]) -> Fields:
        """Ask the brokers in turn until one responds."""
        while True:
            ports = list(self._bootstrap())
            self.rng.shuffle(ports)
            for port in ports:
                try:
                    return await self.ask(port, api_key, fields)
                except PeerUnreachable:
                    self.unanswered += 1
            await self.pause()


class Producer(Client):
    """Sends batches of unique values to one partition.

    An idempotent producer retries each batch until it succeeds or times out.

    `name` is the partition's name in the history. A recreated topic gets another one.
    """

    insist_ms = 20_000
    pause_ms_max = PAUSE_MS_MAX
    # If set, requests use the topic id, so that a late request can't write to a newer topic with
    # the same name.
    topic_id: uuid.UUID | None = None
    # Size of a header that some batches get to make them large. It compresses well.
    padding_bytes = 0

    def __init__(
        self, *args: Any, topic: str, partition: int, acks: int, idempotent: bool, name: str = ""
    ) -> None:
        super().__init__(*args)
        self.name = name or f"{topic}-{partition}"
        self.topic = topic
        self.partition = partition
        self.acks = acks
        self.promise = "all" if acks == -1 else str(acks)  # The checker judges a loss by it.
        self.idempotent = idempotent
        self.acknowledged = 0  # Batches.
        # The last error code for the last batch; unknown_server_error if there was no response.
        self.error = ErrorCode.none
        self._producer: tuple[int, int] | None = None
        self._sequence = 0

    async def run(self, *, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        while loop.time() < until_s:
            if self.idempotent and self._producer is None and not await self._init_producer():
                await self.pause()
                continue
            await self._send_one()
            await self.pause(self.pause_ms_max)

    async def send_until_acknowledged(self) -> None:
        """Retry until the partition has acknowledged one batch."""
        while not self.acknowledged:
            if (not self.idempotent or self._producer is not None) or await self._init_producer():
                await self._send_one()
            await self.pause()

    async def _init_producer(self) -> bool:
        fields = {
            "transactional_id": None,
            "transaction_timeout": 60000,
            "producer_id": -1,
            "producer_epoch": -1,
        }
        try:
            answer = await self.ask_anyone(ApiKey.INIT_PRODUCER_ID, fields)
        except Gone:
            return False
        if answer.error_code != ErrorCode.none:
            return False
        self._producer = (answer.producer_id, answer.producer_epoch)
        self._sequence = 0
        self.recorder.producer_given(self.process, self._producer)
        return True

    async def _send_one(self) -> None:
        values = [self.recorder.next_value() for _ in range(self.rng.randint(1, BATCH_RECORDS_MAX))]
        operations = [
            self.recorder.invoke(
                "send",
                self.process,
                partition=self.name,
                value=value,
                acks=self.promise,
                ordered=self.idempotent,
                idempotent=self.idempotent,
            )
            for value in values
        ]
        outcome, offset = await self._settle(self._batch(values))
        self.acknowledged += outcome == "ok"
        for index, operation in enumerate(operations):
            if offset >= 0:
                told = {"offset": offset + index}
            elif outcome != "ok":
                told = {"error": self.error.name}
            else:
                told = {}
            self.recorder.end(operation, outcome, **told)
        if self.idempotent:
            if outcome == "ok":
                self._sequence += len(values)
            elif self._producer is not None:
                # The broker's last sequence is unknown. Continue in the next epoch, as clients do
                # (KIP-360), which fences late batches.
                self._producer = (self._producer[0], self._producer[1] + 1)
                self._sequence = 0

    def _batch(self, values: Sequence[int]) -> bytes:
        padding = (
            (("padding", bytes(self.padding_bytes)),)
            if self.padding_bytes and self.rng.random() < PADDED_SHARE
            else ()
        )
        records = [
            Record(index, 1_700_000_000_000, None, str(value).encode(), padding)
            for index, value in enumerate(values)
        ]
        if self._producer is None:
            return encode_batch(records)
        return encode_batch(
            records,
            producer_id=self._producer[0],
            producer_epoch=self._producer[1],
            base_sequence=self._sequence,
        )

    async def _settle(self, batch: bytes) -> tuple[str, int]:
        """Send a batch and return (outcome, offset or -1).

        A plain producer tries once, so that it causes no duplicates.
        """
        loop = asyncio.get_running_loop()
        gives_up_early = self.idempotent and self.strays(GIVE_UP_SHARE)
        deadline_s = (
            loop.time()
            + (self.rng.randint(*GIVE_UP_MS) if gives_up_early else self.insist_ms) / 1000
        )
        maybe_happened = False
        self.error = ErrorCode.unknown_server_error
        while (left_ms := int((deadline_s - loop.time()) * 1000)) > 0:
            try:
                port = await self.leader_port(self.topic, self.partition)
            except Gone:
                await self.pause()
                continue
            try:
                code, offset = await self._produce(
                    port, batch, timeout_ms=min(left_ms, REQUEST_MS_MAX)
                )
            except PeerUnreachable:
                code = ErrorCode.unknown_server_error
                offset = -1
            self.error = ErrorCode(code)
            if code == ErrorCode.none:
                return "ok", offset
            self.forget_leader(self.topic, self.partition)
            maybe_happened = maybe_happened or code not in NOT_WRITTEN
            if not self.idempotent or code in (
                ErrorCode.out_of_order_sequence_number,
                ErrorCode.unknown_producer_id,
            ):
                break
            await self.pause()
        return ("info" if maybe_happened else "fail"), -1

    def _fields(self, batch: bytes) -> dict[str, Any]:
        topic = {"name": self.topic} if self.topic_id is None else {"topic_id": self.topic_id}
        return {
            "transactional_id": None,
            "acks": self.acks,
            "timeout": REQUEST_MS_MAX - 1000,
            "topic_data": [
                {**topic, "partition_data": [{"index": self.partition, "records": batch}]}
            ],
        }

    async def _produce(self, port: int, batch: bytes, *, timeout_ms: int) -> tuple[int, int]:
        fields = self._fields(batch)
        if self.acks == 0:
            return await self._produce_unanswered(port, fields)
        answer = await self.ask(
            port,
            ApiKey.PRODUCE,
            fields,
            timeout_ms=timeout_ms,
            version=None if self.topic_id is None else PRODUCE_BY_ID_VERSION,
        )
        result = answer.responses[0].partition_responses[0]
        return result.error_code, result.base_offset

    async def _produce_unanswered(self, port: int, fields: dict[str, Any]) -> tuple[int, int]:
        connection = await self.connection(port)
        request = asyncio.ensure_future(
            connection.request(
                ApiKey.PRODUCE, fields, version=VERSION[ApiKey.PRODUCE], timeout_ms=REQUEST_MS_MAX
            )
        )
        request.add_done_callback(self._unanswered_ended)
        return ErrorCode.none, -1

    def _unanswered_ended(self, request: asyncio.Future[Fields]) -> None:
        """With acks=0 no response comes. If the connection fails, look for the leader again."""
        if not request.cancelled() and request.exception() is not None:
            self.forget_leader(self.topic, self.partition)


class Consumer(Client):
    """Reads one partition from the beginning."""

    pause_ms_max = 300
    isolation_level = 0
    partition_bytes_max = 1 << 20

    def __init__(self, *args: Any, topic: str, partition: int, name: str = "") -> None:
        super().__init__(*args)
        self.topic = topic
        self.partition = partition
        self.name = name or f"{topic}-{partition}"
        self.position = 0

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.poll()
            await self.after_poll()
            await self.pause(self.pause_ms_max)

    async def after_poll(self) -> None:
        """Do nothing. Subclasses may commit or seek here."""

    async def poll(self) -> list[tuple[str, int, int]]:
        operation = self.recorder.invoke("poll", self.process)
        try:
            _, records = await self.fetch()
        except Refused:
            self.forget_leader(self.topic, self.partition)
            self.recorder.end(operation, "info")
            return []
        except Gone, PeerUnreachable:
            # Sometimes retry the same node: it may lead again in a later epoch.
            if self.rng.random() < 0.5:
                self.forget_leader(self.topic, self.partition)
            self.recorder.end(operation, "info")
            return []
        self.recorder.end(operation, "ok", records=records)
        return records

    async def first_offset(self) -> int:
        """Return the offset where the final read starts."""
        return 0

    async def fetch(self) -> tuple[int, list[tuple[str, int, int]]]:
        """Return (high watermark, records from `position` on) and advance the position.

        Raises Gone, PeerUnreachable.
        """
        port = await self.leader_port(self.topic, self.partition)
        found = await self.fetch_from(port)
        return found.high_watermark, self.take_records(found)

    async def fetch_from(self, port: int, *, rack: str = "") -> Fields:
        """Send one fetch from `position` on. Raises Refused, PeerUnreachable."""
        epoch = self.leader_epoch(self.topic, self.partition)
        own_epoch = self.oracle.epoch_at(port, self.topic, self.partition)
        target = {
            "partition": self.partition,
            "current_leader_epoch": epoch,
            "fetch_offset": self.position,
        }
        target["partition_max_bytes"] = self.partition_bytes_max
        fields = {
            "replica_id": -1,
            "max_wait": 100,
            "min_bytes": 1,
            "max_bytes": 1 << 22,
            "isolation_level": self.isolation_level,
            "topics": [{"topic": self.topic, "partitions": [target]}],
            "rack_id": rack,
        }
        found = await self.ask_for_records(port, fields)
        if found.error_code != ErrorCode.none:
            refusal = OutOfRange if found.error_code == ErrorCode.offset_out_of_range else Refused
            raise refusal(f"fetch of {self.name}: {found.error_code!r}")
        if 0 <= epoch < own_epoch and self.name == f"{self.topic}-{self.partition}":
            self.recorder.report(
                f"a fetch of {self.name} in leader epoch {epoch} was served in epoch {own_epoch}"
            )
        return found

    def take_records(self, found: Fields) -> list[tuple[str, int, int]]:
        """Return the new records of a response and advance the position."""
        records = [
            (self.name, record.offset, int(record.value or b"0"))
            for record in decode_records(found.records or b"")
            if record.offset >= self.position
        ]
        if records:
            self.position = records[-1][1] + 1
        return records

    async def read_to_end(self) -> None:
        """Read the whole partition after all faults are healed.

        Retry until the end offset of ListOffsets is reached.

        The high watermark of a fetch is not enough: a new leader's may still be below records that
        were acknowledged before.
        """
        self.position = await self.first_offset()
        operation = self.recorder.invoke("final_read", self.process, partition=self.name)
        everything: list[tuple[str, int, int]] = []
        end_offset = -1
        while not 0 <= end_offset <= self.position:
            try:
                if end_offset < 0:
                    end_offset = await self.offset_at(
                        LATEST, await self.leader_port(self.topic, self.partition)
                    )
                everything += (await self.fetch())[1]
            except Gone, PeerUnreachable:
                self.forget_leader(self.topic, self.partition)
                await self.pause()
        self.recorder.end(operation, "ok", records=everything)

    async def offset_at(self, timestamp: int, port: int) -> int:
        """Return the offset of ListOffsets for EARLIEST or LATEST.

        Raises PeerUnreachable, and Refused, also if a new leader does not know its high watermark
        yet (KIP-207).
        """
        partition = {
            "partition_index": self.partition,
            "current_leader_epoch": self.leader_epoch(self.topic, self.partition),
            "timestamp": timestamp,
        }
        fields = {
            "replica_id": -1,
            "isolation_level": self.isolation_level,
            "topics": [{"name": self.topic, "partitions": [partition]}],
        }
        found = (await self.ask(port, ApiKey.LIST_OFFSETS, fields)).topics[0].partitions[0]
        if found.error_code != ErrorCode.none:
            raise Refused(f"ListOffsets of {self.name} at {timestamp}: {found.error_code!r}")
        offset: int = found.offset
        return offset
