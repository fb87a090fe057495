"""Spreads the sending of large responses over the turns of the event loop.

One connection sends for well under a millisecond at a time, but hundreds of them may be ready
together. They take turns in the order in which they became ready.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

TURN_S: Final = 0.004  # For all connections together.

# The callbacks of each loop, in their order. An entry exists only while a turn is scheduled.
_waiting: Final[dict[asyncio.AbstractEventLoop, dict[Callable[[], None], None]]] = {}


def take(loop: asyncio.AbstractEventLoop, send: Callable[[], None]) -> None:
    """Call `send` in a later turn. A callback that waits already keeps its place."""
    if loop not in _waiting:
        _waiting[loop] = {}
        loop.call_soon(_run_turn, loop)
    _waiting[loop][send] = None


def _run_turn(loop: asyncio.AbstractEventLoop) -> None:
    waiting = _waiting[loop]
    end_s = time.monotonic() + TURN_S
    try:
        # A callback that is added during this turn waits for the next one.
        for send in tuple(waiting):
            del waiting[send]
            send()
            if time.monotonic() >= end_s:
                break
    finally:
        if waiting:
            loop.call_soon(_run_turn, loop)
        else:
            del _waiting[loop]
