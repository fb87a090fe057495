"""The group coordinators with replicas in memory and virtual time."""

from __future__ import annotations

import asyncio
import uuid

import msgspec
import pytest
from coordinator_fakes import GROUP, HOME, Broker1, image, virtually

from raftlog.base.errors import (
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    ErrorCode,
    GroupIdNotFound,
    InvalidProducerEpoch,
    MessageTooLarge,
    NonEmptyGroup,
    NotCoordinator,
    NotEnoughReplicas,
    NotLeaderOrFollower,
    RebalanceInProgress,
    RequestTimedOut,
)
from raftlog.base.ids import GROUP_METADATA_TOPIC, NO_NODE, TopicPartition
from raftlog.base.protocol.batches import NO_PRODUCER_ID, parse_header
from raftlog.node.broker.cluster.auto_topics import BROKERS_WAIT_MS, LEADERS_WAIT_MS
from raftlog.node.broker.coordinators.log import WRITE_TIMEOUT_MS, client_error
from raftlog.node.broker.coordinators.runtime import READY_WAIT_MS, CoordinatorNode
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.metadata.entities import MetadataDelta


def test_groups_have_the_same_partitions_as_with_java():
    # Java's String.hashCode of each, computed by a JVM.
    assert partition_of("", 50) == 0
    assert partition_of("a", 50) == 97 % 50
    assert partition_of("group", 50) == 98629247 % 50
    assert partition_of("polygenelubricants", 50) == 0, (
        "its hash is the smallest int, which has no absolute value"
    )
    assert partition_of("\U0001f600", 50) == 1772899 % 50, (
        "each surrogate must count as one character"
    )


def test_requests_that_come_before_the_election_wait_for_it():
    """Clients know the coordinator before it has created its logs, and some never repeat the
    request.
    """

    async def scenario() -> None:
        for start_image in (image(), image(topic=False)):
            broker = Broker1(start_image=start_image)
            commits = [asyncio.ensure_future(broker.commit(offset)) for offset in (1, 2)]
            await asyncio.sleep(READY_WAIT_MS / 1000 - 1)
            broker.metadata.publish(image(), MetadataDelta())
            await broker.elected()
            assert await asyncio.gather(*commits) == [[ErrorCode.none]] * 2
            assert await broker.offset() == 2
            await broker.groups.close()

    virtually(scenario)


def test_requests_do_not_wait_if_another_broker_is_elected():
    async def scenario() -> None:
        started_s = asyncio.get_running_loop().time()
        broker = Broker1(start_image=image(topic=False))
        commit = asyncio.ensure_future(broker.commit(1))
        await asyncio.sleep(1)
        broker.metadata.publish(image(leader=2), MetadataDelta())
        for wanted in (commit, broker.commit(2)):
            with pytest.raises(NotCoordinator):
                await wanted
        assert asyncio.get_running_loop().time() == started_s + 1
        waiting = Broker1()
        commit = asyncio.ensure_future(waiting.commit(1))
        await asyncio.sleep(1)
        await waiting.groups.close()
        with pytest.raises(NotCoordinator):
            await commit
        assert asyncio.get_running_loop().time() == started_s + 2

    virtually(scenario)


def test_a_group_and_its_offsets_survive_a_change_of_the_coordinator():
    async def scenario() -> None:
        first = Broker1()
        await first.elected()
        joined = await first.member()
        assert await first.commit(42, joined) == [ErrorCode.none]
        await first.groups.close()
        second = Broker1(first.replicas)
        await second.elected(2)
        assert await second.offset() == 42
        await second.heartbeat(joined)
        described = second.described()
        assert (described.state.value, described.members[joined.member_id].assignment) == (
            "Stable",
            b"all",
        )
        await asyncio.sleep(9.9)
        await second.heartbeat(joined)
        await asyncio.sleep(10.1)
        assert second.described().state.value == "Empty"
        await second.groups.close()

    virtually(scenario)


def test_clients_must_retry_while_loading_and_after_a_resignation():
    async def scenario() -> None:
        broker = Broker1()
        with pytest.raises(NotCoordinator):
            await broker.commit(1)
        broker.replicas.load_gate = asyncio.Event()
        await broker.elected()
        with pytest.raises(CoordinatorLoadInProgress):
            await broker.commit(1)
        with pytest.raises(CoordinatorLoadInProgress):
            await broker.listed()
        assert (await broker.join()).error is ErrorCode.coordinator_load_in_progress
        early = asyncio.ensure_future(broker.commit(1))  # It waits for the load, which ends soon.
        await asyncio.sleep(0.1)
        broker.replicas.load_gate.set()
        await early
        joined = await broker.member()
        waiting = asyncio.ensure_future(broker.join((await broker.join()).member_id))
        await asyncio.sleep(0.01)
        broker.groups.resigned(HOME, 2)
        assert (await waiting).error is ErrorCode.not_coordinator
        with pytest.raises(NotCoordinator):
            await broker.heartbeat(joined)
        await broker.groups.close()

    virtually(scenario)


