"""Manages the offsets of share groups.

The group coordinator does not have them. Share coordinators keep the state of each partition, and
the partition leaders know the end offsets, from which the lag is computed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice, starmap
from typing import Final

from raftlog.base.errors import ApiError, NotLeaderOrFollower, error_for
from raftlog.base.ids import NO_NODE, GroupId, NodeId, Offset, TopicId, TopicName, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.slices import others_run
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.partition import Decide
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.coordinators.share_state_client import REQUEST_TIMEOUT_MS, ShareStateClient
from raftlog.node.broker.replication.partitions.read_types import LATEST_TIMESTAMP_MS
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.groups.consumer.assignors import Place
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.share.states import (
    InitializeStates,
    begin_deletion,
    end_deletion,
    set_offsets,
    store_initialized,
)
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite, StoredState
from raftlog.node.core.sharing.records_in_flight import count_finished
from raftlog.node.network.peers import PeerUnreachable

REQUESTS_IN_FLIGHT_MAX: Final = 100  # A group may subscribe to thousands of partitions.
REQUESTS_PER_TURN: Final = 20  # Starting them takes about two milliseconds.

type Errors = Mapping[Place, ApiError | None]  # None means success.


async def initialize_states(states: ShareStateClient, work: InitializeStates) -> Errors:
    """Initialize the states of a group's partitions."""

    async def initialize(place: Place) -> None:
        await states.initialize(
            SharePartition(work.group_id, *place),
            state_epoch=work.state_epoch,
            start_offset=work.start_offsets[place],
        )

    return await _of_each(work.start_offsets, initialize)


def storing(work: InitializeStates, errors: Errors) -> Decide[GroupShard, None]:
    """Return the decision that records which partitions were initialized."""
    done = [place for place, error in errors.items() if error is None]
    return lambda shard, context: store_initialized(shard, work, done, context)


class ShareOffsets:
    """Sets, deletes and shows the offsets of share groups for administrators."""

    def __init__(
        self,
        groups: CoordinatorRuntime[GroupShard],
        states: ShareStateClient,
        *,
        node_id: NodeId,
        metadata: MetadataFollower,
        replicas: ReplicaManager,
    ) -> None:
        self._groups = groups
        self._states = states
        self._node_id = node_id
        self._metadata = metadata
        self._replicas = replicas

    async def alter(
        self,
        group_id: GroupId,
        offsets: Mapping[Place, Offset],
        batches: Mapping[Place, Sequence[StateBatch]] = {},
    ) -> Errors:
        """Reset the offsets of an empty group. `batches` has the state of later records.

        After an interruption, a partition may lack its batches. That repeats jobs, and skips none.

        Raises GroupIdNotFound, NonEmptyGroup, and the errors of `CoordinatorRuntime.decide`.
        """
        work = await self._groups.decide(
            group_id, lambda shard, context: set_offsets(shard, group_id, offsets, context)
        )
        errors = await initialize_states(self._states, work)

        async def write_batches(place: Place) -> None:
            key = SharePartition(group_id, *place)
            epoch = (await self._states.summarize(key)).leader_epoch
            count = count_finished(batches[place])
            write = StateWrite(work.state_epoch, epoch, offsets[place], count, batches[place])
            await self._states.write(key, write)

        places = [place for place in batches if batches[place] and errors[place] is None]
        written = await _of_each(places, write_batches)
        await self._groups.decide(group_id, storing(work, errors))
        return {**errors, **written}

    async def delete(
        self, group_id: GroupId, names: Collection[TopicName] | None = None
    ) -> Mapping[TopicId, ApiError | None]:
        """Delete an empty group's state for these topics, or for all topics.

        Return the topics that had state, each with its first error or None.

        Raises GroupIdNotFound, NonEmptyGroup, and the errors of `CoordinatorRuntime.decide`.
        """
        places = await self._groups.decide(
            group_id, lambda shard, context: begin_deletion(shard, group_id, names, context)
        )
        errors = await _of_each(
            places, lambda place: self._states.delete(SharePartition(group_id, *place))
        )
        topics: dict[TopicId, ApiError | None] = {}
        for (topic_id, _), error in errors.items():
            topics[topic_id] = topics.get(topic_id) or error
        # The group forgets a topic only if the state of all its partitions is deleted.
        deleted = {topic_id for topic_id, error in topics.items() if error is None}
        await self._groups.decide(group_id, lambda shard, _: end_deletion(shard, group_id, deleted))
        return topics

    async def summarize(
        self, group_id: GroupId, places: Collection[Place], *, with_batches: bool = False
    ) -> Mapping[Place, StoredState | ApiError]:
        """Return the state of each partition."""

        async def state_of(place: Place) -> StoredState:
            key = SharePartition(group_id, *place)
            summary = await self._states.summarize(key)
            if not with_batches or summary.start_offset < 0:
                return summary
            # With the stored epoch, this fences no leader.
            state = await self._states.read(key, summary.leader_epoch)
            return state._replace(delivery_complete_count=count_finished(state.state_batches))

        return await _of_each(places, state_of)

    async def end_offsets(
        self, partitions: Collection[TopicPartition]
    ) -> Mapping[TopicPartition, Offset | ApiError]:
        """Return the end offset of each partition, from its leader."""
        return await _of_each(partitions, self._end_offset)

    async def _end_offset(self, partition: TopicPartition) -> Offset:
        found = self._metadata.image.partition(partition)
        leader = NO_NODE if found is None else found.leader
        if leader == self._node_id:
            return (await self._replicas.list_offset(partition, LATEST_TIMESTAMP_MS)).offset
        topic = {
            "name": partition.topic,
            "partitions": [
                {"partition_index": partition.partition, "timestamp": LATEST_TIMESTAMP_MS}
            ],
        }
        try:
            response = await self._states.channels.request(
                leader, ApiKey.LIST_OFFSETS, {"topics": [topic]}, timeout_ms=REQUEST_TIMEOUT_MS
            )
        except PeerUnreachable as error:
            raise NotLeaderOrFollower(str(error)) from error
        result = response.topics[0].partitions[0]
        if result.error_code:
            raise error_for(result.error_code)
        offset: Offset = result.offset
        return offset


async def _of_each[Item, Result](
    items: Iterable[Item], work: Callable[[Item], Awaitable[Result]]
) -> dict[Item, Result | ApiError]:
    """Return the result of each item, or its error."""

    async def result_of(number: int, item: Item) -> Result | ApiError:
        for _ in range(number // REQUESTS_PER_TURN):
            await others_run()
        try:
            return await work(item)
        except ApiError as error:
            return error

    results: dict[Item, Result | ApiError] = {}
    left = iter(items)
    while chunk := list(islice(left, REQUESTS_IN_FLIGHT_MAX)):
        found = await asyncio.gather(*starmap(result_of, enumerate(chunk)))
        results.update(zip(chunk, found, strict=True))
    return results
