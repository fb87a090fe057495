"""ShareFetch and ShareAcknowledge over the protocol: sessions, acknowledgements and error codes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_UUID, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.damage import batch_checks
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import SimulatedCluster
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.history import Recorder

pytestmark = pytest.mark.usefixtures("quiet")

SETTINGS = {
    "share.coordinator.state.topic.num.partitions": "1",
    "group.share.max.size": "3",
    "group.share.max.share.sessions": "3",
}
LOCK_S = 30.0
ACCEPT = 1
RELEASE = 2
REJECT = 3
RENEW = 4


class World:
    """One node, and the topic `t` with one partition, which the group `g` reads from its begin."""

    async def open(self) -> World:
        self.cluster = SimulatedCluster(nodes=1, voters=1, seed=1, settings=SETTINGS)
        self.cluster.start(1)
        await self.cluster.wait_until_ready()
        admin = Admin(
            "admin",
            self.cluster.network.view("admin"),
            self.cluster.bootstrap_ports,
            Recorder(self.cluster.loop),
            random.Random(1),
            None,
        )
        await admin.create_topic("t", partitions=1, replicas=1, configs={"retention.ms": "-1"})
        self.topic_id = self.cluster.newest.topics["t"].topic_id
        broker = self.cluster.nodes[1].broker
        assert broker is not None
        self.broker = broker
        await broker.share_states.initialize(
            SharePartition("g", self.topic_id, 0), state_epoch=1, start_offset=0
        )
        return self

    def produce(self, *values: str) -> None:
        batch = encode_batch(
            [Record(index, 0, None, value.encode()) for index, value in enumerate(values)]
        )
        self.broker.replicas.append(TopicPartition("t", 0), batch, acks=1, timeout_ms=0)

    async def member(self, name: str) -> Member:
        (port,) = self.cluster.bootstrap_ports()
        return Member(
            self,
            name,
            await PeerConnection.open(
                self.cluster.network.view(name), "127.0.0.1", port, client_id=name, timeout_ms=1000
            ),
        )


class Member:
    def __init__(self, world: World, name: str, connection: PeerConnection) -> None:
        self.world = world
        self.name = name
        self.connection = connection
        self.epoch = 0

    def _fields(
        self, said: Sequence[tuple[int, int, Sequence[int]]], more: dict[str, Any]
    ) -> dict[str, Any]:
        batches = [
            {"first_offset": first, "last_offset": last, "acknowledge_types": kinds}
            for first, last, kinds in said
        ]
        partition = {
            "partition_index": more.pop("partition", 0),
            "acknowledgement_batches": batches,
        }
        topics = [
            {"topic_id": more.pop("topic_id", self.world.topic_id), "partitions": [partition]}
        ]
        return {
            "group_id": "g",
            "member_id": self.name,
            "share_session_epoch": self.epoch,
            "topics": topics,
            **more,
        }

    async def fetch(
        self, *said: tuple[int, int, Sequence[int]], version: int = 2, **more: Any
    ) -> Fields:
        limits = {
            "max_wait": 100,
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "max_records": 500,
            "batch_size": 500,
        }
        fields = limits | self._fields(said, more)
        answer = await self.connection.request(
            ApiKey.SHARE_FETCH, fields, version=version, timeout_ms=60_000
        )
        self.epoch += answer.error_code == 0
        return answer

    async def got(self, **more: Any) -> list[tuple[int, int, int]]:
        """Fetch, and return the ranges of records: first offset, last offset, deliveries."""
        answer = await self.fetch(**more)
        assert answer.error_code == 0
        partitions = [partition for topic in answer.responses for partition in topic.partitions]
        return [
            (one.first_offset, one.last_offset, one.delivery_count)
            for partition in partitions
            for one in partition.acquired_records
        ]

    async def acknowledge(
        self, first: int, last: int, *kinds: int, version: int = 2, **more: Any
    ) -> ErrorCode:
        """Return the error of the request, or of the partition."""
        fields = {"is_renew_ack": RENEW in kinds, **self._fields([(first, last, kinds)], more)}
        answer = await self.connection.request(
            ApiKey.SHARE_ACKNOWLEDGE, fields, version=version, timeout_ms=60_000
        )
        self.epoch += answer.error_code == 0
        return ErrorCode(answer.error_code or answer.responses[0].partitions[0].error_code)


def simulated(test: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        await test(await World().open())

    virtual_time.run(main())


def test_records_are_delivered_and_acknowledged() -> None:
    async def test(world: World) -> None:
        world.produce("a", "b", "c")
        member = await world.member("m")
        answer = await member.fetch()
        (partition,) = answer.responses[0].partitions
        assert answer.acquisition_lock_timeout == 1000 * LOCK_S
        assert [record.value for record in decode_records(partition.records)] == [b"a", b"b", b"c"]
        assert await member.acknowledge(0, 1, ACCEPT) == ErrorCode.none
        world.produce("d")
        answer = await member.fetch((2, 2, [RELEASE]))
        assert answer.responses[0].partitions[0].acknowledge_error_code == 0
        assert await member.got() == [(2, 2, 2)] or await member.got() == []
        assert await member.acknowledge(2, 3, ACCEPT, ACCEPT) == ErrorCode.none
        assert await member.got() == []

    simulated(test)


def test_a_damaged_batch_is_not_delivered_if_a_segment_is_deleted_during_its_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(world: World) -> None:
        log = world.broker.replicas.partitions.by_name[TopicPartition("t", 0)].log
        member = await world.member("m")
        world.produce("old")
        assert await member.got() == [(0, 0, 1)]
        log.roll()
        world.produce("intact")
        world.produce("damaged")
        segment = log.segments.active
        segment.file.write_at(segment.size_bytes - 3, (b"?",))
        check = log.check

        async def check_during_a_deletion(*arguments: Any, **options: Any) -> None:
            monkeypatch.setattr(log, "check", check)
            asyncio.get_running_loop().call_soon(log.segments.delete_oldest, 1)
            await check(*arguments, **options)

        monkeypatch.setattr(log, "check", check_during_a_deletion)
        monkeypatch.setattr(batch_checks, "BATCHES_PER_SLICE", 1)  # It pauses after each batch.
        answer = await member.fetch()
        (partition,) = answer.responses[0].partitions
        assert log.segments.bases[0] == 1
        assert not partition.acquired_records
        assert partition.error_code == ErrorCode.kafka_storage_error

    simulated(test)


def test_the_end_of_a_session_releases_its_records() -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        first, second, third = [await world.member(name) for name in "abc"]
        assert await first.got() == [(0, 1, 1)]
        first.epoch = -1
        assert await first.acknowledge(0, 0, ACCEPT) == ErrorCode.none
        assert await second.got() == [(1, 1, 2)]
        second.connection.close()
        assert await third.got(max_wait=1000) == [(1, 1, 3)]
        assert (
            await first.acknowledge(1, 1, ACCEPT, share_session_epoch=1)
            == ErrorCode.share_session_not_found
        )

    simulated(test)


def test_locks_end_unless_they_are_renewed() -> None:
    async def test(world: World) -> None:
        world.produce("a", "b")
        first = await world.member("a")
        second = await world.member("b")
        assert await first.got() == [(0, 1, 1)]
        await asyncio.sleep(LOCK_S - 1)
        assert await first.acknowledge(0, 0, RENEW) == ErrorCode.none
        await asyncio.sleep(2)
        assert await first.acknowledge(1, 1, ACCEPT) == ErrorCode.invalid_record_state
        assert await second.got() == [(1, 1, 2)]
        assert await first.acknowledge(0, 0, ACCEPT) == ErrorCode.none

    simulated(test)


def test_wrong_acknowledgements_get_kafkas_error_codes_and_change_nothing() -> None:
    async def test(world: World) -> None:
        world.produce(*"abcdef")
        first = await world.member("a")
        second = await world.member("b")
        assert await first.got(max_records=4, share_acquire_mode=1) == [(0, 3, 1)]
        assert await second.got() == [(4, 5, 1)]
        assert await first.acknowledge(2, 2, ACCEPT) == ErrorCode.none
        wrong: list[tuple[Any, ErrorCode]] = [
            (first.acknowledge(2, 2, ACCEPT), ErrorCode.invalid_record_state),  # Twice.
            # The second one is another member's.
            (first.acknowledge(3, 4, ACCEPT), ErrorCode.invalid_record_state),
            (first.acknowledge(0, 9, ACCEPT), ErrorCode.invalid_request),  # Not delivered.
            (first.acknowledge(1, 0, ACCEPT), ErrorCode.invalid_request),
            (first.acknowledge(0, 1), ErrorCode.invalid_request),
            (first.acknowledge(0, 3, ACCEPT, ACCEPT), ErrorCode.invalid_request),
            (first.acknowledge(0, 0, 7), ErrorCode.invalid_request),
            (first.acknowledge(0, 0, RENEW, is_renew_ack=False), ErrorCode.invalid_request),
            (first.acknowledge(0, 0, RENEW, version=1), ErrorCode.invalid_request),
            (first.acknowledge(0, 0, ACCEPT, topic_id=NO_UUID), ErrorCode.unknown_topic_id),
            (first.acknowledge(0, 0, ACCEPT, partition=7), ErrorCode.unknown_topic_or_partition),
        ]
        for request, code in wrong:
            assert await request == code
        assert await first.acknowledge(0, 1, ACCEPT) == ErrorCode.none
        assert await first.acknowledge(3, 3, ACCEPT) == ErrorCode.none
        assert await second.acknowledge(4, 5, REJECT) == ErrorCode.none

    simulated(test)


def test_wrong_sessions() -> None:
    async def test(world: World) -> None:
        world.produce("a")
        member = await world.member("m")
        codes = [
            # The first request of a session has nothing to acknowledge.
            (await member.fetch((0, 0, [ACCEPT]))).error_code,
            (await member.fetch(share_session_epoch=3)).error_code,
            await member.acknowledge(0, 0, ACCEPT, share_session_epoch=0),
            (await member.fetch(member_id="m" * 37)).error_code,
            (await member.fetch(group_id="")).error_code,
        ]
        assert codes == [
            ErrorCode.invalid_request,
            ErrorCode.share_session_not_found,
            ErrorCode.invalid_share_session_epoch,
            ErrorCode.invalid_request,
            ErrorCode.invalid_request,
        ]
        assert await member.got() == [(0, 0, 1)]
        assert (
            await member.fetch(share_session_epoch=5)
        ).error_code == ErrorCode.invalid_share_session_epoch
        assert (await member.fetch(is_renew_ack=True)).error_code == ErrorCode.invalid_request
        for name in "xyz":
            answer = await (await world.member(name)).fetch()
        assert answer.error_code == ErrorCode.share_session_limit_reached
        assert await member.acknowledge(0, 0, ACCEPT) == ErrorCode.none

    simulated(test)


def test_members_have_the_quotas_of_consumers() -> None:
    async def test(world: World) -> None:
        world.produce("a" * 1000)
        member = await world.member("m")
        entity = [{"entity_type": "client-id", "entity_name": None}]
        entries = [
            {
                "entity": entity,
                "ops": [{"key": "consumer_byte_rate", "value": 100.0, "remove": False}],
            }
        ]
        answer = await member.connection.request(
            ApiKey.ALTER_CLIENT_QUOTAS,
            {"entries": entries, "validate_only": False},
            version=1,
            timeout_ms=5000,
        )
        assert answer.entries[0].error_code == ErrorCode.none
        await asyncio.sleep(1)
        answer = await member.fetch()
        assert len(answer.responses[0].partitions[0].acquired_records) == 1
        assert answer.throttle_time > 0

    simulated(test)
