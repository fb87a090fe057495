"""Creates the parts of the archive, and starts the work that is due for each tiered replica.

Each pass first brings the catalog up to date, because all decisions depend on it. Then it visits
each tiered replica, and starts the uploads, deletions, merges and checks that are due. Each kind of
work runs in a separate task for each partition, so a request that hangs does not block the pass.

A local segment is deleted only after the catalog lists remote segments with all its records, and
the store has shown that it has their objects. See `ArchiveManager._trim`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import suppress
from functools import partial
from typing import Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import (
    CorruptMessage,
    KafkaStorageError,
    RaftlogError,
    StorageError,
    StoreError,
)
from raftlog.base.ids import REMOTE_METADATA_TOPIC, Offset
from raftlog.base.protocol import archive_report as problem_kinds
from raftlog.base.slices import Turns
from raftlog.node.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.node.broker.archive.archive_coordinator import ArchiveCoordinator
from raftlog.node.broker.archive.archived_logs import ArchivedLogs
from raftlog.node.broker.archive.backup_scheduler import BackupScheduler
from raftlog.node.broker.archive.checks import Incomplete, check, is_check_due, require_all
from raftlog.node.broker.archive.claim import Claim
from raftlog.node.broker.archive.cuts import Cuts, Obstacle
from raftlog.node.broker.archive.freeing import Freeing
from raftlog.node.broker.archive.history import History
from raftlog.node.broker.archive.lost_producers import UNUSABLE, LostProducers
from raftlog.node.broker.archive.merges import Merges
from raftlog.node.broker.archive.metadata_topic import MetadataTopic
from raftlog.node.broker.archive.operator_requests import OperatorRequests
from raftlog.node.broker.archive.partition_progress import Mode
from raftlog.node.broker.archive.progress import REPORTING, ProgressWriter
from raftlog.node.broker.archive.recorder import RECORDING, Recorder
from raftlog.node.broker.archive.removals import Removals
from raftlog.node.broker.archive.replica_state import (
    NO_RETRY,
    Retry,
    TieredReplicaState,
    archive_name,
    check_first_age,
)
from raftlog.node.broker.archive.schemas import SchemasFirst
from raftlog.node.broker.archive.segment_objects import SegmentObjects
from raftlog.node.broker.archive.shutdown_report import ShutdownReport
from raftlog.node.broker.archive.snapshots import Snapshots
from raftlog.node.broker.archive.status import status_of
from raftlog.node.broker.archive.unexpected import UnexpectedErrors
from raftlog.node.broker.archive.uploads import Uploads
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.broker_channels import BrokerChannels
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import EARLIEST_LOCAL_TIMESTAMP_MS
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.status import Status
from raftlog.node.storage.log.retention_reasons import ONLY_IN_ARCHIVE
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.stores.opening import open_store

FINISH_MS: Final = 2000  # The time limit of all last writes at a clean shutdown.
LAST_UPLOADS_MS: Final = 1500  # The rest of `FINISH_MS` is for the last progress report.
# Local segments that are deleted in one turn of the event loop. Without a limit, all partitions
# would delete at once, because they share the answers of the store and the catalog.
TRIMS_PER_TURN: Final = 4

# The names of the kinds of work, as logs and `raftlog doctor` show them.
SYNCING: Final = f"reading {REMOTE_METADATA_TOPIC}"
UPLOADING: Final = "uploading to the archive"
TRIMMING: Final = "deleting local segments that are in the archive"
REMOVING: Final = "deleting from the archive"
MERGING: Final = "merging small segments in the archive"
RESTORING: Final = "reading lost producers from the archive"
CHECKING: Final = "checking the segments in the archive"


class ArchiveManager:
    """The archive on one broker. It owns all other parts of this package."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        *,
        cluster_id: str,
        logs: LogManager,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
        controller: ControllerRequests,
        groups: GroupCoordinators,
        transactions: TransactionCoordinators,
    ) -> None:
        """Create the parts. Raises ConfigError if the settings do not describe a usable store."""
        store = (
            open_store(settings)
            if environment.store is None
            else environment.store(settings.archive_url)
        )
        self.channels = BrokerChannels(
            environment, settings, metadata, client_id=f"raftlog-archive-{settings.node_id}"
        )
        unexpected = UnexpectedErrors(environment.clock)
        claim = Claim(
            store,
            cluster_id,
            clock=environment.clock,
            settings=settings,
            metadata=metadata,
            is_cut_off=lambda: replicas.is_cut_off,
            unexpected=unexpected,
        )
        self._local_files = environment.files
        self._directory: Callable[[], str] = lambda: (logs.online or logs.directories)[0].path
        snapshots = Snapshots(environment.files, store, claim, self._directory)
        topic = MetadataTopic(
            environment.clock, self.channels, metadata, auto_topics, snapshots, unexpected
        )
        self.archive = Archive(
            environment, settings, store, claim, topic, History(store, metadata), unexpected
        )

        # Uploads and deletions.
        self.files = SegmentObjects(self.archive)
        self._tiered_states: dict[Partition, TieredReplicaState] = {}
        schemas = SchemasFirst(self.archive, metadata)
        self.uploads = Uploads(self.archive, self.files, schemas.wait)
        self.backups = BackupScheduler(
            self.archive, replicas, self._tiered_states, schemas, self._disk_failed
        )
        self.progress = ProgressWriter(self.archive, replicas, self.backups)
        self.removals = Removals(self.archive, replicas, self.backups, controller)
        self.merges = Merges(self.archive, self.files, self.removals)

        # The cluster's metadata, and restore points.
        self.coordinator = ArchiveCoordinator(self.archive, self.removals, metadata, controller)
        self.cuts = Cuts(
            self.archive, replicas, self.backups, groups, transactions, self._upload_if_due
        )
        self.recorder = Recorder(self.archive, self.coordinator, self.cuts, metadata, self.channels)

        self._replicas = replicas
        self._metadata = metadata
        self._shutdown_report: ShutdownReport | None = None
        self._trims = Turns(TRIMS_PER_TURN)
        self._busy: set[tuple[str, TieredReplicaState]] = set()
        self._failed_work: set[str] = set()  # The names that `_do` may have put among the problems.
        self._retention_ms = environment.clock.expiry_ms()  # When the retention was last applied.
        self._background = BackgroundTasks()
        self._work = BackgroundTasks()  # The tasks that work on one tiered replica each.

        # The operator's commands, and reads.
        freeing = Freeing(self.archive, replicas, self.backups, self.removals, metadata)
        self.requests = OperatorRequests(
            self.archive, self.recorder, freeing, metadata, self._background
        )
        archived_logs = ArchivedLogs(self.archive, self.files, self._tiered_state_of)
        self._lost_producers = LostProducers(self.archive, self.files, archived_logs)
        replicas.use_archive(archived_logs)

    @property
    def tiered_states(self) -> Collection[TieredReplicaState]:
        """The replicas of this broker that are tiered, or that still have remote segments."""
        return self._tiered_states.values()

    def start(self) -> None:
        lasting = self.archive.unexpected.lasting
        self._background.spawn(lasting(self._run, "tiered storage"))
        self._background.spawn(
            lasting(self.backups.run, "looking for partitions to copy to the archive")
        )
        if not self.archive.settings.archive_read_only:
            self._background.spawn(
                lasting(self.backups.run_promptly, "looking for schemas to copy to the archive")
            )
            self._background.spawn(lasting(self.progress.run, REPORTING))
            self._background.spawn(lasting(self.recorder.run, RECORDING))
        self.coordinator.start(self._background)

    def status(self) -> Generator[None, None, Status]:
        """Return the archive's status for the partitions that this broker leads.

        The generator yields between slices of work, and sends no requests.
        """
        archive = self.archive
        partitions = []
        unrecorded_ms = self.recorder.behind_ms()
        for number, partition in enumerate(list(self._replicas.hosted()), 1):
            backup = self.backups.of(partition)
            if backup is not None and backup.progress.mode is not Mode.EXCLUDED:
                partitions.append((yield from status_of(backup, archive.topic.catalog)))
                unrecorded_ms = max(unrecorded_ms, backup.progress.unrecorded_ms())
            if number % PARTITIONS_PER_SLICE == 0:
                yield
        return Status(
            partitions=tuple(partitions),
            is_state_known=not self.coordinator.is_active or self.coordinator.has_state,
            unrecorded_ms=unrecorded_ms,
            is_claimed=archive.is_claimed,
            problems=archive.problems | archive.unexpected.recent(),
            copies=archive.copies,
            fetches=archive.fetches,
            deletes=archive.deletes,
        )

    async def finish(self) -> None:
        """Upload what is waiting, before a clean shutdown. This takes at most `FINISH_MS`."""
        self.archive.is_shutting_down = True
        self._shutdown_report = ShutdownReport(
            self.archive, self._replicas, self.backups, self.coordinator
        )
        if not self.archive.claim.generation:  # This broker has never been allowed to write.
            return
        # Write the metadata in parallel with the uploads, because it takes several requests.
        self._background.spawn(self.coordinator.finish())
        with suppress(TimeoutError):
            async with asyncio.timeout(FINISH_MS / 1000):
                await self._upload_last()
                # Call the coordinator again, because the metadata may have changed meanwhile.
                await asyncio.gather(
                    self.progress.finish(),
                    self.coordinator.finish(),
                    self.coordinator.await_other(),
                )

    async def _upload_last(self) -> None:
        """Upload all waiting records, and then try to record a restore point with them."""
        self.archive.is_stopping = True
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_UPLOADS_MS / 1000):
                # Two passes, because an upload that is already running may lack the last records.
                for _ in range(2):
                    await self.backups.look_at_all()
                    with suppress(StoreError):
                        await self._look_at_all()
                    await self.backups.work.wait()
                    await self._work.wait()
                # Two attempts, because other brokers may be handing their partitions over.
                for _ in range(2):
                    with suppress(Obstacle):
                        await self.recorder.record_now()
                        break
        self.archive.is_stopping = False

    async def close(self) -> None:
        if self._shutdown_report is not None:
            self._shutdown_report.tell(self._local_files, self._directory())
        groups = (self._background, self._work, self.backups.work, self.cuts.work)
        for tasks in groups:
            tasks.cancel()
        for tasks in groups:
            await tasks.wait()
        await self.archive.claim.close()
        await self.files.close()
        await self.archive.topic.close()
        await self.archive.store.close()

    def _tiered_state_of(self, partition: Partition) -> TieredReplicaState:
        if partition not in self._tiered_states:
            self._tiered_states[partition] = TieredReplicaState(
                partition, now_ms=self.archive.clock.wall_ms()
            )
        return self._tiered_states[partition]

    async def _run(self) -> None:
        archive = self.archive
        failure_count = 0
        while True:
            try:
                await self._look_at_all()
                archive.succeeded(SYNCING)
                failure_count = 0
            except StoreError as error:
                failure_count += 1
                if failure_count > QUIET_FAILURES:
                    archive.failed(SYNCING, error, kind=problem_kinds.TOPIC)
            await archive.clock.sleep_ms(archive.look_ms)

    async def _look_at_all(self) -> None:
        """Sync the catalog, and start the work that is due for each replica. Raises StoreError."""
        # Read this before the sync. The segments that `archive.claim` gives up leave the catalog
        # before the generation grows, so the synced catalog is valid for this generation.
        generation = self.archive.claim.generation_min
        catalog = await self.archive.topic.sync()
        now_ms = self.archive.clock.expiry_ms()
        applies_retention = (
            now_ms - self._retention_ms >= self.archive.settings.log_retention_check_interval_ms
        )
        if applies_retention:
            self._retention_ms = now_ms

        seen = set()
        for number, partition in enumerate(list(self._replicas.hosted()), 1):
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
            remote = catalog.partitions.get(archive_name(partition))
            has_remote_segments = remote and (remote.finished or remote.unfinished)
            needs_work = partition.log.config.remote_storage_enable or has_remote_segments
            if self._is_hosted(partition) and needs_work:
                seen.add(partition)
                try:
                    await self._look_at(
                        self._tiered_state_of(partition),
                        catalog,
                        applies_retention=applies_retention,
                    )
                except (StorageError, KafkaStorageError) as error:
                    self._disk_failed(partition, error)

        for partition in self._tiered_states.keys() - seen:
            del self._tiered_states[partition]
        self.archive.looked_generation = generation
        self._forget_problems()

    async def _look_at(
        self, tiered_state: TieredReplicaState, catalog: Catalog, *, applies_retention: bool
    ) -> None:
        """Update the state of one replica, apply the retention, and start the work that is due."""
        partition = tiered_state.partition
        clock = self.archive.clock
        await tiered_state.update(catalog)
        tiered_state.note_time(now_ms=clock.wall_ms())
        tiered_state.note_gap(
            catalog, until_ms=clock.monotonic_ms() + self.archive.settings.archive_interval_ms
        )
        known = self._metadata.image.partition(partition.name)
        if (
            known is not None
            and self.archive.settings.node_id in known.isr
            and not self._replicas.is_cut_off
        ):
            tiered_state.note_in_sync(now_ms=clock.wall_ms())

        if partition.leading is not None and partition.log.config.remote_storage_enable:
            await self.removals.move_start(
                tiered_state, catalog.of(tiered_state.name), applies_retention=applies_retention
            )
        if (
            applies_retention
            and self._is_hosted(partition)
            and tiered_state.roll_if_expired(
                now_ms=clock.trusted_wall_ms(partition.log.config.local_ms_max)
            )
        ):
            await asyncio.sleep(0)  # The roll has created files, so let other tasks run.

        # The replica may have been removed during any of the waits above.
        if self._is_hosted(partition):
            self._begin_due_work(tiered_state, catalog)

    def _begin_due_work(self, tiered_state: TieredReplicaState, catalog: Catalog) -> None:
        clock = self.archive.clock
        local_ms_max = tiered_state.partition.log.config.local_ms_max
        for kind, is_due, work in (
            (RESTORING, self._lost_producers.is_due(tiered_state), self._lost_producers.restore),
            (UPLOADING, self.uploads.due_end(tiered_state) is not None, self.uploads.upload_all),
            (
                TRIMMING,
                tiered_state.may_trim(catalog, now_ms=clock.trusted_wall_ms(local_ms_max))
                or tiered_state.is_blocked(catalog, clock),
                self._trim,
            ),
            (
                REMOVING,
                self.removals.needless(tiered_state, catalog.of(tiered_state.name)),
                self.removals.remove_needless,
            ),
            (
                MERGING,
                not self.archive.is_shutting_down and self.merges.is_due(tiered_state),
                self.merges.step,
            ),
            (
                CHECKING,
                is_check_due(self.archive, tiered_state, catalog.of(tiered_state.name)),
                partial(check, self.archive),
            ),
        ):
            if is_due:
                self._begin(kind, tiered_state, work)
            else:
                tiered_state.retries.pop(kind, None)

    def _upload_if_due(self, tiered_state: TieredReplicaState) -> None:
        if self.uploads.due_end(tiered_state) is not None:
            self._begin(UPLOADING, tiered_state, self.uploads.upload_all)

    def _forget_problems(self) -> None:
        """Forget the failures of work that is not retried any more, as after a leader change."""
        problems = self.archive.problems
        self._failed_work &= problems.keys()
        if not self._failed_work:
            return
        retried: set[str] = set()
        for tiered_state in self._tiered_states.values():
            for kind in tiered_state.retries:
                retried.update((kind, _work_on(kind, tiered_state)))
        for work in self._failed_work - retried:
            del problems[work]

    async def _trim(self, tiered_state: TieredReplicaState) -> None:
        """Delete the local segments that are beyond the local retention, and in the archive.

        Nothing is deleted while the archive is unreachable, because it may be lost.
        """
        archive = self.archive
        log = tiered_state.partition.log
        if archive.settings.archive_read_only:
            await archive.claim.require_archive()
        else:
            await archive.claim.confirm()
        # Note the config before the sync. If it changes later, tiered storage may have been off
        # meanwhile, and segments may have been marked for deletion.
        config = log.config
        # Sync after the confirmation. If this is a new archive, the catalog must not list the
        # segments of the lost one.
        await archive.topic.sync()

        def may_trim() -> bool:
            is_same = (
                self._is_hosted(tiered_state.partition)
                and tiered_state.partition.log is log
                and log.config is config
            )
            return is_same and tiered_state.may_trim(
                archive.topic.catalog, now_ms=archive.clock.trusted_wall_ms(config.local_ms_max)
            )

        def is_archived() -> bool:
            return may_trim() and tiered_state.holders_of_oldest(archive.topic.catalog) == checked

        is_blocked = tiered_state.is_blocked(archive.topic.catalog, archive.clock)
        if is_blocked and not await self._leader_has(tiered_state, tiered_state.copied_end):
            raise Incomplete(
                f"the archive lacks offset {tiered_state.copied_end} of {tiered_state.name}. "
                f"Let broker {archive.settings.node_id} lead, which has it"
            )

        # For each local segment, first check in the store the remote segments that have its
        # records. Then delete it, if the catalog still names exactly the checked ones.
        checked = None
        first_offset = end_offset = log.segments.bases[0]
        try:
            while True:
                await self._trims.wait()
                if may_trim():
                    await check_first_age(log)
                if not may_trim():
                    return
                if not is_archived():
                    checked = tiered_state.holders_of_oldest(archive.topic.catalog)
                    await require_all(archive, tiered_state.name, checked)
                elif await log.drop_oldest(is_archived=is_archived):
                    end_offset = log.segments.bases[0]
                else:
                    return
        finally:
            log.log_deletion(range(first_offset, end_offset), ONLY_IN_ARCHIVE)

    async def _leader_has(self, tiered_state: TieredReplicaState, offset: Offset) -> bool:
        """Return True if the leader says that it has this offset on its disk.

        Such a leader fills the gap in the archive itself.
        """
        topic = self._metadata.image.topics.get(tiered_state.name.topic)
        index = tiered_state.name.partition
        with suppress(RaftlogError):
            if topic is not None and topic.topic_id == tiered_state.name.topic_id:
                starts = await self.archive.topic.offsets(
                    topic, [index], EARLIEST_LOCAL_TIMESTAMP_MS
                )
                return starts[index] <= offset
        return False

    def _is_hosted(self, partition: Partition) -> bool:
        return (
            self._replicas.partitions_of(partition.topic_id).get(partition.name.partition)
            is partition
        )

    def _disk_failed(self, partition: Partition, error: Exception) -> None:
        if self._is_hosted(partition):  # Otherwise its files were deleted.
            self._replicas.storage_failed(partition, error)

    def _begin(
        self,
        kind: str,
        tiered_state: TieredReplicaState,
        work: Callable[[TieredReplicaState], Awaitable[None]],
    ) -> None:
        """Start one kind of work for a replica, unless it is running or backing off."""
        if (kind, tiered_state) in self._busy:
            return
        if tiered_state.retries.get(kind, NO_RETRY).due_ms <= self.archive.clock.monotonic_ms():
            self._busy.add((kind, tiered_state))
            self._work.spawn(self._do(kind, tiered_state, work), name=_work_on(kind, tiered_state))

    async def _do(
        self,
        kind: str,
        tiered_state: TieredReplicaState,
        work: Callable[[TieredReplicaState], Awaitable[None]],
    ) -> None:
        """Run the work, report its outcome, and set the time of the next attempt."""
        archive = self.archive
        log = tiered_state.partition.log
        # The attempt counts as a failure until it has succeeded.
        failure_count = tiered_state.retries.get(kind, NO_RETRY).failure_count + 1
        try:
            await work(tiered_state)
            failure_count = 0
            archive.succeeded(kind)
            archive.succeeded(_work_on(kind, tiered_state))
        except StoreError as error:
            if failure_count > QUIET_FAILURES:
                self._report_failure(kind, tiered_state, error)
        except CorruptMessage as error:
            archive.log_damaged(_work_on(kind, tiered_state), error)
        except (StorageError, KafkaStorageError) as error:
            if tiered_state.partition.log is log:
                self._disk_failed(tiered_state.partition, error)
        except Exception as error:
            archive.unexpected.note(kind, error)
        finally:
            self._busy.discard((kind, tiered_state))
            if failure_count:
                self._failed_work.update((kind, _work_on(kind, tiered_state)))
            tiered_state.retries[kind] = Retry(failure_count, archive.retry_ms(failure_count))

    def _report_failure(
        self, kind: str, tiered_state: TieredReplicaState, error: StoreError
    ) -> None:
        """Report missing objects for each partition, and other errors once for all partitions."""
        if isinstance(error, Incomplete):
            self.archive.failed(_work_on(kind, tiered_state), error, kind=problem_kinds.PARTITION)
        elif kind == RESTORING and isinstance(error, UNUSABLE):
            self.archive.failed(kind, error, kind=problem_kinds.PARTITION)
        else:
            self.archive.failed(kind, error)


def _work_on(kind: str, tiered_state: TieredReplicaState) -> str:
    return f"{kind} ({tiered_state.name})"
