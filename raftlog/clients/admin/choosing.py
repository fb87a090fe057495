"""Checks the nodes, plans and throttles that a caller of `Admin` names.

Each check raises InvalidArgument.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.text.numbers import parse_size
from raftlog.clients.connection.errors import InvalidArgument, as_invalid_argument

from .arguments import one_name, partition_of, whole_number

# The brokers of each partition.
type Plan = Mapping[TopicPartition, Sequence[int]] | Mapping[tuple[str, int], Sequence[int]]

RATE_MAX: Final = 2**63 - 1


def node_id_of(value: object) -> int:
    """Return the value if it can be the id of a node."""
    return whole_number(value, "the id of a node", minimum=0)


def broker_ids(values: Iterable[int]) -> tuple[int, ...]:
    """Return the ids in their order."""
    if isinstance(values, str | bytes | bytearray | Mapping) or not isinstance(values, Iterable):
        raise InvalidArgument(f"the brokers must be a list of ids, such as [1, 2], not {values!r}")
    return tuple(map(node_id_of, values))


def assignment_from(plan: Plan) -> dict[TopicPartition, tuple[int, ...]]:
    """Return a plan with partitions as keys and tuples as values."""
    if not isinstance(plan, Mapping):
        raise InvalidArgument(
            f"a plan must map partitions to brokers, such as {{('orders', 0): [1, 2]}}, "
            f"not {plan!r}"
        )
    assignment = {partition_of(key): broker_ids(replicas) for key, replicas in plan.items()}
    for key, replicas in assignment.items():
        if not replicas or len(set(replicas)) != len(replicas):
            raise InvalidArgument(
                f"the replicas of {key} must be different brokers, not {list(replicas)}"
            )
    return assignment


def directories_from(
    log_dirs: Mapping[int, Mapping[str, Sequence[tuple[str, int]]]] | None,
) -> dict[int, dict[str, list[TopicPartition]]]:
    """Return the partitions for each log directory of each broker."""
    try:
        return {
            node_id_of(broker): {
                one_name(path, "directory"): [*map(partition_of, keys)]
                for path, keys in paths.items()
            }
            for broker, paths in (log_dirs or {}).items()
        }
    except AttributeError, TypeError:
        raise InvalidArgument(
            f"log_dirs must be like {{2: {{'/disk/a': [('orders', 0)]}}}}, not {log_dirs!r}"
        ) from None


def rate_of(throttle: int | str | None) -> int:
    """Return a throttle in bytes per second. 0 means no limit."""
    with as_invalid_argument("throttle"):
        rate = throttle
        if isinstance(throttle, str):
            rate = parse_size(throttle.strip().removesuffix("/s"))
    return 0 if rate is None else min(whole_number(rate, "throttle", minimum=0), RATE_MAX)
