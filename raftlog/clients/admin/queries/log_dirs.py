"""Requests about the log directories of brokers, and the replicas in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raftlog.base.codes import ApiKey
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Refused
from raftlog.clients.connection.wire import check, error_of

from .partitions import grouped


@dataclass(frozen=True, slots=True)
class StoredReplica:
    """A replica in a log directory.

    A future replica is a copy that is being made from another directory of the same broker.

    `lag` is the number of offsets by which it is behind the high watermark or, for a future
    replica, behind the current one.
    """

    topic: str
    partition: int
    size_bytes: int
    lag: int
    is_future: bool


@dataclass(frozen=True, slots=True)
class LogDirectory:
    """A log directory of a broker.

    `error` says why it is offline. A cordoned directory gets no new replicas.

    `size_bytes` is the sum of `replicas`. `total_bytes` and `free_bytes` describe its disk, and are
    None if the broker does not report them.
    """

    broker: int
    directory: str
    error: str | None
    is_cordoned: bool
    total_bytes: int | None
    free_bytes: int | None
    size_bytes: int
    replicas: tuple[StoredReplica, ...]


def directories_of(
    brokers: Brokers, node_id: int, topics: dict[str, list[int]] | None, *, is_patient: bool = True
) -> list[LogDirectory]:
    """Return the directories of a broker with all replicas, or only these.

    Retries only if `is_patient`. Raises ClientError.
    """
    asked = (
        None
        if topics is None
        else [{"topic": name, "partitions": numbers} for name, numbers in topics.items()]
    )

    def ask() -> Any:
        return brokers.ask(ApiKey.DESCRIBE_LOG_DIRS, {"topics": asked}, node_id=node_id)

    answer = brokers.retry(ask) if is_patient else ask()
    check(answer.error_code)
    return [_directory(node_id, directory) for directory in answer.results]


def move_to_directories(
    brokers: Brokers, node_id: int, moves: Mapping[str, Sequence[TopicPartition]]
) -> dict[TopicPartition, Refused | None]:
    """Move replicas of a broker to these log directories of it.

    Returns the error of each, None for success. Raises ClientError.

    A replica that the broker does not have yet is refused as REPLICA_NOT_AVAILABLE, and will be
    created in that directory.
    """
    directories = [
        {
            "path": path,
            "topics": [
                {"name": topic, "partitions": numbers}
                for topic, numbers in grouped(partitions).items()
            ],
        }
        for path, partitions in moves.items()
    ]
    answer = brokers.ask(ApiKey.ALTER_REPLICA_LOG_DIRS, {"dirs": directories}, node_id=node_id)
    return {
        TopicPartition(topic.topic_name, item.partition_index): error_of(item.error_code)
        for topic in answer.results
        for item in topic.partitions
    }


def _directory(node_id: int, directory: Any) -> LogDirectory:
    problem = error_of(directory.error_code)
    return LogDirectory(
        broker=node_id,
        directory=directory.log_dir,
        error=None if problem is None else str(problem),
        is_cordoned=bool(getattr(directory, "is_cordoned", False)),
        total_bytes=directory.total_bytes if directory.total_bytes >= 0 else None,
        free_bytes=directory.usable_bytes if directory.usable_bytes >= 0 else None,
        size_bytes=sum(
            item.partition_size for topic in directory.topics for item in topic.partitions
        ),
        replicas=tuple(
            StoredReplica(
                topic.name,
                item.partition_index,
                item.partition_size,
                item.offset_lag,
                item.is_future_key,
            )
            for topic in sorted(directory.topics, key=lambda topic: topic.name)
            for item in sorted(topic.partitions, key=lambda item: item.partition_index)
        ),
    )


def is_cordoned(directories: Sequence[LogDirectory]) -> bool:
    """True if a broker with these directories gets no new replicas."""
    return any(each.is_cordoned for each in directories) and all(
        each.is_cordoned or each.error for each in directories
    )


def replica_sizes(
    brokers: Brokers, node_ids: Sequence[int], topics: dict[str, list[int]] | None
) -> dict[tuple[int, str, int], int]:
    """Sizes in bytes by (broker, topic, partition).

    Raises ClientError if a broker does not answer.
    """
    return {
        (node_id, item.topic, item.partition): item.size_bytes
        for node_id in node_ids
        for row in directories_of(brokers, node_id, topics, is_patient=False)
        for item in row.replicas
    }
