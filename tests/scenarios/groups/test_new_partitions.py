"""Groups get offset 0 on added partitions, and on a topic that is created again."""

from __future__ import annotations

import pytest
from group_world import GROUP, World, image_of, subscription
from msgspec.structs import replace

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import METADATA_TOPIC, OWN_MARKS
from raftlog.base.protocol.consumer_protocol import encode_assignment
from raftlog.node.core.coordinators.groups.classic.requests import MemberIdentity
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatReply
from raftlog.node.core.coordinators.groups.members import LEAVE_EPOCH
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.provisional import READ_MS
from raftlog.node.core.coordinators.steps import completed
from raftlog.node.core.metadata.first_epochs import PREFIX
from raftlog.node.core.metadata.persistent import PersistentMap
from raftlog.node.core.metadata.records import RESOURCE_TOPIC

EACH_PROTOCOL = pytest.mark.parametrize("protocol", ["classic", "consumer"])


def rebalance(world: World, numbers: list[int], *, owned: list[int] | None = None) -> None:
    """Let the classic member `a` join, and assign it these partitions of `t`."""
    metadata = subscription("t", owned={"t": owned or []})
    world.join("a", protocols=(("range", metadata),), version=3)
    world.wait(3000)
    world.sync("a", assignments={"a": encode_assignment({"t": numbers}, version=0)})


def running(protocol: str = "classic") -> World:
    """Return a group that reads the two partitions of `t`, and has committed nothing."""
    world = World()
    world.set_topics({"t": 2, "other": 1})
    if protocol == "classic":
        rebalance(world, [0, 1])
    else:
        world.consumer("a").topics = ("t",)
        world.beat("a")
    return world


def fetched(world: World) -> list[int | None]:
    """Return the answer of OffsetFetch for the first four partitions of `t`."""
    places = [("t", number) for number in range(4)]
    reading = world.shard.fetch(GROUP, world.image, member_id=None, epoch=-1, places=places)
    found = completed(reading)
    return [found[place].offset if place in found else None for place in places]


def stored(world: World) -> list[int | None]:
    world.wait(1)
    return [world.committed("t", number) for number in range(4)]


@EACH_PROTOCOL
def test_only_the_added_partitions_get_an_offset(protocol: str) -> None:
    world = running(protocol)
    world.set_topics({"t": 3, "other": 2})
    world.set_topics({"t": 4, "other": 2})
    assert fetched(world) == [None, None, 0, 0], "a fetch must not depend on the write"
    assert stored(world) == [None, None, 0, 0]
    assert world.committed("other", 1) is None


@EACH_PROTOCOL
def test_a_new_coordinator_finds_the_partitions_that_were_added(protocol: str) -> None:
    world = running(protocol)
    world.failover()
    assert stored(world) == [None] * 4
    world.image = image_of({"t": 3})
    world.failover()
    assert stored(world) == [None, None, 0, None]


def test_a_partition_that_moves_to_another_member_is_not_new() -> None:
    world = running()
    rebalance(world, [0], owned=[0, 1])
    world.failover()
    assert stored(world) == [None] * 4


def test_the_leader_of_the_group_may_know_a_partition_before_the_coordinator() -> None:
    world = running()
    rebalance(world, [0, 1, 2])
    assert fetched(world) == [None, None, 0, None]


def test_a_commit_is_kept_and_a_failed_write_is_repeated() -> None:
    world = running()
    world.set_topics({"t": 4})
    assert world.commit("a", 7, partition=2) is ErrorCode.none
    world.hold = True
    world.wait(1)
    world.settle(ErrorCode.coordinator_not_available)
    world.hold = False
    assert stored(world) == [None, None, 7, 0]


def test_a_commit_in_an_open_transaction_is_kept() -> None:
    world = running()
    world.set_topics({"t": 3})
    offsets = [TopicOffset("t", 2, 7, -1, "")]
    request = CommitRequest(member_id="", group_instance_id=None, generation=-1, offsets=offsets)
    assert world.commit_in_transaction(5, request) is ErrorCode.none
    world.wait(1)
    world.end_transaction(5, committed=True)
    assert stored(world) == [None, None, 7, None]


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [("", 0), ("kgo-8f3c", 0), ("raftlog-1", 0), *((f"{mark} x", None) for mark in OWN_MARKS)],
)
def test_a_stopped_group_gets_one_unless_it_is_one_of_raftlogs_own(
    metadata: str, expected: int | None
) -> None:
    world = World()
    world.set_topics({"t": 2})
    world.commit(None, 7, metadata=metadata)
    world.set_topics({"t": 3})
    assert stored(world) == [7, None, expected, None]


def test_a_stopped_group_gets_none_on_a_topic_that_is_created_again() -> None:
    world = World()
    world.set_topics({"t": 2})
    world.commit(None, 7)
    world.create_again("t")
    assert stored(world) == [None] * 4


@pytest.mark.parametrize("has_coordinator", [True, False])
def test_a_classic_member_must_rejoin_before_it_commits_to_the_new_topic(
    has_coordinator: bool,
) -> None:
    world = running()
    world.commit("a", 100)
    world.create_again("t")
    if not has_coordinator:
        world.failover()
    assert world.commit("a", 100) is ErrorCode.rebalance_in_progress
    assert world.commit("a", 5, topic="other") is ErrorCode.none
    assert stored(world) == [0, 0, None, None]
    assert world.heartbeat("a") is ErrorCode.rebalance_in_progress
    rebalance(world, [0, 1])
    assert world.commit("a", 3) is ErrorCode.none
    assert stored(world) == [3, 0, None, None]
    assert world.heartbeat("a") is ErrorCode.none


