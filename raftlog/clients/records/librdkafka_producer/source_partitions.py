"""Gives a topic that was created as a mirror the partitions that its records were read from."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted
from raftlog.clients.admin.queries.topics import create_partitions
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.clients.records.text.record_types import (
    ANY_PARTITION,
    Chunk,
    Part,
    Record,
    parts_of,
    records_in,
)

if TYPE_CHECKING:
    from confluent_kafka import Producer

PARTITIONS_MAX: Final = 10_000  # A higher number is probably a mistake.
PAUSE_S: Final = 0.05
FIX: Final = (
    "create the topic with enough partitions first, or let the keys choose them with --partition -1"
)


def with_partitions(
    session: Session,
    producer: Producer,
    topic: str,
    records: Iterable[Record],
    *,
    note: Callable[[str], None],
    is_table: bool = False,
) -> Iterator[Record]:
    """Return the records, and add partitions to the new topic before a record needs them.

    If this cluster has the original topic, the mirror gets as many partitions at once. New records
    with the same keys then go to the same partitions. The rows of a table do not name their
    original. The iterator raises ClientError.
    """

    def grown(parts: Iterator[Part]) -> Iterator[Part]:
        count = 0
        for part in parts:
            record = part.first if isinstance(part, Chunk) else part
            is_placed = (record.source or is_table) and record.partition != ANY_PARTITION
            if is_placed and count <= record.partition < PARTITIONS_MAX:
                with Brokers(session) as brokers:
                    original_count = 0 if count or is_table else _count_of(brokers, record.source)
                    wanted = max(record.partition + 1, original_count)
                    count = _grow(brokers, topic, wanted, note)
                _wait_until_known(producer, topic, count, timeout_s=session.timeout_s)
            yield part

    return records_in(grown(parts_of(records)))


def may_add_partitions(session: Session, topic: str) -> bool:
    """Return False if the ACLs forbid it.

    A user who may create a topic need not have the right to alter it. Raises ClientError.
    """
    with Brokers(session) as brokers:
        wanted = _count_of(brokers, topic) + 1
        problem = create_partitions(brokers, [topic], wanted, validate_only=True)[topic]
    return not isinstance(problem, NotAuthorized)


def _count_of(brokers: Brokers, topic: str) -> int:
    """Return the number of partitions, or 0 if the topic is missing or hidden from this user."""
    with suppress(ClientError):
        return len(brokers.metadata([topic]).topics[0].partitions)
    return 0


def _grow(brokers: Brokers, topic: str, wanted: int, note: Callable[[str], None]) -> int:
    """Give the topic at least `wanted` partitions, and return their number. Raises ClientError."""
    count = _count_of(brokers, topic)
    if count < wanted:
        problem = create_partitions(brokers, [topic], wanted)[topic]
        # Count again after an error: another client may have added the partitions.
        if problem is not None and _count_of(brokers, topic) < wanted:
            raise ClientError(
                f"topic {topic} can't get {counted(wanted, 'partition')}: {problem}; {FIX}"
            )
        note(f"{topic} has {counted(wanted, 'partition')} now, for the records of the original")
    return max(count, wanted)


def _wait_until_known(producer: Producer, topic: str, count: int, *, timeout_s: float) -> None:
    """Wait until the producer knows `count` partitions. It refuses records for unknown ones."""
    from confluent_kafka import KafkaException

    deadline_s = monotonic_s() + timeout_s
    while monotonic_s() < deadline_s:
        with suppress(KafkaException):
            if len(producer.list_topics(topic, timeout_s).topics[topic].partitions) >= count:
                return
        time.sleep(PAUSE_S)
    raise ClientError(
        f"the brokers do not know the new partitions of {topic} after {timeout_s:g} s"
    )
