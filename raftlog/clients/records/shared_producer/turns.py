"""Keeps the calls of an event loop in order until their records are queued.

Calls prepare side by side, and need different times for that: one waits for a schema, and another
converts a long list. A thread needs no turns, because it runs one blocking call at a time.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Hashable
from contextlib import suppress

from .waiting import InLoop


class Line:
    """The calls of one loop for one topic that still have records to queue."""

    def __init__(self) -> None:
        self.waiters: OrderedDict[InLoop, None] = OrderedDict()
        self.progress_s = -math.inf  # When a part of a long call was last acknowledged.


type Lines = dict[Hashable, Line]


class Turn:
    """A call's place in its line. Only the thread of its loop uses it."""

    def __init__(self, lines: Lines, topic: str, waiter: InLoop) -> None:
        self._lines = lines
        self._key = (waiter.loop, topic)
        self._waiter = waiter
        self.line = lines.get(self._key) or Line()

    def enter(self) -> None:
        self.line.waiters[self._waiter] = None
        self._lines[self._key] = self.line

    @property
    def has_come(self) -> bool:
        return next(iter(self.line.waiters)) is self._waiter

    def leave(self) -> None:
        """Let the next call continue. This may be called again."""
        waiters = self.line.waiters
        if self._waiter not in waiters:
            return
        del waiters[self._waiter]
        if waiters:
            with suppress(RuntimeError):  # The loop is closed.
                next(iter(waiters)).wake()
        else:
            self._lines.pop(self._key, None)
