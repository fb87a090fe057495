"""What replication needs from the archive.

`node/broker/archive` implements it on brokers that have an archive.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, Protocol

from raftlog.base.environment import Buffer
from raftlog.base.errors import StoreError
from raftlog.base.ids import LeaderEpoch, Offset, ProducerId
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.archive.backups import Head
from raftlog.node.storage.reads.timestamps import TimestampOffset

# A fetch reads at most this much of one partition, unless a batch is larger.
READ_BYTES_MAX: Final = 4 * 2**20


class ArchivedRecords(NamedTuple):
    """Whole batches from the archive, with their aborted transactions for `read_committed`."""

    batches: Buffer
    aborted: Sequence[tuple[ProducerId, Offset]] = ()
    needed_bytes: int = 0  # The size of the first batch, if it was too large to be read.
    # The next read of this size needs only a block that this one has loaded.
    is_next_cached: bool = False


class ArchivedLogEnd(NamedTuple):
    """The state of a log at the end of a remote segment, from which a follower can continue."""

    offset: Offset
    epochs: Sequence[tuple[LeaderEpoch, Offset]]
    producers: Buffer


class ArchiveInterface(Protocol):
    """The records of this broker's partitions in the archive. Each coroutine raises StoreError."""

    @property
    def fetch_wait_ms(self) -> int:
        """How long a fetch waits for the archive."""

    @property
    def results_bytes_max(self) -> int:
        """The memory for the results of reads that no response has taken yet."""

    async def read(
        self,
        partition: Partition,
        offset: Offset,
        *,
        size_bytes_max: int,
        batch_bytes_max: int,
        end_offset: Offset,
        is_committed: bool,
    ) -> ArchivedRecords:
        """Return batches from an offset below the local log.

        The first one may exceed `size_bytes_max`, but not `batch_bytes_max`.
        """

    async def find_time(
        self, partition: Partition, timestamp_ms: int | None
    ) -> TimestampOffset | None:
        """Return the first record at or after a time, in the archive or in the local log.

        For None, return the record with the largest timestamp. Also raises RequestTimedOut.
        """

    async def copied_end(self, partition: Partition) -> Offset | None:
        """Return the offset after the last archived record of the log, or None if there is none."""

    async def backup_head(self, partition: Partition) -> Head | None:
        """Return the head of the backup of a partition that is not tiered, or None."""

    async def read_backup(
        self, partition: Partition, head: Head, offset: Offset, *, size_bytes_max: int
    ) -> Buffer:
        """Return whole batches of a backup from `offset`. The first may exceed the size limit."""

    async def end_after(
        self,
        partition: Partition,
        offset: Offset,
        *,
        is_in_leader: Callable[[LeaderEpoch, Offset], Awaitable[bool]],
    ) -> ArchivedLogEnd:
        """Return the end of a segment that reaches `offset`.

        `is_in_leader` tells whether the leader has an epoch up to an end offset.
        """


def require_archive(archive: ArchiveInterface | None, partition: Partition) -> ArchiveInterface:
    """Return `archive`. Raises StoreError if this broker has none."""
    if archive is None:
        raise StoreError(
            f"{partition.name} is tiered, but this broker has no archive: set archive.url"
        )
    return archive
