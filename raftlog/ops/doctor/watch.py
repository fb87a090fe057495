"""Repeats the diagnosis of a cluster for a monitor, and limits what that costs the cluster."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Final

from raftlog.clients.connection.errors import ClientError

CHEAP_S: Final = 1.0  # A diagnosis that is faster than this is repeated for each request.
REST_FACTOR: Final = 10  # Each further second is followed by a pause of this many seconds.
REST_S_MAX: Final = 120.0
AGE_S_MAX: Final = 600.0  # An older result is no evidence.


class Watch[Result]:
    """Runs `diagnose` on demand in a thread, one call at a time. One thread may call `newest`."""

    def __init__(
        self, diagnose: Callable[[], Result], *, now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._diagnose = diagnose
        self._now_s = now_s
        self._latest: Future[Result] | None = None  # It may still be running.
        self._finished: tuple[Future[Result], float] | None = None  # With the time of its end.
        self._due_s = 0.0

    def newest(self, *, wait_s: float | None) -> Result:
        """Start a diagnosis if one is due, and return the newest result.

        It waits up to `wait_s` for a diagnosis that is running. Raises the error of the newest
        diagnosis, and ClientError if there is no recent one.
        """
        if self._latest is None or (self._latest.done() and self._now_s() >= self._due_s):
            self._latest = Future()
            # A daemon, so that Ctrl-C does not wait for a cluster that does not answer.
            threading.Thread(target=self._run, args=(self._latest,), daemon=True).start()
        wait([self._latest], timeout=wait_s)
        if self._finished is not None:
            outcome, ended_s = self._finished
            if self._now_s() - ended_s <= AGE_S_MAX:
                return outcome.result()
        raise ClientError("the checks are still running")

    def _run(self, outcome: Future[Result]) -> None:
        began_s = self._now_s()
        try:
            result = self._diagnose()
        except Exception as error:
            self._note_end(outcome, rest_s=0)
            outcome.set_exception(error)
        else:
            rest_s = REST_FACTOR * (self._now_s() - began_s - CHEAP_S)
            self._note_end(outcome, rest_s=min(rest_s, REST_S_MAX))
            outcome.set_result(result)

    def _note_end(self, outcome: Future[Result], *, rest_s: float) -> None:
        ended_s = self._now_s()
        self._due_s = ended_s + rest_s
        self._finished = outcome, ended_s
