"""Starts all moves of a given plan at once, and compares the cluster with the plan afterwards."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import NO_PARTITION, Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.progress import OnProgress, Progress

from ..queries.cluster import knows_fenced_brokers, machines_of, registered_brokers
from ..queries.log_dirs import move_to_directories
from ..queries.partitions import PATTERN_CHARACTERS, Choice, find_partitions
from ..queries.reassignments import alter_reassignments
from ..queries.throttles import Throttles
from .placement import Assignment
from .results import MoveStatus, PlanStatus
from .survey import Survey, survey_partitions

# The partitions for each log directory of each broker.
type Directories = Mapping[int, Mapping[str, Sequence[TopicPartition]]]


def start(
    brokers: Brokers,
    found: Survey,
    plan: Assignment,
    *,
    directories: Directories,
    rate_bytes: int,
    progress: OnProgress | None,
) -> dict[TopicPartition, ClientError | None]:
    """Start the moves of a plan, and return the error of each new move, or None for success.

    The throttle and the log directories are set first, so that they apply from the first byte. The
    throttle also applies to the plan's moves that are in progress. If no partition is moving
    afterwards, it is removed again. Raises ClientError.
    """
    changes = found.changes(plan)
    origins = {key: found.assignment[key] for key in changes if key in found.assignment}
    origins |= {key: move.origin for key, move in found.ongoing.items() if key in plan}
    throttled = {key: (origin, plan[key]) for key, origin in origins.items()} if rate_bytes else {}
    throttles = Throttles(brokers)
    is_moving = bool(found.ongoing)
    if throttled and progress is not None:
        nodes = {node for before, after in throttled.values() for node in (*before, *after)}
        for warning in throttles.own_rates(nodes):
            progress(Progress(warning))

    try:
        if throttled:
            throttles.limit(throttled, rate_bytes)
        _choose_directories(brokers, directories)
        problems = alter_reassignments(brokers, changes) if changes else {}
        is_moving = is_moving or None in problems.values()
    finally:
        if throttled and not is_moving:
            with contextlib.suppress(ClientError):
                throttles.remove({key.topic for key in throttled})
    return problems


def foreseen(
    brokers: Brokers, found: Survey, changes: Assignment
) -> dict[TopicPartition, ClientError]:
    """Return the errors that `start` would get, without changing anything.

    This finds missing partitions, unregistered brokers, and replicas that share a machine.
    """
    planned = {node for replicas in changes.values() for node in replicas}
    unknown = planned - found.racks.keys()
    if unknown:  # A broker that is down may get replicas. Older clusters name it only as a replica.
        unknown -= {broker.broker_id for broker in registered_brokers(brokers)}
        if not knows_fenced_brokers(brokers):
            unknown -= {node for replicas in found.assignment.values() for node in replicas}
    machines = machines_of(brokers, sorted(found.racks.keys() & planned))

    problems: dict[TopicPartition, ClientError] = {}
    for key, replicas in changes.items():
        if key not in found.assignment:
            problems[key] = NO_PARTITION
        elif absent := unknown.intersection(replicas):
            problems[key] = Refused(
                Code.INVALID_REPLICA_ASSIGNMENT, f"broker {min(absent)} is not registered"
            )
        elif problem := _shared_machine(
            replicas,
            found.ongoing[key].origin if key in found.ongoing else found.assignment[key],
            machines,
        ):
            problems[key] = Refused(Code.INVALID_REPLICA_ASSIGNMENT, problem)
    return problems


def _shared_machine(
    replicas: Sequence[int], settled: Sequence[int], machines: Mapping[int, str]
) -> str | None:
    """Return a message about two replicas that are on one machine, or None.

    Like the controller, this allows two that are both `settled`, which means already there.
    """
    for first, second in combinations(replicas, 2):
        if (
            first in machines
            and machines[first] == machines.get(second)
            and not (first in settled and second in settled)
        ):
            return f"brokers {first} and {second} are both on the machine {machines[first]}"
    return None


def _choose_directories(brokers: Brokers, directories: Directories) -> None:
    """Tell each broker the log directories for its present and future replicas."""
    for node_id, moves in directories.items():
        for key, problem in move_to_directories(brokers, node_id, moves).items():
            # A broker that has no such replica yet answers so, and remembers the directory.
            if problem is not None and problem.code != Code.REPLICA_NOT_AVAILABLE:
                raise Refused(problem.code, f"{key} on broker {node_id}: {problem}")


def to_cancel(
    brokers: Brokers, choices: Sequence[Choice], ongoing: Collection[TopicPartition]
) -> set[TopicPartition]:
    """Return the partitions whose moves should be cancelled. Raises NotFound.

    Whole topics and patterns are looked up, and only their moving partitions are returned.
    Partitions that are named one by one are left for the controller to check: a look-up would need
    the right to describe them, and one deleted topic would stop all others.
    """
    named: set[TopicPartition] = set()
    others = []
    for choice in choices:
        if choice.partitions is None or PATTERN_CHARACTERS.intersection(choice.topic):
            others.append(choice)
        else:
            named.update(TopicPartition(choice.topic, number) for number in choice.partitions)
    matched = find_partitions(brokers, others) if others else ()
    return named | {key for key in matched if key in ongoing}


def verify(brokers: Brokers, plan: Assignment) -> PlanStatus:
    """Compare the cluster with a plan, and remove the throttle if no partition is moving.

    Raises ClientError.
    """
    found = survey_partitions(brokers)
    statuses = tuple(status_of(key, replicas, found) for key, replicas in sorted(plan.items()))
    topics = {key.topic for key in plan if key in found.assignment}
    is_throttle_removed = not found.ongoing and Throttles(brokers).remove(topics)
    return PlanStatus(
        partitions=statuses,
        moving=len(found.ongoing.keys() & plan.keys()),
        is_throttle_removed=is_throttle_removed,
    )


def status_of(key: TopicPartition, planned: tuple[int, ...], found: Survey) -> MoveStatus:
    """Compare one partition with its planned replicas."""
    if key not in found.assignment:
        return MoveStatus(*key, planned, "missing", "no such partition")
    if found.assignment[key] == planned:
        return MoveStatus(*key, planned, "moving" if key in found.ongoing else "complete", None)
    instead = " instead of ".join(
        ",".join(map(str, nodes)) for nodes in (found.assignment[key], planned)
    )
    return MoveStatus(
        *key,
        planned,
        "elsewhere",
        f"moving to {instead}" if key in found.ongoing else f"on {instead}, and not moving",
    )
