"""Which member gets a record that a member has failed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from share_harness import PLACE, RELEASE, Member, World, with_world

from raftlog.node.broker.sharing.config import ShareConfig
from raftlog.node.core.sharing.records_in_flight import Backoff, DeadLetters, Rules
from raftlog.node.core.sharing.sessions import ACTIVE_MS
from tests.waiting import until

BACKOFF = Backoff(1, 1)


async def fail(member: Member) -> None:
    """Fetch the first record, release it, and wait for the end of its back-off."""
    assert await member.fetch() == ["a"]
    await member.acknowledge(0, 1, RELEASE)
    await until(lambda: not any(each.waiting for each in member.world.groups.reports()))


async def after_failure(world: World, backoff: Backoff | None = BACKOFF) -> tuple[Member, Member]:
    """Return a member that has failed the first record, and an active one that has not."""
    rules = Rules(
        lock_ms=30_000, deliveries_max=5, locks_max=9, has_dead_letters=True, backoff=backoff
    )
    world.config = ShareConfig(rules=rules)
    broken = world.member("broken")
    healthy = world.member("healthy")
    await healthy.fetch(wait_ms=0)
    world.produce("a")
    await fail(broken)
    return broken, healthy


def test_a_retry_waits_for_a_busy_member_and_holds_up_nothing(tmp_path: Path) -> None:
    async def test(world: World) -> None:
        broken, healthy = await after_failure(world)
        waiting = asyncio.create_task(broken.fetch(wait_ms=600_000))
        await asyncio.sleep(0)
        world.produce("b")
        assert await waiting == ["b"]
        assert await healthy.fetch() == ["a"]

    with_world(tmp_path, test)


def test_a_retry_wakes_the_member_that_has_not_failed_it(tmp_path: Path) -> None:
    async def test(world: World) -> None:
        broken, second = await after_failure(world)
        healthy = world.member("third")
        assert await second.fetch() == ["a"]
        earlier = asyncio.create_task(broken.fetch(wait_ms=600_000))
        later = asyncio.create_task(healthy.fetch(wait_ms=600_000))
        await second.acknowledge(0, 1, RELEASE)
        assert await later == ["a"]
        assert earlier.cancel()

    with_world(tmp_path, test)


@pytest.mark.parametrize("other", ["leaves", "hangs", "is reassigned", "fails too"])
def test_a_record_that_nobody_else_can_do_becomes_a_dead_letter(tmp_path: Path, other: str) -> None:
    async def test(world: World) -> None:
        broken, healthy = await after_failure(world)
        assert await broken.fetch(wait_ms=0) == []
        attempts_left = 4
        if other == "leaves":
            healthy.connection.close()
        elif other == "hangs":
            world.clock.skip(ACTIVE_MS)
        elif other == "is reassigned":
            healthy.session.update((), [PLACE])
        else:
            await fail(healthy)
            attempts_left -= 1
        for _ in range(attempts_left):
            await fail(broken)
        assert world.dead_letters == [DeadLetters(0, 1, 5, is_rejected=False)]

    with_world(tmp_path, test)


def test_without_a_backoff_any_member_gets_the_retry(tmp_path: Path) -> None:
    async def test(world: World) -> None:
        broken, _ = await after_failure(world, backoff=None)
        assert await broken.fetch() == ["a"]

    with_world(tmp_path, test)
