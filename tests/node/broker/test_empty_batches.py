"""Consumers of a compacted topic get no empty batches, however they are read. Followers get all."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace
from replica_harness import CONSUMER, T0, batch, content_of, follower, one_broker, target

from raftlog.base.protocol.batches import iterate_headers, parse_header
from raftlog.base.protocol.partial_batches import without_records

COUNTS = [1, 0, 0, 1, 0, 1, 0]


@pytest.mark.parametrize("value_bytes", [10, 100_000], ids=["small", "large enough for sendfile"])
@pytest.mark.parametrize(
    "is_rolled", [True, False], ids=["cleaned here", "copied from an earlier leader"]
)
def test_only_followers_get_empty_batches(
    tmp_path: Path, value_bytes: int, is_rolled: bool
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=1)
            controller.create_topic("t", (1, 2))
            controller.change(0, isr=(1,))
            controller.configure("t", "cleanup.policy", "compact")
            await broker.manager.wait_until_created()
            for offset, count in enumerate(COUNTS):
                whole = batch("x" * value_bytes, base_offset=offset, leader_epoch=0)
                broker.log().append_as_follower(
                    whole if count else without_records(parse_header(whole))
                )
            if is_rolled:
                broker.log().roll()
            else:
                controller.change(0, leader=2, isr=(1, 2))
                controller.change(0, leader=1, isr=(1,))
            broker.manager.append(T0, batch("last"), acks=1, timeout_ms=60_000)

            found = []
            for limits in (replace(CONSUMER, takes_ranges=True), follower(2)):
                results = broker.manager.read(limits, [target(0)])
                (fetched,) = results if isinstance(results, list) else await results
                records = await content_of(fetched.records)
                found.append(
                    [
                        header.base_offset
                        for _, header in iterate_headers(records)
                        if header.base_offset < len(COUNTS)
                    ]
                )
            assert found == [[0, 3, 5], list(range(len(COUNTS)))]

    asyncio.run(main())
