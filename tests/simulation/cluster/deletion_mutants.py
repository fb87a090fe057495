"""Planted bugs in DeleteRecords and OffsetDelete."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any
from unittest import mock

import msgspec

from raftlog.base.ids import Offset
from raftlog.node.broker.replication.follower.followed_partition import FollowedPartition
from raftlog.node.broker.replication.leader.cached_reads import CachedReads
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import FetchLimits
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.groups.offsets import Offsets
from raftlog.node.core.coordinators.groups.records import OffsetKey
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log
from tests.simulation.cluster.planting import around, mutant


@mutant("DeleteRecords is answered before the followers have deleted the records")
def deletion_answered_before_followers() -> Any:
    return mock.patch.object(
        LeaderState, "low_watermark", lambda self, *, log_start_offset, brokers: log_start_offset
    )


@mutant("followers keep the records that their leader has deleted, but report them as deleted")
def deletion_not_followed() -> Any:
    def wrong(
        right: Any,
        self: FollowedPartition,
        records: Any,
        *,
        leader_high_watermark: Offset,
        leader_start_offset: Offset,
    ) -> None:
        right(self, records, leader_high_watermark=leader_high_watermark, leader_start_offset=0)

    stack = contextlib.ExitStack()
    stack.enter_context(around(FollowedPartition, "append", wrong))
    stack.enter_context(deletion_answered_before_followers())
    return stack


@mutant("DeleteRecords is answered before the leader has written its log start offset to disk")
def deletion_not_written() -> Any:
    async def checkpoint(self: ReplicaManager) -> None:
        return

    def advance(right: Any, self: Log, offset: Offset) -> Any:
        self.on_start_moved = None  # Suppresses the write of the checkpoint.
        return right(self, offset)

    stack = contextlib.ExitStack()
    stack.enter_context(mock.patch.object(ReplicaManager, "checkpoint_log_starts", checkpoint))
    stack.enter_context(around(Log, "advance_log_start", advance))
    return stack


@mutant("log start offsets are lost at a restart")
def log_starts_forgotten() -> Any:
    async def wrong(self: LogDirectory) -> None:
        await self._checkpoints.write("log-start-offset-checkpoint", {})

    return mock.patch.object(LogDirectory, "checkpoint_log_starts", wrong)


@mutant("DeleteRecords may delete records above the high watermark")
def deletion_beyond_the_mark() -> Any:
    def wrong(right: Any, self: Partition, offset: Offset, **kwargs: Any) -> Any:
        leading = self.require_leader()
        mark = leading.high_watermark
        leading.high_watermark = self.log.log_end_offset
        try:
            return right(self, offset, **kwargs)
        finally:
            leading.high_watermark = mark

    return around(Partition, "delete_records", wrong)


@mutant("DeleteRecords deletes one record too many")
def deletion_of_one_more() -> Any:
    def wrong(right: Any, self: Partition, offset: Offset, **kwargs: Any) -> Any:
        return right(self, offset + 1 if 0 <= offset < self.high_watermark else offset, **kwargs)

    return around(Partition, "delete_records", wrong)


@mutant("consumers can read deleted records until their segment is removed")
def deleted_records_served() -> Any:
    def wrong(
        right: Any, self: CachedReads, partition: Partition, limits: FetchLimits, *args: Any
    ) -> Any:
        log = partition.log
        starts = (log.log_start_offset, log.local_start_offset)
        if not limits.is_follower:
            log.log_start_offset = log.local_start_offset = log.segments.bases[0]
        try:
            return right(self, partition, limits, *args)
        finally:
            log.log_start_offset, log.local_start_offset = starts

    return around(CachedReads, "_read", wrong)


@mutant("OffsetDelete writes no tombstone")
def offset_deleted_in_memory_only() -> Any:
    def wrong(
        right: Any, self: GroupShard, group_id: str, partitions: Sequence[tuple[str, int]]
    ) -> Any:
        outcome = right(self, group_id, partitions)
        for record in outcome.records:
            self.offsets.apply(record.key, None, log_offset=0)
        return msgspec.structs.replace(outcome, records=())

    return around(GroupShard, "delete_offsets", wrong)


@mutant("a committed offset that was deleted once can never be set again")
def deleted_offset_stays_deleted() -> Any:
    gone: dict[int, set[OffsetKey]] = {}

    def wrong(right: Any, self: Offsets, key: OffsetKey, value: Any, log_offset: int) -> Any:
        deleted = gone.setdefault(id(self), set())
        if value is None:
            deleted.add(key)
        return right(self, key, None if key in deleted else value, log_offset)

    return around(Offsets, "apply", wrong)
