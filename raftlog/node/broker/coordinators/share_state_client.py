"""Sends requests to the share coordinators of the cluster.

The coordinator on this broker is called directly. Others get requests with the API keys 83 to 87.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial as bind
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import (
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
    error_for,
)
from raftlog.base.ids import LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.broker_channels import BrokerChannels, LinkBroken
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.share_states import ShareCoordinators
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite, StoredState
from raftlog.node.network.peers import PeerUnreachable

REQUEST_TIMEOUT_MS: Final = 10_000
ATTEMPTS_MAX: Final = 8  # To reach a coordinator. The pauses add up to about 12 s.
PAUSE_MS: Final = 100  # After the first attempt. It doubles each time.
# A broken link moves the coordinator or the partition at once. Members must not wait longer.
BROKEN_LINK_PAUSE_MS_MAX: Final = 400


class ShareStateClient:
    """Offers the methods of `ShareCoordinators` for partitions with any coordinator.

    They raise the same errors, and CoordinatorNotAvailable if no coordinator can be reached.
    """

    def __init__(
        self,
        coordinators: ShareCoordinators,
        environment: Environment,
        settings: Settings,
        metadata: MetadataFollower,
    ) -> None:
        self._coordinators = coordinators
        self._node_id = settings.node_id
        self._listener = settings.inter_broker_listener_name
        self.channels = BrokerChannels(
            environment, settings, metadata, client_id=f"raftlog-share-states-{settings.node_id}"
        )
        self.login = self.channels.login

    async def close(self) -> None:
        self.channels.close()

    async def initialize(
        self, partition: SharePartition, *, state_epoch: int, start_offset: Offset
    ) -> None:
        ask = bind(
            self._coordinators.initialize,
            partition,
            state_epoch=state_epoch,
            start_offset=start_offset,
        )
        await self._ask(
            partition,
            ask,
            ApiKey.INITIALIZE_SHARE_GROUP_STATE,
            {"state_epoch": state_epoch, "start_offset": start_offset},
        )

    async def read(self, partition: SharePartition, leader_epoch: LeaderEpoch) -> StoredState:
        ask = bind(self._coordinators.read, partition, leader_epoch)
        found = await self._ask(
            partition, ask, ApiKey.READ_SHARE_GROUP_STATE, {"leader_epoch": leader_epoch}
        )
        if isinstance(found, StoredState):
            return found
        batches = tuple(StateBatch(**vars(batch)) for batch in found.state_batches)
        return StoredState(
            found.state_epoch, leader_epoch, found.start_offset, state_batches=batches
        )

    async def write(self, partition: SharePartition, write: StateWrite) -> None:
        fields = {
            **write._asdict(),
            "state_batches": [batch._asdict() for batch in write.state_batches],
        }
        await self._ask(
            partition,
            bind(self._coordinators.write, partition, write),
            ApiKey.WRITE_SHARE_GROUP_STATE,
            fields,
        )

    async def delete(self, partition: SharePartition) -> None:
        await self._ask(
            partition,
            bind(self._coordinators.delete, partition),
            ApiKey.DELETE_SHARE_GROUP_STATE,
            {},
        )

    async def summarize(self, partition: SharePartition) -> StoredState:
        ask = bind(self._coordinators.summarize, partition)
        found = await self._ask(
            partition, ask, ApiKey.READ_SHARE_GROUP_STATE_SUMMARY, {"leader_epoch": 0}
        )
        if isinstance(found, StoredState):
            return found
        return StoredState(
            found.state_epoch, found.leader_epoch, found.start_offset, found.delivery_complete_count
        )

    async def _ask(
        self,
        partition: SharePartition,
        ask_here: Callable[[], Awaitable[Any]],
        api_key: ApiKey,
        fields: Mapping[str, Any],
    ) -> Any:
        """Return the result of `ask_here`, or the partition's entry in another broker's response.

        Each attempt looks up the coordinator again, because it may have moved.
        """
        pause_ms = PAUSE_MS
        for attempts_left in reversed(range(ATTEMPTS_MAX)):
            try:
                node = await self._coordinators.runtime.find(str(partition), self._listener)
                if node.node_id == self._node_id:
                    return await ask_here()
                return await self._request(node.node_id, partition, api_key, fields)
            except (
                CoordinatorNotAvailable,
                CoordinatorLoadInProgress,
                NotCoordinator,
                PeerUnreachable,
            ) as error:
                is_hopeless = isinstance(error, LinkBroken) and pause_ms > BROKEN_LINK_PAUSE_MS_MAX
                if not attempts_left or is_hopeless or self._coordinators.runtime.is_isolated:
                    raise CoordinatorNotAvailable(
                        f"no share coordinator answers for {partition}: {error}"
                    ) from error
            await asyncio.sleep(pause_ms / 1000)
            pause_ms *= 2

    async def _request(
        self, node_id: NodeId, partition: SharePartition, api_key: ApiKey, fields: Mapping[str, Any]
    ) -> Fields:
        topic = {
            "topic_id": partition.topic_id,
            "partitions": [{"partition": partition.partition, **fields}],
        }
        request = {"group_id": partition.group_id, "topics": [topic]}
        response = await self.channels.request(
            node_id, api_key, request, timeout_ms=REQUEST_TIMEOUT_MS
        )
        result: Fields = response.results[0].partitions[0]
        if result.error_code:
            raise error_for(result.error_code, result.error_message or "")
        return result
