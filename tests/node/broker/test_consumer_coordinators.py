"""Consumer groups on the coordinator runtime, in virtual time.

The tests cover turns, slow and failed writes, timeouts and conversion.
"""

from __future__ import annotations

import asyncio
import gc
import uuid
from collections.abc import Iterable
from typing import Any

import msgspec
import pytest
from coordinator_fakes import GROUP, PARTITIONS, Broker1, MemoryReplicas, image, virtually

from raftlog.base.errors import (
    CoordinatorNotAvailable,
    ErrorCode,
    GroupIdNotFound,
    NonEmptyGroup,
    NotCoordinator,
    NotEnoughReplicas,
    RebalanceInProgress,
    StaleMemberEpoch,
    UnknownMemberId,
)
from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.base.protocol.consumer_protocol import encode_assignment
from raftlog.node.broker.coordinators.turns import WAIT_MS_MAX, KeyTurns
from raftlog.node.core.coordinators.groups.classic.requests import MemberIdentity
from raftlog.node.core.coordinators.groups.consumer.group import places_of
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.metadata.entities import MetadataDelta, Topic
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.persistent import PersistentMap
from raftlog.node.core.metadata.records import RESOURCE_GROUP


def with_topics(**counts: int) -> MetadataImage:
    """Return an image with group.version 1, the offsets topic and these topics."""
    base = image()
    partition = base.topics[GROUP_METADATA_TOPIC].partitions[0]
    topics = {
        name: Topic(name, TOPIC_IDS[name], dict.fromkeys(range(count), partition))
        for name, count in counts.items()
    }
    every: Any = PersistentMap({**dict(base.topics.items()), **topics})
    names: Any = PersistentMap(
        {
            **dict(base.topic_names.items()),
            **{topic.topic_id: name for name, topic in topics.items()},
        }
    )
    return msgspec.structs.replace(
        base,
        topics=every,
        topic_names=names,
        features={"group.version": 1},
        offset=10 + sum(counts.values()),
    )


TOPIC_IDS = {name: uuid.UUID(int=number) for number, name in enumerate(("t", "t2"), 2000)}


def broker(replicas: MemoryReplicas | None = None, **settings: Any) -> Broker1:
    return Broker1(replicas, start_image=with_topics(t=4), **settings)


async def beat(
    one: Broker1, member_id: str, epoch: int = 0, owned: Any = None, **said: Any
) -> HeartbeatReply:
    known = (
        {"topics": ("t",), "rebalance_timeout_ms": 30_000, "owned": {}}
        if epoch == 0
        else {"owned": owned}
    )
    said = known | said
    return await one.beat(HeartbeatRequest(member_id=member_id, member_epoch=epoch, **said))


def sizes(*replies: HeartbeatReply) -> list[int]:
    return [len(list(places_of(reply.assignment or {}))) for reply in replies]


def test_concurrent_joins_assign_each_partition_once():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        replies = await asyncio.gather(*(beat(one, f"m{number}") for number in range(8)))
        assert sorted(reply.member_epoch for reply in replies) == list(range(1, 9)), (
            "joins must be decided one after the other"
        )
        assert sizes(*replies) == [4, 0, 0, 0, 0, 0, 0, 0]
        described = one.described_consumers()
        assert (described.state.value, described.epoch) == ("Reconciling", 8)
        await one.groups.close()

    virtually(scenario)


def test_no_decision_is_made_during_a_write():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        one.replicas.is_held = True
        first = asyncio.ensure_future(beat(one, "a"))
        second = asyncio.ensure_future(beat(one, "b"))
        await asyncio.sleep(1)
        assert not first.done()
        assert not second.done()
        assert one.replicas.appends == 1
        with pytest.raises(GroupIdNotFound):
            one.described_consumers()
        one.replicas.release()
        assert (await first).member_epoch == 1
        assert (await second).member_epoch == 2

        one.replicas.is_held = True
        third = asyncio.ensure_future(beat(one, "c"))
        fourth = asyncio.ensure_future(beat(one, "a", 1))
        with pytest.raises(CoordinatorNotAvailable):
            await third
        with pytest.raises(CoordinatorNotAvailable):
            await fourth
        assert one.described_consumers().epoch == 2
        # The client got a timeout, but the write is committed and takes effect.
        one.replicas.release()
        await asyncio.sleep(0.1)
        assert one.described_consumers().epoch == 3
        assert (await beat(one, "c")).member_epoch == 3
        await one.groups.close()

    virtually(scenario)


