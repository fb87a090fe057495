"""One user's access to the cluster: worker threads, a connection pool and a cache.

The admin functions block, so they run in threads. Each user has a cache of their own, so nobody
sees an answer that was fetched with another user's rights.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from raftlog.clients.admin.evidence import Evidence
from raftlog.clients.admin.poller import ClusterPoller
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session

THREADS_MAX: Final = 8
# The open calls of all users together. More are refused, so that a cluster that hangs does not fill
# the memory.
WAITING_MAX: Final = 64
CONNECTIONS_KEPT_MAX: Final = 4  # Per user.
CONNECTION_KEPT_S: Final = 60.0
ANSWERS_KEPT_MAX: Final = 64  # Per user.
FRESH_S: Final = 1.0
SOON_S: Final = 0.1
EVIDENCE_FRESH_S: Final = 0.5
# An answer stays fresh for at least this multiple of the time that it took, because slow requests
# are expensive for the cluster too.
PAUSE_FACTOR: Final = 10
# A page waits this long for the refresh of a stale answer. Otherwise an open page would always be
# one poll behind.
REFRESH_WAIT_S: Final = 0.5
# A stale answer is shown during a slower refresh, for this long beyond the time that it took. So an
# open page does not wait, and a later visit does not show what the last one saw.
STALE_S: Final = 10.0


class Busy(ClientError):
    """Too many requests are waiting."""


class Workers:
    """The threads of all users."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="console")
        self._waiting = 0

    async def run[T](self, function: Callable[[], T]) -> T:
        """Call a function in a thread. Raises Busy."""
        if self._waiting >= WAITING_MAX:
            raise Busy("the cluster answers too slowly for so many requests; try again in a moment")
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, function)
        finally:
            self._waiting -= 1

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


class Answer(NamedTuple):
    """An answer of the cluster, and how long it took."""

    value: Any
    at_s: float
    took_s: float


