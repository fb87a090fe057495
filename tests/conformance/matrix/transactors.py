"""Transactional producers of the Python libraries.

Each has a consumer whose offsets are committed in the transactions.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final, Self

import aiokafka
import aiokafka.errors
import confluent_kafka
import kafka
import kafka.errors
from kafka.structs import OffsetAndMetadata

from .client import READ_COMMITTED, Client, Copying, Place, Record, Refused
from .outcome import WAIT_S
from .reference import as_record

LOST_AFTER_S: Final = 5.0


class Unfinished(Refused):
    """The transaction failed. After an abort the producer can begin another one."""


class Transactor:
    """A transactional producer and a consumer. Use it as a context manager, which closes both.

    The methods of the producer raise Unfinished, or Refused if it can't continue.
    """

    def __init__(self, bootstrap_servers: str, transactional_id: str) -> None:
        self.bootstrap_servers = bootstrap_servers
        self.transactional_id = transactional_id

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def copy(self, wanted: Copying) -> None:
        """Copy records as described in Client.copy. Raises Refused."""
        self.subscribe(wanted.source, wanted.group)
        copied = attempts = 0
        deadline_s = time.monotonic() + WAIT_S
        while copied < wanted.count:
            if time.monotonic() > deadline_s:
                raise Refused(f"copied {copied} of {wanted.count} records in {WAIT_S:.0f} s")
            records = self.take(wanted.size)
            if not records:
                continue
            attempts += 1
            try:
                self._transact(records, wanted, aborts=wanted.aborts and attempts % 2 == 1)
                copied += len(records)
            except Unfinished:
                self.abort()
                copied = self.rewind()
            time.sleep(wanted.pause_ms / 1000)

    def _transact(self, records: Sequence[Record], wanted: Copying, *, aborts: bool) -> None:
        """Copy records in one transaction."""
        self.begin()
        self.send(wanted.target, records)
        self.send_offsets(
            wanted.group,
            {
                Place(wanted.source, record.partition or 0): (record.offset or 0) + 1
                for record in records
            },
        )
        if aborts:
            raise Unfinished
        self.commit()

    def begin(self) -> None:
        raise NotImplementedError

    def send(self, topic: str, records: Sequence[Record]) -> None:
        """Send records to the partitions that they have, and wait until they are stored."""
        raise NotImplementedError

    def commit(self) -> None:
        raise NotImplementedError

    def abort(self) -> None:
        raise NotImplementedError

    def subscribe(self, topic: str, group: str) -> None:
        """Start the consumer."""
        raise NotImplementedError

    def take(self, count: int) -> list[Record]:
        """Return the next records, at most `count`, or none if there are none at present."""
        raise NotImplementedError

    def send_offsets(self, group: str, offsets: Mapping[Place, int]) -> None:
        """Commit the consumer's offset for each partition in the transaction."""
        raise NotImplementedError

    def rewind(self) -> int:
        """Continue at the committed offsets. Return their sum."""
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError


