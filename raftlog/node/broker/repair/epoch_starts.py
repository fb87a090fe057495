"""Confirms where the newest leader epochs begin, after a crash.

At startup, the leader epochs that were not flushed are read from the batch headers, where no CRC
covers them. If the last batch of an epoch or the first batch of the next one is damaged, the epochs
may still be in a valid order. Only the other replicas can then show the damage.

With a wrong start offset for an epoch, this replica would refuse the batches of other replicas in a
repair, and would truncate its followers at the wrong offset.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftlog.base.backoff import Backoff
from raftlog.base.errors import ErrorCode, RaftlogError
from raftlog.base.ids import LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.batches import BatchHeader, parse_header, verify
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads

RETRY_PAUSE_MS_MIN: Final = 1000
RETRY_PAUSE_MS_MAX: Final = 60_000


class EpochStarts:
    """Compares the two batches at each unconfirmed start with those of the other replicas."""

    def __init__(self, hosted: HostedPartitions, reads: ReplicaReads) -> None:
        self._hosted = hosted
        self._reads = reads

    async def confirm_all(self) -> None:
        """Return when no log has an unconfirmed start."""
        backoff = Backoff(first_ms=RETRY_PAUSE_MS_MIN, max_ms=RETRY_PAUSE_MS_MAX)
        while partitions := self._unconfirmed():
            await asyncio.sleep(backoff.next_pause_ms() / 1000)
            for partition in partitions:
                await self.confirm(partition)
                await asyncio.sleep(0)

    def _unconfirmed(self) -> list[Partition]:
        partitions = self._hosted.by_name.values()
        return [partition for partition in partitions if partition.log.unconfirmed_epoch_starts]

    async def confirm(self, partition: Partition) -> None:
        """Try once to confirm the starts. A batch with a wrong epoch is left to the repair."""
        starts = partition.log.unconfirmed_epoch_starts
        for start_offset in sorted(starts):
            try:
                await self._compare(partition, start_offset - 1)
                await self._compare(partition, start_offset)
            except RaftlogError:
                return  # A replica is down, behind or damaged. The start stays unconfirmed.
            starts.discard(start_offset)

    async def _compare(self, partition: Partition, offset: Offset) -> None:
        """Correct the epoch of one batch if the other replicas all have the same other epoch.

        Raises RaftlogError if the comparison is not possible yet.
        """
        log = partition.log
        rewind_count = partition.rewind_count
        witnesses = self._witnesses(partition)
        if not witnesses or not log.local_start_offset <= offset < log.log_end_offset:
            return
        if offset >= partition.high_watermark:
            raise RaftlogError(f"offset {offset} is not committed yet")
        batch = await log.read_checked(
            offset,
            size_bytes_max=1,
            end_offset=log.log_end_offset,
            minimum_one_batch=True,
        )
        if not len(batch):
            return
        own = parse_header(batch)

        epochs: set[LeaderEpoch] = set()
        for node_id in witnesses:
            epochs.add(await self._epoch_on(node_id, partition, own))
            if own.leader_epoch in epochs or len(epochs) > 1:
                return
        # The log may have been replaced or truncated while the witnesses were asked.
        if partition.log is not log or partition.rewind_count != rewind_count:
            raise RaftlogError("the log has changed")
        log.correct_epoch(own, epochs.pop())

    def _witnesses(self, partition: Partition) -> list[NodeId]:
        """Return the witnesses: the replicas that can overrule this one if they all agree.

        Raises RaftlogError if a replica is not in sync.
        """
        state = self._hosted.image.partition(partition.name)
        if state is None:
            return []
        others = [node_id for node_id in state.replicas if node_id != self._hosted.node_id]
        if not others:
            return []
        # A replica that is not in sync may have the same batch from a retry in another epoch.
        may_diverge = partition.leading is None and partition.agreed_epoch != state.leader_epoch
        if may_diverge or not set(state.replicas) <= set(state.isr):
            raise RaftlogError("some replica is not in sync")
        # With only two replicas, each could adopt the other's epoch. So the leader keeps its own.
        if partition.leading is not None and len(others) == 1:
            return []
        return others if all(map(self._reads.can_ask, others)) else []

    async def _epoch_on(
        self, node_id: NodeId, partition: Partition, own: BatchHeader
    ) -> LeaderEpoch:
        """Return the epoch of a batch on another replica. Raises RaftlogError.

        A replica that no longer has the batch, or has compacted it, does not contradict this one.
        """
        found = await self._reads.read(node_id, partition, range(own.last_offset, own.end_offset))
        if found.error_code == ErrorCode.offset_out_of_range or found.is_given_up:
            return own.leader_epoch
        if found.error_code != ErrorCode.none:
            raise RaftlogError(f"broker {node_id} has answered with {found.error_code.name}")
        if not found.records:
            return own.leader_epoch
        other = verify(found.records)
        is_same = (other.base_offset, other.crc) == (own.base_offset, own.crc)
        return other.leader_epoch if is_same else own.leader_epoch
