"""Decides which records of a compacted log are kept: the last record of each key.

Compaction makes two passes. First, `KeyOffsets` (Kafka's offset map) collects the last offset of
each key. Then `CompactionFilter` goes through the batches from the start of the log, and drops the
superseded records and those of aborted transactions. Both passes are generators that yield about
every millisecond, so that other tasks can run.

A tombstone is removed in two steps. One compaction sets the delete horizon of its batch, and a
compaction after that time removes it. A transaction marker is kept while its transaction still has
a batch. After that, it is removed like a tombstone.

Source: https://kafka.apache.org/documentation/#compaction, KIP-534 (delete horizons).
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from typing import Final, TypeAlias

from raftlog.core.log.intake import STORED_CONTENT_BYTES_MAX
from raftlog.core.log.transactions import AbortedTransaction
from raftlog.environment import Buffer
from raftlog.errors import CorruptMessage, MessageTooLarge
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset, ProducerId
from raftlog.protocol.batches import BatchHeader
from raftlog.protocol.partial_batches import (
    PlacedRecord,
    content_of,
    place_records,
    with_records,
    without_records,
)

RECORDS_PER_SLICE: Final = 512  # Between two yields: about a millisecond.
KEY_BYTES_KEPT_MAX: Final = 16  # Longer keys are replaced by a digest.
# The memory for one key at most: its bytes or digest, the offset, and their entry in the table.
ENTRY_BYTES: Final = 216

_NEVER_SEEN: Final[Offset] = -1
_DIGEST_MARK: Final = b"\0"

Slices: TypeAlias = Generator[None, None, Buffer | None]


class KeyOffsets:
    """The last offset of each key from `start_offset` to `end_offset`.

    When the keys fill `size_bytes_max`, the map is full and ends before the record that did not
    fit.
    """

    def __init__(
        self,
        *,
        start_offset: Offset,
        size_bytes_max: int,
        content_bytes_max: int = STORED_CONTENT_BYTES_MAX,
    ) -> None:
        """A batch that decompresses to more than `content_bytes_max` is kept without being read."""
        self.content_bytes_max = content_bytes_max
        self.start_offset = start_offset
        self.end_offset = start_offset
        self.transactions = TransactionTracker()
        self._offsets: dict[bytes, Offset] = {}
        self._keys_max = max(size_bytes_max // ENTRY_BYTES, 1)
        self.is_full = False  # There is no memory for more keys.

    def __len__(self) -> int:
        return len(self._offsets)

    def learn(self, header: BatchHeader, batch: Buffer) -> Generator[None]:
        """Add the next batch, unless it was aborted."""
        is_skipped = header.is_control
        if header.is_control:
            self.transactions.end(header)
        elif header.is_transactional:
            is_skipped = self.transactions.is_aborted(header)
        if header.end_offset <= self.start_offset:
            return
        if is_skipped:
            self.end_offset = header.end_offset
            return
        # The keys of a batch that can't be read are unknown.
        with suppress(CorruptMessage, MessageTooLarge):
            content = content_of(header, batch, size_bytes_max=self.content_bytes_max)
            for count, record in enumerate(place_records(header, content), 1):
                if (
                    record.key is not None
                    and record.offset >= self.start_offset
                    and not self._put(record.key, record.offset)
                ):
                    # The map is full, so it ends before this record.
                    self.end_offset = record.offset
                    return
                if count % RECORDS_PER_SLICE == 0:
                    yield
        self.end_offset = header.end_offset

    def reach(self, end_offset: Offset) -> None:
        """Extend the map to `end_offset`. No records may lie between the last batch and there."""
        if not self.is_full:
            self.end_offset = max(self.end_offset, end_offset)

    def _put(self, key: bytes, offset: Offset) -> bool:
        stored = _stored(key)
        if len(self._offsets) >= self._keys_max and stored not in self._offsets:
            self.is_full = True
            return False
        self._offsets[stored] = offset
        return True

    def last_of(self, key: bytes) -> Offset:
        """Return the last offset of `key`, or -1."""
        return self._offsets.get(_stored(key), _NEVER_SEEN)


def _stored(key: bytes) -> bytes:
    if len(key) <= KEY_BYTES_KEPT_MAX:
        return key
    return _DIGEST_MARK + hashlib.blake2b(key, digest_size=16).digest()


class TransactionTracker:
    """Tracks which transactions were aborted, and which still have a batch in the log.

    The caller passes the transactional batches in offset order.
    """

    def __init__(self) -> None:
        self._expected: deque[AbortedTransaction] = deque()  # By their first offsets.
        # Transactions that have begun, but not ended.
        self._aborted: dict[ProducerId, AbortedTransaction] = {}
        self._with_batches: set[ProducerId] = set()

    def expect(self, aborted: Iterable[AbortedTransaction]) -> None:
        """Add the aborted transactions of the next segment.

        They may include transactions that began in an earlier segment.
        """
        self._expected = deque(sorted(aborted, key=lambda transaction: transaction.first_offset))

    def _advance(self, offset: Offset) -> None:
        expected = self._expected
        while expected and expected[0].first_offset <= offset:
            transaction = expected.popleft()
            self._aborted[transaction.producer_id] = transaction

    def is_aborted(self, header: BatchHeader) -> bool:
        """Return whether the transaction of this batch was aborted."""
        self._advance(header.last_offset)
        self._with_batches.add(header.producer_id)
        return header.producer_id in self._aborted

    def end(self, header: BatchHeader) -> tuple[bool, AbortedTransaction | None]:
        """Note an end marker.

        Return whether its transaction has a batch left, and the transaction if it was aborted.
        """
        self._advance(header.last_offset)
        has_batches = header.producer_id in self._with_batches
        self._with_batches.discard(header.producer_id)
        return has_batches, self._aborted.pop(header.producer_id, None)


class CompactionFilter:
    """One compaction of one log. The caller passes all batches in order, from the log's start.

    `aborted` collects the aborted transactions that still have a batch, in the order of their
    markers. The caller empties it.
    """

    def __init__(
        self,
        keys: KeyOffsets,
        *,
        is_last_of_producer: Callable[[BatchHeader], bool],
        now_ms: int,
        delete_retention_ms: int,
        may_purge: bool = True,
        start_offset: Offset = 0,
    ) -> None:
        """`is_last_of_producer` is `ProducerStates.is_last`. `now_ms` is wall time.

        Without `may_purge`, tombstones and markers are kept even after their delete horizon,
        because another replica may still need them. The records below `start_offset` are removed.
        """
        # True if a delete horizon has passed, but `may_purge` did not allow the removal.
        self.has_postponed = False
        self.next_horizon_ms: int | None = None  # The earliest one of the tombstones that stay.
        self._start_offset = start_offset
        self._may_purge = may_purge
        self.transactions = TransactionTracker()
        self.aborted: list[AbortedTransaction] = []
        self._keys = keys
        self._is_last_of_producer = is_last_of_producer
        self._now_ms = now_ms
        self._delete_retention_ms = delete_retention_ms
        # An unreadable batch is kept. So the tombstones after it must be kept, too: without them,
        # its deleted keys would come back.
        self._has_unknown_keys = False
        self._leader_epoch: LeaderEpoch = NO_LEADER_EPOCH

    def filter(self, header: BatchHeader, batch: Buffer, *, is_last: bool) -> Slices:
        """Return the batch with only the records that are kept, or None to drop it.

        If all records are kept unchanged, the result is the same object.

        A batch that loses all its records remains as an empty batch in three cases:

        - It has the last sequence of a known producer.
        - It begins a leader epoch. Followers learn the epochs from the log.
        - It is the last batch of its segment, so that there is no gap before the next segment.
        """
        is_last_of_producer = header.producer_id >= 0 and self._is_last_of_producer(header)
        must_stay = is_last or header.leader_epoch != self._leader_epoch or is_last_of_producer
        self._leader_epoch = header.leader_epoch

        is_aborted = is_needed = False
        if header.is_control:
            is_needed, aborted = self.transactions.end(header)
            if is_needed and aborted is not None:
                self.aborted.append(aborted)
        elif header.is_transactional:
            is_aborted = self.transactions.is_aborted(header)

        # Keep what lies beyond the offset map, and a marker whose transaction still has a batch.
        if header.base_offset >= self._keys.end_offset or is_needed:
            return batch
        if header.record_count == 0:
            if not must_stay:
                return None
            if header.is_control and not is_last_of_producer:
                return without_records(header)
            return batch
        if is_aborted:
            return without_records(header) if must_stay else None
        if header.is_control:
            return self._unneeded_marker(
                header, batch, is_last_of_producer=is_last_of_producer, must_stay=must_stay
            )

        try:
            content = content_of(header, batch, size_bytes_max=self._keys.content_bytes_max)
            kept = yield from self._kept(header, content)
        except (CorruptMessage, MessageTooLarge):
            # Compaction must not delete what it can't read.
            self._has_unknown_keys = True
            return batch
        if not kept:
            return without_records(header) if must_stay else None

        horizon_ms = self._new_delete_horizon_ms(header, kept)
        due_ms = horizon_ms or header.delete_horizon_ms
        if due_ms is not None and (horizon_ms or due_ms > self._now_ms):
            self.next_horizon_ms = min(self.next_horizon_ms or due_ms, due_ms)
        if len(kept) == header.record_count and horizon_ms is None:
            return batch
        return with_records(header, content, kept, delete_horizon_ms=horizon_ms)

    def _new_delete_horizon_ms(self, header: BatchHeader, kept: list[PlacedRecord]) -> int | None:
        """Return the delete horizon to set in a batch with tombstones, or None to set none."""
        # Beyond the offset map, the value that a tombstone deletes may still be in the log.
        if header.end_offset > self._keys.end_offset:
            return None
        if header.delete_horizon_ms is not None or all(record.has_value for record in kept):
            return None
        return self._now_ms + self._delete_retention_ms

    def _unneeded_marker(
        self, header: BatchHeader, batch: Buffer, *, is_last_of_producer: bool, must_stay: bool
    ) -> Buffer | None:
        """Return what is left of a marker whose transaction has no batch any more.

        The marker is kept until its delete horizon, for consumers that have read records of the
        transaction. It is kept longer if it is the only source of the producer's epoch.
        """
        horizon_ms = header.delete_horizon_ms
        if not is_last_of_producer and self._purges(horizon_ms):
            return without_records(header) if must_stay else None
        if horizon_ms is not None:
            return batch
        content = content_of(header, batch, size_bytes_max=self._keys.content_bytes_max)
        return with_records(
            header,
            content,
            list(place_records(header, content)),
            delete_horizon_ms=self._now_ms + self._delete_retention_ms,
        )

    def _purges(self, horizon_ms: int | None) -> bool:
        """Return True if tombstones and markers with this delete horizon are to be removed."""
        if horizon_ms is None or self._now_ms < horizon_ms:
            return False
        self.has_postponed = not self._may_purge
        return self._may_purge

    def _kept(
        self, header: BatchHeader, content: bytes
    ) -> Generator[None, None, list[PlacedRecord]]:
        tombstones_stay = self._has_unknown_keys or not self._purges(header.delete_horizon_ms)
        end_offset = self._keys.end_offset
        last_of = self._keys.last_of
        kept = []
        for count, record in enumerate(place_records(header, content), 1):
            if record.offset >= end_offset or (
                record.key is not None
                and (record.has_value or tombstones_stay)
                and record.offset >= last_of(record.key)
                and record.offset >= self._start_offset
            ):
                kept.append(record)
            if count % RECORDS_PER_SLICE == 0:
                yield
        return kept


class Joining:
    """Filters the batches of compacted segments that are joined into one segment.

    It has the interface of `CompactionFilter`, but drops only the empty batches that the joined
    segment does not need.
    """

    def __init__(self, *, is_last_of_producer: Callable[[BatchHeader], bool]) -> None:
        self.transactions = TransactionTracker()
        self.aborted: list[AbortedTransaction] = []
        self._is_last_of_producer = is_last_of_producer
        self._leader_epoch: LeaderEpoch = NO_LEADER_EPOCH

    def filter(self, header: BatchHeader, batch: Buffer, *, is_last: bool) -> Slices:
        """Return the batch, or None if it has no records and is not needed.

        See `CompactionFilter.filter`.
        """
        # The caller expects a generator.
        yield from ()
        must_stay = (
            is_last
            or header.leader_epoch != self._leader_epoch
            or (header.producer_id >= 0 and self._is_last_of_producer(header))
        )
        self._leader_epoch = header.leader_epoch
        if header.is_control:
            _, aborted = self.transactions.end(header)
            if aborted is not None:
                self.aborted.append(aborted)
        return batch if header.record_count or must_stay else None
