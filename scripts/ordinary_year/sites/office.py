"""An application that can change its site. It writes an invoice for each order, in transactions.

This module does not import raftlog. It writes and reads with librdkafka.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

PARTITIONS: Final = 2
ORDERS_PER_TRANSACTION: Final = 25
# Invoices are larger than orders, so that a mirror may have an order without its invoice.
INVOICE_TEXT: Final = "Thank you for your order. " * 40


class Office:
    """Its topics and its group begin with `name`. `servers` are those of its current site."""

    def __init__(self, name: str, servers: str, *, timeout_s: float) -> None:
        self.name = name
        self.servers = servers
        self.orders = f"{name}.orders"
        self.invoices = f"{name}.invoices"
        self.pattern = f"{name}.*"
        self._timeout_s = timeout_s
        self._numbers = itertools.count()
        self._taken: Counter[int] = Counter()
        self._repeatable: set[int] = set()  # The orders that may have a second invoice.

    def take_orders(self, count: int) -> None:
        producer = Producer({"bootstrap.servers": self.servers, "batch.num.messages": 10})
        for number in itertools.islice(self._numbers, count):
            producer.produce(self.orders, json.dumps({"id": number}), partition=number % PARTITIONS)
            self._taken[number] += 1
        assert producer.flush(self._timeout_s) == 0, "the orders were not delivered"

    def write_invoices(self) -> None:
        """Continue at the group's offsets, up to the end of the orders."""
        producer = Producer({"bootstrap.servers": self.servers, "transactional.id": self.name})
        producer.init_transactions(self._timeout_s)
        with self._consumer(self.servers, self.orders, group=self.name) as consumer:
            orders = self._until_end(consumer)
            while some := list(itertools.islice(orders, ORDERS_PER_TRANSACTION)):
                producer.begin_transaction()
                for order in some:
                    invoice = json.loads(order.value()) | {"text": INVOICE_TEXT}
                    producer.produce(
                        self.invoices, json.dumps(invoice), partition=order.partition()
                    )
                ends = {order.partition(): order.offset() + 1 for order in some}
                offsets = [TopicPartition(self.orders, *end) for end in ends.items()]
                group = consumer.consumer_group_metadata()
                producer.send_offsets_to_transaction(offsets, group, self._timeout_s)
                producer.commit_transaction(self._timeout_s)

    def work(self, order_count: int) -> None:
        self.take_orders(order_count)
        self.write_invoices()

    def fail_over(self, servers: str) -> None:
        """Change the site by force. Orders may be lost, and invoices may be written again."""
        self.servers = servers
        self._taken &= self.ids_in(servers, self.orders)
        self._repeatable = set(range(next(self._numbers)))

    def check(self) -> None:
        """Each order is there once. So is its invoice, unless a failover has repeated it."""
        orders = self.ids_in(self.servers, self.orders)
        assert orders == self._taken, f"{orders.total()} orders instead of {self._taken.total()}"
        invoices = self.ids_in(self.servers, self.invoices)
        missing = orders - invoices
        assert not missing, f"{missing.total()} orders have no invoice, such as {min(missing)}"
        extra = (invoices - orders).keys() - self._repeatable
        assert not extra, f"{len(extra)} invoices too many, such as {min(extra)}"

    def is_copied_to(self, servers: str) -> bool:
        return all(
            self.ids_in(servers, topic) == self.ids_in(self.servers, topic)
            for topic in (self.orders, self.invoices)
        )

    def ids_in(self, servers: str, topic: str) -> Counter[int]:
        with self._consumer(servers, topic, group="checker") as consumer:
            if topic not in consumer.list_topics(timeout=self._timeout_s).topics:
                return Counter()
            return Counter(json.loads(each.value())["id"] for each in self._until_end(consumer))

    @contextlib.contextmanager
    def _consumer(self, servers: str, topic: str, *, group: str) -> Iterator[Consumer]:
        settings = {
            "bootstrap.servers": servers,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 10,
        }
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(topic, number) for number in range(PARTITIONS)])
            yield consumer

    def _until_end(self, consumer: Consumer) -> Iterator[Message]:
        ended = set()
        deadline_s = time.monotonic() + self._timeout_s
        while len(ended) < PARTITIONS:
            assert time.monotonic() < deadline_s, f"can't read to the end of {self.pattern}"
            if (message := consumer.poll(0.1)) is None:
                continue
            if (error := message.error()) is None:
                yield message
            else:
                assert error.code() == KafkaError._PARTITION_EOF, f"can't read a topic: {error}"
                ended.add(message.partition())
