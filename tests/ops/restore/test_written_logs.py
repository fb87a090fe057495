"""A restore reports success only if all its logs are on disk."""

from __future__ import annotations

import itertools
import random
import uuid
from typing import cast

import pytest

from raftlog.base.config.loading import load
from raftlog.base.environment import Environment, Network, SystemClock
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.storage.manager import LogManager
from raftlog.ops.restore.logs import write_logs
from raftlog.ops.restore.metadata import NewTopic
from raftlog.ops.restore.plan import NewLog
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_files import MemoryFiles

CLUSTER_ID = "restored"
TOPIC = NewTopic("orders", uuid.UUID(int=0xABCDEF), factors=(1,), configs={})
NAME = TopicPartition(TOPIC.name, 0)
BATCHES = [encode_batch([Record(0, 1_700_000_000_000, None, b"value")])] * 3
SETTINGS = load(
    overrides={
        "node.id": "1",
        "controller.quorum.voters": "1@127.0.0.1:2",
        "listeners": "PLAINTEXT://127.0.0.1:1,CONTROLLER://127.0.0.1:2",
        "log.dirs": "/data",
    }
)


class OneFailure:
    """Fails the operation of a kind that has this number."""

    def __init__(self, kind: str, number: int) -> None:
        self.path: str | None = None  # Where it has failed.
        self._kind = kind
        self._number = number
        self._numbers = itertools.count()

    def __call__(self, operation: str, path: str) -> None:
        if operation == self._kind and next(self._numbers) == self._number:
            self.path = path
            raise StorageError(f"can't {operation} {path}: Input/output error")


def environment_with(files: MemoryFiles) -> Environment:
    return Environment(SystemClock(), random.Random(1), files, cast(Network, None))


async def restore(files: MemoryFiles) -> None:
    await write_logs(
        environment_with(files),
        [SETTINGS],
        [NewLog(ArchiveName(TOPIC.name, TOPIC.topic_id, 0), None, BATCHES)],
        {TOPIC.name: TOPIC},
        {TOPIC.name: [(1,)]},
        cluster_id=CLUSTER_ID,
        leader_epoch=7,
        on_progress=lambda _: None,
    )


async def check_after_power_loss(files: MemoryFiles) -> None:
    files.on_operation = None
    files.crash(random.Random(1))
    manager = LogManager(environment_with(files), SETTINGS)
    await manager.open(CLUSTER_ID, 1)
    assert manager.logs[NAME].topic_id == TOPIC.topic_id
    assert manager.logs[NAME].log_end_offset == len(BATCHES)
    assert manager.high_watermarks[NAME] == len(BATCHES)
    manager.abandon()


@pytest.mark.parametrize("kind", ["open", "write", "sync", "sync_directory"])
def test_any_failed_operation_is_reported_or_costs_nothing(kind: str) -> None:
    reported_count = 0
    for number in itertools.count():
        failure = OneFailure(kind, number)
        files = MemoryFiles(failure)
        try:
            virtual_time.run(restore(files))
        except StorageError, KafkaStorageError:
            assert failure.path is not None
            reported_count += 1
            files.lock("/data/.lock")  # The failed restore has released the directory.
            continue
        virtual_time.run(check_after_power_loss(files))
        if failure.path is None:
            break
    assert reported_count > 0
