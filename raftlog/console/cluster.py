"""A cluster with the rights of one user.

The functions of the command line block, so they run in threads, with connections that are kept.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple, TypeVar

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, Unreachable
from raftlog.client.session import Session

THREADS_MAX: Final = 8
# Questions, of all users together. More are refused, so that a cluster that hangs does not fill the
# memory.
WAITING_MAX: Final = 64
CONNECTIONS_KEPT_MAX: Final = 4  # Per user.
CONNECTION_KEPT_S: Final = 60.0
ANSWERS_KEPT_MAX: Final = 64  # Per user.
FRESH_S: Final = 1.0
SOON_S: Final = 0.1
# An answer is fresh for so many times the time that it took: questions about a large cluster cost a
# lot there, too.
PAUSE_FACTOR: Final = 10
STALE_FACTOR: Final = 15  # An answer is shown for so much longer, while a new one is on the way.

T = TypeVar("T")


class Busy(ClientError):
    """Too many questions are waiting."""


class Workers:
    """The threads of all users."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="console")
        self._waiting = 0

    async def run(self, function: Callable[[], T]) -> T:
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
    """Asks the cluster of a session.

    Questions and changes are functions whose first argument is a `Brokers`.
    """

    def __init__(self, session: Session, workers: Workers) -> None:
        self.session = session
        self._workers = workers
        self._idle: list[tuple[float, Brokers]] = []
        self._lock = threading.Lock()
        self._answers: OrderedDict[Hashable, Answer] = OrderedDict()
        self._kept: dict[str, Any] = {}
        self._asked: dict[Hashable, asyncio.Task[Answer]] = {}

    async def ask(self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call `function(brokers, …)` in a thread. Raises ClientError."""
        return await self._workers.run(lambda: self._call(function, *arguments, **options))

    async def run(self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call `function(session, …)` in a thread, for what needs clients of its own.

        Raises ClientError.
        """
        return await self._workers.run(lambda: function(self.session, *arguments, **options))

    async def do(self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Like `ask`, for something that changes the cluster: answers from before are forgotten.

        Raises ClientError.
        """
        try:
            return await self.ask(function, *arguments, **options)
        finally:
            self.forget()

    async def known(
        self, name: Hashable, function: Callable[..., T], *arguments: Any, fresh_s: float = FRESH_S
    ) -> T:
        """The answer of `function(brokers, …)`, which may be `fresh_s` old.

        `name` stands for the function and its arguments.

        An older one is returned too while a new one is on the way, so that few people ever wait for
        a slow answer. Raises ClientError.
        """
        found = self._answers.get(name)
        if found is not None:
            age_s = time.monotonic() - found.at_s
            good_s = max(fresh_s, PAUSE_FACTOR * found.took_s)
            if age_s >= good_s:
                self._ask_once(name, function, *arguments)
            if age_s < STALE_FACTOR * good_s:
                return found.value  # type: ignore[no-any-return]
        return (await asyncio.shield(self._ask_once(name, function, *arguments))).value  # type: ignore[no-any-return]

    async def known_soon(
        self, name: Hashable, function: Callable[..., T], *arguments: Any, fresh_s: float = FRESH_S
    ) -> T | None:
        """Like `known`, for something that a page can do without: None if there is no answer in a
        moment, or if it is an error.
        """
        asked = asyncio.ensure_future(self.known(name, function, *arguments, fresh_s=fresh_s))
        done, _ = await asyncio.wait([asked], timeout=SOON_S)
        asked.add_done_callback(lambda task: task.cancelled() or task.exception())
        return asked.result() if done and asked.exception() is None else None

    def _ask_once(
        self, name: Hashable, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Task[Answer]:
        """Send the question, unless the same one is already waiting for its answer."""
        asked = self._asked.get(name)
        if asked is None:
            asked = self._asked[name] = asyncio.create_task(self._remember(function, *arguments))
            asked.add_done_callback(lambda task: self._end(name, task))
        return asked

    def kept(self, name: str, make: Callable[[], T]) -> T:
        """Something that a page keeps between requests, such as the history of a plot.

        `make` creates it.
        """
        return self._kept.setdefault(name, make())  # type: ignore[no-any-return]

    def forget(self) -> None:
        """Forget all answers, so that the next questions go to the cluster."""
        self._answers.clear()
        self._asked.clear()

    def close(self) -> None:
        with self._lock:
            idle = self._idle
            self._idle = []
        for _, brokers in idle:
            brokers.close()

    async def _remember(self, function: Callable[..., Any], *arguments: Any) -> Answer:
        started_s = time.monotonic()
        value = await self.ask(function, *arguments)
        now_s = time.monotonic()
        return Answer(value, now_s, now_s - started_s)

    def _end(self, name: Hashable, task: asyncio.Task[Answer]) -> None:
        """Keep the answer, unless `forget` was called since the question."""
        is_current = self._asked.get(name) is task
        if is_current:
            del self._asked[name]
        if task.cancelled() or task.exception() is not None or not is_current:
            return
        self._answers[name] = task.result()
        self._answers.move_to_end(name)
        while len(self._answers) > ANSWERS_KEPT_MAX:
            self._answers.popitem(last=False)

    def _call(self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call a function with connections of its own, because a connection can have only one
        request at a time.
        """
        brokers = self._taken()
        try:
            result = function(brokers, *arguments, **options)
        except ClientError as error:
            if isinstance(error, Unreachable):
                brokers.close()
            else:
                self._give_back(brokers)
            raise
        except BaseException:
            brokers.close()
            raise
        self._give_back(brokers)
        return result

    def _taken(self) -> Brokers:
        with self._lock:
            now_s = time.monotonic()
            old = [
                brokers for since_s, brokers in self._idle if now_s - since_s > CONNECTION_KEPT_S
            ]
            self._idle = [entry for entry in self._idle if now_s - entry[0] <= CONNECTION_KEPT_S]
            found = self._idle.pop()[1] if self._idle else None
        for brokers in old:
            brokers.close()
        return found or Brokers(self.session)

    def _give_back(self, brokers: Brokers) -> None:
        with self._lock:
            if len(self._idle) < CONNECTIONS_KEPT_MAX:
                self._idle.append((time.monotonic(), brokers))
                return
        brokers.close()
