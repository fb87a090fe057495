"""The coordinator runtime under elections, crashes and failed writes.

The shard in these tests is a counter per key.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import pytest
from coordinator_fakes import PARTITIONS, Channel, LoopClock, MemoryReplicas, image, virtually
from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import (
    ApiError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    InvalidRecord,
    NotCoordinator,
    NotEnoughReplicas,
    PolicyViolation,
)
from raftlog.base.ids import Offset
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.partition import ANSWERS_PER_TURN, Decide
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.core.coordinators.shard import (
    LATER,
    DelayedReply,
    KeyValue,
    Outcome,
    Ticket,
    TurnContext,
)
from raftlog.node.core.coordinators.tenants import GROUPS
from raftlog.node.core.metadata.entities import MetadataDelta
from raftlog.testing.simulation.virtual_time import VirtualTimeLoop
from tests.seeds import seeds

SETTINGS = Settings(
    node_id=1,
    controller_quorum_voters=("1@127.0.0.1:1",),
    process_roles=("broker",),
    offsets_topic_num_partitions=PARTITIONS,
)
IDLE_MS = 60_000
KEYS = ("a", "b", "c", "d")


class Count(NamedTuple):
    """The record of a counter. The value None is a tombstone."""

    key: str
    value: int | None


class CounterShard:
    """Counters that are deleted after a minute without changes.

    Clients may wait until a counter reaches a value.
    """

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.deadlines_ms: dict[str, int] = {}
        self.waiting: dict[str, list[tuple[int, Ticket]]] = {}

    # -- the Shard protocol

    def replay(self, record: Count, offset: Offset) -> None:
        if record.value is None:
            self.counts.pop(record.key, None)
        else:
            self.counts[record.key] = record.value

    def loaded(self, context: TurnContext) -> Iterator[str]:
        for key in list(self.counts):
            self.deadlines_ms[key] = context.now.monotonic_ms + IDLE_MS
            yield key

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[str]:
        """Delete the counter that has the name of a deleted topic."""
        for name in delta.deleted_topics.values():
            self.deadlines_ms[name] = 0
            yield name

    def next_deadline_ms(self, key: str) -> int | None:
        return self.deadlines_ms.get(key) if key in self.counts else None

    def expire(self, key: str, context: TurnContext) -> Outcome[str]:
        if key not in self.counts or context.now.monotonic_ms < self.deadlines_ms[key]:
            return Outcome("")
        return Outcome("the counter ends", [Count(key, None)])

    def hand_over(self, successor: CounterShard) -> Iterator[str]:
        successor.counts = self.counts
        self.counts = {}
        yield from successor.counts

    def unload(self) -> Iterator[str]:
        while self.counts:
            yield self.counts.popitem()[0]

    # -- decisions

    def add(self, key: str, number: int, context: TurnContext) -> Outcome[int]:
        if number < 0:
            raise PolicyViolation("counters only grow")
        self.deadlines_ms[key] = context.now.monotonic_ms + IDLE_MS
        count = self.counts.get(key, 0) + number
        waiting = self.waiting.get(key, [])
        self.waiting[key] = [(target, ticket) for target, ticket in waiting if target > count]
        answers = [DelayedReply(ticket, count) for target, ticket in waiting if target <= count]
        return Outcome(count, [Count(key, count)], answers)

    def wait_for(self, key: str, target: int, context: TurnContext) -> Outcome[int]:
        self.waiting.setdefault(key, []).append((target, context.ticket))
        return Outcome(LATER)

    def restart(self, key: str, number: int, context: TurnContext) -> Outcome[int]:
        """Write twice in one turn. No other turn may see the state in between."""
        return Outcome(
            records=[Count(key, None)], then=lambda shard, context: shard.add(key, number, context)
        )

    def double_elsewhere(self, key: str, context: TurnContext) -> Outcome[None]:
        """Start background work whose result becomes another decision."""
        return Outcome(None, [Count(key, self.counts[key])], work=[(key, self.counts[key])])


def encode(record: Count) -> KeyValue:
    return record.key.encode(), None if record.value is None else b"%d" % record.value


def decode(key: bytes, value: bytes | None) -> Count | None:
    if key == b"unknown kind":
        return None
    if key == b"malformed":
        raise InvalidRecord("not a number")
    return Count(key.decode(), None if value is None else int(value))


failures_of_work: list[Exception] = []


async def double(work: tuple[str, int]) -> Decide[CounterShard, int]:
    if failures_of_work:
        raise failures_of_work.pop()
    await asyncio.sleep(1)
    key, number = work
    return lambda shard, context: shard.add(key, number, context)


class Broker:
    """One of several brokers that lead the partitions of the same logs in turn."""

    def __init__(self, replicas: MemoryReplicas | None = None) -> None:
        self.replicas = replicas or MemoryReplicas()
        self.metadata = MetadataFollower(image())
        environment = Environment(
            clock=LoopClock(), random=random.Random(1), files=None, network=None
        )  # type: ignore[arg-type]
        topics = AutoTopics(
            SETTINGS,
            metadata=self.metadata,
            channel=Channel(self.metadata),
            clock=environment.clock,
        )
        tenant = replace(
            GROUPS,
            new_shard=CounterShard,
            encode=encode,
            decode=decode,
            encode_in_steps=None,
            decode_in_steps=None,
        )
        self.runtime = CoordinatorRuntime(
            tenant,
            double,
            environment,
            SETTINGS,
            replicas=self.replicas,
            metadata=self.metadata,
            auto_topics=topics,
        )
        self.runtime.start()

    async def elected(self, epoch: int = 1) -> None:
        for partition in range(PARTITIONS):
            self.runtime.elected(partition, epoch)
        await asyncio.sleep(0.01)

    async def add(self, key: str, number: int = 1) -> int:
        return await self.runtime.decide(
            key, lambda shard, context: shard.add(key, number, context)
        )

    async def wait_for(self, key: str, target: int) -> int:
        return await self.runtime.decide(
            key, lambda shard, context: shard.wait_for(key, target, context)
        )

    def count(self, key: str) -> int | None:
        return self.runtime.shard(key).counts.get(key)


def test_turns_see_earlier_changes_and_responses_follow_the_commit():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        waiting = asyncio.ensure_future(one.wait_for("a", 3))
        assert await asyncio.gather(*(one.add("a") for _ in range(3))) == [1, 2, 3]
        assert await waiting == 3

        one.replicas.is_held = True
        adding = asyncio.ensure_future(one.add("a"))
        waiting = asyncio.ensure_future(one.wait_for("a", 4))
        await asyncio.sleep(1)
        assert (adding.done(), waiting.done(), one.count("a")) == (False, False, 3)
        assert one.replicas.appends == 4
        one.replicas.release()
        assert await adding == 4

        with pytest.raises(PolicyViolation):
            await one.add("a", -1)
        assert await one.add("a") == 5, "a refused request must end its turn"
        assert await waiting == 5
        await one.runtime.close()

    virtually(scenario)


def test_a_thousand_waiting_requests_are_answered_in_several_turns_of_the_loop():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        waiting = [asyncio.ensure_future(one.wait_for("a", 1)) for _ in range(1000)]
        await asyncio.sleep(1)
        await one.add("a")
        counts = [0]
        while counts[-1] < len(waiting):
            await asyncio.sleep(0)
            counts.append(sum(request.done() for request in waiting))
        assert (
            max(later - earlier for earlier, later in itertools.pairwise(counts))
            <= ANSWERS_PER_TURN
        )
        assert {request.result() for request in waiting} == {1}
        await one.runtime.close()

    virtually(scenario)


def test_waiting_requests_get_their_replies_even_if_the_next_step_fails():
    def refuse(shard: CounterShard, context: TurnContext) -> Outcome[int]:
        raise PolicyViolation("not now")

    def add_and_fail(shard: CounterShard, context: TurnContext) -> Outcome[int]:
        added = shard.add("a", 1, context)
        return Outcome(LATER, added.records, added.answers, then=refuse)

    async def scenario() -> None:
        one = Broker()
        await one.elected()
        waiting = [asyncio.ensure_future(one.wait_for("a", 1)) for _ in range(3 * ANSWERS_PER_TURN)]
        await asyncio.sleep(1)
        with pytest.raises(PolicyViolation):
            await one.runtime.decide("a", add_and_fail)
        assert set(await asyncio.gather(*waiting)) == {1}
        await one.runtime.close()

    virtually(scenario)


def test_a_failed_write_changes_nothing_and_a_late_one_takes_effect():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a")
        waiting = asyncio.ensure_future(one.wait_for("a", 2))
        await asyncio.sleep(0)
        one.replicas.refusal = NotEnoughReplicas("too few")
        for request in (one.add("a"), waiting):
            with pytest.raises(CoordinatorNotAvailable):
                await request
        one.replicas.refusal = None
        assert (one.count("a"), await one.add("a")) == (1, 2)

        one.replicas.is_held = True
        with pytest.raises(CoordinatorNotAvailable):
            await one.add("a")
        assert one.count("a") == 2
        one.replicas.release()
        await asyncio.sleep(0.01)
        assert (one.count("a"), await one.add("a")) == (3, 4)
        await one.runtime.close()

    virtually(scenario)


def test_a_partition_is_loaded_again_if_a_committed_record_cannot_be_applied(
    monkeypatch: pytest.MonkeyPatch,
):
    replay = CounterShard.replay
    failures = [RuntimeError("unexpected")]

    def fail_once(self: CounterShard, record: Count, offset: Offset) -> None:
        if failures and record.key == "broken":
            raise failures.pop()
        replay(self, record, offset)

    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a")
        monkeypatch.setattr(CounterShard, "replay", fail_once)

        def add(key: str) -> Awaitable[int]:
            return one.runtime.decide(
                "a", lambda shard, context: shard.add(key, 1, context), is_pipelined=True
            )

        one.replicas.is_held = True
        batch = [asyncio.ensure_future(add(key)) for key in ("a", "broken", "b")]
        await asyncio.sleep(0.01)
        later = asyncio.ensure_future(add("later"))
        await asyncio.sleep(0.01)
        one.replicas.held.pop(0)()
        await asyncio.sleep(0.01)
        assert await batch[0] == 2
        for request in (*batch[1:], later):
            with pytest.raises(NotCoordinator):
                await request
        with pytest.raises(CoordinatorLoadInProgress):
            one.count("a")
        one.replicas.release()
        assert await add("b") == 2, "the partition must take requests again"
        assert one.runtime.shard("a").counts == {"a": 2, "broken": 1, "b": 2, "later": 1}, (
            "the state must be what the log says"
        )
        await one.runtime.close()

    virtually(scenario)


def test_a_change_of_the_metadata_during_the_load_reaches_the_shard(
    monkeypatch: pytest.MonkeyPatch,
):
    async def scenario() -> None:
        one = Broker()
        delta = MetadataDelta(changed_topics={"t"})
        seen = []

        def loaded(self: CounterShard, context: TurnContext) -> Iterator[str]:
            one.metadata.publish(one.metadata.image, delta)
            yield "a"

        def changed(self: CounterShard, delta: MetadataDelta, _: TurnContext) -> Iterator[str]:
            seen.append(delta)
            yield "a"

        monkeypatch.setattr(CounterShard, "loaded", loaded)
        monkeypatch.setattr(CounterShard, "metadata_changed", changed)
        await one.elected()
        await asyncio.sleep(1)
        assert delta in seen
        await one.runtime.close()

    virtually(scenario)


def test_a_partition_is_loaded_again_if_it_cannot_follow_the_metadata(
    monkeypatch: pytest.MonkeyPatch,
):
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a")
        with monkeypatch.context() as broken:
            broken.setattr(
                CounterShard, "metadata_changed", lambda self, delta, context: iter([None])
            )
            broken.setattr(CounterShard, "next_deadline_ms", lambda self, key: {}[key])
            one.metadata.publish(one.metadata.image, MetadataDelta())
            await asyncio.sleep(0.5)
            with pytest.raises(CoordinatorLoadInProgress):
                one.count("a")
        assert await one.add("a") == 2
        await one.runtime.close()

    virtually(scenario)


def test_background_work_is_repeated_after_an_unexpected_error():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a", 2)
        failures_of_work[:] = [RuntimeError("unexpected")] * 2
        await one.runtime.decide("a", lambda shard, context: shard.double_elsewhere("a", context))
        await asyncio.sleep(5)
        assert one.count("a") == 4
        await one.runtime.close()

    virtually(scenario)


def test_a_turn_may_continue_after_its_commit_and_start_background_work():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a", 7)
        restarting = one.runtime.decide("a", lambda shard, context: shard.restart("a", 5, context))
        assert await asyncio.gather(restarting, one.add("a")) == [5, 6]
        await one.runtime.decide("a", lambda shard, context: shard.double_elsewhere("a", context))
        assert await one.add("a") == 7, "other turns must run during background work"
        await asyncio.sleep(1.1)
        assert one.count("a") == 13
        await one.runtime.close()

    virtually(scenario)


def test_deadlines_and_deleted_topics_are_handled_even_if_a_write_fails_first():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a")
        await one.add("b")
        delta = MetadataDelta()
        delta.deleted_topics = {next(iter(one.metadata.image.topic_names)): "b"}
        one.replicas.refusal = NotEnoughReplicas("too few")
        one.metadata.publish(one.metadata.image, delta)
        await asyncio.sleep(0.5)
        assert one.count("b") == 1
        one.replicas.refusal = None
        await asyncio.sleep(1)
        assert (one.count("a"), one.count("b")) == (1, None)
        await asyncio.sleep(58)
        assert one.count("a") == 1
        await asyncio.sleep(1)
        assert one.count("a") is None
        await one.runtime.close()

    virtually(scenario)


def test_deadlines_are_handled_while_other_writes_are_open():
    async def scenario() -> None:
        one = Broker()
        await one.elected()
        await one.add("a")
        one.replicas.is_held = True

        async def touch(number: int) -> None:
            await asyncio.sleep(number / 100)
            await one.runtime.decide(
                "a",
                lambda shard, context: Outcome(None, [Count("other", number)]),
                is_pipelined=True,
            )

        async def commit() -> None:
            while True:  # New writes arrive while earlier ones are committed.
                count = len(one.replicas.held)
                await asyncio.sleep(0.03)
                for commit in one.replicas.held[:count]:
                    commit()
                del one.replicas.held[:count]

        committing = asyncio.ensure_future(commit())
        touching = [asyncio.ensure_future(touch(number)) for number in range(IDLE_MS // 10 + 500)]
        await asyncio.sleep(IDLE_MS / 1000 + 4)
        assert one.count("a") is None
        committing.cancel()
        one.replicas.release()
        await asyncio.gather(*touching)
        await one.runtime.close()

    virtually(scenario)


def test_writes_that_end_together_are_reported_a_batch_at_a_time(monkeypatch: pytest.MonkeyPatch):
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualTimeLoop)
        replays: Counter[int] = Counter()
        monkeypatch.setattr(
            CounterShard, "replay", lambda self, record, offset: replays.update([loop.turn_count])
        )
        one = Broker()
        await one.elected()
        one.replicas.is_held = True
        decision = lambda shard, context: Outcome(None, [Count("a", 1)])  # noqa: E731
        writing = asyncio.gather(
            *(one.runtime.decide("a", decision, is_pipelined=True) for _ in range(9000))
        )
        await asyncio.sleep(0.1)
        one.replicas.release()
        await writing
        assert one.replicas.appends > 2
        assert len(replays) == one.replicas.appends
        assert sum(replays.values()) == 9000
        await one.runtime.close()

    virtually(scenario)


def test_the_next_leader_goes_on_and_skips_what_it_cannot_read():
    async def scenario() -> None:
        first = Broker()
        await first.elected()
        await first.add("a", 3)
        waiting = asyncio.ensure_future(first.wait_for("a", 9))
        await asyncio.sleep(0.01)
        for record in (Count("unknown kind", 1), Count("malformed", 1)):
            await first.runtime.decide(
                "a", lambda shard, context, record=record: Outcome(None, [record])
            )  # type: ignore[misc]
        await first.runtime.close()
        with pytest.raises(NotCoordinator):
            await waiting
        with pytest.raises(NotCoordinator):
            await first.add("a")
        second = Broker(first.replicas)
        await second.elected(2)
        assert await second.add("a") == 4
        assert second.runtime.shard("a").counts == {"a": 4}
        await second.runtime.close()

    virtually(scenario)


@dataclasses.dataclass
class Tally:
    """What clients know about the counters: acknowledged additions took effect, others may have."""

    acknowledged: Counter[str] = dataclasses.field(default_factory=Counter)
    attempted: Counter[str] = dataclasses.field(default_factory=Counter)


@pytest.mark.parametrize("seed", seeds(30, short=6, long=10))
def test_no_acknowledged_addition_is_lost_or_counted_twice(seed: int):
    rng = random.Random(seed)
    tally = Tally()

    async def client(broker: Callable[[], Broker]) -> None:
        for _ in range(60):
            key = rng.choice(KEYS)
            tally.attempted[key] += 1
            adding = asyncio.ensure_future(broker().add(key))
            if rng.random() < 0.1:
                asyncio.get_running_loop().call_later(rng.random() / 10, adding.cancel)
            try:
                await adding
                tally.acknowledged[key] += 1
            except ApiError, asyncio.CancelledError:
                pass
            await asyncio.sleep(rng.random() / 10)

    async def scenario() -> None:
        one = Broker()
        await one.elected()
        clients = [asyncio.ensure_future(client(lambda: one)) for _ in range(5)]
        epoch = 1
        while not all(task.done() for task in clients):
            await asyncio.sleep(rng.random() / 3)
            fault = rng.choice(("hold", "release", "refuse", "accept", "elect"))
            replicas = one.replicas
            replicas.refusal = NotEnoughReplicas("too few") if fault == "refuse" else None
            if fault == "hold":
                replicas.is_held = True
            elif fault == "elect":  # Uncommitted writes may be lost with the leader.
                epoch += 1
                former = one
                one = Broker(replicas)
                replicas.held = replicas.held[: rng.randint(0, len(replicas.held))]
                await former.runtime.close()
                replicas.release()
                await one.elected(epoch)
            elif fault == "release":
                replicas.release()
        one.replicas.refusal = None
        one.replicas.release()
        await asyncio.sleep(0.1)
        for key in KEYS:
            count = one.count(key) or 0
            assert tally.acknowledged[key] <= count <= tally.attempted[key], (
                f"seed {seed}: {key} is {count}, {tally}"
            )
        await one.runtime.close()

    virtually(scenario)
    assert sum(tally.acknowledged.values()) > 100, f"seed {seed}: {tally}"
