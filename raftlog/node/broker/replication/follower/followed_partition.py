"""The state of a follower: each partition that it fetches, and its fetch session (KIP-227)."""

from __future__ import annotations

import logging

from raftlog.base.environment import Buffer
from raftlog.base.errors import KafkaStorageError, NotLeaderOrFollower, UnknownLeaderEpoch
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, LeaderEpoch, Offset, TopicId
from raftlog.base.protocol.batches import parse_header, verify
from raftlog.base.protocol.replica_fetch import encode_partition
from raftlog.node.broker.replication.partitions.archive_interface import ArchivedLogEnd
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.replication.fetch_sessions import INITIAL_EPOCH, NO_SESSION
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.log.appending import UnverifiedBatch
from raftlog.node.storage.log.log_state import LogState

logger = logging.getLogger(__name__)


class StartsInBatch(Exception):
    """The log must start again at `offset`, but its records may have to be set aside first."""

    def __init__(self, offset: Offset) -> None:
        self.offset = offset


class FollowedPartition:
    """A partition that is fetched in one leader epoch.

    It encodes its part of the request, and changes the log as the leader says.
    """

    __slots__ = (
        "_encoded_offsets",
        "encoded",
        "failures",
        "is_flushing",
        "is_removed",
        "is_repairing",
        "leader_epoch",
        "partition",
        "paused_until",
        "verified_offset",
    )

    def __init__(self, partition: Partition, leader_epoch: LeaderEpoch) -> None:
        self.partition = partition
        self.leader_epoch = leader_epoch
        self.is_removed = False  # True after the fetcher has removed or replaced this object.
        self.failures = 0
        self.paused_until = 0.0  # In the loop's time, seconds.
        # True while a background task aligns the log with the leader's. No fetch names it then.
        self.is_repairing = False
        # True while a flush to a faulty disk is pending. No fetch names the partition then.
        self.is_flushing = False
        self.verified_offset: Offset = 0  # The leader has checked its batches below it.
        self.encoded = b""
        # The log end offset and the earliest offset from which `encoded` was made.
        self._encoded_offsets: tuple[Offset, Offset] | None = None

    @property
    def key(self) -> tuple[TopicId, int]:
        return self.partition.topic_id, self.partition.name.partition

    # --- The log ---

    def require_epoch(self) -> None:
        """Check that the replica still follows in this leader epoch.

        Raises NotLeaderOrFollower or UnknownLeaderEpoch if it does not, and KafkaStorageError if
        its disk has failed.
        """
        partition = self.partition
        following = self.partition.following
        if partition.offline:
            raise KafkaStorageError(f"the log directory of {partition.name} failed")
        if following is None:
            raise NotLeaderOrFollower(f"this broker leads {partition.name}")
        if following.leader_epoch != self.leader_epoch:
            raise UnknownLeaderEpoch(
                f"{partition.name} is in leader epoch {following.leader_epoch}, "
                f"not {self.leader_epoch}"
            )

    def append(
        self, records: Buffer, *, leader_high_watermark: Offset, leader_start_offset: Offset
    ) -> None:
        """Append the leader's records, and take over its high watermark and log start.

        Raises CorruptMessage, KafkaStorageError, StartsInBatch, UnverifiedBatch.
        """
        partition = self.partition
        following = self.partition.following
        assert following is not None
        log: LogState = partition.log
        if len(records):
            start_offset = log.local_start_offset
            if start_offset == log.log_end_offset or log.log_end_offset <= leader_start_offset:
                self._start_in_batch(records)
            try:
                partition.log.append_as_follower(
                    records, verified_offset=self.verified_offset, leader_epoch=self.leader_epoch
                )
            finally:
                # `_start_in_batch` may have moved the log start back. Restore it, so that deleted
                # records stay deleted.
                if log.local_start_offset < start_offset:
                    log.advance_log_start(start_offset)
                    following.high_watermark = max(
                        following.high_watermark, min(start_offset, log.log_end_offset)
                    )
            partition.committed_bytes.appended(log.log_end_offset, len(records))
        before = following.high_watermark
        if following.learn_high_watermark(leader_high_watermark, log_end_offset=log.log_end_offset):
            partition.committed(
                before,
                following.high_watermark,
                partition.committed_bytes.committed(following.high_watermark),
            )
        if log.log_start_offset < leader_start_offset <= following.high_watermark:
            log.delete_before(
                leader_start_offset, f"the leader, node {following.leader}, has deleted them"
            )

    def _start_in_batch(self, records: Buffer) -> None:
        """Start the log again at the leader's first batch, if the log ends inside that batch.

        This happens after DeleteRecords, which can move the log start into a batch. This log is
        then empty, or its end diverged from the leader's at an offset that the leader has deleted.
        Kafka's followers do this only with an empty log.
        """
        first = parse_header(records)
        if first.base_offset < self.partition.log.log_end_offset < first.end_offset:
            # Check the batch before the log is deleted because of it.
            verify(records)
            # A damaged base offset would look the same, and no CRC covers it. The leader must check
            # the batch first.
            if first.end_offset > self.verified_offset:
                raise UnverifiedBatch(
                    f"the batch at offset {first.base_offset} of {self.partition.name} begins "
                    "before the log's end"
                )
            if self.partition.log.local_start_offset < self.partition.log.log_end_offset:
                raise StartsInBatch(first.base_offset)
            self.start_at(first.base_offset)

    def is_current(self) -> bool:
        """True if the replica still follows the leader of this epoch."""
        following = self.partition.following
        return (
            following is not None
            and following.leader_epoch == self.leader_epoch
            and following.leader != NO_NODE
        )

    def truncate_to(self, offset: Offset) -> None:
        log = self.partition.log
        following = self.partition.following
        assert following is not None
        log.require_free(offset)
        log.check_cut(offset)
        log.truncate_to(offset)
        self._warn_of_early_acks(log.log_end_offset)
        if log.log_end_offset < following.high_watermark:
            self.partition.rewound()
        following.truncated(log.log_end_offset)

    def _warn_of_early_acks(self, end_offset: Offset) -> None:
        early_acks = self.partition.early_acks
        count = 0 if early_acks is None else early_acks.truncate_to(end_offset)
        if count:
            logger.warning(
                "%s: the truncation to offset %d drops %d records that were accepted with "
                "acks=1, because the new leader lacks them. Use acks=all to prevent such losses",
                self.partition.name,
                end_offset,
                count,
            )

    def start_at(self, offset: Offset) -> None:
        """Delete the whole log, and start it again at `offset`: the leader has nothing below it."""
        following = self.partition.following
        assert following is not None
        log = self.partition.log
        log.require_free()
        offsets = range(log.log_start_offset, log.log_end_offset)
        self.partition.start_empty_at(offset)
        log.log_deletion(
            offsets,
            f"this replica starts again at offset {offset}, "
            f"where the log of the leader, node {following.leader}, begins",
        )
        self.partition.rewound()
        following.high_watermark = offset

    async def continue_at(self, end: ArchivedLogEnd) -> None:
        """Let an empty log continue at the end of an archived segment.

        Raises KafkaStorageError, ValueError.
        """
        following = self.partition.following
        log = self.partition.log
        assert following is not None
        if await log.continue_at(
            end.offset,
            end.epochs,
            end.producers,
            is_wanted=lambda: self.is_current() and self.partition.log is log,
        ):
            self.partition.rewound()
            following.high_watermark = end.offset

    # --- The request ---

    def encode(self, size_bytes_max: int) -> bytes:
        """Return the partition's part of the request.

        It is the same object until the log changes.
        """
        log: LogState = self.partition.log
        end_offset = log.log_end_offset
        start_offset = log.log_start_offset
        offsets = (end_offset, start_offset)
        if offsets != self._encoded_offsets:
            self._encoded_offsets = offsets
            # Send the epoch of the last record. The newest known epoch may have no records.
            is_empty = end_offset <= start_offset
            last_epoch = NO_LEADER_EPOCH if is_empty else log.epochs.epoch_at(end_offset - 1)
            self.encoded = encode_partition(
                self.partition.name.partition,
                leader_epoch=self.leader_epoch,
                fetch_offset=end_offset,
                last_fetched_epoch=last_epoch,
                log_start_offset=start_offset,
                size_bytes_max=size_bytes_max,
            )
        return self.encoded

    def is_due(self, now: float) -> bool:
        return self.paused_until <= now and not self.is_repairing and not self.is_flushing

    def is_outdated(self) -> bool:
        """True if the log has changed since `encode`."""
        log: LogState = self.partition.log
        return self._encoded_offsets != (log.log_end_offset, log.log_start_offset)

    def forget(self) -> None:
        """Ignore responses to earlier requests: the log has changed."""
        self._encoded_offsets = None
        self.encoded = b""


