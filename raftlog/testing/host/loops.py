"""The event loop of a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from raftlog.base.errors import RaftlogError
from raftlog.base.system.loops import new_loop
from raftlog.testing.host.sockets import check_connections
from raftlog.testing.host.threads import has_greenlets, in_thread, original


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that also works while a test has stopped `time.monotonic`.

    Raises RaftlogError if other tools prevent it.
    """
    try:
        import uvloop
    except ImportError:
        loop = _slower_loop()
    else:
        loop = uvloop.new_event_loop()
    if has_greenlets():
        loop.run_in_executor = _run_in_thread  # type: ignore[method-assign, assignment]
    return loop


def _slower_loop() -> asyncio.AbstractEventLoop:
    """Return an asyncio loop, for installations without uvloop."""
    if "eventlet" in sys.modules and has_greenlets():
        raise RaftlogError(
            "eventlet has replaced what the cluster's event loop needs. Install uvloop, "
            "which has its own: pip install uvloop"
        )
    check_connections()
    return new_loop(original)


def _run_in_thread(_: object, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
    """Replace `run_in_executor`, whose threads would be greenlets."""
    return in_thread(partial(function, *args))


@contextlib.contextmanager
def silence(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Drop what raftlog and asyncio log on one event loop.

    Nodes that are killed together would otherwise report that the others are gone.
    """

    def is_wanted(_: logging.LogRecord) -> bool:
        return asyncio._get_running_loop() is not loop

    known = logging.root.manager.loggerDict.items()
    loggers = [
        logger
        for name, logger in known
        if name.partition(".")[0] in ("raftlog", "asyncio") and isinstance(logger, logging.Logger)
    ]
    for logger in loggers:
        logger.addFilter(is_wanted)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeFilter(is_wanted)