def test_responses_and_offsets_wait_for_the_commit():
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        joined = await broker.join((await broker.join()).member_id)
        broker.replicas.is_held = True
        syncing = asyncio.ensure_future(broker.sync(joined, {joined.member_id: b"all"}))
        await asyncio.sleep(1)
        assert not syncing.done()
        assert broker.described().state.value == "CompletingRebalance"
        broker.replicas.release()
        assert (await syncing).assignment == b"all"
        broker.replicas.is_held = True
        committing = asyncio.ensure_future(broker.commit(7, joined))
        await asyncio.sleep(1)
        assert not committing.done()
        assert await broker.offset() is None
        stable = asyncio.ensure_future(broker.offset(require_stable=True))
        await asyncio.sleep(1)
        assert not stable.done()
        broker.replicas.release()
        assert await committing == [ErrorCode.none]
        assert await stable == 7
        await broker.groups.close()

    virtually(scenario)


def test_offsets_of_a_transaction_have_their_own_batch_and_wait_for_the_marker():
    async def scenario() -> None:
        first = Broker1()
        await first.elected()
        await asyncio.gather(
            first.commit_in_transaction(7, 1),
            first.commit(2),
            first.end_transaction(7, committed=True),
        )
        batches = [
            parse_header(batch)
            for batch in first.replicas.logs[TopicPartition(GROUP_METADATA_TOPIC, HOME)]
        ]
        assert [
            (batch.producer_id, batch.is_transactional, batch.is_control) for batch in batches
        ] == [
            (7, True, False),
            (NO_PRODUCER_ID, False, False),
            (7, True, True),
        ]
        assert await first.offset() == 2
        await first.commit_in_transaction(7, 3)
        await first.commit_in_transaction(8, 4)
        assert await first.offset() == 2

        await first.groups.close()
        with pytest.raises(NotCoordinator):
            await first.end_transaction(7, committed=True)
        second = Broker1(first.replicas)
        second.groups.elected(HOME, 2)
        with pytest.raises(CoordinatorLoadInProgress):
            await second.end_transaction(7, committed=True)
        await second.elected(2)
        assert await second.offset() == 2
        await second.end_transaction(7, committed=True)
        await second.end_transaction(8, committed=False)
        assert await second.offset() == 3
        await second.groups.close()

    virtually(scenario)


def test_a_marker_that_is_not_written_ends_no_transaction_and_a_late_one_does():
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        await broker.commit_in_transaction(7, 1)
        broker.replicas.refusal = InvalidProducerEpoch("old")
        with pytest.raises(InvalidProducerEpoch):
            await broker.end_transaction(7, committed=True)
        broker.replicas.refusal = None
        assert await broker.offset() is None
        broker.replicas.is_held = True
        with pytest.raises(CoordinatorNotAvailable):
            await broker.end_transaction(7, committed=True)
        assert await broker.offset() is None
        broker.replicas.release()
        await asyncio.sleep(0.01)
        assert await broker.offset() == 1
        await broker.groups.close()

    virtually(scenario)


def test_a_slow_write_times_out_but_takes_effect_when_committed():
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        joined = await broker.member()
        broker.replicas.is_held = True
        committing = asyncio.ensure_future(broker.commit(7, joined))
        await asyncio.sleep(WRITE_TIMEOUT_MS / 1000 + 0.1)
        with pytest.raises(CoordinatorNotAvailable):
            await committing
        assert await broker.offset() is None
        broker.replicas.release()
        await asyncio.sleep(0.01)
        assert await broker.offset() == 7, "the next coordinator must read it, too"
        await broker.groups.close()

    virtually(scenario)


def test_failed_writes():
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        joined = await broker.join((await broker.join()).member_id)
        broker.replicas.refusal = NotEnoughReplicas("too few")
        assert (
            await broker.sync(joined, {joined.member_id: b"all"})
        ).error is ErrorCode.coordinator_not_available
        await broker.heartbeat(joined)
        with pytest.raises(RebalanceInProgress):
            await broker.commit(7, joined)
        broker.replicas.refusal = None
        again = await broker.join(joined.member_id)
        assert again == joined, "the generation must not change"
        assert (await broker.sync(again, {again.member_id: b"x"})).assignment == b"x"
        broker.replicas.refusal = NotEnoughReplicas("too few")
        with pytest.raises(CoordinatorNotAvailable):
            await broker.commit(7, again)
        assert await broker.offset() is None
        await broker.groups.close()

    virtually(scenario)


def test_operations_of_one_turn_share_a_batch_and_stay_in_order():
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        codes = await asyncio.gather(*(broker.commit(number) for number in range(100)))
        assert codes == [[ErrorCode.none]] * 100
        assert broker.replicas.appends == 1
        assert await broker.offset() == 99
        await broker.groups.close()

    virtually(scenario)


