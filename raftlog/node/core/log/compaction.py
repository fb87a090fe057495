"""Decides which records of a compacted log are kept: the last record of each key.

Compaction makes two passes. First, a `KeyMap` (see key_map.py) finds the superseded records. Then
`CompactionFilter` goes through the batches from the start of the log, and drops these records and
those of aborted transactions. Both passes work in steps, so that other tasks can run.

A tombstone is removed in two steps. One compaction sets the delete horizon of its batch, and a
compaction after that time removes it. A transaction marker is kept while its transaction still has
a batch. After that, it is removed like a tombstone.

Source: https://kafka.apache.org/documentation/#compaction, KIP-534 (delete horizons).
"""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.protocol.codec_calls import Steps
from raftlog.base.protocol.partial_batches import (
    place_records,
    with_records,
    without_records,
)
from raftlog.base.protocol.record_keys import REMOVED, STEP_RECORDS, TOMBSTONE, VALUE
from raftlog.node.core.log.key_map import KeyMap
from raftlog.node.core.log.transaction_tracker import TransactionTracker
from raftlog.node.core.log.transactions import AbortedTransaction


class CompactionFilter:
    """One compaction of one log. The caller passes all batches in order, from the log's start.

    `aborted` collects the aborted transactions that still have a batch, in the order of their
    markers. The caller empties it.
    """

    def __init__(
        self,
        keys: KeyMap,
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

    def filter(self, header: BatchHeader, batch: Buffer, *, is_last: bool) -> Steps[Buffer | None]:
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

        # Keep what lies beyond the map, and a marker whose transaction still has a batch.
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
            return (
                yield from self._unneeded_marker(
                    header, batch, is_last_of_producer=is_last_of_producer, must_stay=must_stay
                )
            )

        content, states = yield from self._states_of(header, batch)
        if states is None:
            # Compaction must not delete what it can't read.
            self._has_unknown_keys = True
            return batch
        if not self._has_unknown_keys and self._purges(header.delete_horizon_ms):
            states = states.replace(bytes([TOMBSTONE]), bytes([REMOVED]))
        removed_count = states.count(REMOVED)
        if removed_count == header.record_count:
            return without_records(header) if must_stay else None

        horizon_ms = self._new_delete_horizon_ms(header, has_tombstones=TOMBSTONE in states)
        if not removed_count and horizon_ms is None:
            return batch
        if content is None:
            content = yield from self._keys.content_of(header, batch)
        return (yield from with_records(header, content, states, delete_horizon_ms=horizon_ms))

    def _states_of(
        self, header: BatchHeader, batch: Buffer
    ) -> Steps[tuple[bytes | None, bytearray | None]]:
        """Return the batch's content if it was needed, and its states if it can be read."""
        keys = self._keys
        content = None
        states: bytearray | None
        if header.end_offset > keys.start_offset:
            states = keys.states_of(header)
        else:
            try:
                content = yield from keys.content_of(header, batch)
                states = yield from keys.states_of_earlier(header, content)
            except CorruptMessage, MessageTooLarge:
                states = None
        if states is None or header.base_offset >= self._start_offset:
            return content, states

        if header.end_offset <= self._start_offset:
            return content, bytearray([REMOVED]) * len(states)
        if content is None:
            content = yield from keys.content_of(header, batch)
        for index, record in enumerate(place_records(header, content)):
            if record.offset >= self._start_offset:
                break
            states[index] = REMOVED
            if index % (STEP_RECORDS // 4) == 0:
                yield None
        return content, states

    def _new_delete_horizon_ms(self, header: BatchHeader, *, has_tombstones: bool) -> int | None:
        """Return the delete horizon to set in a batch that stays, or None to set none.

        Also note when the batch needs the next round.
        """
        due_ms = header.delete_horizon_ms
        new_ms = None
        if due_ms is None and has_tombstones:
            due_ms = new_ms = self._now_ms + self._delete_retention_ms
        if due_ms is not None and (new_ms or due_ms > self._now_ms):
            self.next_horizon_ms = min(self.next_horizon_ms or due_ms, due_ms)
        return new_ms

    def _unneeded_marker(
        self, header: BatchHeader, batch: Buffer, *, is_last_of_producer: bool, must_stay: bool
    ) -> Steps[Buffer | None]:
        """Return what is left of a marker whose transaction has no batch any more.

        The marker is kept until its delete horizon, for consumers that have read records of the
        transaction. It is kept longer if it is the only source of the producer's epoch.
        """
        horizon_ms = header.delete_horizon_ms
        if not is_last_of_producer and self._purges(horizon_ms):
            return without_records(header) if must_stay else None
        if horizon_ms is not None:
            return batch
        content = yield from self._keys.content_of(header, batch)
        states = bytes([VALUE]) * header.record_count
        horizon_ms = self._now_ms + self._delete_retention_ms
        return (yield from with_records(header, content, states, delete_horizon_ms=horizon_ms))

    def _purges(self, horizon_ms: int | None) -> bool:
        """Return True if tombstones and markers with this delete horizon are to be removed."""
        if horizon_ms is None or self._now_ms < horizon_ms:
            return False
        self.has_postponed = not self._may_purge
        return self._may_purge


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

    def filter(self, header: BatchHeader, batch: Buffer, *, is_last: bool) -> Steps[Buffer | None]:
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
