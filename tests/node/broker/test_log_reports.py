"""What a broker tells the controller about its log of a partition without a leader."""

from __future__ import annotations

import asyncio
import pathlib

import pytest
from replica_harness import T0, batch, one_broker

from tests.waiting import until


@pytest.mark.parametrize(
    ("last_leader", "epochs"),
    [(2, [(0, 0), (1, 2)]), (1, [])],
    ids=["another-led-last", "this-broker-led-last"],
)
def test_a_log_that_was_out_of_sync_reports_its_committed_epochs(
    tmp_path: pathlib.Path, last_leader: int, epochs: list[tuple[int, int]]
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("a", "b"), acks=1, timeout_ms=0)
            controller.change(0, leader=1)
            broker.manager.append(T0, batch("c"), acks=1, timeout_ms=0)
            controller.change(0, leader=1)  # This epoch has no records.
            controller.change(0, leader=-1, isr=(), replicas=(1, 2), last_known_elr=(last_leader,))

            await until(lambda: controller.reported_logs)
            (log,) = controller.reported_logs
            assert log["high_watermark"] == log["end_offset"] == 3
            assert [(each["epoch"], each["start_offset"]) for each in log["last_epochs"]] == epochs

    asyncio.run(main())


@pytest.mark.parametrize(("isr_min", "is_doubtful"), [("1", False), ("2", True)])
def test_a_log_stays_untrusted_while_the_isr_is_too_small_to_commit(
    tmp_path: pathlib.Path, isr_min: str, is_doubtful: bool
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            controller.configure("t", "min.insync.replicas", isr_min)
            controller.change(0, leader=2, isr=(2,), replicas=(1, 2))
            broker.logs.log_trust.untrusted.add(T0)
            await broker.manager.reports.update()

            controller.change(0, leader=-1, isr=(), last_known_elr=(2, 1))
            await until(lambda: controller.reported_logs)
            assert controller.reported_logs[0]["is_doubtful"] == is_doubtful

    asyncio.run(main())


def test_a_log_becomes_durable_only_with_the_records_above_its_high_watermark(
    tmp_path: pathlib.Path,
) -> None:
    """The leader may have acknowledged them, and a follower learns that later."""

    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            controller.change(0, leader=1, isr=(1, 2), replicas=(1, 2))
            broker.manager.append(T0, batch("a", "b"), acks=1, timeout_ms=0)
            controller.change(0, leader=2)
            controller.configure("t", "flush.messages", "1")

            await until(lambda: T0 in broker.logs.log_trust.durable)
            assert broker.logs.get(T0).flusher.synced_offset == 2

    asyncio.run(main())
