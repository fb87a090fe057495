"""A topic is deleted and created again while a checkpoint is on its way to a slow disk."""

from __future__ import annotations

import asyncio
import random
import uuid
from typing import cast

import pytest
from storage_helpers import NAME, TOPIC_ID, ManualClock, append, batch, config_of, run, settings_for

from raftlog.base.environment import Environment, Network
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files.checkpoints import (
    HIGH_WATERMARKS,
    RECOVERY_POINTS,
    TOPIC_IDS,
    OffsetCheckpoints,
    tag_of,
)
from raftlog.testing.simulation.memory_files import MemoryFiles

NEW_ID = uuid.UUID(int=0xBEEF)


class SlowFile:
    """Holds up each write of one file until the test lets it pass."""

    def __init__(self, files: MemoryFiles, name: str) -> None:
        self.waiting: asyncio.Queue[asyncio.Event] = asyncio.Queue()
        self._name = name
        files.sync_delay = self._delay

    async def _delay(self, path: str) -> None:
        if path.endswith(self._name):
            may_pass = asyncio.Event()
            self.waiting.put_nowait(may_pass)
            await may_pass.wait()


async def started(files: MemoryFiles) -> LogManager:
    environment = Environment(ManualClock(), random.Random(5), files, cast(Network, None))
    manager = LogManager(environment, settings_for("/data"))
    await manager.open("cluster", 1)
    return manager


@pytest.mark.parametrize("is_cancelled", [False, True], ids="is_cancelled={}".format)
def test_a_log_is_forgotten_although_a_write_without_it_has_begun(is_cancelled: bool) -> None:
    async def main() -> None:
        files = MemoryFiles()
        stored = OffsetCheckpoints(files, "/data")
        await stored.write(RECOVERY_POINTS, {NAME: 7})
        slow = SlowFile(files, RECOVERY_POINTS)
        writing = asyncio.create_task(stored.write(RECOVERY_POINTS, {}))
        await slow.waiting.get()
        if is_cancelled:
            writing.cancel()
            await asyncio.wait([writing])

        stored.forget(NAME, known=())

        assert OffsetCheckpoints(files, "/data").read(RECOVERY_POINTS) == {}
        writing.cancel()

    run(main())


def test_the_topic_ids_of_the_last_clean_stop_may_be_outdated() -> None:
    async def main() -> None:
        files = MemoryFiles()
        before = OffsetCheckpoints(files, "/data", tags=lambda: {NAME: tag_of(TOPIC_ID)})
        await before.write(TOPIC_IDS, {NAME: TOPIC_ID.int})

        after = OffsetCheckpoints(files, "/data", tags=lambda: {NAME: tag_of(NEW_ID)})
        assert after.read_topic_ids() == {NAME: TOPIC_ID.int}
        await after.restore()

        assert after.reject_others(NAME, NEW_ID) == []
        assert after.rebuilt == []

    run(main())


def test_an_offset_that_a_slow_write_has_put_back_is_ignored_and_is_no_damage() -> None:
    async def main() -> None:
        files = MemoryFiles()
        manager = await started(files)
        append(manager.create(NAME, TOPIC_ID, config_of()), batch())
        slow = SlowFile(files, HIGH_WATERMARKS)
        writing = asyncio.create_task(manager.checkpoint_high_watermarks({NAME: 1}))
        first_write = await slow.waiting.get()
        manager.create(NAME, NEW_ID, config_of())
        first_write.set()
        await slow.waiting.get()
        writing.cancel()
        manager.abandon()
        files.sync_delay = None
        assert OffsetCheckpoints(files, "/data").read(HIGH_WATERMARKS) == {NAME: 1}

        manager = await started(files)

        assert manager.logs[NAME].topic_id == NEW_ID
        assert NAME not in manager.high_watermarks
        assert manager.directories[0].take_rebuilt() == []
        await manager.close()

    run(main())
