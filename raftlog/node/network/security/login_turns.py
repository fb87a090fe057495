"""Lets logins take turns, so that a burst of new connections does not delay other clients."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class LoginTurns:
    """Runs one step of one connection in each turn of the event loop.

    A step is a part of a TLS handshake, or a request of a login.
    """

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], object]] = deque()

    def take(self, step: Callable[[], object]) -> None:
        """Queue a step. It runs in a later turn of the event loop, after all earlier steps."""
        self._waiting.append(step)
        if len(self._waiting) == 1:
            asyncio.get_running_loop().call_soon(self._next)

    def _next(self) -> None:
        step = self._waiting.popleft()
        # Schedule the next step first, so that the queue continues even if this one raises.
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._next)
        step()
