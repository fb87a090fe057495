"""Finds the set-aside logs of moved replicas that were never lost.

After a crash, the ISR is small for a moment. A replica that a move removes in that moment sets its
whole log aside. That log is needless once all remaining replicas are in sync, its records are in
the leader's history, and the leader can read all that it has not deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.base.background import OccasionalWork
from raftlog.base.errors import ErrorCode, RaftlogError
from raftlog.base.ids import NO_LEADER_EPOCH, NodeId, Offset, format_uuid, parse_uuid
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.replica_reads import ReplicaRead, ReplicaReads
from raftlog.node.broker.replication.set_aside.stray_logs import MovedReplica
from raftlog.node.storage.directories.set_aside_logs import SetAsideInfo

RETRY_PAUSE_S: Final = 2.0


class MovedLogs(OccasionalWork):
    """Compares each log with its leader's, as soon as that is possible."""

    def __init__(
        self,
        hosted: HostedPartitions,
        reads: ReplicaReads,
        discard: Callable[[str], Awaitable[None]],
    ) -> None:
        """`discard` gets the path of each needless log."""
        super().__init__(self._judge_all, "comparing the logs of moved replicas")
        self._hosted = hosted
        self._reads = reads
        self._discard = discard
        self._waiting: dict[str, SetAsideInfo] = {}

    def add(self, path: str, info: SetAsideInfo) -> None:
        """Watch a complete set-aside directory, if a move has left it."""
        if info.moved_epoch != NO_LEADER_EPOCH:
            self._waiting[path] = info
            self.wake()

    async def _judge_all(self) -> None:
        while self._waiting:
            for path, info in list(self._waiting.items()):
                with contextlib.suppress(RaftlogError):
                    if await self._is_needless(info):
                        await self._discard(path)
                    del self._waiting[path]
                await asyncio.sleep(0)
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _is_needless(self, info: SetAsideInfo) -> bool:
        """Raises RaftlogError if that can't be decided yet."""
        image = self._hosted.image
        state = image.partition(info.name)
        if state is None or format_uuid(image.topics[info.topic].topic_id) != info.topic_id:
            if info.is_of_topic_in(image.deletions):
                # This may be the last copy, which the operator wants to restore into a new topic.
                return False
            raise RaftlogError("the metadata does not have the partition")
        if len(state.isr) < len(state.replicas) or not self._reads.can_ask(state.leader):
            raise RaftlogError("a replica is not in sync, or the leader can't be asked")

        # After an election without proof, the same offsets may have had other records. Two logs
        # with the same epoch at an offset are equal up to there. A deleted offset has no epoch.
        last = await self._read(state.leader, info, info.end_offset - 1)
        is_clean = state.elections.are_clean_after(info.moved_epoch)
        if last.last_epoch != info.moved_epoch and not is_clean:
            return False

        offset = info.start_offset
        while offset < info.end_offset:
            found = await self._read(state.leader, info, offset)
            if found.is_given_up:
                return False
            offset = found.next_offset
        if self._hosted.image.partition(info.name) != state:
            raise RaftlogError("the partition has changed")
        return True

    async def _read(self, leader: NodeId, info: SetAsideInfo, offset: Offset) -> ReplicaRead:
        """Read the leader's next committed batches. Raises RaftlogError if it may answer later."""
        replica = MovedReplica(info.name, parse_uuid(info.topic_id), info.end_offset)
        found = await self._reads.read(leader, replica, range(offset, info.end_offset))
        is_final = found.error_code in (ErrorCode.none, ErrorCode.offset_out_of_range)
        if not found.is_given_up and not (is_final and found.is_whole):
            raise RaftlogError(f"broker {leader} has answered with {found.error_code.name}")
        return found
