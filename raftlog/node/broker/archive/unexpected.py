"""Logs and remembers unexpected errors in the archive's background work.

The work is restarted, and `raftlog doctor` shows the error meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.base.background import RESTART_PAUSE_MS
from raftlog.base.environment import Clock

# Work is shown as failing for this long after its last error. At the default interval, it is
# retried sooner.
SHOWN_MS: Final = 600_000

logger = logging.getLogger(__name__)


class UnexpectedErrors:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # The error and the monotonic time, by the kind of work.
        self._last: dict[str, tuple[str, int]] = {}

    def recent(self) -> dict[str, str]:
        """Return the last error of each kind of work that has failed lately."""
        now_ms = self._clock.monotonic_ms()
        return {
            work: text
            for work, (text, time_ms) in self._last.items()
            if now_ms - time_ms < SHOWN_MS
        }

    def note(self, work: str, error: Exception) -> str:
        """Remember an error, and return its text.

        The error is logged unless the work has failed recently. `work` must not name a partition or
        an object, because entries are never removed.
        """
        text = f"unexpected {type(error).__name__}: {error}"
        text = text.encode(errors="backslashreplace").decode()  # Escape lone surrogates.
        if work not in self.recent():
            logger.error("%s failed and begins again: %s", work, text, exc_info=error)
        self._last[work] = (text, self._clock.monotonic_ms())
        return text

    async def lasting(self, work: Callable[[], Awaitable[None]], name: str) -> None:
        """Run `work` until it returns, and restart it after each error."""
        while True:
            try:
                return await work()
            except Exception as error:
                self.note(name, error)
            await self._clock.sleep_ms(RESTART_PAUSE_MS)
