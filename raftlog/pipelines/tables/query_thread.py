"""The thread that waits for DuckDB, so that Ctrl+C can interrupt a query.

Python handles a signal only while the main thread runs Python code, so the main thread must not
wait inside DuckDB.

KeyboardInterrupt can come between any two steps of the main thread. In `concurrent.futures`, it can
leave a lock held forever. So the threads share only `SimpleQueue`s, whose methods are atomic.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, Final

WAIT_S: Final = 0.2  # On Windows, a signal does not end a wait.

type Outcome = tuple[Any, BaseException | None]
type Call = tuple[Callable[[], Any], SimpleQueue[Outcome]]  # The queue gets its outcome.


class QueryThread:
    """Runs calls in order, until `close`.

    `cancel` must make the running call end. `check` may raise to end the wait for a call.
    """

    def __init__(self, *, cancel: Callable[[], None], check: Callable[[], None]) -> None:
        self._cancel = cancel
        self._check = check
        self._calls: SimpleQueue[Call | None] = SimpleQueue()  # None ends the thread.
        self._thread = Thread(target=self._work, name="raftlog-sql", daemon=True)
        self._thread.start()

    def compute[T](self, call: Callable[[], T]) -> T:
        """Return the result of a call, or raise its error.

        If the wait is interrupted, the call continues until `halt` or `close`.
        """
        result: T
        result, error = self._run(call, self._check)
        if error is not None:
            raise error
        return result

    def halt(self) -> None:
        """End the running call, and the work that DuckDB's own threads do between two calls."""
        # Cancel repeatedly until an empty call has run, because DuckDB ignores an interrupt that
        # comes before the query has begun.
        self._run(lambda: None, self._cancel)
        self._cancel()

    def close(self) -> None:
        self.halt()
        self._calls.put(None)
        self._thread.join()

    def _run(self, call: Callable[[], Any], before_wait: Callable[[], None]) -> Outcome:
        outcomes: SimpleQueue[Outcome] = SimpleQueue()
        self._calls.put((call, outcomes))
        while True:
            before_wait()
            with suppress(Empty):
                return outcomes.get(timeout=WAIT_S)

    def _work(self) -> None:
        for call, outcomes in iter(self._calls.get, None):
            try:
                outcomes.put((call(), None))
            except BaseException as error:
                outcomes.put((None, error))