@pytest.mark.parametrize(("epoch", "expected"), [(-1, 0), (4, 0), (5, 9), (6, 0)])
def test_a_commit_with_an_epoch_of_the_new_topic_is_accepted(epoch: int, expected: int) -> None:
    world = running()
    world.create_again("t")
    topic = world.image.topics["t"]
    topic = replace(topic, partitions={0: replace(topic.partitions[0], leader_epoch=5)})
    configs = {(RESOURCE_TOPIC, METADATA_TOPIC): {PREFIX + "t": "5"}}
    world.image = replace(world.image, topics=PersistentMap({"t": topic}), configs=configs)
    member = world.client("a")
    world.commit_as(member.member_id, member.generation, TopicOffset("t", 0, 9, epoch, ""))
    assert stored(world)[0] == expected


def test_a_group_may_drop_its_subscription_while_the_topic_is_missing() -> None:
    world = running()
    world.set_topics({"other": 1})
    world.join("a", protocols=(("range", subscription("other")),))
    world.sync("a")
    world.set_topics({"t": 1, "other": 1})
    assert stored(world) == [0, None, None, None]
    assert world.heartbeat("a") is ErrorCode.none


def reading_a_new_partition(protocol: str) -> World:
    """Return a group without commits, whose member `a` was just assigned the added partition 2."""
    world = running(protocol)
    world.set_topics({"t": 3})
    world.wait(1)
    if protocol == "classic":
        rebalance(world, [0, 1, 2])
    keep_running(world, protocol, 3000)
    return world


def keep_running(world: World, protocol: str, duration_ms: int) -> None:
    for _ in range(duration_ms // 1000):
        world.wait(1000)
        if protocol == "classic":
            assert world.heartbeat("a") is ErrorCode.none
        else:
            assert isinstance(world.beat("a"), HeartbeatReply)


def close(world: World, protocol: str) -> None:
    if protocol == "classic":
        world.leave(MemberIdentity(world.client("a").member_id, None))
    else:
        world.beat("a", epoch=LEAVE_EPOCH)


@EACH_PROTOCOL
@pytest.mark.parametrize("moves", [False, True])
def test_a_group_that_never_commits_loses_the_offset_when_it_stops(
    protocol: str, moves: bool
) -> None:
    world = reading_a_new_partition(protocol)
    if moves:
        world.failover()
    close(world, protocol)
    assert stored(world) == [None] * 4
    world.failover()
    assert fetched(world) == [None] * 4


@EACH_PROTOCOL
def test_the_offset_outlasts_a_crash_and_a_new_coordinator(protocol: str) -> None:
    world = reading_a_new_partition(protocol)
    keep_running(world, protocol, READ_MS)
    world.failover()
    keep_running(world, protocol, READ_MS + 1000)
    world.wait(50_000)  # The session ends.
    assert world.shard.require(GROUP).is_empty
    world.failover()
    assert fetched(world) == [None, None, 0, None]


@pytest.mark.parametrize(
    ("duration_ms", "owned", "expected"), [(0, [], 0), (READ_MS, [], None), (READ_MS, [2], 0)]
)
def test_a_rebalance_deletes_the_offset_of_a_partition_that_was_read_and_given_up(
    duration_ms: int, owned: list[int], expected: int | None
) -> None:
    world = reading_a_new_partition("classic")
    keep_running(world, "classic", duration_ms)
    rebalance(world, [0, 1, 2], owned=owned)
    assert fetched(world) == [None, None, expected, None]


@pytest.mark.parametrize(("duration_ms", "expected"), [(0, 0), (READ_MS, None)])
def test_so_does_a_revocation_in_the_consumer_protocol(
    duration_ms: int, expected: int | None
) -> None:
    world = reading_a_new_partition("consumer")
    keep_running(world, "consumer", duration_ms)
    world.beat("a", topics=())
    keep_running(world, "consumer", 3000)
    assert not any(world.consumer("a").owned.values())
    assert stored(world) == [None, None, expected, None]


@pytest.mark.parametrize(("partition", "expected"), [(0, [0, None, 0]), (2, [None, None, 0])])
def test_any_commit_keeps_the_offset(partition: int, expected: list[int | None]) -> None:
    world = reading_a_new_partition("classic")
    member = world.client("a")
    world.commit_as(member.member_id, member.generation, TopicOffset("t", partition, 0, -1, ""))
    close(world, "classic")
    assert stored(world)[:3] == expected


def test_a_reset_to_the_start_is_not_provisional() -> None:
    world = reading_a_new_partition("classic")
    world.wait(READ_MS)
    assert world.commit_as("", -1, TopicOffset("t", 2, 0, -1, "")) is ErrorCode.none
    world.client("a").member_id = ""
    rebalance(world, [0, 1, 2])
    close(world, "classic")
    assert stored(world) == [None, None, 0, None]


@pytest.mark.parametrize("has_coordinator", [True, False])
@pytest.mark.parametrize(("commits", "expected"), [(True, 0), (False, None)])
def test_commits_on_the_deleted_topic_count(
    commits: bool, expected: int | None, has_coordinator: bool
) -> None:
    world = running()
    if commits:
        world.commit("a", 100)
    world.create_again("t")
    if not has_coordinator:
        world.failover()
    world.wait(1)
    rebalance(world, [0, 1])
    close(world, "classic")
    assert stored(world) == [expected, expected, None, None]


def test_the_time_with_the_deleted_topic_does_not_count() -> None:
    world = reading_a_new_partition("classic")
    keep_running(world, "classic", READ_MS)
    world.create_again("t")
    world.wait(1)
    rebalance(world, [0, 1, 2])
    assert stored(world) == [0, 0, 0, None]
