"""Sends ISR changes to the controller (AlterPartition v3).

One request is in flight at a time, and it carries the pending changes of many partitions. A change
is retried until the controller answers it, or until it is no longer the pending change of its
`LeaderState`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.errors import ApiError, ErrorCode, RequestTimedOut
from raftlog.base.ids import BrokerEpoch, NodeId, TopicId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.replication.leader import AfterRefusal, IsrChange

REQUEST_TIMEOUT_MS: Final = 10_000
RETRY_PAUSE_MS: Final = 50
CHANGES_PER_REQUEST_MAX: Final = 250  # They take 8 ms to encode on the event loop.

logger = logging.getLogger(__name__)


class IsrChanges(OccasionalWork):
    """The queue of changes. A task exists only while something is pending."""

    def __init__(
        self,
        controller: ControllerRequests,
        node_id: NodeId,
        *,
        broker_epoch: Callable[[], BrokerEpoch],
        on_settled: Callable[[Partition], None],
    ) -> None:
        """`on_settled` is called after each change that was committed or refused.

        The high watermark may move then.
        """
        super().__init__(self._send_all, "asking the controller to change ISRs")
        self._controller = controller
        self._node_id = node_id
        self._broker_epoch = broker_epoch
        self._on_settled = on_settled
        # `LeaderState` allows at most one pending change for each partition.
        self._pending: dict[Partition, IsrChange] = {}

    def submit(self, partition: Partition, change: IsrChange) -> None:
        self._pending[partition] = change
        self.wake()  # Changes from one round of fetches share a request.

    def confirm_flush(self, partition: Partition) -> None:
        """Complete a reassignment that has waited for a flush of the remaining replicas."""
        if partition.leading is None or not partition.retained_replicas:
            return
        change = partition.leading.propose_completion(
            partition.retained_replicas,
            settled_offset=partition.log.settled_offset,
            own_broker_epoch=self._broker_epoch(),
        )
        if change is not None:
            self.submit(partition, change)

    async def _send_all(self) -> None:
        self._drop_stale()
        while self._pending:
            batch = retry = dict(list(self._pending.items())[:CHANGES_PER_REQUEST_MAX])
            for partition in batch:
                del self._pending[partition]
            try:
                retry = await self._ask(batch)
            finally:
                for partition, change in retry.items():
                    # A change that was submitted during the request is newer, so it stays.
                    self._pending.setdefault(partition, change)
            if retry:
                await asyncio.sleep(RETRY_PAUSE_MS / 1000)
                self._drop_stale()

    def _drop_stale(self) -> None:
        for partition, change in list(self._pending.items()):
            if partition.leading is None or partition.leading.pending is not change:
                del self._pending[partition]

    async def _ask(self, batch: dict[Partition, IsrChange]) -> dict[Partition, IsrChange]:
        """Send a request. Return the changes that must be sent again."""
        try:
            answer = await self._controller.request(
                ApiKey.ALTER_PARTITION, self._request(batch), timeout_ms=REQUEST_TIMEOUT_MS
            )
        except RequestTimedOut:
            return batch
        except ApiError as error:
            logger.warning("AlterPartition failed: %s", error)
            return batch
        if answer.error_code != ErrorCode.none:
            logger.info("AlterPartition was refused: %s", ErrorCode(answer.error_code).name)
            return batch
        answers = {
            (topic.topic_id, item.partition_index): item
            for topic in answer.topics
            for item in topic.partitions
        }
        retry = {}
        for partition, change in batch.items():
            item = answers.get((partition.topic_id, partition.name.partition))
            if self._settle(partition, change, item) is AfterRefusal.RETRY:
                retry[partition] = change
        return retry

    def _settle(self, partition: Partition, change: IsrChange, item: Any) -> AfterRefusal | None:
        """Apply the controller's answer for one partition. Return the next step after a refusal."""
        leading = partition.leading
        if leading is None or leading.pending is not change:
            return None  # The metadata log was faster than the response.
        code = ErrorCode.request_timed_out if item is None else ErrorCode(item.error_code)
        if code == ErrorCode.none:
            leading.change_committed(
                change,
                leader_epoch=item.leader_epoch,
                partition_epoch=item.partition_epoch,
                isr=item.isr,
            )
            if not (change.added or change.removed):
                partition.note_flush_confirmed()
            self._on_settled(partition)
            return None
        next_step = leading.change_refused(change, code)
        if next_step is AfterRefusal.RESET:
            self._on_settled(partition)
        if next_step is not AfterRefusal.AWAIT_METADATA:
            logger.info(
                "%s: the controller refused to change the ISR to %s: %s",
                partition.name,
                [member for member, _ in change.isr],
                code.name,
            )
        return next_step

    def _request(self, batch: dict[Partition, IsrChange]) -> dict[str, Any]:
        topics: dict[TopicId, list[dict[str, Any]]] = defaultdict(list)
        for partition, change in batch.items():
            topics[partition.topic_id].append(
                {
                    "partition_index": partition.name.partition,
                    "leader_epoch": change.leader_epoch,
                    "new_isr": tuple(member for member, _ in change.isr),
                    "new_isr_with_epochs": tuple(
                        {"broker_id": member, "broker_epoch": epoch} for member, epoch in change.isr
                    ),
                    "leader_recovery_state": 0,  # Recovered.
                    "partition_epoch": change.partition_epoch,
                }
            )
        return {
            "broker_id": self._node_id,
            "broker_epoch": self._broker_epoch(),
            "topics": tuple(
                {"topic_id": topic_id, "partitions": tuple(items)}
                for topic_id, items in topics.items()
            ),
        }
