"""The Kafka clients of the tests in this folder."""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from types import TracebackType
from typing import Any, Final, Self

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, NewTopic

WAIT_S: Final = float(os.environ.get("KAFKA_WAIT_S", "30"))  # For each call, so that no test hangs.
HOUR_MS: Final = 3_600_000
# What the tests expect of the brokers.
SETTINGS: Final = {"num.partitions": "4", "log.cleaner.backoff.ms": "100"}


class Kafka:
    """Makes clients for one test, and closes its consumers in the end."""

    def __init__(self, servers: str) -> None:
        # A client may live a little longer than the cluster.
        self.common = {"bootstrap.servers": servers, "log_level": 2}
        self._consumers: list[Consumer] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for consumer in self._consumers:
            consumer.close()

    def producer(self, settings: Mapping[str, Any] | None = None) -> Producer:
        return Producer(
            {**self.common, "message.timeout.ms": int(1000 * WAIT_S), **(settings or {})}
        )

    def consumer(
        self,
        *topics: str,
        group: str = "",
        settings: Mapping[str, Any] | None = None,
        **callbacks: Callable[..., None],
    ) -> Consumer:
        """Return a consumer that begins with the oldest records.

        Without `group`, it has a group of its own.
        """
        own = {
            **self.common,
            "group.id": group or uuid.uuid4().hex,
            "auto.offset.reset": "earliest",
            "session.timeout.ms": 6000,
            "heartbeat.interval.ms": 100,  # Members learn of a rebalance with a heartbeat.
            "fetch.wait.max.ms": 50,
        }
        consumer = Consumer({**own, **(settings or {})})
        self._consumers.append(consumer)
        if topics:
            consumer.subscribe(list(topics), **callbacks)
        return consumer

    @cached_property
    def admin(self) -> AdminClient:
        return AdminClient(self.common)

    def create_topic(
        self, topic: str, *, partitions: int = 1, config: Mapping[str, str] | None = None
    ) -> None:
        """Create a topic. Raises KafkaException."""
        wanted = NewTopic(topic, partitions, 1, config=dict(config or {}))
        done(self.admin.create_topics([wanted], request_timeout=WAIT_S))

    def send(self, topic: str, *values: bytes | None, **fields: Any) -> list[Message]:
        return send(self.producer(), topic, *values, **fields)

    def read(self, topic: str, count: int) -> list[Message]:
        """Return the oldest records of a topic."""
        consumer = self.consumer()
        partitions = consumer.list_topics(topic, timeout=WAIT_S).topics[topic].partitions
        consumer.assign(
            [TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in partitions]
        )
        return read(consumer, count)


def send(producer: Producer, topic: str, *values: bytes | None, **fields: Any) -> list[Message]:
    """Produce records, and return them as the cluster has acknowledged them.

    Raises KafkaException if it refuses one.
    """
    delivered: list[Message] = []
    for value in values:
        producer.produce(
            topic, value, on_delivery=lambda _, message: delivered.append(message), **fields
        )
    assert producer.flush(WAIT_S) == 0
    return checked(delivered)


def read(consumer: Consumer, count: int) -> list[Message]:
    """Return the next `count` records. Raises KafkaException."""
    messages = checked(consumer.consume(count, WAIT_S))
    assert len(messages) == count, f"only {len(messages)} of {count} records arrived"
    return messages


def checked(messages: Sequence[Message]) -> list[Message]:
    for message in messages:
        if message.error() is not None:
            raise KafkaException(message.error())
    return list(messages)


def values(messages: Sequence[Message]) -> list[bytes | None]:
    return [message.value() for message in messages]


def done(futures: Mapping[Any, Any]) -> Any:
    """Return the result of a request of the admin client about one thing. Raises KafkaException."""
    (future,) = futures.values()
    return future.result(WAIT_S)


def wait_until(condition: Callable[[], bool], *polled: Consumer) -> None:
    """Poll these consumers until the condition is true. Ignores what they return."""
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, "gave up"
        for consumer in polled:
            consumer.poll(0.02)
