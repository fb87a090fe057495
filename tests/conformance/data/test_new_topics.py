"""Real clients on a topic that has just been created, or created again."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from confluent_kafka import Consumer, Producer
from kafka import KafkaConsumer, KafkaProducer
from matrix.programs import JVM, SOURCES

from raftlog import Admin
from raftlog.node.core.log.producers import ProducerStates
from raftlog.testing import Cluster
from raftlog.testing.faults import faults, requests
from tests.waiting import PATIENT, WAIT_S, catch_up, eventually

Send = Callable[[bytes], None]
Poll = Callable[[], list[bytes]]
PYTHON_GROUP = {"group_id": "g", "metadata_max_age_ms": 500, "heartbeat_interval_ms": 100}
CLASSPATH = os.environ.get("KAFKA_CLASSPATH", "")
SETTINGS = {
    "auto.create.topics.enable": "false",
    "group.consumer.min.heartbeat.interval.ms": "100",
    "group.consumer.heartbeat.interval.ms": "100",
}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(1, {**PATIENT, **SETTINGS}) as started:
        started.create_topic("t", partitions=1)
        yield started


def create_again(cluster: Cluster) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.delete_topic("t")
        admin.create_topic("t", partitions=1)
    catch_up(cluster)


def stored(cluster: Cluster) -> list[bytes | None]:
    return [record.value for record in cluster.records("t")]


@pytest.mark.long
@pytest.mark.skipif(
    not (CLASSPATH and shutil.which("javac")), reason="needs a JDK and Kafka's jars"
)
def test_java_loses_no_batch_that_arrives_before_its_partition(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first batch is refused while the next ones are in flight (KAFKA-19880)."""
    sequences = []
    check = ProducerStates.check

    def note_sequence(self: ProducerStates, header: Any, **options: Any) -> Any:
        sequences.append(header.base_sequence)
        return check(self, header, **options)

    async def refuse_late(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(1)  # The round trip, in which the client sends its next batches.
        return await requests.refuse(*arguments, **options)

    monkeypatch.setattr(ProducerStates, "check", note_sequence)
    monkeypatch.setattr(faults, "refuse", refuse_late)
    cluster.fail("Produce", topic="t", error="UNKNOWN_TOPIC_OR_PARTITION", times=1)
    program = SOURCES / "first_records" / "FirstRecords.java"
    command = [*JVM, "-cp", CLASSPATH, str(program), cluster.bootstrap_servers, "t", "8"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_S)

    assert done.returncode == 0, done.stderr
    assert [int(value or b"") for value in stored(cluster)] == list(range(8))
    assert sequences[0] > 0, "no batch has overtaken the first one"


@contextmanager
def librdkafka(servers: str) -> Iterator[Send]:
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 0})

    def send(value: bytes) -> None:
        errors: list[Any] = []
        producer.produce("t", value, on_delivery=lambda error, _: errors.append(error))
        producer.flush(WAIT_S)
        assert errors == [None]

    yield send


@contextmanager
def kafka_python(servers: str) -> Iterator[Send]:
    with closing(KafkaProducer(bootstrap_servers=servers, enable_idempotence=True)) as producer:
        yield lambda value: producer.send("t", value).get(WAIT_S)


@contextmanager
def aiokafka(servers: str) -> Iterator[Send]:
    async def start() -> AIOKafkaProducer:
        producer = AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True)
        await producer.start()
        return producer

    with asyncio.Runner() as runner:
        producer = runner.run(start())
        yield lambda value: runner.run(asyncio.wait_for(producer.send_and_wait("t", value), WAIT_S))
        runner.run(producer.stop())


@pytest.mark.parametrize("client", [librdkafka, kafka_python, aiokafka])
def test_a_producer_continues_in_a_topic_that_was_created_again(
    cluster: Cluster, client: Callable[[str], Any]
) -> None:
    """Its sequence does not begin at 0 there, so the first leader asks it for a retry."""
    with client(cluster.bootstrap_servers) as send:
        send(b"old")
        create_again(cluster)
        send(b"first")
        send(b"second")
    assert stored(cluster) == [b"first", b"second"]


