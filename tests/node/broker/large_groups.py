"""A coordinator with many topics, and the requests that touch all of them."""

from __future__ import annotations

import asyncio
import uuid
from typing import Any

from coordinator_fakes import GROUP, HOME, Broker1, image
from msgspec.structs import replace

from raftlog.base.errors import ErrorCode
from raftlog.node.broker.coordinators.log import ClientTransaction
from raftlog.node.core.coordinators.groups.consumer.requests import HeartbeatRequest
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.share.heartbeat import ShareHeartbeat, share_heartbeat
from raftlog.node.core.coordinators.groups.streams import requests as streams
from raftlog.node.core.coordinators.groups.streams.heartbeat import streams_heartbeat
from raftlog.node.core.coordinators.groups.streams.records import TaskSets
from raftlog.node.core.coordinators.groups.streams.topology import Subtopology, Topology
from raftlog.node.core.metadata.entities import MetadataDelta, Topic
from raftlog.node.core.metadata.image import MetadataImage

PARTITION_COUNT = 5
PRODUCER_ID = 7


class ShareStates:
    async def initialize(self, *_: Any, **__: Any) -> None:
        pass


def with_topics(start: MetadataImage, counts: dict[str, int]) -> MetadataImage:
    """Return the image with these topics, each with its number of partitions."""
    partition = start.topics["t"].partitions[0]
    topics = {
        name: Topic(
            name=name,
            topic_id=uuid.uuid5(uuid.NAMESPACE_DNS, name),
            partitions=dict.fromkeys(range(count), partition),
        )
        for name, count in counts.items()
    }
    names = {topic.topic_id: name for name, topic in topics.items()}
    return replace(
        start, topics=start.topics.changed(topics), topic_names=start.topic_names.changed(names)
    )


class LargeBroker(Broker1):
    def __init__(self, topic_count: int, **settings: Any) -> None:
        self.names = tuple(f"shop.table{number:04}" for number in range(topic_count))
        self.places = [(name, number) for name in self.names for number in range(PARTITION_COUNT)]
        super().__init__(
            start_image=with_topics(image(), dict.fromkeys(self.names, PARTITION_COUNT)),
            share_states=ShareStates(),
            group_streams_initial_rebalance_delay_ms=0,
            group_streams_assignment_interval_ms=0,
            **settings,
        )

    def expand(self, name: str, count: int) -> None:
        self.metadata.publish(
            with_topics(self.metadata.image, {name: count}),
            MetadataDelta(changed_topics=frozenset({name})),
        )

    async def join_consumer(self, member_id: str, **fields: Any) -> Any:
        fields = {"topics": self.names} | fields
        return await self.beat(
            HeartbeatRequest(
                member_id=member_id, member_epoch=0, rebalance_timeout_ms=60_000, owned={}, **fields
            )
        )

    async def beat_consumer(self, last: Any, **fields: Any) -> Any:
        return await self.beat(
            HeartbeatRequest(member_id=last.member_id, member_epoch=last.member_epoch, **fields)
        )

    async def beat_share(self, member_id: str, epoch: int, topics: Any = None) -> Any:
        request = ShareHeartbeat(member_id, epoch, topics=topics)
        return await self.groups.decide(
            GROUP, lambda shard, context: share_heartbeat(shard, GROUP, request, context)
        )

    def topology(self) -> Topology:
        return Topology(
            0, tuple(Subtopology(name, (name,), (), (), (), (), ()) for name in self.names)
        )

    async def beat_streams(self, member_id: str, epoch: int, **fields: Any) -> Any:
        fields = {"owned": TaskSets(), "process_id": member_id} | fields
        request = streams.HeartbeatRequest(
            member_id=member_id, member_epoch=epoch, rebalance_timeout_ms=60_000, **fields
        )
        return await self.groups.decide(
            GROUP, lambda shard, context: streams_heartbeat(shard, GROUP, request, context)
        )

    def commit_request(self, offset: int) -> CommitRequest:
        offsets = [TopicOffset(*place, offset, -1, "") for place in self.places]
        return CommitRequest(member_id="", group_instance_id=None, generation=-1, offsets=offsets)

    async def commit_all(
        self, request: CommitRequest, *, in_transaction: bool = False
    ) -> list[ErrorCode]:
        transaction = ClientTransaction(PRODUCER_ID, 0, None) if in_transaction else None
        return await self.groups.decide(
            GROUP,
            lambda shard, context: shard.commit(GROUP, request, context),
            transaction=transaction,
        )

    async def reload(self, epoch: int) -> None:
        """Load the partition from its log, as a new coordinator does."""
        await self.groups.close()
        fresh = Broker1(self.replicas, start_image=self.metadata.image)
        self.groups = fresh.groups
        self.groups.elected(HOME, epoch)
        await self.groups.ready(GROUP)
        await asyncio.sleep(0)
