"""Keeps the batch that a share partition delivers in parts, so that it is read only once."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftlog.base.environment import in_memory
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import BatchHeader, parse_header
from raftlog.base.slices import in_slices
from raftlog.node.broker.replication.partitions.read_types import Fetched
from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.node.core.sharing.decoded_batch import WHOLE_BYTES_MAX, DecodedBatch, is_worth_keeping

# The broker keeps this many large batches, and as many small ones. Further share partitions read
# and send whole batches.
BATCHES_MAX: Final = 32


class _Kept(NamedTuple):
    header: BatchHeader
    decoded: DecodedBatch | None  # None for a small batch, which is sent whole.
    fetched: Fetched  # The read that it came from. Its records are the small batch, or empty.
    conditions: tuple[object, ...]


class DecodedBatches:
    """At most one kept batch for each share partition."""

    def __init__(self) -> None:
        self._kept: dict[SharePartitionLeader, _Kept] = {}

    async def read(
        self, partition: SharePartitionLeader, offset: Offset, count_max: int
    ) -> Fetched | None:
        """Return a batch with the records from `offset` on, or None if the log must be read."""
        kept = self._kept.get(partition)
        if kept is None or not kept.header.base_offset <= offset < kept.header.end_offset:
            return None
        if not _is_useful(partition, kept):
            return None
        if kept.decoded is None:
            # A short answer would cost a further request, which is more than a read.
            return kept.fetched if offset + count_max <= kept.header.end_offset else None
        records = await in_slices(kept.decoded.cut(offset, count_max))
        return None if records is None else kept.fetched._replace(records=records)

    def keep(
        self, partition: SharePartitionLeader, fetched: Fetched, offset: Offset, count_max: int
    ) -> bool:
        """Keep the first batch of a checked read for later fetches.

        Return True if it is decoded.
        """
        batches = in_memory(fetched.records)
        header = parse_header(batches)
        if not is_worth_keeping(header, offset=offset, count_max=count_max):
            return False
        aborting = (producer_id for producer_id, first in fetched.aborted if first <= offset)
        if header.producer_id in aborting:
            return False  # An aborted batch is skipped as a whole.
        self._kept = {each: kept for each, kept in self._kept.items() if _is_useful(each, kept)}
        former = self._kept.get(partition)
        is_large = header.size_bytes > WHOLE_BYTES_MAX
        others = (kept for kept in self._kept.values() if kept is not former)
        if sum((kept.decoded is not None) == is_large for kept in others) >= BATCHES_MAX:
            return False
        # A retry of an older record must not displace the batch with the next new records.
        if former is not None and offset < former.header.end_offset:
            return False
        decoded = DecodedBatch(batches) if is_large else None
        records = b"" if is_large else bytes(batches[: header.size_bytes])
        self._kept[partition] = _Kept(
            header, decoded, fetched._replace(records=records), _conditions(partition)
        )
        return is_large


def _conditions(partition: SharePartitionLeader) -> tuple[object, ...]:
    """Return what a read depends on. While it stays equal, another read gives the same batch."""
    log = partition.partition.log
    return log, log.segments.changes, partition.config().isolation


def _is_useful(partition: SharePartitionLeader, kept: _Kept) -> bool:
    """True if the batch is still valid, and has unfinished records."""
    return (
        partition.is_current
        and partition.records is not None
        and partition.records.start < kept.header.end_offset
        and kept.conditions == _conditions(partition)
    )
