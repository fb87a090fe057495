"""A topic that was created for a copy gets the partitions that its records come from."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftlog.admin.queries.topics import create_partitions
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, NotAuthorized
from raftlog.client.session import Session
from raftlog.records.text.lines import ANY_PARTITION, Record
from raftlog.text.display import counted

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
    """The same records.

    Before each one that was read from a topic, the new topic gets the partition of that record.
    Raises ClientError.

    If this cluster has the original, the copy gets as many partitions at once, so that new records
    with the same keys go to the same ones. The rows of a table do not name their original.
    """
    count = 0
    for record in records:
        if (
            (record.source or is_table)
            and record.partition != ANY_PARTITION
            and count <= record.partition < PARTITIONS_MAX
        ):
            with Brokers(session) as brokers:
                wanted = max(
                    record.partition + 1,
                    0 if count or is_table else _count_of(brokers, record.source),
                )
                count = _grown(brokers, topic, wanted, note)
            _wait_until_known(producer, topic, count, timeout_s=session.timeout_s)
        yield record


def may_add_partitions(session: Session, topic: str) -> bool:
    """Return False if the ACLs forbid it.

    A user who may create a topic need not have the right to alter it. Raises ClientError.
    """
    with Brokers(session) as brokers:
        wanted = _count_of(brokers, topic) + 1
        problem = create_partitions(brokers, [topic], wanted, validate_only=True)[topic]
    return not isinstance(problem, NotAuthorized)


def _count_of(brokers: Brokers, topic: str) -> int:
    """0 if the topic is not there, or hidden."""
    with suppress(ClientError):
        return len(brokers.metadata([topic]).topics[0].partitions)
    return 0


def _grown(brokers: Brokers, topic: str, wanted: int, note: Callable[[str], None]) -> int:
    count = _count_of(brokers, topic)
    if count < wanted:
        problem = create_partitions(brokers, [topic], wanted)[topic]
        if problem is not None and _count_of(brokers, topic) < wanted:
            raise ClientError(
                f"topic {topic} can't get {counted(wanted, 'partition')}: {problem}; {FIX}"
            )
        note(f"{topic} has {counted(wanted, 'partition')} now, for the records of the original")
    return max(count, wanted)


def _wait_until_known(producer: Producer, topic: str, count: int, *, timeout_s: float) -> None:
    """The producer refuses a record for a partition that it has not heard of."""
    from confluent_kafka import KafkaException

    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        with suppress(KafkaException):
            if len(producer.list_topics(topic, timeout_s).topics[topic].partitions) >= count:
                return
        time.sleep(PAUSE_S)
    raise ClientError(
        f"the brokers do not know the new partitions of {topic} after {timeout_s:g} s"
    )
