"""The decisions of share groups.

The tests cover the assignor, members, the states of their partitions, offsets that administrators
set, and the state after a reload.
"""

from __future__ import annotations

import random
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    FencedMemberEpoch,
    GroupIdNotFound,
    GroupMaxSizeReached,
    InvalidRequest,
    NonEmptyGroup,
    UnknownMemberId,
)
from raftlog.base.ids import TopicId
from raftlog.base.slices import at_once
from raftlog.node.core.coordinators.groups.codec import decode, encode
from raftlog.node.core.coordinators.groups.consumer.heartbeat import consumer_heartbeat
from raftlog.node.core.coordinators.groups.consumer.records import Partitions
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatRequest
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.share.assignor import assign_simple
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.share.heartbeat import (
    ShareHeartbeat,
    ShareHeartbeatReply,
    check_share_heartbeat,
    share_heartbeat,
)
from raftlog.node.core.coordinators.groups.share.states import (
    InitializeStates,
    begin_deletion,
    end_deletion,
    set_offsets,
    store_initialized,
)
from raftlog.node.core.coordinators.groups.views import list_groups
from raftlog.node.core.coordinators.shard import LATER, Instant, Outcome, TurnContext
from raftlog.node.core.coordinators.steps import completed

TOPICS = [uuid.UUID(int=number) for number in range(1, 5)]
SETTINGS = Settings(
    node_id=1,
    controller_quorum_voters=("1@127.0.0.1:1",),
    process_roles=("broker",),
    group_share_max_size=3,
)

names = st.sampled_from([f"m{number}" for number in range(12)])
subsets = st.frozensets(st.sampled_from(TOPICS))
partitions = st.dictionaries(st.sampled_from(TOPICS), st.frozensets(st.integers(0, 9), min_size=1))


# -- the assignor


def counted(assignment: Mapping[str, Partitions]) -> Counter[tuple[TopicId, int]]:
    """Return how many members each partition has."""
    return Counter(
        (topic_id, number)
        for share in assignment.values()
        for topic_id, numbers in share.items()
        for number in numbers
    )


@given(st.dictionaries(names, subsets, min_size=1), st.dictionaries(names, partitions), partitions)
def test_every_partition_has_a_member_that_subscribes_to_it(
    subscriptions: dict[str, frozenset[TopicId]],
    current: dict[str, Partitions],
    assignable: Partitions,
) -> None:
    assignment = completed(assign_simple(subscriptions, current, assignable))
    assert assignment.keys() == subscriptions.keys()
    wanted = {
        (topic_id, number)
        for topics in subscriptions.values()
        for topic_id in topics & assignable.keys()
        for number in assignable[topic_id]
    }
    assert counted(assignment).keys() == wanted
    for member_id, share in assignment.items():
        assert share.keys() <= subscriptions[member_id]
        assert bool(share) == bool(subscriptions[member_id] & assignable.keys()), (
            "a member has nothing to read"
        )


