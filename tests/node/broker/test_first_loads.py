"""A restarted preferred leader loads a coordinator's state before it fetches, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from test_standby import HOME, Follower, commits_of, settle, with_follower

from raftlog.base.errors import CorruptMessage
from raftlog.node.broker.replication.committed import CommittedLog
from raftlog.node.broker.replication.follower.first_loads import DELAY_MS_MAX


async def restart(
    one: Follower, monkeypatch: pytest.MonkeyPatch, **change: Any
) -> asyncio.Future[None]:
    """Restart broker 1 as the preferred leader, outside of the ISR.

    Its load waits for the returned future.
    """
    one.receive({0: 1})
    await one.runtime.close()
    await one.broker.close()
    one.controller.register(3, 1, epoch=3)
    one.controller.change(0, **{"replicas": (1, 2, 3), "isr": (2, 3), **change})
    disk = asyncio.get_running_loop().create_future()
    read = CommittedLog.read

    async def read_later(log: CommittedLog, start_offset: int) -> bytes:
        await asyncio.shield(disk)
        return await read(log, start_offset)

    monkeypatch.setattr(CommittedLog, "read", read_later)
    await one.broker.open()
    await one.attach()
    return disk


def is_fetching(one: Follower) -> bool:
    return any(not fetcher.is_idle for fetcher in one.broker.manager._leaders._fetchers.values())


def test_it_fetches_when_it_has_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(one: Follower) -> None:
        disk = await restart(one, monkeypatch)
        one.controller.change(0, leader=3)
        assert not is_fetching(one)
        disk.set_result(None)
        await settle()
        assert is_fetching(one)
        assert commits_of(one.warm) == {0: 1}

    with_follower(scenario)


def test_it_fetches_when_the_load_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(one: Follower) -> None:
        (await restart(one, monkeypatch)).set_exception(CorruptMessage("damaged"))
        await settle()
        assert is_fetching(one)

    with_follower(scenario)


def test_it_fetches_when_the_load_takes_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(one: Follower) -> None:
        await restart(one, monkeypatch)
        await asyncio.sleep(DELAY_MS_MAX / 1000 - 2)
        one.controller.change(0, leader=3)
        assert not is_fetching(one)
        await asyncio.sleep(2)
        assert is_fetching(one)

    with_follower(scenario)


@pytest.mark.parametrize(
    "change",
    [{"isr": (2,)}, {"isr": (1, 2, 3)}, {"replicas": (2, 1, 3)}, {"adding_replicas": (3,)}],
    ids=str,
)
def test_it_fetches_at_once_if_it_is_needed_or_not_preferred(
    change: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(one: Follower) -> None:
        await restart(one, monkeypatch, **change)
        assert is_fetching(one)

    with_follower(scenario)


@pytest.mark.parametrize(
    "need",
    [
        lambda controller: controller.change(0, isr=(2,)),
        lambda controller: controller.change(0, leader=-1),
        lambda controller: controller.configure(HOME.topic, "min.insync.replicas", "3"),
    ],
    ids=["one member", "no leader", "below the minimum"],
)
def test_a_need_ends_the_delay_for_good(
    need: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(one: Follower) -> None:
        await restart(one, monkeypatch)
        assert not is_fetching(one)
        need(one.controller)
        assert is_fetching(one) or one.controller.image.partition(HOME).leader == -1
        one.controller.change(0, leader=3, isr=(2, 3))
        assert is_fetching(one)

    with_follower(scenario)
