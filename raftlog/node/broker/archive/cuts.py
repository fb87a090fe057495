"""A broker's part in a restore point: it cuts the partitions that it leads, and uploads them.

`recorder.py` describes the order of the steps.

To cut a partition means to note its start offset and its end offset. The log does not change.

The archive must get the records between those offsets as they were at the cut. So until they are
uploaded, the partition is not compacted beyond the cut, and DeleteRecords waits for a short time.
If records are deleted anyway, or the leader changes, an `Obstacle` ends the recording. The archive
then keeps its last restore point.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftlog.base.background import BackgroundTasks
from raftlog.base.errors import StoreError
from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    SHARE_STATE_TOPIC,
    LeaderEpoch,
    Offset,
    TopicName,
    TopicPartition,
)
from raftlog.node.broker.archive.archive import PARTITIONS_PER_SLICE, Archive
from raftlog.node.broker.archive.backup_scheduler import BackupScheduler
from raftlog.node.broker.archive.partition_backup import PartitionBackup
from raftlog.node.broker.archive.partition_progress import Mode, Recorded
from raftlog.node.broker.archive.replica_state import TieredReplicaState
from raftlog.node.broker.coordinators.groups import GroupCoordinators, topics_with_stale_offsets
from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive.restore_point_steps import Question, Step, StepAnswer
from raftlog.node.core.archive.restore_points import Cut, RestorePointId
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.metadata.image import MetadataImage

OF_GROUPS: Final = (GROUP_METADATA_TOPIC, SHARE_STATE_TOPIC)
MARKERS_MS_MAX: Final = 1000  # The wait for the markers of transactions that have committed.
MARKERS_LOOK_MS: Final = 2  # Between two checks for those markers.
# The first pause between two checks of the uploads. It grows to `Archive.look_ms`.
UPLOAD_LOOK_MS_MIN: Final = 10
DELETION_WAIT_MS_MAX: Final = 5000
# After this time the restore point is abandoned, so that an outage of the store does not stop
# compaction.
COMPACTION_WAIT_INTERVALS: Final = 3
SILENCE_MS_MAX: Final = 30_000  # A coordinator that asks nothing for this long has failed.


class Obstacle(Exception):
    """The restore point can't be completed.

    The message names the partition or the broker, for the operator.
    """


class _End(NamedTuple):
    offset: Offset
    epochs: tuple[tuple[LeaderEpoch, Offset], ...]


class _GroupTopics(NamedTuple):
    """The topics that the groups' committed offsets referred to when their logs were cut."""

    image: MetadataImage
    deleted: set[TopicName]  # Deleted topics whose offsets were not removed yet.


@dataclass(slots=True, kw_only=True)
class _PendingCut:
    """A cut whose records are not known to be in the archive yet."""

    backup: PartitionBackup
    mode: Mode
    is_tiered: bool
    start_offset: Offset
    start_epochs: Sequence[tuple[LeaderEpoch, Offset]]  # The log forgets them when its start moves.
    tiered_end: Offset  # Remote segments had the records below it when the start was noted.
    end: _End | None = None  # None until the step that notes it.
    is_overdue: bool = False  # DeleteRecords has waited for it in vain, and does not wait again.


@dataclass(slots=True, kw_only=True)
class _Recording:
    """This broker's part of one restore point. Each cut moves from `pending` to `done`."""

    id: RestorePointId
    begun_ms: int  # By the monotonic clock.
    asked_ms: int  # The monotonic time of the coordinator's last question.
    committed_count: int = 0  # The count of committed transactions when the pause took effect.
    pending: dict[TopicPartition, _PendingCut] = field(default_factory=dict)
    done: dict[PartitionBackup, Cut] = field(default_factory=dict)
    # Kept until they are compared with the restore point's.
    group_topics: _GroupTopics | None = None
    obstacle: str = ""  # Why the recording was abandoned, if it was.


