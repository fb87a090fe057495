"""A broker that gives up waiting for the answer to a heartbeat is alive."""

from __future__ import annotations

import asyncio
import itertools

import pytest
from controller_world import FakeConnection, World

from raftlog.node.controller.fencing import ANSWER_LATE_MS, PAUSE_GRACE_MS, RECONNECT_GRACE_MS
from raftlog.testing.simulation import virtual_time


@pytest.mark.parametrize("is_late", [False, True], ids=["on time", "late"])
def test_a_broker_is_not_fenced_because_the_controller_answers_late(is_late: bool) -> None:
    async def main() -> None:
        world = World()
        world.log.elect(world.controllers[1])
        await world.up(1, 2)
        world.log.hold = True
        # The answer waits for the commit.
        asked = asyncio.ensure_future(world.heartbeat(world.brokers[2], fence=True))
        await asyncio.sleep((ANSWER_LATE_MS if is_late else ANSWER_LATE_MS / 2) / 1000)
        assert not asked.done()
        world.brokers[2].connection.close()
        await asyncio.sleep(2 * RECONNECT_GRACE_MS / 1000)
        session = world.active._fencing._sessions.get(2)
        assert session is not None
        assert session.lost is not is_late
        asked.cancel()

    virtual_time.run(main())


def test_a_heartbeat_counts_while_it_waits_for_other_decisions() -> None:
    async def main() -> None:
        world = World()
        world.log.elect(world.controllers[1])
        await world.up(1)
        # It never ends.
        world.active.submit(lambda image: (yield from itertools.repeat(None))).cancel()
        beats = asyncio.gather(world.heartbeat(world.brokers[1], fence=True))
        session = world.active._fencing._sessions.get(1)
        assert session is not None
        session.contact_ms = -1
        await asyncio.sleep(0)
        assert not beats.done()
        assert session.contact_ms == world.clock.monotonic_ms()
        await world.active.close()
        await beats

    virtual_time.run(main())


@pytest.mark.parametrize("is_dead", [False, True], ids=["alive", "dead"])
def test_a_closed_connection_counts_although_the_controller_stands_still(is_dead: bool) -> None:
    async def main() -> None:
        world = World()
        world.log.elect(world.controllers[1])
        await world.up(1, 2)
        world.brokers[2].connection.close()
        await asyncio.sleep(0.001)
        fencing = world.active._fencing
        fencing._checked_ms -= 1000  # Its next check finds that it has not run for a second.
        await asyncio.sleep(PAUSE_GRACE_MS / 1000)
        session = fencing._sessions.get(2)
        assert session is not None
        assert not session.lost
        if not is_dead:
            world.brokers[2].connection = FakeConnection()
            await world.heartbeat(world.brokers[2])
        await asyncio.sleep(2 * RECONNECT_GRACE_MS / 1000)
        assert session.lost is is_dead

    virtual_time.run(main())


@pytest.mark.parametrize("closes", [False, True], ids=["silent", "closed"])
@pytest.mark.parametrize(
    ("node_ids", "roles", "is_fenced"),
    [
        ((1,), ("broker", "controller"), False),
        ((1, 2), ("broker", "controller"), True),
        ((2,), ("broker", "controller"), True),
        ((1,), ("controller",), True),
    ],
    ids=["lone", "one of two", "of another node", "of another process"],
)
def test_a_lone_node_does_not_fence_its_own_broker(
    node_ids: tuple[int, ...], roles: tuple[str, ...], is_fenced: bool, closes: bool
) -> None:
    async def main() -> None:
        world = World(process_roles=roles)
        world.log.elect(world.controllers[1])
        await world.up(*node_ids)
        if closes:
            world.brokers[node_ids[0]].connection.close()
        await asyncio.sleep(3 * world.settings.broker_session_timeout_ms / 1000)
        assert world.image.brokers[node_ids[0]].fenced is is_fenced

    virtual_time.run(main())