def test_group_configs_apply_from_the_next_heartbeat():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        assert (await beat(one, "a")).heartbeat_interval_ms == 5000
        own: Any = {
            (RESOURCE_GROUP, GROUP): {
                "consumer.heartbeat.interval.ms": "7000",
                "consumer.session.timeout.ms": "60000",
            }
        }
        one.metadata.publish(
            msgspec.structs.replace(one.metadata.image, configs=own), MetadataDelta()
        )
        await asyncio.sleep(44)
        assert (await beat(one, "a", 1)).heartbeat_interval_ms == 7000
        await asyncio.sleep(59)
        assert len(one.described_consumers().members) == 1, "the longer session timeout must apply"
        one.metadata.publish(
            msgspec.structs.replace(one.metadata.image, configs={}), MetadataDelta()
        )
        await asyncio.sleep(2)
        assert not one.described_consumers().members, "the longer session must have ended"
        assert (await beat(one, "a")).heartbeat_interval_ms == 5000
        await asyncio.sleep(46)
        assert not one.described_consumers().members
        await one.groups.close()

    virtually(scenario)


def test_a_disconnect_does_not_cancel_the_write():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        one.replicas.is_held = True
        first, second, third = (asyncio.ensure_future(beat(one, name)) for name in "abc")
        await asyncio.sleep(0.1)
        first.cancel()
        second.cancel()
        await asyncio.sleep(0.1)
        one.replicas.release()
        assert (await third).member_epoch == 2, (
            "the first client must be a member, the second must not"
        )
        assert list(one.described_consumers().members) == ["a", "c"]
        await one.groups.close()

    virtually(scenario)


def test_a_failed_write_changes_nothing():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        one.replicas.refusal = NotEnoughReplicas("too few")
        with pytest.raises(CoordinatorNotAvailable):
            await beat(one, "a")
        with pytest.raises(GroupIdNotFound):
            one.described_consumers()
        one.replicas.refusal = None
        assert (await beat(one, "a")).member_epoch == 1
        one.replicas.refusal = NotEnoughReplicas("too few")
        await asyncio.sleep(50)
        assert len(one.described_consumers().members) == 1, (
            "the member must stay while its removal can't be written"
        )
        one.replicas.refusal = None
        await asyncio.sleep(1.1)
        assert one.described_consumers().state.value == "Empty"
        await one.groups.close()

    virtually(scenario)


def test_a_new_coordinator_continues_and_the_old_one_refuses_requests():
    async def scenario() -> None:
        first = broker()
        await first.elected()
        reply = await beat(first, "a")
        first.replicas.is_held = True
        waiting = [asyncio.ensure_future(beat(first, name)) for name in "bc"]
        await asyncio.sleep(0.1)
        await first.groups.close()
        for one in waiting:
            with pytest.raises(NotCoordinator):
                await one
        first.replicas.held.clear()
        first.replicas.is_held = False
        second = broker(first.replicas)
        await second.elected(2)
        assert (await beat(second, "a", 1, reply.assignment)).member_epoch == 1
        await asyncio.sleep(44)
        await beat(second, "a", 1)
        await asyncio.sleep(46)
        with pytest.raises(UnknownMemberId):
            await beat(second, "a", 1)
        await second.groups.close()

    virtually(scenario)


def test_an_election_while_topics_are_matched(recwarn: pytest.WarningsRecorder):
    async def scenario() -> None:
        one = broker()
        await one.elected()
        await beat(one, "a", topics=(), regex="t.*")
        for partition in range(PARTITIONS):
            one.groups.resigned(partition, 2)
        await one.groups.close()

    virtually(scenario)
    gc.collect()
    assert not [
        str(warning.message) for warning in recwarn if "never awaited" in str(warning.message)
    ]


