"""A response from a cold cache is as full as one from a warm cache."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from replica_harness import CONSUMER, batch, one_broker, target

from raftlog.base.ids import TopicPartition
from raftlog.node.storage.log.log import Log

PARTITIONS = 20


@pytest.mark.parametrize("room", [PARTITIONS, 12.5])
@pytest.mark.parametrize("cold_every", [1, 3])
def test_the_ends_of_long_logs_share_one_response(
    tmp_path: Path, room: float, cold_every: int
) -> None:
    warm_read = Log.read

    def read(log: Log, offset: int, **limits: Any) -> Any:
        is_cold = log.topic_partition.partition % cold_every == 0 and limits["size_bytes_max"] > 0
        return None if is_cold else warm_read(log, offset, **limits)

    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", *[(1,)] * PARTITIONS)
            await broker.manager.wait_until_created()
            for index in range(PARTITIONS):
                for value in ("old" * 1000, "new"):
                    name = TopicPartition("t", index)
                    broker.manager.append(name, batch(value), acks=1, timeout_ms=60_000)
            limits = replace(CONSUMER, size_bytes_max=int(room * len(batch("new"))))
            targets = [target(1, index=index) for index in range(PARTITIONS)]
            with mock.patch.object(Log, "read", read):
                results = await broker.manager.read(limits, targets)
            served = [index for index, result in enumerate(results) if len(result.records)]
            assert served == list(range(int(room)))

    asyncio.run(main())
