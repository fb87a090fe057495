"""Tasks that must run as long as the node does."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from raftlog.errors import RaftlogError

_log = logging.getLogger(__name__)


async def repeat(work: Callable[[], Awaitable[None]], *, interval_ms: float, what: str) -> None:
    """Do some work after each interval, until the task is cancelled.

    An error is logged once, and the work goes on.
    """
    logged = ""
    while True:
        await asyncio.sleep(interval_ms / 1000)
        try:
            await work()
        except Exception as error:
            if problem(error) != logged:
                _log.error(
                    "%s failed, and is tried again: %s",
                    what,
                    problem(error),
                    exc_info=traceback_of(error),
                )
            logged = problem(error)


def problem(error: Exception) -> str:
    """Return the text of an error for the log.

    The text of an unexpected error says little without its type.
    """
    return str(error) if isinstance(error, RaftlogError) else f"{type(error).__name__}: {error}"


def traceback_of(error: Exception) -> Exception | None:
    """Return the error if it is unexpected, so that its traceback is logged."""
    return None if isinstance(error, RaftlogError) else error