def test_offsets_are_committed_and_fetched_with_member_epochs():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        await beat(one, "a")
        with pytest.raises(UnknownMemberId):
            await one.commit(1)
        with pytest.raises(StaleMemberEpoch):
            await one.offsets(require_stable=True, member_id="a", member_epoch=0)
        assert await one.offsets(require_stable=True, member_id="a", member_epoch=1) == {}
        with pytest.raises(NonEmptyGroup):
            await one.delete_group()
        await beat(one, "a", -1)
        await one.commit(7)
        await one.delete_group()
        assert await one.offset() is None
        assert await one.listed() == []
        await one.groups.close()

    virtually(scenario)


def test_a_member_may_commit_before_it_knows_its_new_epoch():
    async def scenario() -> None:
        one = broker()

        async def commit(epoch: int, partitions: Iterable[int]) -> list[ErrorCode]:
            offsets = tuple(TopicOffset("t", number, 5, -1, "") for number in partitions)
            request = CommitRequest(
                member_id="a", group_instance_id=None, generation=epoch, offsets=offsets
            )
            return await one.groups.decide(
                GROUP, lambda shard, context: shard.commit(GROUP, request, context)
            )

        await one.elected()
        everything = (await beat(one, "a")).assignment
        await beat(one, "b")
        kept = (await beat(one, "a", 1, everything)).assignment
        assert kept is not None
        mine = kept[TOPIC_IDS["t"]]
        given_up = frozenset(range(4)) - mine
        assert await commit(1, given_up) == [ErrorCode.none] * 2, "it has not given them up yet"
        assert (await beat(one, "a", 1, kept)).member_epoch == 2
        assert await commit(1, mine) == [ErrorCode.none] * 2
        for epoch, partitions in ((0, mine), (3, mine), (1, given_up), (1, range(4))):
            with pytest.raises(StaleMemberEpoch):
                await commit(epoch, partitions)
        await beat(one, "b", -1)
        assert (await beat(one, "a", 2, kept)).assignment == everything
        assert await commit(1, mine) == [ErrorCode.none] * 2
        with pytest.raises(StaleMemberEpoch):
            await commit(1, given_up)  # It has them since epoch 3.
        await one.groups.close()

    virtually(scenario)


def test_a_classic_group_is_converted_and_back():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        joined = await one.join((await one.join()).member_id)
        given = encode_assignment({"t": [0, 1, 2, 3]}, version=0)
        assert (await one.sync(joined, {joined.member_id: given})).assignment == given
        newcomer = asyncio.ensure_future(one.join((await one.join()).member_id))
        await asyncio.sleep(0.1)
        reply = await asyncio.wait_for(beat(one, "c"), 5)
        assert (await newcomer).error is ErrorCode.rebalance_in_progress, (
            "a waiting member must rejoin"
        )
        assert reply.member_epoch == joined.generation + 1
        with pytest.raises(RebalanceInProgress):
            await one.heartbeat(joined)
        again = await one.join(joined.member_id)
        assert (again.generation, again.leader) == (reply.member_epoch, "")
        assert (await one.sync(again)).error is ErrorCode.none
        await one.heartbeat(again)
        await one.commit(5, again)
        assert [listed["group_type"] for listed in await one.listed()] == ["consumer"]

        await beat(one, "c", -1)
        described = one.described()
        assert (described.state.value, len(described.members)) == ("PreparingRebalance", 2)
        assert await one.leave(again) == [ErrorCode.none]
        assert await one.offset() == 5
        await one.groups.close()

    virtually(scenario)


def test_an_administrator_removes_members_of_the_consumer_protocol():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        await beat(one, "a")
        await beat(one, "b", instance_id="first")
        leaving = [
            MemberIdentity("a", None),
            MemberIdentity("", "first"),
            MemberIdentity("c", None),
            MemberIdentity("a", "first"),
        ]
        codes = await one.groups.decide(
            GROUP, lambda shard, context: shard.leave(GROUP, leaving, context)
        )
        assert codes == [
            ErrorCode.none,
            ErrorCode.none,
            ErrorCode.unknown_member_id,
            ErrorCode.fenced_instance_id,
        ]
        with pytest.raises(UnknownMemberId):
            await beat(one, "a", 1)
        assert (await beat(one, "a")).member_epoch == 4, "it joins again"
        await one.groups.close()

    virtually(scenario)


