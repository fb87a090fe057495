"""One transactional id: its producer, and the state of its last transaction.

A `Transaction` never changes. Each step returns the next one, which takes effect when its record is
committed.
Source: KIP-98, KIP-360 (epochs), KIP-890 (a new epoch with every transaction).
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.grouping import grouped
from raftlog.base.ids import NO_TIMESTAMP, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.protocol.batches import NO_PRODUCER_EPOCH, NO_PRODUCER_ID
from raftlog.base.protocol.declarations import Int8, Int16, Int32, Int64, Stored, String, Versions

# No client gets this epoch, so there is always a higher one with which to fence a producer.
EPOCH_MAX: Final = 2**15 - 1
# All idle ids share this object, because even an empty set takes 216 bytes.
NO_PARTITIONS: Final[frozenset[TopicPartition]] = frozenset()
# The level of transaction.version since which each transaction has an epoch of its own (KIP-890).
BUMPING_VERSION: Final = 2


class State(enum.IntEnum):
    """Kafka's states, with their numbers in the log.

    DEAD and PREPARE_EPOCH_FENCE are never written.
    """

    EMPTY = 0
    ONGOING = 1
    PREPARE_COMMIT = 2
    PREPARE_ABORT = 3
    COMPLETE_COMMIT = 4
    COMPLETE_ABORT = 5
    DEAD = 6
    PREPARE_EPOCH_FENCE = 7

    @property
    def label(self) -> str:
        """The name in DescribeTransactions and ListTransactions."""
        return self.name.title().replace("_", "")

    @property
    def is_prepared(self) -> bool:
        """True if the outcome is decided and the markers are being written."""
        return self in (State.PREPARE_COMMIT, State.PREPARE_ABORT)

    @property
    def is_complete(self) -> bool:
        return self in (State.COMPLETE_COMMIT, State.COMPLETE_ABORT)

    @property
    def is_ended(self) -> bool:
        """True if the outcome is decided, whether or not the markers are written."""
        return self.is_prepared or self.is_complete

    @property
    def is_committed(self) -> bool:
        return self in (State.PREPARE_COMMIT, State.COMPLETE_COMMIT)


_AFTER_END: Final = frozenset({State.EMPTY, State.ONGOING, State.PREPARE_ABORT})
NEXT: Final[Mapping[State, frozenset[State]]] = {
    State.EMPTY: _AFTER_END,
    State.ONGOING: frozenset({State.ONGOING, State.PREPARE_COMMIT, State.PREPARE_ABORT}),
    State.PREPARE_COMMIT: frozenset({State.COMPLETE_COMMIT}),
    State.PREPARE_ABORT: frozenset({State.COMPLETE_ABORT}),
    State.COMPLETE_COMMIT: _AFTER_END,
    State.COMPLETE_ABORT: _AFTER_END,
}


class Producer(NamedTuple):
    """The identity of a producer. A higher epoch fences the lower ones."""

    id: ProducerId
    epoch: ProducerEpoch


class TopicPartitions(NamedTuple):
    """The partitions of a topic, as a record has them."""

    topic: String
    partitions: tuple[Int32, ...]


def _load_partitions(topics: tuple[TopicPartitions, ...] | None) -> frozenset[TopicPartition]:
    loaded = frozenset(
        TopicPartition(topic, partition)
        for topic, partitions in topics or ()
        for partition in partitions
    )
    return loaded or NO_PARTITIONS


def _dump_partitions(partitions: frozenset[TopicPartition]) -> Iterator[TopicPartitions]:
    # Sorting each topic's numbers takes a fraction of the time of sorting all pairs.
    by_topic = grouped(partitions)
    for topic in sorted(by_topic):
        yield TopicPartitions(topic, tuple(sorted(by_topic[topic])))


class Transaction(Struct, frozen=True, kw_only=True, gc=False):
    """The value of a record of `__transaction_state`, in Kafka's order of fields.

    When the epochs of a producer id run out, the producer gets a new id. `next_producer_id`
    replaces `producer_id` when the current transaction is complete. `previous_producer_id` then
    holds the old id while epoch 0 of the new one is in use.

    `last_epoch` is the epoch that the same producer had before the current one. A request that
    carries it is a retry after a lost response. Kafka's coordinator keeps it only in memory, and
    skips this field.
    """

    producer_id: Int64
    previous_producer_id: Annotated[Int64, Versions(since=1, tag=0)] = NO_PRODUCER_ID
    next_producer_id: Annotated[Int64, Versions(since=1, tag=1)] = NO_PRODUCER_ID
    epoch: Int16
    timeout_ms: Int32
    state: Annotated[State, Stored(Int8, State, int)] = State.EMPTY
    partitions: Annotated[
        frozenset[TopicPartition],
        Stored(tuple[TopicPartitions, ...] | None, _load_partitions, _dump_partitions),
    ] = frozenset()
    updated_ms: Int64
    started_ms: Int64 = NO_TIMESTAMP
    client_version: Annotated[Int16, Versions(since=1, tag=2)] = 0
    last_epoch: Annotated[Int16, Versions(since=1, tag=1000)] = NO_PRODUCER_EPOCH

    @property
    def producer(self) -> Producer:
        return Producer(self.producer_id, self.epoch)

    @property
    def last_producer(self) -> Producer:
        """The producer's previous identity. Its epoch is -1 if there is none."""
        last_epoch = self.last_epoch
        if (
            last_epoch == NO_PRODUCER_EPOCH
            and self.client_version >= BUMPING_VERSION
            and self.state.is_ended
        ):
            # Kafka wrote this record, without `last_epoch`. Ending the transaction bumped the
            # epoch.
            last_epoch = EPOCH_MAX - 1 if self.epoch == 0 else self.epoch - 1
        is_replaced = self.epoch == 0 and self.previous_producer_id != NO_PRODUCER_ID
        return Producer(self.previous_producer_id if is_replaced else self.producer_id, last_epoch)

    @property
    def next_producer(self) -> Producer:
        """The identity of the producer in its next transaction."""
        if self.next_producer_id == NO_PRODUCER_ID:
            return self.producer
        return Producer(self.next_producer_id, 0)

    @property
    def has_tagged_fields(self) -> bool:
        """True if a field is set that only version 1 of the record can store."""
        tagged = (
            self.previous_producer_id,
            self.next_producer_id,
            self.client_version,
            self.last_epoch,
        )
        return tagged != (NO_PRODUCER_ID, NO_PRODUCER_ID, 0, NO_PRODUCER_EPOCH)

    @property
    def is_exhausted(self) -> bool:
        """True if the next epoch bump needs a new producer id."""
        return self.epoch >= EPOCH_MAX - 1

    def initialized(
        self, *, timeout_ms: int, last_epoch: ProducerEpoch, new_id: ProducerId | None, now_ms: int
    ) -> Transaction:
        """Return the state in which the producer has the next epoch, or epoch 0 of `new_id`."""
        return self._next(
            State.EMPTY,
            producer_id=self.producer_id if new_id is None else new_id,
            previous_producer_id=NO_PRODUCER_ID if new_id is None else self.producer_id,
            epoch=self.epoch + 1 if new_id is None else 0,
            last_epoch=last_epoch,
            timeout_ms=timeout_ms,
            started_ms=NO_TIMESTAMP,
            updated_ms=now_ms,
        )

    def extended(
        self, partitions: frozenset[TopicPartition], *, client_version: int, now_ms: int
    ) -> Transaction:
        """Return the state with more partitions. The first partitions start the transaction."""
        started_ms = self.started_ms if self.state is State.ONGOING else now_ms
        partitions |= self.partitions
        return self._next(
            State.ONGOING,
            partitions=partitions,
            started_ms=started_ms,
            updated_ms=now_ms,
            client_version=client_version,
        )

    def prepared(
        self,
        *,
        committed: bool,
        is_bumped: bool,
        client_version: int,
        new_id: ProducerId | None,
        now_ms: int,
    ) -> Transaction:
        """Return the state in which the transaction's outcome is decided.

        A bumped epoch keeps late writes of this transaction out of the next one.
        """
        return self._next(
            State.PREPARE_COMMIT if committed else State.PREPARE_ABORT,
            epoch=self.epoch + 1 if is_bumped else self.epoch,
            last_epoch=self.epoch if is_bumped else self.last_epoch,
            previous_producer_id=NO_PRODUCER_ID if is_bumped else self.previous_producer_id,
            next_producer_id=NO_PRODUCER_ID if new_id is None else new_id,
            client_version=client_version,
            started_ms=self.started_ms if self.state is State.ONGOING else now_ms,
            updated_ms=now_ms,
        )

    def completed(self, now_ms: int) -> Transaction:
        """Return the state in which all partitions have their marker."""
        changes: dict[str, Any] = {"partitions": frozenset(), "updated_ms": now_ms}
        if self.next_producer_id != NO_PRODUCER_ID:
            changes |= {
                "producer_id": self.next_producer_id,
                "epoch": 0,
                "previous_producer_id": self.producer_id,
                "next_producer_id": NO_PRODUCER_ID,
            }
        return self._next(
            State.COMPLETE_COMMIT if self.state.is_committed else State.COMPLETE_ABORT, **changes
        )

    def _next(self, state: State, **changes: Any) -> Transaction:
        assert state in NEXT[self.state], f"{self.state.name} -> {state.name}"
        return replace(self, state=state, **changes)
