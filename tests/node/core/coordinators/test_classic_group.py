"""The state of a classic group: transitions, protocols, subscriptions, and its record."""

from __future__ import annotations

import msgspec
import pytest

from raftlog.base.protocol.consumer_protocol import read_subscription
from raftlog.node.core.coordinators.groups.classic.group import (
    NEXT,
    ClassicGroup,
    ClassicState,
    Member,
    MemberProtocol,
)
from raftlog.node.core.coordinators.groups.classic.records import GroupKey
from raftlog.node.core.coordinators.shard import Instant

NOW = Instant(0, 1000, lambda _: 1000)
KEY = GroupKey("g")
SUBSCRIPTION = b"\0\x01\0\0\0\x02\0\x01t\0\x02uv\xff\xff\xff\xff\0\0\0\0"


def member(
    member_id: str, *protocols: str, instance: str | None = None, metadata: bytes = SUBSCRIPTION
) -> Member:
    return Member(
        member_id,
        instance,
        "c",
        "/h",
        60_000,
        10_000,
        tuple(MemberProtocol(name, metadata) for name in protocols),
    )


def group_of(*members: Member) -> ClassicGroup:
    group = ClassicGroup("g")
    for one in members:
        group.add(one, "consumer")
    return group


def test_only_the_listed_transitions_are_allowed():
    for source in ClassicState:
        for target in ClassicState:
            group = ClassicGroup("g", state=source)
            if target in NEXT[source]:
                group.transition(target, NOW)
                assert (group.state, group.state_timestamp_ms) == (target, 1000)
            else:
                with pytest.raises(AssertionError):
                    group.transition(target, NOW)


def test_every_member_votes_for_its_first_supported_protocol():
    group = group_of(
        member("a", "x", "range", "sticky"),
        member("b", "sticky", "range"),
        member("c", "sticky", "y", "range"),
    )
    assert group.select_protocol() == "sticky"
    group.remove("b")
    group.remove("c")
    assert group.select_protocol() == "x"


def test_a_new_member_must_support_the_groups_type_and_a_common_protocol():
    group = group_of(member("a", "range"))
    group.transition(ClassicState.PREPARING_REBALANCE, NOW)
    assert group.supports("consumer", ["range", "z"])
    assert not group.supports("consumer", ["z"])
    assert not group.supports("connect", ["range"])
    assert not ClassicGroup("g").supports("", ["range"])
    assert not ClassicGroup("g").supports("consumer", [])


def test_another_member_leads_when_the_leader_leaves():
    group = group_of(member("a", "range"), member("b", "range", instance="i"))
    assert group.leader == "a"
    group.remove("a")
    assert group.leader == "b"
    group.remove("b")
    assert group.leader is None
    assert group.static_members == {}


def test_a_group_is_restored_from_its_record():
    group = group_of(member("a", "range", "x"), member("b", "range", instance="i"))
    group.generation = 7
    group.protocol = "range"
    value = group.to_value({"a": b"1"})
    loaded = ClassicGroup("g")
    loaded.apply(KEY, value)
    assert loaded.state is ClassicState.STABLE
    assert loaded.to_value({name: one.assignment for name, one in loaded.members.items()}) == value
    assert loaded.subscribed_topics == {"t", "uv"}
    assert loaded.static_members == {"i": "b"}
    loaded.apply(KEY, ClassicGroup("g").to_value({}))
    assert (loaded.state, loaded.members) == (ClassicState.EMPTY, {})


def test_members_keep_fields_that_their_record_lacks():
    group = group_of(member("a", "range", "x"), member("b", "range", "x", instance="i"))
    group.generation = 7
    group.protocol = "range"
    value = group.to_value({})
    renamed = msgspec.structs.replace(value.members[1], member_id="b2", assignment=b"2")
    for one in group.members.values():
        one.session_deadline_ms = 99
    group.apply(KEY, msgspec.structs.replace(value, members=(value.members[0], renamed)))
    assert group.static_members == {"i": "b2"}
    assert [
        (one.member_id, one.session_deadline_ms, len(one.protocols))
        for one in group.members.values()
    ] == [("a", 99, 2), ("b2", 99, 2)]


def test_topics_are_known_if_a_subscription_lacks_the_fields_of_its_version():
    """As platformatic/kafka writes it: version 1 without the partitions that the member owns.

    Later versions may have other fields.
    """
    for version, rest in ((0, b""), (1, b""), (3, b"?"), (9, b"later")):
        metadata = bytes([0, version]) + b"\0\0\0\x01\0\x04used" + b"\xff\xff\xff\xff" + rest
        group = group_of(member("a", "range", metadata=metadata), member("b", "range"))
        group.protocol = "range"
        assert group.compute_subscribed_topics() == {"used", "t", "uv"}


def test_subscriptions():
    assert read_subscription(SUBSCRIPTION).topics == ("t", "uv")
    for damaged in (
        SUBSCRIPTION[:9],
        b"\0\x01\x7f\xff\xff\xff\0\x01t",
        b"\0\0\0\0\0\x01\0\x01\xff",
    ):
        with pytest.raises(ValueError, match=r"."):
            read_subscription(damaged)
    group = group_of(member("a", "range", metadata=b"?"))
    group.protocol = "range"
    assert group.compute_subscribed_topics() is None
    assert group.is_subscribed("anything"), (
        "with unknown subscriptions every topic counts as subscribed"
    )