def test_a_consumer_joins_while_the_assignment_of_a_classic_group_is_being_written():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        joined = await one.join((await one.join()).member_id)
        one.replicas.is_held = True
        syncing = asyncio.create_task(
            one.sync(joined, {joined.member_id: encode_assignment({"t": [0, 1, 2, 3]}, version=0)})
        )
        joining = asyncio.create_task(beat(one, "m1"))
        await asyncio.sleep(0.1)
        assert not syncing.done()
        assert not joining.done()
        one.replicas.release()
        assert (await syncing).error is ErrorCode.none
        assert (await joining).member_epoch == 2
        await one.groups.close()

    virtually(scenario)


def test_a_classic_member_can_join_an_empty_consumer_group():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        await beat(one, "a")
        await beat(one, "a", -1)
        await one.commit(5)
        joined = await one.member()
        assert one.described().state.value == "Stable"
        assert joined.generation == 1
        assert await one.offset() == 5
        await one.groups.close()

    virtually(scenario)


def test_expired_groups_are_deleted():
    async def scenario() -> None:
        one = broker(offsets_retention_minutes=1, offsets_retention_check_interval_ms=10_000)
        await one.elected()
        await beat(one, "a")
        await beat(one, "a", -1)
        await one.commit(5)
        await asyncio.sleep(30)
        assert await one.offset() == 5
        await asyncio.sleep(45)
        assert await one.offset() is None
        assert await one.listed() == []
        await one.groups.close()

    virtually(scenario)


def test_subscriptions_by_regex_find_new_topics():
    async def scenario() -> None:
        one = broker()
        await one.elected()
        first = await beat(one, "a", topics=(), regex="t.*")
        assert sizes(first) == [0]
        await asyncio.sleep(0.1)
        second = await beat(one, "a", 1, {})
        assert sizes(second) == [4]
        changed = MetadataDelta(changed_topics={"t2"})
        one.metadata.publish(with_topics(t=4, t2=2), changed)
        await asyncio.sleep(10.1)
        await beat(one, "a", second.member_epoch, second.assignment)
        await asyncio.sleep(0.1)
        assert sizes(await beat(one, "a", second.member_epoch, second.assignment)) == [6]
        await one.groups.close()

    virtually(scenario)


def test_turns_run_in_order_and_only_pipelined_ones_overlap():
    async def scenario() -> None:
        turns = KeyTurns()
        log: list[str] = []

        async def take(name: str, *, is_pipelined: bool = False) -> None:
            await turns.enter("g", is_pipelined=is_pipelined)
            log.append(f"+{name}")
            await asyncio.sleep(0.1)
            log.append(f"-{name}")
            turns.leave("g")

        visits = [
            asyncio.ensure_future(take(name, is_pipelined=name in "pqrs")) for name in "abpqcdrs"
        ]
        await asyncio.sleep(0.05)
        visits[5].cancel()
        await turns.enter("other")
        turns.leave("other")
        await asyncio.gather(*visits, return_exceptions=True)
        assert " ".join(log) == "+a -a +b -b +p +q -p -q +c -c +r +s -r -s"

        await turns.enter("g")
        with pytest.raises(CoordinatorNotAvailable):
            await turns.enter("g")
        assert asyncio.get_running_loop().time() >= WAIT_MS_MAX / 1000
        turns.leave("g")
        assert turns.try_enter("g")
        assert not turns.try_enter("g")
        waiting = asyncio.ensure_future(turns.enter("g"))
        await asyncio.sleep(0)
        turns.close(NotCoordinator("gone"))
        with pytest.raises(NotCoordinator):
            await waiting

    virtually(scenario)


@pytest.mark.parametrize("delay", range(8))
def test_a_commit_does_not_overtake_one_whose_turn_has_just_come(delay):
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        broker.replicas.is_held = True
        work = []
        for request in (broker.commit(1), broker.offset(require_stable=True), broker.commit(2)):
            work.append(asyncio.ensure_future(request))
            await asyncio.sleep(0.001)
        broker.replicas.release()
        for _ in range(delay):
            await asyncio.sleep(0)
        work.append(asyncio.ensure_future(broker.commit(3)))
        await asyncio.gather(*work)
        assert await broker.offset() == 3

    virtually(scenario)
