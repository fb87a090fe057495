"""The librdkafka clients of a chaos run.

There are producers, consumers with and without a group, and consumers that read from followers.
They record each operation in the history, and never retry one themselves. librdkafka may retry
requests.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from . import tuning
from .client_base import (
    EXIT_INCOMPLETE,
    FINAL_TIMEOUT_S,
    FLUSH_TIMEOUT_S,
    OUTSTANDING_MAX,
    POLL_RECORDS_MAX,
    Spec,
    Stop,
    generations,
    note,
    unique_values,
)
from .history import Recorder

POLL_TIMEOUT_S: Final = 0.2
COMMIT_PAUSE_S: Final = 0.5
OBSERVE_PAUSE_S: Final = 1.0
ADMIN_TIMEOUT_S: Final = 6.0
STATISTICS_MS: Final = 200


def run(spec: Spec, stop: Stop) -> int:
    roles: dict[str, Callable[[Spec, Stop], int]] = {
        "producer": produce,
        "poller": poll,
        "follower-reader": read_followers,
        "member": join,
        "observer": observe,
        "final": read_finally,
    }
    return roles[spec.role](spec, stop)


def client_settings(spec: Spec, **more: Any) -> dict[str, Any]:
    return {
        "bootstrap.servers": spec.bootstrap_servers,
        "client.id": spec.name,
        "error_cb": lambda error: note(spec, str(error)),
        **spec.tuned(tuning.LIBRDKAFKA),
        "logger": logging.getLogger("chaos"),
        **more,
    }


def quiet_settings(servers: str) -> dict[str, Any]:
    """Return the settings for a client within the run's own process. It prints nothing."""
    settings = client_settings(Spec("", "", "chaos-run", bootstrap_servers=servers))
    del settings["logger"]
    return settings | {"error_cb": lambda _: None, "log_level": 0}


def produce(spec: Spec, stop: Stop) -> int:
    """Send unique values to all partitions in turn. A producer with a fatal error is replaced."""
    from confluent_kafka import KafkaException

    values = unique_values(spec)
    for recorder in generations(spec, stop):
        try:
            _ProducerLoop(spec, recorder).run(stop, lambda: next(values))
        except KafkaException as error:
            # A leader that has lost records refuses the next sequence number of their producer.
            if not spec.expects_loss:
                raise
            note(spec, str(error))
    return 0


class _ProducerLoop:
    def __init__(self, spec: Spec, recorder: Recorder) -> None:
        from confluent_kafka import Producer

        self.spec = spec
        self.recorder = recorder
        self.outstanding = 0
        self.is_fatal = False
        timeouts = tuning.IDEMPOTENT_PRODUCERS if spec.idempotent else tuning.PLAIN_PRODUCERS
        self.producer = Producer(
            client_settings(spec, error_cb=self._on_error)
            | {"enable.idempotence": spec.idempotent, "acks": spec.acks}
            | spec.tuned(timeouts)
        )

    def run(self, stop: Stop, next_value: Callable[[], int]) -> None:
        due_s = time.monotonic()
        turn = 0
        while not stop and not self.is_fatal:
            self.producer.poll(max(0.0, due_s - time.monotonic()))
            if time.monotonic() < due_s or self.outstanding >= OUTSTANDING_MAX:
                self.producer.poll(0.005)
                continue
            # After a stall, catch up on at most one second of writes.
            due_s = max(due_s + 1 / self.spec.rate_per_s, time.monotonic() - 1.0)
            self._send(turn % self.spec.partitions, next_value())
            turn += 1
        # Writes without an answer stay open in the history, because they may still be stored.
        self.producer.flush(FLUSH_TIMEOUT_S)

    def _send(self, partition: int, value: int) -> None:
        spec = self.spec
        operation_id = self.recorder.invoke(
            "send",
            partition=spec.partition_name(partition),
            value=value,
            acks=spec.acks,
            # Without idempotence, a request that timed out may be carried out after later ones.
            ordered=spec.idempotent,
            idempotent=spec.idempotent,
        )
        try:
            self.producer.produce(
                spec.topic,
                spec.encode(value),
                partition=partition,
                on_delivery=lambda error, message: self._record_delivery(
                    operation_id, error, message
                ),
            )
        except BufferError as error:
            self.recorder.end(operation_id, "fail", error=str(error))
            return
        self.outstanding += 1

    def _record_delivery(self, operation_id: int, error: Any, message: Any) -> None:
        self.outstanding -= 1
        if error is None:
            offset = message.offset()
            result = {"offset": offset} if offset is not None and offset >= 0 else {}
            self.recorder.end(operation_id, "ok", **result)
        else:
            self.recorder.end(operation_id, "info", error=error.name())

    def _on_error(self, error: Any) -> None:
        note(self.spec, str(error))
        self.is_fatal = self.is_fatal or error.fatal()


