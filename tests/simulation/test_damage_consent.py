"""The simulated operator gives up no records, so any loss is the fault of the cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftlog.base.ids import NO_NODE
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.damage import consent, harms, stored
from tests.simulation.cluster.damage.scenes import (
    CHECKPOINT_S,
    EVENTS,
    FIRST,
    REPLICAS,
    SECOND,
    THIRD,
    Scene,
)
from tests.simulation.cluster.planting import around

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

CONTROLLER = 1


class FencedBeforeTheElection(Scene):
    """All replicas crash. Only SECOND has all records, and it is cut off from the controller."""

    settings = (("min.insync.replicas", "2"),)
    is_request_under_way = False

    async def _play(self) -> None:
        await self._crash_with_one_complete_log()
        with contextlib.ExitStack() as faults:

            async def fence() -> None:
                faults.enter_context(self._cut(CONTROLLER, SECOND))
                await self._until(lambda: self._cluster.newest.brokers[SECOND].fenced)

            async def ask(right: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
                if self.is_request_under_way and not asked.is_set():
                    await fence()
                try:
                    return await right(*arguments)
                finally:
                    asked.set()

            asked = asyncio.Event()
            if not self.is_request_under_way:
                await fence()
            operator = Admin(*self._client("operator"))
            operator._bootstrap = lambda: [self._cluster.bootstrap_ports()[0]]
            with (
                around(operator, "ask_anyone", ask),
                consent.consenting(self._cluster, self._wounds, operator),
            ):
                await asked.wait()
                faults.close()
                await self._cluster.wait_until_whole()

    async def _crash_with_one_complete_log(self) -> None:
        await self._write()
        await self._cluster.stop(THIRD)
        await self._write()
        await asyncio.sleep(CHECKPOINT_S)
        await asyncio.gather(self._cluster.kill(FIRST), self._cluster.kill(SECOND))
        for path, batches in self._segments(FIRST)[-2:]:
            harm = harms.Harm(harms.MISSING, range(stored.size_of(batches)))
            self._wounds.harm(FIRST, EVENTS, path, harm)
        await self._start(*REPLICAS)
        await asyncio.sleep(1)
        state = self._cluster.newest.partition(EVENTS)
        assert state is not None
        assert state.leader == NO_NODE


class FencedDuringTheElection(FencedBeforeTheElection):
    """The operator has seen all replicas, and SECOND is fenced before the request arrives."""

    is_request_under_way = True


@pytest.mark.parametrize("scene", [FencedBeforeTheElection, FencedDuringTheElection])
def test_the_unclean_election_waits_for_a_fenced_replica(scene: type[Scene]) -> None:
    assert not scene.of_seed(1).problems
