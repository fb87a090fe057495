"""Large decisions pause, and stay right whatever happens during a pause."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from coordinator_fakes import GROUP, HOME, virtually
from large_groups import PARTITION_COUNT, PRODUCER_ID, LargeBroker

from raftlog.base import slices
from raftlog.base.errors import NotCoordinator
from raftlog.base.protocol.batches import decode_batch
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.steps import completed

TOPIC_COUNT = 500


@pytest.fixture(autouse=True)
def one_step_in_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "STEPS_PER_SLICE_MAX", 1)


def on_a_broker(
    scenario: Callable[[LargeBroker], Awaitable[None]],
    topic_count: int = TOPIC_COUNT,
    **settings: Any,
) -> None:
    async def main() -> None:
        broker = LargeBroker(topic_count, **settings)
        await broker.elected()
        await scenario(broker)

    virtually(main)


async def in_many_turns(work: Awaitable[Any]) -> Any:
    """Return the result, and check that no turn of the loop makes a fifth of all calls."""
    loop: Any = asyncio.get_running_loop()
    calls = Counter[int]()

    def count(frame: Any, event: str, _: Any) -> None:
        calls[loop.turn_count] += 1

    sys.setprofile(count)
    try:
        result = await work
    finally:
        sys.setprofile(None)
    assert max(calls.values()) < calls.total() / 5
    return result


def size_of(assignment: Any) -> int:
    return sum(map(len, assignment.values()))


def check_log(broker: LargeBroker) -> None:
    """Check that the codec in steps agrees with the plain one about each record of the log."""
    for batch in broker.replicas.logs[broker.groups.partition(GROUP)]:
        for _, _, key, value, _ in decode_batch(batch):
            assert key is not None
            record = codec.decode(key, value)
            assert record is not None
            assert codec.encode(record) == (key, value)
            assert value is None or completed(codec.decode_in_steps(key, value)) == record


@pytest.mark.parametrize("skipped", [0, 1], ids=["equal", "unequal"])
def test_consumers_join_in_steps(skipped: int) -> None:
    async def scenario(broker: LargeBroker) -> None:
        first = await in_many_turns(broker.join_consumer("a"))
        assert size_of(first.assignment) == TOPIC_COUNT * PARTITION_COUNT
        await in_many_turns(broker.join_consumer("b", topics=broker.names[skipped:]))
        kept = await broker.beat_consumer(first, owned=first.assignment)
        assert size_of(kept.assignment) == TOPIC_COUNT * PARTITION_COUNT // 2
        check_log(broker)
        members = dict(broker.described_consumers().members)
        await broker.reload(2)
        assert broker.described_consumers().members == members

    on_a_broker(scenario)


def test_share_consumers_join_in_steps() -> None:
    async def scenario(broker: LargeBroker) -> None:
        await in_many_turns(broker.beat_share("a", 0, broker.names))
        await asyncio.sleep(1)
        second = await in_many_turns(broker.beat_share("b", 0, broker.names[1:]))
        assert len(second.assignment) == TOPIC_COUNT - 1
        check_log(broker)

    on_a_broker(scenario)


def test_a_streams_member_joins_in_steps() -> None:
    async def scenario(broker: LargeBroker) -> None:
        first = await in_many_turns(broker.beat_streams("a", 0, topology=broker.topology()))
        assert len(first.tasks.active) == TOPIC_COUNT * PARTITION_COUNT
        check_log(broker)

    on_a_broker(scenario)


def test_offsets_are_committed_and_deleted_in_steps() -> None:
    async def offsets(broker: LargeBroker) -> Counter[int]:
        found = await broker.offsets(require_stable=False)
        return Counter(value.offset for value in found.values())

    async def scenario(broker: LargeBroker) -> None:
        await in_many_turns(broker.commit_all(broker.commit_request(1)))
        check_log(broker)
        await in_many_turns(broker.commit_all(broker.commit_request(2), in_transaction=True))
        assert await offsets(broker) == {1: len(broker.places)}
        await in_many_turns(broker.end_transaction(PRODUCER_ID, committed=True))
        assert await offsets(broker) == {2: len(broker.places)}
        await in_many_turns(broker.delete_offsets(broker.places))
        assert await offsets(broker) == {}

    on_a_broker(scenario)


def test_a_topic_that_grows_during_any_pause_is_noticed() -> None:
    async def scenario(broker: LargeBroker) -> None:
        last = await broker.join_consumer("a")
        for turn_count in range(1, 8):
            # The next heartbeat checks the topics, and finds that nothing has changed.
            broker.expand(broker.names[1], PARTITION_COUNT)
            await asyncio.sleep(0.01)
            checking = asyncio.ensure_future(broker.beat_consumer(last))
            for _ in range(turn_count):
                await asyncio.sleep(0)
            broker.expand(broker.names[0], PARTITION_COUNT + turn_count)
            last = await checking
            await asyncio.sleep(0.01)
            last = await broker.beat_consumer(last)
            assert len(broker.described_consumers().owners) == len(broker.places) + turn_count

    on_a_broker(scenario)


def test_a_commit_is_all_or_nothing_after_a_resignation_at_any_moment() -> None:
    async def scenario(broker: LargeBroker) -> None:
        for epoch in range(2, 24):
            committing = asyncio.ensure_future(broker.commit_all(broker.commit_request(epoch)))
            for _ in range(epoch):
                await asyncio.sleep(0)
            broker.groups.elected(HOME, epoch)
            (result,) = await asyncio.gather(committing, return_exceptions=True)
            await broker.groups.ready(GROUP)
            found = await broker.offsets(require_stable=False)
            counts = Counter(value.offset for value in found.values())
            assert set(counts.values()) <= {len(broker.places)}
            assert isinstance(result, NotCoordinator) or epoch in counts
        assert not isinstance(result, Exception), "the last commit must have had time to end"

    on_a_broker(scenario, topic_count=100)


def test_a_reader_gets_all_of_a_commit_or_none_of_it() -> None:
    async def scenario(broker: LargeBroker) -> None:
        committing = asyncio.ensure_future(broker.commit_all(broker.commit_request(1)))
        counts = set()
        while not committing.done():
            shard = await broker.groups.whole_shard(GROUP)
            found = shard.fetch(GROUP, broker.metadata.image, member_id=None, epoch=-1)
            counts.add(len(completed(found)))
            await asyncio.sleep(0)
        assert counts == {0, len(broker.places)}

    on_a_broker(scenario, topic_count=200)


def test_only_later_members_wait_for_the_assignment_interval() -> None:
    async def scenario(broker: LargeBroker) -> None:
        first = await broker.join_consumer("a")
        await broker.beat_consumer(first._replace(member_epoch=-1))
        first = await broker.join_consumer("b")
        assert size_of(first.assignment) == len(broker.places), "a first member must not wait"

        await asyncio.sleep(0.25)
        second = await broker.join_consumer("c")
        assert second.member_epoch == first.member_epoch
        assert second.heartbeat_interval_ms == pytest.approx(750, abs=1)
        await asyncio.sleep(second.heartbeat_interval_ms / 1000 + 0.001)
        second = await broker.beat_consumer(second)
        assert second.member_epoch > first.member_epoch
        assert second.heartbeat_interval_ms == broker.settings.group_consumer_heartbeat_interval_ms

    on_a_broker(scenario, topic_count=2, group_consumer_assignment_interval_ms=1000)


def test_an_unsubscribed_topic_does_not_return_while_the_assignment_waits() -> None:
    async def scenario(broker: LargeBroker) -> None:
        last = await broker.join_consumer("a")
        last = await broker.beat_consumer(last, topics=broker.names[:1], owned=last.assignment)
        await broker.beat_consumer(last, owned=last.assignment)
        assert len(broker.described_consumers().owners) == PARTITION_COUNT

    on_a_broker(scenario, topic_count=2, group_consumer_assignment_interval_ms=1000)
