"""Timers of the active controller."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Timers:
    """Calls functions later, until `cancel`."""

    def __init__(self) -> None:
        self._handles: set[asyncio.TimerHandle] = set()

    def after(self, delay_ms: float, callback: Callable[[], object]) -> None:
        """Call `callback` once, after this time."""

        def due() -> None:
            self._handles.discard(handle)
            callback()

        handle = asyncio.get_running_loop().call_later(delay_ms / 1000, due)
        self._handles.add(handle)

    def every(self, interval_ms: float, callback: Callable[[], None]) -> None:
        """Call `callback` periodically, for the first time after one interval."""

        def due() -> None:
            # Schedule first, so that the timer survives an exception and `callback` can cancel it.
            self.after(interval_ms, due)
            callback()

        self.after(interval_ms, due)

    def cancel(self) -> None:
        """Stop calling the functions."""
        for handle in self._handles:
            handle.cancel()
        self._handles.clear()
