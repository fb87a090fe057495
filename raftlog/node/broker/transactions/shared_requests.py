"""Sends items, such as transaction markers, to other brokers.

The items that wait for the same broker are combined into one request.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

from msgspec import Struct, field

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode, RaftlogError
from raftlog.base.ids import NodeId, TopicPartition
from raftlog.base.protocol.apis import api_name
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.broker_channels import BrokerChannels
from raftlog.node.broker.cluster.metadata import MetadataFollower

# Per broker. Further items wait for a response, and then share a request.
REQUESTS_IN_FLIGHT_MAX: Final = 4
ITEMS_PER_REQUEST_MAX: Final = 1000
REQUEST_TIMEOUT_MS: Final = 10_000

logger = logging.getLogger(__name__)


class WithPartitions(Protocol):
    @property
    def partitions(self) -> Collection[TopicPartition]: ...


type PartitionErrors = Mapping[TopicPartition, ErrorCode]
type _Waiting[Item: WithPartitions] = tuple[Item, "asyncio.Future[PartitionErrors]"]


class ItemApi[Item: WithPartitions](Struct, frozen=True, kw_only=True):
    """An API whose response has an error code for each partition of each item.

    `key` identifies an item in the response, so a request has at most one item of each key.
    `encode` returns the fields of a request, and `decode` the results in a response.
    """

    api_key: int
    key: Callable[[Item], Hashable]
    encode: Callable[[Sequence[Item]], Mapping[str, Any]]
    decode: Callable[[Fields], Iterable[tuple[Hashable, PartitionErrors]]]


class _BrokerQueue[Item: WithPartitions](Struct):
    """The unsent items for one broker, each with the future that gets its result."""

    due: deque[_Waiting[Item]] = field(default_factory=deque)
    in_flight_count: int = 0


class GatheredRequests[Item: WithPartitions]:
    """Sends the items of one API."""

    def __init__(
        self,
        api: ItemApi[Item],
        environment: Environment,
        settings: Settings,
        metadata: MetadataFollower,
        *,
        handle: Callable[[Item], Awaitable[PartitionErrors]],
    ) -> None:
        """`handle` processes the items for this broker itself, which need no request."""
        self._api = api
        self._name = api_name(api.api_key)
        self._node_id = settings.node_id
        self.channels = BrokerChannels(
            environment, settings, metadata, client_id=f"raftlog-{self._name}-{settings.node_id}"
        )
        self.login = self.channels.login
        self._handle = handle
        self._queues: dict[NodeId, _BrokerQueue[Item]] = {}
        self._background = BackgroundTasks()

    async def send(self, node_id: NodeId, item: Item) -> PartitionErrors:
        """Return an error code for each partition of the item.

        It is NETWORK_EXCEPTION if there was no response.
        """
        if node_id == self._node_id:
            return await self._handle(item)
        loop = asyncio.get_running_loop()
        queue = self._queues.setdefault(node_id, _BrokerQueue())
        # Send in the next iteration of the event loop, so that more items can join the request.
        if not queue.due:
            loop.call_soon(self._flush, node_id, queue)
        answer: asyncio.Future[PartitionErrors] = loop.create_future()
        queue.due.append((item, answer))
        return await answer

    async def close(self) -> None:
        """Close the connections. Items without a response get NETWORK_EXCEPTION."""
        self.channels.close()
        await self._background.wait()

    def _flush(self, node_id: NodeId, queue: _BrokerQueue[Item]) -> None:
        while queue.due and queue.in_flight_count < REQUESTS_IN_FLIGHT_MAX:
            queue.in_flight_count += 1
            self._background.spawn(
                self._exchange(node_id, queue, self._take(queue.due)), name=self._name
            )

    def _take(self, due: deque[_Waiting[Item]]) -> dict[Hashable, _Waiting[Item]]:
        """Remove and return the items of the next request.

        The request ends before the first item whose key it has already.
        """
        taken: dict[Hashable, _Waiting[Item]] = {}
        while due and len(taken) < ITEMS_PER_REQUEST_MAX:
            item, _ = due[0]
            key = self._api.key(item)
            if key in taken:
                break
            taken[key] = due.popleft()
        return taken

    async def _exchange(
        self, node_id: NodeId, queue: _BrokerQueue[Item], items: Mapping[Hashable, _Waiting[Item]]
    ) -> None:
        results: Mapping[Hashable, PartitionErrors] = {}
        try:
            fields = self._api.encode([item for item, _ in items.values()])
            response = await self.channels.request(
                node_id, self._api.api_key, fields, timeout_ms=REQUEST_TIMEOUT_MS
            )
            results = dict(self._api.decode(response))
        except RaftlogError as error:
            logger.info("%s to broker %d has failed: %s", self._name, node_id, error)
        finally:
            # Every item gets a result, also after an error, so that no sender waits forever.
            for key, (item, answer) in items.items():
                errors = results.get(key, {})
                if not answer.done():
                    answer.set_result(
                        {
                            partition: errors.get(partition, ErrorCode.network_exception)
                            for partition in item.partitions
                        }
                    )
            queue.in_flight_count -= 1
            self._flush(node_id, queue)
