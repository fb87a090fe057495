"""`simulate`: runs your program against a simulated cluster with faults, and shows what fails.

    from raftlog.testing import simulate

    async def billing(run):
        async with AIOKafkaConsumer(
            "orders", bootstrap_servers=run.bootstrap_servers, group_id="billing"
        ) as consumer:
            async for record in consumer:
                await run.effects.add(record.value)

    def test_each_order_gets_an_invoice():
        simulate(billing, {"orders": ["order 1", "order 2", "order 3"]})

Three real raftlog nodes and your program run in this process, with a virtual clock: instead of
waiting, the clock jumps ahead. The program crashes at the worst moments, freezes, is stopped by
deployments, and is cut off from the cluster. Nodes crash, too, and messages arrive late or twice.
`example.py` has a service with a real bug that this finds.

The program can be any asyncio code with aiokafka or FastStream. It can also use timers,
`asyncio.to_thread`, and servers and connections of its own on localhost. Time, `random`, `uuid` and
`secrets` are the same in each run with the same seed. It can't use:

- threads that it starts itself, and libraries that do, such as confluent-kafka
- real sockets, so no real database: use `run.effects`, or a fake
- calls that block, such as `time.sleep`
- subprocesses, TLS, and logins

Such a program gets the error Unsupported. After a crash, the program is called again, but modules
stay loaded. If yours has clients in global variables, begin with `importlib.reload(your_module)`.
The order of a set of strings changes with PYTHONHASHSEED: set this variable if your program depends
on it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final

from raftlog.testing.simulation.checks import Check, at_least_once
from raftlog.testing.simulation.program_faults import plan
from raftlog.testing.simulation.program_run import Outcome, Program, Scenario, run_plan
from raftlog.testing.simulation.run import Event
from raftlog.testing.simulation.shrink import shrink

SEEDS: Final = range(10)
SECONDS: Final = 20.0
TRIES_MAX: Final = 25
TIMELINE_LINES_MAX: Final = 80
ROUTINE: Final = re.compile(r" s  .* (handles|writes to|commits|is in) ")
ROUTINE_SHOWN: Final = 4  # Routine lines that are shown before and after each other line.


class SimulationFailed(AssertionError):
    """A check failed. The message has the problem, the faults that it needs, and the timeline."""

    def __init__(self, message: str, seed: int) -> None:
        super().__init__(message)
        self.seed = seed


@dataclass(frozen=True, slots=True)
class Passed:
    """The sum of all runs. None of them had a problem."""

    runs: int
    hours: float
    """In the virtual clock."""
    effects: int


def simulate(
    program: Program,
    events: Mapping[str, Iterable[Any]] = MappingProxyType({}),
    *,
    checks: Sequence[Check] = (at_least_once,),
    effect_of: Callable[[Any], Any] = lambda value: value,
    output: str | None = None,
    seed: int | None = None,
    seeds: Iterable[int] = SEEDS,
    instances: int = 1,
    seconds: float = SECONDS,
) -> Passed:
    """Run a program with faults from each seed, and check what it has done.

    Stop at the first run that fails.

    Args:
        program: An `async def` function. It gets a `Run`, and is called again after each crash.
        events: The values that are written to each topic: str, bytes, or anything that JSON can
            express. A tuple (key, value) sets a key, too.
        checks: `at_least_once`, `exactly_once`, `in_order`, or your own functions of the `Run`.
        effect_of: Returns the effect that an event should have. By default, the event's value.
        output: A topic that the program writes to. Its records count as effects.
        seed: A single seed, to repeat a run.
        seeds: The seeds to try, for example `range(1000)`.
        instances: How many processes run the program at the same time.
        seconds: How long events and faults go on. Afterwards the program can recover.

    Raises:
        SimulationFailed: A check failed. The message has the problem, the few faults that lead to
            it, and a timeline.
        Unsupported: The program does something that can't be simulated.
    """
    __tracebackhide__ = True
    scenario = Scenario(
        program, _events(events), tuple(checks), effect_of, output, instances, seconds
    )
    numbers = seeds if seed is None else (seed,)
    if asyncio._get_running_loop() is None:
        return _simulate(scenario, numbers)
    # A notebook or an async test: a thread can have only one event loop at a time.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(_simulate, scenario, numbers).result()


def _simulate(scenario: Scenario, seeds: Iterable[int]) -> Passed:
    __tracebackhide__ = True
    outcomes = []
    for seed in seeds:
        outcome = run_plan(scenario, plan(seed, until_s=scenario.seconds))
        if outcome.problems:
            raise SimulationFailed(_explain(scenario, outcome), seed)
        outcomes.append(outcome)
    return Passed(
        len(outcomes),
        sum(one.virtual_s for one in outcomes) / 3600,
        sum(one.effects for one in outcomes),
    )


def _events(topics: Mapping[str, Iterable[Any]]) -> list[Event]:
    if not isinstance(topics, Mapping):
        raise TypeError(
            'events must be a dict with the values for each topic, such as {"orders": ["order 1", '
            '"order 2"]}'
        )
    events = []
    for topic, items in topics.items():
        for item in items:
            if isinstance(item, tuple):
                events.append(Event(topic, key=item[0], value=item[1]))
            else:
                events.append(Event(topic, item))
    return events


def _explain(scenario: Scenario, failing: Outcome) -> str:
    shrunk = shrink(failing, lambda plan: run_plan(scenario, plan), tries_max=TRIES_MAX).outcome
    faults = ", ".join(fault.kind for fault in shrunk.plan.faults) or "none"
    return "\n".join(
        [
            *shrunk.problems,
            "",
            f"The faults that lead to this: {faults}",
            "",
            *_without_routine(shrunk.trace)[-TIMELINE_LINES_MAX:],
            "",
            f"To repeat this run: simulate(..., seed={shrunk.plan.seed})",
        ]
    )


def _without_routine(trace: Sequence[str]) -> list[str]:
    """Leave out the events that were handled as usual, far from any fault."""
    special = [number for number, line in enumerate(trace) if not ROUTINE.search(line)]
    shown = {
        near
        for number in special
        for near in range(number - ROUTINE_SHOWN, number + ROUTINE_SHOWN + 1)
    }
    lines: list[str] = []
    for number, line in enumerate(trace):
        if number in shown:
            lines.append(line)
        elif number - 1 in shown:
            lines.append("           ...")
    return lines
