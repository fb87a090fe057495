"""A log directory compared with a simple model, across several restarts.

Each run ends with a kill, a power loss or a clean stop. Unlike in test_log_model.py, the next start
only knows what is on disk, including the checkpoints.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import cast

import pytest
from storage_helpers import (
    NAME,
    T0,
    TOPIC_ID,
    ManualClock,
    batch,
    config_of,
    read_whole,
    run,
    settings_for,
)

from raftlog.base.environment import Environment, Network
from raftlog.base.errors import StorageError
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.base.protocol.batches import decode_batch, iterate_batches
from raftlog.node.storage.disk import file_systems
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import seeds

pytestmark = pytest.mark.failover

LIVES = 8
CONFIG = config_of(segment_bytes=500, index_interval_bytes=100)


class SlowFiles(MemoryFiles):
    """Other tasks run before and after its slow operations."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng

    def fail_after(self, count: int) -> None:
        """Fail all operations but the next `count`."""
        operations = itertools.count()

        def fail(operation: str, path: str) -> None:
            if next(operations) >= count:
                raise StorageError(f"can't {operation} {path}: no power")

        self.on_operation = fail

    async def pause(self) -> None:
        for _ in range(self._rng.choice((0, 0, 1, 5, 20))):
            await asyncio.sleep(0)

    async def sync_directory_later(self, path: str) -> None:
        await self.pause()
        self.sync_directory(path)
        await self.pause()

    async def replace_later(self, path: str, content: bytes) -> None:
        await self.pause()
        self.replace(path, content)
        await self.pause()


class DirectoryModel:
    """One partition with a record per batch."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.files = SlowFiles(self.rng)
        self.records: list[tuple[LeaderEpoch, bytes]] = []  # The place is the offset.
        self.epoch: LeaderEpoch = 0
        self.count = 0
        self.durable_end: Offset = 0  # The records below must survive a power loss.
        self.kept_end: Offset = 0  # The records below must be there at the next start.
        self.deleted_end: Offset = 0  # The records below must not come back.

    async def live(self) -> None:
        environment = Environment(ManualClock(), random.Random(5), self.files, cast(Network, None))
        manager = LogManager(environment, settings_for("/data"))
        await manager.open("cluster", 1)
        log = manager.create(NAME, TOPIC_ID, CONFIG)
        await self.check(log)
        for _ in range(self.rng.randrange(40)):
            await self.rng.choice(
                (
                    self.append,
                    self.append,
                    self.append,
                    self.cut,
                    self.flush,
                    self.delete,
                    self.wait,
                )
            )(log, manager)
        end = self.rng.choice(
            ("kill", "power loss", "stop", "stop, then power loss", "power loss during a stop")
        )
        if end == "power loss during a stop":
            self.files.fail_after(self.rng.randrange(30))
        if "stop" in end:
            await manager.close()
        if end.startswith("stop"):
            self.durable_end = len(self.records)
        manager.abandon()
        self.kept_end = len(self.records)
        if "power loss" in end:
            self.files.crash(self.rng)
            self.files.on_operation = None
            self.kept_end = self.durable_end

    async def append(self, log: Log, _manager: LogManager) -> None:
        for _ in range(self.rng.randrange(1, 10)):
            self.count += 1
            value = b"%d" % self.count
            log.append_as_follower(
                batch(value, base_offset=len(self.records), leader_epoch=self.epoch)
            )
            self.records.append((self.epoch, value))

    async def cut(self, log: Log, manager: LogManager) -> None:
        """Truncate the log as a follower does when it gets a new leader."""
        end_offset = self.rng.randint(max(len(self.records) - 20, 0), len(self.records))
        log.truncate_to(end_offset)
        self.epoch += 1
        del self.records[log.log_end_offset :]
        self.deleted_end = min(self.deleted_end, end_offset)
        await self.flush(log, manager)

    async def flush(self, log: Log, _manager: LogManager) -> None:
        await log.flush()
        self.durable_end = len(self.records)

    async def delete(self, log: Log, manager: LogManager) -> None:
        """Delete records, then the segments below them."""
        log.advance_log_start(self.rng.randint(log.local_start_offset, log.log_end_offset))
        if self.rng.random() < 0.5:
            await manager.checkpoint_log_starts()
            self.deleted_end = log.local_start_offset
        log.delete_old_segments(T0, log.log_end_offset)

    async def wait(self, _log: Log, _manager: LogManager) -> None:
        await self.files.pause()

    async def check(self, log: Log) -> None:
        start = log.local_start_offset
        end = log.log_end_offset
        assert self.deleted_end <= start
        assert self.kept_end <= end <= len(self.records)
        batches = list(iterate_batches(await read_whole(log)))
        assert [
            (header.leader_epoch, decode_batch(data)[0].value) for header, data in batches
        ] == self.records[start:end]
        epochs: dict[LeaderEpoch, Offset] = {}
        for header, _ in batches:
            epochs.setdefault(header.leader_epoch, header.base_offset)
        assert log.epochs.entries() == list(epochs.items()) or start == end
        del self.records[end:]
        self.durable_end = max(self.durable_end, log.flusher.synced_offset)


@pytest.mark.parametrize("seed", seeds(15, 415, short=0, long=15))
def test_a_log_directory_through_several_lives(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # Half of them close the log as if there were thousands.
    monkeypatch.setattr(file_systems, "LOGS_SYNCED_EACH_MAX", seed % 2)
    model = DirectoryModel(seed)
    for _ in range(LIVES):
        run(model.live())