@given(st.sets(names, min_size=1), st.dictionaries(names, partitions), st.integers(1, 12))
def test_members_with_one_subscription_are_balanced(
    members: set[str], current: dict[str, Partitions], count: int
) -> None:
    subscriptions = dict.fromkeys(members, frozenset(TOPICS[:1]))
    assignment = completed(
        assign_simple(subscriptions, current, {TOPICS[0]: frozenset(range(count))})
    )
    sizes = [sum(map(len, share.values())) for share in assignment.values()]
    assert max(counted(assignment).values()) <= -(-len(members) // count)
    assert max(sizes) <= -(-max(count, len(members) + count) // len(members))
    assert (
        completed(assign_simple(subscriptions, assignment, {TOPICS[0]: frozenset(range(count))}))
        == assignment
    ), "a second run must change nothing"


def test_members_keep_what_they_have() -> None:
    topics = frozenset(TOPICS[:1])
    first = completed(
        assign_simple(dict.fromkeys("ab", topics), {}, {TOPICS[0]: frozenset(range(6))})
    )
    assert sorted(len(share[TOPICS[0]]) for share in first.values()) == [3, 3]
    second = completed(
        assign_simple(dict.fromkeys("abc", topics), first, {TOPICS[0]: frozenset(range(6))})
    )
    assert all(second[name][TOPICS[0]] < first[name][TOPICS[0]] for name in "ab")


# -- groups


class World:
    """A shard, its log, and the states that its groups have asked for."""

    def __init__(self) -> None:
        self.topics: dict[str, Any] = {}
        self.shard = GroupShard()
        self.log: list[tuple[bytes, bytes | None]] = []
        self.now_ms = 1000
        # State epoch and start offset.
        self.initialized: dict[tuple[TopicId, int], tuple[int, int]] = {}
        self.refuses: Callable[[tuple[TopicId, int]], bool] = lambda _: False
        self.has_begun = True

    def create(self, name: str, number: int, count: int) -> None:
        self.topics[name] = SimpleNamespace(
            name=name, topic_id=uuid.UUID(int=number), partitions=dict.fromkeys(range(count))
        )
        self.changed(name)

    def changed(self, name: str, *, deleted: bool = False) -> None:
        gone = {self.topics.pop(name).topic_id: name} if deleted else {}
        delta: Any = SimpleNamespace(
            deleted_topics=gone, changed_topics={name} - gone.keys() if not deleted else set()
        )
        for group_id in list(self.shard.metadata_changed(delta, self.context)):
            self.expire(group_id)

    @property
    def context(self) -> TurnContext:
        names = {topic.topic_id: name for name, topic in self.topics.items()}
        image: Any = SimpleNamespace(topics=self.topics, topic_names=names, configs={}, offset=1)
        return TurnContext(
            Instant(self.now_ms, self.now_ms, lambda _: self.now_ms), image, SETTINGS, lambda: "id"
        )

    def take(self, outcome: Outcome[Any]) -> Any:
        for record in outcome.records:
            stored = encode(record)
            read = decode(*stored)
            assert read == record
            self.shard.replay(read, len(self.log))
            self.log.append(stored)
        reply = outcome.reply
        if outcome.steps is not None:
            at_once(outcome.steps)
        if outcome.then is not None:
            later = self.take(outcome.then(self.shard, self.context))
            reply = later if reply is LATER else reply
        for work in outcome.work:
            assert isinstance(work, InitializeStates)
            self.initialize(work)
        return reply

    def initialize(self, work: InitializeStates) -> None:
        done = [place for place in work.start_offsets if not self.refuses(place)]
        self.initialized.update(
            {place: (work.state_epoch, work.start_offsets[place]) for place in done}
        )
        self.take(store_initialized(self.shard, work, done, self.context))

    def expire(self, group_id: str) -> None:
        while (
            self.shard.next_deadline_ms(group_id) is not None
            and (self.shard.next_deadline_ms(group_id) or 0) <= self.now_ms
        ):
            before = len(self.log)
            self.take(self.shard.expire(group_id, self.context))
            if len(self.log) == before:
                return

    def beat(self, member_id: str, epoch: int, *topics: str) -> ShareHeartbeatReply:
        request = ShareHeartbeat(
            member_id, epoch, topics=tuple(sorted(topics)) or None, client_id="c", client_host="/h"
        )
        check_share_heartbeat("g", request)
        reply: ShareHeartbeatReply = self.take(
            share_heartbeat(self.shard, "g", request, self.context)
        )
        return reply

    def reload(self) -> None:
        self.shard = GroupShard()
        for offset, (key, value) in enumerate(self.log):
            record = decode(key, value)
            assert record is not None
            self.shard.replay(record, offset)
        list(self.shard.loaded(self.context))

    @property
    def group(self) -> ShareGroup:
        return self.shard.require_type("g", ShareGroup)


@pytest.fixture
def world() -> World:
    created = World()
    created.create("t", 1, 2)
    return created


T = uuid.UUID(int=1)


def test_a_member_gets_its_partitions_once_their_states_are_initialized(world: World) -> None:
    joined = world.beat("a", 0, "t")
    assert (joined.member_epoch, joined.assignment) == (1, {})
    assert joined.heartbeat_interval_ms < SETTINGS.group_share_heartbeat_interval_ms, (
        "it has to ask again soon"
    )
    assert world.initialized == {(T, 0): (1, -1), (T, 1): (1, -1)}
    second = world.beat("a", 1)
    assert (second.member_epoch, second.assignment) == (2, {T: {0, 1}})
    assert second.heartbeat_interval_ms == SETTINGS.group_share_heartbeat_interval_ms
    assert world.beat("a", 2).assignment is None
    assert world.beat("a", 1).member_epoch == 2, "the last reply may have been lost"
    assert [
        group["group_state"]
        for group in list_groups(world.shard, states=frozenset(), types=frozenset({"share"}))
        if group
    ] == ["Stable"]


def test_partitions_are_shared(world: World) -> None:
    for member_id in "abc":
        world.beat(member_id, 0, "t")
    found = [
        world.beat(member_id, world.group.members[member_id].current.epoch, "t").assignment or {}
        for member_id in "abc"
    ]
    assert sorted(Counter(number for share in found for number in share[T]).values()) == [2, 2]
    with pytest.raises(GroupMaxSizeReached):
        world.beat("d", 0, "t")


def test_new_partitions_of_a_known_topic_are_read_from_the_start(world: World) -> None:
    world.beat("a", 0, "t")
    world.beat("a", 1)
    world.create("t", 1, 3)
    world.beat("a", 2)
    assert world.initialized[T, 2][1] == 0
    assert world.beat("a", 2).assignment == {T: {0, 1, 2}}


def test_a_topic_that_was_replaced_without_a_coordinator_is_read_from_the_start(
    world: World,
) -> None:
    world.beat("a", 0, "t")
    world.beat("a", 1)
    world.topics["t"].topic_id = uuid.UUID(int=3)
    world.reload()
    world.beat("a", 2)
    assert world.initialized[uuid.UUID(int=3), 0][1] == 0


def test_a_state_that_could_not_be_initialized_is_tried_again(world: World) -> None:
    world.refuses = lambda place: place[1] == 1
    world.beat("a", 0, "t")
    assert world.beat("a", 1).assignment is None
    world.refuses = lambda _: False
    world.beat("a", 1)
    assert set(world.initialized.values()) == {(1, -1)}, "the topic is still new"
    assert world.beat("a", 1).assignment == {T: {0, 1}}


def test_late_members_are_removed_and_the_rest_goes_to_others(world: World) -> None:
    world.beat("a", 0, "t")
    world.beat("b", 0, "t")
    world.now_ms += 30_000
    epoch = world.beat("a", world.group.members["a"].current.epoch).member_epoch
    world.now_ms += 30_000
    world.expire("g")
    assert world.group.members.keys() == {"a"}
    assert world.beat("a", epoch).assignment == {T: {0, 1}}
    world.beat("a", -1)
    world.expire("g")
    assert world.group.state.value == "Empty"
    assert world.shard.next_deadline_ms("g") is not None, (
        "the retention of offsets is still checked"
    )


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        pytest.param(ShareHeartbeat("", 0, topics=("t",)), InvalidRequest, id="empty-member-id"),
        pytest.param(ShareHeartbeat("a", 0), InvalidRequest, id="no-topics"),
        pytest.param(ShareHeartbeat("a", 0, topics=()), InvalidRequest, id="empty-topics"),
        pytest.param(
            ShareHeartbeat("a", 0, rack_id=" ", topics=("t",)), InvalidRequest, id="blank-rack"
        ),
        pytest.param(ShareHeartbeat("a", -2), InvalidRequest, id="invalid-epoch"),
        pytest.param(ShareHeartbeat("x", 1), UnknownMemberId, id="unknown-member"),
        pytest.param(ShareHeartbeat("x", -1), UnknownMemberId, id="unknown-member-leaves"),
        pytest.param(ShareHeartbeat("a", 9), FencedMemberEpoch, id="wrong-epoch"),
    ],
)
def test_bad_heartbeats_change_nothing(
    world: World, request_: ShareHeartbeat, error: type[ApiError]
) -> None:
    for epoch in (0, 1, 2):
        world.beat("a", epoch, "t")
    count = len(world.log)

    def beat() -> None:
        check_share_heartbeat("g", request_)
        world.take(share_heartbeat(world.shard, "g", request_, world.context))

    with pytest.raises(error):
        beat()
    assert len(world.log) == count


