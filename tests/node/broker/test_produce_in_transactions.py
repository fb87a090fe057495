"""Produce requests in transactions, on a real socket.

The broker also answers as the transaction coordinator, by a simple table.
"""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest
from replica_harness import Broker, batch, brokers

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TRANSACTION_STATE_TOPIC, TopicPartition
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection

T0 = TopicPartition("t", 0)
T1 = TopicPartition("t", 1)
# Versions of Produce: before and after clients stopped adding partitions themselves.
VERIFIED = 11
ADDING = 12
OFF = {"transaction.partition.verification.enable": "false"}


class Client:
    """A producer that may break the rules."""

    def __init__(self, broker: Broker, peer: PeerConnection) -> None:
        self.broker = broker
        self.peer = peer

    async def write(
        self,
        *partitions: int,
        sequence: int = 0,
        epoch: int = 0,
        version: int = ADDING,
        **more: Any,
    ) -> list[ErrorCode]:
        """Send a batch to each partition, and return the error codes."""
        records = batch(
            "x",
            producer_id=7,
            producer_epoch=epoch,
            base_sequence=sequence,
            **{"transactional": True, **more},
        )
        data = [{"index": partition, "records": records} for partition in partitions]
        fields = {
            "transactional_id": "id",
            "acks": -1,
            "timeout": 60_000,
            "topic_data": [{"name": "t", "partition_data": data}],
        }
        answer = await self.peer.request(ApiKey.PRODUCE, fields, version=version, timeout_ms=60_000)
        return [item.error_code for item in answer.responses[0].partition_responses]

    async def end(
        self, epoch: int = 0, *, partition: TopicPartition = T0, version: int = 0
    ) -> None:
        """Write an abort marker, as the coordinator does at the end of a transaction."""
        self.broker.transactions.clear()
        marker = EndMarker(committed=False, coordinator_epoch=0)
        await self.broker.manager.append_marker(
            partition,
            producer_id=7,
            producer_epoch=epoch,
            marker=marker,
            transaction_version=version,
        )

    def open_transactions(self, partition: TopicPartition = T0) -> list[int]:
        """Return the producers with an open transaction."""
        return [
            producer_id
            for producer_id, state in self.broker.manager.producers(partition).items()
            if state.transaction_start is not None
        ]


@contextlib.asynccontextmanager
async def client(
    directory: pathlib.Path, settings: dict[str, str] | None = None
) -> AsyncIterator[Client]:
    async with brokers(directory, 1, settings) as (controller, (broker,)):
        controller.create_topic("t", (1,), (1,))
        controller.create_topic(TRANSACTION_STATE_TOPIC, (1,), topic_id=uuid.UUID(int=5000))
        await broker.manager.wait_until_created()
        assert broker.listener is not None
        peer = await PeerConnection.open(
            OsNetwork(), "127.0.0.1", broker.listener.port, client_id="c", timeout_ms=60_000
        )
        try:
            yield Client(broker, peer)
        finally:
            peer.close()


