"""The cluster for asyncio tests: the methods of `Cluster`, as coroutines.

Each call runs in its own thread, so it never blocks the test's event loop.

    async with AsyncCluster() as cluster:
        await cluster.create_topic("orders")
        async with AIOKafkaProducer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            await producer.send_and_wait("orders", b"one")
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from datetime import datetime
from types import TracebackType
from typing import Any, Concatenate, Self, Unpack

from raftlog.testing.clock import ClusterClock
from raftlog.testing.cluster import POLL_MS, Cluster, ClusterOptions
from raftlog.testing.host.threads import in_thread
from raftlog.testing.nodes import READY_TIMEOUT_MS


def _awaited[**Arguments, Result](
    method: Callable[Concatenate[Cluster, Arguments], Result],
) -> Callable[Concatenate[AsyncCluster, Arguments], Coroutine[Any, Any, Result]]:
    """Wrap a method of `Cluster` as a coroutine with the same arguments and docstring."""

    @functools.wraps(method)
    async def call(
        self: AsyncCluster, /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Result:
        return await in_thread(functools.partial(method, self.blocking, *args, **kwargs))

    return call


class AsyncClock:
    """`ClusterClock` for asyncio tests."""

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock

    def now(self) -> datetime:
        """Return the cluster's time, in UTC."""
        return self._clock.now()

    async def advance(
        self,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        milliseconds: float = 0,
    ) -> AbstractContextManager[object]:
        """Let time pass, and return when everything that has become due is done.

        See `ClusterClock.advance`.
        """
        passed = {
            "days": days,
            "hours": hours,
            "minutes": minutes,
            "seconds": seconds,
            "milliseconds": milliseconds,
        }
        return await in_thread(lambda: self._clock.advance(**passed))


class AsyncCluster:
    """A cluster for asyncio tests.

    `blocking` is the same cluster for code that runs in other threads.
    """

    def __init__(
        self,
        nodes: int = 3,
        settings: Mapping[str, Any] | None = None,
        *,
        of: Cluster | None = None,
        **options: Unpack[ClusterOptions],
    ) -> None:
        """Take the arguments of `Cluster`, or wrap a running cluster.

        Args:
            of: A running cluster, as in `AsyncCluster(of=raftlog_shared_cluster)`. It keeps
                running after an `async with` block.
        """
        self.blocking = of or Cluster(nodes, settings, **options)
        self.clock = AsyncClock(self.blocking.clock)
        # A cluster that was passed in keeps running when the `async with` block ends.
        self._owns_cluster = of is None

    async def __aenter__(self) -> Self:
        if self._owns_cluster:
            await in_thread(self.blocking.__enter__)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._owns_cluster:
            await in_thread(lambda: self.blocking.__exit__(kind, error, trace))

    async def wait_until(
        self,
        condition: Callable[[], Awaitable[object]],
        *,
        timeout: float = READY_TIMEOUT_MS / 1000,
    ) -> None:
        """Wait until `await condition()` is true.

        Args:
            condition: An async function, which is called every few milliseconds.
            timeout: How long to wait, in seconds.

        Raises:
            TimeoutError: The condition did not become true in time.
        """
        try:
            async with asyncio.timeout(timeout):
                while True:
                    if await condition():
                        return
                    await asyncio.sleep(POLL_MS / 1000)
        except TimeoutError:
            raise TimeoutError(f"the condition was not true within {timeout:g} s") from None

    @property
    def bootstrap_servers(self) -> str:
        """The value for a client's `bootstrap_servers`."""
        return self.blocking.bootstrap_servers

    @property
    def running(self) -> list[int]:
        """The ids of the running nodes."""
        return self.blocking.running

    async def schema_registry_url(self) -> str:
        """Return the value for a client's `schema.registry.url`.

        The registry starts with the first call.
        """
        return await in_thread(lambda: self.blocking.schema_registry_url)

    start = _awaited(Cluster.start)
    close = _awaited(Cluster.close)
    reset = _awaited(Cluster.reset)
    kill = _awaited(Cluster.kill)
    stop = _awaited(Cluster.stop)
    restart = _awaited(Cluster.restart)
    leader_of = _awaited(Cluster.leader_of)
    in_sync_replicas = _awaited(Cluster.in_sync_replicas)
    active_controller = _awaited(Cluster.active_controller)
    create_topic = _awaited(Cluster.create_topic)
    records = _awaited(Cluster.records)
    committed = _awaited(Cluster.committed)
    lag = _awaited(Cluster.lag)
    wait_until_consumed = _awaited(Cluster.wait_until_consumed)
    describe = _awaited(Cluster.describe)
    snapshot = _awaited(Cluster.snapshot)
    load = _awaited(Cluster.load)
    transcript = _awaited(Cluster.transcript)
    last_requests = _awaited(Cluster.last_requests)

    # Faults: `with await cluster.fail("Fetch", error="NOT_LEADER_OR_FOLLOWER"): …`
    fail = _awaited(Cluster.fail)
    delay = _awaited(Cluster.delay)
    lose_response = _awaited(Cluster.lose_response)
    disconnect = _awaited(Cluster.disconnect)
    pause = _awaited(Cluster.pause)
    cut_off = _awaited(Cluster.cut_off)
    fill_disk = _awaited(Cluster.fill_disk)
    fail_fsync = _awaited(Cluster.fail_fsync)
    rebalance = _awaited(Cluster.rebalance)
