"""Another program cuts a segment's file while the node is running."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from msgspec.structs import replace
from replica_harness import CONSUMER, T0, batch, follower, one_broker, target

from raftlog.base.errors import KafkaStorageError
from raftlog.node.broker.replication.partitions.read_types import FetchLimits

BATCH = batch("x" * 20_000)


@pytest.mark.parametrize(
    "limits",
    [CONSUMER, replace(CONSUMER, takes_ranges=True), follower(2)],
    ids=["copy", "range", "follower"],
)
@pytest.mark.parametrize(
    ("offset", "size_bytes_max"),
    [
        pytest.param(10, 1, id="one-byte"),
        pytest.param(10, 200_000, id="medium-fetch"),
        pytest.param(10, 1 << 20, id="large-fetch"),
        pytest.param(12, 1 << 20, id="later-offset"),
    ],
)
def test_a_fetch_of_the_lost_bytes_fails(
    tmp_path: Path,
    limits: FetchLimits,
    offset: int,
    size_bytes_max: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 2, epoch=1)
            controller.create_topic("t", (1, 2) if limits.is_follower else (1,))
            for _ in range(30):
                broker.manager.append(T0, BATCH, acks=1, timeout_ms=60_000)
            path = broker.log().segments.active.path()
            os.truncate(path, 10 * len(BATCH) + 5000)
            found = broker.manager.read(limits, [target(offset, size_bytes_max=size_bytes_max)])
            (fetched,) = found if isinstance(found, list) else await found
            assert (fetched.error_code, len(fetched.records)) == (KafkaStorageError.code, 0)
            assert f"{path} was cut" in caplog.text

    asyncio.run(main())
