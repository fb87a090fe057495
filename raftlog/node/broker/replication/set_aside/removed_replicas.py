"""Keeps the log of a removed replica if the remaining replicas are damaged.

A damaged replica stays in the ISR, so the controller may remove the only intact one. This matters
only if no new replica takes its place: a new one can't catch up across damage.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from raftlog.base.errors import ErrorCode, RaftlogError
from raftlog.base.ids import NodeId
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.storage.directories.set_aside_logs import SetAsideInfo

TIMEOUT_S: Final = 5.0
DROPPED_REASON: Final = (
    "the replica was removed, and no remaining one has confirmed that it is intact"
)


class RemovedReplica(NamedTuple):
    partition: Partition
    aside: SetAsideInfo


class RemovedReplicas:
    """The renamed logs that wait for the answers of the remaining replicas, by path."""

    def __init__(self, hosted: HostedPartitions, reads: ReplicaReads) -> None:
        self.waiting: dict[str, RemovedReplica] = {}
        self._hosted = hosted
        self._reads = reads

    def must_wait(self, partition: Partition) -> bool:
        """True if the log of this removed replica must be kept until `is_needed` has answered."""
        has_records = partition.high_watermark > partition.log.local_start_offset
        return has_records and not partition.has_successor and bool(self._remaining(partition))

    async def is_needed(self, partition: Partition) -> bool:
        """True if a remaining replica is damaged, and no other one has all committed records."""
        last_offset = partition.high_watermark - 1
        offsets = range(last_offset, last_offset + 1)
        is_damaged = False
        for node_id in self._remaining(partition):
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    found = await self._reads.read(node_id, partition, offsets, is_check_only=True)
            except RaftlogError, TimeoutError:
                # The replica may be dead. See node/core/replication/set_aside_rules.py.
                continue
            if found.is_whole and found.error_code == ErrorCode.none:
                return False
            if not found.is_whole and found.error_code != ErrorCode.replica_not_available:
                is_damaged = True
        return is_damaged

    def _remaining(self, partition: Partition) -> list[NodeId]:
        """Return the other replicas that can be asked. A deleted topic has none."""
        topic = self._hosted.image.topic_by_id(partition.topic_id)
        state = None if topic is None else topic.partitions.get(partition.name.partition)
        if state is None:
            return []
        others = (node_id for node_id in state.replicas if node_id != self._hosted.node_id)
        return [node_id for node_id in others if self._reads.can_ask(node_id)]
