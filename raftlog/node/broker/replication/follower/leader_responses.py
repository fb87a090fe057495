"""Handles a leader's response for one partition: appends, truncates or resets the log.

A follower truncates only on the leader's answer, never by its own high watermark. Records that may
have been committed are never simply dropped. The steps of a truncation are:

1. Stop fetching the partition, and ignore the responses that are still in flight.
2. Lower the recovery point on disk if needed, so that a start after a crash does not mistake the
   truncation for lost records.
3. Set the records aside, if `SetAside` has a reason to keep them.
4. Check that the leader epoch is still the same, and truncate.
5. Flush the log, and only then fetch again.

If steps 2 and 3 have nothing to do, the log can be truncated at once. Work that must wait runs in a
background task, which this module calls a repair.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Final, Protocol

from raftlog.base.config.node import Settings
from raftlog.base.environment import in_memory
from raftlog.base.errors import (
    ApiError,
    CorruptMessage,
    ErrorCode,
    FilesHeld,
    InvalidRecord,
    KafkaStorageError,
    RaftlogError,
    RecordsDamaged,
    StorageError,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.fetch import FetchedPartition
from raftlog.node.broker.replication.follower.followed_partition import (
    FollowedPartition,
    StartsInBatch,
)
from raftlog.node.broker.replication.partitions.archive_interface import (
    ArchiveInterface,
    require_archive,
)
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import (
    EARLIEST_LOCAL_TIMESTAMP_MS,
    EARLIEST_TIMESTAMP_MS,
    LATEST_TIMESTAMP_MS,
)
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.broker.replication.set_aside.set_aside import SetAside
from raftlog.node.core.replication.follower import (
    OutOfRange,
    repair_out_of_range,
    truncation_offset,
)
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.disk.room import is_disk_full
from raftlog.node.storage.log.appending import UnverifiedBatch
from raftlog.node.storage.segments.log_segments import OFFSET_MAX

# Longer than a fetch may wait at the leader. Kafka's replica.socket.timeout.ms.
REQUEST_TIMEOUT_MS: Final = 30_000

# Normal for a moment after each new topic or leader: the brokers do not learn of it at the same
# time.
_METADATA_LAG_ERRORS: Final = frozenset(
    {
        ErrorCode.unknown_leader_epoch,
        ErrorCode.not_leader_or_follower,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.unknown_topic_id,
        ErrorCode.unknown_topic_or_partition,
    }
)

logger = logging.getLogger(__name__)


class Fetcher(Protocol):
    """The fetcher that sent the request."""

    @property
    def archive(self) -> ArchiveInterface | None: ...
    def changed(self, followed: FollowedPartition) -> None: ...
    def mark_unreported(self, followed: FollowedPartition) -> None: ...
    def back_off(self, followed: FollowedPartition) -> None: ...
    def fetch_now(self) -> None: ...
    def spawn(self, coroutine: Coroutine[None, None, None]) -> None: ...


class LeaderResponses:
    """Handles the responses of one leader, partition by partition."""

    def __init__(
        self,
        settings: Settings,
        fetcher: Fetcher,
        aside: SetAside,
        replica_reads: ReplicaReads,
        *,
        own_id: NodeId,
        leader: NodeId,
        on_storage_error: Callable[[Partition, Exception], object],
    ) -> None:
        self._aside = aside
        self._replica_reads = replica_reads
        self._settings = settings
        self._fetcher = fetcher
        self._own_id = own_id
        self._leader = leader
        self._on_storage_error = on_storage_error

    def take(
        self, peer: PeerConnection, followed: FollowedPartition, fetched: FetchedPartition
    ) -> None:
        """Apply one partition of a response. Errors of the leader or the disk are handled here."""
        partition = followed.partition
        try:
            if (
                fetched.error_code == ErrorCode.offset_moved_to_tiered_storage
                and partition.log.config.remote_storage_enable
            ):
                self._begin_repair(
                    followed, partial(self._skip_tiered, peer, followed, fetched.log_start_offset)
                )
                return
            if fetched.error_code:
                self._handle_error(peer, followed, ErrorCode(fetched.error_code))
                return
            followed.require_epoch()
            if fetched.diverging is not None:
                self._truncate(
                    followed, *fetched.diverging, leader_start_offset=fetched.log_start_offset
                )
            elif partition.agreed_epoch != followed.leader_epoch and self._is_unconfirmed(
                partition, fetched.log_start_offset
            ):
                self._begin_repair(
                    followed, partial(self._start_at, followed, fetched.log_start_offset)
                )
            else:
                followed.append(
                    in_memory(fetched.records),
                    leader_high_watermark=fetched.high_watermark,
                    leader_start_offset=fetched.log_start_offset,
                )
                followed.failures = 0
                if partition.agreed_epoch != followed.leader_epoch:
                    partition.agree_with_leader(followed.leader_epoch)
                if followed.is_outdated():
                    self._fetcher.changed(followed)
        except StartsInBatch as start:
            self._begin_repair(followed, partial(self._start_at, followed, start.offset))
        except (KafkaStorageError, StorageError) as error:
            self._storage_failed(followed, error)
        except RecordsDamaged:
            # This replica's own records are damaged. Try again after their repair.
            self._fetcher.back_off(followed)
        except UnverifiedBatch:
            self._begin_repair(followed, partial(self._verify, followed))
        except (CorruptMessage, InvalidRecord, UnsupportedForMessageFormat) as error:
            logger.error(
                "%s: node %d sent damaged records for offset %d: %s",
                partition.name,
                self._leader,
                partition.log.log_end_offset,
                error,
            )
            self._begin_repair(followed, partial(self._verify, followed, is_damaged=True))
        except (ApiError, FilesHeld) as error:
            # After a change of the leader epoch, an error is expected, and is not logged.
            if followed.is_current():
                logger.info("%s: %s", partition.name, error)
            self._fetcher.back_off(followed)

    def _storage_failed(self, followed: FollowedPartition, error: Exception) -> None:
        self._on_storage_error(followed.partition, error)
        if is_disk_full(error):
            self._fetcher.changed(followed)  # The log may have taken some of the batches.
            self._fetcher.back_off(followed)

    async def _verify(self, followed: FollowedPartition, *, is_damaged: bool = False) -> None:
        """Let the leader check its next batches.

        If they are damaged, it repairs them, or hands the partition over.
        """
        offset = followed.partition.log.log_end_offset
        # Back off, because the same request would get the same batches.
        if is_damaged or offset < followed.verified_offset:
            self._fetcher.back_off(followed)
        if not self._replica_reads.can_ask(self._leader):
            # Apache Kafka and earlier releases can't check, so accept gaps in their offsets.
            followed.verified_offset = OFFSET_MAX
            return
        found = await self._replica_reads.read(
            self._leader, followed.partition, range(offset, OFFSET_MAX), is_check_only=True
        )
        _raise_for_error(found.error_code)
        followed.verified_offset = found.next_offset

    def _is_unconfirmed(self, partition: Partition, leader_start_offset: Offset) -> bool:
        """True if the leader may never have had this log's records, and can't compare them.

        It can't compare them if its own log starts at or after the end of this one.
        """
        return (
            partition.log.log_end_offset <= leader_start_offset
            and self._aside.reason_to_keep_all(partition) is not None
        )

    def _truncate(
        self,
        followed: FollowedPartition,
        diverging_epoch: LeaderEpoch,
        diverging_end_offset: Offset,
        *,
        leader_start_offset: Offset,
    ) -> None:
        partition = followed.partition
        log = partition.log
        offset = truncation_offset(
            diverging_epoch=diverging_epoch,
            diverging_end_offset=diverging_end_offset,
            end_offset_for_epoch=log.end_offset_for_epoch,
            log_end_offset=log.log_end_offset,
        )
        if (reason := self._aside.reason_to_keep(partition, offset)) is not None:
            # The logs may diverge even earlier, in a range that the leader has deleted. In that
            # case the whole log is set aside.
            if log.local_start_offset < offset <= leader_start_offset:
                self._begin_repair(
                    followed, partial(self._start_at, followed, leader_start_offset, reason)
                )
            else:
                self._begin_repair(followed, partial(self._cut, followed, offset))
            return
        # Responses that were sent with zero-copy may still refer to the bytes to be truncated.
        if _may_be_zero_copy(partition, offset):
            self._begin_repair(followed, partial(self._cut, followed, offset))
            return
        logger.info(
            "%s: truncating the log from offset %d to %d, "
            "where it diverges from the leader's (node %d, leader epoch %d); "
            "no committed record is lost, but up to %d with acks=1 or acks=0",
            partition.name,
            log.log_end_offset,
            offset,
            self._leader,
            diverging_epoch,
            log.log_end_offset - offset,
        )
        if log.needs_preparation(offset) or log.needs_announcement(log.end_after_cut(offset)):
            self._begin_repair(followed, partial(self._cut, followed, offset))
            return
        asked = followed.encoded
        followed.truncate_to(offset)
        self._fetcher.changed(followed)
        if followed.encode(self._settings.replica_fetch_max_bytes) == asked:
            # Nothing was truncated. Sending the same request again at once would loop.
            self._fetcher.back_off(followed)
        else:
            followed.is_repairing = True
            self._fetcher.spawn(self._flush_truncation(followed))

    async def _flush_truncation(self, followed: FollowedPartition) -> None:
        """Flush a truncation, and then fetch again.

        Without the flush, a power loss could bring the truncated records back below newer ones.
        """
        try:
            await followed.partition.log.flush()
        except KafkaStorageError as error:
            self._on_storage_error(followed.partition, error)
        finally:
            followed.is_repairing = False
            self._fetcher.fetch_now()

    def _handle_error(
        self, peer: PeerConnection, followed: FollowedPartition, code: ErrorCode
    ) -> None:
        if code == ErrorCode.offset_out_of_range:
            self._begin_repair(followed, partial(self._find_range, peer, followed))
            return
        if code not in _METADATA_LAG_ERRORS:
            logger.info(
                "%s: node %d refused the fetch: %s",
                followed.partition.name,
                self._leader,
                code.name,
            )
        self._fetcher.back_off(followed)

    def _begin_repair(
        self, followed: FollowedPartition, work: Callable[[], Awaitable[None]]
    ) -> None:
        """Leave the partition out of the fetches until `work` is done."""
        followed.is_repairing = True
        # Responses that are on their way must not change the log meanwhile.
        self._fetcher.changed(followed)
        self._fetcher.spawn(self._repair(followed, work))

    async def _repair(
        self, followed: FollowedPartition, work: Callable[[], Awaitable[None]]
    ) -> None:
        partition = followed.partition
        try:
            await work()
        except (KafkaStorageError, StorageError) as error:
            self._storage_failed(followed, error)
        except RaftlogError as error:
            logger.info(
                "%s: could not align the log with that of node %d: %s",
                partition.name,
                self._leader,
                error,
            )
            self._fetcher.back_off(followed)
        finally:
            followed.is_repairing = False
            self._fetcher.fetch_now()

    async def _find_range(self, peer: PeerConnection, followed: FollowedPartition) -> None:
        """After OFFSET_OUT_OF_RANGE, get the leader's offsets, and truncate or reset the log."""
        partition = followed.partition
        end_offset = await self._leader_offset(peer, followed, LATEST_TIMESTAMP_MS)
        start_offset = await self._leader_offset(peer, followed, EARLIEST_TIMESTAMP_MS)
        followed.require_epoch()
        repair = repair_out_of_range(
            log_end_offset=partition.log.log_end_offset,
            leader_start_offset=start_offset,
            leader_end_offset=end_offset,
        )
        logger.info(
            "%s: node %d does not have the next offset: %s (offset %d)",
            partition.name,
            self._leader,
            repair.action.value,
            repair.offset,
        )
        if repair.action is OutOfRange.TRUNCATE:
            await self._cut(followed, repair.offset)
        elif repair.action is OutOfRange.START_AT:
            await self._start_at(followed, repair.offset)
        else:
            self._fetcher.back_off(followed)

    async def _skip_tiered(
        self, peer: PeerConnection, followed: FollowedPartition, leader_start_offset: Offset
    ) -> None:
        """Skip the records that the leader has only in the archive.

        The log continues after them, with the leader epochs and the producer state from the
        archive.
        """
        partition = followed.partition
        offset = await self._leader_offset(peer, followed, EARLIEST_LOCAL_TIMESTAMP_MS)
        end = await require_archive(self._fetcher.archive, partition).end_after(
            partition, offset, is_in_leader=partial(self._leader_has_epoch, peer, followed)
        )
        followed.require_epoch()
        logger.info(
            "%s: continuing at offset %d, because the archive has the records before it",
            partition.name,
            end.offset,
        )
        await self._start_at(followed, leader_start_offset)
        if followed.is_current():
            await followed.continue_at(end)
            self._fetcher.changed(followed)
            await partition.log.flush()

    async def _leader_has_epoch(
        self,
        peer: PeerConnection,
        followed: FollowedPartition,
        epoch: LeaderEpoch,
        end_offset: Offset,
    ) -> bool:
        """Return True if the leader's log has this epoch up to `end_offset`."""
        name = followed.partition.name
        item = {
            "partition": name.partition,
            "current_leader_epoch": followed.leader_epoch,
            "leader_epoch": epoch,
        }
        fields = {
            "replica_id": self._own_id,
            "topics": ({"topic": name.topic, "partitions": (item,)},),
        }
        answer = await peer.request(
            ApiKey.OFFSET_FOR_LEADER_EPOCH, fields, timeout_ms=REQUEST_TIMEOUT_MS
        )
        found = answer.topics[0].partitions[0]
        _raise_for_error(found.error_code)
        return bool(found.leader_epoch == epoch and found.end_offset >= end_offset)

    async def _cut(self, followed: FollowedPartition, offset: Offset) -> None:
        """Truncate the log at `offset`, in the steps that the module's docstring lists."""
        log = followed.partition.log
        async with log.announced_cut(log.end_after_cut(offset)):
            await self._cut_announced(followed, offset)

    async def _cut_announced(self, followed: FollowedPartition, offset: Offset) -> None:
        partition = followed.partition
        await partition.log.prepare_cut(offset)
        if not followed.is_current():
            self._fetcher.back_off(followed)
            return
        # Setting records aside also protects zero-copy responses. If nothing is set aside, that
        # needs a step of its own.
        is_only_zero_copy = (
            _may_be_zero_copy(partition, offset)
            and self._aside.reason_to_keep(partition, offset) is None
        )
        if is_only_zero_copy and not await self._aside.take_back(
            partition, offset, is_wanted=followed.is_current
        ):
            self._fetcher.back_off(followed)
        elif await self._may_remove(
            followed, offset, self._aside.reason_to_keep(partition, offset), is_cut=True
        ):
            followed.truncate_to(offset)
            self._fetcher.changed(followed)
            await partition.log.flush()

    async def _start_at(
        self, followed: FollowedPartition, offset: Offset, reason_to_keep: str | None = None
    ) -> None:
        """Delete the whole log, and start it again at `offset`. Set it aside first if needed."""
        partition = followed.partition
        async with partition.log.announced_cut(offset):
            reason = reason_to_keep or self._aside.reason_to_keep_all(partition)
            if await self._may_remove(followed, partition.log.local_start_offset, reason):
                followed.start_at(offset)
                self._fetcher.changed(followed)
                await partition.log.flush()

    async def _may_remove(
        self,
        followed: FollowedPartition,
        offset: Offset,
        reason_to_keep: str | None,
        *,
        is_cut: bool = False,
    ) -> bool:
        """Set the records from `offset` on aside if there is a reason.

        Return False if they must stay in the log for now.
        """
        if reason_to_keep is None or await self._aside.copy(
            followed.partition, offset, reason_to_keep, is_wanted=followed.is_current, is_cut=is_cut
        ):
            return followed.is_current()
        self._fetcher.back_off(followed)
        return False

    async def _leader_offset(
        self, peer: PeerConnection, followed: FollowedPartition, timestamp_ms: int
    ) -> Offset:
        name = followed.partition.name
        item = {
            "partition_index": name.partition,
            "current_leader_epoch": followed.leader_epoch,
            "timestamp": timestamp_ms,
        }
        answer = await peer.request(
            ApiKey.LIST_OFFSETS,
            {
                "replica_id": self._own_id,
                "isolation_level": 0,
                "topics": ({"name": name.topic, "partitions": (item,)},),
            },
            timeout_ms=REQUEST_TIMEOUT_MS,
        )
        found = answer.topics[0].partitions[0]
        _raise_for_error(found.error_code)
        offset: Offset = found.offset
        return offset


def _raise_for_error(code: int) -> None:
    """Raise the leader's error as a plain RaftlogError.

    A KafkaStorageError of the leader would otherwise take this broker's log directory offline.
    """
    if code:
        raise RaftlogError(f"it answered with {ErrorCode(code).name}")


def _may_be_zero_copy(partition: Partition, offset: Offset) -> bool:
    """True if this process or an earlier one may have sent `offset` with zero-copy."""
    return offset < max(partition.high_watermark, partition.log.zero_copy_end_offset)
