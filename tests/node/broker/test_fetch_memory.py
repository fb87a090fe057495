"""Fetches copy only as many records as their connection has memory for."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from msgspec.structs import replace
from replica_harness import CONSUMER, batch, one_broker, target

from raftlog.base.ids import TopicPartition
from raftlog.node.broker.replication.leader import read_turns
from raftlog.node.broker.replication.partitions.read_types import Isolation
from raftlog.node.network.memory_budget import Account, MemoryBudget
from raftlog.node.server.answers import awaited
from tests.waiting import until

MIB = 2**20
PARTITIONS = 6
TARGETS = [target(0, index=index) for index in range(PARTITIONS)]
BATCH = batch("x" * 400_000)


def fill(controller, broker):
    controller.create_topic("t", *[(1,)] * PARTITIONS)
    for index in range(PARTITIONS):
        for _ in range(2):
            broker.manager.append(TopicPartition("t", index), BATCH, acks=1, timeout_ms=60_000)


def account_of(budget):
    return Account(budget, mock.Mock(transfer_position=lambda: None))


def limits_of(account, **changed):
    return replace(CONSUMER, size_bytes_max=50 * MIB, memory=account, **changed)


def size_of(results):
    assert not any(result.error_code for result in results)
    return sum(len(result.records) for result in results)


@pytest.mark.parametrize("isolation", list(Isolation))
def test_responses_get_shorter_and_then_wait_in_line(tmp_path, isolation):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            fill(controller, broker)
            budget = MemoryBudget(8 * MIB)
            sizes = []
            accounts = []
            while not budget.is_short:
                accounts.append(account_of(budget))
                limits = limits_of(accounts[-1], isolation=isolation)
                fetch = asyncio.ensure_future(awaited(broker.manager.read(limits, TARGETS)))
                await until(lambda fetch=fetch: fetch.done() or budget.is_short)
                if fetch.done():
                    sizes.append(size_of(fetch.result()))
                    assert sizes[-1] == accounts[-1].response_bytes
            assert len(sizes) > 2
            assert sizes[0] > sizes[-1] >= len(BATCH)
            assert sum(sizes) <= budget.size_bytes_max

            accounts[0].response_sent(sizes[0])
            assert size_of(await fetch) == accounts[-1].response_bytes >= len(BATCH)

    asyncio.run(main())


def test_a_fetch_that_waits_for_more_records_holds_no_memory(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            fill(controller, broker)
            account = account_of(MemoryBudget(48 * MIB))
            limits = limits_of(account, size_bytes_min=40 * MIB, wait_ms_max=600_000)
            fetch = broker.manager.read(limits, TARGETS[:2])
            assert not fetch.done()
            assert not account.response_bytes
            broker.manager._fetch_service.purgatory.close()
            assert size_of(await fetch) == account.response_bytes == 4 * len(BATCH)

    asyncio.run(main())


def test_a_response_that_is_cut_short_does_not_wait_for_its_minimum_size(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            fill(controller, broker)
            account = account_of(MemoryBudget(4 * MIB))
            limits = limits_of(account, size_bytes_min=4 * MIB, wait_ms_max=600_000)
            assert 0 < size_of(broker.manager.read(limits, TARGETS)) < 4 * MIB

    asyncio.run(main())


def test_many_fetches_at_once_are_spread_over_turns_of_the_event_loop(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            fill(controller, broker)
            accounts = [account_of(budget) for budget in [MemoryBudget(-1)] * 20]
            fetches = [broker.manager.read(limits_of(each), TARGETS) for each in accounts]
            assert sum(each.response_bytes for each in accounts) < 2 * read_turns.TURN_BYTES_MAX
            for fetch in fetches:
                assert size_of(await awaited(fetch)) >= len(BATCH)

    asyncio.run(main())


def test_a_copied_partition_gets_its_turn_beside_one_that_needs_no_memory(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            fill(controller, broker)
            broker.log(index=0).segments.active.has_empty_batches = True  # So it is copied.
            account = account_of(MemoryBudget(200_000))
            limits = limits_of(account, takes_ranges=True)
            results = await awaited(broker.manager.read(limits, TARGETS[:2]))
            assert len(results[0].records) >= len(BATCH)

    asyncio.run(main())


def test_a_batch_above_the_limits_of_the_fetch_needs_only_its_own_size(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            fill(controller, broker)
            account = account_of(MemoryBudget(200_000))
            wanted = [target(0, size_bytes_max=100)]
            results = await awaited(broker.manager.read(limits_of(account), wanted))
            assert size_of(results) == account.response_bytes == len(BATCH)

    asyncio.run(main())
