"""Decisions about thousands of partitions are made in small steps.

Others see all of a decision or nothing.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from controller_world import World, create_topics, fields, topic

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.testing.simulation import virtual_time

TOPICS = 1500
DELETE = fields(topics=(), topic_names=("t0",))


async def begin_creation(world: World) -> asyncio.Future[Any]:
    """Ask for many topics, and return when that is being decided."""
    request = create_topics(
        *(topic(f"t{number}", partitions=2, factor=2) for number in range(TOPICS))
    )
    creation = asyncio.ensure_future(world.ask(ApiKey.CREATE_TOPICS, request))
    await asyncio.sleep(0)
    assert not creation.done()
    assert not world.active._decisions.image.topics
    return creation


async def new_world() -> World:
    world = World()
    world.log.elect(world.controllers[1])
    await world.up(1, 2)
    return world


def test_heartbeats_are_answered_while_many_topics_are_created() -> None:
    async def main() -> None:
        world = await new_world()
        counts: set[int] = set()
        world.active.subscribe(lambda image, delta: counts.add(len(image.topics)))
        creation = await begin_creation(world)
        heartbeats = 0
        while not creation.done():
            code, reply = await world.heartbeat(world.brokers[2])
            assert code is ErrorCode.none
            assert not reply["is_fenced"]
            heartbeats += 1
            await asyncio.sleep(0)
        code, reply = creation.result()
        assert [result["error_code"] for result in reply["topics"]] == [0] * TOPICS
        assert heartbeats > 3
        assert counts == {0, TOPICS}  # Some entries of the log only have a part of the creation.

    virtual_time.run(main())


def test_later_requests_are_decided_after_a_long_one() -> None:
    async def main() -> None:
        world = await new_world()
        creation = await begin_creation(world)
        deletion = asyncio.ensure_future(world.ask(ApiKey.DELETE_TOPICS, DELETE))
        stop = asyncio.ensure_future(world.heartbeat(world.brokers[2], shut_down=True))
        assert (await deletion)[1]["responses"][0]["error_code"] == 0
        assert creation.done()
        assert (await stop)[1]["should_shut_down"]
        assert len(world.image.topics) == TOPICS - 1
        assert {
            partition.leader
            for found in world.image.topics.values()
            for partition in found.partitions.values()
        } == {1}

    virtual_time.run(main())


@pytest.mark.parametrize(
    "turns", [1, 5, 30], ids=["after 1 turns", "after 5 turns", "after 30 turns"]
)
def test_a_controller_that_loses_leadership_leaves_nothing_of_a_long_decision(turns: int) -> None:
    async def main() -> None:
        world = await new_world()
        world.log.hold = True
        creation = await begin_creation(world)
        deletion = asyncio.ensure_future(world.ask(ApiKey.DELETE_TOPICS, DELETE))
        for _ in range(turns):
            await asyncio.sleep(0)
        entries = len(world.log.open)
        world.log.elect(world.controllers[2], survivors=entries - 1 if entries else 0)
        world.log.hold = False
        world.log.release()
        assert (await creation)[0] is (await deletion)[0] is ErrorCode.not_controller
        await asyncio.sleep(1)
        assert not world.image.topics
        assert world.image.transaction is None

    virtual_time.run(main())
