"""Moves and plans as `Admin` returns them."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ..queries.reassignments import Ongoing
from ..queries.throttles import Throttles
from .placement import Assignment
from .survey import Survey


@dataclass(frozen=True, slots=True)
class Move:
    """A change of the replicas of a partition.

    `replicas` are its brokers without this move. The first one is the preferred leader.
    """

    topic: str
    partition: int
    replicas: tuple[int, ...]
    replicas_after: tuple[int, ...]
    adding: tuple[int, ...]
    removing: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class BrokerLoad:
    """A broker's number of leaders, and the number and size of its replicas.

    The fields that end with `_after` have the values after the plan is carried out.
    """

    broker: int
    rack: str | None
    leads: int
    replicas: int
    size_bytes: int
    leads_after: int
    replicas_after: int
    size_bytes_after: int


@dataclass(frozen=True, slots=True)
class MovePlan:
    """The moves that rebalance a cluster or empty a broker.

    `ongoing` is the number of other moves that were already in progress.

    The moves copy `copy_bytes`. With the throttle, that takes at least `duration_s`, which is None
    without a throttle. `warnings` name cordoned brokers, and throttles of the operator that apply
    instead of the given one.
    """

    moves: tuple[Move, ...]
    ongoing: int
    brokers: tuple[BrokerLoad, ...]
    copy_bytes: int
    duration_s: int | None
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class MoveStatus:
    """How a partition compares with its planned `replicas`.

    `problem` explains the states `elsewhere` and `missing`.
    """

    topic: str
    partition: int
    replicas: tuple[int, ...]
    state: Literal["complete", "moving", "elsewhere", "missing"]
    problem: str | None


@dataclass(frozen=True, slots=True)
class PlanStatus:
    """How the cluster compares with a plan.

    `moving` is the number of its partitions that are being moved.
    """

    partitions: tuple[MoveStatus, ...]
    moving: int
    is_throttle_removed: bool


def ongoing_move(key: TopicPartition, move: Ongoing) -> Move:
    return Move(
        key.topic,
        key.partition,
        move.origin,
        move.target,
        adding=move.adding,
        removing=move.removing,
    )


def planned_move(key: TopicPartition, before: tuple[int, ...], after: tuple[int, ...]) -> Move:
    adding = tuple(node for node in after if node not in before)
    removing = tuple(node for node in before if node not in after)
    return Move(key.topic, key.partition, before, after, adding=adding, removing=removing)


def describe_plan(
    brokers: Brokers,
    found: Survey,
    plan: Assignment,
    *,
    rate_bytes: int,
    warnings: Iterable[str] = (),
) -> MovePlan:
    """Return what a plan for all partitions changes."""
    moves = {
        key: planned_move(key, found.assignment[key], replicas)
        for key, replicas in sorted(found.changes(plan).items())
    }
    received = _bytes_by_broker({key: move.adding for key, move in moves.items()}, found.sizes)
    own_rates = []
    if moves and rate_bytes:
        with contextlib.suppress(ClientError):  # Not every user may read a broker's configs.
            own_rates = Throttles(brokers).own_rates(
                {node for move in moves.values() for node in (*move.replicas, *move.adding)}
            )

    # The broker that receives most decides the duration. The division rounds up.
    duration_s = -(-max(received.values(), default=0) // rate_bytes) if rate_bytes else None
    # These are in the order of the fields of BrokerLoad.
    counts = (
        *_loads(found.assignment, found.leaders.values(), found.sizes),
        *_loads(plan, (replicas[0] for replicas in plan.values() if replicas), found.sizes),
    )
    nodes = sorted(found.racks.keys() | found.down)
    return MovePlan(
        moves=tuple(moves.values()),
        ongoing=len(found.ongoing),
        brokers=tuple(
            BrokerLoad(node, found.racks.get(node), *(count[node] for count in counts))
            for node in nodes
        ),
        copy_bytes=received.total(),
        duration_s=duration_s,
        warnings=(*own_rates, *warnings),
    )


def _loads(
    assignment: Assignment, leaders: Iterable[int], sizes: Mapping[TopicPartition, int]
) -> tuple[Counter[int], ...]:
    """Return the leaders, replicas and bytes by broker."""
    return (
        Counter(leaders),
        Counter(node for replicas in assignment.values() for node in replicas),
        _bytes_by_broker(assignment, sizes),
    )


def _bytes_by_broker(assignment: Assignment, sizes: Mapping[TopicPartition, int]) -> Counter[int]:
    total: Counter[int] = Counter()
    for key, replicas in assignment.items():
        total.update(dict.fromkeys(replicas, sizes.get(key, 0)))
    return total
