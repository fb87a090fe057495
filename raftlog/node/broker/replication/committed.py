"""The committed records of a replica, for the coordinator that replays them.

The replica may be the leader or a follower.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.errors import (
    CorruptMessage,
    KafkaStorageError,
    MessageTooLarge,
    OffsetOutOfRange,
    RaftlogError,
    StorageError,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import parse_header
from raftlog.base.protocol.partial_batches import content_of
from raftlog.node.broker.replication.follower.first_loads import FirstLoads
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.log.replay.latest_per_key import CONTENT_BYTES_MAX
from raftlog.node.storage.segments.unpacking import without_compression

READ_BYTES: Final = 64 * 1024  # Many partitions may be read in one turn of the event loop.
# The size of a read after one that was at least half full. Each read has a fixed cost of 0.1 ms.
LONG_READ_BYTES: Final = 256 * 1024
# Readers decompress up to this many bytes on the event loop, in less than a millisecond.
PACKED_BYTES_MAX: Final = 256 * 1024


class LogChanged(RaftlogError):
    """The log has changed in a way that its reader can't follow. The reader must begin again."""


class CommittedLog:
    """One reader's view of a replica's log below its high watermark.

    It is valid until the replica is removed, or is truncated below its high watermark. A move to
    another log directory does not end it.
    """

    def __init__(
        self,
        partition: Partition,
        hosted: HostedPartitions,
        first_loads: FirstLoads,
        storage_failed: Callable[[Partition, Exception], KafkaStorageError],
    ) -> None:
        self._partition = partition
        self._hosted = hosted
        self._first_loads = first_loads
        self._storage_failed = storage_failed
        self._rewind_count = partition.rewind_count
        self._read_bytes = READ_BYTES

    @property
    def start_offset(self) -> Offset:
        return self._partition.log.local_start_offset

    @property
    def end_offset(self) -> Offset:
        return self._partition.high_watermark

    @property
    def size_bytes(self) -> int:
        return self._partition.log.segments.size_bytes

    @property
    def purge_count(self) -> int:
        """A number that grows when compaction removes tombstones or the markers of transactions."""
        return self._partition.log.purge_count

    @property
    def is_complete(self) -> bool:
        """True if this broker is the leader, and all records of earlier writers are committed."""
        leading = self._partition.leading
        return leading is not None and leading.high_watermark >= leading.inherited_end_offset

    @property
    def is_awaited(self) -> bool:
        """True if the replica delays its fetches until `load_ended` is called."""
        return self._partition in self._first_loads

    @property
    def is_damaged(self) -> bool:
        """True while the replica is hosted, and some of its offsets wait for a repair."""
        partition = self._partition
        return self._hosted.by_name.get(partition.name) is partition and bool(
            partition.log.damage.ranges
        )

    def load_ended(self) -> None:
        """Note that the reader has loaded the log, or has given up."""
        self._first_loads.end(self._partition)

    async def read(self, start_offset: Offset) -> bytes:
        """Return the next committed batches from `start_offset`.

        The result is empty only if no more records are committed when this method returns. If the
        first batch decompresses to more than PACKED_BYTES_MAX, it is returned alone and
        decompressed.

        Raises LogChanged if this view is no longer valid or the log begins after `start_offset`.
        Also raises KafkaStorageError and CorruptMessage.
        """
        batches = await self._read(start_offset)
        if batches and (header := parse_header(batches)).compression:
            try:
                content_of(header, batches, size_bytes_max=PACKED_BYTES_MAX)
            except MessageTooLarge:
                try:
                    batches = await without_compression(
                        header, batches, size_bytes_max=CONTENT_BYTES_MAX
                    )
                except MessageTooLarge as error:
                    raise CorruptMessage(f"at offset {header.base_offset}, {error}") from None
                self._require_valid(start_offset)
        return batches

    async def _read(self, start_offset: Offset) -> bytes:
        """Read checked batches, and start again whenever the log has changed during the read."""
        while True:
            self._require_valid(start_offset)
            log = self._partition.log
            end_offset = self.end_offset
            try:
                batches = log.read(
                    start_offset,
                    size_bytes_max=self._read_bytes,
                    end_offset=end_offset,
                    minimum_one_batch=True,
                )
                if batches is None:
                    batches = await log.read_cold(
                        start_offset,
                        size_bytes_max=self._read_bytes,
                        end_offset=end_offset,
                        minimum_one_batch=True,
                    )
                changes = log.segments.changes
                await log.check(batches, start_offset=start_offset, end_offset=end_offset)
                if changes != log.segments.changes:
                    continue
            except OffsetOutOfRange as error:
                raise LogChanged(str(error)) from None
            except (StorageError, KafkaStorageError) as error:
                # The files of a removed replica are gone, which is no error of the disk.
                self._require_valid(start_offset)
                if self._partition.log is log:
                    raise self._storage_failed(self._partition, error) from error
                continue  # The replica has moved to another log directory: read the new log.

            self._require_valid(start_offset)
            # An empty result is out of date if the high watermark moved during the read.
            if self._partition.log is log and (len(batches) or end_offset == self.end_offset):
                self._read_bytes = (
                    LONG_READ_BYTES if len(batches) > self._read_bytes // 2 else READ_BYTES
                )
                return bytes(batches)

    def _require_valid(self, start_offset: Offset) -> None:
        """Raise LogChanged if the reader can't continue at `start_offset`."""
        partition = self._partition
        if self._hosted.by_name.get(partition.name) is not partition:
            raise LogChanged("the replica was removed")
        if partition.rewind_count != self._rewind_count:
            raise LogChanged("committed records were truncated")
        if start_offset < self.start_offset:
            raise LogChanged(f"the records from offset {start_offset} on were deleted")
