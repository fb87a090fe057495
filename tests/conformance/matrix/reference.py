"""The reference client, librdkafka. The tests rely on what it writes and reads."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable
from typing import Any, Final

import confluent_kafka
from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient
from kafka import KafkaAdminClient
from kafka.errors import KafkaError

from .client import READ_COMMITTED, Place, Record
from .outcome import POLL_S, WAIT_S, Failure

PARTITIONS: Final = 4
RECORDS: Final = 60
METADATA_TIMEOUT_S: Final = 4.0
METADATA_ATTEMPTS: Final = 8


class Reference:
    """librdkafka for one cluster."""

    def __init__(self, bootstrap_servers: str) -> None:
        self.bootstrap_servers = bootstrap_servers
        # A metadata request must not create a topic again.
        self.admin = AdminClient(
            {
                "bootstrap.servers": bootstrap_servers,
                "log_level": 0,
                "allow.auto.create.topics": False,
            }
        )
        self._consumer = self._reader()
        self._producer = Producer(
            {
                "bootstrap.servers": bootstrap_servers,
                "log_level": 0,
                "linger.ms": 1,
                "enable.idempotence": True,
            }
        )

    def _reader(self, **more: Any) -> Consumer:
        settings = {
            "bootstrap.servers": self.bootstrap_servers,
            "group.id": "reader",
            "enable.auto.commit": False,
            "log_level": 0,
        }
        return Consumer(
            {**settings, **{name.replace("_", "."): value for name, value in more.items()}}
        )

    def partitions(self, topic: str) -> list[Any]:
        """Return the metadata of each partition, in order."""
        found = self.metadata(topic).topics[topic].partitions
        return [found[number] for number in sorted(found)]

    def metadata(self, *topics: str) -> Any:
        """Return the metadata that one node has.

        Retry, because librdkafka may wait for a dead node.
        """
        for _ in range(METADATA_ATTEMPTS):
            with contextlib.suppress(KafkaException):
                return self.admin.list_topics(*topics, timeout=METADATA_TIMEOUT_S)
        raise Failure("the reference client got no response to its metadata requests")

    def send(self, topic: str, records: Iterable[Record]) -> None:
        """Send records. Raises Failure unless all are acknowledged."""
        problems: list[str] = []
        for record in records:
            options: dict[str, Any] = {
                "headers": [(key, value.encode()) for key, value in record.headers]
            }
            if record.partition is not None:
                options["partition"] = record.partition
            if record.timestamp_ms is not None:
                options["timestamp"] = record.timestamp_ms
            self._producer.produce(
                topic,
                record.value,
                record.key,
                on_delivery=lambda error, _: error and problems.append(str(error)),
                **options,
            )
        if self._producer.flush(WAIT_S) or problems:
            raise Failure(f"the reference producer could not send: {problems[:1]}")

    def stored(self, topic: str, *, isolation: str = READ_COMMITTED) -> list[Record]:
        """Return all present records of a topic, in order within each partition."""
        # The end of a partition shows only in a response without records.
        consumer = self._reader(
            enable_partition_eof=True,
            isolation_level=isolation,
            fetch_wait_max_ms=50,
            auto_offset_reset="earliest",
        )
        try:
            # With OFFSET_BEGINNING, a new consumer waits half a second before it looks for the
            # offset.
            places = [
                TopicPartition(topic, number, 0) for number in range(len(self.partitions(topic)))
            ]
            missing = {place.partition: self._end(place) for place in places}
            consumer.assign(places)
            found: list[Record] = []
            deadline_s = time.monotonic() + WAIT_S
            while missing:
                if time.monotonic() > deadline_s:
                    raise Failure(
                        f"the reference consumer read {len(found)} records, "
                        f"but not up to the end offsets {missing}"
                    )
                for message in consumer.consume(500, 0.1):
                    error = message.error()
                    partition = message.partition()
                    if error is None:
                        found.append(as_record(message))
                    elif (
                        error.code() == confluent_kafka.KafkaError._PARTITION_EOF
                        and message.offset() >= missing.get(partition, 0)
                    ):
                        missing.pop(partition, None)
            return found
        finally:
            consumer.close()

    def ends(self, topic: str) -> list[int]:
        """Return the end offset of each partition."""
        places = [TopicPartition(topic, number) for number in range(len(self.partitions(topic)))]
        return [self._end(place) for place in places]

    def _end(self, place: TopicPartition) -> int:
        """Return the end offset of a partition.

        Retry, because librdkafka does not if the topic is new or its leader has changed.
        """
        codes = confluent_kafka.KafkaError
        passing = (
            codes.NOT_LEADER_FOR_PARTITION,
            codes.LEADER_NOT_AVAILABLE,
            codes.UNKNOWN_TOPIC_OR_PART,
            codes._UNKNOWN_PARTITION,
        )
        deadline_s = time.monotonic() + WAIT_S
        while True:
            try:
                end: int = self._consumer.get_watermark_offsets(place, timeout=WAIT_S)[1]
                return end
            except KafkaException as error:
                if error.args[0].code() not in passing or time.monotonic() > deadline_s:
                    raise
            self._consumer.list_topics(place.topic, timeout=WAIT_S)  # Fetches the metadata again.

    def offsets_of(self, group: str) -> dict[Place, int]:
        """Return the group's committed offsets."""
        return {
            place: found.offset
            for place, found in self._committed(group).items()
            if found.offset >= 0
        }

    def metadata_of(self, group: str) -> dict[Place, str]:
        """Return the metadata of the group's commits."""
        return {place: found.metadata for place, found in self._committed(group).items()}

    def _committed(self, group: str) -> dict[Place, Any]:
        """Return what the group has committed. Retry while a new coordinator loads it.

        Uses kafka-python, because librdkafka's admin client can crash while the coordinator is
        dead.
        """
        deadline_s = time.monotonic() + WAIT_S
        while True:
            with contextlib.suppress(KafkaError):
                admin = KafkaAdminClient(bootstrap_servers=self.bootstrap_servers.split(","))
                try:
                    return {
                        Place(*place): found
                        for place, found in admin.list_group_offsets(group)[group].items()
                    }
                finally:
                    admin.close()
            if time.monotonic() > deadline_s:
                raise Failure(f"the reference client could not read the offsets of {group}")
            time.sleep(POLL_S)

    def set_offset(self, group: str, place: Place, offset: int) -> None:
        request = ConsumerGroupTopicPartitions(group, [TopicPartition(*place, offset)])
        self.admin.alter_consumer_group_offsets([request])[group].result(WAIT_S)

    def group(self, group: str) -> Any:
        """Return the description of a group."""
        return self.admin.describe_consumer_groups([group])[group].result(WAIT_S)

    def groups(self) -> set[str]:
        return {each.group_id for each in self.admin.list_consumer_groups().result(WAIT_S).valid}


def as_record(message: Message) -> Record:
    """Convert a message of confluent-kafka."""
    headers = tuple((key, value.decode()) for key, value in message.headers() or ())
    key = message.key()
    value = message.value()
    return Record(
        None if key is None else key.decode(),
        None if value is None else value.decode(),
        headers,
        message.partition(),
        message.timestamp()[1],
        message.offset(),
    )


def some_records(
    count: int = RECORDS, *, first: int = 0, partition: int | None = None
) -> list[Record]:
    """Return records with seven keys and numbered values."""
    return [
        Record(f"k{number % 7}", f"v{number}", partition=partition)
        for number in range(first, first + count)
    ]


def spread_records(count: int, *, first: int = 0) -> list[Record]:
    """Return records as `some_records`, spread over PARTITIONS partitions."""
    return [
        record._replace(partition=number % PARTITIONS)
        for number, record in enumerate(some_records(count, first=first))
    ]


def values(first: int, end: int) -> list[str]:
    """Return the values of the records with these numbers. `end` is exclusive."""
    return [f"v{number}" for number in range(first, end)]