class Cuts:
    """Answers the archive coordinator's questions about a restore point.

    `upload` starts the upload of a tiered partition, if one is due.
    """

    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        backups: BackupScheduler,
        groups: GroupCoordinators,
        transactions: TransactionCoordinators,
        upload: Callable[[TieredReplicaState], None],
    ) -> None:
        self.work = BackgroundTasks()
        self._archive = archive
        self._replicas = replicas
        self._backups = backups
        self._groups = groups
        self._transactions = transactions
        self._upload = upload
        self._recording: _Recording | None = None
        self._is_reading_oldest = False

    async def answer(self, question: Question) -> StepAnswer:
        """Carry out one step. An obstacle is returned in the answer, and not raised."""
        try:
            if question.step is Step.LOOK:
                return await self._look(question)
            if question.step is Step.PAUSE and question.moment is not None:
                self._begin(question.moment)
            recording = self._recording
            if recording is None or recording.id != question.moment:
                raise Obstacle(f"broker {self._archive.settings.node_id} has given it up")
            if recording.obstacle:
                raise Obstacle(recording.obstacle)
            recording.asked_ms = self._archive.clock.monotonic_ms()
            return await self._run_step(question, recording)
        except Obstacle as obstacle:
            return StepAnswer(obstacle=str(obstacle))

    async def _run_step(self, question: Question, recording: _Recording) -> StepAnswer:
        step = question.step
        if step is Step.PAUSE:
            await self._await_markers(recording)
        elif step is Step.REFERENCES:
            await self._note_starts(recording)
            if self._groups.loaded():
                recording.group_topics = _GroupTopics(
                    self._replicas.image, topics_with_stale_offsets(self._groups)
                )
            await self._note_ends(recording, lambda backup: backup.progress.name.topic in OF_GROUPS)
        elif step is Step.RECORDS:
            await self._note_ends(recording, lambda backup: not backup.progress.has_schemas)
        elif step is Step.RESUME:
            await self._note_ends(recording, lambda _: True)  # Only the schemas are left.
            self._resume(recording)
        elif step is Step.CANCEL:
            self._give_up(recording, "the archive coordinator has given it up")
        else:
            return await self._collect(recording, question.metadata_offset)
        return StepAnswer(metadata_offset=self._replicas.image.offset)

    async def _collect(self, recording: _Recording, metadata_offset: Offset) -> StepAnswer:
        """Return the cuts, or what they are waiting for. The coordinator then asks again."""
        if recording.group_topics is not None:
            image = self._replicas.image
            if image.offset < metadata_offset:
                return StepAnswer(
                    holder=f"the metadata of broker {self._archive.settings.node_id} is out of date"
                )
            await _refuse_recreated(recording.group_topics, image)
            recording.group_topics = None
            _require_alive(recording)
        if recording.pending:
            return StepAnswer(holder=_waiting_text(next(iter(recording.pending.values()))))
        return StepAnswer(cuts=list(recording.done.values()))

    async def _leader_backups(self) -> AsyncIterator[PartitionBackup]:
        for number, partition in enumerate(list(self._replicas.hosted()), 1):
            if (backup := self._backups.of(partition)) is not None:
                yield backup
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)

    # --- Between two restore points ---

    async def _look(self, question: Question) -> StepAnswer:
        """Learn the archive's restore points, and answer how long changes have waited for one."""
        history = self._archive.history
        recording = self._recording
        history.newest = question.moment
        if recording is not None and recording.id == question.moment:
            # The archive has this restore point, so its cuts count as recorded.
            self._recording = None
            for backup, cut in recording.done.items():
                recorded = Recorded(cut.start_offset, cut.end_offset, cut.head)
                backup.progress.note_recorded(recorded, at_ms=recording.begun_ms)
        if question.oldest not in (None, history.oldest) and not self._is_reading_oldest:
            self._is_reading_oldest = True
            self.work.spawn(self._read_oldest(question.oldest))
        waiting_ms = 0
        async for backup in self._leader_backups():
            waiting_ms = max(
                waiting_ms, backup.progress.unrecorded_ms(), backup.unrecorded_head_ms()
            )
        return StepAnswer(waiting_ms=waiting_ms)

    async def _read_oldest(self, oldest: RestorePointId) -> None:
        try:
            # The next round tries again, and other work reports a failed store.
            with suppress(StoreError):
                await self._archive.history.begin_at(oldest)
        finally:
            self._is_reading_oldest = False

    # --- Cutting ---

    def _begin(self, restore_point_id: RestorePointId) -> None:
        if self._recording is not None:
            self._give_up(self._recording, "a later one has begun")
        now_ms = self._archive.clock.monotonic_ms()
        self._recording = _Recording(id=restore_point_id, begun_ms=now_ms, asked_ms=now_ms)
        self._transactions.commit_pause.begin()
        self.work.spawn(self._watch(self._recording))

    async def _await_markers(self, recording: _Recording) -> None:
        """Wait until the transactions that began to commit before the pause have all markers."""
        clock = self._archive.clock
        while (partition := self._transactions.committing_partition()) is not None:
            if clock.monotonic_ms() - recording.begun_ms > MARKERS_MS_MAX:
                raise Obstacle(
                    f"{partition} is loading, or can't write the markers of a transaction"
                )
            await asyncio.sleep(MARKERS_LOOK_MS / 1000)
        recording.committed_count = self._transactions.committed_count

    async def _note_starts(self, recording: _Recording) -> None:
        async for backup in self._leader_backups():
            _require_alive(recording)
            progress = backup.progress
            log = progress.partition.log
            is_tiered = log.config.remote_storage_enable
            progress.untiered_from = None if is_tiered else (progress.untiered_from or recording.id)
            recording.pending[progress.partition.name] = _PendingCut(
                backup=backup,
                mode=progress.mode,
                is_tiered=is_tiered,
                start_offset=log.log_start_offset,
                start_epochs=log.epochs.entries(),
                tiered_end=progress.tiered_end(),
            )

    async def _note_ends(
        self, recording: _Recording, is_next: Callable[[PartitionBackup], bool]
    ) -> None:
        """Note the end of each partition that `is_next` accepts, unless it is already noted."""
        for number, cut in enumerate(list(recording.pending.values()), 1):
            _require_alive(recording)
            if cut.end is None and is_next(cut.backup):
                cut.end = _end_of(cut)
                cut.backup.progress.partition.log.limit_compaction(cut.end.offset)
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)

    def _resume(self, recording: _Recording) -> None:
        """End the pause of commits, and start the uploads. Raises Obstacle if the pause failed.

        A pause expires after a while. A commit could then be in only some of the cuts.
        """
        transactions = self._transactions
        was_quiet = (
            transactions.commit_pause.is_on
            and transactions.committing_partition() is None
            and transactions.committed_count == recording.committed_count
        )
        if not was_quiet:
            raise Obstacle(
                f"transactions have committed on broker {self._archive.settings.node_id} meanwhile"
            )
        transactions.commit_pause.end()
        watched = partial(self._upload_all, recording)
        self.work.spawn(
            self._archive.unexpected.lasting(watched, "uploading the records of a restore point")
        )

    def _give_up(self, recording: _Recording, reason: str) -> None:
        """Abandon a recording: let transactions commit, and release all pending cuts."""
        if recording is self._recording:
            self._transactions.commit_pause.end()
        recording.obstacle = recording.obstacle or reason
        for cut in recording.pending.values():
            _release(cut)
        recording.pending.clear()

    async def _watch(self, recording: _Recording) -> None:
        """Abandon a recording if the coordinator has failed."""
        archive = self._archive
        while recording is self._recording and not recording.obstacle:
            await asyncio.sleep(archive.look_ms / 1000)
            silence_ms = archive.clock.monotonic_ms() - recording.asked_ms
            if recording.pending and silence_ms > SILENCE_MS_MAX + archive.look_ms:
                self._give_up(recording, "the archive coordinator was silent for too long")

    # --- Uploading ---

    async def _upload_all(self, recording: _Recording) -> None:
        pause_ms: float = UPLOAD_LOOK_MS_MIN
        try:
            while recording.pending:
                for number, cut in enumerate(list(recording.pending.values()), 1):
                    _require_alive(recording)
                    self._advance(recording, cut)
                    if number % PARTITIONS_PER_SLICE == 0:
                        await asyncio.sleep(0)
                await asyncio.sleep(pause_ms / 1000)
                pause_ms = min(pause_ms * 1.25, self._archive.look_ms)
        except Obstacle as obstacle:
            self._give_up(recording, str(obstacle))

    def _advance(self, recording: _Recording, cut: _PendingCut) -> None:
        """Complete a cut if the archive has its records. Otherwise begin their upload."""
        assert cut.end is not None
        archive = self._archive
        backup = cut.backup
        progress = cut.backup.progress
        config = progress.partition.log.config
        if (
            not progress.is_current
            or progress.mode is not cut.mode
            or config.remote_storage_enable != cut.is_tiered
        ):
            raise Obstacle(f"{progress.name} has got another leader or other configs")
        if self._is_archived(cut, cut.end.offset):
            recording.done[backup] = Cut(
                topic_id=progress.name.topic_id,
                partition=progress.name.partition,
                start_offset=cut.start_offset,
                end_offset=cut.end.offset,
                epochs=cut.end.epochs,
                head=backup.newest_stamp,
                is_copied=cut.mode is Mode.COPIED,
                is_tiered=cut.is_tiered,
            )
            _release(recording.pending.pop(progress.partition.name))
            return
        waited_ms = archive.clock.monotonic_ms() - recording.begun_ms
        if (
            config.compacts
            and waited_ms > COMPACTION_WAIT_INTERVALS * archive.settings.archive_interval_ms
        ):
            raise Obstacle(_waiting_text(cut))
        if cut.mode is Mode.COPIED:
            self._backups.hurry(backup, cut.end.offset)
        elif (tiered_state := progress.tiered_state) is not None:
            tiered_state.wanted_end = cut.end.offset
            self._upload(tiered_state)

    def _is_archived(self, cut: _PendingCut, end_offset: Offset) -> bool:
        """Return True if the archive has all records of a cut.

        Raises Obstacle if the archive reaches the end but lacks the first records, because they
        were deleted before their upload.
        """
        progress = cut.backup.progress
        log = progress.partition.log
        first_offset = max(cut.start_offset, cut.tiered_end)
        if cut.mode is Mode.EXCLUDED or end_offset <= cut.start_offset:
            return True
        if progress.is_outdated:
            return False
        if cut.mode is Mode.COPIED:
            if not cut.backup.reaches(end_offset):
                return False
            head = progress.head
            has_all = end_offset <= first_offset or (
                head is not None
                and head.start_offset <= first_offset
                and end_offset <= head.end_offset
            )
        else:
            catalog = self._archive.topic.catalog
            tiered_state = progress.tiered_state
            if (
                tiered_state is None
                or not tiered_state.is_current(catalog)
                or progress.tiered_end() < end_offset
            ):
                return False
            has_all = log.log_start_offset <= first_offset or catalog.of(progress.name).has_range(
                log.epochs,
                start_offset=first_offset,
                end_offset=end_offset,
                high_watermark=progress.partition.high_watermark,
            )
        if not has_all:
            raise Obstacle(f"records of {progress.name} were deleted before their upload")
        return True

    async def before_deletion(
        self, partitions: Collection[TopicPartition], *, timeout_ms: int
    ) -> None:
        """Delay DeleteRecords for a short time while a restore point uploads these partitions.

        Otherwise a client that deletes records often would prevent all restore points.
        """
        clock = self._archive.clock
        end_ms = clock.monotonic_ms() + min(DELETION_WAIT_MS_MAX, timeout_ms // 2)
        has_waited = False
        while (awaited := self._awaited(partitions)) and clock.monotonic_ms() < end_ms:
            has_waited = True
            await asyncio.sleep(UPLOAD_LOOK_MS_MIN / 1000)
        for cut in awaited:
            cut.is_overdue = has_waited

    def _awaited(self, partitions: Collection[TopicPartition]) -> list[_PendingCut]:
        if self._recording is None:
            return []
        cuts = map(self._recording.pending.get, partitions)
        return [cut for cut in cuts if cut is not None and not cut.is_overdue]


def _require_alive(recording: _Recording) -> None:
    if recording.obstacle:
        raise Obstacle(recording.obstacle)


async def _refuse_recreated(former: _GroupTopics, image: MetadataImage) -> None:
    """Raise Obstacle if a group's offset may belong to a deleted topic with the same name.

    After a restore, that group would skip records of the new topic.
    """
    deleted = set(former.deleted)
    if former.image.topic_names is not image.topic_names:
        for number, (topic_id, name) in enumerate(former.image.topic_names.items(), 1):
            if topic_id not in image.topic_names:
                deleted.add(name)
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
    for name in sorted(deleted):
        if name in image.topics:
            raise Obstacle(
                f"{name} was created again, and groups may still have offsets on the former topic"
            )


def _end_of(cut: _PendingCut) -> _End:
    """Return where the committed records of a partition end now. Raises Obstacle.

    A new or cut-off leader refuses, because its high watermark may be below acknowledged records.
    """
    progress = cut.backup.progress
    partition = cut.backup.progress.partition
    end_offset = partition.high_watermark
    if cut.mode is Mode.EXCLUDED:
        # Its uploads are off, but its older records are in the archive.
        if partition.log.config.remote_storage_enable:
            end_offset = min(end_offset, progress.tiered_end())
    elif not progress.is_sure or end_offset < progress.leading.epoch_start_offset:
        raise Obstacle(
            f"the leader of {progress.name} does not know yet which records are committed"
        )

    # Add the epochs that the log has dropped since the start of the cut was noted.
    log = partition.log
    deleted = [
        (epoch, offset) for epoch, offset in cut.start_epochs if offset < log.log_start_offset
    ]
    epochs = EpochCache()
    for epoch, offset in (*deleted, *log.epochs.entries()):
        if offset < end_offset:
            epochs.assign(epoch, offset)
    return _End(end_offset, tuple(epochs.entries()))


def _release(cut: _PendingCut) -> None:
    """Let compaction and uploads follow their usual rules again."""
    progress = cut.backup.progress
    progress.partition.log.limit_compaction(None)
    if progress.tiered_state is not None:
        progress.tiered_state.wanted_end = 0


def _waiting_text(cut: _PendingCut) -> str:
    progress = cut.backup.progress
    if (
        cut.mode is Mode.TIERED
        and cut.end is not None
        and progress.partition.last_stable_offset < cut.end.offset
    ):
        return f"{progress.name} has an open transaction"
    return f"{progress.name} is not uploaded yet"
