"""One hosted partition: its log, its role, and the requests that wait for it.

Only `become` gives the replica a new role, and never for an older leader epoch. On a leader,
`advance_high_watermark` commits records: it moves the high watermark, acknowledges the producers
that wait for it, and then wakes the consumers. When leadership is lost, waiting producers get an
error.

Waiting fetches are answered later by `FetchPurgatory`, so they never run in the middle of a method
here.

Only this module assigns the fields of a partition; `scripts/check` refuses assignments from
elsewhere.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from typing import TYPE_CHECKING, Final, Protocol

from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Buffer, Records
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    KafkaStorageError,
    NotEnoughReplicas,
    NotLeaderOrFollower,
    OffsetNotAvailable,
    OffsetOutOfRange,
    PolicyViolation,
)
from raftlog.base.ids import (
    NO_LEADER_EPOCH,
    NO_TIMESTAMP,
    REMOTE_METADATA_TOPIC,
    LeaderEpoch,
    NodeId,
    Offset,
    TopicId,
    TopicPartition,
)
from raftlog.base.protocol.batches import CheckedBatch
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.purgatory import (
    CommittedBytes,
    FetchPurgatory,
    MarkWaits,
    OnDue,
    OnEnd,
    Waiter,
    Waits,
    future_of,
)
from raftlog.node.broker.replication.partitions.read_types import (
    EARLIEST_LOCAL_TIMESTAMP_MS,
    EARLIEST_TIMESTAMP_MS,
    LATEST_TIMESTAMP_MS,
    MAX_TIMESTAMP_MS,
    UNKNOWN_EPOCH_END,
    UNKNOWN_OFFSET,
    EpochEnd,
    Fetched,
    FetchLimits,
    Isolation,
    TimestampedOffset,
)
from raftlog.node.core.log.intake import Intake
from raftlog.node.core.log.mirrored import place_mirrored
from raftlog.node.core.log.transactions import Verification
from raftlog.node.core.metadata.history import NO_ELECTIONS
from raftlog.node.core.metadata.image import Partition as PartitionImage
from raftlog.node.core.replication.arrivals import Arrivals
from raftlog.node.core.replication.early_acks import EarlyAcks
from raftlog.node.core.replication.follower import FollowerState
from raftlog.node.core.replication.leader import Brokers, LeaderState, check_leader_epoch
from raftlog.node.core.replication.throttle import is_throttled
from raftlog.node.core.replication.waits import RECORD_LOAD_BYTES, WaitTimes
from raftlog.node.storage.log.appending import Appended, AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.log_state import LogState
from raftlog.node.storage.reads import timestamps

if TYPE_CHECKING:
    import asyncio

OK: Final = ErrorCode.none
READ_COMMITTED: Final = Isolation.READ_COMMITTED
# How long a leader counts as new. librdkafka retries a batch for up to 5 minutes.
NEW_LEADER_MS: Final = 300_000
HIGH_WATERMARK: Final[Offset] = -1  # As an offset in DeleteRecords.
_FETCHED_DEFAULTS: Final = Fetched(OK)[6:]  # The defaults of the fields after `diverging`.

Search = Callable[["Partition", int | None], Awaitable[timestamps.TimestampOffset | None]]


class PendingAppend(Protocol):
    """Clients' batches that are about to be appended. See joint_appends.py."""

    def append(self) -> None: ...


class Change(Enum):
    """The result of `become`."""

    NOTHING = "same role, same leader epoch"
    ELECTED = "leads, in a new leader epoch"
    FOLLOWS = "follows, in a new leader epoch"


