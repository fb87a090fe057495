"""Plans for the replicas of partitions in the format of kafka-reassign-partitions."""

from __future__ import annotations

from collections.abc import Sequence
from operator import index
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.errors import ClientError

if TYPE_CHECKING:
    from .placement import Assignment

ANY_DIRECTORY: Final = "any"


def plan_document(assignment: Assignment) -> dict[str, Any]:
    """Return the plan in the format of kafka-reassign-partitions."""
    partitions = [
        {
            "topic": key.topic,
            "partition": key.partition,
            "replicas": list(replicas),
            "log_dirs": [ANY_DIRECTORY] * len(replicas),
        }
        for key, replicas in sorted(assignment.items())
    ]
    return {"version": 1, "partitions": partitions}


def plan_of_items(items: Sequence[Any], source: str) -> dict[TopicPartition, tuple[int, ...]]:
    """Parse the `partitions` of a plan file. Raises ClientError, which names the `source`."""
    plan: dict[TopicPartition, tuple[int, ...]] = {}
    for item in items:
        try:
            key = TopicPartition(str(item["topic"]), index(item["partition"]))
            replicas = tuple(index(node) for node in item["replicas"])
            directories = item.get("log_dirs") or []
        except KeyError, TypeError, ValueError, AttributeError:
            raise ClientError(
                f"{source}: {item} is not like "
                '{"topic": "orders", "partition": 0, "replicas": [1, 2]}'
            ) from None
        if key.partition < 0:
            raise ClientError(f"{source}: {key.topic} has no partition {key.partition}")
        if key in plan:
            raise ClientError(f"{source}: {key} is given twice")
        if not replicas or len(set(replicas)) != len(replicas) or min(replicas) < 0:
            raise ClientError(
                f"{source}: the replicas of {key} must be different brokers, not {list(replicas)}"
            )
        if directories and len(directories) != len(replicas):
            raise ClientError(
                f"{source}: {key} has {len(replicas)} replicas, "
                f"but {len(directories)} log directories"
            )
        plan[key] = replicas
    if not plan:
        raise ClientError(f"{source} has no partitions")
    return plan


def directories_of_items(items: Sequence[Any]) -> dict[int, dict[str, list[TopicPartition]]]:
    """Return the partitions that a plan file assigns to each log directory of each broker.

    `plan_of_items` must have checked the items.
    """
    found: dict[int, dict[str, list[TopicPartition]]] = {}
    for item in items:
        for node, directory in zip(item["replicas"], item.get("log_dirs") or (), strict=False):
            if directory != ANY_DIRECTORY:
                found.setdefault(node, {}).setdefault(str(directory), []).append(
                    TopicPartition(item["topic"], item["partition"])
                )
    return found
