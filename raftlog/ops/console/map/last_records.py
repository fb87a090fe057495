"""Finds the time of each topic's last record, with at most one request to each broker."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import MAX_TIMESTAMP, OffsetAt, list_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

ASKED_MAX: Final = 100  # The broker reads a batch of each partition. Later surveys do the rest.

# The newest timestamp of a partition with a certain end, or -1 if it has no records.
type Times = dict[tuple[TopicPartition, int], int]


def last_record_times(
    brokers: Brokers, times: Times, ends: Mapping[TopicPartition, int]
) -> dict[str, int]:
    """Update `times`, and return the newest timestamp of each topic for which it is known."""
    known = {pair: time_ms for pair, time_ms in times.copy().items() if pair in ends.items()}
    missing = [key for key, end in ends.items() if end and (key, end) not in known]
    if asked := dict.fromkeys(missing[:ASKED_MAX], MAX_TIMESTAMP):
        with suppress(ClientError):  # Kafka before 3.0 can't tell.
            for key, found in list_offsets(brokers, asked, retry_s=0).items():
                if isinstance(found, OffsetAt):
                    known[key, ends[key]] = found.timestamp_ms
    times.clear()
    times.update(known)

    incomplete = {key.topic for key in missing if (key, ends[key]) not in known}
    # The newest time of a topic comes last, and replaces its others.
    pairs = sorted((key.topic, time_ms) for (key, _), time_ms in known.items() if time_ms >= 0)
    return {topic: time_ms for topic, time_ms in pairs if topic not in incomplete}