def test_the_coordinator_is_asked_once_per_transaction_for_all_partitions(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            assert await producer.write(0, 1) == [ErrorCode.none] * 2
            assert await producer.write(0, 1, sequence=1) == [ErrorCode.none] * 2
            (item,) = producer.broker.asked
            assert (
                item.transactional_id,
                item.producer,
                item.verify_only,
                set(item.partitions),
            ) == ("id", Producer(7, 0), False, {T0, T1})
            await producer.end(1, version=2)
            assert await producer.write(0, 1, epoch=1) == [ErrorCode.none, ErrorCode.none]
            assert len(producer.broker.asked) == 2

    asyncio.run(main())


def test_old_clients_must_have_added_the_partition(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            producer.broker.transactions.add((Producer(7, 0), T0))
            assert await producer.write(0, 1, version=VERIFIED) == [
                ErrorCode.none,
                ErrorCode.transaction_abortable,
            ]
            assert await producer.write(1, version=VERIFIED - 1) == [ErrorCode.invalid_txn_state]
            assert producer.broker.values(index=0) == ["x"]
            assert not producer.broker.values(index=1)

    asyncio.run(main())


@pytest.mark.parametrize("is_verified", [True, False], ids="is_verified={}".format)
def test_a_write_that_arrives_after_the_end_is_refused(
    tmp_path: pathlib.Path, is_verified: bool
) -> None:
    """Without verification, it opens a transaction that never ends and blocks consumers."""

    async def main() -> None:
        async with client(tmp_path, None if is_verified else OFF) as producer:
            producer.broker.transactions.add((Producer(7, 0), T0))
            assert await producer.write(0, version=VERIFIED) == [ErrorCode.none]
            await producer.end()
            late = await producer.write(0, sequence=1, version=VERIFIED)
            assert late == [ErrorCode.transaction_abortable if is_verified else ErrorCode.none]
            assert producer.open_transactions() == ([] if is_verified else [7])

    asyncio.run(main())


def test_a_late_write_of_the_last_epoch_cannot_join_the_next_transaction(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            assert await producer.write(0) == [ErrorCode.none]
            await producer.end(1, version=2)
            assert await producer.write(0, epoch=1) == [ErrorCode.none]
            assert await producer.write(0, sequence=1) == [ErrorCode.invalid_producer_epoch]
            assert producer.open_transactions() == [7]

    asyncio.run(main())


def test_the_end_may_come_while_the_coordinator_answers(tmp_path: pathlib.Path) -> None:
    """The coordinator has confirmed a transaction that has ended by now."""

    async def main() -> None:
        async with client(tmp_path) as producer:
            producer.broker.before_answer = producer.end
            producer.broker.transactions.add((Producer(7, 0), T0))
            assert await producer.write(0, version=VERIFIED) == [ErrorCode.invalid_txn_state]
            assert not producer.open_transactions()

    asyncio.run(main())


def test_requests_of_a_connection_keep_their_order_while_the_first_is_verified(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            answers = await asyncio.gather(
                *(producer.write(0, sequence=sequence) for sequence in range(5))
            )
            assert answers == [[ErrorCode.none]] * 5
            assert len(producer.broker.asked) == 1
            assert producer.broker.log().log_end_offset == 5

    asyncio.run(main())


def test_the_coordinator_can_be_unknown(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            producer.broker.controller.change(0, topic_id=uuid.UUID(int=5000), leader=-1)
            # Clients repeat the request.
            assert await producer.write(0) == [ErrorCode.not_enough_replicas]
            assert not producer.broker.values()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (ErrorCode.coordinator_load_in_progress, ErrorCode.not_enough_replicas),
        (ErrorCode.operation_not_attempted, ErrorCode.not_enough_replicas),
        (ErrorCode.unknown_topic_or_partition, ErrorCode.unknown_topic_or_partition),
        (ErrorCode.producer_fenced, ErrorCode.invalid_producer_epoch),
        (ErrorCode.invalid_producer_id_mapping, ErrorCode.invalid_producer_id_mapping),
    ],
    ids=lambda code: code.name,
)
def test_the_coordinator_may_refuse(
    tmp_path: pathlib.Path, refusal: ErrorCode, code: ErrorCode
) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            producer.broker.refusal = refusal
            assert await producer.write(0) == [code]
            producer.broker.refusal = None
            assert await producer.write(0) == [ErrorCode.none]

    asyncio.run(main())


def test_a_plain_batch_cannot_be_in_a_transaction(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with client(tmp_path) as producer:
            assert await producer.write(0) == [ErrorCode.none]
            assert await producer.write(0, sequence=1, transactional=False) == [
                ErrorCode.invalid_txn_state
            ]
            assert len(producer.broker.asked) == 1

    asyncio.run(main())