def test_a_group_id_belongs_to_one_type(world: World) -> None:
    with pytest.raises(GroupIdNotFound):
        world.beat("a", 1)
    world.beat("a", 0, "t")
    request = HeartbeatRequest(
        member_id="c", member_epoch=0, rebalance_timeout_ms=1000, topics=("t",), owned={}
    )
    with pytest.raises(GroupIdNotFound):
        consumer_heartbeat(world.shard, "g", request, world.context)
    with pytest.raises(GroupIdNotFound):
        world.shard.delete_offsets("g", [("t", 0)])
    with pytest.raises(GroupIdNotFound):
        world.shard.fetch("g", world.context.image, member_id=None, epoch=-1)
    world.take(consumer_heartbeat(world.shard, "c", request, world.context))
    with pytest.raises(GroupIdNotFound):
        share_heartbeat(world.shard, "c", ShareHeartbeat("a", 0, topics=("t",)), world.context)


def test_an_empty_group_can_be_set_to_other_offsets(world: World) -> None:
    def set_to(offset: int) -> None:
        world.initialize(world.take(set_offsets(world.shard, "g", {(T, 0): offset}, world.context)))

    set_to(7)
    assert world.initialized == {(T, 0): (1, 7)}
    joined = world.beat("a", 0, "t")
    assert joined.assignment == {T: {0}}
    assert world.initialized[T, 1][1] == 0
    with pytest.raises(NonEmptyGroup):
        set_to(9)
    world.beat("a", -1)
    former = world.initialized[T, 0]
    set_to(9)
    assert world.initialized[T, 0][1] == 9
    assert world.initialized[T, 0][0] > former[0], (
        "leaders must notice that the state is another one"
    )


