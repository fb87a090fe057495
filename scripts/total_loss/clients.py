"""The clients that put load on the cluster.

They print what the cluster acknowledged, one event per line, until they are killed or their input
ends.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, Final

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from raftlog import Admin

PARTITION_COUNT: Final = 2
EVENTS: Final = "events"
PRICES: Final = "prices"  # Compacted.
TOPICS: Final[dict[str, dict[str, Any]]] = {
    EVENTS: {"remote.storage.enable": "true", "segment.bytes": 50_000, "local.retention.bytes": 1},
    PRICES: {
        "cleanup.policy": "compact",
        "segment.bytes": 20_000,
        "min.cleanable.dirty.ratio": 0.01,
    },
    "orders": {"remote.storage.enable": "true", "segment.bytes": 20_000},
    "invoices": {"remote.storage.enable": "false"},
}
OF_TRANSACTIONS: Final = [
    (topic, number) for topic in ("orders", "invoices") for number in range(PARTITION_COUNT)
]
READERS: Final = "readers"
COPIER: Final = "copier"  # A group and a transactional id.
TRANSACTIONAL_IDS: Final = (COPIER, "shop-1", "shop-2")
TIMEOUT_S: Final = 120.0


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def ask_registry(url: str, path: str, body: object = None) -> Any:
    content = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url + path, content, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        request, timeout=TIMEOUT_S
    ) as answer:
        return json.load(answer)


def register(url: str, name: str) -> int:
    schema = json.dumps({"type": "fixed", "name": name, "size": 1})
    return int(ask_registry(url, f"/subjects/{name}/versions", {"schema": schema})["id"])


class Clients:
    def __init__(self, servers: str, registry_url: str, *, slowdown: int) -> None:
        self.is_over = threading.Event()
        self._config = {"bootstrap.servers": servers, "log_level": 0}
        self._servers = servers
        self._registry_url = registry_url
        self._slowdown = slowdown
        self._schema_id = 0
        self._lock = threading.Lock()

    def _note(self, kind: str, **fields: object) -> None:
        with self._lock:
            print(json.dumps({"kind": kind, "ms": now_ms(), **fields}), flush=True)

    def _turns(self, pause_s: float) -> Iterator[int]:
        for number in count():
            if self.is_over.wait(pause_s):
                return
            yield number

    def _acknowledged(self, error: object, message: Any) -> None:
        if error is None:
            place = [message.topic(), message.partition(), message.offset()]
            self._note(
                "record", place=place, key=message.key().decode(), value=message.value().decode()
            )

    def produce(self) -> None:
        """Each value begins with the id of the newest schema."""
        producer = Producer(
            {
                **self._config,
                "enable.idempotence": True,
                "linger.ms": 30 * self._slowdown,
                "on_delivery": self._acknowledged,
            }
        )
        for number in self._turns(0.01):
            producer.produce(EVENTS, f"{self._schema_id} event {number}".ljust(300), str(number))
            producer.produce(
                PRICES, f"{self._schema_id} price {number}".ljust(100), str(number % 20)
            )
            producer.poll(0)
        producer.flush()

    def consume(self) -> None:
        consumer = Consumer(
            {
                **self._config,
                "group.id": READERS,
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
            }
        )
        consumer.subscribe([EVENTS])
        for _ in self._turns(0.1 * self._slowdown):
            if consumer.consume(1000, 0.05):
                with suppress(KafkaException):
                    for one in consumer.commit(asynchronous=False):
                        if one.offset >= 0 and one.error is None:
                            self._note("commit", partition=one.partition, offset=one.offset)

    def transact(self, name: str) -> None:
        """The copier commits its position in `events` with its records.

        The others abort some of their transactions.
        """
        rng = Random()
        producer = Producer({**self._config, "transactional.id": name, "retry.backoff.ms": 20})
        consumer = Consumer({**self._config, "group.id": name, "enable.auto.commit": False})
        consumer.assign([TopicPartition(EVENTS, 0, 0)] if name == COPIER else [])
        producer.init_transactions()
        for number in self._turns(0.05 * self._slowdown):
            read = [
                message.offset()
                for message in consumer.consume(1000, 0.02)
                if message.error() is None
            ]
            if name == COPIER and not read:
                continue
            places = rng.sample(OF_TRANSACTIONS, rng.randint(1, 3))
            offset = read[-1] + 1 if read else None
            value = f"{name} {number}"
            is_committed = name == COPIER or rng.random() < 0.7
            self._note(
                "begin", id=name, value=value, places=places, offset=offset, commits=is_committed
            )
            producer.begin_transaction()
            for topic, partition in places:
                producer.produce(
                    topic,
                    value.ljust(200),
                    value,
                    partition=partition,
                    on_delivery=self._acknowledged,
                )
            producer.flush()
            if offset is not None:
                producer.send_offsets_to_transaction(
                    [TopicPartition(EVENTS, 0, offset)], consumer.consumer_group_metadata()
                )
            (producer.commit_transaction if is_committed else producer.abort_transaction)()
            self._note("end", value=value)

    def administer(self) -> None:
        with Admin(self._servers, timeout_s=TIMEOUT_S) as admin:
            for number in self._turns(0.3 * self._slowdown):
                self._schema_id = register(self._registry_url, f"subject{number}")
                self._note("schema", subject=f"subject{number}", id=self._schema_id)
                admin.create_acls(f"user{number}", operations="read", topics=EVENTS)
                self._note("acl", user=f"user{number}")


def main() -> None:
    def fail(failure: threading.ExceptHookArgs) -> None:
        traceback.print_exception(failure.exc_value)
        os._exit(1)

    threading.excepthook = fail
    servers, registry_url, slowdown = sys.argv[1:]
    clients = Clients(servers, registry_url, slowdown=int(slowdown))
    threads = [
        threading.Thread(target=work)
        for work in (clients.produce, clients.consume, clients.administer)
    ]
    threads += [
        threading.Thread(target=clients.transact, args=(name,)) for name in TRANSACTIONAL_IDS
    ]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    clients.is_over.set()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