class ConfluentTransactor(Transactor):
    def __init__(self, bootstrap_servers: str, transactional_id: str) -> None:
        super().__init__(bootstrap_servers, transactional_id)
        self._servers = {"bootstrap.servers": bootstrap_servers, "log_level": 0}
        self._producer = confluent_kafka.Producer(
            {**self._servers, "transactional.id": transactional_id, "linger.ms": 0}
        )
        self._consumer: Any = None
        self._do(self._producer.init_transactions)

    def begin(self) -> None:
        self._do(self._producer.begin_transaction)

    def send(self, topic: str, records: Sequence[Record]) -> None:
        for record in records:
            self._producer.produce(topic, record.value, record.key, partition=record.partition)
        self._producer.flush()

    def commit(self) -> None:
        self._do(self._producer.commit_transaction)

    def abort(self) -> None:
        self._do(self._producer.abort_transaction)

    def _do(self, operation: Callable[..., object], *arguments: Any) -> None:
        """Call a method of the producer, and repeat it if the error allows that."""
        while True:
            try:
                operation(*arguments)
                return
            except confluent_kafka.KafkaException as exception:
                error = exception.args[0]
                if not error.retriable():
                    raise (Unfinished if error.txn_requires_abort() else Refused)(
                        str(error)
                    ) from exception

    def subscribe(self, topic: str, group: str) -> None:
        settings = {
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "isolation.level": READ_COMMITTED,
        }
        self._consumer = confluent_kafka.Consumer({**self._servers, **settings})
        self._consumer.subscribe([topic])

    def take(self, count: int) -> list[Record]:
        return [
            as_record(message)
            for message in self._consumer.consume(count, 0.1)
            if message.error() is None
        ]

    def send_offsets(self, group: str, offsets: Mapping[Place, int]) -> None:
        positions = [
            confluent_kafka.TopicPartition(*place, offset) for place, offset in offsets.items()
        ]
        self._do(
            self._producer.send_offsets_to_transaction,
            positions,
            self._consumer.consumer_group_metadata(),
        )

    def rewind(self) -> int:
        places = self._consumer.committed(self._consumer.assignment(), timeout=WAIT_S)
        for place in places:
            place.offset = max(place.offset, 0)
            self._consumer.seek(place)
        return sum(place.offset for place in places)

    def close(self) -> None:
        if self._consumer is not None:
            self._consumer.close()


class KafkaPythonTransactor(Transactor):
    def __init__(self, bootstrap_servers: str, transactional_id: str) -> None:
        super().__init__(bootstrap_servers, transactional_id)
        self._servers = bootstrap_servers.split(",")
        self._consumer: Any = None
        self._start()

    def _start(self) -> None:
        """Start a producer. This ends the transaction of the last one."""
        self._producer = kafka.KafkaProducer(
            bootstrap_servers=self._servers, transactional_id=self.transactional_id
        )
        self._do(self._producer.init_transactions)

    def begin(self) -> None:
        self._do(self._producer.begin_transaction)

    def send(self, topic: str, records: Sequence[Record]) -> None:
        sent = [
            self._producer.send(
                topic, encoded(record.value), encoded(record.key), partition=record.partition
            )
            for record in records
        ]
        for each in sent:
            self._do(each.get)

    def commit(self) -> None:
        self._do(self._producer.commit_transaction)

    def abort(self) -> None:
        try:
            self._do(self._producer.abort_transaction)
        except Refused:
            self._start()

    def _do(self, operation: Callable[..., object], *arguments: Any) -> None:
        """Call a method of the producer.

        When a coordinator dies, the library can lose a request and wait forever.
        """
        outcome: Future[object] = Future()

        def call() -> None:
            try:
                outcome.set_result(operation(*arguments))
            except BaseException as error:
                outcome.set_exception(error)

        threading.Thread(target=call, daemon=True).start()
        try:
            outcome.result(LOST_AFTER_S)
        except (kafka.errors.KafkaError, TimeoutError) as error:
            raise Unfinished(f"{type(error).__name__}: {error}") from error

    def subscribe(self, topic: str, group: str) -> None:
        settings = {
            "group_id": group,
            "auto_offset_reset": "earliest",
            "enable_auto_commit": False,
            "isolation_level": READ_COMMITTED,
        }
        self._consumer = kafka.KafkaConsumer(topic, bootstrap_servers=self._servers, **settings)

    def take(self, count: int) -> list[Record]:
        return [
            record_of(found)
            for records in self._consumer.poll(500, max_records=count).values()
            for found in records
        ]

    def send_offsets(self, group: str, offsets: Mapping[Place, int]) -> None:
        positions = {
            kafka.TopicPartition(*place): OffsetAndMetadata(offset, "", -1)
            for place, offset in offsets.items()
        }
        self._do(
            self._producer.send_offsets_to_transaction, positions, self._consumer.group_metadata()
        )

    def rewind(self) -> int:
        committed = {
            place: self._consumer.committed(place) or 0 for place in self._consumer.assignment()
        }
        for place, offset in committed.items():
            self._consumer.seek(place, offset)
        return sum(committed.values())

    def close(self) -> None:
        self._producer.close()
        if self._consumer is not None:
            self._consumer.close()


