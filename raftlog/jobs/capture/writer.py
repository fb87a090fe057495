"""Commits the events of a capture, its state and its definitions in one Kafka transaction.

The state has the last record of each partition. So the writer notices if a partition has lost its
end, as in a power failure, before it commits anything after the gap.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftlog.admin.queries.offsets import LATEST, OffsetAt, list_offsets
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, NotAuthorized, NotFound, Unreachable
from raftlog.ids import Offset, TopicName, TopicPartition
from raftlog.records.captured.definitions import (
    Definition,
    definitions_topic,
    encode_definition,
    key_of,
)
from raftlog.records.delivery_problems import error_of_kind, why_refused
from raftlog.records.sending.producers import QUEUE_KIB_MAX, has_topic
from raftlog.records.sending.transaction_calls import STEP_S, finish, kafka_error_of

from .events import BATCH_BYTES_MAX, Batch, Record
from .state import LastRecord, TableState, state_partition
from .topics import checksum_of, partition_problem, read_state

if TYPE_CHECKING:
    from confluent_kafka import KafkaError, Message

# After a capture is killed, consumers wait this long, unless it starts again.
TRANSACTION_S_MAX: Final = 60
ABORT_S_MAX: Final = 1.0
REQUEST_BYTES_MAX: Final = 1_000_000  # This is librdkafka's `batch.size`.
SETTINGS: Final = {
    "transaction.timeout.ms": TRANSACTION_S_MAX * 1000,
    "compression.type": "lz4",
    "linger.ms": 100,  # Each commit flushes, so no record waits this long.
    "message.max.bytes": 1_000_000_000,  # The topic decides what is too large.
    "queue.buffering.max.kbytes": 8 * QUEUE_KIB_MAX,
    "queue.buffering.max.messages": 0,
    "allow.auto.create.topics": False,
    "reconnect.backoff.max.ms": 2000,
    "retry.backoff.ms": 10,  # A transaction often has to wait for the markers of the one before.
}


class Writer:
    """The transactional producer. Creating it fences earlier writers. Methods raise ClientError.

    After an error, `state` and `batch` are invalid. A new writer finds out what was committed.
    `on_wait` gets the seconds for which the cluster has not answered, and may raise.
    """

    def __init__(self, brokers: Brokers, name: str, on_wait: Callable[[float], object]) -> None:
        self.batch = Batch()
        self._brokers = brokers
        self._name = name
        self._on_wait = on_wait
        self._state_topic = state_partition(name).topic
        self._refusals: list[tuple[TopicName, KafkaError]] = []
        self._known_topics: set[TopicName] = set()
        self._restarted: set[TopicName] = set()
        self._completed: set[str] = set()
        self._definitions: dict[TopicName, Definition] = {}  # Those that this writer has sent.
        self._producer = brokers.session.producer(
            **SETTINGS,
            **{"transactional.id": self._state_topic},
            on_delivery=partial(_note_refusal, self._refusals),
        )
        with self._kafka_errors():
            self._look_up(self._state_topic)
            finish(self._producer.init_transactions, TRANSACTION_S_MAX, on_wait)
        self.state = read_state(brokers, name, is_fenced=True)
        self._committed = self.state.records()

    @property
    def has_changes(self) -> bool:
        return bool(self.batch.records) or self.state.records() != self._committed

    def restart_topic(self, topic: TopicName) -> None:
        """Skip the check of a topic's last records, because the batch has a truncation for it."""
        self._restarted.add(topic)
        self._known_topics.discard(topic)  # It may have more partitions.
        self.state.last_records[topic] = {}

    def complete_snapshot(self, name: str) -> None:
        """Let the snapshot of a table end with the batch."""
        self._completed.add(name)

    def repeat_definitions(self) -> None:
        """Write the definitions of the followed tables again, in case their topic has lost them."""
        for name, table in self.state.tables.items():
            if table.is_followed and table.description is not None:
                self._committed.pop(f"table/{name}", None)

    def commit(self) -> int:
        """Commit the batch and the state. Return the number of records that the batch had."""
        if not self.has_changes:
            return 0
        count = sum(map(len, self.batch.records.values()))
        with self._kafka_errors():
            self._producer.begin_transaction()
            for key, offset in self._send_batch(count).items():
                self._note_end(key, offset)
            self._end_snapshots()
            records = self.state.records()
            for name, value in records.items():
                if value != self._committed.get(name):
                    self._producer.produce(self._state_topic, msgspec.json.encode(value), name, 0)
                    if isinstance(value, TableState):
                        self._send_definition(value)
            finish(self._producer.commit_transaction, TRANSACTION_S_MAX, self._on_wait)
        self._committed = records
        self._restarted.clear()
        self.batch.clear()
        return count

    def _end_snapshots(self) -> None:
        while self._completed:
            name = self._completed.pop()
            table = self.state.tables[name]
            if table.description is not None:
                ends = self.state.end_offsets(table.topic)
                snapshot = msgspec.structs.replace(table.description.snapshot, end_offsets=ends)
                self.state.describe(name, snapshot=snapshot)

    def _send_definition(self, table: TableState) -> None:
        definition = self.state.definition_of(table, capture=self._name)
        if definition is None or definition == self._definitions.get(table.topic):
            return
        assert self.state.identity is not None
        prefix = self.state.identity.prefix
        topic = definitions_topic(prefix)
        self._look_up(topic)
        self._producer.produce(topic, encode_definition(definition), key_of(prefix, table.topic), 0)
        self._definitions[table.topic] = definition

    def _send_batch(self, record_count: int) -> dict[TopicPartition, Offset]:
        """Return the offset of the last record in each partition."""
        offsets: dict[TopicPartition, Offset] = {}
        on_delivery = partial(_note_offset, self._refusals, offsets)
        produce: Any = self._producer.produce
        # The estimate uses the average size of a record. Only the last change can exceed the
        # batch's limit, and a huge one must not shrink all other requests.
        average_bytes = min(self.batch.size_bytes, BATCH_BYTES_MAX) // max(record_count, 1)
        records_per_request = max(REQUEST_BYTES_MAX // max(average_bytes, 1), 1)
        for (topic, partition), records in self.batch.records.items():
            self._look_up(topic)
            self._send_records(topic, partition, records[:-1], records_per_request)
            key, value, headers = records[-1]
            produce(topic, value, key, partition, headers=headers, on_delivery=on_delivery)
        self._flush()
        return offsets

    def _send_records(
        self, topic: TopicName, partition: int, records: list[Record], records_per_request: int
    ) -> None:
        """Queue about one request at a time.

        librdkafka sends one request of a partition at a time. It busy-waits if the next is full.
        """
        produce: Any = self._producer.produce
        for start in range(0, len(records), records_per_request):
            if start:
                self._flush()
            for key, value, headers in records[start : start + records_per_request]:
                # With `headers` as a keyword, this call takes a third longer. So it passes the
                # defaults of `callback`, `on_delivery` and `timestamp`.
                produce(topic, value, key, partition, None, None, 0, headers)

    def _flush(self) -> None:
        started_s = time.monotonic()
        # After a refusal, librdkafka may keep the later records until they time out.
        while self._producer.flush(STEP_S) and not self._refusals:
            self._on_wait(time.monotonic() - started_s)
        if self._refusals:
            raise self._explained(*self._refusals[0])

    def _note_end(self, key: TopicPartition, offset: Offset) -> None:
        state = self.state
        records = self.batch.records[key.topic, key.partition]
        last_records = state.last_records.get(key.topic, {})
        if key.topic not in self._restarted:
            self._check_start(key, offset + 1 - len(records), last_records.get(key.partition))
        last = _last_record(records[-1], offset)
        state.last_records[key.topic] = {**last_records, key.partition: last}

    def _check_start(self, key: TopicPartition, start: Offset, last: LastRecord | None) -> None:
        """Raise Unreachable unless the new records follow the last committed one."""
        expected = 0 if last is None else last.offset + 2  # The marker of its commit is between.
        # Aborted transactions and repeated markers also take offsets.
        if start < expected or (start > expected and partition_problem(self._brokers, key, last)):
            raise _unexpected_end(key)

    def check_ends(self) -> None:
        """Raise Unreachable if a partition has become shorter. This also covers quiet tables."""
        last_offsets = {
            TopicPartition(table.topic, number): last.offset
            for table in self.state.tables.values()
            if table.is_followed
            for number, last in self.state.last_records.get(table.topic, {}).items()
        }
        if self._definitions and self.state.identity is not None:
            last_offsets[TopicPartition(definitions_topic(self.state.identity.prefix), 0)] = 0
        ends = list_offsets(self._brokers, dict.fromkeys(last_offsets, LATEST), retry_s=0)
        for key, end in ends.items():
            is_short = isinstance(end, OffsetAt) and end.offset <= last_offsets[key]
            if is_short or isinstance(end, NotFound):
                raise _unexpected_end(key)

    def _look_up(self, topic: TopicName) -> None:
        """Fetch a topic's metadata. Otherwise librdkafka waits up to a second for each topic."""
        if topic not in self._known_topics:
            has_topic(self._producer, topic, timeout_s=self._brokers.timeout_s)
            self._known_topics.add(topic)

    @contextmanager
    def _kafka_errors(self) -> Iterator[None]:
        from confluent_kafka import KafkaException

        try:
            yield
        except BaseException as error:
            # If this fails, the next writer or the timeout ends the transaction.
            with suppress(KafkaException, SystemError):
                self._producer.abort_transaction(ABORT_S_MAX)
            cause = kafka_error_of(error)
            if cause is None:
                raise
            topic, cause = self._refusals[0] if self._refusals else (self._state_topic, cause)
            raise self._explained(topic, cause) from None

    def _explained(self, topic: TopicName, error: KafkaError) -> ClientError:
        refusal = why_refused(self._brokers.session, topic, error)
        problem = f"can't write into {topic}: {refusal.reason}"
        if error.code() == error.TRANSACTIONAL_ID_AUTHORIZATION_FAILED:
            problem += f"; it needs WRITE on the transactional id {self._state_topic}"
        explained = error_of_kind(error, problem)
        is_lasting = error.code() in (error.MSG_SIZE_TOO_LARGE, error.INVALID_RECORD)
        if is_lasting or isinstance(explained, NotAuthorized):
            return explained
        # Retry all other errors, even "fenced", which a broker also answers after an outage.
        return Unreachable(problem)


def _unexpected_end(key: TopicPartition) -> Unreachable:
    """The next attempt compares all topics with the state, and stops if records are lost."""
    return Unreachable(f"{key} does not end where the capture has left it")


def _last_record(record: Record, offset: Offset) -> LastRecord:
    key, value, _ = record
    return LastRecord(offset, checksum_of(key, value), is_tombstone=value is None)


def _note_refusal(
    refusals: list[tuple[TopicName, KafkaError]], error: KafkaError | None, message: Message
) -> None:
    if error is None:
        return
    # A refusal purges the queue. Those records may be reported first, but they are not the cause.
    if refusals and refusals[0][1].code() in (error._PURGE_QUEUE, error._PURGE_INFLIGHT):
        refusals.clear()
    refusals.append((str(message.topic()), error))


def _note_offset(
    refusals: list[tuple[TopicName, KafkaError]],
    offsets: dict[TopicPartition, Offset],
    error: KafkaError | None,
    message: Any,
) -> None:
    _note_refusal(refusals, error, message)
    offset = message.offset()
    offsets[TopicPartition(message.topic(), message.partition())] = -1 if offset is None else offset
