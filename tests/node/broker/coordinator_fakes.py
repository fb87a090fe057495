"""Fakes for tests of the coordinators.

They are in-memory replicas, a controller, a metadata image, and the requests of a group member.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock, Environment
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
)
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.batches import parse_header, patch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import group_coordinators
from raftlog.node.broker.coordinators.log import ClientTransaction
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup, MemberProtocol
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.consumer.heartbeat import consumer_heartbeat
from raftlog.node.core.coordinators.groups.consumer.records import NO_EPOCH
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.records import OffsetValue
from raftlog.node.core.coordinators.groups.views import ListedGroup, list_groups
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.coordinators.shard import Outcome
from raftlog.node.core.coordinators.steps import completed
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.core.log.transactions import Verification
from raftlog.node.core.metadata.entities import (
    Broker,
    BrokerEndpoint,
    MetadataDelta,
    Partition,
    Topic,
)
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.persistent import PersistentMap
from raftlog.testing.simulation.virtual_time import run

PARTITIONS = 4
GROUP = "grp"
HOME = partition_of(GROUP, PARTITIONS)
TOPIC_ID = uuid.UUID(int=1000)


class MemoryReplicas:
    """In-memory replicas that lead all partitions.

    No write is committed while `is_held` is set. `refusal` makes appends fail.
    """

    def __init__(self) -> None:
        self.logs: dict[TopicPartition, list[bytes]] = {}
        self.is_held = False
        self.is_cut_off = False
        self.space = SimpleNamespace(is_freeing=False)
        self.is_isolated = False
        self.held: list[Callable[[], None]] = []
        self.refusal: ApiError | None = None
        self.load_gate: asyncio.Event | None = None
        self.appends = 0

    def append_internal(
        self, partition: TopicPartition, batch: bytes, *, verification: Verification | None = None
    ) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.appends += 1

        def commit() -> None:
            log = self.logs.setdefault(partition, [])
            base_offset = parse_header(log[-1]).end_offset if log else 0
            stored = patch(len(batch) - 12, base_offset=base_offset, leader_epoch=1) + batch[16:]
            log.append(stored)
            future.set_result(
                SimpleNamespace(
                    first_offset=base_offset, last_offset=parse_header(stored).last_offset
                )
            )

        if self.refusal is not None:
            future.set_exception(self.refusal)
        elif self.is_held:
            self.held.append(commit)
        else:
            commit()
        return future

    def begin_verification(
        self, partition: TopicPartition, *, producer_id: int, **fields: Any
    ) -> Verification | None:
        """Return None if the producer has an open transaction in the partition."""
        headers = [parse_header(batch) for batch in self.logs.get(partition, [])]
        written = [header.is_control for header in headers if header.producer_id == producer_id]
        return (
            None
            if written and not written[-1]
            else Verification(0, 0, transaction_version=0, now_ms=0)
        )

    def append_marker(
        self,
        partition: TopicPartition,
        *,
        producer_id: int,
        producer_epoch: int,
        marker: EndMarker,
        transaction_version: int,
    ) -> asyncio.Future[Any]:
        batch = encode_end_marker(
            producer_id,
            producer_epoch,
            committed=marker.committed,
            coordinator_epoch=0,
            timestamp_ms=0,
        )
        return self.append_internal(partition, batch)

    def release(self) -> None:
        self.is_held = False
        for commit in self.held:
            commit()
        self.held.clear()

    def committed_log(
        self, partition: TopicPartition, *, on_change: Callable[[], None]
    ) -> MemoryLog:
        return MemoryLog(self, partition)

    def add_leadership_listener(
        self, topic: str, on_elected: Any, on_resigned: Any, on_follows: Any
    ) -> None:
        self.listener = (topic, on_elected, on_resigned)


class MemoryLog:
    """The `CommittedLog` of a partition of `MemoryReplicas`. It is read one batch at a time."""

    start_offset = purge_count = 0
    is_complete = True
    is_awaited = False

    def __init__(self, replicas: MemoryReplicas, partition: TopicPartition) -> None:
        self._replicas = replicas
        self._batches = replicas.logs.setdefault(partition, [])

    @property
    def end_offset(self) -> int:
        return parse_header(self._batches[-1]).end_offset if self._batches else 0

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self._batches))

    def load_ended(self) -> None:
        pass

    async def read(self, start_offset: int) -> bytes:
        if self._replicas.load_gate is not None:
            await self._replicas.load_gate.wait()
        return next(
            (batch for batch in self._batches if parse_header(batch).base_offset >= start_offset),
            b"",
        )


class LoopClock(Clock):
    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.monotonic_ms()

    def monotonic_ms(self) -> int:
        return int(asyncio.get_running_loop().time() * 1000)


class Channel:
    """A controller that creates the offsets topic at once."""

    def __init__(self, metadata: MetadataFollower) -> None:
        self.metadata = metadata
        self.created: list[Any] = []
        self.refusal = ErrorCode.none

    async def request_as(self, client: Any, api_key: int, fields: Any, **options: int) -> Any:
        return await self.request(api_key, fields, timeout_ms=options["timeout_ms"])

    async def request(self, api_key: int, fields: Any, *, timeout_ms: int) -> Any:
        self.created.append(fields["topics"][0])
        if self.refusal is ErrorCode.none:
            self.metadata.publish(
                image(brokers=len(self.metadata.image.brokers), topic=True), MetadataDelta()
            )
        return SimpleNamespace(
            topics=[
                SimpleNamespace(
                    name=fields["topics"][0]["name"], error_code=self.refusal, error_message="no"
                )
            ]
        )


def image(
    *, brokers: int = 1, topic: bool = True, fenced: int = 0, leader: int = 1
) -> MetadataImage:
    def broker(node_id: int) -> Broker:
        endpoints = {"PLAINTEXT": BrokerEndpoint("127.0.0.1", 9000 + node_id, 0)}
        return Broker(
            node_id=node_id,
            epoch=1,
            incarnation_id=uuid.UUID(int=500 + node_id),
            endpoints=endpoints,
            rack=None,
            fenced=node_id <= fenced,
            in_controlled_shutdown=False,
            directories=(),
            features={},
        )

    partition = Partition(
        replicas=(1,),
        isr=(1,),
        leader=leader,
        leader_epoch=1,
        partition_epoch=0,
        adding=(),
        removing=(),
        directories=(),
        elr=(),
        last_known_elr=(),
        recovery_state=0,
    )
    named = Topic(
        name=GROUP_METADATA_TOPIC,
        topic_id=TOPIC_ID,
        partitions=dict.fromkeys(range(PARTITIONS), partition),
    )
    read = Topic(name="t", topic_id=uuid.UUID(int=499), partitions={0: partition})
    existing = (named, read) if topic else ()
    topics: Any = PersistentMap({each.name: each for each in existing})
    names: Any = PersistentMap({each.topic_id: each.name for each in existing})
    return msgspec.structs.replace(
        MetadataImage(),
        brokers={i: broker(i) for i in range(1, brokers + 1)},
        topics=topics,
        topic_names=names,
    )


class Broker1:
    """The coordinators of one broker with their fakes."""

    def __init__(
        self,
        replicas: MemoryReplicas | None = None,
        *,
        start_image: MetadataImage | None = None,
        share_states: Any = None,
        **settings: Any,
    ) -> None:
        values = {
            "node_id": 1,
            "controller_quorum_voters": ("1@127.0.0.1:1",),
            "offsets_topic_num_partitions": PARTITIONS,
            "process_roles": ("broker",),
            "group_consumer_assignment_interval_ms": 0,
        }
        self.settings = Settings(**{**values, **settings})
        self.replicas = replicas or MemoryReplicas()
        self.metadata = MetadataFollower(start_image or image())
        self.channel = Channel(self.metadata)
        environment = Environment(
            clock=LoopClock(), random=random.Random(1), files=None, network=None
        )  # type: ignore[arg-type]
        topics = AutoTopics(
            self.settings, metadata=self.metadata, channel=self.channel, clock=environment.clock
        )
        self.groups = group_coordinators(
            environment,
            self.settings,
            replicas=self.replicas,
            metadata=self.metadata,
            auto_topics=topics,
            share_states=share_states,
        )
        self.groups.start()

    async def elected(self, epoch: int = 1) -> None:
        for partition in range(PARTITIONS):
            self.groups.elected(partition, epoch)
        await asyncio.sleep(0.01)

    async def join(
        self, member_id: str = "", *, instance: str | None = None, version: int = 9
    ) -> JoinReply:
        request = JoinRequest(
            member_id=member_id,
            group_instance_id=instance,
            client_id="c",
            client_host="/h",
            session_timeout_ms=10_000,
            rebalance_timeout_ms=20_000,
            protocol_type="consumer",
            protocols=(MemberProtocol("range", b"\0\0\0\0\0\0\xff\xff\xff\xff"),),
            member_id_required=version >= 4,
        )
        try:
            return await self.groups.decide(
                GROUP, lambda shard, context: shard.join(GROUP, request, context)
            )
        except ApiError as error:
            return JoinReply(error=error.code, member_id=member_id)

    async def sync(
        self, joined: JoinReply, assignments: dict[str, bytes] | None = None
    ) -> SyncReply:
        request = SyncRequest(
            member_id=joined.member_id,
            group_instance_id=None,
            generation=joined.generation,
            protocol_type=None,
            protocol=None,
            assignments=assignments or {},
        )
        try:
            return await self.groups.decide(
                GROUP, lambda shard, context: shard.sync(GROUP, request, context)
            )
        except ApiError as error:
            return SyncReply(error=error.code)

    async def member(self) -> JoinReply:
        """Join with one member and make the group stable."""
        joined = await self.join((await self.join()).member_id)
        assert (await self.sync(joined, {joined.member_id: b"all"})).assignment == b"all"
        return joined

    async def heartbeat(self, joined: JoinReply) -> None:
        identity = MemberIdentity(joined.member_id, None)
        await self.groups.decide(
            GROUP,
            lambda shard, context: shard.heartbeat(GROUP, identity, joined.generation, context),
        )

    async def leave(self, joined: JoinReply) -> list[ErrorCode]:
        members = [MemberIdentity(joined.member_id, None)]
        return await self.groups.decide(
            GROUP, lambda shard, context: shard.leave(GROUP, members, context)
        )

    async def beat(self, request: HeartbeatRequest) -> HeartbeatReply:
        return await self.groups.decide(
            GROUP, lambda shard, context: consumer_heartbeat(shard, GROUP, request, context)
        )

    async def commit(
        self, offset: int, joined: JoinReply | None = None, *, topic: str = "t"
    ) -> list[ErrorCode]:
        request = CommitRequest(
            member_id="" if joined is None else joined.member_id,
            group_instance_id=None,
            generation=-1 if joined is None else joined.generation,
            offsets=(TopicOffset(topic, 0, offset, -1, "m"),),
        )
        return await self.groups.decide(
            GROUP, lambda shard, context: shard.commit(GROUP, request, context), is_pipelined=True
        )

    async def commit_in_transaction(self, producer_id: int, offset: int) -> list[ErrorCode]:
        request = CommitRequest(
            member_id="",
            group_instance_id=None,
            generation=-1,
            offsets=(TopicOffset("t", 0, offset, -1, "m"),),
        )
        return await self.groups.decide(
            GROUP,
            lambda shard, context: shard.commit_in_transaction(GROUP, request, context),
            is_pipelined=True,
            transaction=ClientTransaction(producer_id, 0, None),
        )

    async def end_transaction(self, producer_id: int, *, committed: bool) -> None:
        await self.groups.end_transaction(
            HOME, producer_id=producer_id, producer_epoch=0, marker=EndMarker(committed, 0)
        )

    async def offset(self, *, require_stable: bool = False, topic: str = "t") -> int | None:
        value = (await self.offsets(require_stable=require_stable)).get((topic, 0))
        return None if value is None else value.offset

    async def offsets(
        self, *, require_stable: bool, member_id: str | None = None, member_epoch: int = NO_EPOCH
    ) -> Mapping[tuple[str, int], OffsetValue]:
        if require_stable:
            await self.groups.decide(GROUP, lambda shard, context: Outcome(None))
        return completed(
            self.groups.shard(GROUP).fetch(
                GROUP, self.metadata.image, member_id=member_id, epoch=member_epoch
            )
        )

    async def delete_offsets(self, partitions: Sequence[tuple[str, int]]) -> list[ErrorCode]:
        return await self.groups.decide(
            GROUP, lambda shard, context: shard.delete_offsets(GROUP, partitions)
        )

    async def delete_group(self, group_id: str = GROUP) -> None:
        await self.groups.decide(group_id, lambda shard, context: shard.delete_group(group_id))

    async def listed(self) -> list[ListedGroup]:
        return await self.groups.collect(
            lambda shard: list_groups(shard, states=frozenset(), types=frozenset())
        )

    def described(self) -> ClassicGroup:
        return self.groups.shard(GROUP).require_type(GROUP, ClassicGroup)

    def described_consumers(self) -> ConsumerGroup:
        return self.groups.shard(GROUP).require_type(GROUP, ConsumerGroup)


def virtually(scenario: Callable[[], Awaitable[None]]) -> None:
    """Run a scenario under virtual time."""

    async def main() -> None:
        await scenario()

    run(main())
