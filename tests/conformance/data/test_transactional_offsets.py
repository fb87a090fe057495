"""Offsets that a client commits in transactions, while their coordinator changes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

WAIT_S = 60.0
OFFSETS_PARTITIONS = 5
GROUP = "g"


def coordinator(cluster: Cluster) -> int:
    return cluster.leader_of(GROUP_METADATA_TOPIC, partition_of(GROUP, OFFSETS_PARTITIONS))


@pytest.mark.parametrize("committed", [True, False], ids=["commit", "abort"])
def test_the_coordinator_is_killed_in_the_middle_of_a_transaction(
    committed: bool, raftlog_cluster_factory: Callable[..., Cluster]
) -> None:
    from confluent_kafka import Consumer, Producer, TopicPartition

    cluster = raftlog_cluster_factory(nodes=3)
    cluster.create_topic("t", partitions=1)
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0}
    consumer = Consumer(settings | {"group.id": GROUP, "isolation.level": "read_committed"})
    producer = Producer(settings | {"transactional.id": "tx"})

    def commit_at(offset: int) -> None:
        producer.begin_transaction()
        producer.send_offsets_to_transaction(
            [TopicPartition("t", 0, offset)], consumer.consumer_group_metadata(), WAIT_S
        )

    def read() -> Any:
        return consumer.committed([TopicPartition("t", 0)], WAIT_S)[0].offset

    producer.init_transactions(WAIT_S)
    commit_at(1)
    producer.commit_transaction(WAIT_S)
    assert read() == 1

    commit_at(2)
    victim = coordinator(cluster)
    cluster.kill(victim)
    cluster.wait_until(lambda: coordinator(cluster) not in (victim, -1))
    if committed:
        producer.commit_transaction(WAIT_S)
    else:
        producer.abort_transaction(WAIT_S)
    assert read() == (2 if committed else 1)

    commit_at(3)
    producer.commit_transaction(WAIT_S)
    cluster.restart(victim)
    cluster.stop(coordinator(cluster))
    assert read() == 3
    consumer.close()


def test_aiokafka_commits_for_a_group_of_the_consumer_protocol(raftlog_cluster: Cluster) -> None:
    """aiokafka does not say for which member it commits."""
    from aiokafka import AIOKafkaProducer
    from aiokafka.structs import TopicPartition
    from confluent_kafka import Consumer
    from confluent_kafka import TopicPartition as Wanted

    raftlog_cluster.create_topic("read", partitions=1)
    settings = {"bootstrap.servers": raftlog_cluster.bootstrap_servers, "log_level": 0}
    consumer = Consumer(settings | {"group.id": "migrated", "group.protocol": "consumer"})
    consumer.subscribe(["read"])
    raftlog_cluster.wait_until(lambda: consumer.poll(0.1) is None and bool(consumer.assignment()))

    async def commit() -> None:
        producer = AIOKafkaProducer(
            bootstrap_servers=raftlog_cluster.bootstrap_servers, transactional_id="aiokafka"
        )
        await producer.start()
        try:
            async with producer.transaction():
                await producer.send_offsets_to_transaction(
                    {TopicPartition("read", 0): 7}, "migrated"
                )
        finally:
            await producer.stop()

    asyncio.run(asyncio.wait_for(commit(), WAIT_S))
    assert consumer.committed([Wanted("read", 0)], WAIT_S)[0].offset == 7
    consumer.close()


def test_the_first_offsets_on_a_new_cluster_are_committed(
    raftlog_cluster_factory: Callable[..., Cluster],
) -> None:
    """librdkafka's administrator sends each commit once."""
    from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
    from confluent_kafka.admin import AdminClient

    cluster = raftlog_cluster_factory(nodes=3, settings={"offsets.topic.num.partitions": "50"})
    cluster.create_topic("t", partitions=1)
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})
    futures = {}
    for number in range(100):
        futures |= admin.alter_consumer_group_offsets(
            [ConsumerGroupTopicPartitions(f"g{number}", [TopicPartition("t", 0, number)])]
        )
    errors = {
        group: found.error
        for group, future in futures.items()
        for found in future.result(WAIT_S).topic_partitions
        if found.error
    }
    assert not errors
    assert [cluster.committed(f"g{number}") for number in range(100)] == [
        {("t", 0): number} for number in range(100)
    ]
