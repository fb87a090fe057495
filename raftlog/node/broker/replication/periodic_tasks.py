"""The periodic tasks of replication: checkpoints of high watermarks, ISR shrinks and retention."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import (
    KafkaStorageError,
    RecordsDamaged,
    StorageError,
)
from raftlog.base.slices import paced_chunks
from raftlog.node.broker.replication.failed_disks import FailedDisks
from raftlog.node.broker.replication.follower.followed_leaders import FollowedLeaders
from raftlog.node.broker.replication.leader.alter_partition import IsrChanges
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.roles import ReplicaRoles
from raftlog.node.broker.replication.set_aside.set_aside import SetAside
from raftlog.node.storage.side_files.checkpoints import LOGS_WITHOUT_PAUSE_MAX

if TYPE_CHECKING:
    from raftlog.node.storage.manager import LogManager

# With one minute, three nodes and one record a second wrote 1.1 GB a day (`scripts/bench disk`).
CHECKPOINT_DELAY_MS_MAX: Final = 300_000
FULL_CHECKPOINT_TIMEOUT_S: Final = 0.5
PARTITIONS_PER_SLICE: Final = 200  # Looked at in one turn of the event loop.

logger = logging.getLogger(__name__)


class PeriodicTasks:
    """Runs the tasks in `background`, until that is cancelled or a disk failure is fatal."""

    def __init__(
        self,
        clock: Clock,
        logs: LogManager,
        hosted: HostedPartitions,
        background: BackgroundTasks,
        *,
        settings: Callable[[], Settings],
        isr_changes: IsrChanges,
        leaders: FollowedLeaders,
        roles: ReplicaRoles,
        aside: SetAside,
        failed_disks: FailedDisks,
        storage_failed: Callable[[Partition, Exception], object],
    ) -> None:
        self._clock = clock
        self._logs = logs
        self._hosted = hosted
        self._background = background
        self._settings = settings
        self._isr_changes = isr_changes
        self._leaders = leaders
        self._roles = roles
        self._aside = aside
        self._failed_disks = failed_disks
        self._storage_failed = storage_failed
        self._checkpoint_due_ms = 0

    def start(self) -> None:
        settings = self._settings()
        self._every(
            settings.replica_high_watermark_checkpoint_interval_ms,
            self._checkpoint_if_due,
            "saving high watermarks",
        )
        self._every(
            max(settings.replica_lag_time_max_ms // 2, 1),
            self._shrink_isrs,
            "looking for slow replicas",
        )
        self._every(
            settings.log_retention_check_interval_ms,
            self._delete_old_segments,
            "deleting old segments",
        )

    async def _checkpoint_if_due(self) -> None:
        """Write the high watermarks, but spare the disk while they stay in their segments.

        Offline commands delete only the segments below the checkpoint.
        """
        if (
            "replica.high.watermark.checkpoint.interval.ms" in self._settings().given
            or self._clock.monotonic_ms() >= self._checkpoint_due_ms
            or await self._has_rolled_past_checkpoint()
        ):
            self._checkpoint_due_ms = self._clock.monotonic_ms() + CHECKPOINT_DELAY_MS_MAX
            await self.checkpoint_high_watermarks()

    async def _has_rolled_past_checkpoint(self) -> bool:
        """True if a log's checkpointed high watermark is missing, or below its active segment."""
        for directory in self._logs.online:
            async for names in paced_chunks(list(directory.logs), LOGS_WITHOUT_PAUSE_MAX):
                if any(
                    directory.high_watermarks.get(name, -1) < log.segments.active.base_offset
                    for name in names
                    if (log := directory.logs.get(name)) is not None
                ):
                    return True
        return False

    async def checkpoint_high_watermarks(self) -> None:
        await self._logs.checkpoint_high_watermarks(
            {partition.name: partition.high_watermark for partition in self._hosted}
        )

    async def _shrink_isrs(self) -> None:
        now_ms = self._clock.monotonic_ms()
        own_broker_epoch = self._hosted.own_broker_epoch
        for number, partition in enumerate(list(self._hosted)):
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
            leading = partition.leading
            if leading is None or not leading.followers:
                continue
            change = leading.propose_shrink(
                leader_end_offset=partition.log.log_end_offset,
                now_ms=now_ms,
                own_broker_epoch=own_broker_epoch,
            )
            if change is not None:
                logger.info(
                    "%s: asking the controller to remove %s from the ISR",
                    partition.name,
                    sorted(change.removed),
                )
                self._isr_changes.submit(partition, change)
            self._isr_changes.confirm_flush(partition)  # Perhaps no follower fetches.

    async def free_space(self) -> None:
        """Run retention out of turn, because a disk is full."""
        if not self._failed_disks.is_fatal:
            await self._delete_old_segments()
            # If the node has to stop, `raftlog disk free` deletes only records below these.
            # They may wait for the room that the next round frees.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FULL_CHECKPOINT_TIMEOUT_S):
                    await self.checkpoint_high_watermarks()
            self._roles.retry_without_room()

    async def _delete_old_segments(self) -> None:
        for partition in list(self._hosted):
            retention_ms = partition.log.config.retention_ms
            now_ms = self._clock.trusted_wall_ms(retention_ms)
            try:
                if self._hosted.by_name.get(partition.name) is partition:
                    await partition.log.segments.check_expired(now_ms, partition.log.check_newest)
                # Check again: the replica may have been removed or reconfigured during the await.
                is_hosted = self._hosted.by_name.get(partition.name) is partition
                is_unchanged = partition.log.config.retention_ms == retention_ms
                if is_hosted and is_unchanged and partition.delete_old_segments(now_ms):
                    self._leaders.log_start_moved(partition)
            except RecordsDamaged:
                pass  # Retention waits until the damage is repaired.
            except (StorageError, KafkaStorageError) as error:
                self._storage_failed(partition, error)
            # One partition at a time: a thousand of them must not block the event loop.
            await asyncio.sleep(0)
        await self._aside.expire(self._clock.trusted_wall_ms())

    def _every(
        self, interval_ms: int, action: Callable[[], Coroutine[None, None, None]], name: str
    ) -> None:
        async def repeat() -> None:
            while True:
                await self._clock.sleep_ms(interval_ms)
                if self._failed_disks.is_fatal:
                    return
                await action()

        self._background.spawn(lasting(repeat, name))
