"""Suppresses log lines while a cluster closes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator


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
