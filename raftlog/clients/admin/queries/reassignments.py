"""Requests that move partitions to other brokers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import check, error_of

from .partitions import grouped


class Ongoing(NamedTuple):
    """A move in progress. `replicas` includes both the added and the removed replicas."""

    replicas: tuple[int, ...]
    adding: tuple[int, ...]
    removing: tuple[int, ...]

    @property
    def target(self) -> tuple[int, ...]:
        """The replicas after the move."""
        return tuple(node for node in self.replicas if node not in self.removing)

    @property
    def origin(self) -> tuple[int, ...]:
        """The replicas before the move."""
        return tuple(node for node in self.replicas if node not in self.adding)


def assignment_of(metadata: Any) -> dict[TopicPartition, tuple[int, ...]]:
    """Return the replicas of all partitions in a Metadata response."""
    return {
        TopicPartition(topic.name, partition.partition_index): tuple(partition.replica_nodes)
        for topic in metadata.topics
        for partition in topic.partitions
    }


def list_ongoing(
    brokers: Brokers, partitions: Sequence[TopicPartition] | None = None
) -> dict[TopicPartition, Ongoing]:
    """Return the moves in progress, of these partitions or of all. Raises ClientError."""
    topics = (
        None
        if partitions is None
        else [
            {"name": name, "partition_indexes": numbers}
            for name, numbers in grouped(partitions).items()
        ]
    )
    answer = brokers.ask_controller(
        ApiKey.LIST_PARTITION_REASSIGNMENTS, {"topics": topics, "timeout": brokers.timeout_ms}
    )
    check(answer.error_code, answer.error_message)
    return {
        TopicPartition(topic.name, item.partition_index): Ongoing(
            tuple(item.replicas),
            adding=tuple(item.adding_replicas),
            removing=tuple(item.removing_replicas),
        )
        for topic in answer.topics
        for item in topic.partitions
    }


def count_added(brokers: Brokers, topics: Iterable[Any]) -> dict[TopicPartition, int]:
    """Return how many replicas the moves in progress add to each partition.

    The controller is asked only if an ISR is incomplete. The result is empty if that fails.
    """
    if all(
        len(partition.isr_nodes) == len(partition.replica_nodes)
        for topic in topics
        for partition in topic.partitions
    ):
        return {}
    try:
        return {partition: len(move.adding) for partition, move in list_ongoing(brokers).items()}
    except ClientError:
        return {}


def alter_reassignments(
    brokers: Brokers, targets: Mapping[TopicPartition, Sequence[int] | None]
) -> dict[TopicPartition, ClientError | None]:
    """Start to move partitions to these replicas.

    None cancels a move. Returns the error of each, None for success. Raises ClientError.
    """
    topics = [
        {
            "name": name,
            "partitions": [
                {"partition_index": number, "replicas": targets[TopicPartition(name, number)]}
                for number in numbers
            ],
        }
        for name, numbers in grouped(sorted(targets)).items()
    ]
    request = {
        "topics": topics,
        "timeout": brokers.timeout_ms,
        "allow_replication_factor_change": True,
    }
    answer = brokers.ask_controller(ApiKey.ALTER_PARTITION_REASSIGNMENTS, request)
    check(answer.error_code, answer.error_message)
    return {
        TopicPartition(topic.name, item.partition_index): error_of(
            item.error_code, item.error_message
        )
        for topic in answer.responses
        for item in topic.partitions
    }


def cancel_ongoing(
    brokers: Brokers, partitions: Collection[TopicPartition]
) -> dict[TopicPartition, ClientError | None]:
    """Cancel moves.

    Returns the error of each, None for success. Moves that have ended meanwhile are left out.
    Raises ClientError.
    """
    problems = alter_reassignments(brokers, dict.fromkeys(partitions)) if partitions else {}
    return {
        key: problem
        for key, problem in problems.items()
        if getattr(problem, "code", None) != Code.NO_REASSIGNMENT_IN_PROGRESS
    }
