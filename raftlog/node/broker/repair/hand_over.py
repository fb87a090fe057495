"""Moves the leadership from a damaged replica to an intact member of the ISR.

Readers then need not wait for the repair.
"""

from __future__ import annotations

import contextlib
import logging
from dataclasses import dataclass

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import NodeId
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.leader.successor import ask_for_successor
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads

logger = logging.getLogger(__name__)


@dataclass
class HandOver:
    """One attempt to move the leadership.

    The damaged replica stays in the ISR, because it has all other records and accepts new ones.
    """

    partition: Partition
    hosted: HostedPartitions
    reads: ReplicaReads
    controller: ControllerRequests
    is_tried: bool = False

    async def once(self) -> None:
        """Move the leadership if this broker leads. Further calls after an attempt do nothing."""
        leading = self.partition.leading
        if leading is None or self.is_tried:
            return
        self.is_tried = True
        for node_id in sorted(leading.isr - {self.hosted.node_id}):
            # Errors are ignored, such as that of an older controller. The repair works anyway.
            with contextlib.suppress(RaftlogError):
                if not await self._is_whole(node_id):
                    continue
                if await ask_for_successor(
                    self.controller,
                    self.hosted,
                    self.partition,
                    successor_id=node_id,
                    leader_epoch=leading.leader_epoch,
                ):
                    logger.warning(
                        "%s: broker %d takes over the leadership, because this replica is damaged",
                        self.partition.name,
                        node_id,
                    )
                    return

    async def _is_whole(self, node_id: NodeId) -> bool:
        """True unless the other replica knows that it has damage.

        Without this check, two damaged replicas would pass the leadership back and forth forever.
        """
        if not self.reads.can_ask(node_id):
            return True
        start_offset = min(
            (found.start_offset for found in self.partition.log.damage.ranges), default=0
        )
        found = await self.reads.read(
            node_id, self.partition, range(start_offset, start_offset + 1), is_check_only=True
        )
        return found.is_whole
