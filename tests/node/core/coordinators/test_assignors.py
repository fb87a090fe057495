"""The server-side assignors: complete, one owner per partition, balanced and sticky."""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.ids import TopicId
from raftlog.node.core.coordinators.groups.consumer.assignors import (
    ASSIGNORS,
    AssignedMember,
    Place,
    assign_range,
    assign_uniform,
)
from raftlog.node.core.coordinators.groups.consumer.group import places_of
from raftlog.node.core.coordinators.groups.consumer.records import Partitions
from raftlog.node.core.coordinators.steps import completed

TOPICS = [uuid.UUID(int=number) for number in range(1, 6)]
T, U = TOPICS[:2]

counts_of_topics = st.fixed_dictionaries({topic: st.integers(0, 7) for topic in TOPICS})
subsets = st.frozensets(st.sampled_from(TOPICS))
partitions = st.dictionaries(st.sampled_from(TOPICS), st.frozensets(st.integers(0, 9), min_size=1))
names = st.sampled_from("abcdefgh")
anybody = st.builds(AssignedMember, st.none() | names, subsets, partitions)
mixed = st.dictionaries(names, anybody, min_size=1)


@st.composite
def alike(draw: st.DrawFn) -> dict[str, AssignedMember]:
    topics = draw(subsets)
    members = draw(
        st.dictionaries(
            names, st.builds(AssignedMember, st.none(), st.just(topics), partitions), min_size=1
        )
    )
    return members


def member(
    *topics: TopicId, current: Partitions | None = None, instance_id: str | None = None
) -> AssignedMember:
    return AssignedMember(instance_id, frozenset(topics), current or {})


def again(
    members: Mapping[str, AssignedMember], shares: Mapping[str, Partitions]
) -> dict[str, AssignedMember]:
    """Return the members with their assignment as the current one."""
    return {name: one._replace(current=shares[name]) for name, one in members.items()}


def owners(assignment: Mapping[str, Partitions]) -> dict[Place, str]:
    """Return the owner of each partition. No partition may have two."""
    found: dict[Place, str] = {}
    for name, share in assignment.items():
        for place in places_of(share):
            assert place not in found, f"{place} belongs to {found[place]} and {name}"
            found[place] = name
    return found


def sizes(assignment: Mapping[str, Partitions]) -> dict[str, int]:
    return {name: sum(map(len, share.values())) for name, share in assignment.items()}


@given(st.sampled_from(sorted(ASSIGNORS)), mixed, counts_of_topics)
def test_every_partition_goes_to_one_subscriber(
    name: str, members: dict[str, AssignedMember], counts: dict[TopicId, int]
) -> None:
    assignment = completed(ASSIGNORS[name](members, counts))
    assert assignment.keys() == members.keys()
    assert all(numbers for share in assignment.values() for numbers in share.values()), (
        "a topic without partitions must not be listed"
    )
    found = owners(assignment)
    wanted = {
        (topic, number)
        for one in members.values()
        for topic in one.topics
        for number in range(counts[topic])
    }
    assert found.keys() == wanted
    assert all(topic in members[owner].topics for (topic, _), owner in found.items())
    assert completed(ASSIGNORS[name](again(members, assignment), counts)) == assignment, (
        "a second run must change nothing"
    )


@given(alike(), counts_of_topics)
def test_uniform_is_even_for_equal_subscriptions(
    members: dict[str, AssignedMember], counts: dict[TopicId, int]
) -> None:
    found = sizes(completed(assign_uniform(members, counts))).values()
    assert max(found) - min(found) <= 1


@given(mixed, counts_of_topics)
def test_uniform_cannot_be_balanced_further(
    members: dict[str, AssignedMember], counts: dict[TopicId, int]
) -> None:
    assignment = completed(assign_uniform(members, counts))
    load = sizes(assignment)
    for (topic, _), owner in owners(assignment).items():
        assert all(
            load[owner] - load[name] < 2 for name, one in members.items() if topic in one.topics
        )


@given(alike(), counts_of_topics, st.data())
def test_uniform_moves_as_few_partitions_as_possible(
    members: dict[str, AssignedMember], counts: dict[TopicId, int], data: st.DataObject
) -> None:
    """If a member leaves, only its partitions move.

    If a member joins, only it gets more partitions.
    """
    before = completed(assign_uniform(members, counts))
    name = data.draw(st.sampled_from(sorted(members)))
    left = {other: one for other, one in again(members, before).items() if other != name}
    if not left:
        return
    after = completed(assign_uniform(left, counts))
    had = owners(before)
    has = owners(after)
    assert all(has[place] == owner for place, owner in had.items() if owner != name)
    back = completed(
        assign_uniform(again(left, after) | {name: members[name]._replace(current={})}, counts)
    )
    assert all(back_owner in (has[place], name) for place, back_owner in owners(back).items())


def test_uniform_spreads_each_topic() -> None:
    assignment = completed(assign_uniform({"a": member(T, U), "b": member(T, U)}, {T: 2, U: 2}))
    assert all(len(share) == 2 for share in assignment.values()), (
        "each member must have one partition of each topic"
    )


def test_uniform_resolves_partitions_with_two_owners() -> None:
    claimed = {T: frozenset({0, 1, 2, 3})}
    assignment = completed(
        assign_uniform({"a": member(T, current=claimed), "b": member(T, current=claimed)}, {T: 4})
    )
    assert sizes(assignment) == {"a": 2, "b": 2}
    assert assignment["a"] == {T: frozenset({0, 1})}


def test_range_is_contiguous_and_the_same_for_all_topics() -> None:
    members = {"c": member(T, U), "a": member(T, U), "b": member(T, U, instance_id="1")}
    assignment = completed(assign_range(members, {T: 5, U: 5}))
    assert assignment["b"] == {T: frozenset({0, 1}), U: frozenset({0, 1})}, (
        "members with instance ids must come first"
    )
    assert assignment["a"] == {T: frozenset({2, 3}), U: frozenset({2, 3})}
    assert assignment["c"] == {T: frozenset({4}), U: frozenset({4})}


def test_range_gives_nothing_to_surplus_members() -> None:
    assert completed(
        assign_range({"a": member(T), "b": member(T), "c": member(U)}, {T: 1, U: 1})
    ) == {
        "a": {T: frozenset({0})},
        "b": {},
        "c": {U: frozenset({0})},
    }
