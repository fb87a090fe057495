"""Runs blocking calls at the same time, so that their round trips and timeouts do not add up."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final

THREADS_MAX: Final = 32


def in_parallel[Key: Hashable, T](call: Callable[[Key], T], keys: Iterable[Key]) -> dict[Key, T]:
    """Return the result of `call` for each key. The calls have the caller's deadline.

    If some fail, wait for the others, and raise the error of the first such key. Unlike a
    ThreadPoolExecutor, this does not delay the end of a program after Ctrl-C.
    """
    ordered = list(keys)
    waiting = deque(ordered)
    results: dict[Key, T] = {}
    errors: dict[Key, Exception] = {}

    def work() -> None:
        with suppress(IndexError):  # No key is left.
            while True:
                key = waiting.popleft()
                try:
                    results[key] = call(key)
                except Exception as error:
                    errors[key] = error

    threads = []
    try:
        # No thread can start while Python exits. The caller's thread then does all the work.
        with suppress(RuntimeError):
            for _ in range(min(len(ordered), THREADS_MAX) - 1):
                thread = threading.Thread(
                    target=copy_context().run, args=(work,), name="raftlog-request", daemon=True
                )
                thread.start()
                threads.append(thread)
        work()
    finally:
        waiting.clear()  # After Ctrl-C, no further call begins.
    for thread in threads:
        thread.join()
    for key in ordered:
        if key in errors:
            raise errors[key]
    return {key: results[key] for key in ordered}


def both[T, U](first: Callable[[], T], second: Callable[[], U]) -> tuple[T, U]:
    """Return the results of two different calls. See `in_parallel`."""
    results: dict[Any, Any] = in_parallel(lambda call: call(), (first, second))
    return results[first], results[second]