def test_a_group_is_deleted_with_its_states(world: World) -> None:
    world.create("u", 2, 1)
    world.beat("a", 0, "t", "u")
    with pytest.raises(NonEmptyGroup):
        begin_deletion(world.shard, "g", None, world.context)
    world.beat("a", -1)
    assert world.take(begin_deletion(world.shard, "g", ["u"], world.context)) == [
        (uuid.UUID(int=2), 0)
    ]
    world.reload()
    places = world.take(begin_deletion(world.shard, "g", None, world.context))
    assert places == [(T, 0), (T, 1), (uuid.UUID(int=2), 0)], "the first deletion was not finished"
    world.take(end_deletion(world.shard, "g", {T, uuid.UUID(int=2)}))
    assert world.group.states.deleting == {}
    world.take(world.shard.delete_group("g"))
    assert world.shard.groups == {}
    world.reload()
    assert world.shard.groups == {}


def test_deleted_topics_are_forgotten(world: World) -> None:
    world.beat("a", 0, "t")
    world.beat("a", 1)
    world.changed("t", deleted=True)
    assert world.group.states.initialized == {}
    assert world.beat("a", 2).assignment == {}
    world.create("t", 3, 1)
    world.beat("a", 3)
    assert world.initialized[uuid.UUID(int=3), 0][1] == 0, "the successor is read from its start"
    del world.topics["t"]
    world.reload()
    world.expire("g")
    assert world.group.states.initialized == {}


@pytest.mark.parametrize("seed", range(10))
def test_a_new_coordinator_goes_on_with_any_group(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    for number, name in enumerate("tuv", 1):
        world.create(name, number, rng.randint(1, 4))
    for _ in range(80):
        member_id = rng.choice("abc")
        known = world.shard.groups.get("g")
        epoch = (
            known.members[member_id].current.epoch
            if isinstance(known, ShareGroup) and member_id in known.members
            else 0
        )
        step = rng.random()
        if step < 0.1 and epoch:
            world.beat(member_id, -1)
        elif step < 0.2:
            world.now_ms += 20_000
            world.expire("g")
        elif step < 0.3:
            before = (
                {member: (one.current, one.metadata) for member, one in world.group.members.items()}
                if known
                else {}
            )
            world.reload()
            assert (
                not known
                or {
                    member: (one.current, one.metadata)
                    for member, one in world.group.members.items()
                }
                == before
            )
        elif epoch and step < 0.7:
            world.beat(member_id, epoch)
        else:
            world.beat(member_id, epoch, *rng.sample("tuv", rng.randint(1, 3)))
    world.refuses = lambda _: False
    for _ in range(3):
        for member_id, member in list(world.group.members.items()):
            world.beat(member_id, member.current.epoch)
    group = world.group
    wanted = {
        (world.topics[name].topic_id, number)
        for name in group.subscribed_topics
        for number in world.topics[name].partitions
    }
    assert {
        place for one in group.members.values() for place in counted({"": one.current.assigned})
    } == wanted