def poll(
    spec: Spec,
    stop: Stop,
    extra_settings: Mapping[str, Any] = {},
    *,
    details: Callable[[], dict[str, Any]] = dict,
) -> int:
    """Read all partitions from the beginning, without a group.

    `details` returns more fields for each recorded poll.
    """
    from confluent_kafka import Consumer, TopicPartition

    recorder = Recorder(spec.history, process=spec.name, number=spec.number)
    group = {
        "group.id": f"{spec.group}-unused",
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
    }
    consumer = Consumer({**client_settings(spec), **group, **extra_settings})
    # With OFFSET_BEGINNING, librdkafka could start again later: see `Fleet.librdkafka_groups`.
    consumer.assign([TopicPartition(spec.topic, number, 0) for number in range(spec.partitions)])
    while not stop:
        record_poll(spec, recorder, consumer, details=details)
    consumer.close()
    return 0


def record_poll(
    spec: Spec, recorder: Recorder, consumer: Any, *, details: Callable[[], dict[str, Any]] = dict
) -> list[Any]:
    """Poll once, and record the messages in the history, with the `details`.

    Returns the messages.
    """
    began_ns = time.monotonic_ns()
    messages = []
    for message in consumer.consume(POLL_RECORDS_MAX, POLL_TIMEOUT_S):
        if message.error() is None:
            messages.append(message)
        else:
            note(spec, f"poll: {message.error()}")
    if messages:
        records = [
            [spec.partition_name(message.partition()), message.offset(), int(message.value())]
            for message in messages
        ]
        recorder.whole("poll", began_ns=began_ns, records=records, **details())
    return messages


