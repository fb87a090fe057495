"""The aiokafka client of a chaos run that mirrors the topic in transactions.

Each transaction has the mirrored records and the offsets of the client's group. aiokafka does not
send the member's generation with these offsets, so one client reads all partitions, and its
transactional id fences earlier clients. After any error, the client continues with a new consumer
and a new producer.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from typing import Any

from .aiokafka_clients import CLOSE_TIMEOUT_S, POLL_TIMEOUT_MS, new_consumer, started_producer
from .client_base import (
    COPY_PAUSE_S,
    COPY_TIMEOUT_S,
    GIVEN_UP_SHARE,
    LAST_COPIER,
    POLL_RECORDS_MAX,
    Spec,
    Stop,
    copy_fields,
    generations,
    note,
    unique_values,
)
from .history import Recorder
from .tuning import TRANSACTION_TIMEOUT_MS


def copy(spec: Spec, stop: Stop) -> int:
    """Mirror the topic until SIGTERM. The last copier ends when everything is mirrored."""
    asyncio.run(_copy(spec, stop))
    return 0


async def _copy(spec: Spec, stop: Stop) -> None:
    values = unique_values(spec)
    for recorder in generations(spec, stop):
        async with contextlib.AsyncExitStack() as clients:
            try:
                # The order matters: the new producer ends the transaction of the last one, and then
                # the offsets are read.
                producer = await started_producer(
                    spec,
                    timeout_s=COPY_TIMEOUT_S,
                    transactional_id=spec.transactional_id,
                    transaction_timeout_ms=TRANSACTION_TIMEOUT_MS,
                )
                clients.push_async_callback(_stop, producer)
                consumer = new_consumer(spec, group_id=spec.group, isolation_level="read_committed")
                clients.push_async_callback(_stop, consumer)
                await consumer.start()
                if await _Copier(spec, recorder, consumer, producer).run(stop, values):
                    return
            except Exception as error:
                note(spec, f"copy: {error!r}")
                await asyncio.sleep(COPY_PAUSE_S)


async def _stop(client: Any) -> None:
    # aiokafka lets the cancellation of its own fetch escape, if that waits for a retry.
    with contextlib.suppress(Exception, asyncio.CancelledError):
        await asyncio.wait_for(client.stop(), CLOSE_TIMEOUT_S)


class _Copier:
    """One consumer and one transactional producer."""

    def __init__(self, spec: Spec, recorder: Recorder, consumer: Any, producer: Any) -> None:
        self.spec = spec
        self.recorder = recorder
        self.consumer = consumer
        self.producer = producer

    async def run(self, stop: Stop, values: Iterator[int]) -> bool:
        """Return True if everything is copied."""
        from aiokafka import TopicPartition

        partitions = [
            TopicPartition(self.spec.topic, partition) for partition in range(self.spec.partitions)
        ]
        self.consumer.assign(partitions)
        for topic_partition in partitions:
            self.consumer.seek(topic_partition, await self.consumer.committed(topic_partition) or 0)
        while not stop:
            fetched = await self.consumer.getmany(
                timeout_ms=POLL_TIMEOUT_MS, max_records=POLL_RECORDS_MAX
            )
            if fetched:
                await asyncio.wait_for(self._copy(fetched, values), COPY_TIMEOUT_S)
            elif self.spec.role == LAST_COPIER:
                ends = await self.consumer.end_offsets(partitions)
                positions = {key: await self.consumer.position(key) for key in ends}
                if all(positions[key] >= end for key, end in ends.items()):
                    return True
        return False

    async def _copy(self, fetched: Mapping[Any, Sequence[Any]], values: Iterator[int]) -> None:
        """Mirror the messages in one transaction.

        Some transactions are aborted on purpose. The consumer then seeks back to the first message.
        """
        producer = self.producer
        transaction = self.recorder.invoke("transaction")
        outcome = "fail"
        try:
            await producer.begin_transaction()
            copies = [
                await self._send(message, transaction, next(values))
                for messages in fetched.values()
                for message in messages
            ]
            await asyncio.gather(*copies)
            await producer.send_offsets_to_transaction(
                {
                    topic_partition: messages[-1].offset + 1
                    for topic_partition, messages in fetched.items()
                },
                self.spec.group,
            )
            if random.random() < GIVEN_UP_SHARE:
                await producer.abort_transaction()
                for topic_partition, messages in fetched.items():
                    self.consumer.seek(topic_partition, messages[0].offset)
            else:
                # If the commit raises, it may still have succeeded.
                outcome = "info"
                await producer.commit_transaction()
                outcome = "ok"
        finally:
            self.recorder.end(transaction, outcome)

    async def _send(self, message: Any, transaction: int, value: int) -> Awaitable[None]:
        """Send one record. The result is an awaitable that records the acknowledgement."""
        fields = copy_fields(
            self.spec, message.partition, message.offset, value=value, transaction=transaction
        )
        operation_id = self.recorder.invoke("send", **fields)
        delivery = await self.producer.send(
            self.spec.copy_topic, str(value).encode(), partition=message.partition
        )

        async def end() -> None:
            self.recorder.end(operation_id, "ok", offset=(await delivery).offset)

        return end()
