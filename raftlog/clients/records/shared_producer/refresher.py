"""The thread that keeps the metadata of a writer's topics current, so that no call waits for it."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import RETRY_PAUSE_S
from raftlog.clients.connection.topic_changes import REFRESH_S
from raftlog.clients.records.librdkafka_producer.topics import Topic, Topics

from .waiting import Blocking

# After this time, another broker is asked. A slow network gets more, up to the session's timeout.
PATIENCE_S_MIN: Final = 2.0
PATIENCE_S_MAX: Final = 60.0
CLOSE_S_MAX: Final = 0.2


class Refresher:
    """Asks about all topics in use with one request. Its thread ends when there are none.

    `needed` returns the topics that have unanswered records. `learn` gets each result, and the time
    at which its request began.
    """

    def __init__(
        self,
        topics: Topics,
        needed: Callable[[], Collection[str]],
        learn: Callable[[Mapping[str, Topic | ClientError], float], None],
    ) -> None:
        self.answered_s = -math.inf
        self.failure: ClientError | None = None  # That of the last request.
        self._failure_count = 0
        self.is_closed = False  # Only unanswered records keep the thread running.
        self._topics = topics
        self._needed = needed
        self._learn = learn
        self._lock = threading.Lock()
        self._waiter: Blocking | None = None  # That of the running thread.
        self._thread: threading.Thread | None = None
        self._patience_s = PATIENCE_S_MIN

    @property
    def is_cluster_down(self) -> bool:
        """A single failure may be that of one broker. The next request tries all of them."""
        return self._failure_count > 1

    def start(self) -> None:
        if self._waiter is None:
            with suppress(RuntimeError):  # Python starts no thread while it exits.
                threading.Thread(target=self._run, name="raftlog-metadata", daemon=True).start()

    def hurry(self) -> None:
        if waiter := self._waiter:
            waiter.wake()

    def join(self) -> None:
        """Let a running request end, which could otherwise open a connection after `close`."""
        if thread := self._thread:
            thread.join(CLOSE_S_MAX)

    def _run(self) -> None:
        waiter = Blocking()
        with self._lock:
            if self._waiter is not None:
                return
            self._waiter = waiter
            self._thread = threading.current_thread()
        try:
            asked_s = -math.inf
            while self._names():
                if self._failure_count != 1:  # After the first, ask another broker at once.
                    with self._topics.resting():
                        waiter.block(REFRESH_S)
                if names := self._names():
                    time.sleep(max(0, asked_s + RETRY_PAUSE_S - monotonic_s()))
                    asked_s = monotonic_s()
                    self._refresh(names, asked_s)
        finally:
            self._waiter = None

    def _names(self) -> set[str]:
        return {*self._needed(), *(() if self.is_closed else self._topics.in_use())}

    def _refresh(self, names: Collection[str], asked_s: float) -> None:
        found: Mapping[str, Topic | ClientError] = {}
        try:
            with until(asked_s + self._patience_s):
                found = self._topics.refresh(names)
            self.answered_s = monotonic_s()
            self.failure = None
            self._failure_count = 0
        except ClientError as error:
            self.failure = error
            self._failure_count += 1
        self._patience_s = min(max(PATIENCE_S_MIN, 2 * (monotonic_s() - asked_s)), PATIENCE_S_MAX)
        self._learn(found, asked_s)
