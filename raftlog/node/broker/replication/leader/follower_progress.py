"""Records the progress of followers, which moves the high watermark and expands the ISR.

A follower's fetch offset says that it has all earlier records. Both the general path and the fast
path of in_sync_fetches.py pass that offset to `FollowerProgress.note_fetch`. Both first make sure
that the follower's log does not diverge from the leader's. node/core/replication/leader.py has the
rules for the high watermark and the ISR.
"""

from __future__ import annotations

from raftlog.base.environment import Clock
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.leader.alter_partition import IsrChanges
from raftlog.node.broker.replication.leader.joiners import Joiners
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import FetchLimits
from raftlog.node.core.replication.leader import LeaderState


class FollowerProgress:
    """Updates the high watermark and the ISR of a partition when a follower fetches it."""

    def __init__(self, hosted: HostedPartitions, clock: Clock, isr_changes: IsrChanges) -> None:
        self._hosted = hosted
        self._isr_changes = isr_changes
        self._joiners = Joiners(hosted, clock)

    def abandon(self) -> None:
        self._joiners.abandon()

    async def close(self) -> None:
        await self._joiners.close()

    def note_fetch(
        self,
        partition: Partition,
        leading: LeaderState,
        limits: FetchLimits,
        target: FetchTarget,
        now_ms: int,
    ) -> None:
        """Record that a follower has all records below its fetch offset.

        This may move the high watermark, and the follower may join the ISR.
        """
        brokers = self._hosted.image.brokers
        if leading.record_fetch(
            limits.replica_id,
            fetch_offset=target.fetch_offset,
            log_start_offset=target.log_start_offset,
            broker_epoch=limits.replica_epoch,
            leader_end_offset=partition.log.log_end_offset,
            now_ms=now_ms,
            brokers=brokers,
        ):
            partition.advance_high_watermark(now_ms=now_ms, brokers=brokers)
        if len(leading.isr) < len(leading.replicas):
            self.expand_isr(partition)
            if limits.replica_id not in leading.isr:
                self._joiners.watch(partition)
        if partition.retained_replicas:
            self._isr_changes.confirm_flush(partition)
        if partition.delete_waits.heap:
            partition.low_watermark_moved(brokers)

    def expand_isr(self, partition: Partition) -> None:
        """Ask the controller to add the followers that have caught up."""
        leading = partition.leading
        if leading is None:
            return
        hosted = self._hosted
        change = leading.propose_expansion(
            hosted.image.brokers,
            log_start_offset=partition.log.log_start_offset,
            own_broker_epoch=hosted.own_broker_epoch,
            min_insync_replicas=partition.min_insync_replicas,
        )
        if change is not None:
            self._isr_changes.submit(partition, change)
