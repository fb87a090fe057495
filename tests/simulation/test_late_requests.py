"""Requests that arrive after their producer's transaction has ended, in a simulated cluster.

Such requests were in the network while the producer had given them up. Jepsen found two
consequences in Kafka: a transaction that stays open for ever, and a write in the next transaction.
KIP-890 prevents both.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerConnection
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder

pytestmark = pytest.mark.usefixtures("quiet")

# What clients support: before KIP-890, and transaction.version 2.
OLD = 0
NEW = 2
VERSIONS = {ApiKey.PRODUCE: (11, 12), ApiKey.END_TXN: (4, 5), ApiKey.ADD_PARTITIONS_TO_TXN: (3, 3)}
ANSWER_MS_MAX = 10_000
TRANSACTION_KEY = 1
READ_COMMITTED = 1
LATEST = -1


class Producer:
    """A transactional producer of the topic "t".

    Its records reach the leader over a connection that can be cut.
    """

    def __init__(self, cluster: FragileCluster, version: int) -> None:
        self.cluster = cluster
        self.version = version
        self.sequence = 0

    async def start(self) -> None:
        admin = Admin(
            "admin",
            self.cluster.network.view("admin"),
            self.cluster.bootstrap_ports,
            Recorder(self.cluster.loop),
            random.Random(1),
            None,
            None,
        )
        await admin.create_topic("t", partitions=1, replicas=3, configs={})
        self.leader = self.cluster.newest.topics["t"].partitions[0].leader
        self.data = await self._connect("data", self.leader)
        while True:
            answer = await self.data.request(
                ApiKey.FIND_COORDINATOR,
                {"key_type": TRANSACTION_KEY, "coordinator_keys": ["id"]},
                timeout_ms=ANSWER_MS_MAX,
            )
            self.coordinator = answer.coordinators[0].node_id
            if self.coordinator > 0:
                self.control = await self._connect("control", self.coordinator)
                answer = await self.ask(ApiKey.INIT_PRODUCER_ID, transaction_timeout=60_000)
                if not answer.error_code:
                    break
            await asyncio.sleep(0.1)
        self.producer = {"producer_id": answer.producer_id, "producer_epoch": answer.producer_epoch}

    async def _connect(self, name: str, node_id: int) -> PeerConnection:
        port = self.cluster.bootstrap_ports()[node_id - 1]
        return await PeerConnection.open(
            self.cluster.network.view(name),
            "127.0.0.1",
            port,
            client_id=name,
            timeout_ms=ANSWER_MS_MAX,
        )

    async def ask(self, key: ApiKey, **fields: Any) -> Fields:
        """Ask the coordinator."""
        version = VERSIONS[key][self.version == NEW] if key in VERSIONS else None
        return await self.control.request(
            key, {"transactional_id": "id", **fields}, version=version, timeout_ms=ANSWER_MS_MAX
        )

    async def add(self) -> None:
        """Add the partition to the transaction. New clients leave this to the leader."""
        if self.version == OLD:
            fields = {
                f"v3_and_below_{name}": value
                for name, value in {"transactional_id": "id", **self.producer}.items()
            }
            topics = [{"name": "t", "partitions": [0]}]
            answer = await self.control.request(
                ApiKey.ADD_PARTITIONS_TO_TXN,
                {**fields, "v3_and_below_topics": topics},
                version=3,
                timeout_ms=ANSWER_MS_MAX,
            )
            assert (
                not answer.results_by_topic_v3_and_below[0]
                .results_by_partition[0]
                .partition_error_code
            )

    def write(self, value: str) -> asyncio.Task[ErrorCode]:
        """Send a record, and return the error code."""
        records = encode_batch(
            [Record(0, 1_700_000_000_000, None, value.encode(), ())],
            base_sequence=self.sequence,
            transactional=True,
            **self.producer,
        )
        self.sequence += 1
        data = [{"name": "t", "partition_data": [{"index": 0, "records": records}]}]
        fields = {
            "transactional_id": "id",
            "acks": -1,
            "timeout": ANSWER_MS_MAX,
            "topic_data": data,
        }

        async def send() -> ErrorCode:
            answer = await self.data.request(
                ApiKey.PRODUCE,
                fields,
                version=VERSIONS[ApiKey.PRODUCE][self.version == NEW],
                timeout_ms=60_000,
            )
            code: ErrorCode = answer.responses[0].partition_responses[0].error_code
            return code

        return asyncio.ensure_future(send())

    async def end(self, *, committed: bool) -> None:
        answer = await self.ask(ApiKey.END_TXN, committed=committed, **self.producer)
        assert not answer.error_code
        if self.version == NEW:
            self.producer = {
                "producer_id": answer.producer_id,
                "producer_epoch": answer.producer_epoch,
            }
            self.sequence = 0

    async def unread_count(self) -> int:
        """Return how many records `read_committed` consumers have to wait for."""
        ends = []
        for isolation in (0, READ_COMMITTED):
            topics = [{"name": "t", "partitions": [{"partition_index": 0, "timestamp": LATEST}]}]
            answer = await self.data.request(
                ApiKey.LIST_OFFSETS,
                {"replica_id": -1, "isolation_level": isolation, "topics": topics},
                timeout_ms=ANSWER_MS_MAX,
            )
            ends.append(answer.topics[0].partitions[0].offset)
        return int(ends[0] - ends[1])


async def _started(version: int, **settings: str) -> Producer:
    cluster = FragileCluster(
        nodes=3,
        voters=3,
        seed=1,
        settings={name.replace("_", "."): value for name, value in settings.items()},
    )
    for node_id in cluster.node_ids:
        cluster.start(node_id)
    await cluster.wait_until_ready()
    producer = Producer(cluster, version)
    await producer.start()
    return producer


async def _write_late(producer: Producer) -> asyncio.Task[ErrorCode]:
    """Write a record that does not arrive before its transaction is aborted."""
    await producer.add()
    assert await producer.write("in time") == ErrorCode.none
    producer.cluster.network.cut("data", producer.leader)
    late = producer.write("late")
    await asyncio.sleep(1)
    await producer.end(committed=False)
    await asyncio.sleep(1)
    assert not late.done()
    return late


@pytest.mark.parametrize("is_verified", [True, False], ids=["verified", "not verified"])
def test_a_late_write_does_not_leave_a_transaction_open(is_verified: bool) -> None:
    """Without verification, `read_committed` consumers would never get past the late record."""

    async def main() -> None:
        producer = await _started(
            OLD, transaction_partition_verification_enable=str(is_verified).lower()
        )
        late = await _write_late(producer)
        producer.cluster.network.heal()
        assert await late == (ErrorCode.transaction_abortable if is_verified else ErrorCode.none)
        await asyncio.sleep(120)  # Longer than the transaction's timeout.
        assert await producer.unread_count() == (0 if is_verified else 1)

    virtual_time.run(main())


@pytest.mark.parametrize("version", [NEW, OLD], ids=["new protocol", "old protocol"])
def test_a_late_write_does_not_get_into_the_next_transaction(version: int) -> None:
    """Only new clients have a new epoch with each transaction.

    The coordinator can't tell the transactions of old ones apart.
    """

    async def main() -> None:
        producer = await _started(version)
        late = await _write_late(producer)
        await producer.add()
        producer.cluster.network.heal()
        next_write = producer.write("next")
        assert await late == (
            ErrorCode.invalid_producer_epoch if version == NEW else ErrorCode.none
        )
        assert await next_write == ErrorCode.none
        await producer.end(committed=True)
        await asyncio.sleep(1)
        assert await producer.unread_count() == 0

    virtual_time.run(main())
