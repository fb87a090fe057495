"""Transactions in one partition: verification, end markers and the last stable offset.

The tests go through the replica manager.
"""

from __future__ import annotations

import asyncio
import pathlib

import pytest
from replica_harness import T0, Broker, batch, brokers, one_broker

from raftlog.base.errors import (
    InvalidProducerEpoch,
    InvalidTxnState,
    NotLeaderOrFollower,
    OutOfOrderSequenceNumber,
    TransactionCoordinatorFenced,
)
from raftlog.base.protocol.batches import Record, encode_batch, iterate_batches
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.read_types import Fetched, FetchLimits, Isolation
from raftlog.node.core.log.producers import EndMarker
from tests.waiting import until

pytestmark = pytest.mark.failover

PRODUCER = 7


def part(sequence: int, *, epoch: int = 0, producer: int = PRODUCER) -> bytes:
    """A batch of a transaction."""
    return batch(
        "x" * 300,
        producer_id=producer,
        producer_epoch=epoch,
        base_sequence=sequence,
        transactional=True,
    )


async def write(
    broker: Broker,
    sequence: int,
    *,
    epoch: int = 0,
    producer: int = PRODUCER,
    transaction_version: int = 0,
) -> int:
    """Verify and append a batch, and return its offset."""
    verification = broker.manager.begin_verification(
        T0,
        producer_id=producer,
        producer_epoch=epoch,
        first_sequence=sequence,
        transaction_version=transaction_version,
    )
    records = part(sequence, epoch=epoch, producer=producer)
    appended = broker.manager.append(
        T0, records, acks=-1, timeout_ms=60_000, verification=verification
    )
    return (await appended if isinstance(appended, asyncio.Future) else appended).first_offset


async def end(
    broker: Broker,
    *,
    committed: bool = True,
    epoch: int = 0,
    coordinator_epoch: int = 0,
    producer: int = PRODUCER,
    version: int = 0,
) -> int:
    marker = EndMarker(committed=committed, coordinator_epoch=coordinator_epoch)
    appended = await broker.manager.append_marker(
        T0, producer_id=producer, producer_epoch=epoch, marker=marker, transaction_version=version
    )
    return appended.first_offset


def stable_offset(broker: Broker) -> int:
    return broker.manager._hosted.find(T0).last_stable_offset


