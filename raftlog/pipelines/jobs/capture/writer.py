"""Commits the events of a capture, its state and its definitions in one Kafka transaction.

The state has the last record of each partition. So the writer notices if a partition has lost its
end, as in a power failure, before it commits anything after the gap.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.protocol import batches
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.offsets import LATEST, OffsetAt, list_offsets
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, NotFound, Unreachable
from raftlog.clients.records.captured.definitions import (
    Cut,
    Definition,
    definitions_topic,
    encode_definition,
    key_of,
)
from raftlog.clients.records.librdkafka_producer.producers import QUEUE_KIB_MAX
from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter

from .checkpoints import Checkpoints
from .events import BATCH_BYTES_MAX, Batch, Record
from .state import LastRecord, Position, Remains, TableState, state_partition
from .topics import checksum_of, partition_problem, read_state
from .waiting_lookups import WaitingLookups

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

REQUEST_BYTES_MAX: Final = 1_000_000  # This is librdkafka's `batch.size`.
HEARTBEAT_S_MAX: Final = 1.0  # The wait for a heartbeat outside a transaction.
SETTINGS: Final = {
    "linger.ms": 100,  # Each commit flushes, so no record waits this long.
    "message.max.bytes": 1_000_000_000,  # The topic decides what is too large.
    "queue.buffering.max.kbytes": 8 * QUEUE_KIB_MAX,
    "delivery.report.only.error": False,  # The reports have the offsets.
    "reconnect.backoff.max.ms": 2000,
    "retry.backoff.ms": 10,  # A transaction often has to wait for the markers of the one before.
}


class Writer:
    """The transactional producer. Creating it fences earlier writers. Methods raise ClientError.

    After an error, `state` and `batch` are invalid. A new writer finds out what was committed.
    `on_wait` gets the seconds for which the cluster has not answered, and may raise.
    """

    def __init__(
        self,
        brokers: Brokers,
        name: str,
        on_wait: Callable[[float], object],
        *,
        is_continuous: bool = True,
    ) -> None:
        self.batch = Batch()
        self._brokers = brokers
        self._name = name
        self._state_topic = state_partition(name).topic
        self._known_topics: set[TopicName] = set()
        self._restarted: set[TopicName] = set()
        self._completed: set[str] = set()
        self._definitions: dict[TopicName, Definition] = {}  # Those that this writer has sent.
        is_awaited = partial(WaitingLookups(brokers).may_wait_for, self._definitions.keys())
        self.checkpoints = Checkpoints(name, is_continuous=is_continuous, is_awaited=is_awaited)
        self._heartbeats: PartitionClient | None = None
        self._writer = TransactionalWriter(
            brokers.session,
            self._state_topic,
            [self._state_topic],
            settings=SETTINGS,
            on_wait=on_wait,
        )
        self.state = read_state(brokers, name, is_fenced=True)
        self._committed = self.state.records()

    @property
    def has_changes(self) -> bool:
        return bool(self.batch.records) or self.state.records() != self._committed

    def has_news_at(self, position: Position) -> bool:
        """True if a commit at this position would publish a checkpoint or a heartbeat."""
        return bool(self._definitions) and self.checkpoints.has_news_at(position)

    def check_catalog(self) -> None:
        if self._definitions:
            self.checkpoints.check_catalog(self.state, self.batch)

    def send_idle_heartbeat(self, position: Position) -> None:
        """Send a due heartbeat without a transaction, if the last commit has all up to `position`.

        It needs no fencing, because it stays true whatever a later writer commits.
        """
        is_whole = self.state.position.change_count is None
        if is_whole and self.has_news_at(position) and not self.has_changes:
            try:
                self.checkpoints.send_heartbeat(self._write_heartbeat)
            except ClientError:  # The next commit sends it, or explains the error.
                self._heartbeats = None

    def _write_heartbeat(self, key: bytes, value: bytes) -> None:
        assert self.state.identity is not None
        if self._heartbeats is None:
            topic = definitions_topic(self.state.identity.prefix)
            self._heartbeats = PartitionClient(self._brokers, TopicPartition(topic, 0))
        record = batches.Record(0, time.time_ns() // 1_000_000, key, value)
        with until(monotonic_s() + HEARTBEAT_S_MAX):
            self._heartbeats.write([record], batches.Compression.NONE)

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
        self.check_catalog()
        self.send_idle_heartbeat(self.state.position)
        if not (self.has_changes or self.has_news_at(self.state.position)):
            return 0
        count = sum(map(len, self.batch.records.values()))
        with self._writer.transaction() as self._produce:
            last_offsets = self._send_batch(count)
            for key, offset in last_offsets.items():
                self._note_end(key, offset)
            self._note_remains(last_offsets)
            self._end_snapshots()
            records = self.state.records()
            for name, value in records.items():
                if value != self._committed.get(name):
                    self._produce(self._state_topic, msgspec.json.encode(value), name, 0)
                    if isinstance(value, TableState):
                        self._send_definition(value)
            if self._definitions:
                self._send_checkpoint()
        self._committed = records
        self._restarted.clear()
        self.batch.clear()
        return count

    def announce_stop(self, reason: str) -> None:
        """Tell readers that the topics get no more changes. The writer is invalid afterwards.

        The stored state does not change, so the next successful start takes this back.
        """
        state = self.state = read_state(self._brokers, self._name, is_fenced=True)
        if state.identity and partition_count_of(
            self._brokers, definitions_topic(state.identity.prefix)
        ):
            difference = f"its capture has stopped, so the topic gets no changes: {reason}"
            with self._writer.transaction() as self._produce:
                for name in [name for name, table in state.tables.items() if table.is_followed]:
                    state.describe(
                        name, status="stopped", difference=difference, is_repairing=False
                    )
                    self._send_definition(state.tables[name])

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
        # After a loss, a topic may never reach its checkpoint again. Readers must not wait for it.
        has_checkpoints = definition.status == "followed"
        value = encode_definition(
            msgspec.structs.replace(definition, has_checkpoints=has_checkpoints)
        )
        self._produce(topic, value, key_of(prefix, table.topic), 0)
        self._definitions[table.topic] = definition

    def _send_checkpoint(self) -> None:
        assert self.state.identity is not None
        topic = definitions_topic(self.state.identity.prefix)
        for key, value in self.checkpoints.records(self.state, self.batch):
            self._produce(topic, value, key, 0)

    def _send_batch(self, record_count: int) -> dict[TopicPartition, Offset]:
        """Return the offset of the last record in each partition."""
        offsets: dict[TopicPartition, Offset] = {}
        on_delivery = partial(_note_offset, self._writer.on_delivery, offsets)
        produce = self._produce
        # The estimate uses the average size of a record. Only the last change can exceed the
        # batch's limit, and a huge one must not shrink all other requests.
        average_bytes = min(self.batch.size_bytes, BATCH_BYTES_MAX) // max(record_count, 1)
        records_per_request = max(REQUEST_BYTES_MAX // max(average_bytes, 1), 1)
        for (topic, partition), records in self.batch.records.items():
            self._look_up(topic)
            self._send_records(topic, partition, records[:-1], records_per_request)
            key, value, headers = records[-1]
            produce(topic, value, key, partition, headers=headers, on_delivery=on_delivery)
        self._writer.flush()
        return offsets

    def _send_records(
        self, topic: TopicName, partition: int, records: list[Record], records_per_request: int
    ) -> None:
        """Queue about one request at a time.

        librdkafka sends one request of a partition at a time. It busy-waits if the next is full.
        """
        produce = self._produce
        for start in range(0, len(records), records_per_request):
            if start:
                self._writer.flush()
            for key, value, headers in records[start : start + records_per_request]:
                # With `headers` as a keyword, this call takes a third longer. So it passes the
                # defaults of `callback`, `on_delivery` and `timestamp`.
                produce(topic, value, key, partition, None, None, 0, headers)

    def _note_end(self, key: TopicPartition, offset: Offset) -> None:
        state = self.state
        records = self.batch.records[key.topic, key.partition]
        last_records = state.last_records.get(key.topic, {})
        if key.topic not in self._restarted:
            self._check_start(key, offset + 1 - len(records), last_records.get(key.partition))
        last = _last_record(records[-1], offset)
        state.last_records[key.topic] = {**last_records, key.partition: last}

    def _note_remains(self, last_offsets: dict[TopicPartition, Offset]) -> None:
        batch = self.batch
        remains = self.state.remains
        for topic in batch.changed_topics.union(batch.truncations):
            remains[topic] = remains.get(topic, Remains()).with_change(batch.now_ms)
        for topic, has_key in batch.stale_topics.items():
            old = remains.get(topic, Remains())
            remains[topic] = old.with_stale_values(batch.now_ms, has_key=has_key)
        for topic, indexes in batch.truncations.items():
            offsets = {
                n: last_offsets[TopicPartition(topic, n)] + 1 - len(batch.records[topic, n]) + index
                for n, index in enumerate(indexes)
            }
            remains[topic] = remains.get(topic, Remains()).with_cut(Cut(batch.now_ms, offsets))

    def _check_start(self, key: TopicPartition, start: Offset, last: LastRecord | None) -> None:
        """Raise Unreachable unless the new records follow the last committed one."""
        expected = 0 if last is None else last.offset + 2  # The marker of its commit is between.
        # Aborted transactions and repeated markers also take offsets.
        if start < expected or (
            start > expected and partition_problem(self._brokers, key, last, is_writing=True)
        ):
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
        if topic not in self._known_topics:
            self._writer.look_up(topic)
            self._known_topics.add(topic)


def _unexpected_end(key: TopicPartition) -> Unreachable:
    """The next attempt compares all topics with the state, and stops if records are lost."""
    return Unreachable(f"{key} does not end where the capture has left it")


def _last_record(record: Record, offset: Offset) -> LastRecord:
    key, value, _ = record
    return LastRecord(offset, checksum_of(key, value), is_tombstone=value is None)


def _note_offset(
    on_delivery: Callable[..., None],
    offsets: dict[TopicPartition, Offset],
    error: KafkaError | None,
    message: Any,
) -> None:
    on_delivery(error, message)
    offset = message.offset()
    offsets[TopicPartition(message.topic(), message.partition())] = -1 if offset is None else offset
