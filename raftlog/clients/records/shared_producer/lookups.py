"""Requests whose answers concurrent calls share. Each key has at most one running request."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Hashable
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.deadlines import PAUSE_S, limited, until
from raftlog.clients.connection.errors import ClientError, Transient, Unreachable

from .waiting import Waiter, wake_all

KEYS_MAX: Final = 10_000
GRACE_S: Final = 0.1  # A request that ends at the deadline gets this long to report its reason.


@dataclass
class _Lookup:
    started_s: float
    is_done: bool = False
    is_answered: bool = False
    answer: Any = None
    error: Exception | None = None
    waiters: dict[Waiter, None] = field(default_factory=dict)  # A set would shuffle the calls.

    def run(self, ask: Callable[[], object], deadline_s: float, pause_s: float) -> None:
        try:
            with until(deadline_s):
                if pause_s:
                    time.sleep(limited(pause_s))
                self.answer = ask()
            self.is_answered = True
        except Exception as error:
            self.error = error
        finally:
            self.is_done = True
            wake_all(self.waiters.copy())

    async def wait(self, waiter: Waiter, deadline_s: float) -> None:
        self.waiters[waiter] = None
        try:
            while not self.is_done and (left_s := deadline_s - monotonic_s()) > 0:
                await waiter.wait(left_s)
        finally:
            del self.waiters[waiter]


class Lookups:
    """The latest answer for each key."""

    def __init__(self) -> None:
        self._latest: dict[Hashable, _Lookup] = {}
        self._lock = threading.Lock()

    def answer(self, key: Hashable, since_s: float) -> Any:
        """Return the answer that `find` would return at once, or None."""
        lookup = self._latest.get(key)
        return lookup.answer if lookup is not None and lookup.started_s >= since_s else None

    async def find[T](
        self,
        key: Hashable,
        ask: Callable[[], T],
        waiter: Waiter,
        *,
        since_s: float,
        deadline_s: float,
        patience_s: float = math.inf,
    ) -> T:
        """Return the result of a call of `ask` that began at `since_s` or later.

        Transient errors are retried until the deadline. Without a deadline, the caller's own
        request is its last, and it retries the requests of others for `patience_s`.
        """
        has_deadline = deadline_s < math.inf
        retry_until_s = deadline_s if has_deadline else monotonic_s() + patience_s
        failure: Exception | None = None
        while True:
            own = _Lookup(monotonic_s())
            try:
                lookup = self._join(key, since_s, own)
                if is_own := lookup is own:
                    limits = (deadline_s, 0.0) if failure is None else (retry_until_s, PAUSE_S)
                    waiter.start(partial(lookup.run, ask, *limits))
            except BaseException:  # Ctrl-C, or the system has no more threads.
                own.is_done = True
                raise
            if not lookup.is_done:
                await lookup.wait(waiter, deadline_s + GRACE_S)

            is_recent = lookup.started_s >= since_s
            if lookup.is_answered and is_recent:
                return cast("T", lookup.answer)
            if isinstance(lookup.error, Unreachable | Transient):
                failure = copy_of(lookup.error)
                if (is_own and not has_deadline) or monotonic_s() + PAUSE_S >= retry_until_s:
                    raise failure
            elif lookup.error is not None and is_recent:
                raise copy_of(lookup.error)
            if monotonic_s() >= deadline_s:
                raise failure or Unreachable("the cluster or its schema registry does not answer")

    def _join(self, key: Hashable, since_s: float, own: _Lookup) -> _Lookup:
        """Return the lookup to wait for. If that is `own`, the caller must run it."""
        with self._lock:
            lookup = self._latest.get(key)
            if lookup is not None and (
                not lookup.is_done or (lookup.is_answered and lookup.started_s >= since_s)
            ):
                return lookup
            if len(self._latest) >= KEYS_MAX:
                self._latest.clear()
            self._latest[key] = own
            return own


def copy_of(error: Exception) -> Exception:
    """Give each caller its own error, because raising one changes its traceback."""
    return copy(error) if isinstance(error, ClientError) else error