def test_the_last_stable_offset_waits_for_the_oldest_transaction(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            assert await write(broker, 0) == 0
            assert await write(broker, 0, producer=8) == 1
            assert await write(broker, 1) == 2  # Nothing to verify: the transaction is open.
            assert stable_offset(broker) == 0
            assert await end(broker, producer=8) == 3
            assert stable_offset(broker) == 0
            assert await end(broker) == 4
            assert stable_offset(broker) == 5
            assert await end(broker) == 5  # A coordinator repeats markers.
            assert stable_offset(broker) == 6

    asyncio.run(main())


def test_after_a_start_compaction_waits_until_the_markers_are_committed(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await write(one, 0)
            await two.kill()
            ending = asyncio.create_task(end(one))
            await until(lambda: one.log().log_end_offset == 2)
            assert one.manager._compaction_limits.stable_offset(T0) == 0
            ending.cancel()
            await one.close()

            one = await Broker(tmp_path, 1, controller).join(epoch=3)
            await one.manager.wait_until_created()
            assert one.manager.high_watermark(T0) == 1
            assert one.manager._compaction_limits.stable_offset(T0) is None
            controller.change(0, isr=(1,))
            await until(lambda: one.manager._compaction_limits.stable_offset(T0) == 2)

    asyncio.run(main())


def test_a_batch_after_the_end_of_its_transaction_is_refused(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            manager = broker.manager
            with pytest.raises(InvalidTxnState):
                manager.append(T0, part(0), acks=1, timeout_ms=0)
            verification = manager.begin_verification(
                T0, producer_id=PRODUCER, producer_epoch=0, first_sequence=0
            )
            await end(broker, committed=False)  # While the coordinator's answer is on its way.
            with pytest.raises(InvalidTxnState):
                manager.append(T0, part(0), acks=1, timeout_ms=0, verification=verification)
            with pytest.raises(InvalidTxnState):
                await manager.append_internal(T0, part(-1), verification=verification)
            with pytest.raises(InvalidTxnState):
                await manager.append_internal(T0, part(-1))
            assert await write(broker, 0) == 1
            await end(broker)
            # A repeated batch is recognized after the transaction, too.
            assert await write(broker, 0) == 1
            with pytest.raises(InvalidTxnState):
                manager.append(T0, part(1), acks=1, timeout_ms=0)

    asyncio.run(main())


def test_the_marker_of_the_last_transaction_does_not_disturb_the_next_one(
    tmp_path: pathlib.Path,
) -> None:
    """From version 2 on, a producer begins its next transaction while markers of the last one are
    on their way.
    """

    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            await write(broker, 0, transaction_version=2)
            last = broker.manager.begin_verification(
                T0, producer_id=PRODUCER, producer_epoch=1, first_sequence=0, transaction_version=2
            )
            await end(broker, epoch=1, version=2)
            await end(broker, epoch=1, version=2)
            broker.manager.append(T0, part(0, epoch=1), acks=1, timeout_ms=0, verification=last)
            await end(broker, epoch=2, version=2)
            late = broker.manager.begin_verification(
                T0, producer_id=PRODUCER, producer_epoch=2, first_sequence=0, transaction_version=2
            )
            await end(broker, epoch=3, version=2)
            with pytest.raises(InvalidProducerEpoch):
                broker.manager.append(T0, part(0, epoch=2), acks=1, timeout_ms=0, verification=late)

    asyncio.run(main())


def test_a_later_batch_does_not_overtake_the_first(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            first = broker.manager.begin_verification(
                T0, producer_id=PRODUCER, producer_epoch=0, first_sequence=0
            )
            with pytest.raises(OutOfOrderSequenceNumber):
                await write(broker, 1)
            broker.manager.append(T0, part(0), acks=1, timeout_ms=0, verification=first)
            assert await write(broker, 1) == 1
            with pytest.raises(OutOfOrderSequenceNumber):
                await write(broker, 5, producer=8, transaction_version=2)

    asyncio.run(main())


def test_markers_are_fenced_by_both_epochs(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            await write(broker, 0, epoch=3)
            with pytest.raises(InvalidProducerEpoch):
                await end(broker, epoch=2)
            with pytest.raises(InvalidProducerEpoch):
                # Since version 2 the marker has the next epoch.
                await end(broker, epoch=3, version=2)
            await end(broker, epoch=4, version=2, coordinator_epoch=5)
            await end(broker, epoch=4, version=2, coordinator_epoch=5)
            with pytest.raises(TransactionCoordinatorFenced):
                await end(broker, epoch=4, coordinator_epoch=4)
            with pytest.raises(InvalidProducerEpoch):
                await write(broker, 1, epoch=3)
            with pytest.raises(InvalidTxnState):
                plain = encode_batch(
                    [Record(0, 0, None, b"x")],
                    producer_id=PRODUCER,
                    producer_epoch=4,
                    base_sequence=1,
                )
                await write(broker, 0, epoch=4)
                broker.manager.append(T0, plain, acks=1, timeout_ms=0)
            controller.change(0, leader=2)
            with pytest.raises(NotLeaderOrFollower):
                await end(broker, epoch=4)

    asyncio.run(main())


async def read(
    broker: Broker,
    offset: int,
    *,
    wait_ms_max: int = 0,
    isolation: Isolation = Isolation.READ_COMMITTED,
) -> Fetched:
    limits = FetchLimits(
        wait_ms_max=wait_ms_max,
        size_bytes_min=1,
        size_bytes_max=1 << 20,
        isolation=isolation,
        rack="",
    )
    answer = broker.manager.read(limits, [FetchTarget("t", 0, offset, 1 << 20)])
    return (answer if isinstance(answer, list) else await answer)[0]


def offsets_of(fetched: Fetched) -> list[int]:
    return [
        offset
        for header, _ in iterate_batches(fetched.records)
        for offset in range(header.base_offset, header.end_offset)
    ]


def test_readers_of_committed_records_get_aborted_transactions_named(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2, {"log.segment.bytes": "1024"}) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await write(one, 0)
            for sequence in range(6):
                await write(one, sequence, producer=8)
            assert offsets_of(await read(one, 0)) == []
            await end(one, producer=8)  # 7
            await end(one, committed=False)  # 8
            await write(one, 1)  # 9
            assert len(one.log().segments) > 2
            fetched = await read(one, 0)
            assert (fetched.high_watermark, fetched.last_stable_offset, fetched.aborted) == (
                10,
                9,
                [(PRODUCER, 0)],
            )
            assert offsets_of(fetched)[0] == 0
            assert offsets_of(await read(one, 8)) == [8]
            assert offsets_of(await read(one, 8, isolation=Isolation.READ_UNCOMMITTED)) == [8, 9]
            assert (await read(one, 0, isolation=Isolation.READ_UNCOMMITTED)).aborted == ()
            assert (
                await one.manager.list_offset(T0, -1, isolation=Isolation.READ_COMMITTED)
            ).offset == 9
            await until(lambda: two.manager.high_watermark(T0) == 10)
            again = await read(two, 0)  # Consumers may read from followers.
            assert (again.last_stable_offset, again.aborted, offsets_of(again)) == (
                9,
                [(PRODUCER, 0)],
                offsets_of(fetched),
            )

    asyncio.run(main())


def test_a_read_of_committed_records_waits_for_the_end_of_the_transaction(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await write(one, 0)
            await until(lambda: two.manager.high_watermark(T0) == 1)
            waiting = [
                asyncio.ensure_future(read(host, 0, wait_ms_max=600_000)) for host in (one, two)
            ]
            await write(one, 1)  # Moves the high watermark, but not the last stable offset.
            await until(lambda: two.manager.high_watermark(T0) == 2)
            await asyncio.sleep(0)
            assert not any(read.done() for read in waiting)
            await end(one)
            for fetched in await asyncio.gather(*waiting):
                assert (offsets_of(fetched), fetched.last_stable_offset) == ([0, 1], 3)

    asyncio.run(main())
