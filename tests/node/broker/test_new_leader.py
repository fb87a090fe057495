"""A new leader, and idempotent producers whose earlier batches it lacks."""

from __future__ import annotations

import asyncio
import pathlib

import pytest
from replica_harness import T0, batch, one_broker

from raftlog.base.errors import NotEnoughReplicas


@pytest.mark.parametrize("leader_epoch", [0, 1], ids=["first leader", "later leader"])
def test_the_first_batch_of_a_producer_must_come_first(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch, leader_epoch: int
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), leader_epoch=leader_epoch)

            def append(producer_id: int, sequence: int) -> None:
                records = batch(
                    "x", producer_id=producer_id, producer_epoch=0, base_sequence=sequence
                )
                broker.manager.append(T0, records, acks=1, timeout_ms=1000)

            with pytest.raises(NotEnoughReplicas):
                append(5, 1)
            append(5, 0)
            append(5, 1)
            with pytest.raises(NotEnoughReplicas):
                append(7, 4)
            append(7, 4)  # It was forgotten, and has nothing else in flight.
            # The leader is no longer new.
            monkeypatch.setattr(
                "raftlog.node.broker.replication.partitions.partition.NEW_LEADER_MS", 0
            )
            append(6, 1)

    asyncio.run(main())
