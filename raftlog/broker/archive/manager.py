"""Puts the parts of tiered storage together, and looks at each replica regularly: to upload, to
delete locally, and to delete remotely.

Nothing is decided before the catalog is up to date. Each kind of work runs in a task of its own for
each partition, so that a store that hangs holds up nothing else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import suppress
from functools import partial
from typing import Final

from raftlog.background import BackgroundTasks
from raftlog.broker.archive.archive import PARTITIONS_PER_SLICE, QUIET_FAILURES, Archive
from raftlog.broker.archive.archive_coordinator import ArchiveCoordinator
from raftlog.broker.archive.archived_logs import ArchivedLogs
from raftlog.broker.archive.backup_scheduler import BackupScheduler
from raftlog.broker.archive.checks import Incomplete, check, is_check_due, require_all
from raftlog.broker.archive.claim import Claim
from raftlog.broker.archive.cuts import Cuts, Obstacle
from raftlog.broker.archive.freeing import Freeing
from raftlog.broker.archive.history import History
from raftlog.broker.archive.lost_producers import LostProducers
from raftlog.broker.archive.merges import Merges
from raftlog.broker.archive.metadata_topic import MetadataTopic
from raftlog.broker.archive.operator_requests import OperatorRequests
from raftlog.broker.archive.partition_progress import Mode
from raftlog.broker.archive.progress import REPORTING, ProgressWriter
from raftlog.broker.archive.recorder import RECORDING, Recorder
from raftlog.broker.archive.removals import Removals
from raftlog.broker.archive.replica_state import TieredReplicaState, archive_name
from raftlog.broker.archive.schemas import SchemasFirst
from raftlog.broker.archive.segment_objects import SegmentObjects
from raftlog.broker.archive.shutdown_report import ShutdownReport
from raftlog.broker.archive.snapshots import Snapshots
from raftlog.broker.archive.status import status_of
from raftlog.broker.archive.unexpected import UnexpectedErrors
from raftlog.broker.archive.uploads import Uploads
from raftlog.broker.cluster.auto_topics import AutoTopics
from raftlog.broker.cluster.broker_channels import BrokerChannels
from raftlog.broker.cluster.controller_channel import ControllerRequests
from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.coordinators.groups import GroupCoordinators
from raftlog.broker.coordinators.transactions import TransactionCoordinators
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.partitions.reads import EARLIEST_LOCAL_TIMESTAMP_MS
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.config.node import Settings
from raftlog.core.archive.catalog import Catalog
from raftlog.core.archive.status import Status
from raftlog.environment import Environment
from raftlog.errors import CorruptMessage, KafkaStorageError, RaftlogError, StorageError, StoreError
from raftlog.ids import REMOTE_METADATA_TOPIC, Offset
from raftlog.slices import Turns
from raftlog.storage.manager import LogManager
from raftlog.storage.stores.opening import open_store

FINISH_MS: Final = 2000  # At a clean stop.
LAST_UPLOADS_MS: Final = 1500  # The rest is for the last report of the progress.
TRIMS_PER_TURN: Final = 4  # All partitions get the answers of the store and the catalog at once.
SYNCING: Final = f"reading {REMOTE_METADATA_TOPIC}"
UPLOADING: Final = "uploading to the archive"
TRIMMING: Final = "deleting local segments that are in the archive"
REMOVING: Final = "deleting from the archive"
MERGING: Final = "merging small segments in the archive"
RESTORING: Final = "reading lost producers from the archive"
CHECKING: Final = "checking the segments in the archive"


class ArchiveManager:
    """Tiered storage on one broker."""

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
        """Raises ConfigError if the store can't be opened with these settings."""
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
        self._retention_ms = environment.clock.expiry_ms()  # When the retention was last applied.
        self._background, self._work = BackgroundTasks(), BackgroundTasks()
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
        """Return how far the partitions that this broker leads are in the archive.

        Works in slices, and asks nobody.
        """
        archive = self.archive
        partitions = []
        unrecorded_ms = self.recorder.behind_ms()
        for number, partition in enumerate(list(self._replicas.hosted()), 1):
            if (
                backup := self.backups.of(partition)
            ) is not None and backup.progress.mode is not Mode.EXCLUDED:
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
        """Before a clean stop, upload what is waiting. This takes two seconds at most."""
        self.archive.is_shutting_down = True
        self._shutdown_report = ShutdownReport(
            self.archive, self._replicas, self.backups, self.coordinator
        )
        if not self.archive.claim.generation:  # It has never been allowed to write.
            return
        # Beside the uploads, because a state takes several requests.
        self._background.spawn(self.coordinator.finish())
        with suppress(TimeoutError):
            async with asyncio.timeout(FINISH_MS / 1000):
                await self._upload_last()
                await asyncio.gather(
                    self.progress.finish(),
                    self.coordinator.finish(),
                    self.coordinator.await_other(),
                )  # The metadata may have changed.

    async def _upload_last(self) -> None:
        self.archive.is_stopping = True
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_UPLOADS_MS / 1000):
                for _ in range(2):  # An upload that is under way may end before the last records.
                    await self.backups.look_at_all()
                    with suppress(StoreError):
                        await self._look_at_all()
                    await self.backups.work.wait()
                    await self._work.wait()
                for _ in range(2):  # Other brokers may be handing their partitions over.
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
                    archive.failed(SYNCING, error)
            await archive.clock.sleep_ms(archive.look_ms)

    async def _look_at_all(self) -> None:
        """Raises StoreError."""
        # The segments that `archive.claim` gives up leave the catalog before this grows.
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
            if self._is_hosted(partition) and (
                partition.log.config.remote_storage_enable
                or (remote and (remote.finished or remote.unfinished))
            ):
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
            and tiered_state.roll_if_expired(now_ms=clock.trusted_wall_ms())
        ):
            await asyncio.sleep(0)  # It has created files.
        if not self._is_hosted(partition):
            return
        for kind, is_due, work in (
            (RESTORING, self._lost_producers.is_due(tiered_state), self._lost_producers.restore),
            (UPLOADING, self.uploads.due_end(tiered_state) is not None, self.uploads.upload_all),
            (
                TRIMMING,
                tiered_state.may_trim(catalog, now_ms=clock.trusted_wall_ms())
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
        """Forget the failures of work that is no longer tried again, as after a change of the
        leader.
        """
        problems = self.archive.problems
        if own := {
            work
            for work in problems
            if work.startswith((UPLOADING, TRIMMING, REMOVING, MERGING, CHECKING, RESTORING))
        }:
            for work in own - {
                work
                for tiered_state in self._tiered_states.values()
                for kind in tiered_state.retries
                for work in (kind, f"{kind} ({tiered_state.name})")
            }:
                del problems[work]

    async def _trim(self, tiered_state: TieredReplicaState) -> None:
        """Delete local segments, but not while the archive is out of reach: it may be lost."""
        archive = self.archive
        log = tiered_state.partition.log
        await (
            archive.claim.require_archive()
            if archive.settings.archive_read_only
            else archive.claim.confirm()
        )
        # If it changes after the sync, tiering may have been off, and segments may have been
        # marked.
        config = log.config
        # If this is a new archive, the catalog must not have the segments of the lost one.
        await archive.topic.sync()

        def may_trim() -> bool:
            is_same = (
                self._is_hosted(tiered_state.partition)
                and tiered_state.partition.log is log
                and log.config is config
            )
            return is_same and tiered_state.may_trim(
                archive.topic.catalog, now_ms=archive.clock.trusted_wall_ms()
            )

        def is_archived() -> bool:
            return may_trim() and tiered_state.holders_of_oldest(archive.topic.catalog) == checked

        if tiered_state.is_blocked(
            archive.topic.catalog, archive.clock
        ) and not await self._leader_has(tiered_state, tiered_state.copied_end):
            raise Incomplete(
                f"the archive lacks offset {tiered_state.copied_end} of {tiered_state.name}. "
                f"Let broker {archive.settings.node_id} lead, which has it"
            )
        checked = None
        while True:
            await self._trims.wait()
            if not may_trim():
                return
            if not is_archived():
                checked = tiered_state.holders_of_oldest(archive.topic.catalog)
                await require_all(archive, tiered_state.name, checked)
            elif not await log.drop_oldest(is_archived=is_archived):
                return

    async def _leader_has(self, tiered_state: TieredReplicaState, offset: Offset) -> bool:
        """Return True if the leader says that it has this offset on its disk.

        Then it fills the gap itself.
        """
        topic, index = (
            self._metadata.image.topics.get(tiered_state.name.topic),
            tiered_state.name.partition,
        )
        with suppress(RaftlogError):
            if topic is not None and topic.topic_id == tiered_state.name.topic_id:
                return (
                    await self.archive.topic.offsets(topic, [index], EARLIEST_LOCAL_TIMESTAMP_MS)
                )[index] <= offset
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
        """Begin a kind of work for a partition, unless it is under way, or has failed a moment ago."""
        if (kind, tiered_state) not in self._busy and tiered_state.retries.get(kind, (0, 0))[
            1
        ] <= self.archive.clock.monotonic_ms():
            self._busy.add((kind, tiered_state))
            self._work.spawn(
                self._do(kind, tiered_state, work), name=f"{kind} ({tiered_state.name})"
            )

    async def _do(
        self,
        kind: str,
        tiered_state: TieredReplicaState,
        work: Callable[[TieredReplicaState], Awaitable[None]],
    ) -> None:
        archive = self.archive
        log = tiered_state.partition.log
        failure_count = tiered_state.retries.get(kind, (0, 0))[0] + 1
        try:
            await work(tiered_state)
            failure_count = 0
            archive.succeeded(kind)
            archive.succeeded(f"{kind} ({tiered_state.name})")
        except StoreError as error:
            if failure_count > QUIET_FAILURES:
                archive.failed(
                    f"{kind} ({tiered_state.name})" if isinstance(error, Incomplete) else kind,
                    error,
                )
        except CorruptMessage as error:
            archive.log_damaged(f"{kind} ({tiered_state.name})", error)
        except (StorageError, KafkaStorageError) as error:
            if tiered_state.partition.log is log:
                self._disk_failed(tiered_state.partition, error)
        except Exception as error:
            archive.unexpected.note(kind, error)
        finally:
            self._busy.discard((kind, tiered_state))
            tiered_state.retries[kind] = (failure_count, archive.retry_ms(failure_count))