def join(spec: Spec, stop: Stop) -> int:
    """Join the group, poll the assigned partitions, and commit the offsets."""
    from confluent_kafka import Consumer

    recorder = Recorder(spec.history, process=spec.name, number=spec.number)
    positions: dict[int, int] = {}

    def on_rebalance(_consumer: Any, _partitions: Any) -> None:
        positions.clear()
        recorder.reposition()

    extra_settings: dict[str, Any] = (
        {"group.protocol": "consumer"}
        if spec.protocol == "consumer"
        else spec.tuned(tuning.CLASSIC_MEMBERS)
    )
    consumer = Consumer(
        client_settings(spec)
        | {"group.id": spec.group, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
        | extra_settings
    )
    consumer.subscribe(
        [spec.topic], on_assign=on_rebalance, on_revoke=on_rebalance, on_lost=on_rebalance
    )
    due_s = time.monotonic()
    while not stop:
        for message in record_poll(spec, recorder, consumer):
            positions[message.partition()] = message.offset() + 1
        if positions and time.monotonic() >= due_s:
            due_s = time.monotonic() + COMMIT_PAUSE_S
            commit(spec, recorder, consumer, dict(positions))
            positions.clear()
    consumer.close()
    return 0


def commit(spec: Spec, recorder: Recorder, consumer: Any, positions: Mapping[int, int]) -> None:
    """Commit and wait for the answer.

    The result of a failed commit is unsure, because librdkafka may have sent it more than once.
    """
    from confluent_kafka import KafkaException, TopicPartition

    offsets = [
        TopicPartition(spec.topic, partition, offset) for partition, offset in positions.items()
    ]
    operation_id = recorder.invoke(
        "commit",
        group=spec.group,
        offsets={spec.partition_name(partition): offset for partition, offset in positions.items()},
    )
    try:
        answers = consumer.commit(offsets=offsets, asynchronous=False)
    except KafkaException as error:
        recorder.end(operation_id, "info", error=error.args[0].name())
        return
    refused = next((answer.error for answer in answers or () if answer.error is not None), None)
    if refused is None:
        recorder.end(operation_id, "ok")
    else:
        recorder.end(operation_id, "info", error=refused.name())


def observe(spec: Spec, stop: Stop) -> int:
    """Read the committed offsets of the group once a second, without joining it."""
    from confluent_kafka import Consumer

    recorder = Recorder(spec.history, process=spec.name, number=spec.number)
    consumer = Consumer(
        client_settings(spec) | {"group.id": spec.group, "enable.auto.commit": False}
    )
    while not stop:
        read_committed_offsets(spec, recorder, consumer)
        stop.sleep(OBSERVE_PAUSE_S)
    consumer.close()
    return 0


def read_committed_offsets(spec: Spec, recorder: Recorder, consumer: Any) -> bool:
    """Record the committed offsets of the group. Returns False if some could not be read."""
    from confluent_kafka import KafkaException, TopicPartition

    began_ns = time.monotonic_ns()
    asked = [TopicPartition(spec.topic, partition) for partition in range(spec.partitions)]
    try:
        answers = consumer.committed(asked, timeout=ADMIN_TIMEOUT_S)
    except KafkaException as error:
        note(spec, f"committed: {error}")
        return False
    offsets = {
        spec.partition_name(answer.partition): max(-1, answer.offset)
        for answer in answers
        if answer.error is None
    }
    recorder.whole("committed", began_ns=began_ns, group=spec.group, offsets=offsets)
    return len(offsets) == spec.partitions


def read_finally(spec: Spec, stop: Stop) -> int:
    """After all faults, read all partitions and the committed offsets.

    Returns EXIT_INCOMPLETE if that does not succeed in time.
    """
    from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition

    recorder = Recorder(spec.history, process=spec.name, number=spec.number)
    extra_settings: dict[str, Any] = {
        "group.id": spec.group,
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "enable.partition.eof": True,
    }
    consumer = Consumer(client_settings(spec) | extra_settings)
    deadline_s = time.monotonic() + FINAL_TIMEOUT_S
    left = set(range(spec.partitions))
    commits_left = True
    while (left or commits_left) and time.monotonic() < deadline_s and not stop:
        if commits_left:
            commits_left = not read_committed_offsets(spec, recorder, consumer)
        for partition in sorted(left):
            began_ns = time.monotonic_ns()
            try:
                _, end = consumer.get_watermark_offsets(
                    TopicPartition(spec.topic, partition), timeout=ADMIN_TIMEOUT_S
                )
                consumer.assign([TopicPartition(spec.topic, partition, OFFSET_BEGINNING)])
            except KafkaException as error:
                note(spec, f"final read: {error}")
                continue
            name = spec.partition_name(partition)
            messages, position = _read_all(consumer, deadline_s)
            records = [[name, message.offset(), int(message.value())] for message in messages]
            if position >= end:
                recorder.whole(
                    "final_read", began_ns=began_ns, fields={"partition": name}, records=records
                )
                left.discard(partition)
    consumer.close()
    return EXIT_INCOMPLETE if left or commits_left else 0


def _read_all(consumer: Any, deadline_s: float) -> tuple[list[Any], int]:
    """Read the assigned partition to its end.

    Return the messages and the next offset, or -1 if that took too long.
    """
    from confluent_kafka import KafkaError

    found: list[Any] = []
    while time.monotonic() < deadline_s:
        for message in consumer.consume(POLL_RECORDS_MAX, POLL_TIMEOUT_S):
            if message.error() is None:
                found.append(message)
            elif message.error().code() == KafkaError._PARTITION_EOF:
                return found, message.offset()
    return found, -1


class _Source(NamedTuple):
    """The node from which a partition is read, by librdkafka's statistics."""

    node_id: int
    is_follower: bool
    records: int  # Read from the partition so far.


class FollowerReads:
    """Counts the records that a consumer read from followers, by librdkafka's statistics."""

    def __init__(self, topic: str, rack: str) -> None:
        self._topic = topic
        self._rack = rack
        self._sources: dict[str, _Source] = {}
        self._from_followers: dict[str, tuple[int, int]] = {}

    def update(self, statistics: str) -> None:
        """Count the reads in new statistics. This is librdkafka's `stats_cb`.

        Records count as read from a follower if two statistics in a row name that follower.
        """
        partitions: dict[str, Any] = (
            json.loads(statistics).get("topics", {}).get(self._topic, {}).get("partitions", {})
        )
        for number, found in partitions.items():
            broker = found["broker"]
            is_follower = broker >= 0 and broker != found["leader"]
            now = _Source(broker, is_follower, found["rxmsgs"])
            before = self._sources.get(number)
            self._sources[number] = now
            if before is None or not (now.is_follower and before.is_follower):
                continue
            if before.node_id != now.node_id or now.records == before.records:
                continue

            name = f"{self._topic}-{number}"
            node_id, count = self._from_followers.get(name, (now.node_id, 0))
            self._from_followers[name] = (
                now.node_id,
                now.records - before.records + (count if node_id == now.node_id else 0),
            )

    def take(self) -> dict[str, Any]:
        """Return the history's fields for the reads since the last call.

        For each partition, they have the follower and the number of records read from it.
        """
        taken = self._from_followers
        self._from_followers = {}
        return {"rack": self._rack, "from_followers": taken}


def read_followers(spec: Spec, stop: Stop) -> int:
    """Read all partitions from the beginning, from the replicas in the client's rack (KIP-392)."""
    reads = FollowerReads(spec.topic, spec.rack)
    extra_settings = {
        "client.rack": spec.rack,
        "statistics.interval.ms": STATISTICS_MS,
        "stats_cb": reads.update,
    }
    return poll(spec, stop, extra_settings, details=reads.take)
