"""The librdkafka client of a chaos run that mirrors the topic in transactions.

Each transaction has the mirrored records and the offsets of the client's group. The group's
generation fences former members (KIP-447). After any error, the client continues with a new
consumer and a new producer.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Any

from .client_base import (
    COPY_PAUSE_S,
    COPY_TIMEOUT_S,
    GIVEN_UP_SHARE,
    LAST_COPIER,
    Spec,
    Stop,
    copy_fields,
    generations,
    note,
    unique_values,
)
from .history import Recorder
from .librdkafka_clients import ADMIN_TIMEOUT_S, client_settings, record_poll
from .tuning import CLASSIC_MEMBERS, TRANSACTION_TIMEOUT_MS


def copy(spec: Spec, stop: Stop) -> int:
    """Mirror the topic until SIGTERM. The last copier ends when everything is mirrored."""
    from confluent_kafka import KafkaException

    values = unique_values(spec)
    for recorder in generations(spec, stop):
        copier = _Copier(spec, recorder)
        is_complete = False
        try:
            is_complete = copier.run(stop, values)
        except KafkaException as error:
            note(spec, f"copy: {error}")
            stop.sleep(COPY_PAUSE_S)
        copier.consumer.close()
        if is_complete:
            break
    return 0


class _Copier:
    """One consumer and one transactional producer."""

    def __init__(self, spec: Spec, recorder: Recorder) -> None:
        from confluent_kafka import Consumer, Producer

        self.spec = spec
        self.recorder = recorder
        common = client_settings(spec)
        reads = {
            "isolation.level": "read_committed",
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
        }
        self.consumer = Consumer(common | reads | {"group.id": spec.group, **CLASSIC_MEMBERS})
        self.producer = Producer(
            common
            | {
                "transactional.id": spec.transactional_id,
                "transaction.timeout.ms": TRANSACTION_TIMEOUT_MS,
            }
        )

    def run(self, stop: Stop, values: Iterator[int]) -> bool:
        """Return True if everything is copied. Raises KafkaException."""

        def on_rebalance(_consumer: Any, _partitions: Any) -> None:
            self.recorder.reposition()

        self.producer.init_transactions(COPY_TIMEOUT_S)
        self.consumer.subscribe(
            [self.spec.topic], on_assign=on_rebalance, on_revoke=on_rebalance, on_lost=on_rebalance
        )
        while not stop:
            if messages := record_poll(self.spec, self.recorder, self.consumer):
                self._copy(messages, values)
            elif self.spec.role == LAST_COPIER and self._is_complete():
                return True
        return False

    def _copy(self, messages: Sequence[Any], values: Iterator[int]) -> None:
        """Mirror the messages in one transaction.

        Some transactions are aborted on purpose. The consumer then seeks back to the first message.
        """
        from confluent_kafka import TopicPartition

        spec = self.spec
        producer = self.producer
        first_offsets = {message.partition(): message.offset() for message in reversed(messages)}
        next_offsets = {message.partition(): message.offset() + 1 for message in messages}
        transaction = self.recorder.invoke("transaction")
        outcome = "fail"
        try:
            producer.begin_transaction()
            for message in messages:
                self._send(message, transaction, next(values))
            offsets = [
                TopicPartition(spec.topic, partition, offset)
                for partition, offset in next_offsets.items()
            ]
            producer.send_offsets_to_transaction(
                offsets, self.consumer.consumer_group_metadata(), COPY_TIMEOUT_S
            )
            if random.random() < GIVEN_UP_SHARE:
                producer.abort_transaction(COPY_TIMEOUT_S)
                for partition, offset in first_offsets.items():
                    self.consumer.seek(TopicPartition(spec.topic, partition, offset))
                self.recorder.reposition()
            else:
                # If the commit raises, it may still have succeeded.
                outcome = "info"
                producer.commit_transaction(COPY_TIMEOUT_S)
                outcome = "ok"
        finally:
            self.recorder.end(transaction, outcome)

    def _send(self, message: Any, transaction: int, value: int) -> None:
        partition = message.partition()
        operation_id = self.recorder.invoke(
            "send",
            **copy_fields(
                self.spec, partition, message.offset(), value=value, transaction=transaction
            ),
        )

        def end(error: Any, copied: Any) -> None:
            if error is None:
                self.recorder.end(operation_id, "ok", offset=copied.offset())

        self.producer.produce(
            self.spec.copy_topic, str(value).encode(), partition=partition, on_delivery=end
        )

    def _is_complete(self) -> bool:
        """True if the group has copied all partitions to their end. Raises KafkaException."""
        from confluent_kafka import TopicPartition

        partitions = [
            TopicPartition(self.spec.topic, partition) for partition in range(self.spec.partitions)
        ]
        for committed in self.consumer.committed(partitions, timeout=ADMIN_TIMEOUT_S):
            _, end = self.consumer.get_watermark_offsets(committed, timeout=ADMIN_TIMEOUT_S)
            # The offset is negative if the group has not committed one.
            if max(committed.offset, 0) < end:
                return False
        return True
