"""The replica manager: the entry to all partitions of this broker, for requests and coordinators.

It connects the parts of replication, and passes appends, reads and deletions to the partitions.
Work that no caller asks for is in periodic_tasks.py and failed_disks.py.

An append with acks=all is acknowledged only after the high watermark has passed it. An append with
acks=1 is acknowledged when it is in the leader's log, and on disk if `flush.messages` requires
that. A disk error takes the whole log directory offline, with all its partitions.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from raftlog.base import compiled
from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.environment import Buffer, Environment
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRequiredAcks,
    InvalidTopic,
    KafkaStorageError,
    NotLeaderOrFollower,
    OutOfOrderSequenceNumber,
    StorageError,
    StoreError,
)
from raftlog.base.ids import (
    INTERNAL_TOPICS,
    NO_LEADER_EPOCH,
    NO_NODE,
    NO_TIMESTAMP,
    REMOTE_METADATA_TOPIC,
    BrokerEpoch,
    LeaderEpoch,
    NodeId,
    Offset,
    ProducerEpoch,
    ProducerId,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.base.protocol.batches import CheckedBatch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.protocol.health_report import FEW_INODES, HealthReport
from raftlog.base.protocol.log_ends import DEBUGGING_REPLICA
from raftlog.base.version import RELEASE
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.replication.committed import CommittedLog
from raftlog.node.broker.replication.compaction_limits import CompactionLimits
from raftlog.node.broker.replication.disks.directory_assignments import DirectoryAssignments
from raftlog.node.broker.replication.disks.directory_moves import DirectoryMoves
from raftlog.node.broker.replication.disks.fence_requests import FenceRequests
from raftlog.node.broker.replication.disks.full_disk import FullDisks
from raftlog.node.broker.replication.failed_disks import FailedDisks
from raftlog.node.broker.replication.follower.followed_leaders import FollowedLeaders
from raftlog.node.broker.replication.leader.alter_partition import IsrChanges
from raftlog.node.broker.replication.leader.disk_syncs import DiskSyncs
from raftlog.node.broker.replication.leader.fetch_requests import FetchRequests
from raftlog.node.broker.replication.leader.fetch_service import FetchService
from raftlog.node.broker.replication.leader.in_sync_fetches import Follower, InSyncFetches
from raftlog.node.broker.replication.leader.open_fetch import Fetch
from raftlog.node.broker.replication.log_reports import LogReports
from raftlog.node.broker.replication.partitions.archive_interface import (
    ArchiveInterface,
    require_archive,
)
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.purgatory import FetchPurgatory, OnDue
from raftlog.node.broker.replication.partitions.read_types import (
    EARLIEST_PENDING_UPLOAD_TIMESTAMP_MS,
    LATEST_TIERED_TIMESTAMP_MS,
    LATEST_TIMESTAMP_MS,
    UNKNOWN_OFFSET,
    Connection,
    EpochEnd,
    Fetched,
    FetchLimits,
    Isolation,
    SessionRequest,
    SessionResponse,
    TimestampedOffset,
)
from raftlog.node.broker.replication.periodic_tasks import PARTITIONS_PER_SLICE, PeriodicTasks
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.broker.replication.roles import OnElected, OnFollows, OnResigned, ReplicaRoles
from raftlog.node.broker.replication.set_aside.set_aside import SetAside
from raftlog.node.broker.replication.suspension import Suspension
from raftlog.node.broker.replication.throttles import ReplicationThrottles
from raftlog.node.broker.replication.validation_scheduler import ValidationScheduler
from raftlog.node.core.log.intake import UnvalidatedBatch
from raftlog.node.core.log.producers import EndMarker, ProducerState
from raftlog.node.core.log.transactions import Verification
from raftlog.node.core.margin import Need
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.storage.compaction.cleaner import LogCleaner
from raftlog.node.storage.directories.disk_watch import DiskWatch
from raftlog.node.storage.disk.room import is_disk_full

if TYPE_CHECKING:
    from raftlog.node.storage.log.appending import Appended
    from raftlog.node.storage.manager import LogManager

MARKER_BYTES: Final = 78  # The batch that ends a transaction.
# A coordinator must know whether its records were committed. Its clients stop waiting sooner.
INTERNAL_APPEND_TIMEOUT_MS: Final = 86_400_000


class ReplicaManager:
    """All replicas of one broker.

    Most methods raise NotLeaderOrFollower, UnknownTopicOrPartition, FencedLeaderEpoch,
    UnknownLeaderEpoch or KafkaStorageError if they can't use the partition. Further errors are
    named in each method.
    """

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        logs: LogManager,
        controller: ControllerRequests,
        node_id: NodeId,
        *,
        on_disk_failure: Callable[[str], None] | None = None,
    ) -> None:
        """Create the parts of replication, and connect them.

        `on_disk_failure` is called with a one-line reason when a log directory fails and the node
        can't continue without it. The node should then stop.
        """
        self._clock = environment.clock
        self._settings = settings
        self._logs = logs
        # Called when a log directory goes offline and the node continues with the others.
        self.on_directory_failure: Callable[[], None] = lambda: None
        # A write can outlive its connection, while its batch is validated or the fast path holds
        # it. It must not reach a log that is closing, whose refusal would count as a disk failure.
        self._is_stopped = False
        self._hosted = HostedPartitions(node_id)
        self._isr_changes = IsrChanges(
            controller,
            node_id,
            broker_epoch=lambda: self._hosted.own_broker_epoch,
            on_settled=self._isr_settled,
        )
        self._assignments = DirectoryAssignments(
            controller, node_id, broker_epoch=lambda: self._hosted.own_broker_epoch
        )
        self.validation_scheduler = ValidationScheduler(
            validates_all=settings.log_validate_all_batches
        )
        self._throttles = ReplicationThrottles(settings, environment.clock)
        self._fetch_service = FetchService(
            self._hosted,
            self._clock,
            self._isr_changes,
            self._throttles.leading,
            self.storage_failed,
            selector=settings.replica_selector_class,
        )
        self.read_turns = self._fetch_service.turns
        self._requests = FetchRequests(
            environment,
            self._fetch_service,
            slots_max=settings.max_incremental_fetch_session_cache_slots,
        )
        # The login for connections to leaders.
        self.login = PeerLogin(settings, settings.inter_broker_listener_name)
        self.replica_reads = ReplicaReads(
            environment.network, self._hosted, lambda: self._settings, self.login
        )
        self.aside = SetAside(
            environment, logs, self._hosted, lambda: self._settings, self.login, self.replica_reads
        )
        self._leaders = FollowedLeaders(
            environment,
            settings,
            self._hosted,
            self.login,
            self._throttles.following,
            self.aside,
            self.replica_reads,
            self.storage_failed,
        )
        self._syncs = DiskSyncs(self._synced, self.storage_failed)
        self.disks = DiskWatch(environment.files, settings, logs.directories)
        self.fence_requests = FenceRequests(
            self.disks, self._hosted, lag_ms_max=settings.replica_lag_time_max_ms
        )
        self.reports = LogReports(controller, logs, self._hosted)
        self._roles = ReplicaRoles(
            settings,
            environment.clock,
            logs,
            self._hosted,
            self._fetch_service,
            self._leaders,
            on_applied=self.reports.changed,
            on_isr_settled=self._isr_settled,
            on_placed=self._assignments.submit,
            on_unsettled=self._syncs.begin,
        )
        self.missing = self._roles.missing
        self.suspension = Suspension(self._hosted, self._roles)
        self._failed_disks = FailedDisks(
            logs,
            self._hosted,
            self._roles,
            self._leaders,
            self._assignments,
            on_fatal=on_disk_failure,
            on_survived=lambda: self.on_directory_failure(),
        )
        logs.on_failure = self._failed_disks.take_offline
        self._compaction_limits = CompactionLimits(self._hosted, is_cut_off=lambda: self.is_cut_off)
        self.cleaner = LogCleaner(
            environment,
            settings,
            logs,
            stable_offset=self._compaction_limits.stable_offset,
            is_everywhere=self._compaction_limits.is_everywhere,
        )
        self.moves = DirectoryMoves(
            logs,
            self._hosted,
            self._assignments,
            self.cleaner,
            self._throttles.moving,
            environment.clock,
            self._moved,
        )
        self._background = BackgroundTasks()
        self.periodic = PeriodicTasks(
            environment.clock,
            logs,
            self._hosted,
            self._background,
            settings=lambda: self._settings,
            isr_changes=self._isr_changes,
            leaders=self._leaders,
            roles=self._roles,
            aside=self.aside,
            failed_disks=self._failed_disks,
            storage_failed=self.storage_failed,
        )
        # The metrics show how many writes of producers were refused with each error.
        self.refused_writes: Counter[ErrorCode] = Counter()
        self.space = FullDisks(
            logs,
            self._hosted,
            self._background,
            self.cleaner,
            settings=lambda: self._settings,
            run_retention=self.periodic.free_space,
        )
        self._hosted.may_follow = self.space.may_follow

    def registered(self, broker_epoch: BrokerEpoch) -> None:
        """Use this broker epoch from now on."""
        self._hosted.own_broker_epoch = self._logs.log_trust.broker_epoch = broker_epoch

    def set_cut_off_check(self, is_cut_off: Callable[[], bool]) -> None:
        """Set the function that tells whether this broker is cut off from the controllers.

        While it returns True, an offset beyond the log end is not out of range, because a new
        leader may have it.
        """
        self._fetch_service.results.is_cut_off = is_cut_off

    @property
    def partitions(self) -> HostedPartitions:
        return self._hosted

    @property
    def leaders(self) -> FollowedLeaders:
        return self._leaders

    @property
    def archive(self) -> ArchiveInterface | None:
        """The records in the archive, or None if this broker has none."""
        return self._hosted.archive

    def use_archive(self, archive: ArchiveInterface) -> None:
        self._hosted.archive = archive
        self._fetch_service.use_archive(archive)

    @property
    def is_cut_off(self) -> bool:
        """True if this broker is cut off from the controllers, so its leadership may be stale."""
        return self._fetch_service.results.is_cut_off()

    @property
    def is_isolated(self) -> bool:
        """True if it has lost other brokers, too: see node/core/replication/links.py."""
        return self._hosted.is_isolated

    def start(self) -> None:
        """Start the periodic tasks, the log cleaner, and work that the last run left unfinished."""
        self.periodic.start()
        self.space.look()
        self.aside.start()
        self.moves.start()
        self.cleaner.start()

    async def close(self) -> None:
        """Stop all tasks, answer all waiting requests, and save the high watermarks.

        The caller closes the logs.
        """
        self._is_stopped = True
        self.space.stop_waiting()
        self._roles.stop()
        self._background.cancel()
        self._fetch_service.abandon()
        self._syncs.cancel()
        await self.wait_until_created()
        await self._leaders.close()
        self.replica_reads.close()
        await self._isr_changes.close()
        await self.reports.close()
        await self.missing.close()
        await self.moves.close()
        await self.aside.close()
        await self._assignments.close()
        await self.cleaner.close()
        await self._background.wait()
        await self._syncs.wait()
        await self.disks.close()
        for number, partition in enumerate(list(self._hosted), 1):
            partition.fail_waits(NotLeaderOrFollower("this broker is stopping"))
            if number % PARTITIONS_PER_SLICE == 0:
                await asyncio.sleep(0)
        await self._fetch_service.close()
        if not self.disk_failed:
            await self.periodic.checkpoint_high_watermarks()

    def abandon(self) -> None:
        """Stop like a crash: write and answer nothing more."""
        self._is_stopped = True
        self._failed_disks.is_fatal = True
        self._roles.abandon()
        self._leaders.abandon()
        self.replica_reads.close()
        self._isr_changes.abandon()
        self.disks.abandon()
        self._fetch_service.abandon()
        self.reports.abandon()
        self.moves.abandon()
        self.aside.abandon()
        self._assignments.abandon()
        self.cleaner.abandon()
        self._background.cancel()
        self._syncs.cancel()

    # --- The cluster image ---

    @property
    def disk_failed(self) -> bool:
        return self._failed_disks.is_fatal

    @property
    def image(self) -> MetadataImage:
        """The image applied last."""
        return self._hosted.image

    def topic_name(self, topic_id: TopicId) -> TopicName | None:
        """Return the name of a topic according to the image that was applied last."""
        name: TopicName | None = self.image.topic_names.get(topic_id)
        return name

    def leader_of(self, partition: TopicPartition) -> tuple[NodeId, LeaderEpoch]:
        """Return the leader and its epoch according to the image.

        Return (-1, -1) if there is none, or if this broker is cut off. Source: KIP-951.
        """
        if self.is_cut_off or self.is_isolated:
            return NO_NODE, NO_LEADER_EPOCH
        return self._hosted.leader_of(partition)

    def apply_metadata(self, image: MetadataImage, delta: MetadataDelta | None) -> None:
        """Take the role that `image` gives this broker in each partition. See `ReplicaRoles.apply`.

        Requests for a new partition get NOT_LEADER_OR_FOLLOWER until its log is created.
        """
        self._roles.apply(image, delta)

    def freeze(self) -> None:
        """Ignore further changes of roles, because this process must stop."""
        self._roles.freeze()

    async def wait_until_created(self) -> None:
        """Return when this broker hosts all partitions that the latest image assigns to it."""
        await self._roles.wait_until_created()

    def reconfigure(self, settings: Settings) -> None:
        """Apply new settings, also to the topics that do not override them."""
        self._settings = settings
        self.validation_scheduler.validates_all = settings.log_validate_all_batches
        self._throttles.reconfigure(settings)
        self.cleaner.reconfigure(settings)
        self._roles.reconfigure(settings)
        # A higher min.insync.replicas may end the delay of a first load.
        self._leaders.apply(self._hosted.image)

    def add_leadership_listener(
        self,
        topic: TopicName,
        on_elected: OnElected,
        on_resigned: OnResigned,
        on_follows: OnFollows = lambda _: None,
    ) -> None:
        """See `ReplicaRoles.add_listener`."""
        self._roles.add_listener(topic, on_elected, on_resigned, on_follows)

    # --- Appending ---

    def required_acks(self, acks: int) -> int:
        """Return the acks with which a client's request is served. See `early.acks.enable`."""
        return -1 if acks == 1 and not self._settings.early_acks_enable else acks

    def admit(
        self, partition: TopicPartition, records: Buffer, now_ms: int = 0
    ) -> Buffer | UnvalidatedBatch:
        """Check a client's records against the topic's config, and return them ready to append.

        See `Intake.admit`. Raises NotLeaderOrFollower, UnknownTopicOrPartition, and InvalidTopic
        for an internal topic. `now_ms` replaces the node's time in the check of timestamps.
        """
        if partition.topic in INTERNAL_TOPICS:
            raise InvalidTopic(f"clients can't write to the internal topic {partition.topic}")
        hosted = self._hosted.find(partition)
        if hosted.leading is None:
            return records  # `append` refuses them.
        validates_all = self.validation_scheduler.validates_all
        return hosted.intake.admit(records, now_ms or self._clock.wall_ms(), validates_all)

    def append(
        self,
        partition: TopicPartition,
        records: Buffer,
        *,
        acks: int,
        timeout_ms: int,
        internal: bool = False,
        verification: Verification | None = None,
        on_due: OnDue | None = None,
    ) -> Appended | asyncio.Future[Appended]:
        """Append batches as the leader. A client's batches must have passed `admit`.

        `records` may be the receive buffer, because it is not kept. A client's transactional batch
        needs an open transaction of its producer in the partition, or a `verification`.

        The result depends on `acks`:

        - 0: it is returned at once.
        - 1: it is returned at once, unless `flush.messages` requires an fsync first. Then it is a
          future.
        - -1: it is a future, unless the high watermark has already passed the batches. The future
          can fail with RequestTimedOut, NotLeaderOrFollower or NotEnoughReplicasAfterAppend.

        Raises NotLeaderOrFollower, UnknownTopicOrPartition, NotEnoughReplicas, InvalidRequiredAcks,
        KafkaStorageError, and the errors of `Log.append_as_leader`.
        """
        if acks not in (-1, 0, 1):
            raise InvalidRequiredAcks(f"acks must be -1, 0 or 1, not {acks}")
        if self._is_stopped:
            raise NotLeaderOrFollower("this broker is stopping")
        hosted = self._hosted.find(partition)
        now_ms = self._clock.monotonic_ms()
        if internal:  # Its writer has asked for room, and knows why it needs it.
            self.space.count(hosted, len(records), now_ms)
        else:
            self.space.require_room(hosted, len(records), now_ms)
        if hosted.has_refused_writes:
            self.space.require_retry_due(hosted, now_ms)
        try:
            appended = hosted.append_as_leader(
                records,
                acks=acks,
                now_ms=now_ms,
                now_wall_ms=self._clock.wall_ms(),
                internal=internal,
                brokers=self._hosted.image.brokers,
                verification=verification,
            )
        except (StorageError, KafkaStorageError) as error:
            raise self.storage_failed(hosted, error) from error
        except OutOfOrderSequenceNumber as error:
            if self.is_cut_off:  # A newer leader may have the batches in between.
                raise NotLeaderOrFollower(
                    "this broker is cut off from the controllers, "
                    f"and may no longer lead {partition}"
                ) from error
            raise
        if acks == 1 and appended.end_offset > hosted.log.settled_offset:
            return hosted.wait_for_acks(appended, acks=1, timeout_ms=timeout_ms, on_due=on_due)
        if acks != -1 or appended.last_offset < hosted.high_watermark:
            return appended
        return hosted.wait_for_acks(appended, timeout_ms=timeout_ms, on_due=on_due)

    def append_mirrored(
        self, partition: TopicPartition, records: Buffer, *, timeout_ms: int
    ) -> Appended | asyncio.Future[Appended]:
        """Append a mirror's batches, with acks=all. See `append`, `Partition.append_mirrored`."""
        if self._is_stopped:
            raise NotLeaderOrFollower("this broker is stopping")
        hosted = self._hosted.find(partition)
        self.space.require_room(hosted, len(records), self._clock.monotonic_ms())
        try:
            appended = hosted.append_mirrored(
                records, now_ms=self._clock.monotonic_ms(), brokers=self._hosted.image.brokers
            )
        except (StorageError, KafkaStorageError) as error:
            raise self.storage_failed(hosted, error) from error
        if appended.last_offset < hosted.high_watermark:
            return appended
        return hosted.wait_for_acks(appended, timeout_ms=timeout_ms)

    def append_gathered(
        self, partition: Partition, batches: Sequence[CheckedBatch], now_ms: int, now_wall_ms: int
    ) -> Appended:
        """Append checked batches of several clients in one write.

        Raises NotLeaderOrFollower, KafkaStorageError.
        """
        if self._is_stopped:
            raise NotLeaderOrFollower("this broker is stopping")
        try:
            return partition.append_gathered(
                batches, now_ms, now_wall_ms, self._hosted.image.brokers
            )
        except (StorageError, KafkaStorageError) as error:
            raise self.storage_failed(partition, error) from error

    def begin_verification(
        self,
        partition: TopicPartition,
        *,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        first_sequence: int,
        transaction_version: int = 0,
    ) -> Verification | None:
        """Begin to verify a producer's transaction with the transaction coordinator.

        Pass the result to `append` after the coordinator has confirmed the transaction. If an end
        marker arrives in between, `append` raises InvalidTxnState. Return None if no verification
        is needed, because the producer has an open transaction in the partition.

        Raises InvalidProducerEpoch. Source: KIP-890.
        """
        hosted = self._hosted.find(partition)
        hosted.require_writable()
        return hosted.log.producers.begin_verification(
            producer_id,
            epoch=producer_epoch,
            sequence=first_sequence,
            transaction_version=transaction_version,
            now_ms=self._clock.expiry_ms(),
        )

    def append_marker(
        self,
        partition: TopicPartition,
        *,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        marker: EndMarker,
        transaction_version: int = 0,
    ) -> asyncio.Future[Appended]:
        """End a producer's transaction.

        The future is done when the marker is committed. A marker may be repeated.

        Errors are set on the future, also InvalidProducerEpoch and TransactionCoordinatorFenced.
        """
        hosted = self._hosted.by_name.get(partition)
        if hosted is not None and hosted.leading is not None:
            if hosted.intake.is_mirror:
                # It has refused the producer's records, and a marker would take an offset.
                return _done(hosted.log.nothing_appended())
            try:
                hosted.log.producers.check_marker(
                    producer_id, producer_epoch, marker, transaction_version=transaction_version
                )
                if self.space.is_freeing:
                    # If its records were refused, a producer could add markers for ever.
                    producer = hosted.log.producers.get(producer_id)
                    is_open = producer is not None and producer.transaction_start is not None
                    need = Need.END if is_open else Need.NEW
                    self.space.require_room_for_state(partition, need, MARKER_BYTES)
            except ApiError as error:
                return _failed(error)
        batch = encode_end_marker(
            producer_id,
            producer_epoch,
            committed=marker.committed,
            coordinator_epoch=marker.coordinator_epoch,
            timestamp_ms=self._clock.wall_ms(),
        )
        return self.append_internal(partition, batch)

    def append_internal(
        self, partition: TopicPartition, batch: bytes, *, verification: Verification | None = None
    ) -> asyncio.Future[Appended]:
        """Append a coordinator's batch with acks=all. Errors are set on the future, not raised.

        A transactional batch is checked like a client's, but it needs no sequence.
        """
        try:
            result = self.append(
                partition,
                batch,
                acks=-1,
                timeout_ms=INTERNAL_APPEND_TIMEOUT_MS,
                internal=True,
                verification=verification,
            )
        except ApiError as error:
            return _failed(error)
        return result if isinstance(result, asyncio.Future) else _done(result)

    # --- Deleting ---

    def delete_records(
        self,
        partition: TopicPartition,
        offset: Offset,
        *,
        timeout_ms: int,
        internal: bool = False,
        reason: str = "its coordinator no longer needs them",
    ) -> Offset | asyncio.Future[Offset]:
        """Delete the records below `offset` (-1: the high watermark).

        Return the low watermark, or a future of it.

        The future is done when all live replicas have deleted the records. It can fail with
        RequestTimedOut or NotLeaderOrFollower. Raises InvalidTopic for an internal topic unless its
        coordinator asks (`internal`), PolicyViolation, OffsetOutOfRange. Source: KIP-107.
        """
        if (partition.topic in INTERNAL_TOPICS and not internal) or (
            partition.topic == REMOTE_METADATA_TOPIC and self.archive is not None
        ):
            raise InvalidTopic(
                f"records of the internal topic {partition.topic} can't be deleted by clients"
            )
        self.space.look()  # On a full disk, retention then runs soon.
        return self._hosted.find(partition).delete_records(
            offset, timeout_ms=timeout_ms, brokers=self.image.brokers, reason=reason
        )

    async def checkpoint_log_starts(self) -> None:
        """Save the log start offsets to the disk. If that fails, the log directory is offline."""
        await self._logs.checkpoint_log_starts()

    # --- Reading ---

    def fetch(
        self, limits: FetchLimits, request: SessionRequest
    ) -> SessionResponse | Awaitable[SessionResponse]:
        """Serve a Fetch request.

        Return the response, or an awaitable of it if the request must wait. That may be cancelled.

        Errors of a partition are in `Fetched.error_code`. Raises FetchSessionIdNotFound,
        InvalidFetchSessionEpoch, FetchSessionTopicIdError.
        """
        return self._requests.serve(limits, request)

    def in_sync_fetches(
        self, limits: FetchLimits, session_id: int, connection: Connection, follower: Follower
    ) -> InSyncFetches:
        """Return the fast path of `fetch` for the session of a follower."""
        return InSyncFetches(
            self._requests,
            self._fetch_service,
            self._clock,
            limits,
            session_id,
            connection,
            follower,
        )

    @property
    def purgatory(self) -> FetchPurgatory:
        """The parked fetches."""
        return self._fetch_service.purgatory

    def read(
        self, limits: FetchLimits, targets: Sequence[FetchTarget]
    ) -> list[Fetched] | Awaitable[list[Fetched]]:
        """As `fetch`, for the other parts of this node: without a session.

        Return one result per target, or an awaitable of them.
        """
        results: list[Fetched] | Awaitable[list[Fetched]] = self._fetch_service.serve(
            Fetch(limits, targets, self._fetch_service.resume)
        )
        return results

    def sent(self, topic: TopicName | TopicId, index: int, size_bytes: int) -> None:
        """Count the bytes of records that are sent to a consumer."""
        partition = self._hosted.by_topic(topic).get(index)
        if partition is not None:
            partition.bytes_out += size_bytes

    def partitions_of(self, topic: TopicName | TopicId) -> Mapping[int, Partition]:
        """Return the hosted partitions of a topic by index.

        A caller may keep the result. It may then lack new partitions, but a partition that was
        removed never becomes a leader again.
        """
        return self._hosted.by_topic(topic)

    def led(self, topic: TopicName | TopicId, index: int) -> Partition | None:
        """Return a partition that this broker leads, by its topic's name or id, or None."""
        partition = self._hosted.by_topic(topic).get(index)
        return None if partition is None or partition.leading is None else partition

    def require_leader(self, topic: TopicName | TopicId, index: int) -> Partition:
        """Return a partition that this broker leads, and whose leadership is not suspended."""
        partition = self.led(topic, index)
        if partition is None:
            raise self._hosted.missing(topic, index)
        partition.require_writable()
        return partition

    def hosted(self) -> Collection[Partition]:
        """All partitions that this broker hosts, without those whose log directory is offline."""
        return self._hosted.by_name.values()

    @property
    def offline_count(self) -> int:
        """The number of offline partitions.

        A partition is offline if its log directory has failed, if its log is gone or blocked, or if
        its records can't be set aside.
        """
        return len(self._hosted.offline) + len(self.missing.names) + len(self.aside.waiting)

    def measure_space(self) -> None:
        """Measure the free space, unless a disk is stalled. That could block the event loop."""
        if not any(disk.progress.stalled_ms for disk in self.disks.disks):
            self.space.look()

    def health(self) -> HealthReport:
        """Return what keeps this broker from replicating, and which release and code it runs."""
        uncleanable = tuple(map(str, self.cleaner.uncleanable_names()))
        self.measure_space()
        return HealthReport(
            self.disks.hang,
            self._leaders.unreachable(),
            uncleanable,
            len(uncleanable),
            RELEASE,
            code=compiled.running_code(),
            compaction_backlog=self.cleaner.growing_backlog(),
            full_directories=self.space.full_paths,
            disks=self.disks.reports(),
            deleted_bytes=self.space.deleted_bytes(),
            few_inodes={
                path: count for path, count in self.space.free_inodes.items() if count < FEW_INODES
            },
        )

    def is_offline(self, partition: TopicPartition) -> bool:
        """True for a partition that `offline_count` counts."""
        return (
            partition in self._hosted.offline
            or partition in self.missing.names
            or partition in self.aside.waiting
        )

    def committed_log(
        self, partition: TopicPartition, *, on_change: Callable[[], None]
    ) -> CommittedLog:
        """Return the committed records of a hosted partition, for its coordinator.

        `on_change` is called when more are committed, and when the replica changes its role or is
        removed. It replaces the former one.
        """
        hosted = self._hosted.find(partition)
        hosted.watch(on_change)
        return CommittedLog(hosted, self._hosted, self._leaders.first_loads, self._replay_failed)

    def _replay_failed(self, partition: Partition, error: Exception) -> KafkaStorageError:
        """Return the error for a coordinator's failed read.

        Coordinators still read for a moment after `abandon`. Such an error must not take a log
        directory offline.
        """
        if self.disk_failed:
            return KafkaStorageError(str(error))
        return self.storage_failed(partition, error)

    def is_leader(self, partition: TopicPartition) -> bool:
        hosted = self._hosted.by_name.get(partition)
        return hosted is not None and hosted.leading is not None and not hosted.offline

    def high_watermark(self, partition: TopicPartition) -> Offset:
        """Return the high watermark. Raises UnknownTopicOrPartition, NotLeaderOrFollower."""
        return self._hosted.find(partition).high_watermark

    def producers(self, partition: TopicPartition) -> Mapping[ProducerId, ProducerState]:
        """Return the idempotent producers of a partition."""
        hosted = self._hosted.find(partition)
        hosted.require_reader(NO_LEADER_EPOCH)
        return hosted.log.producers.copy_of_all()

    async def list_offset(
        self,
        partition: TopicPartition,
        timestamp_ms: int,
        *,
        leader_epoch: LeaderEpoch = NO_LEADER_EPOCH,
        isolation: Isolation = Isolation.READ_UNCOMMITTED,
        replica_id: NodeId = -1,
    ) -> TimestampedOffset:
        """Return the first offset at or after `timestamp_ms`.

        Special timestamps: -1 latest offset, -2 earliest, -3 record with the largest timestamp, -4
        earliest local, -5 latest tiered, -6 earliest that is not tiered. DEBUGGING_REPLICA gets the
        end of the log from any replica, with the epoch of its last record. Raises
        OffsetNotAvailable while a new leader does not know the high watermark. Source: KIP-79,
        KIP-207.
        """
        hosted = self._hosted.find(partition)
        log = hosted.log
        if replica_id == DEBUGGING_REPLICA and timestamp_ms == LATEST_TIMESTAMP_MS:
            hosted.require_reader(leader_epoch)
            return TimestampedOffset(
                log.log_end_offset, NO_TIMESTAMP, log.epochs.epoch_at(log.log_end_offset - 1)
            )
        hosted.require_leader(leader_epoch)
        try:
            if timestamp_ms in (LATEST_TIERED_TIMESTAMP_MS, EARLIEST_PENDING_UPLOAD_TIMESTAMP_MS):
                return await self._archived_end(
                    hosted, is_last=timestamp_ms == LATEST_TIERED_TIMESTAMP_MS
                )
            # If records have left the local log and this broker has no archive, the search must
            # fail. A search of the local log alone could return a wrong offset.
            is_remote = log.config.remote_storage_enable and (
                self.archive is not None or log.log_start_offset < log.local_start_offset
            )
            search = (
                (lambda *asked: require_archive(self.archive, hosted).find_time(*asked))
                if is_remote
                else None
            )
            return await hosted.list_offset(
                timestamp_ms, isolation=isolation, is_follower=replica_id >= 0, search=search
            )
        except StoreError as error:
            raise KafkaStorageError(str(error)) from error
        except (StorageError, KafkaStorageError) as error:
            # A move deletes the files of the old log. That is not a failure of the disk.
            if hosted.log is not log:
                raise NotLeaderOrFollower(
                    f"{partition} has moved to another log directory"
                ) from error
            raise self.storage_failed(hosted, error) from error

    async def _archived_end(self, partition: Partition, *, is_last: bool) -> TimestampedOffset:
        """Return the last offset in the archive, or the first one that is not there.

        Raises StoreError. Source: KIP-1005, KIP-1023.
        """
        offset = UNKNOWN_OFFSET
        if partition.log.config.remote_storage_enable:
            end_offset = await require_archive(self.archive, partition).copied_end(partition)
            if end_offset is not None:
                offset = end_offset - 1 if is_last else end_offset
            elif not is_last:
                offset = partition.log.log_start_offset
        return TimestampedOffset(offset, NO_TIMESTAMP, partition.log.epochs.epoch_at(offset))

    def end_offset_for_epoch(
        self,
        partition: TopicPartition,
        epoch: LeaderEpoch,
        *,
        leader_epoch: LeaderEpoch = NO_LEADER_EPOCH,
    ) -> EpochEnd:
        """Return the largest epoch up to `epoch` and its end offset, (-1, -1) if unknown.

        Source: KIP-101, KIP-279, KIP-320.
        """
        hosted = self._hosted.find(partition)
        hosted.require_leader(leader_epoch)
        return hosted.end_offset_for_epoch(epoch)

    # --- Callbacks of the parts ---

    def storage_failed(self, partition: Partition, error: Exception) -> KafkaStorageError:
        """Take the log directory of a partition offline after a disk error.

        A full disk only refuses the write. Return the error for the client.
        """
        if is_disk_full(error):
            self.space.note_refusal(partition)
        self._logs.log_failed(partition.log, error)
        return error if isinstance(error, KafkaStorageError) else KafkaStorageError(str(error))

    def _isr_settled(self, partition: Partition) -> None:
        partition.isr_changed()
        partition.advance_high_watermark(
            now_ms=self._clock.monotonic_ms(), brokers=self.image.brokers
        )

    def _moved(self, partition: Partition) -> None:
        self._isr_settled(partition)
        # The trust in the log must be saved in the inventory of its new directory.
        self.reports.changed()

    def _synced(self, partition: Partition) -> None:
        partition.synced(now_ms=self._clock.monotonic_ms(), brokers=self.image.brokers)
        self._isr_changes.confirm_flush(partition)


def _done(appended: Appended) -> asyncio.Future[Appended]:
    done: asyncio.Future[Appended] = asyncio.get_running_loop().create_future()
    done.set_result(appended)
    return done


def _failed(error: ApiError) -> asyncio.Future[Appended]:
    failed: asyncio.Future[Appended] = asyncio.get_running_loop().create_future()
    failed.set_exception(error)
    return failed
