"""The event loop watch measures how long the loop was blocked and names the cause."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from raftlog.node.server.metrics import loop_watch
from raftlog.node.server.metrics.loop_watch import BUCKETS_S, TICK_S, LoopWatch

uvloop = pytest.importorskip("uvloop")
LOOPS = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
HOLD_S = 0.3


@pytest.fixture(params=LOOPS)
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=LOOPS[request.param]) as created:
        yield created


class Work:
    """Stands for the CPU time and for the system's timer, so that the load of the machine does not
    change a result.
    """

    def __init__(self) -> None:
        self.time_s = 0.0

    def compute(self, seconds: float = HOLD_S) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.time_s += TICK_S
            signal.raise_signal(signal.SIGPROF)

    def compute_in_c(self) -> None:
        """Python handles no signal during a call into C, and only one afterwards."""
        self.time_s += HOLD_S
        signal.raise_signal(signal.SIGPROF)


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Work:
    work = Work()
    monkeypatch.setattr(loop_watch.time, "thread_time", lambda: work.time_s)
    monkeypatch.setattr(signal, "setitimer", lambda *_: None)
    return work


async def watched(*turns: Callable[[], None]) -> LoopWatch:
    """Run one turn of the event loop after the other."""
    with LoopWatch(asyncio.get_running_loop()) as watch:
        for turn in turns:
            turn()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
    return watch


def test_a_long_block_is_measured_and_its_function_is_named(
    runner: asyncio.Runner, work: Work, caplog: pytest.LogCaptureFixture
) -> None:
    watch = runner.run(watched(work.compute))
    # The measurement begins with the first signal.
    assert watch.longest_s == pytest.approx(HOLD_S - TICK_S)
    assert sum(watch.counts[BUCKETS_S.index(0.2) :]) == 1
    assert "mostly by Work.compute in" in caplog.text


def test_a_single_long_call_into_c_is_measured(
    runner: asyncio.Runner, work: Work, caplog: pytest.LogCaptureFixture
) -> None:
    watch = runner.run(watched(work.compute_in_c))
    assert watch.longest_s == pytest.approx(HOLD_S)
    assert "compute_in_c" in caplog.text


def test_a_signal_may_arrive_while_the_previous_one_is_handled(
    runner: asyncio.Runner,
    work: Work,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    again = iter([True])

    def interrupted() -> float:
        if work.time_s > 0 and next(again, False):
            signal.raise_signal(signal.SIGPROF)
        return work.time_s

    monkeypatch.setattr(loop_watch.time, "thread_time", interrupted)
    runner.run(watched(work.compute_in_c))
    assert "held" in caplog.text
    assert "LoopWatch" not in caplog.text


def test_short_turns_do_not_count(
    runner: asyncio.Runner, work: Work, caplog: pytest.LogCaptureFixture
) -> None:
    watch = runner.run(watched(*[partial(work.compute, TICK_S)] * 30))
    assert sum(watch.counts) > 0
    assert watch.longest_s < 0.1
    assert "held" not in caplog.text


def test_waiting_does_not_count(runner: asyncio.Runner, work: Work) -> None:
    def compute_and_wait() -> None:
        work.compute(3 * TICK_S)
        time.sleep(HOLD_S)

    assert runner.run(watched(compute_and_wait)).longest_s == pytest.approx(2 * TICK_S)


def test_the_timer_of_the_system_starts_a_measurement(runner: asyncio.Runner) -> None:
    async def compute_until_measured() -> LoopWatch:
        with LoopWatch(asyncio.get_running_loop()) as watch:
            async with asyncio.timeout(60):
                while not any(watch.counts):
                    sum(range(100_000))
                    await asyncio.sleep(0)
        return watch

    assert runner.run(compute_until_measured()).total_s > 0
