"""A leader applies the retention to its tiered log, and deletes the remote segments that nobody
needs.

No object and no local segment is deleted unless, at that moment, the start of the log has passed
its records, or another complete place has them, or the user has asked for exactly that. Three
functions decide this, and each is asked again after the last wait before its
deletion: `Removals.needless` for remote segments, `TieredReplicaState.may_trim` for local ones, and
`PartitionBackup._is_replaced` for a whole copy.

A record in `__remote_log_metadata` may be committed long after its request has failed, and tiering
may be on again by then. So a segment that is needless only because tiering is off is marked first,
and its deletion starts only if the controller confirms after that commit that tiering is still off.
This broker's own metadata may be out of date.
A replica reads the catalog after it has seen that tiering is on, and so finds the mark. The leader
then uploads the records again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import chain, islice, takewhile
from typing import Final

from raftlog.broker.archive.archive import Archive
from raftlog.broker.archive.backup_scheduler import BackupScheduler
from raftlog.broker.archive.partition_progress import Mode, PartitionProgress
from raftlog.broker.archive.replica_state import TieredReplicaState
from raftlog.broker.cluster.controller_channel import ControllerRequests
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.core.archive import records
from raftlog.core.archive.objects import key_of
from raftlog.core.archive.retention import (
    PARTS_PER_SLICE,
    is_expired,
    start_after_deletions,
    start_after_retention,
)
from raftlog.core.archive.segments import (
    ArchiveName,
    Part,
    RemotePartition,
    RemoteSegment,
    SegmentState,
)
from raftlog.core.controller.config_changes import Operation
from raftlog.core.metadata.records import RESOURCE_TOPIC
from raftlog.errors import ApiError, StoreError, error_for
from raftlog.protocol.apis import ApiKey
from raftlog.slices import in_slices

SEGMENTS_PER_STEP: Final = 100  # Their records fit one batch.
REMOVALS_MAX: Final = 4  # Partitions at the same time.
CONFIRM_TIMEOUT_MS: Final = 10_000


def some_segments(remote: RemotePartition) -> list[RemoteSegment]:
    """Return the segments for one step of removing all of them."""
    return list(
        islice(
            chain((segment for segment, _ in remote.unfinished.values()), remote.finished),
            SEGMENTS_PER_STEP,
        )
    )


def _is_replaced(
    progress: PartitionProgress, remote: RemotePartition, segment: RemoteSegment
) -> bool:
    """Return True if a segment lies below the start that any restore needs, or if nothing relies on
    it and other segments have its records.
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
        """Move the start past the segments that a former leader has deleted, and past those that
        are too old or too much.
        """
        partition = tiered_state.partition
        log = tiered_state.partition.log
        leading, config, now_ms = (
            partition.leading,
            log.config,
            self._archive.clock.trusted_wall_ms(),
        )
        partition.advance_start(
            start_after_deletions(
                remote,
                log.epochs,
                start_offset=log.earliest_offset,
                local_start_offset=log.log_start_offset,
            )
        )
        if not applies_retention or not config.deletes or self._replicas.is_cut_off:
            return
        found = remote.parts_from(
            log.earliest_offset, log.epochs, end_offset=partition.high_watermark
        )
        if config.retention_bytes < 0:  # Then the young segments do not matter.
            found = takewhile(lambda part: is_expired(part, config, now_ms=now_ms), found)
        parts: list[Part] = []
        while some := list(islice(found, PARTS_PER_SLICE)):
            parts += some
            await asyncio.sleep(0)
        if not parts:
            return
        local_bytes = sum(
            segment.size_bytes
            for segment in log.segments.from_offset(parts[-1].end_offset)
            if segment.base_offset >= parts[-1].end_offset
        )
        start_offset = await in_slices(
            start_after_retention(parts, config, local_bytes=local_bytes, now_ms=now_ms)
        )
        if (
            start_offset is not None
            and partition.leading is leading
            and partition.log is log
            and log.config is config
        ):
            partition.advance_start(start_offset)

    def needless(
        self,
        tiered_state: TieredReplicaState,
        remote: RemotePartition,
        among: Sequence[RemoteSegment] | None = None,
    ) -> list[RemoteSegment]:
        """Return the segments that the leader may delete now: those of `among`, or else some for
        one step.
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
        # A restore uses the segments, even unfinished ones, until the copy has caught up.
        if not is_on and progress.mode is Mode.COPIED:
            end_offset = max(
                [
                    remote.end_offset_max,
                    *(segment.end_offset for segment, _ in remote.unfinished.values()),
                ]
            )
            if progress.reported_start < log.earliest_offset or not backup.reaches(
                min(end_offset, log.log_end_offset)
            ):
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
                return remote.state_of(segment.twin_id) is None
            return is_off or _is_replaced(progress, remote, segment)

        if among is None:
            early = takewhile(
                lambda segment: is_off or segment.start_offset < progress.needed_start,
                remote.finished,
            )
            found = chain(
                remote.doubtful(), (segment for segment in early if not remote.is_marked(segment))
            )
            return list(islice(filter(is_needless, found), SEGMENTS_PER_STEP))
        return list(filter(is_needless, among))

    async def remove_needless(self, tiered_state: TieredReplicaState) -> None:
        """Raises StoreError."""
        archive = self._archive
        while True:
            async with self._turns:
                await archive.claim.confirm()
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
            await backup.check()
        remote = (await archive.topic.sync()).of(name)
        if tiered_state.partition.log.config is not config or not (
            segments := self.needless(tiered_state, remote)
        ):
            return False
        if tiered_state.pending is not None and any(
            segment.id == tiered_state.pending.segment.id for segment in segments
        ):
            # A later upload needs another id, because this deletion may be late.
            tiered_state.pending = None
        if marks := [segment for segment in segments if segment.is_mark]:
            await self.forget(name, marks)
            return True

        def is_allowed() -> bool:
            return self.needless(tiered_state, archive.topic.catalog.of(name), segments) == segments

        fresh = (
            segment
            for segment in segments
            if remote.state_of(segment.id) is not SegmentState.DELETE_STARTED
        )
        given_up = [
            segment for segment in fresh if not _is_replaced(backup.progress, remote, segment)
        ]
        if not all(map(remote.is_marked, given_up)):
            await self.mark(name, given_up)
            return True
        if given_up:
            await self._confirm_off(name)
        if is_allowed():
            await self.remove(name, segments, is_allowed=is_allowed)
        return True

    async def _confirm_off(self, name: ArchiveName) -> None:
        """Return if the active controller knows the topic as not tiered. Raises StoreError.

        Any controller answers DescribeConfigs, even one that lags. So this validates a change that
        is refused for a tiered topic.
        """
        configs = [
            {"name": key, "config_operation": Operation.SET, "value": "false"}
            for key in ("remote.storage.enable", "remote.log.delete.on.disable")
        ]
        fields = {
            "resources": [
                {"resource_type": RESOURCE_TOPIC, "resource_name": name.topic, "configs": configs}
            ],
            "validate_only": True,
        }
        nothing = {
            "resources": [
                {"resource_type": RESOURCE_TOPIC, "resource_name": name.topic, "configs": []}
            ],
            "validate_only": False,
        }
        try:
            # A controller that was replaced can validate a change, but can't commit an empty one.
            for each in (nothing, fields):
                (result,) = (
                    await self._controller.request(
                        ApiKey.INCREMENTAL_ALTER_CONFIGS, each, timeout_ms=CONFIRM_TIMEOUT_MS
                    )
                ).responses
                if result.error_code:
                    raise error_for(result.error_code)
        except ApiError as error:
            raise StoreError(
                f"the controller has not confirmed that tiering is off for {name.topic}: {error}"
            ) from None

    async def mark(self, name: ArchiveName, segments: Sequence[RemoteSegment]) -> None:
        """Mark at most SEGMENTS_PER_STEP segments, so that they go when other segments have their
        records.

        Raises StoreError.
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
        """Delete at most SEGMENTS_PER_STEP segments.

        No broker chooses them for a read once their objects begin to go. Raises StoreError.
        """
        archive = self._archive
        remote = archive.topic.catalog.of(name)
        if fresh := [
            segment
            for segment in segments
            if remote.state_of(segment.id) is not SegmentState.DELETE_STARTED
        ]:
            await self._note(name, fresh, SegmentState.DELETE_STARTED)
        await archive.claim.confirm()
        if is_allowed():
            await archive.delete_segments([key_of(name, segment) for segment in segments])
            await archive.claim.confirm()  # A drive that is not mounted has no objects either.
            await self._note(name, segments, SegmentState.DELETE_FINISHED)

    async def forget(self, name: ArchiveName, segments: Sequence[RemoteSegment]) -> None:
        """Take at most SEGMENTS_PER_STEP segments without usable objects out of the catalog.

        Raises StoreError.
        """
        await self._note(name, segments, SegmentState.DELETE_STARTED)
        await self._note(name, segments, SegmentState.DELETE_FINISHED)

    async def _note(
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
