"""Sends the rows of a table back to the partitions that they were read from.

A new topic gets the partitions that the rows need. If an existing topic has too few, the keys
choose the partitions instead, with a warning. If it has too many, the rows are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from raftlog.base.text.display import counted
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.records.text.record_types import ANY_PARTITION, Record

from .partitioners import java_partition, librdkafka_partition, partition_of
from .recent_records import recent_records
from .source_partitions import may_add_partitions, with_partitions
from .topic_partitioner import KEYS_COMPARED_MIN, TopicPartitioner, WouldSplitKey, partitioner_of

if TYPE_CHECKING:
    from confluent_kafka import Producer

# The first records are held back, to see whether the topic has all their partitions.
AHEAD_RECORDS_MAX: Final = 50_000
AHEAD_BYTES_MAX: Final = 16 * 2**20
KEYS_COMPARED_MAX: Final = 200


@dataclass(frozen=True)
class TableRecords:
    """The records of a table without partitions. Unlike a generator, they may be read ahead."""

    records: Iterable[Record]

    def __iter__(self) -> Iterator[Record]:
        return iter(self.records)


@dataclass(frozen=True)
class Placement:
    """Records with the partitions that they were read from.

    `is_topic_new` means that the topic was created for them.
    """

    records: Iterable[Record]
    is_topic_new: bool
    warn: Callable[[str], None]
    note: Callable[[str], None] = lambda text: None
    # The partitioner that the user has named. A warning says if the rows' partitions override it.
    partitioner: str | None = None

    def __iter__(self) -> Iterator[Record]:
        return iter(self.records)

    def placed(
        self, records: Iterable[Record], session: Session, producer: Producer, topic: str
    ) -> Iterator[Record]:
        """Return the records with partitions that the topic has.

        Both this call and the iterator raise ClientError.
        """
        if self.is_topic_new and may_add_partitions(session, topic):
            records = self._warn_of_partitioner(iter(records), topic, None)
            return with_partitions(session, producer, topic, records, note=self.note, is_table=True)
        with Brokers(session) as brokers:
            (described,) = brokers.retry(lambda: brokers.metadata([topic])).topics
        partition_count = len(described.partitions)
        is_named = self.partitioner is not None
        return self._warn_of_partitioner(
            within(iter(records), session, topic, partition_count, self.warn, is_named=is_named),
            topic,
            partition_count,
        )

    def _warn_of_partitioner(
        self, records: Iterator[Record], topic: str, partition_count: int | None
    ) -> Iterator[Record]:
        """Yield the records, and warn if the named partitioner would choose other partitions.

        `partition_count` is None for a new topic, which gets as many partitions as the rows need.
        """
        if self.partitioner is not None:
            ahead = first_of(records)
            placed = [record for record in ahead if record.partition != ANY_PARTITION]
            count = partition_count or 1 + max((record.partition for record in placed), default=0)
            places = {record.key: record.partition for record in placed if record.key}
            if any(
                partition_of(key, count, self.partitioner) != partition
                for key, partition in places.items()
            ):
                self.warn(
                    f"{topic}: the partitioner {self.partitioner} has no effect on rows that "
                    "have a _partition; "
                    "drop that column to let it choose their partitions"
                )
            yield from ahead
        yield from records


def within(
    records: Iterator[Record],
    session: Session,
    topic: str,
    partition_count: int,
    warn: Callable[[str], None],
    *,
    is_named: bool,
) -> Iterator[Record]:
    """Yield the records for a topic with this number of partitions.

    If the first records need more partitions, the keys choose for all records, so that no key is
    split. If only a later record needs more, the keys choose only for records like that one.

    Raises ClientError if the first records are from another topic with fewer partitions.
    `is_named` means that the user has named a partitioner.
    """
    ahead = first_of(records)
    needed_count = 1 + max((record.partition for record in ahead), default=ANY_PARTITION)
    is_kept = needed_count <= partition_count
    partitions = counted(partition_count, "partition")
    # Rows that are all in partition 0 fit any hash, so the user may have chosen that partition.
    may_be_chosen = needed_count == 1
    is_checked = is_kept and not (may_be_chosen and is_named)
    if is_checked and _are_hashed(ahead, needed_count) and not _are_hashed(ahead, partition_count):
        # If the topic's own keys are out of place too, the rows may return to where they were.
        recent = recent_records(session, topic)
        if not partitioner_of(topic, recent, partition_count, is_compacted=True).refusal:
            raise ClientError(
                f"{topic} has {partitions}, but the rows have their _partition from a topic with "
                f"{needed_count}, so other producers would send these keys elsewhere. To let the "
                "keys choose, drop that column, or give the command --partition -1"
                + (". To keep all rows in partition 0, name a partitioner" if may_be_chosen else "")
            )
    has_warned = False
    for record in chain(ahead, records):
        if record.partition >= partition_count and not has_warned:
            has_warned = True
            which = "the rows of other partitions" if is_kept else "all rows"
            warn(
                f"{topic} has only {partitions}, so the keys choose the partitions of {which}; "
                "drop the column _partition to avoid this warning"
            )
        if is_kept and record.partition < partition_count:
            yield record
        else:
            yield record._replace(partition=ANY_PARTITION)


def with_whole_keys(
    records: Iterable[Record], keys: TopicPartitioner, *, may_read_ahead: bool
) -> Iterator[Record]:
    """Return the records. The iterator raises ClientError before a key that would be split.

    It yields all records before that key, unless `may_read_ahead` lets it check the first records
    as a whole. If more follow those, it refuses any key among them, so that the input is not
    refused after a part was sent.
    """

    def checked(rest: Iterator[Record]) -> Iterator[Record]:
        ahead = first_of(rest) if may_read_ahead else []
        if ahead and (following := list(islice(rest, 1))):
            ahead += following
            keys._replace(refused_keys=None).check(ahead)
        keys.check(ahead)
        yield from ahead
        for number, record in enumerate(rest, len(ahead) + 1):
            try:
                keys.check([record])
            except WouldSplitKey as refusal:
                raise WouldSplitKey(f"record {number}: {refusal}") from None
            yield record

    return checked(iter(records)) if keys.refusal else iter(records)


def first_of(records: Iterator[Record]) -> list[Record]:
    """Take the first records out of the iterator, up to the limits. The caller must send them."""
    first = []
    size_bytes = 0
    for record in islice(records, AHEAD_RECORDS_MAX):
        first.append(record)
        size_bytes += len(record.key or b"") + len(record.value or b"")
        if size_bytes >= AHEAD_BYTES_MAX:
            break
    return first


def _are_hashed(records: Sequence[Record], partition_count: int) -> bool:
    """True if Java's or librdkafka's hash explains the partitions of these keys."""
    places = {
        record.key: record.partition
        for record in records
        if record.key and record.partition != ANY_PARTITION
    }
    compared = list(islice(places.items(), KEYS_COMPARED_MAX))
    if len(compared) < KEYS_COMPARED_MIN:
        return False
    return any(
        all(choose(key, partition_count) == partition for key, partition in compared)
        for choose in (java_partition, librdkafka_partition)
    )
