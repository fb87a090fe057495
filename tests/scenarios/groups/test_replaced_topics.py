"""A topic is created again while a member of the consumer protocol reads it."""

from __future__ import annotations

import pytest
from group_world import World

from raftlog.base.errors import ErrorCode
from raftlog.node.core.coordinators.groups.offsets import TopicOffset


@pytest.mark.parametrize("is_told", [False, True], ids=["assigned", "revoking"])
def test_a_member_commits_nothing_to_the_new_topic_before_it_is_assigned(is_told: bool) -> None:
    world = World()
    world.set_topics({"t": 1, "u": 1, "other": 1})
    member = world.consumer("a")
    member.topics = ("t", "u")
    world.beat("a")

    def commit(topic: str, offset: int) -> ErrorCode | None:
        return world.commit_as("a", member.epoch, TopicOffset(topic, 0, offset, -1, ""))

    assert commit("t", 90) is ErrorCode.none
    world.create_again("t")
    world.wait(1)
    if is_told:
        world.beat("a", is_slow=True)
    assert commit("t", 100) is ErrorCode.unknown_topic_or_partition
    assert world.committed("t") == 0
    assert commit("u", 7) is ErrorCode.none
    assert commit("other", 7) is ErrorCode.none

    new_id = world.image.topics["t"].topic_id
    for _ in range(3):
        world.beat("a", is_full=True)
    assert new_id in member.owned
    assert commit("t", 5) is ErrorCode.none
    assert world.committed("t") == 5
