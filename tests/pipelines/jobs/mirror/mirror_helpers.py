"""Two clusters, and ways to fill, mirror and compare their topics."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

import raftlog
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.mirror.mirror import Mirror
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from raftlog.pipelines.jobs.runtime.work import WorkReport
from tests.in_process import run_here
from tests.waiting import WAIT_S, eventually


def create(servers: str, topic: str, partitions: int = 1, **configs: str) -> None:
    options = [word for name, value in configs.items() for word in ("-c", f"{name}={value}")]
    run_here("topics", "create", topic, "-p", str(partitions), *options, "-b", servers)


def delete_records(servers: str, topic: str, offset: int) -> None:
    run_here("topics", "delete-records", topic, "--offset", str(offset), "-y", "-b", servers)


def send(servers: str, topic: str, count: int, *, value="v", partition=0, keys=None, **settings):
    producer = Producer({"bootstrap.servers": servers, "linger.ms": 100, **settings})
    for number in range(count):
        key = f"k{number % keys if keys else number}"
        content = None if value is None else f"{value}{number}"
        producer.produce(topic, content, key, partition=partition, headers={"n": str(number)})
    assert producer.flush(WAIT_S) == 0


def transactional(servers: str, name: str = "writer") -> Producer:
    producer = Producer({"bootstrap.servers": servers, "transactional.id": name})
    producer.init_transactions(WAIT_S)
    return producer


def transact(producer: Producer, topic: str, values: list[str], *, end: str | None = "commit"):
    producer.begin_transaction()
    for value in values:
        producer.produce(topic, value, value, partition=0)
    assert producer.flush(WAIT_S) == 0
    if end is not None:
        getattr(producer, f"{end}_transaction")(WAIT_S)


def read(servers: str, topic: str, partition: int = 0) -> list[tuple]:
    """Return all that librdkafka knows of the committed records."""
    settings = {"group.id": "unused", "enable.partition.eof": True, "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": servers, "fetch.wait.max.ms": 10, **settings})
    consumer.list_topics(topic, WAIT_S)  # Otherwise it waits half a second for the leader.
    consumer.assign([TopicPartition(topic, partition, -2)])
    found = []
    try:
        while (message := consumer.poll(WAIT_S)).error() is None:
            fields = message.key(), message.value(), message.headers(), message.timestamp()
            found.append((message.offset(), *fields))
        assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
    finally:
        consumer.close()
    return found


def offsets(servers: str, topic: str, partition: int = 0) -> range:
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "unused"})
    try:
        return range(*consumer.get_watermark_offsets(TopicPartition(topic, partition), WAIT_S))
    finally:
        consumer.close()


def consumer_of(servers: str, group: str) -> closing[Consumer]:
    settings = {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    return closing(Consumer({"bootstrap.servers": servers, **settings}))


def commit(servers: str, topic: str, offset: int, metadata: str = "own") -> None:
    """The group has the name of its topic."""
    with consumer_of(servers, topic) as consumer:
        given = {"metadata": metadata} if metadata else {}  # The client would send "\0" for "".
        position = TopicPartition(topic, 0, offset, leader_epoch=7, **given)
        consumer.commit(offsets=[position], asynchronous=False)


def committed(servers: str, topic: str, partition: int = 0) -> TopicPartition:
    with consumer_of(servers, topic) as consumer:
        return consumer.committed([TopicPartition(topic, partition)], WAIT_S)[0]


@dataclass
class Running:
    """A mirror in a thread."""

    said: list[str] = field(default_factory=list)
    report: WorkReport = field(default_factory=WorkReport)
    outcome: object = None


@dataclass
class Pair:
    """The addresses of a source and a target."""

    source: str
    target: str
    timeout_s: float = WAIT_S  # The timeout that `running` uses.

    def command(self, *arguments: str, status: int = 0) -> str:
        clusters = ("--from", self.source, "--to", self.target, "--timeout", "60")
        return "".join(run_here("mirror", *arguments, *clusters, status=status))

    def copy(self, *arguments: str, status: int = 0) -> str:
        return self.command(*arguments, "--until-end", status=status)

    def assert_same(self, topic: str, partition: int = 0) -> None:
        records = read(self.source, topic, partition)
        assert records
        assert read(self.target, topic, partition) == records

    def wait_for(self, topic: str, partition: int = 0) -> None:
        def has_same_end() -> bool:
            ends = {offsets(each, topic, partition).stop for each in (self.source, self.target)}
            return len(ends) == 1

        eventually(has_same_end, f"the copy of {topic}", ignoring=Exception)

    @contextmanager
    def running(self, *patterns: str, **options) -> Iterator[Running]:
        running = Running()
        stop = threading.Event()
        sessions = (Session(each, timeout_s=self.timeout_s) for each in (self.source, self.target))
        chosen = MirrorOptions(patterns=patterns, **{"interval_s": 0.2, **options})
        mirror = Mirror(*sessions, chosen, say=running.said.append)

        def run() -> None:
            try:
                running.outcome = mirror.run(
                    stop.is_set, lambda now: setattr(running, "report", now)
                )
            except Exception as error:
                running.outcome = error

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield running
        finally:
            stop.set()
            thread.join()
        if not isinstance(running.outcome, bool | raftlog.ClientError):
            raise running.outcome
