"""Planted bugs in tiered storage."""

from __future__ import annotations

from typing import Any
from unittest import mock

from msgspec.structs import replace

from raftlog.base.errors import ObjectMissing, OffsetOutOfRange
from raftlog.base.slices import at_once
from raftlog.node.broker.archive import cuts, removals
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.archived_logs import ArchivedLogs
from raftlog.node.broker.archive.partition_backup import PartitionBackup
from raftlog.node.broker.archive.removals import Removals
from raftlog.node.broker.archive.segment_objects import SegmentObjects
from raftlog.node.core.archive.segments import RemotePartition, SegmentState
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.log.tiered import TieredLog
from tests.simulation.cluster.planting import around, mutant


@mutant("a local segment is deleted when its upload has started", needs_archive=True)
def deleted_before_the_copy_is_finished() -> Any:
    def wrong(
        right: Any,
        self: RemotePartition,
        segment: Any,
        state: SegmentState = SegmentState.COPY_STARTED,
    ) -> None:
        right(self, segment, max(state, SegmentState.COPY_FINISHED))

    return around(RemotePartition, "add", wrong)


@mutant("a write counts although the store has dropped or cut it", needs_archive=True)
def acknowledged_write_trusted() -> Any:
    async def wrong(self: Archive, key: str, size_bytes: int) -> None:
        return

    return mock.patch.object(Archive, "_require_size", wrong)


@mutant("records that are in both tiers count twice for retention.bytes", needs_archive=True)
def segments_counted_twice() -> Any:
    def wrong(right: Any, parts: Any, config: Any, *, local_bytes: int, now_ms: int) -> Any:
        return right(
            parts, config, local_bytes=local_bytes + parts[-1].segment.size_bytes * 2, now_ms=now_ms
        )

    return around(removals, "start_after_retention", wrong)


@mutant("the records of a missing object count as deleted", needs_archive=True)
def missing_object_taken_for_deleted() -> Any:
    async def wrong(
        right: Any, self: ArchivedLogs, partition: Any, offset: int, **limits: Any
    ) -> Any:
        try:
            return await right(self, partition, offset, **limits)
        except ObjectMissing:
            raise OffsetOutOfRange from None

    return around(ArchivedLogs, "read", wrong)


@mutant("only the aborted transactions of the segment that is read are known", needs_archive=True)
def aborted_only_from_one_segment() -> Any:
    async def wrong(self: SegmentObjects, source: Any) -> None:
        return

    return mock.patch.object(SegmentObjects, "oldest_open", wrong)


@mutant(
    "a replica that continues after the archive's records does not know their producers",
    needs_archive=True,
)
def follower_without_producers() -> Any:
    def wrong(
        right: Any, self: TieredLog, offset: int, epochs: Any, snapshot: Any, *, is_wanted: Any
    ) -> Any:
        return right(
            self, offset, epochs, at_once(ProducerStates().to_snapshot()), is_wanted=is_wanted
        )

    return around(TieredLog, "continue_at", wrong)


@mutant(
    "a replica that continues after the archive's records does not know their leader epochs",
    needs_archive=True,
)
def follower_without_epochs() -> Any:
    def wrong(
        right: Any, self: TieredLog, offset: int, epochs: Any, snapshot: Any, *, is_wanted: Any
    ) -> Any:
        return right(self, offset, (), snapshot, is_wanted=is_wanted)

    return around(TieredLog, "continue_at", wrong)


@mutant("the objects of unfinished uploads are never deleted", needs_archive=True)
def unfinished_uploads_stay() -> Any:
    def wrong(right: Any, self: Removals, tier: Any, remote: RemotePartition, *among: Any) -> Any:
        return [
            segment
            for segment in right(self, tier, remote, *among)
            if remote.state_of(segment.id) is not SegmentState.COPY_STARTED
        ]

    return around(Removals, "needless", wrong)


@mutant(
    "a new leader continues a backup without the last piece of its predecessor", needs_archive=True
)
def copy_continued_with_a_gap() -> Any:
    def wrong(
        right: Any, self: PartitionBackup, head: Any, listing: Any, *, is_foreign: bool
    ) -> None:
        right(self, replace(head, pieces=head.pieces[:-1]), listing, is_foreign=is_foreign)

    return around(PartitionBackup, "_adopt", wrong)


@mutant("brokers do not tell a restore which records were deleted", needs_archive=True)
def deletions_not_reported() -> Any:
    return around(
        cuts, "Cut", lambda right, *args, **fields: replace(right(*args, **fields), start_offset=0)
    )
