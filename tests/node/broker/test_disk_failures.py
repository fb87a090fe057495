"""The replica manager reports a failed disk once, and at once."""

from __future__ import annotations

import asyncio
import pathlib
import uuid
from typing import Any

import pytest
from replica_harness import PATIENT, T0, batch, one_broker, target

from raftlog.base.errors import (
    ErrorCode,
    KafkaStorageError,
    NotLeaderOrFollower,
    StorageError,
)
from raftlog.base.ids import TopicPartition
from tests.waiting import until

pytestmark = pytest.mark.failover


def test_a_failed_background_flush_is_reported_at_once(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not wait for the next record, which may come much later.

    Found by the simulation, seed 200911.
    """

    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            controller.configure("t", "flush.ms", "1")

            async def refuse(_end_offset: int, **_options: Any) -> None:
                raise StorageError("can't sync /data/t-0: input/output error")

            monkeypatch.setattr(broker.log().flusher, "flush", refuse)
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            await until(lambda: broker.disk_failures)
            assert broker.disk_failures == ["can't sync /data/t-0: input/output error"]
            assert broker.manager.disk_failed

    asyncio.run(main())


def test_a_failed_background_checkpoint_is_reported_at_once(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):

            async def refuse() -> None:
                raise StorageError(
                    "can't write /data/recovery-point-offset-checkpoint: no space left on device"
                )

            with monkeypatch.context() as patched:
                patched.setattr(broker.logs.directories[0], "_checkpoint_logs", refuse)
                controller.create_topic("t", (1,))  # Creating a log writes partition.metadata.
                await until(lambda: broker.disk_failures)
            assert broker.disk_failures == [
                "can't write /data/recovery-point-offset-checkpoint: no space left on device"
            ]

    asyncio.run(main())


def test_a_failed_disk_takes_all_partitions_offline_and_is_reported_once(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            heard: list[Any] = []
            broker.manager.add_leadership_listener(
                "t", lambda *what: None, lambda *what: heard.append(what)
            )
            parked = broker.manager.read(PATIENT, [target(0, index=1)])

            def refuse(*arguments: Any, **keywords: Any) -> Any:
                raise StorageError("can't write /data/t-0: No space left on device")

            monkeypatch.setattr(broker.log(), "append_as_leader", refuse)
            for index in (0, 1):
                with pytest.raises(KafkaStorageError):
                    broker.manager.append(
                        TopicPartition("t", index), batch("a"), acks=1, timeout_ms=0
                    )
            assert broker.disk_failures == ["can't write /data/t-0: No space left on device"]
            assert (await parked)[0].error_code == ErrorCode.kafka_storage_error
            assert sorted(heard) == [(0, 0), (1, 0)]
            # No log is created on a failed disk.
            controller.create_topic("u", (1,), topic_id=uuid.UUID(int=600))

    asyncio.run(main())


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_a_write_after_the_stop_is_no_disk_failure(tmp_path: pathlib.Path, is_killed: bool) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            if is_killed:
                await broker.kill()
        with pytest.raises(NotLeaderOrFollower, match="stopping"):
            broker.manager.append(T0, batch("late"), acks=1, timeout_ms=0)
        with pytest.raises(NotLeaderOrFollower, match="stopping"):
            broker.manager.append_mirrored(T0, batch("late"), timeout_ms=0)
        assert broker.disk_failures == []

    asyncio.run(main())
