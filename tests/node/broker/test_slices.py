"""Long computations that share the event loop, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator

import pytest
from coordinator_fakes import LoopClock, virtually

from raftlog.base.environment import Clock
from raftlog.base.slices import SLICE_MS, STEPS_PER_SLICE_MAX, SliceScheduler, Turns
from raftlog.node.broker.coordinators.timers import KeyTimers


class StepClock(Clock):
    """A clock that advances with each call, as during a computation."""

    def __init__(self) -> None:
        self.now_ms = 0

    def wall_ms(self) -> int:
        return self.now_ms

    def monotonic_ms(self) -> int:
        self.now_ms += 1
        return self.now_ms


def steps(name: str, count: int, done: list[str]) -> Generator[None, None, str]:
    for _ in range(count):
        done.append(name)
        yield
    return name


async def turns_until(future: asyncio.Future[str]) -> int:
    """Return the number of turns of the event loop until the future is done."""
    turns = 0
    while not future.done():
        await asyncio.sleep(0)
        turns += 1
    return turns


def test_the_smallest_computation_runs_first_with_one_slice_per_turn() -> None:
    async def scenario() -> None:
        slices = SliceScheduler(StepClock())
        done = list[str]()
        large = slices.run(steps("large", 10, done), size=100)
        small = slices.run(steps("small", 10, done), size=1)
        assert not done, "no computation may run before the next turn"
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert 0 < len(done) <= 2 * SLICE_MS, "a slice must end when its time is over"
        assert await small == "small"
        assert await large == "large"
        assert done == ["small"] * 10 + ["large"] * 10

    virtually(scenario)


def test_a_slice_ends_even_if_the_clock_stands_still() -> None:
    async def scenario() -> None:
        future = SliceScheduler(LoopClock()).run(steps("a", 3 * STEPS_PER_SLICE_MAX, []))
        assert await turns_until(future) >= 3

    virtually(scenario)


def test_an_error_or_a_cancellation_ends_only_one_computation() -> None:
    def failing() -> Generator[None, None, str]:
        yield
        raise ValueError("broken")

    async def scenario() -> None:
        slices = SliceScheduler(StepClock())
        done = list[str]()
        broken = slices.run(failing())
        cancelled = slices.run(steps("b", 9, done))
        healthy = slices.run(steps("c", 3, done))
        cancelled.cancel()
        with pytest.raises(ValueError, match="broken"):
            await broken
        assert await healthy == "c"
        assert done == ["c"] * 3

    virtually(scenario)


def timers(scenario: Callable[[KeyTimers, list[tuple[str, int]]], Awaitable[None]]) -> None:
    async def main() -> None:
        clock = LoopClock()
        due = list[tuple[str, int]]()
        await scenario(
            KeyTimers(
                lambda key: due.append((key, clock.monotonic_ms())),
                clock=clock,
                slices=SliceScheduler(clock),
            ),
            due,
        )

    virtually(main)


def test_each_key_is_called_at_its_earliest_deadline() -> None:
    async def scenario(timers: KeyTimers, due: list[tuple[str, int]]) -> None:
        timers.set("a", 300)
        timers.set("b", 200)
        timers.set("a", 100)
        timers.set("b", 900)
        await asyncio.sleep(1)
        assert due == [("a", 100), ("b", 200)]
        timers.set("b", 1500)
        timers.set("a", 1500)
        await asyncio.sleep(1)
        assert due[2:] == [("a", 1500), ("b", 1500)]

    timers(scenario)


def test_a_key_that_is_idle_now_and_then_takes_no_more_memory() -> None:
    async def scenario(timers: KeyTimers, due: list[tuple[str, int]]) -> None:
        await asyncio.sleep(0.5)
        for _ in range(100):
            timers.set("a", 10_000_000 + len(due))
            timers.set("a", 1000 * (len(due) + 1))
            await asyncio.sleep(1)
        assert [called_ms for _, called_ms in due] == [1000 * number for number in range(1, 101)]
        assert len(timers._queue) <= 2
        timers.set("a", 20_000_000)
        await asyncio.sleep(10_000)
        assert len(due) == 101

    timers(scenario)


def test_closed_timers_call_nothing() -> None:
    async def scenario(timers: KeyTimers, due: list[tuple[str, int]]) -> None:
        timers.set("a", 100)
        timers.close()
        await asyncio.sleep(1)
        assert due == []

    timers(scenario)


def test_tasks_that_wake_together_take_turns_in_order() -> None:
    async def scenario() -> None:
        turns = Turns(3)
        passed = []

        async def work(number: int) -> None:
            await turns.wait()
            passed.append(number)

        tasks = [asyncio.ensure_future(work(number)) for number in range(20)]
        while not all(task.done() for task in tasks):
            before = len(passed)
            await asyncio.sleep(0)
            assert len(passed) <= before + 3
        assert passed == list(range(20))

    asyncio.run(scenario())
