"""Waits for files that another program has open, which the code calls "held".

Windows can't rename or remove an open file, nor a directory that contains one. For example, a
virus scanner opens a file for a moment after it was written. The waits here do not block the event
loop. On other systems no file is ever held, so nothing here waits.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError

HELD_S_MAX: Final = 10.0
PAUSE_S_MIN: Final = 0.005
PAUSE_S_MAX: Final = 1.0

logger = logging.getLogger(__name__)


async def retry(attempt: Callable[[], bool]) -> bool:
    """Call `attempt`, with backoff, until it returns True. Return False after HELD_S_MAX."""
    waited_s = 0.0
    while not attempt():
        if waited_s >= HELD_S_MAX:
            return False
        pause_s = min(max(waited_s / 2, PAUSE_S_MIN), PAUSE_S_MAX)
        await asyncio.sleep(pause_s)
        waited_s += pause_s
    return True


async def insist(attempt: Callable[[], bool], path: str) -> None:
    """Call `attempt` until it returns True, for background work that can't be abandoned.

    After HELD_S_MAX, log a warning, and then try once a second without a limit.
    """
    if not await retry(attempt):
        logger.warning(
            "waiting for another program to close %s, or for room on its disk; "
            "exclude the log directories from virus scans and backups",
            path,
        )
        while not attempt():  # noqa: ASYNC110 - no event tells that another program has closed a file
            await asyncio.sleep(PAUSE_S_MAX)


async def rename(files: Files, source: str, target: str) -> None:
    """Rename a file or a directory as soon as it is free. Raises StorageError."""
    if not await retry(lambda: files.try_rename(source, target)):
        raise StorageError(f"can't rename {source}: another program has it open")
