"""Creates and reads the topics of a capture. All functions raise ClientError."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Final

from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.state_topics import COMPACTED
from raftlog.clients.admin.queries.configs import (
    SET,
    TOPIC,
    Change,
    Resource,
    alter_configs,
    visible_configs,
)
from raftlog.clients.admin.queries.topics import create_if_missing, partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.records.batch_fetcher.ranges import offsets_of, records_in
from raftlog.clients.records.captured.definitions import definitions_topic
from raftlog.clients.records.captured.erasure import event_configs

from .options import CaptureOptions
from .state import LastRecord, State, decode_state, request_partition, state_partition

STATE_PARTITION_COUNT: Final = 2
REQUEST_BYTES_MAX: Final = 200
RECORD_BYTES_MAX: Final = 64 * 1024 * 1024  # Rows are often larger than Kafka's default of 1 MiB.
# Each transaction adds a position and a marker. These configs keep the topic quick to read.
STATE_CONFIGS: Final = {
    **COMPACTED,
    "segment.bytes": str(4 * 1024 * 1024),
    "delete.retention.ms": "60000",
}
# Each reader of definitions begins with all checkpoints that are not compacted yet.
DEFINITIONS_CONFIGS: Final = STATE_CONFIGS | {"segment.bytes": str(1024 * 1024)}
EVENT_CONFIGS: Final = {"max.message.bytes": str(RECORD_BYTES_MAX)}


def ensure_state_topic(brokers: Brokers, name: str, *, validate_only: bool = False) -> None:
    topic = state_partition(name).topic
    count = _ensure(
        brokers, topic, STATE_PARTITION_COUNT, STATE_CONFIGS, validate_only=validate_only
    )
    if 0 < count < STATE_PARTITION_COUNT:
        raise ClientError(
            f"the topic {topic} needs {STATE_PARTITION_COUNT} partitions and compaction; "
            "delete it, so that the capture creates it"
        )


def ensure_definitions_topic(brokers: Brokers, prefix: str, *, validate_only: bool = False) -> None:
    topic = definitions_topic(prefix)
    _ensure(brokers, topic, 1, DEFINITIONS_CONFIGS, validate_only=validate_only)
    if not validate_only:
        _shrink_segments(brokers, topic)


def _shrink_segments(brokers: Brokers, topic: TopicName) -> None:
    """Replace the size that 0.5.0 chose. If the cluster refuses, readers only start slower."""
    name = "segment.bytes"
    if visible_configs(brokers, TOPIC, [topic], [name])[topic].get(name) == STATE_CONFIGS[name]:
        change = Change(name, SET, DEFINITIONS_CONFIGS[name])
        alter_configs(brokers, {Resource(TOPIC, topic): [change]})


def ensure_event_topic(
    brokers: Brokers,
    options: CaptureOptions,
    topic: TopicName,
    *,
    has_key: bool,
    validate_only: bool = False,
) -> int:
    """Create the topic of a table unless it exists, and return the number of its partitions."""
    configs = EVENT_CONFIGS | event_configs(options.topic_configs, has_key=has_key)
    # Without a key, only a single partition keeps the changes of a row in order.
    count = options.partition_count if has_key else 1
    return _ensure(brokers, topic, count, configs, validate_only=validate_only)


def _ensure(
    brokers: Brokers,
    topic: TopicName,
    partition_count: int | None,
    configs: Mapping[str, str],
    *,
    validate_only: bool,
) -> int:
    if count := partition_count_of(brokers, topic):
        return count
    if error := create_if_missing(
        brokers, topic, partitions=partition_count, configs=configs, validate_only=validate_only
    ):
        raise Refused(error.code, f"can't create the topic {topic}: {error}")
    count = partition_count_of(brokers, topic)
    if not count and not validate_only:
        raise Unreachable(f"the brokers do not show the new topic {topic} yet")
    return count


def read_state(brokers: Brokers, name: str, *, is_fenced: bool = False) -> State:
    """Return the committed state. It is final only if all earlier writers are fenced."""
    key = state_partition(name)
    if not is_fenced and not partition_count_of(brokers, key.topic):
        return State()
    # After fencing, no transaction is open, but the last stable offset may still lag behind.
    # So read up to the end of the log.
    offsets = offsets_of(brokers, key, is_committed=not is_fenced)
    values = {record.key or b"": record.value for record in records_in(brokers, key, offsets)}
    return decode_state(key.topic, {name: value or b"" for name, value in values.items()})


def checksum_of(key: bytes | None, value: bytes | None) -> int:
    return zlib.crc32(value or b"", zlib.crc32(key or b""))


def topic_problem(
    brokers: Brokers, topic: TopicName, last_records: Mapping[int, LastRecord]
) -> str | None:
    """Return None if each partition ends with the record that was committed to it last."""
    count = partition_count_of(brokers, topic)
    if any(number >= count for number in last_records):
        return f"the topic {topic} was deleted"
    for number in range(count):
        key = TopicPartition(topic, number)
        if problem := partition_problem(brokers, key, last_records.get(number), is_writing=False):
            return problem
    return None


def partition_problem(
    brokers: Brokers, key: TopicPartition, last: LastRecord | None, *, is_writing: bool
) -> str | None:
    # A broker answers a commit before it writes the markers. So read up to the end of the log,
    # unless that would wait for the caller's own transaction.
    offsets = offsets_of(brokers, key, is_committed=is_writing)
    later = offsets
    if last is not None and last.offset >= offsets.start:
        if last.offset >= offsets.stop or not _still_has(brokers, key, last):
            return (
                f"{key} has lost the event at offset {last.offset}: the cluster was restored or "
                "has lost its last records, or the topic was created again"
            )
        later = range(last.offset + 1, offsets.stop)
    for record in records_in(brokers, key, later):
        return (
            f"{key} has a record at offset {record.offset} that this capture does not know: "
            "another program or capture wrote it, or this one has lost its position"
        )
    return None


def has_records_after(brokers: Brokers, topic: TopicName, ends: Mapping[int, Offset]) -> bool:
    for number in range(partition_count_of(brokers, topic)):
        key = TopicPartition(topic, number)
        offsets = offsets_of(brokers, key, is_committed=True)
        later = range(max(offsets.start, ends.get(number, 0)), offsets.stop)
        if any(records_in(brokers, key, later)):
            return True
    return False


def _still_has(brokers: Brokers, key: TopicPartition, last: LastRecord) -> bool:
    offsets = range(last.offset, last.offset + 1)
    for record in records_in(brokers, key, offsets):
        return checksum_of(record.key, record.value) == last.checksum
    # The record is gone. That is no loss if it was a tombstone that compaction has removed.
    # An aborted record at its offset would show that the log was replaced instead.
    return last.is_tombstone and not any(records_in(brokers, key, offsets, is_committed=False))


def read_requests(brokers: Brokers, name: str) -> dict[str, str]:
    """Return the id of the last request for a snapshot of each table."""
    key = request_partition(name)
    records = records_in(brokers, key, offsets_of(brokers, key, is_committed=True))
    return {_text_of(record.key): _text_of(record.value) for record in records}


def _text_of(data: bytes | None) -> str:
    return (data or b"")[:REQUEST_BYTES_MAX].decode(errors="replace")