class AiokafkaTransactor(Transactor):
    """Runs each method in one event loop."""

    def __init__(self, bootstrap_servers: str, transactional_id: str) -> None:
        super().__init__(bootstrap_servers, transactional_id)
        self._loop = asyncio.Runner()
        self._producer = self._made(aiokafka.AIOKafkaProducer, transactional_id=transactional_id)
        self._consumer: Any = None

    def _made(self, kind: type[Any], *topics: str, **settings: Any) -> Any:
        """Create and start a client of the library."""

        async def make() -> Any:
            client = kind(*topics, bootstrap_servers=self.bootstrap_servers, **settings)
            await client.start()
            return client

        return self._loop.run(make())

    def begin(self) -> None:
        self._do(self._producer.begin_transaction())

    def send(self, topic: str, records: Sequence[Record]) -> None:
        async def send_all() -> None:
            for record in records:
                await self._producer.send(
                    topic, encoded(record.value), encoded(record.key), partition=record.partition
                )
            await self._producer.flush()

        self._do(send_all())

    def commit(self) -> None:
        self._do(self._producer.commit_transaction())

    def abort(self) -> None:
        self._do(self._producer.abort_transaction())

    def _do(self, operation: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine of the producer."""
        try:
            self._loop.run(operation)
        except aiokafka.errors.KafkaError as error:
            raise (Refused if self._producer._txn_manager.is_fatal_error() else Unfinished)(
                f"{type(error).__name__}: {error}"
            ) from error

    def subscribe(self, topic: str, group: str) -> None:
        settings = {
            "group_id": group,
            "auto_offset_reset": "earliest",
            "enable_auto_commit": False,
            "isolation_level": READ_COMMITTED,
        }
        self._consumer = self._made(aiokafka.AIOKafkaConsumer, topic, **settings)

    def take(self, count: int) -> list[Record]:
        batches = self._loop.run(self._consumer.getmany(timeout_ms=100, max_records=count))
        return [record_of(found) for records in batches.values() for found in records]

    def send_offsets(self, group: str, offsets: Mapping[Place, int]) -> None:
        self._do(
            self._producer.send_offsets_to_transaction(
                {aiokafka.TopicPartition(*place): offset for place, offset in offsets.items()},
                group,
            )
        )

    def rewind(self) -> int:
        committed = {
            place: self._loop.run(self._consumer.committed(place)) or 0
            for place in self._consumer.assignment()
        }
        for place, offset in committed.items():
            self._consumer.seek(place, offset)
        return sum(committed.values())

    def close(self) -> None:
        for client in (self._producer, self._consumer):
            if client is not None:
                self._loop.run(client.stop())
        self._loop.close()


def encoded(text: str | None) -> bytes | None:
    return None if text is None else text.encode()


def record_of(found: Any) -> Record:
    """Convert a record of aiokafka or kafka-python."""
    key, value = (None if data is None else data.decode() for data in (found.key, found.value))
    headers = tuple((name, data.decode()) for name, data in found.headers or ())
    return Record(key, value, headers, found.partition, found.timestamp, found.offset)


class Transacting(Client):
    """A client with the operations of its transactor."""

    transactor: type[Transactor]

    def copy(self, wanted: Copying) -> None:
        with self.transactor(self.bootstrap_servers, wanted.transactional_id) as transactor:
            transactor.copy(wanted)

    def fence(self, topic: str, transactional_id: str) -> str:
        with self.transactor(self.bootstrap_servers, transactional_id) as first:
            first.begin()
            first.send(topic, [Record("k", "first", partition=0)])
            with self.transactor(self.bootstrap_servers, transactional_id) as second:
                second.begin()
                second.send(topic, [Record("k", "second", partition=0)])
                second.commit()
            try:
                first.commit()
            except Refused as refusal:
                return str(refusal)
        return ""
