"""The simulated disk fails an assertion if bytes change while they are sent with zero-copy.

In these runs every committed read is sent with zero-copy, however small.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.read_types import FetchLimits
from raftlog.node.network.connection import ServerConnection
from raftlog.node.storage.reads import zero_copy
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_files import MemoryFile
from tests.seeds import seeds
from tests.simulation.cluster.plans import plan
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.simulate import Outcome, simulate
from tests.simulation.cluster.standby_runs import PARTITIONS, UncleanRun

pytestmark = pytest.mark.usefixtures("quiet")

LIMITS = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=1 << 20, takes_ranges=True)


@pytest.fixture
def zero_copy_sizes() -> Iterator[list[int]]:
    """Send with zero-copy wherever that is allowed, and collect the sizes."""
    sizes: list[int] = []

    def connection_made(right: Any, self: ServerConnection, transport: Any) -> None:
        right(self, transport)
        self.sends_files = True

    def zero_copy_range(
        right: Any, self: MemoryFile, offset: int, size_bytes: int, head: Any
    ) -> Any:
        sizes.append(size_bytes)
        return right(self, offset, size_bytes, head)

    with (
        mock.patch.object(zero_copy, "ZERO_COPY_BYTES_MIN", 1),
        around(ServerConnection, "connection_made", connection_made),
        around(MemoryFile, "zero_copy_range", zero_copy_range),
    ):
        yield sizes


class ReadAndLost(UncleanRun):
    """A consumer reads the records that the unclean election will lose."""

    async def _commit(self, node_id: int, group_id: str, numbers: range) -> None:
        await super()._commit(node_id, group_id, numbers)
        targets = [
            FetchTarget(GROUP_METADATA_TOPIC, number, 0, LIMITS.size_bytes_max)
            for number in range(PARTITIONS)
        ]
        self._cluster.nodes[node_id].broker.replicas.read(LIMITS, targets)


def read_and_lose() -> Outcome:
    return virtual_time.run(
        ReadAndLost(
            dataclasses.replace(plan(1), nodes=4, voters=1, faults=(), min_isr=1, permissions=False)
        ).run()
    )


@pytest.mark.parametrize("seed", seeds(1, 41, short=1, long=1))
def test_random_faults_change_nothing_that_is_in_flight(
    seed: int, zero_copy_sizes: list[int]
) -> None:
    assert not simulate(seed, faults_until_s=4.0).problems
    assert zero_copy_sizes


def test_an_unclean_election_changes_nothing_that_is_in_flight(zero_copy_sizes: list[int]) -> None:
    assert not read_and_lose().problems
    assert zero_copy_sizes


def test_the_planted_bug_of_a_cut_in_place_is_caught(zero_copy_sizes: list[int]) -> None:
    caught: list[str] = []

    def truncate(right: Any, self: MemoryFile, size_bytes: int) -> None:
        try:
            right(self, size_bytes)
        except AssertionError as error:
            # Otherwise the follower would try again until the run's timeout.
            caught.append(str(error))
            self._inode.zero_copy_bytes = 0
            right(self, size_bytes)

    with (
        mock.patch.object(MemoryFile, "is_in_flight", mock.AsyncMock(return_value=False)),
        around(MemoryFile, "truncate", truncate),
    ):
        read_and_lose()
    assert caught
    assert all("bytes in flight are cut off" in text for text in caught)
