"""Writes topics with keys, and checks what compaction and retention have left of them.

This module imports neither raftlog nor the shop. It uses librdkafka.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    Message,
    Producer,
    TopicPartition,
)

RECORDS_PER_BATCH: Final = 20  # So few that compaction removes whole batches, which leaves gaps.
RECORDS_PER_READ_MAX: Final = 10_000


class Stored(NamedTuple):
    partition: int
    offset: int
    key: bytes
    value: bytes | None

    @classmethod
    def of(cls, message: Message) -> Stored:
        return cls(message.partition(), message.offset(), message.key(), message.value())

    def __str__(self) -> str:
        return f"{self.key!r} at offset {self.offset} of partition {self.partition}"


@dataclass
class History:
    """The acknowledged records of one topic."""

    written: set[Stored] = field(default_factory=set)
    removable: set[Stored] = field(default_factory=set)

    def allow_compaction(self) -> None:
        """Of the records so far, require only the last value of each key."""
        self.removable |= self.written - _table(self.written)

    def allow_expiry(self) -> None:
        """Require none of the records so far."""
        self.removable |= self.written

    def compare(self, found: list[Stored]) -> Iterator[str]:
        """Describe what is wrong with the records that a reader got, in their order."""
        present = set(found)
        if sorted(found, key=lambda one: one.partition) != sorted(present, key=_position):
            yield "records are repeated or out of order"
        faults = {
            "never written": present - self.written,
            "missing": self.written - self.removable - present,
            "outdated": _table(present & self.written) - _table(self.written),
        }
        for fault, records in faults.items():
            if records:
                yield f"{len(records)} {fault}, such as {min(records, key=_position)}"


def _position(record: Stored) -> tuple[int, int]:
    return record.partition, record.offset


def _table(records: Iterable[Stored]) -> set[Stored]:
    """Return the last record of each key, unless that is a tombstone."""
    last = {(one.partition, one.key): one for one in sorted(records, key=_position)}
    return {one for one in last.values() if one.value is not None}


class KeyedTopics:
    """The topics that were written through this object. Remove a deleted one from `histories`."""

    def __init__(self, settings: Mapping[str, str], *, timeout_s: float) -> None:
        self.histories: dict[str, History] = {}
        self._settings = settings
        self._timeout_s = timeout_s

    def write(
        self, topic: str, pairs: Iterable[tuple[bytes, bytes | None]], *, age_s: float = 0
    ) -> History:
        """Write keys and values, as if that was `age_s` ago."""
        history = self.histories.setdefault(topic, History())
        errors = []

        def note(error: KafkaError | None, message: Message) -> None:
            if error is None:
                history.written.add(Stored.of(message))
            else:
                errors.append(error)

        own = {"enable.idempotence": True, "batch.num.messages": RECORDS_PER_BATCH}
        producer = Producer({**self._settings, **own})
        timestamp_ms = round(1000 * (time.time() - age_s))
        for key, value in pairs:
            producer.produce(topic, value, key, timestamp=timestamp_ms, on_delivery=note)
        assert producer.flush(self._timeout_s) == 0, f"a write to {topic} was not acknowledged"
        assert not errors, f"a write to {topic} has failed: {errors[0]}"
        return history

    def check(self) -> None:
        """Read each topic from its start. Raises AssertionError if one differs from its history."""
        faults = [
            f"{topic}: {fault}"
            for topic, found in self._read().items()
            for fault in self.histories[topic].compare(found)
        ]
        assert not faults, "; ".join(faults)

    def _read(self) -> dict[str, list[Stored]]:
        found: dict[str, list[Stored]] = {topic: [] for topic in self.histories}
        unread = {
            (topic, record.partition)
            for topic, history in self.histories.items()
            for record in history.written
        }
        own = {
            "group.id": "checker",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "earliest",
            "check.crcs": True,
            "fetch.wait.max.ms": 20,
        }
        deadline_s = time.monotonic() + self._timeout_s
        with contextlib.closing(Consumer({**self._settings, **own})) as consumer:
            consumer.assign([TopicPartition(*name, OFFSET_BEGINNING) for name in unread])
            while unread:
                assert time.monotonic() < deadline_s, f"can't read {min(unread)} to its end"
                for message in consumer.consume(RECORDS_PER_READ_MAX, 0.05):
                    topic = message.topic()
                    error = message.error()
                    if error is None:
                        found[topic].append(Stored.of(message))
                    else:
                        assert error.code() == KafkaError._PARTITION_EOF, f"{topic}: {error}"
                        unread.discard((topic, message.partition()))
        return found