class Cluster:
    """Sends requests to the cluster with the rights of one session.

    A query or a change is a function whose first argument is a `Brokers`.
    """

    def __init__(self, session: Session, workers: Workers) -> None:
        self.session = session
        # Only for the functions that `polled` calls.
        self.poller = ClusterPoller(session, asks_health=True)
        self._poller_lock = threading.Lock()
        self._seen: tuple[float, Evidence] | None = None
        self._workers = workers
        self._idle: list[tuple[float, Brokers]] = []
        self._lock = threading.Lock()
        self._answers: OrderedDict[Hashable, Answer] = OrderedDict()
        self._kept: dict[str, Any] = {}
        self._in_flight: dict[Hashable, asyncio.Task[Answer]] = {}

    async def ask[T](self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call `function(brokers, …)` in a thread. Raises ClientError."""
        return await self._workers.run(lambda: self._call(function, *arguments, **options))

    async def run[T](self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call `function(session, …)` in a thread, for work that creates its own clients.

        Raises ClientError.
        """
        return await self._workers.run(lambda: function(self.session, *arguments, **options))

    async def do[T](self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Like `ask`, for a change to the cluster. It clears the cache, also if it fails.

        Raises ClientError.
        """
        try:
            return await self.ask(function, *arguments, **options)
        finally:
            self.forget()

    async def known[T](
        self, name: Hashable, function: Callable[..., T], *arguments: Any, fresh_s: float = FRESH_S
    ) -> T:
        """Return the cached result of `function(brokers, …)`, and refresh it after `fresh_s`.

        `name` is the cache key, and must identify the function and its arguments. A stale result is
        returned only while a slow refresh runs, so that users rarely wait for a slow request.
        Raises ClientError.
        """
        return await self._known(name, function, arguments, fresh_s=fresh_s, wait_s=REFRESH_WAIT_S)

    async def known_soon[T](
        self, name: Hashable, function: Callable[..., T], *arguments: Any, fresh_s: float = FRESH_S
    ) -> T | None:
        """Like `known`, for an optional part of a page.

        Returns None after an error, or if there is no answer within SOON_S. The request then
        continues, and fills the cache.
        """
        # A stale result is returned without a wait, or the part would be missing from the page.
        asked = asyncio.ensure_future(
            self._known(name, function, arguments, fresh_s=fresh_s, wait_s=0)
        )
        done, _ = await asyncio.wait([asked], timeout=SOON_S)
        # Retrieve the exception, which asyncio would otherwise log.
        asked.add_done_callback(lambda task: task.cancelled() or task.exception())
        return asked.result() if done and asked.exception() is None else None

    async def current[T](
        self, name: Hashable, function: Callable[[Brokers], T], *, fresh_s: float = FRESH_S
    ) -> T:
        """Like `known`, but never return a stale result, however long the request takes.

        Raises ClientError.
        """
        found = self._answers.get(name)
        if found is None or time.monotonic() - found.at_s >= fresh_s:
            found = await asyncio.shield(self._ask_once(name, function))
        return found.value  # type: ignore[no-any-return]

    async def evidence(self) -> Evidence:
        """Return what the nodes answer now. A page needs it for "ready" or "in sync".

        Raises ClientError.
        """
        return await self.polled("evidence", lambda evidence: evidence)

    async def polled[T](self, name: Hashable, function: Callable[[Evidence], T]) -> T:
        """Ask all nodes, and return the current `function(evidence)`. Raises ClientError."""

        def look(_brokers: Brokers) -> T:
            with self._poller_lock:
                # While a node hangs, each look takes seconds. Pages that wait share one.
                if self._seen is None or time.monotonic() - self._seen[0] >= EVIDENCE_FRESH_S:
                    evidence = self.poller.poll()
                    self._seen = time.monotonic(), evidence
                return function(self._seen[1])

        return await self.current(name, look, fresh_s=EVIDENCE_FRESH_S)

    async def _known[T](
        self,
        name: Hashable,
        function: Callable[..., T],
        arguments: tuple[Any, ...],
        *,
        fresh_s: float,
        wait_s: float,
    ) -> T:
        """Return the cached result. If it is stale, first wait up to `wait_s` for its refresh."""
        found = self._answers.get(name)
        if found is not None:
            age_s = time.monotonic() - found.at_s
            fresh_for_s = max(fresh_s, PAUSE_FACTOR * found.took_s)
            if age_s < fresh_for_s:
                return found.value  # type: ignore[no-any-return]
            if age_s < fresh_for_s + found.took_s + STALE_S:
                asked = self._ask_once(name, function, *arguments)
                if found.took_s < wait_s:
                    await asyncio.wait([asked], timeout=wait_s)
                return (asked.result() if asked.done() else found).value  # type: ignore[no-any-return]
        # Other pages may wait for the same request, so this caller must not cancel it.
        answer = await asyncio.shield(self._ask_once(name, function, *arguments))
        return answer.value  # type: ignore[no-any-return]

    def _ask_once(
        self, name: Hashable, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Task[Answer]:
        """Start the request, unless the same one is already in flight."""
        asked = self._in_flight.get(name)
        if asked is None:
            asked = self._in_flight[name] = asyncio.create_task(
                self._timed_ask(function, *arguments)
            )
            asked.add_done_callback(lambda task: self._cache_answer(name, task))
        return asked

    def kept[T](self, name: str, make: Callable[[], T]) -> T:
        """Return state that a page keeps between requests, such as the history of a plot.

        `make` creates it.
        """
        return self._kept.setdefault(name, make())  # type: ignore[no-any-return]

    def forget(self) -> None:
        """Clear the cache, and keep the requests in flight from filling it again."""
        self._answers.clear()
        self._in_flight.clear()

    def forget_if_changed(self, name: Hashable, state: object) -> bool:
        """Drop the cached answer unless `state` is that of the last call.

        Returns True if there was such a call with another state.
        """
        states: dict[Hashable, object] = self.kept("states", dict)
        earlier, states[name] = states.get(name), state
        if earlier != state:
            self._answers.pop(name, None)
            self._in_flight.pop(name, None)
        return earlier not in (None, state)

    def close(self) -> None:
        self.poller.close()
        with self._lock:
            for _, brokers in self._idle:
                brokers.close()
            self._idle.clear()

    async def _timed_ask(self, function: Callable[..., Any], *arguments: Any) -> Answer:
        started_s = time.monotonic()
        value = await self.ask(function, *arguments)
        now_s = time.monotonic()
        return Answer(value, now_s, now_s - started_s)

    def _cache_answer(self, name: Hashable, task: asyncio.Task[Answer]) -> None:
        """Cache the answer, unless `forget` was called since the request began."""
        has_failed = task.cancelled() or task.exception() is not None
        if self._in_flight.get(name) is not task:
            return
        del self._in_flight[name]
        # After an error, the old answer would hide an outage, a deletion or a revoked right.
        self._answers.pop(name, None)
        if not has_failed:
            self._answers[name] = task.result()
        while len(self._answers) > ANSWERS_KEPT_MAX:
            self._answers.popitem(last=False)

    def _call[T](self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call a function with connections from the pool.

        Each call has connections of its own, because a connection allows only one request at a
        time.
        """
        brokers = self._acquire()
        try:
            result = function(brokers, *arguments, **options)
        except BaseException as error:
            if isinstance(error, ClientError) and not isinstance(error, Unreachable):
                self._release(brokers)
            else:
                brokers.close()
            raise
        self._release(brokers)
        return result

    def _acquire(self) -> Brokers:
        """Take connections from the pool, or create them. Close those that have expired."""
        with self._lock:
            # The pool is in the order of release, so the expired ones are first.
            while self._idle and time.monotonic() - self._idle[0][0] > CONNECTION_KEPT_S:
                _, expired = self._idle.pop(0)
                expired.close()
            return self._idle.pop()[1] if self._idle else Brokers(self.session)

    def _release(self, brokers: Brokers) -> None:
        with self._lock:
            if len(self._idle) < CONNECTIONS_KEPT_MAX:
                self._idle.append((time.monotonic(), brokers))
                return
        brokers.close()
