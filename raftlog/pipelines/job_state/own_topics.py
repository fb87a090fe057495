"""The topics that hold the reports and the gaps of jobs: compacted, with one partition."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from raftlog.base.protocol.batches import BatchHeader, Record, iterate_records
from raftlog.base.state_topics import COMPACTED
from raftlog.clients.admin.queries.topics import create_if_missing, partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import check

BATCH_BYTES_MAX: Final = 1 << 20
TOPIC_CONFIGS: Final = {
    **COMPACTED,
    "message.timestamp.type": "LogAppendTime",
    "segment.ms": str(24 * 3600 * 1000),  # Only closed segments are compacted.
}


def has_topic(brokers: Brokers, topic: str) -> bool:
    """True if the topic exists. An error gives False."""
    with suppress(ClientError):
        return bool(brokers.leaders([topic]))
    return False


def ensure_topic(brokers: Brokers, topic: str) -> None:
    """Create a topic unless it exists. Raises ClientError."""
    if partition_count_of(brokers, topic):
        return
    if error := create_if_missing(brokers, topic, partitions=1, configs=TOPIC_CONFIGS):
        check(error.code, str(error), about=f"topic {topic}")


def records_in(batches: Iterable[tuple[BatchHeader, memoryview]]) -> Iterator[Record]:
    for header, batch in batches:
        if not header.is_control:
            yield from iterate_records(batch, size_bytes_max=BATCH_BYTES_MAX)
