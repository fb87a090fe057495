"""The aiokafka clients of a chaos run: an idempotent producer, and a consumer without a group."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any, Final

from . import tuning
from .client_base import (
    EXIT_INCOMPLETE,
    FINAL_TIMEOUT_S,
    OUTSTANDING_MAX,
    POLL_RECORDS_MAX,
    Spec,
    Stop,
    generations,
    note,
    unique_values,
)
from .history import Recorder

RESTART_PAUSE_S: Final = 0.3
CLOSE_TIMEOUT_S: Final = 10.0
POLL_TIMEOUT_MS: Final = 200


def run(spec: Spec, stop: Stop) -> int:
    work = {"producer": _produce, "poller": _poll, "final": _read_finally}[spec.role]
    return asyncio.run(work(spec, stop))


async def _produce(spec: Spec, stop: Stop) -> int:
    """Send unique values to all partitions in turn. The producer is replaced after a failed write.

    After a failed batch, aiokafka skips its sequence numbers, so the cluster would refuse all later
    batches.
    """
    values = unique_values(spec)
    for recorder in generations(spec, stop):
        try:
            producer = await started_producer(spec)
        except Exception as error:
            note(spec, f"start: {error!r}")
            await asyncio.sleep(RESTART_PAUSE_S)
            continue
        await _ProducerLoop(spec, recorder, producer).run(stop, values)
        with contextlib.suppress(Exception):
            await asyncio.wait_for(producer.stop(), CLOSE_TIMEOUT_S)
    return 0


async def started_producer(spec: Spec, *, timeout_s: float = CLOSE_TIMEOUT_S, **more: Any) -> Any:
    from aiokafka import AIOKafkaProducer

    producer = AIOKafkaProducer(
        bootstrap_servers=spec.bootstrap_servers,
        client_id=spec.name,
        acks=spec.acks,
        enable_idempotence=spec.idempotent,
        **spec.tuned(tuning.AIOKAFKA_PRODUCERS),
        **more,
    )
    try:
        await asyncio.wait_for(producer.start(), timeout_s)
    except BaseException:
        with contextlib.suppress(Exception):
            await producer.stop()
        raise
    return producer


class _ProducerLoop:
    """One aiokafka producer, until its first failure."""

    def __init__(self, spec: Spec, recorder: Recorder, producer: Any) -> None:
        self.spec = spec
        self.recorder = recorder
        self.producer = producer
        self.waiting: set[asyncio.Task[None]] = set()
        self.has_failed = False

    async def run(self, stop: Stop, values: Any) -> None:
        due_s = time.monotonic()
        turn = 0
        while not stop and not self.has_failed:
            await asyncio.sleep(max(0.001, due_s - time.monotonic()))
            if len(self.waiting) >= OUTSTANDING_MAX:
                continue
            # After a stall, catch up on at most one second of writes.
            due_s = max(due_s + 1 / self.spec.rate_per_s, time.monotonic() - 1.0)
            await self._send(turn % self.spec.partitions, next(values))
            turn += 1
        if self.waiting:
            await asyncio.wait(self.waiting, timeout=CLOSE_TIMEOUT_S)

    async def _send(self, partition: int, value: int) -> None:
        spec = self.spec
        operation_id = self.recorder.invoke(
            "send",
            partition=spec.partition_name(partition),
            value=value,
            acks=spec.acks,
            ordered=spec.idempotent,
            idempotent=spec.idempotent,
        )
        try:
            delivery = await self.producer.send(spec.topic, spec.encode(value), partition=partition)
        except Exception as error:
            self._record_failure(operation_id, error)
            return
        task = asyncio.ensure_future(self._record_delivery(operation_id, delivery))
        self.waiting.add(task)
        task.add_done_callback(self.waiting.discard)

    async def _record_delivery(self, operation_id: int, delivery: Any) -> None:
        try:
            metadata = await delivery
        except Exception as error:
            self._record_failure(operation_id, error)
        else:
            has_offset = metadata.offset is not None and metadata.offset >= 0
            result = {"offset": metadata.offset} if has_offset else {}
            self.recorder.end(operation_id, "ok", **result)

    def _record_failure(self, operation_id: int, error: Exception) -> None:
        # The record may have been stored in spite of the error.
        self.recorder.end(operation_id, "info", error=type(error).__name__)
        self.has_failed = True


def new_consumer(spec: Spec, **more: Any) -> Any:
    """Return a consumer that does not reset its offset when that is out of range.

    aiokafka sends no leader epochs, so it may fetch from a previous leader that does not have the
    offset. librdkafka compares epochs, and can use "earliest".
    """
    from aiokafka import AIOKafkaConsumer

    return AIOKafkaConsumer(
        bootstrap_servers=spec.bootstrap_servers,
        client_id=spec.name,
        enable_auto_commit=False,
        auto_offset_reset="none",
        **spec.tuned(tuning.AIOKAFKA_CONSUMERS),
        **more,
    )


async def _poll(spec: Spec, stop: Stop) -> int:
    """Read all partitions from the beginning, without a group. Starts again after an exception."""
    recorder = Recorder(spec.history, process=spec.name, number=spec.number)
    while not stop:
        consumer = new_consumer(spec)
        recorder.reposition()
        try:
            await consumer.start()
            await _poll_until(stop, spec, recorder, consumer)
        except Exception as error:
            note(spec, f"poll: {error!r}")
            await asyncio.sleep(RESTART_PAUSE_S)
        with contextlib.suppress(Exception):
            await asyncio.wait_for(consumer.stop(), CLOSE_TIMEOUT_S)
    return 0


async def _poll_until(stop: Stop, spec: Spec, recorder: Recorder, consumer: Any) -> None:
    from aiokafka import TopicPartition
    from aiokafka.errors import OffsetOutOfRangeError

    partitions = [TopicPartition(spec.topic, partition) for partition in range(spec.partitions)]
    consumer.assign(partitions)
    for partition in partitions:
        consumer.seek(partition, 0)  # No record of this topic is deleted.
    while not stop:
        began_ns = time.monotonic_ns()
        try:
            fetched = await consumer.getmany(
                timeout_ms=POLL_TIMEOUT_MS, max_records=POLL_RECORDS_MAX
            )
        except OffsetOutOfRangeError as error:
            note(spec, f"poll: {error!r}")
            # Repeat the fetch: the records before this offset were read, so they must exist.
            for topic_partition, offset in error.args[0].items():
                consumer.seek(topic_partition, offset)
            await asyncio.sleep(RESTART_PAUSE_S)
            continue
        records = [
            [spec.partition_name(item.partition), item.offset, int(item.value)]
            for items in fetched.values()
            for item in items
        ]
        if records:
            recorder.whole("poll", began_ns=began_ns, records=records)


async def _read_finally(spec: Spec, stop: Stop) -> int:
    """After all faults, read all partitions.

    Returns EXIT_INCOMPLETE if that does not succeed in time.
    """
    recorder = Recorder(spec.history, process=spec.name, number=spec.number)
    deadline_s = time.monotonic() + FINAL_TIMEOUT_S
    left = set(range(spec.partitions))
    while left and time.monotonic() < deadline_s and not stop:
        consumer = new_consumer(spec, isolation_level="read_committed")
        try:
            await consumer.start()
            for partition in sorted(left):
                began_ns = time.monotonic_ns()
                records = await asyncio.wait_for(
                    _read_whole(spec, consumer, partition), max(1.0, deadline_s - time.monotonic())
                )
                recorder.whole(
                    "final_read",
                    began_ns=began_ns,
                    fields={"partition": spec.partition_name(partition)},
                    records=records,
                )
                left.discard(partition)
        except Exception as error:
            note(spec, f"final read: {error!r}")
            await asyncio.sleep(RESTART_PAUSE_S)
        with contextlib.suppress(Exception):
            await asyncio.wait_for(consumer.stop(), CLOSE_TIMEOUT_S)
    return EXIT_INCOMPLETE if left else 0


async def _read_whole(spec: Spec, consumer: Any, partition: int) -> list[list[Any]]:
    from aiokafka import TopicPartition

    topic_partition = TopicPartition(spec.topic, partition)
    consumer.assign([topic_partition])
    consumer.seek(topic_partition, 0)
    end = (await consumer.end_offsets([topic_partition]))[topic_partition]
    records: list[list[Any]] = []
    while await consumer.position(topic_partition) < end:
        fetched = await consumer.getmany(topic_partition, timeout_ms=POLL_TIMEOUT_MS)
        records += [
            [spec.partition_name(partition), item.offset, int(item.value)]
            for items in fetched.values()
            for item in items
        ]
    return records
