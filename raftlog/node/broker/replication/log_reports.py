"""Reports the logs of leaderless partitions to the controller, for an election.

A report says where the log ends and how far it can be trusted. The trust must survive a crash, so
`LogTrust` keeps it on disk, in the inventory of each log directory:

- A log is durable once it is in the ISR and on disk with `flush.messages=1`. It stays durable until
  that config changes, or until it relies on the leader's flush (node/core/metadata/shared_disk.py).
- A log is untrusted if it replaces a lost one, or comes from a stale clone of a disk. It stays
  untrusted until its replica is in sync under a leader, or is in none of the ISR, the eligible
  leader replicas (ELR) and the last known ELR. On a shared disk, only the first counts, because
  any replica may have had the flushed copy.

Each round first saves the trust, and then sends the reports.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

from raftlog.base.background import OccasionalWork
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    KafkaStorageError,
    UnsupportedVersion,
    error_for,
)
from raftlog.base.ids import NO_NODE, BrokerEpoch, LeaderEpoch, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.metadata.shared_disk import is_one_flush_enough
from raftlog.node.storage.manager import LogManager

REQUEST_TIMEOUT_MS: Final = 5_000
# With all their epochs, this many logs take 4 ms to encode and 7 ms to decode.
LOGS_PER_REQUEST_MAX: Final = 250
EPOCHS_MAX: Final = 8  # In the report of one log.
PARTITIONS_PER_SLICE: Final = 200  # Looked at in one turn of the event loop.
# The pause between two rounds. It keeps their share of the time small with thousands of partitions.
PAUSE_MS_PER_PARTITION: Final = 0.05
RETRY_PAUSE_MS: Final = 500

logger = logging.getLogger(__name__)


class LogReports(OccasionalWork):
    """Keeps the trust of the logs, and the controller's reports about them, up to date.

    Call `changed` after each change of the metadata, the settings or the roles.
    """

    def __init__(
        self, controller: ControllerRequests, logs: LogManager, hosted: HostedPartitions
    ) -> None:
        super().__init__(self._update_while_stale, "reporting logs to the controller")
        self._controller = controller
        self._logs = logs
        self._hosted = hosted
        self._is_stale = False
        # The controller epoch, broker epoch and leader epoch of each partition's last report. A
        # report is sent again when one of them changes.
        self._reported: dict[Partition, tuple[int, BrokerEpoch, LeaderEpoch]] = {}
        self._round = asyncio.Lock()

    def changed(self) -> None:
        self._is_stale = True
        self.wake()

    async def _update_while_stale(self) -> None:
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
            leaderless, is_settled = await self._update_trust()
            self._reported = {
                partition: self._reported[partition]
                for partition in leaderless
                if partition in self._reported
            }
        try:
            for start in range(0, len(leaderless), LOGS_PER_REQUEST_MAX):
                await self._report(leaderless[start : start + LOGS_PER_REQUEST_MAX])
        except UnsupportedVersion:
            # The controller runs Apache Kafka or an earlier release. The election of another
            # controller changes the image, which starts a new round.
            pass
        except ApiError as error:
            logger.info(
                "the controller did not take the report about %d partitions without a leader: %s",
                len(leaderless),
                error,
            )
            return False
        return is_settled

    async def _update_trust(self) -> tuple[list[Partition], bool]:
        """Bring the inventories up to date.

        Return the partitions without a leader, and False if a durable log is not on disk yet.
        """
        hosted = self._hosted
        logs = self._logs
        image = hosted.image
        broker = image.brokers.get(hosted.node_id)
        is_disk_shared = broker is not None and broker.shared_disk is not None
        relying = []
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
            if name in logs.log_trust.untrusted:
                is_candidate = hosted.node_id in (*state.isr, *state.elr, *state.last_known_elr)
                # While the ISR is too small, the controller may yet add a restarted replica to
                # `last_known_elr` (see node/core/controller/restarts.py).
                may_be_remembered = (
                    state.leader != NO_NODE and len(state.isr) < partition.min_insync_replicas
                )
                if is_in_sync or not (is_candidate or may_be_remembered or is_disk_shared):
                    logs.log_trust.untrusted.discard(name)
            may_rely = is_disk_shared and partition.may_rely_on_leader
            if may_rely and is_one_flush_enough(hosted.image, name):
                relying.append(partition)
            elif partition.log.config.flush_messages == 1:
                partition.stop_relying_on_leader()
                if name in logs.log_trust.durable or (is_in_sync and await self._sync(partition)):
                    durable.add(name)
                elif is_in_sync:
                    is_settled = False

        self._forget_unassigned()
        logs.log_trust.durable = durable | self._durable_without_role()
        await logs.log_trust.save()
        # Only now have these logs withdrawn their claims. A newer image starts another round.
        if hosted.image is image:
            for partition in relying:
                if partition.may_rely_on_leader:  # The image's configs may have been applied late.
                    partition.rely_on_leader()
        return leaderless, is_settled

    def _is_assigned(self, name: TopicPartition) -> bool:
        state = self._hosted.image.partition(name)
        return state is not None and self._hosted.node_id in state.replicas

    def _forget_unassigned(self) -> None:
        """Forget the untrusted logs of replicas that this broker no longer has."""
        untrusted = self._logs.log_trust.untrusted
        for name in list(untrusted):
            if not self._is_assigned(name):
                untrusted.discard(name)

    def _durable_without_role(self) -> set[TopicPartition]:
        """Return the durable logs whose replicas are assigned here, but have no role yet."""
        return {
            name
            for name in self._logs.log_trust.durable
            if name not in self._hosted.by_name
            and self._is_assigned(name)
            and self._logs.get(name) is not None
        }

    async def _sync(self, partition: Partition) -> bool:
        """Return True once the records that the log has now are on disk.

        The high watermark is not enough: a follower learns of a commit after the producer does.
        """
        log = partition.log
        end_offset = log.log_end_offset
        try:
            if log.flusher.synced_offset < end_offset:
                await log.sync_later()
        except KafkaStorageError as error:
            self._logs.log_failed(log, error)
        return log.flusher.synced_offset >= end_offset

    async def _report(self, partitions: Sequence[Partition]) -> None:
        image = self._hosted.image
        broker_epoch = self._hosted.own_broker_epoch
        due: dict[Partition, tuple[int, BrokerEpoch, LeaderEpoch]] = {}
        for partition in partitions:
            epochs = (image.epoch, broker_epoch, partition.leader_epoch)
            is_hosted = self._hosted.by_name.get(partition.name) is partition
            is_leaderless = (
                partition.following is not None and partition.following.leader == NO_NODE
            )
            if is_hosted and is_leaderless and self._reported.get(partition) != epochs:
                due[partition] = epochs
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
            # The controller needs no epochs for a trusted log that was in sync. They are the most
            # expensive part of a report.
            "last_epochs": [] if was_in_sync and not is_doubtful else _last_epochs(partition),
            "high_watermark": partition.high_watermark,
        }


def _last_epochs(partition: Partition) -> list[dict[str, int]]:
    """Return the newest leader epochs that have records.

    The controller uses them to find out whether this log contains another replica's log.
    """
    epochs = partition.log.epochs
    end_offset = partition.log.log_end_offset
    starts = epochs.starts_between(-1, end_offset)[-EPOCHS_MAX:]
    return [{"epoch": epochs.epoch_at(start), "start_offset": start} for start in starts]
