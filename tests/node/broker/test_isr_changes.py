"""A leader asks the controller to change the ISR."""

from __future__ import annotations

import asyncio
import pathlib
from typing import Any

import pytest
from replica_harness import T0, TOPIC_ID, batch, fetch_one, follower, one_broker, target

from raftlog.base import background
from raftlog.base.errors import (
    NotLeaderOrFollower,
    RequestTimedOut,
)
from tests.waiting import until


def test_the_isr_expands_and_shrinks_through_the_controller(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, {"replica.lag.time.max.ms": "100"}) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            await until(lambda: controller.image.partition(T0).isr == (1,))
            assert broker.manager.high_watermark(T0) == 1
            fetch_one(broker, follower(2, epoch=2), target(0))
            assert controller.requests[1:] == []
            fetch_one(broker, follower(2, epoch=2), target(1, leader_epoch=0, last_fetched_epoch=0))
            await until(lambda: controller.image.partition(T0).isr == (1, 2))
            (_, asked) = controller.requests[-1]
            (topic,) = asked["topics"]
            assert (asked["broker_id"], asked["broker_epoch"], topic["topic_id"]) == (
                1,
                1,
                TOPIC_ID,
            )
            assert topic["partitions"][0]["new_isr_with_epochs"] == (
                {"broker_id": 1, "broker_epoch": 1},
                {"broker_id": 2, "broker_epoch": 2},
            )

    asyncio.run(main())


def test_a_shrunk_isr_counts_only_once_it_is_committed(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, {"replica.lag.time.max.ms": "40"}) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            controller.silent = True
            waiting = broker.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            await until(lambda: controller.requests)
            await asyncio.sleep(0.05)
            assert not waiting.done()
            controller.change(0, isr=(1,))  # The change was committed, only the response is late.
            assert (await waiting).first_offset == 0

    asyncio.run(main())


def test_an_isr_change_without_a_response_is_requested_again(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "RESTART_PAUSE_MS", 1)

    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2), (1, 2))
            for index in (0, 1):
                controller.change(index, isr=(1,))
            answer = controller.request
            failures = [RequestTimedOut(), RuntimeError("unexpected"), NotLeaderOrFollower()]

            async def fail_first(*arguments: Any, **keywords: Any) -> Any:
                if failures:
                    raise failures.pop()
                return await answer(*arguments, **keywords)

            controller.request = fail_first
            broker.manager.read(
                follower(2, epoch=2),
                [target(0, leader_epoch=0), target(0, index=1, leader_epoch=0)],
            )
            await until(
                lambda: all(
                    controller.image.partition(("t", index)).isr == (1, 2) for index in (0, 1)
                )
            )
            assert len(controller.requests) == 1  # Both changes were sent in one request.

    asyncio.run(main())


def test_a_refused_isr_expansion_does_not_block_writes(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            controller.change(0, isr=(1,))
            controller.hidden.add(1)
            controller.fence(2)
            fetch_one(broker, follower(2, epoch=2), target(0, leader_epoch=0))
            waiting = broker.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            await until(lambda: controller.requests)
            assert not waiting.done()  # In this broker's image node 2 may still join the ISR.
            controller.reveal(1)
            assert (await waiting).first_offset == 0

    asyncio.run(main())
