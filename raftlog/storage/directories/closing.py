"""Closes the logs of a directory cleanly: a few one by one, thousands with two syncs of their file
system.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from raftlog.environment import FileSystem
from raftlog.errors import KafkaStorageError, StorageError
from raftlog.storage.log.log import Log

LOGS_PER_SLICE: Final = 10  # Written in one turn of the event loop.


async def close_together(logs: Iterable[Log], file_system: FileSystem) -> list[str]:
    """Write everything that the logs lack on disk, sync it at once, and close them.

    Return what went wrong.

    After a failed sync, no recovery point moves: the next start checks and writes again all that
    was not on disk before.
    """
    problems: list[str] = []
    written: list[Log] = []
    for number, log in enumerate(logs, 1):
        try:
            if not file_system.holds(log.directory):  # A link to another disk, or a mount point.
                await log.close()
            elif await log.write_all():
                written.append(log)
        except (StorageError, KafkaStorageError) as error:
            problems.append(str(error))
        if number % LOGS_PER_SLICE == 0:
            await asyncio.sleep(0)
    try:
        await file_system.sync_later()
        # Only now: after a power loss, each file must have its old content or the new one.
        for number, log in enumerate(written, 1):
            log.flusher.replace_epochs()
            if number % LOGS_PER_SLICE == 0:
                await asyncio.sleep(0)
        await file_system.sync_later()
    except StorageError as error:
        return [*problems, str(error)]
    for number, log in enumerate(written, 1):
        log.close_synced()
        if number % LOGS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return problems