@contextmanager
def librdkafka_group(servers: str, settings: dict[str, Any]) -> Iterator[Poll]:
    common = {
        "bootstrap.servers": servers,
        "group.id": "g",
        "auto.offset.reset": "latest",
        "topic.metadata.refresh.interval.ms": 500,
        "log_level": 0,
    }
    with closing(Consumer(common | settings)) as consumer:
        consumer.subscribe(["t"])
        yield lambda: [record.value() for record in consumer.consume(10, 0.05)]


@contextmanager
def kafka_python_group(servers: str) -> Iterator[Poll]:
    with closing(KafkaConsumer("t", bootstrap_servers=servers, **PYTHON_GROUP)) as consumer:
        # kafka-python can miss its assignment if a poll ends during the join.
        wait_ms = int(WAIT_S * 1000)
        yield lambda: [each.value for part in consumer.poll(wait_ms).values() for each in part]


@contextmanager
def aiokafka_group(servers: str) -> Iterator[Poll]:
    async def start() -> AIOKafkaConsumer:
        consumer = AIOKafkaConsumer("t", bootstrap_servers=servers, **PYTHON_GROUP)
        await consumer.start()
        return consumer

    async def poll() -> list[bytes]:
        parts = await consumer.getmany(timeout_ms=50)
        return [each.value for part in parts.values() for each in part]

    with asyncio.Runner() as runner:
        consumer = runner.run(start())
        yield lambda: runner.run(poll())
        runner.run(consumer.stop())


GROUPS = {
    "classic": partial(librdkafka_group, settings={"heartbeat.interval.ms": 100}),
    "cooperative": partial(
        librdkafka_group,
        settings={
            "heartbeat.interval.ms": 100,
            "partition.assignment.strategy": "cooperative-sticky",
        },
    ),
    "consumer": partial(librdkafka_group, settings={"group.protocol": "consumer"}),
    "kafka-python": kafka_python_group,
    "aiokafka": aiokafka_group,
}


@pytest.mark.parametrize("client", GROUPS)
def test_a_running_group_skips_nothing_of_new_partitions(cluster: Cluster, client: str) -> None:
    """Each group has `auto.offset.reset=latest`, and does not poll while the records arrive."""

    def write(word: bytes, count: int, partition: int = 0) -> set[bytes]:
        values = {b"%s %d" % (word, number) for number in range(count)}
        producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})
        for value in values:
            producer.produce("t", value, partition=partition)
        assert producer.flush(WAIT_S) == 0
        return values

    def read(values: set[bytes]) -> None:
        eventually(lambda: values.difference_update(poll()) or not values)

    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.reset_offsets("g", to="earliest", partitions="t")
    with GROUPS[client](cluster.bootstrap_servers) as poll:
        read(write(b"old", 2))
        create_again(cluster)
        read(write(b"again", 3))  # The old position is within the new log.

        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            admin.add_partitions("t", total=2)
        read(write(b"added", 2, partition=1))


@pytest.mark.parametrize(
    "protocol", [{"heartbeat.interval.ms": 100}, {"group.protocol": "consumer"}], ids=str
)
def test_a_group_that_never_commits_reads_an_added_partition_once(
    cluster: Cluster, protocol: dict[str, Any]
) -> None:
    settings = protocol | {"enable.auto.commit": False}
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})

    def write(value: bytes, partition: int) -> None:
        producer.produce("t", value, partition=partition)
        assert producer.flush(WAIT_S) == 0

    def first_read(partition: int) -> bytes:
        """Write until the group, which starts at the end, gets a record."""
        return eventually(lambda: write(b"fresh", partition) or poll())[0]

    with librdkafka_group(cluster.bootstrap_servers, settings) as poll:
        first_read(0)
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            admin.add_partitions("t", total=2)
        eventually(lambda: len(producer.list_topics("t", WAIT_S).topics["t"].partitions) == 2)
        write(b"added", 1)
        eventually(lambda: b"added" in poll())
    with librdkafka_group(cluster.bootstrap_servers, settings) as poll:
        assert first_read(1) == b"fresh"
