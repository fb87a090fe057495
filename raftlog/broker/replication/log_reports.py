"""Tells the controller where this broker's logs of partitions without a leader end, and whether
they can be trusted.

The answer to the second question must outlast a crash, so `storage.log_trust` keeps it on disk:

- A log is durable once it is in the ISR and on disk with `flush.messages=1`, until that config
  changes.
- A log is doubtful if it was created in the place of a lost one, or comes from an old copy of a
  disk, until the controller no longer counts on what its replica had before.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

from raftlog.background import OccasionalWork
from raftlog.broker.cluster.controller_channel import ControllerRequests
from raftlog.broker.replication.partitions.hosted import HostedPartitions
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.errors import ApiError, ErrorCode, KafkaStorageError, UnsupportedVersion, error_for
from raftlog.ids import NO_NODE, BrokerEpoch, LeaderEpoch, TopicPartition
from raftlog.protocol.apis import ApiKey
from raftlog.storage.manager import LogManager

REQUEST_TIMEOUT_MS: Final = 5_000
# With all their epochs, they take 4 ms to encode and 7 ms to decode.
LOGS_PER_REQUEST_MAX: Final = 250
EPOCHS_MAX: Final = 8  # In the report of one log.
PARTITIONS_PER_SLICE: Final = 500  # Looked at in one turn of the event loop.
# Between two rounds, so that they take a small share of the time with thousands of partitions.
PAUSE_MS_PER_PARTITION: Final = 0.05
RETRY_PAUSE_MS: Final = 500

logger = logging.getLogger(__name__)


class LogReports(OccasionalWork):
    """Call `changed` after each change of the metadata, the settings or the roles."""

    def __init__(
        self, controller: ControllerRequests, logs: LogManager, hosted: HostedPartitions
    ) -> None:
        super().__init__(self._keep_up, "reporting logs to the controller")
        self._controller = controller
        self._logs = logs
        self._hosted = hosted
        self._is_stale = False
        # With the epoch of the controller that has the report.
        self._reported: dict[Partition, tuple[int, BrokerEpoch, LeaderEpoch]] = {}
        self._round = asyncio.Lock()

    def changed(self) -> None:
        self._is_stale = True
        self.wake()

    async def _keep_up(self) -> None:
        while self._is_stale:
            self._is_stale = False
            if not await self.update():
                self._is_stale = True
                await asyncio.sleep(RETRY_PAUSE_MS / 1000)
            await asyncio.sleep(len(self._hosted.by_name) * PAUSE_MS_PER_PARTITION / 1000)

    async def update(self) -> bool:
        """Write the inventories and send the reports that are due.

        Return False if something is left to do.
        """
        async with self._round:
            leaderless, is_settled = await self._look()
            self._reported = {
                partition: self._reported[partition]
                for partition in leaderless
                if partition in self._reported
            }
        try:
            for start in range(0, len(leaderless), LOGS_PER_REQUEST_MAX):
                await self._report(leaderless[start : start + LOGS_PER_REQUEST_MAX])
        except UnsupportedVersion:
            # The controller is Kafka's, or of an earlier release. The next one changes the image,
            # and gets the reports.
            pass
        except ApiError as error:
            logger.info(
                "the controller did not take the report about %d partitions without a leader: %s",
                len(leaderless),
                error,
            )
            return False
        return is_settled

    async def _look(self) -> tuple[list[Partition], bool]:
        """Bring the inventories up to date.

        Return the partitions without a leader, and False if a durable log is not on disk yet.
        """
        hosted = self._hosted
        logs = self._logs
        leaderless = []
        is_settled = True
        durable: set[TopicPartition] = set()
        for number, partition in enumerate(list(hosted), 1):
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
            name = partition.name
            state = hosted.image.partition(partition.name)
            if state is None or hosted.by_name.get(name) is not partition:
                continue
            is_in_sync = state.leader != NO_NODE and hosted.node_id in state.isr
            if state.leader == NO_NODE:
                leaderless.append(partition)
            if name in logs.log_trust.untrusted and (
                is_in_sync or hosted.node_id not in (*state.isr, *state.elr, *state.last_known_elr)
            ):
                logs.log_trust.untrusted.discard(name)
            if partition.log.config.flush_messages == 1:
                if name in logs.log_trust.durable or (
                    is_in_sync and partition.log.flusher.synced_offset >= partition.high_watermark
                ):
                    durable.add(name)
                elif is_in_sync:
                    is_settled = False
                    await self._sync(partition)
        for name in list(logs.log_trust.durable | logs.log_trust.untrusted):
            state = hosted.image.partition(name)
            if state is None or hosted.node_id not in state.replicas:
                logs.log_trust.untrusted.discard(name)
            elif (
                name in logs.log_trust.durable
                and name not in hosted.by_name
                and logs.get(name) is not None
            ):
                durable.add(name)  # It has no role yet.
        logs.log_trust.durable = durable
        await logs.log_trust.save()
        return leaderless, is_settled

    async def _sync(self, partition: Partition) -> None:
        log = partition.log
        try:
            await log.sync_later()
        except KafkaStorageError as error:
            self._logs.log_failed(log, error)

    async def _report(self, partitions: Sequence[Partition]) -> None:
        image = self._hosted.image
        broker_epoch = self._hosted.own_broker_epoch
        due = {
            partition: stamp
            for partition in partitions
            if self._reported.get(partition)
            != (stamp := (image.epoch, broker_epoch, partition.leader_epoch))
            and self._hosted.by_name.get(partition.name) is partition
            and partition.following is not None
            and partition.following.leader == NO_NODE
        }
        if not due:
            return
        request = {
            "broker_id": self._hosted.node_id,
            "broker_epoch": broker_epoch,
            "logs": [self._fields(partition) for partition in due],
        }
        answer = await self._controller.request(
            ApiKey.RAFTLOG_REPORT_LOG_ENDS, request, timeout_ms=REQUEST_TIMEOUT_MS
        )
        if answer.error_code != ErrorCode.none:
            raise error_for(ErrorCode(answer.error_code))
        self._reported.update(due)

    def _fields(self, partition: Partition) -> dict[str, Any]:
        log = partition.log
        state = self._hosted.image.partition(partition.name)
        is_doubtful = partition.name in self._logs.log_trust.untrusted
        was_in_sync = state is not None and self._hosted.node_id in state.last_known_elr
        return {
            "topic_id": partition.topic_id,
            "partition_index": partition.name.partition,
            "leader_epoch": partition.leader_epoch,
            "last_epoch": log.epochs.epoch_at(log.log_end_offset - 1),
            "end_offset": log.log_end_offset,
            "was_durable": partition.name in self._logs.log_trust.durable,
            "is_doubtful": is_doubtful,
            # The controller believes an in-sync log without them, and they cost the most time.
            "last_epochs": [] if was_in_sync and not is_doubtful else _last_epochs(partition),
            "high_watermark": partition.high_watermark,
        }


def _last_epochs(partition: Partition) -> list[dict[str, int]]:
    """Return the newest epochs that have records.

    They show whether the log contains another one.
    """
    epochs = partition.log.epochs
    end_offset = partition.log.log_end_offset
    starts = epochs.starts_between(-1, end_offset)[-EPOCHS_MAX:]
    return [{"epoch": epochs.epoch_at(start), "start_offset": start} for start in starts]