def test_groups_are_deleted_when_empty_and_offsets_when_not_consumed():
    async def scenario() -> None:
        broker = Broker1()
        await broker.elected()
        joined = await broker.member()
        await broker.commit(3, joined)
        with pytest.raises(NonEmptyGroup):
            await broker.delete_group()
        with pytest.raises(GroupIdNotFound):
            await broker.delete_group("other")
        assert await broker.leave(joined) == [ErrorCode.none]
        assert await broker.delete_offsets([("t", 0), ("t", 1)]) == [ErrorCode.none, ErrorCode.none]
        assert await broker.offset() is None
        await broker.commit(4)
        committing, _ = await asyncio.gather(broker.commit(5), broker.delete_group())
        assert committing == [ErrorCode.none]
        assert await broker.offset() is None, "the tombstone must follow the open commit"
        await broker.groups.close()
        second = Broker1(broker.replicas)
        await second.elected()
        assert await second.listed() == []
        await second.groups.close()

    virtually(scenario)


def test_offsets_expire_and_are_deleted_with_their_topic():
    async def scenario() -> None:
        broker = Broker1(offsets_retention_minutes=1, offsets_retention_check_interval_ms=1000)
        await broker.elected()
        await broker.commit(1)
        await broker.commit(2, topic="gone")
        delta = MetadataDelta()
        delta.deleted_topics = {uuid.UUID(int=77): "gone"}
        broker.metadata.publish(broker.metadata.image, delta)
        await asyncio.sleep(0.01)
        assert (await broker.offset(), await broker.offset(topic="gone")) == (1, None)
        await asyncio.sleep(62)
        assert await broker.offset() is None
        with pytest.raises(GroupIdNotFound):
            broker.described()
        await broker.groups.close()

    virtually(scenario)


def test_the_offsets_topic_is_created_once_with_a_replica_per_broker():
    async def scenario() -> None:
        broker = Broker1(start_image=image(brokers=2, topic=False))
        found = await asyncio.gather(*(broker.groups.find(GROUP, "PLAINTEXT") for _ in range(3)))
        assert found == [CoordinatorNode(1, "127.0.0.1", 9001)] * 3
        assert [
            (topic["name"], topic["replication_factor"]) for topic in broker.channel.created
        ] == [(GROUP_METADATA_TOPIC, 2)]
        assert {"name": "cleanup.policy", "value": "compact"} in broker.channel.created[0][
            "configs"
        ]
        with pytest.raises(CoordinatorNotAvailable):
            await broker.groups.find(GROUP, "ELSEWHERE")
        await broker.groups.close()

    virtually(scenario)


def test_a_partition_without_a_leader_does_not_delay_the_keys_of_others():
    async def scenario() -> None:
        start_image = image()
        partitions = start_image.topics[GROUP_METADATA_TOPIC].partitions
        other = (HOME + 1) % len(partitions)
        partitions[other] = msgspec.structs.replace(partitions[other], leader=NO_NODE)
        broker = Broker1(start_image=start_image)
        started_s = asyncio.get_running_loop().time()
        assert (await broker.groups.find(GROUP, "PLAINTEXT")).node_id == 1
        assert asyncio.get_running_loop().time() == started_s
        await broker.groups.close()

    virtually(scenario)


def test_the_offsets_topic_waits_for_more_brokers():
    async def scenario() -> None:
        voters = tuple(f"{i}@127.0.0.1:{i}" for i in (1, 2, 3))
        settings = {"controller_quorum_voters": voters, "process_roles": ("broker", "controller")}
        broker = Broker1(start_image=image(brokers=2, topic=False), **settings)
        finding = asyncio.ensure_future(broker.groups.find(GROUP, "PLAINTEXT"))
        await asyncio.sleep(0.3)
        assert not broker.channel.created
        broker.metadata.publish(image(brokers=3, topic=False), MetadataDelta())
        assert (await finding).node_id == 1
        assert broker.channel.created[0]["replication_factor"] == 3
        await broker.groups.close()

        patient = Broker1(start_image=image(brokers=2, topic=False), **settings)
        with pytest.raises(CoordinatorNotAvailable):
            await patient.groups.find(GROUP, "PLAINTEXT")
        await asyncio.sleep((BROKERS_WAIT_MS - LEADERS_WAIT_MS) / 1000 + 1)
        assert (await patient.groups.find(GROUP, "PLAINTEXT")).node_id == 1
        assert patient.channel.created[0]["replication_factor"] == 2
        await patient.groups.close()

    virtually(scenario)


def test_a_dead_broker_gets_its_replicas_of_a_new_offsets_topic():
    async def scenario() -> None:
        broker = Broker1(start_image=image(brokers=3, fenced=1, topic=False))
        with pytest.raises(CoordinatorNotAvailable):
            await broker.groups.find(GROUP, "PLAINTEXT")
        await asyncio.sleep(BROKERS_WAIT_MS / 1000)
        assert broker.channel.created[0]["replication_factor"] == 3
        await broker.groups.close()

    virtually(scenario)


def test_log_errors_are_translated_for_clients():
    assert client_error(NotLeaderOrFollower()).code is ErrorCode.not_coordinator
    assert client_error(RequestTimedOut()).code is ErrorCode.coordinator_not_available
    assert client_error(MessageTooLarge()).code is ErrorCode.unknown_server_error
    assert client_error(CoordinatorNotAvailable()).code is ErrorCode.coordinator_not_available
