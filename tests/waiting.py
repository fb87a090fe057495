"""Helpers that wait for a condition.

Tests wait for a condition, not for a fixed time, and give up only long after a busy machine would
be done. The variable TEST_PATIENCE is a factor for all these limits, for example 3 on a very slow
machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftlog.testing import Cluster

PATIENCE: Final = float(os.environ.get("TEST_PATIENCE", "1"))
WAIT_S: Final = 120.0 * PATIENCE
CATCH_UP_S: Final = 10.0 * PATIENCE
PAUSE_S_MIN = 0.005
PAUSE_S_MAX = 0.2
REST_PER_CPU_S: Final = 10
REST_S_MAX: Final = 0.5

# Settings with which a node that gets no processor for a while is not taken for dead.
PATIENT: Final = {
    "broker.session.timeout.ms": str(round(60_000 * PATIENCE)),
    "controller.quorum.election.timeout.ms": str(round(3000 * PATIENCE)),
}


class GaveUp(AssertionError):
    """A condition did not become true in time."""


def eventually[Found](
    condition: Callable[[], Found],
    what: str = "the condition",
    *,
    ignoring: type[Exception] | tuple[type[Exception], ...] = (),
    timeout_s: float = WAIT_S,
) -> Found:
    """Call `condition` until it returns a true value, and return that.

    The errors in `ignoring` count as false. Raises GaveUp.
    """
    deadline_s = time.monotonic() + timeout_s
    pause_s = PAUSE_S_MIN
    while True:
        problem = None
        began_cpu_s = _cpu_s()
        try:
            if found := condition():
                return found
        except ignoring as error:
            problem = error
        if time.monotonic() > deadline_s:
            raise GaveUp(f"gave up after waiting {timeout_s:.0f} s for {what}") from problem
        # A condition that runs a command must leave the processor to the work that it waits for.
        rest_s = REST_PER_CPU_S * (_cpu_s() - began_cpu_s)
        time.sleep(max(pause_s, min(rest_s, REST_S_MAX)))
        pause_s = min(1.2 * pause_s, PAUSE_S_MAX)


def _cpu_s() -> float:
    """Return the CPU time of this thread, and of the child processes that have ended."""
    times = os.times()
    return time.thread_time() + times.children_user + times.children_system


async def until[Found](condition: Callable[[], Found]) -> Found:
    """Do what `eventually` does, in a coroutine.

    It uses the clock of the event loop, which may be virtual.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + WAIT_S
    while not (found := condition()):
        if loop.time() > deadline_s:
            raise GaveUp(f"gave up after waiting {WAIT_S:.0f} s for the condition")
        await asyncio.sleep(0.001)
    return found


def catch_up(cluster: Cluster) -> None:
    """Wait until all brokers have applied every change that one of them knows now.

    For a new topic, that includes creating its replicas.

    It does nothing while a node is down, and it gives up silently: the test may have broken the
    cluster on purpose.
    """

    async def all_know() -> None:
        nodes = cluster.running_nodes
        newest = max(node.image.offset for node in nodes)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await until(lambda: all(node.image.offset >= newest for node in nodes))
                for node in nodes:
                    if node.broker is not None:
                        await node.broker.replicas.wait_until_created()

    if cluster.running == cluster.node_ids:
        cluster.call(all_know())
