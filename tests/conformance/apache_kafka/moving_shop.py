"""An application that must not notice its move to another cluster.

Two tills write orders in transactions. A group turns each order into an invoice, exactly once. All
of them abort some transactions, and write Avro.
"""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass, field

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from tests.waiting import WAIT_S

ORDERS = "shop.orders"
INVOICES = "shop.invoices"
GROUP = "shop-billing"
PARTITIONS = range(3)
ABORTED_EVERY = 4
PAUSE_S = 0.1


@dataclass
class Shop:
    """The application on one cluster. `ordered` and `billed` have what it has committed."""

    settings: Mapping[str, object]
    registry: Mapping[str, str]
    ordered: list[str] = field(default_factory=list)
    billed: list[str] = field(default_factory=list)
    numbers: Iterator[int] = field(default_factory=itertools.count)

    def ordering(self, till: str) -> AbstractContextManager[None]:
        return _running(lambda stop: self._order(till, stop))

    def billing(self) -> AbstractContextManager[None]:
        return _running(self._bill)

    def decoder(self, topic: str) -> Callable[[bytes], str]:
        """Return a function that finds the order in a value."""
        decode = AvroDeserializer(SchemaRegistryClient(dict(self.registry)))
        return lambda value: decode(value, SerializationContext(topic, MessageField.VALUE))["order"]

    def _encoder(self, topic: str) -> Callable[[str], bytes]:
        schema = {"type": "record", "name": topic, "fields": [{"name": "order", "type": "string"}]}
        encode = AvroSerializer(SchemaRegistryClient(dict(self.registry)), json.dumps(schema))
        context = SerializationContext(topic, MessageField.VALUE)
        return lambda order: encode({"order": order}, context)

    def _producer(self, name: str) -> Producer:
        producer = Producer({**self.settings, "transactional.id": name, "compression.type": "lz4"})
        producer.init_transactions(WAIT_S)
        producer.list_topics(timeout=WAIT_S)
        return producer

    def _order(self, till: str, stop: threading.Event) -> None:
        encode = self._encoder(ORDERS)
        producer = self._producer(till)
        for turn in itertools.count(1):
            orders = [f"order {next(self.numbers)}" for _ in range(10)]
            producer.begin_transaction()
            for order in orders:
                producer.produce(ORDERS, encode(order), order, headers={"till": till})
            assert producer.flush(WAIT_S) == 0
            if turn % ABORTED_EVERY:
                producer.commit_transaction(WAIT_S)
                self.ordered += orders
            else:
                producer.abort_transaction(WAIT_S)
            if stop.wait(PAUSE_S):
                return

    def _bill(self, stop: threading.Event) -> None:
        decode = self.decoder(ORDERS)
        encode = self._encoder(INVOICES)
        producer = self._producer(GROUP)
        own = {"group.id": GROUP, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
        turns = itertools.count(1)
        with closing(Consumer({**self.settings, **own})) as consumer:
            consumer.subscribe([ORDERS])
            while not stop.is_set():
                messages = consumer.consume(200, PAUSE_S)
                if not messages:
                    continue
                assert not any(message.error() for message in messages), messages[0].error()
                orders = [decode(message.value()) for message in messages]
                producer.begin_transaction()
                for order in orders:
                    producer.produce(INVOICES, encode(order), order)
                positions = consumer.position(consumer.assignment())
                member = consumer.consumer_group_metadata()
                producer.send_offsets_to_transaction(positions, member, WAIT_S)
                assert producer.flush(WAIT_S) == 0
                if next(turns) % ABORTED_EVERY:
                    producer.commit_transaction(WAIT_S)
                    self.billed += orders
                    continue
                producer.abort_transaction(WAIT_S)
                firsts = {each.partition(): each.offset() for each in reversed(messages)}
                for partition, offset in firsts.items():
                    consumer.seek(TopicPartition(ORDERS, partition, offset))


@contextmanager
def _running(work: Callable[[threading.Event], None]) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(work, stop)
        try:
            yield
        finally:
            stop.set()
            outcome.result()
