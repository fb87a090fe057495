"""The work of an assignment grows linearly with the number of topics."""

from __future__ import annotations

import sys
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from raftlog.node.core.coordinators.groups.consumer.assignors import (
    ASSIGNORS,
    AssignedMember,
    Assignor,
    PartitionCounts,
)
from raftlog.node.core.coordinators.groups.consumer.records import Partitions
from raftlog.node.core.coordinators.groups.share.assignor import assign_simple
from raftlog.node.core.coordinators.steps import Steps, completed


def lines_of(work: Callable[[], object]) -> int:
    """Count the lines that `work` runs. Unlike a count of calls, this sees every loop."""
    lines = 0

    def count(*_: object) -> Any:
        nonlocal lines
        lines += 1
        return count

    former = sys.gettrace()
    sys.settrace(count)
    try:
        work()
    finally:
        sys.settrace(former)
    return lines


def assign_shared(
    members: Mapping[str, AssignedMember], counts: PartitionCounts
) -> Steps[dict[str, Partitions]]:
    return assign_simple(
        {name: member.topics for name, member in members.items()},
        {name: member.current for name, member in members.items()},
        {topic_id: frozenset(range(count)) for topic_id, count in counts.items()},
    )


def costs(assign: Assignor, topic_count: int, *, is_equal: bool) -> dict[str, int]:
    """Return the work of a first assignment, of a join and of a leave."""
    topics = [uuid.UUID(int=number) for number in range(topic_count)]
    counts = dict.fromkeys(topics, 5)
    everything = AssignedMember(None, frozenset(topics), {})
    first = dict.fromkeys("abcd", everything)
    if not is_equal:
        first["a"] = everything._replace(topics=frozenset(topics[1:]))
    shares = completed(assign(first, counts))
    settled = {name: member._replace(current=shares[name]) for name, member in first.items()}
    return {
        "first": lines_of(lambda: completed(assign(first, counts))),
        "join": lines_of(lambda: completed(assign(settled | {"e": everything}, counts))),
        "leave": lines_of(
            lambda: completed(assign({name: settled[name] for name in "abc"}, counts))
        ),
    }


@pytest.mark.parametrize("is_equal", [True, False], ids=["equal", "unequal"])
@pytest.mark.parametrize("name", [*ASSIGNORS, "share"])
def test_ten_times_the_topics_cost_at_most_twelve_times_the_work(name: str, is_equal: bool) -> None:
    assign = assign_shared if name == "share" else ASSIGNORS[name]
    small = costs(assign, 30, is_equal=is_equal)
    large = costs(assign, 300, is_equal=is_equal)
    for event, lines in small.items():
        assert large[event] <= 12 * lines, event
