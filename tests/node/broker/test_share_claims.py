"""Members reclaim their locks from a new leader."""

from __future__ import annotations

from pathlib import Path

import pytest
from share_harness import PLACE, RELEASE, Member, World, with_world

from raftlog.node.broker.sharing import leader
from raftlog.node.core.sharing.records_in_flight import Claim
from tests.waiting import until


def worker(world: World, name: str) -> Member:
    member = world.member(name)
    member.session.may_reclaim = True
    return member


async def is_granted(member: Member, offset: int, *, log_epoch: int = 0) -> bool:
    claims = {PLACE: [Claim(offset, 1, log_epoch)]}
    results = await member.world.groups.reclaim(member.session, claims)
    return bool(results[PLACE].acquired.ranges)


async def restart_while_two_jobs_run(world: World) -> None:
    for value in "abc":
        world.produce(value)
    holder = worker(world, "holder")
    assert await holder.fetch(count_max=2) == ["a", "b"]
    await world.groups.leave()
    holder.connection.close()
    await world.groups.close()
    world.restart()


def test_only_begun_jobs_are_reserved_and_only_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(world: World) -> None:
        await restart_while_two_jobs_run(world)
        holder = worker(world, "holder")
        other = worker(world, "other")
        assert await other.fetch() == ["c"]
        assert await is_granted(holder, 0)
        assert not await is_granted(other, 0)
        assert await other.fetch() == ["b"]

        assert await holder.acknowledge(0, 1, RELEASE) is None
        assert world.states.writes[-1][2][0] == (0, 0, 0, 1)  # It was still the first attempt.
        assert not await is_granted(holder, 0)

    monkeypatch.setattr(leader, "RESERVE_MS", 500)
    with_world(tmp_path, test)


def test_other_clients_wait_for_no_reservation(tmp_path: Path) -> None:
    async def test(world: World) -> None:
        await restart_while_two_jobs_run(world)
        assert await world.member("other").fetch() == ["a", "b", "c"]

    with_world(tmp_path, test)


@pytest.mark.parametrize(("offset", "log_epoch"), [(0, 7), (0, -1), (3, 0), (-2, -1), (2**62, 0)])
def test_a_record_that_the_log_lacks_is_not_granted(
    tmp_path: Path, offset: int, log_epoch: int
) -> None:
    async def test(world: World) -> None:
        await restart_while_two_jobs_run(world)
        assert not await is_granted(worker(world, "holder"), offset, log_epoch=log_epoch)

    with_world(tmp_path, test)


@pytest.mark.parametrize("is_deposed", [False, True])
def test_the_end_of_the_deliveries_is_stored(tmp_path: Path, is_deposed: bool) -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        await worker(world, "holder").fetch()
        if is_deposed:
            world.controller.change(0, leader=-1)
        await until(lambda: world.states.writes)
        assert world.states.writes[0][2] == [(1, 1, 0, 0)]

    with_world(tmp_path, test)
