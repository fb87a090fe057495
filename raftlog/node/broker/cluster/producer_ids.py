"""Producer ids for idempotent producers.

The controller assigns them in blocks, and never assigns an id twice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftlog.base.errors import ApiError, CoordinatorLoadInProgress, error_for
from raftlog.base.ids import BrokerEpoch, NodeId, ProducerId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests

# A producer that has waited this long for a block is told to try again.
BLOCK_TIMEOUT_MS: Final = 10_000
WAITING_MAX: Final = 10_000  # Producers that wait for a block. Further ones are told to try again.

logger = logging.getLogger(__name__)


class ProducerIds:
    """The current block of ids of this broker.

    As in Kafka, the rest of a block is lost when the broker stops.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        channel: ControllerRequests,
        broker_epoch: Callable[[], BrokerEpoch],
    ) -> None:
        self._node_id = node_id
        self._channel = channel
        self._broker_epoch = broker_epoch
        self._next: ProducerId = 0
        self._end: ProducerId = 0
        self._lock = asyncio.Lock()
        self._waiting = 0
        self.is_isolated = False  # While it is True, no producer waits for the controller.

    async def take(self) -> ProducerId:
        """Return a new id.

        Raises CoordinatorLoadInProgress, which clients retry, if the controller assigns no block.
        """
        if self._next == self._end:
            if self.is_isolated:
                raise CoordinatorLoadInProgress("this broker is cut off from the controllers")
            if self._waiting >= WAITING_MAX:
                raise CoordinatorLoadInProgress(
                    f"{self._waiting} producers are waiting for producer ids"
                )
            self._waiting += 1
            try:
                await self._wait_for_block()
            finally:
                self._waiting -= 1
        producer_id = self._next
        self._next += 1
        return producer_id

    async def _wait_for_block(self) -> None:
        async with self._lock:
            # Another producer may have got a block while this one waited for the lock.
            while self._next == self._end:
                try:
                    await self._allocate()
                except ApiError as error:
                    logger.warning("no producer ids from the controller: %s", error)
                    raise CoordinatorLoadInProgress(
                        f"no producer ids from the controller: {error}"
                    ) from error

    async def _allocate(self) -> None:
        fields = {"broker_id": self._node_id, "broker_epoch": self._broker_epoch()}
        answer = await self._channel.request(
            ApiKey.ALLOCATE_PRODUCER_IDS, fields, timeout_ms=BLOCK_TIMEOUT_MS
        )
        if answer.error_code:
            raise error_for(answer.error_code)
        self._next = answer.producer_id_start
        self._end = answer.producer_id_start + answer.producer_id_len
