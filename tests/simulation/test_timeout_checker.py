"""The check that no transaction is aborted early, with a scripted producer."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.errors import ProducerFenced
from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.testing.simulation import virtual_time
from tests.scenarios.transactions.transaction_world import World
from tests.simulation.cluster import timeouts
from tests.simulation.cluster.transactional import TIMEOUT_MS


async def problems_of_a_timeout(*, after_ms: int) -> list[str]:
    """Time a transaction out, and let its producer add a partition before the markers begin."""
    problems: list[str] = []
    world = World()
    with (
        mock.patch.object(TransactionCoordinators, "_write_markers", autospec=True),
        timeouts.watching(problems.append),
    ):
        producer = world.init("writer", timeout_ms=TIMEOUT_MS)
        world.add("writer", producer, "orders-0")
        await asyncio.sleep(after_ms / 1000)
        world.wait(TIMEOUT_MS)  # Only the coordinator's clock moves.
        with pytest.raises(ProducerFenced):
            world.add("writer", producer, "orders-1")
        (work,) = world.work
        await TransactionCoordinators._write_markers(mock.Mock(), work)
    return problems


def test_a_refused_request_begins_no_transaction() -> None:
    assert not virtual_time.run(problems_of_a_timeout(after_ms=TIMEOUT_MS))


def test_an_early_abort_is_a_problem() -> None:
    (problem,) = virtual_time.run(problems_of_a_timeout(after_ms=1000))
    assert problem.startswith(timeouts.CHECKER)
    assert problem.endswith("after 1.000 s")
