"""Transactional ids on the coordinator runtime.

The tests cover waiting for the end of a transaction, failed writes, and elections.
"""

from __future__ import annotations

import asyncio

import pytest
from coordinator_fakes import virtually
from transaction_fakes import DATA, Broker

from raftlog.base.errors import ConcurrentTransactions, ErrorCode, NotEnoughReplicas, ProducerFenced
from raftlog.base.ids import TRANSACTION_STATE_TOPIC
from raftlog.node.core.coordinators.transactions.transaction import State


def test_the_next_transaction_waits_for_the_markers_of_the_last():
    async def scenario() -> None:
        one = Broker()
        await one.elected(1)
        producer = await one.init()
        assert await one.add(producer) is ErrorCode.none
        following = await one.end(producer)
        assert one.state is State.PREPARE_COMMIT
        assert await one.add(following, waits=False) is ErrorCode.concurrent_transactions
        assert await one.add(following) is ErrorCode.none
        assert [work.producer_epoch for work in one.markers.written] == [following.epoch]

        one.markers.is_open.clear()
        following = await one.end(following, committed=False)
        assert await one.add(following) is ErrorCode.concurrent_transactions
        one.markers.is_open.set()
        assert await one.add(following) is ErrorCode.none
        await one.coordinators.runtime.close()

    virtually(scenario)


def test_a_new_producer_aborts_the_transaction_of_the_old_one_and_starts():
    async def scenario() -> None:
        one = Broker()
        await one.elected(1)
        old = await one.init()
        await one.add(old)
        new = await one.init()
        assert new.id == old.id
        assert new.epoch == old.epoch + 2
        assert [(work.committed, work.producer_epoch) for work in one.markers.written] == [
            (False, old.epoch + 1)
        ]
        with pytest.raises(ProducerFenced):
            await one.end(old)
        await one.add(new)
        assert one.counts == (1, 0, 1, 0)
        await asyncio.sleep(60.1)
        assert one.counts == (0, 0, 2, 1)
        await one.coordinators.runtime.close()

    virtually(scenario)


def test_a_transaction_is_completed_although_its_last_record_could_not_be_written_at_first():
    async def scenario() -> None:
        one = Broker()
        await one.elected(1)
        producer = await one.init()
        await one.add(producer)
        following = await one.end(producer)
        one.replicas.refusal = NotEnoughReplicas("too few")
        await asyncio.sleep(3)
        assert one.state is State.PREPARE_COMMIT
        assert len(one.markers.written) == 1
        one.replicas.refusal = None
        await asyncio.sleep(1)
        assert one.state is State.COMPLETE_COMMIT
        assert len(one.markers.written) == 1
        assert await one.add(following) is ErrorCode.none
        await one.coordinators.runtime.close()

    virtually(scenario)


def test_the_next_coordinator_completes_what_the_last_had_prepared():
    async def scenario() -> None:
        first = Broker()
        await first.elected(1)
        producer = await first.init()
        await first.add(producer)
        first.markers.is_open.clear()
        await first.end(producer)
        with pytest.raises(ConcurrentTransactions):
            await first.init()
        await first.coordinators.runtime.close()
        second = Broker(first.replicas)
        await second.elected(2)
        assert second.state is State.COMPLETE_COMMIT
        assert [(work.coordinator_epoch, work.partitions) for work in second.markers.written] == [
            (2, {DATA})
        ]
        assert not first.markers.written
        await second.coordinators.runtime.close()

    virtually(scenario)


def test_the_records_are_in_the_topic_of_transactions():
    async def scenario() -> None:
        one = Broker()
        await one.elected(1)
        await one.init()
        assert {partition.topic for partition in one.replicas.logs} == {TRANSACTION_STATE_TOPIC}
        await one.coordinators.runtime.close()

    virtually(scenario)
