"""Gets intact, committed batches of one partition from its other replicas and from the archive.

Another replica's batches are used only if it has the same topic id, and the same leader epoch at
the last offset that it sends or at a later one. Two logs that agree in the epoch of an offset have
had the same records up to that offset.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, ErrorCode, OffsetOutOfRange, RaftlogError
from raftlog.base.ids import NodeId, Offset
from raftlog.base.protocol.batches import verify
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaRead, ReplicaReads
from raftlog.node.core.archive.backups import Head
from raftlog.node.core.log.placeholders import is_missing, stands_for_damage
from raftlog.node.storage.damage.batch_checks import ascending_batches
from raftlog.node.storage.damage.inspection import has_known_epoch
from raftlog.node.storage.damage.intact_batches import BATCH_BYTES_MAX, Salvaged
from raftlog.node.storage.log.segment_replacement import Piece, RepairPostponed

ARCHIVE_READ_BYTES: Final = 256 * 1024

# With these errors, a replica says that it has no intact copy of the offsets (see own_copy.py).
# After any other error, it may still have one.
_LACKS_OFFSETS: Final = frozenset(
    {ErrorCode.corrupt_message, ErrorCode.kafka_storage_error, ErrorCode.offset_out_of_range}
)


class RepairSources:
    """The sources of one attempt to repair a log."""

    def __init__(self, partition: Partition, hosted: HostedPartitions, reads: ReplicaReads) -> None:
        # Why a replica, or the archive (key None), could not say whether it has the records.
        self.obstacles: dict[NodeId | None, str] = {}
        self._partition = partition
        self._hosted = hosted
        self._reads = reads
        # The head of the partition's backup in the archive, if its topic is not tiered.
        self._head: Head | None = None
        self._admitted: dict[Offset, bool] = {}  # The results of `_admits_gaps`, by end offset.
        state = hosted.image.partition(partition.name)
        # The members of the ISR are asked first.
        replicas = (
            ()
            if state is None
            else sorted(state.replicas, key=lambda node_id: node_id not in state.isr)
        )
        self.node_ids = [node_id for node_id in replicas if node_id != hosted.node_id]

    # --- ranges of a log that is not compacted ---

    async def pieces(self, offsets: range, *, takes_gaps: bool = True) -> AsyncIterator[Piece]:
        """Yield the batches of these offsets from any source, and the ranges that no source has."""
        offset: Offset = offsets.start
        while offset < offsets.stop:
            batches, next_offset = await self._first_batches(
                range(offset, offsets.stop), takes_gaps=takes_gaps
            )
            if batches is None:
                yield range(offset, next_offset)
            for batch in batches or ():
                yield batch
            offset = next_offset

    async def has_any(self, offsets: range) -> bool:
        """True if a source has some of these offsets: as batches, or as a gap from compaction."""
        offset: Offset = offsets.start
        while offset < offsets.stop:
            batches, offset = await self._first_batches(
                range(offset, offsets.stop), takes_gaps=True
            )
            if batches is not None:
                return True
        return False

    async def _first_batches(
        self, offsets: range, *, takes_gaps: bool
    ) -> tuple[list[Salvaged] | None, Offset]:
        """Return the first batches that a source has, and the offset after them.

        If no source has the first offset, return None and the next offset that a source may have.
        """
        next_offset = offsets.stop
        for node_id in self.node_ids:
            found = await self._ask(node_id, offsets)
            if found is None:
                continue
            if found.error_code == ErrorCode.none:
                batches = await self._batches_of(node_id, found)
                if batches is None:
                    continue
                gapless = list(_up_to_gap(batches, offsets.start))
                gapless_end = gapless[-1].header.end_offset if gapless else offsets.start
                if gapless_end >= found.next_offset or (
                    takes_gaps and await self._admits_gaps(offsets)
                ):
                    return batches, found.next_offset
                # This segment had no gaps. So a gap there means that the source lacks records.
                if gapless:
                    return gapless, gapless_end
                gap_end = batches[0].header.base_offset if batches else found.next_offset
                if gap_end > offsets.start:
                    next_offset = min(next_offset, gap_end)
            if found.error_code in _LACKS_OFFSETS and found.next_offset > offsets.start:
                next_offset = min(next_offset, found.next_offset)
        if archived := await self._from_archive(offsets):
            return archived, archived[-1].header.end_offset
        return None, next_offset

    async def _admits_gaps(self, offsets: range) -> bool:
        """Ask the log once for each missing range. It may have to read its active segment."""
        if offsets.stop not in self._admitted:
            self._admitted[offsets.stop] = await self._partition.log.admits_gaps(offsets.start)
        return self._admitted[offsets.stop]

    async def _from_archive(self, offsets: range) -> list[Salvaged]:
        archive = self._hosted.archive
        partition = self._partition
        if archive is None or None in self.obstacles:
            return []
        try:
            if not partition.log.config.remote_storage_enable:
                return await self._from_backup(archive, offsets)
            end_offset = min(await archive.copied_end(partition) or 0, offsets.stop)
            found = await archive.read(
                partition,
                offsets.start,
                size_bytes_max=ARCHIVE_READ_BYTES,
                batch_bytes_max=BATCH_BYTES_MAX,
                end_offset=end_offset,
                is_committed=False,
            )
            return list(self._without_gaps(found.batches, offsets.start))
        except RaftlogError as error:
            self.obstacles[None] = f"the archive can't be read: {error}"
            return []

    async def _from_backup(self, archive: ArchiveInterface, offsets: range) -> list[Salvaged]:
        partition = self._partition
        self._head = self._head or await archive.backup_head(partition)
        if self._head is None:
            return []
        batches = await archive.read_backup(
            partition, self._head, offsets.start, size_bytes_max=ARCHIVE_READ_BYTES
        )
        return [
            batch
            for batch in self._without_gaps(batches, offsets.start)
            if batch.header.base_offset < offsets.stop
        ]

    def _without_gaps(self, batches: Buffer, offset: Offset) -> Iterator[Salvaged]:
        """Yield the batches up to the first gap.

        A reader of the archive skips placeholders, so a gap there proves nothing.
        """
        epochs = self._partition.log.epochs
        for batch in _up_to_gap(_verified(batches), offset):
            if stands_for_damage(batch.header) or not has_known_epoch(batch.header, epochs):
                return
            yield batch

    # --- a whole log ---

    async def whole_replica(self, offsets: range) -> NodeId | None:
        """Return a replica without damage that has just sent all these offsets, or None.

        This is a trial run, and drops the batches. The real copy closes the whole log to readers,
        so it must begin only if it can finish.
        """
        for node_id in self.node_ids:
            if await self._can_copy_from(node_id, offsets):
                return node_id
        return None

    async def _can_copy_from(self, node_id: NodeId, offsets: range) -> bool:
        last = await self._ask(node_id, offsets[-1:], is_check_only=True)
        if last is None or last.error_code != ErrorCode.none or not last.is_whole:
            return False
        try:
            async for _ in self.only_from(node_id).pieces(offsets):
                pass
        except RepairPostponed:
            return False
        return True

    async def has_nothing_at(self, offsets: range) -> bool:
        """True if the local replica has no records at these offsets, and none marked as missing."""
        log = self._partition.log
        offset: Offset = offsets.start
        while offset < offsets.stop:
            try:
                batches = await log.read_cold(
                    offset,
                    size_bytes_max=1,
                    end_offset=log.log_end_offset,
                    minimum_one_batch=True,
                    passes_damage=True,
                )
            except OffsetOutOfRange:  # The log was truncated meanwhile.
                return False
            if not len(batches):
                return False
            header = verify(batches)
            if header.base_offset < offsets.stop and (header.record_count or is_missing(header)):
                return False
            offset = max(header.end_offset, offset + 1)
        return True

    async def _ask(
        self, node_id: NodeId, offsets: range, *, is_check_only: bool = False
    ) -> ReplicaRead | None:
        """Read from a replica, or return None if it can't answer.

        Such a replica is not asked again in this attempt.
        """
        if node_id in self.obstacles:
            return None
        if not self._reads.can_ask(node_id):
            self.obstacles[node_id] = (
                f"broker {node_id} is not registered, or runs Apache Kafka or an earlier release"
            )
            return None
        try:
            found = await self._reads.read(
                node_id, self._partition, offsets, is_check_only=is_check_only
            )
        except RaftlogError as error:
            self.obstacles[node_id] = f"broker {node_id} does not answer: {error}"
            return None
        if found.error_code != ErrorCode.none and found.error_code not in _LACKS_OFFSETS:
            self.obstacles[node_id] = (
                f"broker {node_id} does not have offset {offsets.start} yet "
                f"({found.error_code.name})"
            )
            return None
        return found

    async def _batches_of(self, node_id: NodeId, found: ReplicaRead) -> list[Salvaged] | None:
        """Return the batches of a response, or None if they are damaged or of a diverged log."""
        try:
            batches = list(_verified(found.records))
        except CorruptMessage as error:
            self.obstacles[node_id] = (
                f"the records of broker {node_id} were damaged on their way: {error}"
            )
            return None
        log = self._partition.log
        offset = found.next_offset - 1
        own_epoch = log.epochs.epoch_at(offset)
        if found.last_epoch == own_epoch:
            return batches
        # After a crash, a log lacks the unflushed epochs that began in the batches it has lost.
        if found.last_epoch > own_epoch and await self._agrees_after(node_id, offset):
            log.add_lost_epochs(batch.header for batch in batches)
            await log.flush()
            return batches
        self.obstacles.setdefault(
            node_id, f"broker {node_id} has another leader epoch at offset {offset}"
        )
        return None

    async def _agrees_after(self, node_id: NodeId, offset: Offset) -> bool:
        """True if a replica has the same epoch as this log, at or after the next epoch's start.

        The two logs then have the same history up to there.
        """
        log = self._partition.log
        if not len(log.epochs):
            return True  # This log has no epoch that the other replica could contradict.
        starts = log.epochs.starts_between(offset, log.log_end_offset)
        if not starts:
            return False
        epoch_start = starts[0]
        later = await self._ask(node_id, range(epoch_start, epoch_start + 1), is_check_only=True)
        if later is None or later.error_code != ErrorCode.none or later.next_offset <= epoch_start:
            return False
        # The log may have been replaced or truncated during the request.
        is_still_here = self._partition.log is log and later.next_offset <= log.log_end_offset
        return is_still_here and later.last_epoch == log.epochs.epoch_at(later.next_offset - 1)

    def only_from(self, node_id: NodeId) -> WholeLogReader:
        return WholeLogReader(self, node_id)

    async def read_from(
        self, node_id: NodeId, offsets: range
    ) -> tuple[list[Salvaged], ReplicaRead]:
        """Return the first batches of one replica, and its response. Raises RepairPostponed."""
        found = await self._ask(node_id, offsets)
        if found is not None and found.is_given_up:
            return [], found
        batches = None
        if found is not None and found.error_code == ErrorCode.none:
            batches = await self._batches_of(node_id, found)
        if found is None or batches is None:
            raise RepairPostponed(
                self.obstacles.get(node_id, f"broker {node_id} lacks offset {offsets.start}")
            )
        return batches, found


class WholeLogReader:
    """Reads a whole log from one replica, beginning at its start."""

    def __init__(self, sources: RepairSources, node_id: NodeId) -> None:
        self._sources = sources
        self._node_id = node_id
        self._purge_count: int | None = None

    async def pieces(self, offsets: range) -> AsyncIterator[Piece]:
        """Yield the batches of these offsets, and the offsets that were given up.

        Raises RepairPostponed.
        """
        offset: Offset = offsets.start
        while offset < offsets.stop:
            batches, response = await self._sources.read_from(
                self._node_id, range(offset, offsets.stop)
            )
            if response.is_given_up:
                lost = range(offset, min(response.next_offset, offsets.stop))
                # The source's loss is accepted only if this replica loses nothing more by it.
                if not await self._sources.has_nothing_at(lost):
                    raise RepairPostponed(f"broker {self._node_id} has lost offset {offset}")
                yield lost
                offset = lost.stop
                continue
            # `purge_count` changes when the source removes tombstones. A value that was already
            # copied may then lack the tombstone that deletes it.
            if self._purge_count not in (None, response.purge_count):
                obstacle = f"broker {self._node_id} has removed tombstones during the copy"
                self._sources.obstacles[self._node_id] = obstacle
                raise RepairPostponed(obstacle)
            self._purge_count = response.purge_count
            for batch in batches:
                yield batch
            offset = response.next_offset


def _up_to_gap(batches: Iterable[Salvaged], offset: Offset) -> Iterator[Salvaged]:
    """Yield the batches that follow `offset` without a gap."""
    for batch in batches:
        if batch.header.base_offset > offset:
            return
        offset = batch.header.end_offset
        yield batch


def _verified(batches: Buffer) -> Iterator[Salvaged]:
    """Yield the batches after checking them. Raises CorruptMessage."""
    return (Salvaged(header, batch) for header, batch in ascending_batches(batches, 0))
