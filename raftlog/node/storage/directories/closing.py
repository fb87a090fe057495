"""Closes thousands of logs cleanly, with two syncs of their file system instead of many each.

Invariant: a recovery point moves only after everything below it is on disk. The steps are:

1. Write the pending files of all logs. New leader epochs go to temporary files.
2. Sync the file system.
3. Rename the temporary files, and sync the file system again.
4. Move the recovery points, and close the logs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from raftlog.base.environment import FileSystem
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.node.storage.log.log import Log

LOGS_PER_SLICE: Final = 10  # Written in one turn of the event loop.


async def close_together(logs: Iterable[Log], file_system: FileSystem) -> list[str]:
    """Sync and close the logs. Return a message for each error.

    After a failed sync of the file system, no recovery point moves. The next startup then checks
    and rewrites everything that was not on disk before.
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
        # Rename only after the sync, so that a power loss leaves each file with either its old or
        # its new content.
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