class Partition:
    """One replica on this broker. Exactly one of `leading` and `following` is set."""

    __slots__ = (
        "_arrival_due_ms",
        "_consumer_waits",
        "_empty_result",
        "_follower_waits",
        "_on_unsettled",
        "_stable_waits",
        "_write_waits",
        "ack_waits",
        "agreed_epoch",
        "arrivals",
        "bytes_in",
        "bytes_out",
        "committed_bytes",
        "delete_waits",
        "disk_waits",
        "divergence",
        "early_acks",
        "elections",
        "following",
        "gathered",
        "gathered_end_offset",
        "has_refused_writes",
        "has_successor",
        "intake",
        "is_being_added",
        "is_in_isr",
        "is_read_checked",
        "is_throttled_follower",
        "is_throttled_leader",
        "leading",
        "log",
        "min_insync_replicas",
        "name",
        "offline",
        "on_change",
        "purgatory",
        "records_in",
        "relies_on_leader",
        "retained_replicas",
        "rewind_count",
        "topic_id",
    )

    def __init__(
        self,
        name: TopicPartition,
        topic_id: TopicId,
        log: Log,
        *,
        high_watermark: Offset,
        purgatory: FetchPurgatory,
        on_unsettled: Callable[[Partition], None] = lambda _: None,
        write_waits: WaitTimes | None = None,
    ) -> None:
        """Create a replica that follows no leader yet.

        `on_unsettled` is called whenever records need an fsync before they can be acknowledged.
        """
        self._on_unsettled = on_unsettled
        self._write_waits = write_waits
        self.name = name
        self.topic_id = topic_id
        self.log = log
        self.intake = Intake(log.config)  # The topic's rules for what clients send.
        # Brokers read this topic as consumers and act on it, so its batches are always checked.
        self.is_read_checked = name.topic == REMOTE_METADATA_TOPIC
        self.min_insync_replicas = 1
        # True if it has refused producers, because its disk was full or its broker was isolated.
        self.has_refused_writes = False
        # Counters of the traffic from producers and to consumers, since this object was created.
        self.records_in = self.bytes_in = self.bytes_out = 0
        self.is_throttled_leader = False
        self.is_throttled_follower = False
        self.offline = False
        self.purgatory = purgatory

        # The checkpoint of the high watermark may lie outside the log.
        mark = min(max(high_watermark, log.local_start_offset), log.log_end_offset)
        self.leading: LeaderState | None = None
        self.following: FollowerState | None = FollowerState(
            leader=-1, leader_epoch=NO_LEADER_EPOCH, partition_epoch=-1, high_watermark=mark
        )
        self.elections = NO_ELECTIONS
        self.is_being_added = False
        self.is_in_isr = False  # According to the metadata.
        self.early_acks: EarlyAcks | None = None  # None until the first write with acks=1.
        self.arrivals: Arrivals | None = None  # None until its first append as the leader.
        self._arrival_due_ms = 0
        self.has_successor = False  # A reassignment is adding other replicas.
        # A reassignment waits until these replicas have flushed. See `unflushed_retained_replicas`.
        self.retained_replicas: frozenset[NodeId] = frozenset()
        # True if the leader's flush is enough. Any change of the role or the configs clears it.
        self.relies_on_leader = False
        # The last leader epoch whose leader is known to have had all records of this log.
        self.agreed_epoch = NO_LEADER_EPOCH
        # Set while records still have to be set aside: the leader epoch of the attempt, and the
        # reason.
        self.divergence: tuple[LeaderEpoch, str] | None = None
        self.rewind_count = 0  # How often records below the high watermark were truncated.
        # See `ReplicaManager.committed_log`. The callback must not use the partition before it
        # returns.
        self.on_change: Callable[[], None] | None = None
        self._empty_result = Fetched(OK)

        # Batches that have already arrived. They must be appended before any other batch.
        self.gathered: PendingAppend | None = None
        # The end offset of the last append of gathered batches with acks=all. While the high
        # watermark is below it, responses are due, and the fast path may hold new batches.
        self.gathered_end_offset: Offset = 0
        self.ack_waits = MarkWaits()  # Produce requests that wait for the high watermark.
        self.disk_waits = MarkWaits()  # With acks=1, for topics with flush.messages.
        self.delete_waits = MarkWaits()  # DeleteRecords requests that wait for the low watermark.
        self.committed_bytes = CommittedBytes()
        self._consumer_waits: Waits = {}
        # Consumers that read committed records wait for the last stable offset.
        self._stable_waits: Waits = {}
        self._follower_waits: Waits = {}

    def configure(self, config: TopicConfig, *, node_id: NodeId) -> None:
        """Apply the topic configs that concern clients' batches and replication.

        The log applies the others.
        """
        self.intake = Intake(config)
        self.relies_on_leader = False
        self.min_insync_replicas = config.min_insync_replicas
        self.is_throttled_leader = is_throttled(
            config.leader_replication_throttled_replicas, self.name.partition, node_id
        )
        self.is_throttled_follower = is_throttled(
            config.follower_replication_throttled_replicas, self.name.partition, node_id
        )

    # --- State ---

    @property
    def role(self) -> LeaderState | FollowerState:
        role = self.leading or self.following
        assert role is not None
        return role

    @property
    def high_watermark(self) -> Offset:
        return self.role.high_watermark

    @property
    def last_stable_offset(self) -> Offset:
        """The end of what `read_committed` consumers may read.

        Without open transactions this is the high watermark.
        """
        return max(
            self.log.producers.transactions.stable_offset(self.role.high_watermark),
            self.log.log_start_offset,
        )

    @property
    def leader_epoch(self) -> LeaderEpoch:
        return self.role.leader_epoch

    @property
    def may_skip_flush(self) -> bool:
        """True if this follower may fetch again before its records are on disk."""
        log: LogState = self.log
        return (
            self.relies_on_leader
            and log.epochs.epoch_at(log.flusher.synced_offset - 1) == self.leader_epoch
        )

    def fetch_waits(self, waiter: Waiter) -> Waits:
        if waiter.is_follower:
            return self._follower_waits
        return (
            self._stable_waits
            if waiter.isolation is Isolation.READ_COMMITTED
            else self._consumer_waits
        )

    def require_leader(self, requested_epoch: LeaderEpoch = NO_LEADER_EPOCH) -> LeaderState:
        """Return the leader's state.

        Raises KafkaStorageError, FencedLeaderEpoch, UnknownLeaderEpoch, NotLeaderOrFollower.
        """
        leading = self.leading
        if requested_epoch != NO_LEADER_EPOCH or leading is None or self.offline:
            leading = self.require_reader(requested_epoch)
            if leading is None:
                raise NotLeaderOrFollower(f"this broker does not lead {self.name}")
        return leading

    def require_writable(self) -> LeaderState:
        """Like `require_leader`, but a suspended leader raises NotLeaderOrFollower."""
        leading = self.leading
        if leading is None or self.offline:
            return self.require_leader()
        if leading.is_suspended:
            raise NotLeaderOrFollower(self.why_suspended())
        return leading

    def why_suspended(self) -> str:
        return f"this broker is isolated from the cluster, and may no longer lead {self.name}"

    def require_reader(self, requested_epoch: LeaderEpoch) -> LeaderState | None:
        """Return the leader's state, or None on a follower: consumers may read there, too.

        Raises KafkaStorageError, FencedLeaderEpoch, UnknownLeaderEpoch.
        """
        if self.offline:
            raise KafkaStorageError(f"the log directory of {self.name} failed")
        if requested_epoch != NO_LEADER_EPOCH:
            check_leader_epoch(requested_epoch, self.leader_epoch)
        return self.leading

    # --- Roles ---

    def become(
        self, image: PartitionImage, *, node_id: NodeId, lag_ms_max: int, now_ms: int
    ) -> Change:
        """Take the role that the image gives this replica.

        An image with an older leader epoch changes nothing.
        """
        role = self.role
        if image.leader_epoch < role.leader_epoch:
            return Change.NOTHING
        self.elections = image.elections
        self.relies_on_leader = False
        self.is_being_added = node_id in image.adding
        self.is_in_isr = node_id in image.isr
        self.has_successor = bool(image.adding) and not self.is_being_added
        if self.is_in_isr or self.log.local_start_offset == self.log.log_end_offset:
            self.agreed_epoch = image.leader_epoch
        if image.leader_epoch == role.leader_epoch:
            if self.leading is not None:
                self.leading.apply_metadata(
                    replicas=image.replicas,
                    isr=image.isr,
                    partition_epoch=image.partition_epoch,
                    now_ms=now_ms,
                    adding=image.adding,
                    directories=image.directories,
                    is_reassigning=image.reassigning,
                )
                self.isr_changed()
            else:
                role.partition_epoch = max(role.partition_epoch, image.partition_epoch)
            return Change.NOTHING
        if image.leader == node_id:
            self._lead(image, node_id=node_id, lag_ms_max=lag_ms_max, now_ms=now_ms)
            return Change.ELECTED
        self._follow(image)
        return Change.FOLLOWS

    def _lead(
        self, image: PartitionImage, *, node_id: NodeId, lag_ms_max: int, now_ms: int
    ) -> None:
        assert image.leader_epoch > self.leader_epoch
        mark = self.high_watermark
        end_offset = self.log.log_end_offset
        self.log.epochs.assign(image.leader_epoch, end_offset)
        self.leading = LeaderState(
            node_id=node_id,
            replicas=image.replicas,
            isr=image.isr,
            leader_epoch=image.leader_epoch,
            partition_epoch=image.partition_epoch,
            epoch_start_offset=end_offset,
            high_watermark=mark,
            lag_ms_max=lag_ms_max,
            now_ms=now_ms,
            adding=image.adding,
            directories=image.directories,
            is_reassigning=image.reassigning,
            waits=self._write_waits,
        )
        self.following = None
        self.committed_bytes.clear()
        self._leadership_changed(led=True)

    def _follow(self, image: PartitionImage) -> None:
        assert image.leader_epoch > self.leader_epoch
        mark = self.high_watermark
        # This removes no records. It only drops a leader epoch that has none.
        self.log.truncate_to(self.log.log_end_offset)
        self.following = FollowerState(
            leader=image.leader,
            leader_epoch=image.leader_epoch,
            partition_epoch=image.partition_epoch,
            high_watermark=mark,
        )
        self.leading = None
        self.arrivals = None
        self.log.forget_kept()
        self.committed_bytes.clear()
        self._leadership_changed(led=False)

    def _leadership_changed(self, *, led: bool) -> None:
        """Answer parked fetches. If this broker no longer leads, waiting producers get an error."""
        if not led:
            self.fail_waits(NotLeaderOrFollower(f"this broker no longer leads {self.name}"))
        self.wake_everybody()

    def fail_waits(self, error: ApiError) -> None:
        """Answer all requests that wait for this partition, except fetches, with an error."""
        self.ack_waits.fail(error)
        self.disk_waits.fail(error)
        self.delete_waits.fail(error)

    def wake_everybody(self) -> None:
        for waits in (self._consumer_waits, self._stable_waits, self._follower_waits):
            self.purgatory.wake_all(waits)
        if self.on_change is not None:
            self.on_change()

    def isr_changed(self) -> None:
        """Make the next fetches read this partition again, because its ISR has changed."""
        if self.leading is None:
            self.purgatory.mark_stale(self._follower_waits)
        else:
            # A high watermark that waits for records is urgent if the spare replica has left.
            self._send_high_watermark(self.leading)
        self._mark_consumers_stale()  # They may have to read from another replica.

    def _mark_consumers_stale(self) -> None:
        self.purgatory.mark_stale(self._consumer_waits)
        self.purgatory.mark_stale(self._stable_waits)

    def retire(self, *, offline: bool = False) -> None:
        """Stop serving the partition: it was deleted or moved, or its disk failed.

        Waiting requests get an error.
        """
        self.offline = offline
        if self.leading is not None:
            self.following = FollowerState(
                leader=-1,
                leader_epoch=self.leader_epoch,
                partition_epoch=self.role.partition_epoch,
                high_watermark=self.high_watermark,
            )
            self.leading = None
        elif self.following is not None:
            self.following.leader = -1
        if offline:
            self.fail_waits(KafkaStorageError("disk failed"))
        else:
            self.fail_waits(NotLeaderOrFollower(f"this broker no longer hosts {self.name}"))
        self.wake_everybody()

    def watch(self, on_change: Callable[[], None]) -> None:
        """Report commits, truncations and new roles to this callback instead of the former one."""
        self.on_change = on_change

    def switch_to(self, copy: Log) -> None:
        """Continue with a complete copy of the log, which is in another log directory."""
        assert copy.topic_partition == self.name
        copy.take_over(self.log)
        self.log = copy

    # --- Durability ---

    @property
    def may_rely_on_leader(self) -> bool:
        """True if the topic's configs allow that only the leader flushes before a commit."""
        config = self.log.config
        # An unclean election would not wait for the leader's log.
        return config.flush_messages == 1 and not config.unclean_leader_election_enable

    def rely_on_leader(self) -> None:
        """Fetch without waiting for this replica's flush, until the role or the configs change.

        The log directory must have stored first that this log is no longer durable by itself.
        """
        assert self.may_rely_on_leader
        self.relies_on_leader = True

    def stop_relying_on_leader(self) -> None:
        self.relies_on_leader = False

    def await_flush_of(self, retained_replicas: frozenset[NodeId]) -> None:
        """Note the replicas that must flush before a reassignment may remove the others."""
        self.retained_replicas = retained_replicas

    def note_flush_confirmed(self) -> None:
        """Note that the controller knows that the retained replicas have flushed."""
        assert self.leading is not None
        self.retained_replicas = frozenset()

    # --- As a follower ---

    def agree_with_leader(self, leader_epoch: LeaderEpoch) -> None:
        """Note that the leader has all records of this log, because it has continued them."""
        assert self.following is not None
        assert self.following.leader_epoch == leader_epoch
        self.agreed_epoch = leader_epoch

    def start_empty_at(self, offset: Offset) -> None:
        """Delete the whole log, and start it again at this offset. Raises KafkaStorageError."""
        assert self.following is not None
        self.log.truncate_fully_and_start_at(offset)
        self.early_acks = None

    def begin_set_aside(self, reason: str) -> None:
        """Note that the log has records that must be copied before it may lose them."""
        self.divergence = (self.leader_epoch, reason)

    def end_set_aside(self) -> None:
        """Note that the copy of these records is on disk."""
        self.divergence = None

    # --- As the leader ---

    def note_refused_write(self) -> None:
        """Note that a producer was refused, so that its first batch may be missing later."""
        self.has_refused_writes = True

    def append_as_leader(
        self,
        records: Buffer,
        *,
        acks: int,
        now_ms: int,
        now_wall_ms: int,
        internal: bool,
        brokers: Brokers,
        verification: Verification | None,
    ) -> Appended:
        """Append records, after any gathered batches, and wake the waiting fetches.

        Raises the errors of `Log.append_as_leader`, NotEnoughReplicas if acks is -1 and the ISR is
        too small, and PolicyViolation in a mirror topic.
        """
        if self.gathered is not None:
            self.gathered.append()
        leading = self.require_writable()
        if self.intake.is_mirror:
            raise PolicyViolation(
                f"{self.name.topic} is a mirror of a topic in another cluster, and accepts no "
                "records until `raftlog mirror promote`"
            )
        if acks == -1 and not leading.has_enough_replicas(self.min_insync_replicas):
            raise self._too_few_replicas(leading)
        origin = AppendOrigin.COORDINATOR if internal else AppendOrigin.CLIENT
        is_new_leader = now_ms - leading.elected_ms < NEW_LEADER_MS
        # A producer's first batch may have been refused just before writes were accepted again.
        may_lack_batches = is_new_leader or self.has_refused_writes
        appended = self.log.append_as_leader(
            records,
            leader_epoch=leading.leader_epoch,
            now_ms=now_wall_ms,
            origin=origin,
            verification=verification,
            unknown_producers=leading.unknown_producers if may_lack_batches else None,
            is_fetched_next=bool(self._follower_waits),
        )
        if not appended.duplicate:
            self._after_append(leading, appended, now_ms, brokers)
            if acks == 1:
                self.note_early_ack(appended.first_offset, appended.last_offset + 1)
        return appended

    def note_early_ack(self, first_offset: Offset, end_offset: Offset) -> None:
        """Note records with acks=1, which are acknowledged before they are committed."""
        if self.early_acks is None:
            self.early_acks = EarlyAcks()
        self.early_acks.add(first_offset, end_offset, (self.leading or self.role).high_watermark)

    def append_mirrored(self, records: Buffer, *, now_ms: int, brokers: Brokers) -> Appended:
        """Append a mirror's batches at their own offsets, and wake the waiting fetches.

        Raises as `require_leader` and `place_mirrored`, NotEnoughReplicas, KafkaStorageError, and
        PolicyViolation unless this is a mirror topic.
        """
        leading = self.require_writable()
        if not self.intake.is_mirror:
            raise PolicyViolation(f"{self.name.topic} is not a mirror topic, or was promoted")
        if not leading.has_enough_replicas(self.min_insync_replicas):
            raise self._too_few_replicas(leading)

        log = self.log
        first_offset = log.log_end_offset
        epoch = leading.leader_epoch
        batches = place_mirrored(records, log_end_offset=first_offset, leader_epoch=epoch)
        log.append_as_follower(batches.content, leader_epoch=epoch)
        appended = Appended(
            first_offset, log.log_end_offset - 1, NO_TIMESTAMP, len(records), log.log_start_offset
        )
        self._after_append(leading, appended, now_ms, brokers)
        # `_after_append` has counted all offsets, also those without a record.
        self.records_in -= appended.end_offset - first_offset - batches.record_count
        return appended

    def _too_few_replicas(self, leading: LeaderState) -> NotEnoughReplicas:
        return NotEnoughReplicas(
            f"the ISR {sorted(leading.isr)} of {self.name} has fewer than "
            f"{self.min_insync_replicas} members"
        )

    def append_gathered(
        self, batches: Sequence[CheckedBatch], now_ms: int, now_wall_ms: int, brokers: Brokers
    ) -> Appended:
        """Append the batches of several clients, and wake the waiting fetches.

        Raises as `require_leader` and `Log.append_gathered`.
        """
        leading = self.require_writable()
        is_fetched_next = bool(self._follower_waits)
        appended = self.log.append_gathered(
            batches, leading.leader_epoch, now_wall_ms, is_fetched_next
        )
        self._after_append(leading, appended, now_ms, brokers)
        return appended

    def _after_append(
        self, leading: LeaderState, appended: Appended, now_ms: int, brokers: Brokers
    ) -> None:
        """Count an append, wake the followers' fetches, and try to advance the high watermark."""
        first_offset = appended.first_offset
        end_offset = appended.last_offset + 1
        size_bytes = appended.size_bytes
        self.records_in += end_offset - first_offset
        self.bytes_in += size_bytes
        self.committed_bytes.appended(end_offset, size_bytes)
        if self.arrivals is None or now_ms >= self._arrival_due_ms:
            self.arrivals = self.arrivals or Arrivals()
            self._arrival_due_ms = self.arrivals.note(first_offset, now_ms=now_ms)
        if now_ms >= leading.timing_due_ms:
            leading.time_write(
                end_offset=end_offset,
                is_settled=self.log.is_settled,
                load_bytes=self.bytes_in + RECORD_LOAD_BYTES * self.records_in,
                now_ms=now_ms,
                brokers=brokers,
            )
        if self._follower_waits:
            for waiter, place in self._follower_waits:
                waiter.log_grows(place, leading, first_offset)
            self.purgatory.data_arrived(self._follower_waits, size_bytes)
        # With followers in the ISR, their fetches move the high watermark, not the append.
        if len(leading.maximal_isr) == 1:
            self.advance_high_watermark(now_ms=now_ms, brokers=brokers)
        elif not self.log.is_settled:
            self._on_unsettled(self)

    def after_acks(
        self,
        appended: Appended,
        acks: int,
        timeout_ms: int,
        on_end: OnEnd,
        on_due: OnDue | None = None,
    ) -> None:
        """Call `on_end` when `appended` is on disk (acks=1), or committed (acks=-1).

        See `MarkWaits.add`.
        """
        end_offset = appended.last_offset + 1
        if acks == 1:
            self.disk_waits.add(end_offset, timeout_ms, on_end, None, on_due)
        else:
            self.ack_waits.add(end_offset, timeout_ms, on_end, self.has_enough_replicas, on_due)

    def wait_for_acks(
        self, appended: Appended, *, acks: int = -1, timeout_ms: int, on_due: OnDue | None = None
    ) -> asyncio.Future[Appended]:
        """Like `after_acks`, but return a future that gets `appended` or the error."""
        future, on_end = future_of(appended)
        self.after_acks(appended, acks, timeout_ms, on_end, on_due)
        return future

    def synced(self, *, now_ms: int, brokers: Brokers) -> None:
        """Answer the requests that waited for an fsync that has just finished."""
        self.disk_waits.release(self.log.settled_offset)
        if self.leading is not None:
            self.leading.note_settled(self.log.settled_offset, now_ms=now_ms)
        self.advance_high_watermark(now_ms=now_ms, brokers=brokers)

    def has_enough_replicas(self) -> bool:
        return self.leading is None or self.leading.has_enough_replicas(self.min_insync_replicas)

    def advance_high_watermark(self, *, now_ms: int, brokers: Brokers) -> bool:
        """Advance the high watermark if possible, and answer the requests that wait for it.

        Return True if it moved.
        """
        leading = self.leading
        log: LogState = self.log
        if leading is None:
            return False
        settled_offset = log.log_end_offset
        if not log.is_settled:
            self._on_unsettled(self)
            settled_offset = log.settled_offset
        before = leading.high_watermark
        if not leading.advance(
            leader_end_offset=log.log_end_offset,
            settled_offset=settled_offset,
            min_insync_replicas=self.min_insync_replicas,
            now_ms=now_ms,
            brokers=brokers,
        ):
            return False
        self.ack_waits.release(leading.high_watermark)
        size_bytes = self.committed_bytes.committed(leading.high_watermark)
        if (
            self._consumer_waits
            or self._stable_waits
            or log.producers.changes
            or self.on_change is not None
        ):
            self.committed(before, leading.high_watermark, size_bytes)
        if leading.high_watermark == log.log_end_offset and not self._consumer_waits:
            self.log.forget_kept()  # All followers in the ISR have it, and no consumer waits.
        if self._follower_waits:
            self._send_high_watermark(leading)
        return True

    def _send_high_watermark(self, leading: LeaderState) -> None:
        self.purgatory.high_watermark_moved(
            self._follower_waits, has_spare_replica=len(leading.isr) > self.min_insync_replicas
        )

    def committed(self, before: Offset, high_watermark: Offset, size_bytes: int) -> None:
        """Answer the consumers that wait for records.

        `size_bytes` is what the high watermark has passed since `before`.
        """
        size_bytes = max(size_bytes, 1)  # Records from before the election are not counted.
        if self._consumer_waits:
            self.purgatory.data_arrived(self._consumer_waits, size_bytes)
        producers = self.log.producers
        # For `read_committed`, only a move of the last stable offset ends the wait.
        if self._stable_waits:
            stable_before = producers.transactions.stable_offset(before)
            if producers.transactions.stable_offset(high_watermark) == stable_before:
                self.purgatory.mark_stale(self._stable_waits)
            elif stable_before == before:
                self.purgatory.data_arrived(self._stable_waits, size_bytes)
            else:  # A transaction has ended. Its records were not counted.
                self.purgatory.wake_all(self._stable_waits)
        if producers.changes:
            producers.committed(high_watermark)
        if self.on_change is not None:
            self.on_change()

    def rewound(self) -> None:
        """Note that committed records were truncated or replaced, as after an unclean election."""
        self.rewind_count += 1
        if self.on_change is not None:
            self.on_change()

    def delete_records(
        self, offset: Offset, *, timeout_ms: int, brokers: Brokers, reason: str
    ) -> Offset | asyncio.Future[Offset]:
        """Delete all records below `offset` (-1: the high watermark).

        The followers do the same after their next fetch.

        Return the low watermark if it has reached the offset, otherwise a future of it; see
        `MarkWaits.add`. Raises PolicyViolation, OffsetOutOfRange. Source: KIP-107.
        """
        leading = self.require_writable()
        if not self.log.config.deletes:
            raise PolicyViolation(
                f"records of {self.name} can't be deleted: "
                f"its cleanup.policy is {self.log.config.cleanup_policy}"
            )
        offset = leading.high_watermark if offset == HIGH_WATERMARK else offset
        if not 0 <= offset <= leading.high_watermark:
            raise OffsetOutOfRange(
                f"offset {offset} of {self.name} is not between 0 and the high watermark "
                f"{leading.high_watermark}"
            )
        self.advance_start(offset, reason)
        low_watermark = leading.low_watermark(
            log_start_offset=self.log.log_start_offset, brokers=brokers
        )
        if low_watermark >= offset:
            return low_watermark
        future, on_end = future_of(offset)
        self.delete_waits.add(offset, timeout_ms, on_end)
        return future

    def advance_start(self, offset: Offset, reason: str) -> None:
        """Move the log start up to `offset`, and let the fetches report the new start."""
        if self.log.delete_before(offset, reason):
            self._mark_consumers_stale()
            self.purgatory.wake_all(self._follower_waits)

    def low_watermark_moved(self, brokers: Brokers) -> None:
        """Answer the DeleteRecords requests whose offset the low watermark has reached.

        Call this when a follower's log start has moved, or a broker was fenced.
        """
        if self.leading is not None and len(self.delete_waits):
            self.delete_waits.release(
                self.leading.low_watermark(
                    log_start_offset=self.log.log_start_offset, brokers=brokers
                )
            )

    # --- Reading ---

    def check_fetch(self, target: FetchTarget) -> EpochEnd | None:
        """Return where the fetcher's log diverges from this one, or None.

        Raises OffsetOutOfRange. Source: KIP-595.
        """
        log = self.log
        offset = target.fetch_offset
        last_epoch = target.last_fetched_epoch
        if last_epoch != NO_LEADER_EPOCH:
            epoch, end_offset = log.end_offset_for_epoch(last_epoch)
            if epoch == NO_LEADER_EPOCH:
                raise OffsetOutOfRange(f"the log of {self.name} has no leader epoch {last_epoch}")
            if offset >= log.log_start_offset and (epoch < last_epoch or end_offset < offset):
                return EpochEnd(epoch, end_offset)
        if not log.log_start_offset <= offset <= log.log_end_offset:
            raise OffsetOutOfRange(
                f"offset {offset} of {self.name} is not between {log.log_start_offset} and "
                f"{log.log_end_offset}"
            )
        return None

    def is_in_step(self, replica_id: NodeId, target: FetchTarget) -> bool:
        """True if a follower is in the ISR, and its last record has the current leader epoch.

        The fetch offset must also be in the local log. The fetch would then pass every check of the
        general path: its epoch is current, and the logs do not diverge. No throttle applies to a
        replica in the ISR, and all records that the follower gets have the same epoch.
        """
        leading = self.leading
        log: LogState = self.log
        return (
            leading is not None
            and leading.leader_epoch == target.leader_epoch == target.last_fetched_epoch
            and replica_id in leading.isr
            and leading.epoch_start_offset < target.fetch_offset
            and log.local_start_offset <= target.fetch_offset <= log.log_end_offset
        )

    def readable_end(self, limits: FetchLimits) -> Offset:
        """Return how far a fetch may read: for a follower to the log end."""
        if limits.replica_id >= 0:
            return self.log.log_end_offset
        if limits.isolation is READ_COMMITTED:
            return self.last_stable_offset
        return (self.leading or self.role).high_watermark

    def read(
        self,
        target: FetchTarget,
        limits: FetchLimits,
        *,
        size_bytes_max: int,
        minimum_one_batch: bool,
    ) -> Buffer | None:
        """Read as many batches as `limits` allow. Return None if they are not in memory."""
        end_offset = self.readable_end(limits)
        if target.fetch_offset >= end_offset or (size_bytes_max <= 0 and not minimum_one_batch):
            return b""
        return self.log.read(
            target.fetch_offset,
            size_bytes_max=size_bytes_max,
            end_offset=end_offset,
            minimum_one_batch=minimum_one_batch,
        )

    def fetched(self, records: Records, diverging: EpochEnd | None = None) -> Fetched:
        """Return the result of a fetch with these records and the partition's current offsets."""
        log: LogState = self.log
        role = self.leading or self.following
        assert role is not None
        mark = role.high_watermark
        log_start_offset = log.log_start_offset
        transactions = log.producers.transactions
        stable_offset = (
            self.last_stable_offset if transactions.starts or transactions.steps else mark
        )
        if len(records) or diverging is not None:
            # `tuple.__new__` is 0.3 µs faster than the constructor of a NamedTuple.
            fields = (OK, mark, stable_offset, log_start_offset, records, diverging)
            return tuple.__new__(Fetched, fields + _FETCHED_DEFAULTS)
        # Reused, since most partitions of a follower's fetch have nothing new.
        nothing = self._empty_result
        if (
            nothing.high_watermark != mark
            or nothing.log_start_offset != log_start_offset
            or nothing.last_stable_offset != stable_offset
        ):
            offsets = (OK, mark, stable_offset, log_start_offset, b"", None)
            nothing = self._empty_result = tuple.__new__(Fetched, offsets + _FETCHED_DEFAULTS)
        return nothing

    async def list_offset(
        self,
        timestamp_ms: int,
        *,
        isolation: Isolation,
        is_follower: bool,
        search: Search | None = None,
    ) -> TimestampedOffset:
        """See ReplicaManager.list_offset.

        `search` finds a time in a tiered log. Raises OffsetNotAvailable, NotLeaderOrFollower.
        """
        log = self.log
        leading = self.require_leader()
        if timestamp_ms in (EARLIEST_TIMESTAMP_MS, EARLIEST_LOCAL_TIMESTAMP_MS):
            offset = (
                log.log_start_offset
                if timestamp_ms == EARLIEST_TIMESTAMP_MS
                else log.local_start_offset
            )
            return TimestampedOffset(offset, NO_TIMESTAMP, log.epochs.epoch_at(offset))
        if timestamp_ms == LATEST_TIMESTAMP_MS:
            end_offset = (
                log.log_end_offset if is_follower else self._require_end_offset(leading, isolation)
            )
            return TimestampedOffset(end_offset, NO_TIMESTAMP, leading.leader_epoch)
        if search is not None:
            found = await search(self, None if timestamp_ms == MAX_TIMESTAMP_MS else timestamp_ms)
        elif timestamp_ms == MAX_TIMESTAMP_MS:
            found = await timestamps.offset_of_max_timestamp(log)
        else:
            found = await timestamps.offset_for_timestamp(log, timestamp_ms)
        if self.require_leader() is not leading:
            raise NotLeaderOrFollower(f"the leader of {self.name} changed meanwhile")
        # Consumers must not see offsets beyond their readable end. A new leader may not know that
        # end yet, and then raises instead of answering "not found".
        if not is_follower and (found is None or found.offset >= self._end_offset(isolation)):
            self._require_end_offset(leading, isolation)
            found = None
        if found is None:
            return TimestampedOffset(UNKNOWN_OFFSET, NO_TIMESTAMP, NO_LEADER_EPOCH)
        return TimestampedOffset(found.offset, found.timestamp_ms, found.leader_epoch)

    def _end_offset(self, isolation: Isolation) -> Offset:
        return (
            self.last_stable_offset
            if isolation is Isolation.READ_COMMITTED
            else self.high_watermark
        )

    def _require_end_offset(self, leading: LeaderState, isolation: Isolation) -> Offset:
        """Return the end offset for consumers.

        Raises OffsetNotAvailable until the high watermark of a new leader reaches the start of its
        epoch. Before that, the previous leader may have reported a higher offset (KIP-207).
        """
        if leading.high_watermark < leading.epoch_start_offset:
            raise OffsetNotAvailable(
                f"the high watermark of {self.name} lags behind the start of leader epoch "
                f"{leading.leader_epoch}"
            )
        return self._end_offset(isolation)

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> EpochEnd:
        found = EpochEnd(*self.log.end_offset_for_epoch(epoch))
        return found if found.epoch != NO_LEADER_EPOCH else UNKNOWN_EPOCH_END

    def delete_old_segments(self, now_wall_ms: int) -> bool:
        """Delete segments by the topic's retention, but nothing above the high watermark.

        Return True if the log start moved.
        """
        start_offset = self.log.log_start_offset
        self.log.delete_old_segments(
            now_wall_ms, self.high_watermark, is_leader=self.leading is not None
        )
        if self.log.log_start_offset == start_offset:
            return False
        self._mark_consumers_stale()
        self.purgatory.mark_stale(self._follower_waits)
        return True