class Session:
    """A fetch session with a leader: what was reported for each partition, and in which request."""

    __slots__ = ("epoch", "forgotten", "id", "peer", "reported")

    def __init__(self, peer: PeerConnection, *, closing: Session | None) -> None:
        """`closing` is the previous session, which the leader can forget."""
        self.peer = peer
        # Until the leader assigns an id, use that of the previous session. A full fetch with that
        # id closes the previous session.
        self.id: int = closing.id if closing is not None and closing.peer is peer else NO_SESSION
        self.epoch = INITIAL_EPOCH  # The session epoch of the next request.
        # For each partition: its encoded part of a request, and that request's session epoch.
        self.reported: dict[FollowedPartition, tuple[bytes, int]] = {}
        # The partitions that the next request removes from the session.
        self.forgotten: dict[tuple[TopicId, int], None] = {}

    def set_reported(self, followed: FollowedPartition, encoded: bytes) -> None:
        self.reported[followed] = (encoded, self.epoch)

    def forget_partition(self, followed: FollowedPartition) -> None:
        if self.reported.pop(followed, None) is not None:
            self.forgotten[followed.key] = None

    def is_answer_to(self, followed: FollowedPartition, epoch: int) -> bool:
        """True if the log has not changed since the request with this session epoch was sent."""
        reported = self.reported.get(followed)
        if reported is None:
            return False
        encoded, reported_epoch = reported
        return encoded is followed.encoded and reported_epoch <= epoch
