"""One cluster for many tests.

Each test finds it empty, and clients that live for the whole run keep working.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import aiokafka
import pytest
from confluent_kafka import Consumer, Producer

from raftlog.testing import AsyncCluster, Cluster


@pytest.fixture(scope="module")
def producer(raftlog_shared_cluster: Cluster) -> Producer:
    return Producer(
        {"bootstrap.servers": raftlog_shared_cluster.bootstrap_servers, "enable.idempotence": True}
    )


@pytest.fixture(scope="module")
def transactional_producer(raftlog_shared_cluster: Cluster) -> Producer:
    producer = Producer(
        {"bootstrap.servers": raftlog_shared_cluster.bootstrap_servers, "transactional.id": "shop"}
    )
    producer.init_transactions(30)
    return producer


@pytest.fixture(scope="module")
def consumer(raftlog_shared_cluster: Cluster) -> Iterator[Consumer]:
    servers = raftlog_shared_cluster.bootstrap_servers
    consumer = Consumer(
        {"bootstrap.servers": servers, "group.id": "billing", "auto.offset.reset": "earliest"}
    )
    yield consumer
    consumer.close()


@pytest.mark.parametrize("test", ["first", "second", "third"])
def test_clients_of_the_run_find_each_test_empty(
    raftlog_shared_cluster: Cluster,
    producer: Producer,
    transactional_producer: Producer,
    consumer: Consumer,
    test: str,
) -> None:
    raftlog_shared_cluster.create_topic("orders")
    values = [f"{test} {number}".encode() for number in range(3)]
    producer.produce("orders", values[0])
    assert producer.flush(30) == 0
    transactional_producer.begin_transaction()
    for value in values[1:]:
        transactional_producer.produce("orders", value)
    transactional_producer.commit_transaction(30)
    consumer.subscribe(["orders"])
    assert [message.value() for message in consumer.consume(3, timeout=60)] == values
    consumer.unsubscribe()
    assert [record.offset for record in raftlog_shared_cluster.records("orders")] == [0, 1, 2]
    # A test that fails here leaves its transaction open.
    transactional_producer.begin_transaction()
    transactional_producer.produce("orders", b"lost")
    transactional_producer.flush(30)
    raftlog_shared_cluster.reset()
    transactional_producer.abort_transaction(30)


def test_a_program_on_the_event_loop_of_the_test_goes_on_while_the_test_waits(
    raftlog_shared_cluster: Cluster,
) -> None:
    servers = raftlog_shared_cluster.bootstrap_servers

    async def bill() -> None:
        async with aiokafka.AIOKafkaConsumer(
            "orders", bootstrap_servers=servers, group_id="billing", auto_offset_reset="earliest"
        ) as consumer:
            async for _ in consumer:
                await consumer.commit()

    async def run() -> None:
        async with (
            AsyncCluster(of=raftlog_shared_cluster) as cluster,
            aiokafka.AIOKafkaProducer(
                bootstrap_servers=servers, transactional_id="shop"
            ) as producer,
        ):
            for test in (b"first", b"second"):
                await cluster.create_topic("orders")
                with pytest.raises(TimeoutError, match="the condition was not true"):
                    # There are none yet.
                    await cluster.wait_until(lambda: cluster.records("orders"), timeout=0.1)
                async with producer.transaction():
                    await producer.send_and_wait("orders", test)
                await cluster.wait_until(lambda: cluster.records("orders"))
                program = asyncio.create_task(bill())
                await cluster.wait_until_consumed("billing")
                assert [record.value for record in await cluster.records("orders")] == [test]
                program.cancel()
                await asyncio.wait([program])
                await cluster.reset()

    asyncio.run(asyncio.wait_for(run(), 60))
    # The end of the `async with` block does not close it.
    assert raftlog_shared_cluster.running == [1, 2, 3]


def test_a_consumer_that_stays_subscribed_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(1) as cluster:
        cluster.create_topic("orders")
        consumer = Consumer({"bootstrap.servers": cluster.bootstrap_servers, "group.id": "billing"})
        consumer.subscribe(["orders"])
        while not consumer.assignment():
            consumer.poll(0.1)
        cluster.reset()
        consumer.close()
    assert "group billing still has members" in caplog.text
