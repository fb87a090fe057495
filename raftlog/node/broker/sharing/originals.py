"""Reads the original records that are copied into dead letters.

Many dead letters come from the same batch, so the most recent batches are cached, decompressed.
"""

from __future__ import annotations

import logging
from array import array
from bisect import bisect_left
from functools import partial
from typing import Final

from raftlog.base.environment import Buffer, in_memory
from raftlog.base.errors import (
    CorruptMessage,
    KafkaStorageError,
    MessageTooLarge,
    NotLeaderOrFollower,
    StoreError,
)
from raftlog.base.ids import LeaderEpoch, Offset, TopicId
from raftlog.base.protocol.batches import BatchHeader, Record, parse_header, record_at
from raftlog.base.protocol.partial_batches import place_records
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.node.broker.sharing.share_fetch import read_log
from raftlog.node.storage.segments.unpacking import unpack

# The limits of the cache. It may exceed them while dead letters are being built.
KEPT_BYTES_MAX: Final = 16 * 1024 * 1024
KEPT_BATCHES_MAX: Final = 64

NO_ORIGINAL: Final = Record(0, 0, None, None)

# The partition and its leader epoch. Within one epoch, the record at an offset does not change.
type _Source = tuple[TopicId, int, LeaderEpoch]

logger = logging.getLogger(__name__)


class _Unpacked:
    """The records of one batch. Without content it has none."""

    def __init__(self, source: _Source, header: BatchHeader, content: bytes = b"") -> None:
        """Raises CorruptMessage."""
        self.source = source
        self.header = header
        self._content = content
        self._offsets = array("q")
        self._starts = array("q")
        for record in place_records(header, content) if content else ():
            self._offsets.append(record.offset)
            self._starts.append(record.start)
        self.size_bytes = len(content) + 2 * self._offsets.itemsize * len(self._offsets)

    def original(self, offset: Offset) -> Record:
        index = bisect_left(self._offsets, offset)
        if index == len(self._offsets) or self._offsets[index] != offset:
            return NO_ORIGINAL
        try:
            return record_at(self.header, self._content, self._starts[index])
        except CorruptMessage as error:
            logger.warning("a dead letter gets no copy of its record: %s", error)
            return NO_ORIGINAL


class Originals:
    """The original records of all share partitions of a broker.

    Only one task at a time may use it. That task calls `trim` when it is done.
    """

    def __init__(self, replicas: ReplicaManager) -> None:
        self._replicas = replicas
        self._kept: list[_Unpacked] = []  # The newest first.

    async def find(self, leader: SharePartitionLeader, offset: Offset) -> Record:
        """Return a record, or NO_ORIGINAL if it was deleted or its batch can't be decoded.

        Raises ApiError if the log can't be read. Raises StoreError if the record is in the archive
        and the archive is slow or down.
        """
        partition = leader.partition
        source = (partition.topic_id, partition.name.partition, partition.leader_epoch)
        for kept in self._kept:
            has_offset = kept.header.base_offset <= offset <= kept.header.last_offset
            if kept.source == source and has_offset:
                return kept.original(offset)

        try:
            batch = await self._read(leader, offset)
        except NotLeaderOrFollower:  # The log may only have moved to another disk during the read.
            batch = await self._read(leader, offset)
        if not len(batch):
            return NO_ORIGINAL
        header = parse_header(batch)
        if header.is_control:
            return NO_ORIGINAL

        self.trim()
        try:
            unpacked = await unpack(
                header, batch, partition.log.config, partial(_Unpacked, source, header)
            )
        except (CorruptMessage, MessageTooLarge) as error:
            logger.warning(
                "%s: dead letters of offsets %d to %d get no key and value: %s",
                partition.name,
                header.base_offset,
                header.last_offset,
                error,
            )
            unpacked = _Unpacked(source, header)
        self._kept.insert(0, unpacked)
        return unpacked.original(offset)

    async def _read(self, leader: SharePartitionLeader, offset: Offset) -> Buffer:
        """Return the batch that contains an offset, or no bytes."""

        def is_archived() -> bool:
            log = leader.partition.log
            return log.log_start_offset <= offset < log.local_start_offset

        batch: Buffer = b""
        try:
            fetched = await read_log(leader, self._replicas, offset, size_bytes_max=1)
            batch = in_memory(fetched.records)
        except (CorruptMessage, KafkaStorageError) as error:
            if not is_archived():
                raise
            if isinstance(error, CorruptMessage):  # The broker has logged which object is damaged.
                return b""
        if not len(batch) and is_archived():
            raise StoreError(
                f"the archive has not delivered offset {offset} of {leader.partition.name}"
            )
        return batch

    def trim(self) -> None:
        """Forget the oldest batches beyond the limits."""
        del self._kept[KEPT_BATCHES_MAX:]
        while sum(kept.size_bytes for kept in self._kept) > KEPT_BYTES_MAX:
            self._kept.pop()
