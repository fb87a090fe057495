"""The clients of `scripts/bench traffic`, with confluent-kafka's defaults. See __init__.py."""

from __future__ import annotations

import os
import random
import struct
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)

POLL_S: Final = 0.1
COMMIT_S: Final = 0.1  # The default of Kafka Streams with exactly-once.
TIMEOUT_S: Final = 120.0
UNREAD_BYTES_MAX: Final = 16 << 20
MESSAGES_PER_POLL_MAX: Final = 500  # As in Java.
DUE: Final = struct.Struct(">d")  # A value begins with the time when it was due.


def wait_until(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError("records do not arrive")
        time.sleep(0.002)


def poll(consumer: Consumer, timeout_s: float) -> list[Any]:
    """Wait for one message, and return it with those that have arrived, too."""
    first = consumer.poll(timeout_s)
    messages = [] if first is None else [first, *consumer.consume(MESSAGES_PER_POLL_MAX, 0)]
    for message in messages:
        if message.error():
            raise KafkaException(message.error())
    return messages


def fail(error: KafkaError | None, _: Message) -> None:
    raise KafkaException(error)


class Load:
    """The producers and consumers of one load."""

    def __init__(self, name: str, fields: Mapping[str, str]) -> None:
        self._name = name
        self._numbers = {key: int(value) for key, value in fields.items() if value.isdigit()}
        self._settings: dict[str, Any] = {"bootstrap.servers": fields["servers"], "log_level": 3}
        numbers = self._numbers
        if numbers["is_encrypted"]:
            self._settings |= {"security.protocol": "SSL", "ssl.ca.location": fields["authority"]}
        self._random = random.Random(numbers["seed"])
        self._filling = self._random.randbytes(max(0, numbers["record_bytes"] - DUE.size))
        self._topics = [f"{name}-{index}" for index in range(numbers["topics"])]
        self._threads: list[threading.Thread] = []
        self._assigned: dict[int, int] = {}
        self._delays_s: list[float] = []
        self._written = 0  # Since `_delays_s` was cleared.
        self._stored = 0  # Before that.
        self._backlog_read = 0
        self._is_open = True
        self._reads_backlog = False

        if numbers["is_copied"]:
            self._start(self._copy)
        if numbers["has_backlog"]:
            self._start(self._read_backlog)
        for index in range(numbers["groups"] * numbers["consumers"]):
            self._start(partial(self._consume, f"{name}-{index % numbers['groups']}"))
        self._producers = [self._producer({}) for _ in range(numbers["producers"])]
        wait_until(self._is_balanced)
        for producer in self._producers:
            for topic in self._topics:
                for index in range(numbers["partitions"]):
                    self._send(producer, topic, index, time.monotonic())
        self._wait_for_readers()

    def _start(self, work: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=work, daemon=True))
        self._threads[-1].start()

    def _producer(self, own: Mapping[str, Any]) -> Producer:
        reports = {"on_delivery": fail, "delivery.report.only.error": True}
        return Producer({**self._settings, **reports, **own})

    def _consumer(self, group: str, own: Mapping[str, Any]) -> Consumer:
        start = {"group.id": group, "auto.offset.reset": "earliest"}
        return Consumer({**self._settings, **start, **own})

    def _is_balanced(self) -> bool:
        numbers = self._numbers
        counts = [count for count in list(self._assigned.values()) if count]
        partitions = numbers["groups"] * numbers["topics"] * numbers["partitions"]
        return (len(counts), sum(counts)) == (numbers["groups"] * numbers["consumers"], partitions)

    def _unread(self) -> int:
        return self._written - len(self._delays_s) // self._numbers["groups"]

    def _wait_for_readers(self) -> None:
        wait_until(lambda: not any(each.flush(0) for each in self._producers))
        wait_until(lambda: self._unread() <= 0)

    def _send(self, producer: Producer, topic: str, partition: int, due_s: float) -> None:
        value = DUE.pack(due_s) + self._filling
        producer.produce(topic, value, self._random.randbytes(8), partition)
        self._written += 1

    def run(self, records_per_s: float, seconds: float) -> Sequence[float]:
        chance = self._random
        unread_max = min(UNREAD_BYTES_MAX // self._numbers["record_bytes"], 90_000)
        self._stored += self._written
        self._written = self._backlog_read = 0
        self._delays_s = []
        self._reads_backlog = records_per_s > 0
        due_s = began_s = time.monotonic()
        while due_s < began_s + seconds:
            if records_per_s:
                due_s += chance.expovariate(records_per_s)
                if (early_s := due_s - time.monotonic()) > 0:
                    time.sleep(early_s)
            else:
                if self._unread() >= unread_max:
                    wait_until(lambda: self._unread() < unread_max)
                due_s = time.monotonic()
            self._send(chance.choice(self._producers), chance.choice(self._topics), -1, due_s)
        wait_until(lambda: self._unread() <= 0)
        passed_s = time.monotonic() - began_s
        self._reads_backlog = False
        self._wait_for_readers()
        delays_s = sorted(self._delays_s)
        median_ms, high_ms = (1000 * delays_s[int(len(delays_s) * at)] for at in (0.5, 0.99))
        return self._written, self._backlog_read, passed_s, median_ms, high_ms

    def _consume(self, group: str) -> None:
        with closing(self._consumer(group, {})) as consumer:
            is_copied = self._numbers["is_copied"]
            consumer.subscribe([f"{self._name}-copy"] if is_copied else self._topics)
            while self._is_open:
                messages = poll(consumer, POLL_S)
                now_s = time.monotonic()
                delays_s = [now_s - DUE.unpack_from(each.value())[0] for each in messages]
                self._delays_s.extend(delays_s)
                if not messages and not self._stored:
                    self._assigned[threading.get_ident()] = len(consumer.assignment())

    def _read_backlog(self) -> None:
        starts = [
            TopicPartition(self._topics[0], index, OFFSET_BEGINNING)
            for index in range(self._numbers["partitions"])
        ]
        settings = {"enable.auto.commit": False}
        with closing(self._consumer(f"{self._name}-backlog", settings)) as consumer:
            while self._is_open:
                if not self._reads_backlog:
                    time.sleep(0.01)
                    continue
                consumer.assign(starts)
                left = self._stored
                while left > 0 and self._reads_backlog:
                    count = len(poll(consumer, POLL_S))
                    self._backlog_read += count
                    left -= count
                consumer.unassign()

    def _copy(self) -> None:
        copy = f"{self._name}-copy"
        producer = self._producer({"transactional.id": copy})
        producer.init_transactions(TIMEOUT_S)
        with closing(self._consumer(copy, {"enable.auto.commit": False})) as consumer:
            consumer.subscribe(self._topics)
            while self._is_open:
                producer.begin_transaction()
                has_records = False
                end_s = time.monotonic() + COMMIT_S
                while (left_s := end_s - time.monotonic()) > 0:
                    for message in poll(consumer, left_s):
                        producer.produce(copy, message.value(), message.key())
                        has_records = True
                if has_records:
                    offsets = consumer.position(consumer.assignment())
                    group = consumer.consumer_group_metadata()
                    producer.send_offsets_to_transaction(offsets, group, TIMEOUT_S)
                producer.commit_transaction(TIMEOUT_S)

    def close(self) -> None:
        self._is_open = False
        for thread in self._threads:
            thread.join(TIMEOUT_S)
        self._producers.clear()


def _end_process(arguments: threading.ExceptHookArgs) -> None:
    traceback.print_exception(arguments.exc_value)
    os._exit(1)


def main() -> None:
    threading.excepthook = _end_process
    loads: dict[str, Load] = {}
    for line in sys.stdin:
        command, name, *words = line.rstrip("\n").split("\t")
        answer: Sequence[float] = ()
        if command == "open":
            loads[name] = Load(name, dict(word.split("=", 1) for word in words))
        elif command == "run":
            answer = loads[name].run(*map(float, words))
        else:
            loads.pop(name).close()
        print(*answer, sep="\t", flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
