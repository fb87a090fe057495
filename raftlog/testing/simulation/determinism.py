"""Makes a program deterministic: gives it the virtual clock, and random numbers from a seed.

Python's own functions are replaced while a simulation runs, and only for its thread. Calls that
can't be simulated, such as starting a thread, end the run.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

try:
    import time_machine
    from aiokafka import TopicPartition
    from aiokafka.producer.message_accumulator import BatchBuilder
    from aiokafka.structs import BrokerMetadata
except ModuleNotFoundError as error:
    from raftlog.base.extras import missing_text

    raise ModuleNotFoundError(
        missing_text("a simulation", error.name or "", extra="simulate"), name=error.name
    ) from None

from raftlog.testing.simulation.program_loop import ProgramLoop
from raftlog.testing.simulation.virtual_time import SIMULATION_EPOCH_MS

LIBRDKAFKA_CLIENTS: Final = frozenset(
    {"cimpl.Producer", "cimpl.Consumer", "cimpl.ShareConsumer", "cimpl._AdminClientImpl"}
)
MONITORING_TOOL: Final = 4  # Python reserves the others for debuggers, coverage and profilers.

Replace = Callable[[Any, str, Callable[..., Any]], None]


@contextlib.contextmanager
def controlled(loop: ProgramLoop, seed: int) -> Iterator[None]:
    """Control time, randomness, threads and sockets until the context ends."""
    thread = threading.get_ident()
    before = random.getstate()
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, before)
        random.seed(seed)

        def replace(owner: Any, name: str, simulated: Callable[..., Any]) -> None:
            real = getattr(owner, name)

            def choose(*args: Any, **kwargs: Any) -> Any:
                return (simulated if threading.get_ident() == thread else real)(*args, **kwargs)

            stack.enter_context(mock.patch.object(owner, name, choose))

        _control_clocks(loop, stack, replace)
        rng = random.Random(f"{seed} urandom")
        replace(os, "urandom", rng.randbytes)
        replace(random, "_urandom", rng.randbytes)  # For `secrets` and SystemRandom.
        _forbid(loop, replace)
        _adapt_aiokafka(replace)
        _adapt_anyio(loop, replace)
        _forbid_librdkafka(loop, stack)
        yield


def _control_clocks(loop: ProgramLoop, stack: contextlib.ExitStack, replace: Replace) -> None:
    def now_ns() -> int:
        return SIMULATION_EPOCH_MS * 1_000_000 + int(loop.read_clock() * 1e9)

    for name in ("monotonic", "perf_counter"):
        replace(time, name, loop.read_clock)
        replace(time, f"{name}_ns", lambda: int(loop.read_clock() * 1e9))
    # time-machine also changes `datetime.now()`, which can't be replaced in Python.
    travel = time_machine.travel(SIMULATION_EPOCH_MS / 1000, tick=False)
    traveller = travel.start()
    stack.callback(travel.stop)
    real_ns = time_machine.escape_hatch.time.time_ns
    thread = threading.get_ident()
    traveller.time_ns = lambda: now_ns() if threading.get_ident() == thread else real_ns()  # type: ignore[method-assign]


def _forbid_librdkafka(loop: ProgramLoop, stack: contextlib.ExitStack) -> None:
    """Refuse a client of confluent-kafka when it is created, before it opens a real connection.

    Its classes are written in C, and the program has imported them already. So this watches calls.
    """
    thread = threading.get_ident()
    monitoring = sys.monitoring

    def on_call(_code: object, _offset: int, called: object, _argument: object) -> object:
        bases = called.__mro__ if isinstance(called, type) else ()
        if not any(f"{each.__module__}.{each.__name__}" in LIBRDKAFKA_CLIENTS for each in bases):
            return monitoring.DISABLE  # Each other place in the code costs time only once.
        if threading.get_ident() == thread:
            loop.refuse(
                "the program uses confluent-kafka, whose threads and sockets can't be simulated; "
                "use aiokafka, or test it on real processes: `raftlog docs own-service`"
            )
        return None

    if monitoring.get_tool(MONITORING_TOOL) is None:
        monitoring.use_tool_id(MONITORING_TOOL, __name__)
    if monitoring.get_tool(MONITORING_TOOL) == __name__:
        monitoring.register_callback(MONITORING_TOOL, monitoring.events.CALL, on_call)
        monitoring.set_events(MONITORING_TOOL, monitoring.events.CALL)
        stack.callback(monitoring.set_events, MONITORING_TOOL, monitoring.events.NO_EVENTS)


def _forbid(loop: ProgramLoop, replace: Replace) -> None:
    def refuse(reason: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: loop.refuse(reason)

    replace(
        time,
        "sleep",
        refuse(
            "the program calls time.sleep, which stops the whole process; use `await asyncio.sleep`"
        ),
    )
    replace(
        threading.Thread,
        "start",
        refuse(
            "the program starts a thread, which can't be simulated; "
            "use tasks or `asyncio.to_thread`"
        ),
    )
    for name in ("connect", "connect_ex", "bind"):
        replace(
            socket.socket,
            name,
            refuse(
                "the program uses a real socket, which can't be simulated; "
                "use an asyncio client or a fake"
            ),
        )


def _adapt_aiokafka(replace: Replace) -> None:
    """Remove aiokafka's other sources of nondeterminism.

    Its compiled part reads the real clock, and the order of its sets depends on PYTHONHASHSEED.
    """
    append = BatchBuilder.append

    def append_now(self: Any, *, timestamp: int | None, **record: Any) -> Any:
        return append(
            self, timestamp=int(time.time() * 1000) if timestamp is None else timestamp, **record
        )

    replace(BatchBuilder, "append", append_now)
    for kind in (TopicPartition, BrokerMetadata):
        replace(kind, "__hash__", lambda self: zlib.crc32(repr(self).encode()))


def _adapt_anyio(loop: ProgramLoop, replace: Replace) -> None:
    """Let anyio run functions as `asyncio.to_thread` does: at once.

    FastStream uses it for handlers that are not async.
    """
    try:
        import anyio.to_thread
    except ImportError:
        return

    async def run_sync(func: Callable[..., Any], *args: Any, **options: Any) -> Any:
        return await loop.run_in_executor(None, func, *args)

    replace(anyio.to_thread, "run_sync", run_sync)
