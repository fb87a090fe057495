"""The leader applies the retention to its tiered log, and deletes needless remote segments.

An object or a local segment is deleted only if one of these is true at that time: the log start
offset has passed its records, another complete place has them, or the user has asked for exactly
this deletion. Three functions decide this, and each is called again after the last wait before its
deletion:

- `Removals.needless` for remote segments,
- `TieredReplicaState.may_trim` for local segments,
- `PartitionBackup._is_replaced` for a whole backup.

A deletion commits DELETE_STARTED, deletes the objects, and then commits DELETE_FINISHED.

Switching tiered storage off needs more care. This broker's metadata may be out of date. And a
record in `__remote_log_metadata` may be committed long after its request has failed, when tiered
storage is on again. So a segment that is needless only because tiered storage is off takes these
steps:

1. The leader *marks* it in the catalog. No replica relies on a marked segment.
2. After that commit, the controller confirms that tiered storage is still off.
3. The deletion starts.

If tiered storage is switched on again, each replica reads the catalog after it has seen that
change, and so finds the mark. The leader then uploads the records again.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import chain, islice, takewhile
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.errors import ApiError, StoreError, error_for
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.backup_scheduler import BackupScheduler
from raftlog.node.broker.archive.partition_progress import Mode, PartitionProgress
from raftlog.node.broker.archive.replica_state import TieredReplicaState
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive import records
from raftlog.node.core.archive.objects import key_of
from raftlog.node.core.archive.retention import (
    PARTS_PER_SLICE,
    is_expired,
    start_after_deletions,
    start_after_retention,
)
from raftlog.node.core.archive.segments import (
    ArchiveName,
    Part,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)
from raftlog.node.core.controller.config_changes import Operation
from raftlog.node.core.metadata.records import RESOURCE_TOPIC
from raftlog.node.storage.log.retention_reasons import GONE_FROM_ARCHIVE, retention_reason

SEGMENTS_PER_STEP: Final = 100  # Their records fit one batch.
REMOVALS_MAX: Final = 4  # Partitions at the same time.
CONFIRM_TIMEOUT_MS: Final = 10_000


def some_segments(remote: RemotePartition) -> list[RemoteSegment]:
    """Return the segments for one step of removing all of them."""
    unfinished = (segment for segment, _ in remote.unfinished.values())
    return list(islice(chain(unfinished, remote.finished), SEGMENTS_PER_STEP))


def _is_replaced(
    progress: PartitionProgress, remote: RemotePartition, segment: RemoteSegment
) -> bool:
    """Return True if every restore can do without this segment.

    No restore needs records below `needed_start`, and a finished segment must lie entirely below
    it. For an unfinished or marked one, it is enough that other segments have its records.
    """
    if remote.state_of(segment.id) is SegmentState.COPY_FINISHED and not remote.is_marked(segment):
        return segment.end_offset <= progress.needed_start
    partition = progress.partition
    start_offset = max(segment.start_offset, progress.needed_start)
    return remote.has_range(
        partition.log.epochs,
        start_offset=start_offset,
        end_offset=segment.end_offset,
        high_watermark=partition.high_watermark,
    )


class Removals:
    """The deletions of remote segments for all partitions that this broker leads."""

    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        backups: BackupScheduler,
        controller: ControllerRequests,
    ) -> None:
        self._archive = archive
        self._replicas = replicas
        self._backups = backups
        self._controller = controller
        self._turns = asyncio.Semaphore(REMOVALS_MAX)

    async def move_start(
        self, tiered_state: TieredReplicaState, remote: RemotePartition, *, applies_retention: bool
    ) -> None:
        """Advance the log start offset past deleted segments, and apply the retention.

        The deleted segments are those that a former leader has removed. This method only moves the
        offset. `remove_needless` deletes the objects later.
        """
        partition = tiered_state.partition
        log = tiered_state.partition.log
        leading = partition.leading
        config = log.config
        now_ms = self._archive.clock.trusted_wall_ms(config.retention_ms)
        partition.advance_start(
            start_after_deletions(
                remote,
                log.epochs,
                start_offset=log.log_start_offset,
                local_start_offset=log.local_start_offset,
            ),
            GONE_FROM_ARCHIVE,
        )

        # A broker that is cut off from the controllers may have outdated configs.
        if not applies_retention or not config.deletes or self._replicas.is_cut_off:
            return
        found = remote.parts_from(
            log.log_start_offset, log.epochs, end_offset=partition.high_watermark
        )
        if config.retention_bytes < 0:  # Then the young segments do not matter.
            found = takewhile(lambda part: is_expired(part, config, now_ms=now_ms), found)
        parts: list[Part] = []
        while some := list(islice(found, PARTS_PER_SLICE)):
            parts += some
            await asyncio.sleep(0)
        if not parts:
            return

        # Count only the local segments after the remote ones, so that no record counts twice.
        local_bytes = sum(
            segment.size_bytes
            for segment in log.segments.from_offset(parts[-1].end_offset)
            if segment.base_offset >= parts[-1].end_offset
        )
        start_offset = await in_slices(
            start_after_retention(parts, config, local_bytes=local_bytes, now_ms=now_ms)
        )
        # The result is void if the leadership, the log or the config changed during the waits.
        if (
            start_offset is not None
            and partition.leading is leading
            and partition.log is log
            and log.config is config
        ):
            last = parts[bisect_left(parts, start_offset, key=lambda part: part.end_offset)]
            partition.advance_start(start_offset, _why_deleted(last, config, now_ms=now_ms))

    def needless(
        self,
        tiered_state: TieredReplicaState,
        remote: RemotePartition,
        among: Sequence[RemoteSegment] | None = None,
    ) -> list[RemoteSegment]:
        """Return the segments that the leader may delete now.

        With `among`, only those segments are considered. Without it, the result is limited to one
        step.
        """
        log = tiered_state.partition.log
        backup = self._backups.of(tiered_state.partition)
        if (
            backup is None
            or not backup.progress.is_sure
            or self._archive.settings.archive_read_only
        ):
            return []
        progress = backup.progress
        is_on = log.config.remote_storage_enable
        # A restore uses the segments, even unfinished ones, until the backup has caught up.
        if not is_on and progress.mode is Mode.COPIED:
            unfinished_ends = [segment.end_offset for segment, _ in remote.unfinished.values()]
            end_offset = max([remote.end_offset_max, *unfinished_ends])
            if progress.reported_start < log.log_start_offset:
                return []
            if not backup.reaches(min(end_offset, log.log_end_offset)):
                return []
        is_off = (
            not is_on
            and log.config.remote_log_delete_on_disable
            and not self._archive.history.needs_segments(progress.untiered_from)
        )

        def is_needless(segment: RemoteSegment) -> bool:
            if tiered_state.merging is not None and segment.id == tiered_state.merging.uploading_id:
                return False
            if segment.is_mark:
                # A mark is needless once the segment that it marks is gone.
                return remote.state_of(segment.twin_id) is None
            return is_off or _is_replaced(progress, remote, segment)

        if among is None:
            early = takewhile(
                lambda segment: is_off or segment.start_offset < progress.needed_start,
                remote.finished,
            )
            unmarked = (segment for segment in early if not remote.is_marked(segment))
            found = chain(remote.doubtful(), unmarked)
            return list(islice(filter(is_needless, found), SEGMENTS_PER_STEP))
        return list(filter(is_needless, among))

    async def remove_needless(self, tiered_state: TieredReplicaState) -> None:
        """Delete all needless segments of a partition, step by step. Raises StoreError."""
        archive = self._archive
        while True:
            async with self._turns:
                await archive.claim.confirm()
                # Save the start offsets first. After a crash, no log may begin at deleted records.
                await self._replicas.checkpoint_log_starts()
                if not await self._remove_some(tiered_state):
                    return

    async def _remove_some(self, tiered_state: TieredReplicaState) -> bool:
        """Take one step. Return False if nothing is left to do."""
        archive = self._archive
        name = tiered_state.name
        config = tiered_state.partition.log.config
        if (backup := self._backups.of(tiered_state.partition)) is None:
            return False
        if not config.remote_storage_enable:
            # The backup replaces the segments, so make sure that the store still has it.
            await backup.check()
        remote = (await archive.topic.sync()).of(name)
        # The catalog must have been read after the config that the decision uses.
        if tiered_state.partition.log.config is not config:
            return False
        segments = self.needless(tiered_state, remote)
        if not segments:
            return False

        pending = tiered_state.pending
        if pending is not None and any(segment.id == pending.segment.id for segment in segments):
            # A later upload needs another id, because this deletion may reach the store late.
            tiered_state.pending = None
        if marks := [segment for segment in segments if segment.is_mark]:
            await self.forget(name, marks)
        else:
            await self._mark_or_remove(tiered_state, backup.progress, remote, segments)
        return True

    async def _mark_or_remove(
        self,
        tiered_state: TieredReplicaState,
        progress: PartitionProgress,
        remote: RemotePartition,
        segments: list[RemoteSegment],
    ) -> None:
        """Delete needless segments, or only mark them if some need a mark first."""
        archive = self._archive
        name = tiered_state.name

        def is_allowed() -> bool:
            return self.needless(tiered_state, archive.topic.catalog.of(name), segments) == segments

        fresh = (
            segment
            for segment in segments
            if remote.state_of(segment.id) is not SegmentState.DELETE_STARTED
        )
        # These segments are needless only because tiered storage is off. They take the three steps
        # at the top of this file.
        given_up = [segment for segment in fresh if not _is_replaced(progress, remote, segment)]
        if not all(map(remote.is_marked, given_up)):
            await self.mark(name, given_up)
            return
        if given_up:
            await self._confirm_off(name)
        if is_allowed():
            await self.remove(name, segments, is_allowed=is_allowed)

    async def _confirm_off(self, name: ArchiveName) -> None:
        """Raise StoreError unless the active controller confirms that a topic is not tiered.

        DescribeConfigs is no proof, because any controller answers it, even one that lags. So this
        validates a change that the controller would refuse for a tiered topic.
        """
        configs = [
            {"name": key, "config_operation": Operation.SET, "value": "false"}
            for key in ("remote.storage.enable", "remote.log.delete.on.disable")
        ]
        validation = {
            "resources": [
                {"resource_type": RESOURCE_TOPIC, "resource_name": name.topic, "configs": configs}
            ],
            "validate_only": True,
        }
        empty_change = {
            "resources": [
                {"resource_type": RESOURCE_TOPIC, "resource_name": name.topic, "configs": []}
            ],
            "validate_only": False,
        }
        try:
            # A controller that was replaced can validate a change, but can't commit an empty one.
            for fields in (empty_change, validation):
                response = await self._controller.request(
                    ApiKey.INCREMENTAL_ALTER_CONFIGS, fields, timeout_ms=CONFIRM_TIMEOUT_MS
                )
                (result,) = response.responses
                if result.error_code:
                    raise error_for(result.error_code)
        except ApiError as error:
            raise StoreError(
                f"the controller has not confirmed that tiering is off for {name.topic}: {error}"
            ) from None

    async def mark(self, name: ArchiveName, segments: Sequence[RemoteSegment]) -> None:
        """Mark segments, so that they are deleted when other segments have their records.

        Pass at most SEGMENTS_PER_STEP. Raises StoreError.
        """
        remote = self._archive.topic.catalog.of(name)
        node_id = self._archive.settings.node_id
        if marks := [segment.mark() for segment in segments if not remote.is_marked(segment)]:
            await self._archive.topic.append(
                name,
                [records.added(name, mark, broker_id=node_id, has_aborted=False) for mark in marks],
            )

    async def remove(
        self,
        name: ArchiveName,
        segments: Sequence[RemoteSegment],
        *,
        is_allowed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Delete at most SEGMENTS_PER_STEP segments. Raises StoreError.

        DELETE_STARTED is committed first, so that no broker chooses them for a read while their
        objects are deleted.
        """
        archive = self._archive
        remote = archive.topic.catalog.of(name)
        fresh = [
            segment
            for segment in segments
            if remote.state_of(segment.id) is not SegmentState.DELETE_STARTED
        ]
        if fresh:
            await self._commit_state(name, fresh, SegmentState.DELETE_STARTED)
        await archive.claim.confirm()
        # Ask after the last wait, because the reason for the deletion may have ended.
        if is_allowed():
            await archive.delete_segments([key_of(name, segment) for segment in segments])
            # Confirm again, because a deletion also succeeds on a drive that is not mounted.
            await archive.claim.confirm()
            await self._commit_state(name, segments, SegmentState.DELETE_FINISHED)

    async def forget(self, name: ArchiveName, segments: Sequence[RemoteSegment]) -> None:
        """Take at most SEGMENTS_PER_STEP segments without usable objects out of the catalog.

        Raises StoreError.
        """
        await self._commit_state(name, segments, SegmentState.DELETE_STARTED)
        await self._commit_state(name, segments, SegmentState.DELETE_FINISHED)

    async def _commit_state(
        self, name: ArchiveName, segments: Sequence[RemoteSegment], state: SegmentState
    ) -> None:
        node_id = self._archive.settings.node_id
        now_ms = self._archive.clock.wall_ms()
        await self._archive.topic.append(
            name,
            [
                records.updated(name, segment, state, broker_id=node_id, now_ms=now_ms)
                for segment in segments
            ],
        )


def _why_deleted(last: Part, config: TopicConfig, *, now_ms: int) -> str:
    """Return why retention deletes the remote segments up to this one."""
    is_old = is_expired(last, config, now_ms=now_ms)
    return retention_reason(
        config, newest_ms=last.newest_ms if is_old else None, is_by_size=not is_old
    )
