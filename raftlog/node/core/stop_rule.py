"""The one rule for what the stop of some nodes costs: the quorum, leaders, or a minimum ISR.

`raftlog cluster can-stop`, the console and chaos runs gather the facts by requests. A node that is
asked to stop has them in its metadata. The rule counts only on nodes that are known to work.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final, Literal, NamedTuple

from raftlog.base.ids import NO_NODE, NodeId, TopicPartition

PARTITIONS_NAMED_MAX: Final = 5

type CostKind = Literal["quorum", "leader", "min-isr", "coordinator", "unknown"]

_EFFECTS: Final[dict[CostKind, str]] = {
    "leader": "would have no leader",
    "min-isr": "would be below min.insync.replicas, and refuse writes",
    "coordinator": "would keep groups or transactions waiting for a broker that still loads them",
}


@dataclass(frozen=True, slots=True)
class StopCost:
    """One reason not to stop a node.

    `kind` is `quorum`, `leader`, `min-isr` or `coordinator`, or `unknown` if the cluster can't
    tell. `partitions` are those that would suffer.

    If `is_lasting`, waiting does not help, because there are too few voters or replicas even when
    all nodes are healthy.
    """

    kind: CostKind
    text: str
    is_lasting: bool = False
    partitions: tuple[TopicPartition, ...] = ()


class PartitionFacts(NamedTuple):
    """What the rule needs to know of a partition. `replicas` include those that a move adds."""

    name: TopicPartition
    leader: NodeId
    replicas: Collection[NodeId]
    isr: Collection[NodeId]
    min_insync_replicas: int
    is_moving: bool = False
    # The brokers that could not yet coordinate the groups or transactions in this partition.
    loading: Collection[NodeId] = ()


class StopCosts:
    """Adds up the costs of stopping some nodes together. A node adds its partitions in slices."""

    def __init__(self, stopping: Iterable[NodeId]) -> None:
        self._stopping = frozenset(stopping)
        self._of_quorum: list[StopCost] = []
        self._partitions: dict[tuple[CostKind, bool], list[TopicPartition]] = {}
        self._awaited: dict[tuple[CostKind, bool], set[NodeId]] = {}

    def add_quorum(self, voters: Collection[NodeId], *, working: Collection[NodeId]) -> None:
        """Count the quorum. `working` are the voters that are in contact and have caught up."""
        staying = set(voters) - self._stopping
        left = staying.intersection(working)
        majority = len(voters) // 2 + 1
        if self._stopping.isdisjoint(voters) or len(left) >= majority:
            return
        is_lasting = len(staying) < majority
        text = f"the quorum would end: it needs {majority} of its {len(voters)} voters"
        if len(voters) == 1:
            text = "the quorum would end: it has no other voter"
        elif not is_lasting:
            text += f", and {_nodes_are(staying - left)} down or behind"
        self._of_quorum.append(StopCost("quorum", text, is_lasting))

    def add_partition(self, partition: PartitionFacts, *, working: Collection[NodeId]) -> None:
        """Count a partition. `working` are the brokers that run: an ISR may still list others."""
        if partition.leader == NO_NODE or self._stopping.isdisjoint(partition.isr):
            return
        staying = set(partition.replicas) - self._stopping
        left = {node for node in staying if node in partition.isr and node in working}
        minimum = min(partition.min_insync_replicas, len(partition.replicas))

        kind: CostKind
        if len(left) < minimum:
            kind = "min-isr" if left else "leader"
            awaited = staying - left
        elif partition.leader in self._stopping and not left.isdisjoint(partition.loading):
            kind = "coordinator"
            awaited = left.intersection(partition.loading)
        else:
            return
        needed = 1 if kind == "leader" else minimum
        key = kind, len(staying) < needed and not partition.is_moving
        self._partitions.setdefault(key, []).append(partition.name)
        self._awaited.setdefault(key, set()).update(awaited)

    def total(self) -> tuple[StopCost, ...]:
        """Return the costs, the worst first. Without any, the nodes can stop."""
        of_partitions = (
            self._cost_of(kind, is_lasting=is_lasting)
            for kind in _EFFECTS
            for is_lasting in (True, False)
            if (kind, is_lasting) in self._partitions
        )
        return (*self._of_quorum, *of_partitions)

    def _cost_of(self, kind: CostKind, *, is_lasting: bool) -> StopCost:
        partitions = self._partitions[kind, is_lasting]
        # The users' topics come first, and not the many partitions of internal ones.
        named = nsmallest(PARTITIONS_NAMED_MAX, partitions, lambda at: (at.topic[0] == "_", at))
        names = " ".join(f"{topic}:{index}" for topic, index in named)
        if len(partitions) > PARTITIONS_NAMED_MAX:
            names += f" and {len(partitions) - PARTITIONS_NAMED_MAX:,} more partitions"
        text = f"{names} {_EFFECTS[kind]}"
        awaited = self._awaited[kind, is_lasting]
        if is_lasting:
            text += ": there are too few replicas on other nodes"
        elif awaited:
            state = "loading" if kind == "coordinator" else "down or not in sync"
            text += f": {_nodes_are(awaited)} {state}"
        return StopCost(kind, text, is_lasting, tuple(partitions))


def _nodes_are(node_ids: Collection[NodeId]) -> str:
    numbers = ",".join(map(str, sorted(node_ids)))
    return f"node {numbers} is" if len(node_ids) == 1 else f"nodes {numbers} are"
