"""When followers learn the high watermark, and that a failover does not depend on it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from replica_harness import T0, Broker, Controller, batch, brokers

from raftlog.base.config.node import RACK_AWARE_SELECTOR
from raftlog.node.broker.replication.partitions.purgatory import HIGH_WATERMARK_DELAY_MS
from tests.waiting import until

FOREVER_MS = 3_600_000
WRITES = 5
# A follower gives up its fetch after 30 s, and then learns the high watermark in any case.
BEFORE_A_NEW_FETCH_S = 25


@asynccontextmanager
async def after_writes(
    directory: Path, settings: Mapping[str, str]
) -> AsyncIterator[tuple[Controller, list[Broker]]]:
    """Yield three brokers whose fetches never end by themselves. The first one leads."""
    common = {"replica.fetch.wait.max.ms": str(FOREVER_MS), "min.insync.replicas": "2"}
    async with brokers(directory, 3, {**common, **settings}) as (controller, nodes):
        controller.create_topic("t", (1, 2, 3))
        for broker in nodes:
            await broker.manager.wait_until_created()
        for _ in range(WRITES):
            await nodes[0].manager.append(T0, batch("a"), acks=-1, timeout_ms=FOREVER_MS)
            await asyncio.sleep(4 * HIGH_WATERMARK_DELAY_MS / 1000)
        yield controller, nodes


def marks_of(nodes: list[Broker]) -> list[int]:
    return [broker.manager.high_watermark(T0) for broker in nodes]


@pytest.mark.parametrize(
    "settings",
    [{"replica.selector.class": RACK_AWARE_SELECTOR}, {"min.insync.replicas": "3"}],
    ids=["consumers read from followers", "the ISR has no spare replica"],
)
def test_it_is_sent_by_itself_where_it_is_needed(tmp_path: Path, settings: dict[str, str]) -> None:
    async def main() -> None:
        async with after_writes(tmp_path, settings) as (_, nodes):
            async with asyncio.timeout(BEFORE_A_NEW_FETCH_S):
                await until(lambda: marks_of(nodes) == [WRITES] * 3)

    asyncio.run(main())


def test_it_is_sent_when_the_spare_replica_leaves(tmp_path: Path) -> None:
    async def main() -> None:
        async with after_writes(tmp_path, {}) as (controller, nodes):
            assert marks_of(nodes[:2]) == [WRITES, WRITES - 1]
            controller.fence(3)
            controller.change(0, isr=(1, 2))
            async with asyncio.timeout(BEFORE_A_NEW_FETCH_S):
                await until(lambda: marks_of(nodes[:2]) == [WRITES] * 2)

    asyncio.run(main())


def test_otherwise_it_waits_for_records_and_a_new_leader_finds_it_at_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with after_writes(tmp_path, {}) as (controller, nodes):
            assert marks_of(nodes) == [WRITES, WRITES - 1, WRITES - 1]
            # A coordinator's standby reads this, and takes over when it is complete.
            standby = nodes[1].manager.committed_log(T0, on_change=lambda: None)
            controller.hidden.add(1)
            controller.change(0, leader=2, isr=(2, 3))
            async with asyncio.timeout(BEFORE_A_NEW_FETCH_S):
                await until(lambda: standby.is_complete)
                assert standby.end_offset == WRITES
                # The ISR has no spare replica now.
                await until(lambda: marks_of(nodes[1:]) == [WRITES] * 2)

    asyncio.run(main())
