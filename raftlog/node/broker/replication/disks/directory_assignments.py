"""Tells the controller which log directory holds each replica of this broker.

The controller needs this to elect new leaders for the partitions of a directory that fails. Source:
KIP-858, AssignReplicasToDirs v0.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.backoff import Backoff
from raftlog.base.errors import ApiError, ErrorCode, error_for
from raftlog.base.ids import BrokerEpoch, DirectoryId, NodeId, TopicId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests

REQUEST_TIMEOUT_MS: Final = 10_000
RETRY_PAUSE_MS_MIN: Final = 100
RETRY_PAUSE_MS_MAX: Final = 10_000
ASSIGNMENTS_PER_REQUEST_MAX: Final = 2250  # Kafka's limit.

Replica = tuple[TopicId, int]

logger = logging.getLogger(__name__)


class DirectoryAssignments(OccasionalWork):
    """The assignments that the controller does not have yet.

    A task exists only while there are any.
    """

    def __init__(
        self,
        controller: ControllerRequests,
        node_id: NodeId,
        *,
        broker_epoch: Callable[[], BrokerEpoch],
    ) -> None:
        super().__init__(self._send_all, "telling the controller the directories of replicas")
        self._controller = controller
        self._node_id = node_id
        self._broker_epoch = broker_epoch
        self._pending: dict[Replica, DirectoryId] = {}

    def submit(self, replica: Replica, directory: DirectoryId) -> None:
        self._pending[replica] = directory
        self.wake()  # The replicas of one image share a request.

    async def _send_all(self) -> None:
        backoff = Backoff(first_ms=RETRY_PAUSE_MS_MIN, max_ms=RETRY_PAUSE_MS_MAX)
        while self._pending:
            batch = dict(list(self._pending.items())[:ASSIGNMENTS_PER_REQUEST_MAX])
            try:
                answer = await self._controller.request(
                    ApiKey.ASSIGN_REPLICAS_TO_DIRS,
                    self._request(batch),
                    timeout_ms=REQUEST_TIMEOUT_MS,
                )
                if answer.error_code != ErrorCode.none:
                    raise error_for(ErrorCode(answer.error_code))
            except ApiError as error:
                # This also happens during an upgrade, while the controller lacks this API.
                logger.info(
                    "the controller did not take the directories of %d replicas: %s",
                    len(batch),
                    error,
                )
                await asyncio.sleep(backoff.next_pause_ms() / 1000)
            else:
                # An error for one replica means that it was removed meanwhile, so do not retry.
                # A replica that was submitted again with another directory stays pending.
                for replica, directory in batch.items():
                    if self._pending.get(replica) == directory:
                        del self._pending[replica]

    def _request(self, batch: dict[Replica, DirectoryId]) -> dict[str, Any]:
        directories: dict[DirectoryId, dict[TopicId, list[int]]] = defaultdict(
            lambda: defaultdict(list)
        )
        for (topic_id, index), directory in batch.items():
            directories[directory][topic_id].append(index)
        return {
            "broker_id": self._node_id,
            "broker_epoch": self._broker_epoch(),
            "directories": [
                {
                    "id_": directory,
                    "topics": [
                        {
                            "topic_id": topic_id,
                            "partitions": [{"partition_index": index} for index in found],
                        }
                        for topic_id, found in topics.items()
                    ],
                }
                for directory, topics in directories.items()
            ],
        }
