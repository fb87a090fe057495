"""The replicas of a partition during a reassignment.

During a reassignment, the replicas without `adding` are the old ones, and the replicas without
`removing` are the new ones. So the partition itself has all that is needed to complete or cancel
it.
Source: KIP-455; Kafka's PartitionReassignmentReplicas and PartitionReassignmentRevert. One
difference: if a second reassignment replaces the first, the replicas that the first one was adding
stay in `adding`, so a cancellation restores the original replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from raftlog.base.errors import InvalidReplicaAssignment
from raftlog.base.ids import NodeId
from raftlog.node.core.metadata.image import Partition


class Assignment(NamedTuple):
    """The replicas of a partition, the preferred leader first.

    They include those in `adding` and `removing`.
    """

    replicas: tuple[NodeId, ...]
    adding: tuple[NodeId, ...] = ()
    removing: tuple[NodeId, ...] = ()


class Reverted(NamedTuple):
    """The result of a cancellation.

    `unclean` is True if no remaining replica is in sync, so that records could be lost.
    """

    assignment: Assignment
    isr: tuple[NodeId, ...]
    unclean: bool


def assignment_of(partition: Partition) -> Assignment:
    return Assignment(partition.replicas, partition.adding, partition.removing)


def reassigned(partition: Partition, target: Sequence[NodeId]) -> Assignment:
    """Return the assignment at the start of a reassignment to `target`.

    The target replicas come first, followed by the replicas to remove.
    """
    removing = without(partition.replicas, target)
    replicas = (*target, *removing)
    adding = without(replicas, partition.original_replicas)
    return Assignment(replicas, adding=adding, removing=removing)


def reverted(partition: Partition) -> Reverted:
    """Return the assignment from before the reassignment.

    Raises InvalidReplicaAssignment if all replicas are new.
    """
    replicas = partition.original_replicas
    if not replicas:
        raise InvalidReplicaAssignment(
            "Invalid replica assignment: addingReplicas contains all replicas."
        )
    isr = without(partition.isr, partition.adding)
    return Reverted(Assignment(replicas), isr or replicas[:1], unclean=not isr)


def completed(
    assignment: Assignment, isr: Iterable[NodeId]
) -> tuple[Assignment, tuple[NodeId, ...]] | None:
    """Return the final assignment and ISR if all new replicas are in sync, else None."""
    if not (assignment.adding or assignment.removing):
        return None
    replicas = without(assignment.replicas, assignment.removing)
    remaining = without(isr, assignment.removing)
    if not replicas or not set(replicas) <= set(remaining):
        return None
    return Assignment(replicas), remaining


def without(replicas: Iterable[NodeId], excluded: Collection[NodeId]) -> tuple[NodeId, ...]:
    return tuple(node_id for node_id in replicas if node_id not in excluded)
